//! The uses of pgBackRest that need no running server: the startup checks, and listing a repository.

use super::ArchiveError;
use crate::config::AgentConfig;
use crate::config::archive::ArchiveSection;
use crate::config::secret::random_hex;
use crate::server::account::ServerAccount;
use crate::server::data_files::remove_tree;
use crate::server::layout::ServerLayout;
use crate::server::pgbackrest::PgBackRest;
use atoll_proto::internal::archive::StanzaListing;
use jiff::Timestamp;

/// The first version that supports PostgreSQL 18. pgBackRest itself reports a newer PostgreSQL that
/// it does not support.
const MIN_VERSION: (u32, u32) = (2, 55);

pub(super) async fn check_version(pgbackrest: &PgBackRest) -> Result<(), ArchiveError> {
    let version = pgbackrest.version().await?;
    if parse_version(&version).is_some_and(|version| version >= MIN_VERSION) {
        Ok(())
    } else {
        Err(ArchiveError::UnsupportedVersion { version: version.trim().to_owned() })
    }
}

fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.trim().strip_prefix("pgBackRest ")?.split(|c: char| !c.is_ascii_digit());
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    Some((major, minor))
}

/// Creates a missing repository directory for PostgreSQL's user. A failure is ignored, because
/// pgBackRest reports an unusable repository.
pub(super) fn create_repository_dir(section: &ArchiveSection, account: Option<&ServerAccount>) {
    if let Some(account) = account
        && section.s3.is_none()
        && std::fs::create_dir(&section.path).is_ok()
    {
        let _ = account.chown(&section.path);
    }
}

/// Describes the clusters, groups, base backups and restore points in the repository of `config`.
///
/// # Errors
///
/// Fails if there is no `[archive]` section, or if the repository is unreadable.
pub async fn list_repository(config: &AgentConfig) -> Result<String, ArchiveError> {
    with_repository(config, async |pgbackrest: &PgBackRest| {
        let mut listings = Vec::new();
        for listing in pgbackrest.list().await? {
            let info = pgbackrest.inspect(&listing.stanza, None).await?;
            listings.push(info.listing);
        }
        Ok(describe(listings))
    })
    .await
}

/// Runs `operation` with pgBackRest configured for the repository of `config`.
pub(crate) async fn with_repository<T>(
    config: &AgentConfig,
    operation: impl AsyncFnOnce(&PgBackRest) -> Result<T, ArchiveError>,
) -> Result<T, ArchiveError> {
    let (Some(section), Some(data_dir)) = (&config.archive, config.data_dir()) else {
        return Err(ArchiveError::NotConfigured);
    };

    let account = ServerAccount::for_data_dir(&ServerLayout::new(data_dir))?;
    // A temporary configuration leaves that of a running agent unchanged.
    let layout = ServerLayout::new(&std::env::temp_dir().join(format!("atoll-{}", random_hex::<8>())));
    let result = operation(&PgBackRest::new(section, &layout, account.as_ref(), data_dir)?).await;

    remove_tree(&layout.pgbackrest_dir())?;
    result
}

fn describe(mut stanzas: Vec<StanzaListing>) -> String {
    if stanzas.is_empty() {
        return "The repository has no Atoll clusters.\n".to_owned();
    }

    stanzas.sort_by(|left, right| left.stanza.cmp(&right.stanza));
    let time = |unix_ms| Timestamp::from_millisecond(unix_ms).unwrap_or_default();
    let mut text = String::new();
    let mut cluster = None;

    for StanzaListing { stanza, status } in &stanzas {
        if cluster.replace(&stanza.cluster_id) != Some(&stanza.cluster_id) {
            text.push_str(&format!("cluster {}\n", stanza.cluster_id));
        }

        text.push_str(&format!("  group {} (stanza {stanza})\n", stanza.group_name));
        if status.backups.is_empty() {
            text.push_str("    no base backup\n");
        }

        for backup in &status.backups {
            let kind = if backup.full { "full" } else { "incremental" };
            let ended = time(backup.finished_unix_s * 1000);
            let mebibytes = backup.bytes as f64 / f64::from(1 << 20);
            let damage = match (backup.has_damaged_files, backup.has_corrupt_pages) {
                (true, _) => ", has damaged files",
                (false, true) => ", has corrupt pages",
                (false, false) => "",
            };
            text.push_str(&format!("    {kind} backup {}, ended {ended}, {mebibytes:.1} MiB{damage}\n", backup.label));
        }

        for label in &status.lost_backups {
            text.push_str(&format!("    backup {label} lacks files and cannot be restored\n"));
        }
        for point in &status.restore_points {
            text.push_str(&format!("    restore point {point}, at {}\n", time(point.unix_ms())));
        }
    }

    text
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::api::archive::{ArchiveStatus, BaseBackup, RestorePointId};
    use atoll_proto::internal::archive::Stanza;

    #[test]
    fn version_is_parsed_from_releases_and_development_builds() {
        assert_eq!(parse_version("pgBackRest 2.60.0\n"), Some((2, 60)));
        assert_eq!(parse_version("pgBackRest 2.54dev"), Some((2, 54)));
        assert_eq!(parse_version(""), None);
    }

    #[test]
    fn listing_is_grouped_by_cluster() {
        let status = ArchiveStatus {
            backups: vec![BaseBackup {
                label: "1F".to_owned(),
                full: true,
                finished_unix_s: 60,
                bytes: 3 << 19,
                ..BaseBackup::default()
            }],
            restore_points: vec![RestorePointId::new(120_000, "nightly").unwrap()],
            ..ArchiveStatus::default()
        };
        let listing = |name, status| StanzaListing { stanza: Stanza::parse(name).unwrap(), status };
        let text = describe(vec![listing("ab-10-h", ArchiveStatus::default()), listing("ab-2-g", status)]);
        let expected = [
            "cluster ab",
            "  group g (stanza ab-2-g)",
            "    full backup 1F, ended 1970-01-01T00:01:00Z, 1.5 MiB",
            "    restore point 120000-nightly, at 1970-01-01T00:02:00Z",
            "  group h (stanza ab-10-h)",
            "    no base backup",
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), expected);
    }
}
