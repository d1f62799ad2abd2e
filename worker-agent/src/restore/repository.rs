//! Reads one stanza's base backups, WAL segments and timeline history from the repository.

use super::RestoreError;
use super::plan::{Backup, Segment, StanzaContents, history_file};
use crate::server::pgbackrest::{PgBackRest, PgBackRestError};
use atoll_proto::Lsn;
use atoll_proto::internal::archive::Stanza;
use jiff::Timestamp;
use serde::Deserialize;
use std::collections::BTreeMap;

/// One stanza in the output of `pgbackrest info --output=json`.
#[derive(Deserialize)]
struct StanzaJson {
    #[serde(default)]
    backup: Vec<BackupJson>,
    #[serde(default)]
    db: Vec<DatabaseJson>,
}

#[derive(Deserialize)]
struct DatabaseJson {
    id: u32,
    /// PostgreSQL's major version. A backup's reference to its database has none.
    #[serde(default)]
    version: String,
}

#[derive(Deserialize)]
struct BackupJson {
    label: String,
    database: DatabaseJson,
    archive: RangeJson<String>,
    lsn: RangeJson<String>,
    timestamp: RangeJson<i64>,
}

#[derive(Deserialize)]
struct RangeJson<T> {
    start: T,
    stop: T,
}

/// Reads the stanza's contents. Omits the backups that lack files.
///
/// # Errors
///
/// Fails if the repository is unreadable, or the stanza does not exist.
pub(super) async fn read(pgbackrest: &PgBackRest, stanza: &Stanza) -> Result<StanzaContents, RestoreError> {
    let info = pgbackrest.run(Some(stanza), &["info", "--output=json"]).await?;
    let Some((archive_id, mut contents)) = parse_info(&info)? else {
        // `info` also succeeds if the repository is unreadable. This call returns that error.
        pgbackrest.info(Some(stanza)).await?;
        return Err(RestoreError::NoBackup { stanza: stanza.to_string() });
    };

    let status = pgbackrest.inspect(stanza, None).await?.listing.status;
    contents.backups.retain(|backup| !status.lost_backups.contains(&backup.label));
    for backup in &mut contents.backups {
        backup.is_damaged = status.backups.iter().any(|listed| listed.label == backup.label && !listed.is_intact());
    }

    let directory = format!("archive/{stanza}/{archive_id}");
    let listing = pgbackrest.run(Some(stanza), &["repo-ls", "--recurse", &directory]).await?;
    add_files(&mut contents, &listing);
    drop(listing);

    let timeline = contents.newest_timeline();
    if contents.history_files.contains(&timeline) {
        let path = format!("{directory}/{}", history_file(timeline));
        let history = pgbackrest.run(Some(stanza), &["repo-get", &path]).await?;
        contents.switch_points = parse_history(&history);
    }

    Ok(contents)
}

/// Returns the name of the WAL's directory and the backups, or `None` if there is no such stanza.
fn parse_info(json: &str) -> Result<Option<(String, StanzaContents)>, PgBackRestError> {
    let stanzas: Vec<StanzaJson> = serde_json::from_str(json)?;
    let Some(stanza) = stanzas.first() else { return Ok(None) };
    let Some(database) = stanza.db.iter().max_by_key(|database| database.id) else { return Ok(None) };
    let Ok(major) = database.version.parse::<u32>() else { return Ok(None) };

    let archive_id = format!("{major}-{}", database.id);
    let backups =
        stanza.backup.iter().filter(|backup| backup.database.id == database.id).filter_map(to_backup).collect();
    Ok(Some((archive_id, StanzaContents { major, backups, ..StanzaContents::default() })))
}

fn to_backup(backup: &BackupJson) -> Option<Backup> {
    Some(Backup {
        label: backup.label.clone(),
        first_segment: Segment::parse(&backup.archive.start)?,
        stop_lsn: backup.lsn.stop.parse().ok()?,
        stopped_at: Timestamp::from_second(backup.timestamp.stop).ok()?,
        is_damaged: false,
    })
}

/// Adds the files that `repo-ls` printed. A segment's file is named `<segment>-<checksum>`, with
/// an extension if it is compressed.
fn add_files(contents: &mut StanzaContents, listing: &str) {
    for name in listing.lines().filter_map(|path| path.rsplit('/').next()) {
        if let Some(timeline) = name.strip_suffix(".history") {
            contents.history_files.extend(u32::from_str_radix(timeline, 16).ok());
        } else if let Some((segment, _)) = name.split_once('-')
            && !name.ends_with(".pgbackrest.tmp")
        {
            contents.segments.extend(Segment::parse(segment));
        }
    }
}

/// Parses a timeline history file, whose lines start with a timeline and the LSN at which it ended.
fn parse_history(text: &str) -> BTreeMap<u32, Lsn> {
    let parse_line = |line: &str| {
        let mut fields = line.split_whitespace();
        Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
    };
    text.lines().filter_map(parse_line).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn info_yields_the_backups_and_the_wal_directory() {
        let json = r#"[{"backup":[{"archive":{"start":"000000010000000000000002","stop":"000000010000000000000002"},
            "database":{"id":1,"repo-key":1},"label":"20261230-080547F","lsn":{"start":"0/2000028","stop":"0/20005F0"},
            "timestamp":{"start":1798617947,"stop":1798617952}}],"db":[{"id":1,"version":"18"}],"name":"ab-2-g2"}]"#;
        let (archive_id, contents) = parse_info(json).unwrap().unwrap();
        assert_eq!((archive_id.as_str(), contents.major), ("18-1", 18));
        let [backup] = contents.backups.as_slice() else { panic!("{contents:?}") };
        assert_eq!((backup.stop_lsn, backup.stopped_at.as_second()), (Lsn(0x0200_05F0), 1_798_617_952));
        assert!(parse_info(r#"[{"backup":[],"db":[],"name":"ab-2-g2"}]"#).unwrap().is_none());
    }

    #[test]
    fn partial_and_unfinished_files_are_not_segments() {
        let listing = "0000000100000000\n\
                       0000000100000000/000000010000000000000006-1572133d.zst\n\
                       0000000100000000/000000010000000000000006.00000028.backup\n\
                       0000000100000000/000000010000000000000007.partial-3a762ce7.zst\n\
                       0000000100000000/000000010000000000000008-d0b60c67.zst.pgbackrest.tmp\n\
                       0000000A.history\n";
        let mut contents = StanzaContents::default();
        add_files(&mut contents, listing);
        assert_eq!(contents.newest_timeline(), 10);
        assert_eq!(Vec::from_iter(contents.segments), [Segment::parse("000000010000000000000006").unwrap()]);
    }

    #[test]
    fn history_file_yields_the_switch_points() {
        let history = parse_history("1\t0/7014920\tno recovery target specified\n\n2\t1/28\tat restore point \"p\"\n");
        assert_eq!(history, BTreeMap::from([(1, Lsn(0x0701_4920)), (2, Lsn(0x1_0000_0028))]));
    }
}
