//! `atoll restore`: the entries of a backup, back into a cluster.

use super::client::{Client, Patience};
use super::error::CommandError;
use super::import::{CHUNK_BYTES, RowsError, progress_bar, refusal, unpacked, upload_to};
use super::output::{Output, say, table};
use super::path;
use atoll_proto::backup::{BackupMark, FORMAT, SavedCollection};
use atoll_proto::collection::CollectionInfo;
use atoll_proto::entry::{ImportProgress, NamespacePage};
use atoll_proto::key_namespaces::NamespacePattern;
use atoll_proto::problem::ProblemCode;
use atoll_proto::{CollectionName, CollectionSettings};
use bytes::Bytes;
use http::Method;
use serde::Deserialize;
use std::fs::File;
use std::io::{self, BufRead};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

const AFTER_HELP: &str = "\
Makes the collections that are not there, and puts the entries back with their versions and times. What is there stays as it is: so a
restore that broke off can be run again, and to go back to how an entry was, delete it first, or drop its collection. What was deleted since the backup
comes back too, of everybody unless --namespace says whose. The cluster may be another one, with other servers and another number of shards. The file is
read to its end before anything is written.

Examples:
  atoll restore monday.jsonl.gz
  atoll restore monday.jsonl.gz --collection notes
  atoll restore monday.jsonl.gz --namespace team-a --namespace 'team-a:*'
  atoll restore monday.jsonl.gz --check";

/// What `atoll restore` takes.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct RestoreArgs {
    /// What `atoll backup` wrote, plain or gzipped. A file and no pipe, for it is read twice.
    file: PathBuf,
    /// Only this collection; may be given several times.
    #[arg(long = "collection", value_name = "NAME")]
    collections: Vec<CollectionName>,
    /// Only this namespace, or `beginning*` for all that begin so; may be given several times.
    #[arg(long = "namespace", value_name = "NAMESPACE")]
    namespaces: Vec<NamespacePattern>,
    /// Write nothing: say whether the file is whole, and how much of what is asked for is in it.
    #[arg(long)]
    check: bool,
}

/// Reads the file to its end, then again to restore what is in it.
pub(crate) async fn run(args: RestoreArgs, client: &Client, output: &Output) -> Result<(), CommandError> {
    if args.file == Path::new("-") || std::fs::metadata(&args.file).is_ok_and(|file| file.file_type().is_fifo()) {
        let told = "restore reads the file twice, so it takes no pipe: save it to a file first";
        return Err(CommandError::Usage(told.to_owned()));
    }
    let unreadable = |source| CommandError::File { doing: "read", path: args.file.clone(), source };
    let open = || Backup::open(&args.file, &args.namespaces).map_err(unreadable);
    let mut first = open()?;
    let mut wanted = first.looked_through()?;
    if let Some(line) = first.damaged {
        let told = format!("line {line} of {} is damaged, and its entry lost", args.file.display());
        if args.check {
            return Err(CommandError::Failed(told));
        }
        say(format_args!("warning: {told}"));
    }
    if let Some(missing) = args.collections.iter().find(|name| wanted.iter().all(|(held, _)| held.name != **name)) {
        return Err(CommandError::Usage(format!("{} has no collection {missing}", args.file.display())));
    }
    wanted.retain(|(held, _)| args.collections.is_empty() || args.collections.contains(&held.name));
    if !args.namespaces.is_empty() {
        // A collection that has nothing of them may have been dropped since: that is not theirs to undo.
        wanted.retain(|(_, entries)| *entries > 0);
        if wanted.is_empty() {
            let told = format!("{} has no entries that --namespace asks for", args.file.display());
            return Err(CommandError::Usage(told));
        }
    }
    if args.check {
        return show(&wanted, output);
    }
    let bar = progress_bar(Some(wanted.iter().map(|(_, entries)| entries).sum()));
    let (mut backup, mut before, mut refused) = (open()?, 0, 0);
    while let Some(collection) = backup.next_collection()? {
        if wanted.iter().all(|(held, _)| held.name != collection.name) {
            continue;
        }
        make(client, &collection).await?;
        let to = path::collection(&collection.name, "/restore");
        let progress = |line: &ImportProgress| bar.set_position(before + line.written + line.failed);
        let (last, input) = upload_to(client, &to, backup, Backup::next_chunk, progress).await?;
        let (written, failed, name) = (last.written, last.failed, &collection.name);
        if let Some(problem) = last.problem {
            let told = format!("the restore ended early, after {written} entries of {name}: {problem}; run it again");
            return Err(CommandError::Failed(told));
        }
        if let Some(failure) = last.first_failures.unwrap_or_default().first() {
            refused += failed;
            let why = refusal(&failure.problem);
            say(format_args!("{failed} entries of {name} were refused, the first one: {why}"));
        }
        before += written + failed;
        backup = input.ok_or_else(|| client.broken("the restore ended early"))?;
    }
    bar.finish_and_clear();
    if !matches!(backup.mark, Some(BackupMark::End(_))) {
        let told = "the file could not be read a second time: give it as a file, not as a pipe";
        return Err(CommandError::Failed(told.to_owned()));
    }
    if refused > 0 {
        return Err(CommandError::Failed(format!("{refused} entries were refused, all others are there")));
    }
    say("entries that were there before stay as they are");
    show(&wanted, output)
}

fn show(collections: &[(SavedCollection, u64)], output: &Output) -> Result<(), CommandError> {
    if output.json {
        let entries = collections.iter().map(|(collection, entries)| (collection.name.to_string(), (*entries).into()));
        return output.line(serde_json::Value::Object(entries.collect()));
    }
    let rows = collections.iter().map(|(collection, entries)| [collection.name.to_string(), entries.to_string()]);
    output.line(table(&["COLLECTION", "ENTRIES>"], rows))
}

/// Makes a collection, unless there is one that fits.
async fn make(client: &Client, saved: &SavedCollection) -> Result<(), CommandError> {
    let to = path::collection(&saved.name, "");
    let put = async || client.send(Method::PUT, &to, &[], &saved.settings, Patience::Usual).await.map(drop);
    let there = match client.get(&to).await {
        Ok(answer) => answer.parse::<CollectionInfo>()?.settings,
        Err(error) if error.is(ProblemCode::CollectionNotFound) => return put().await,
        Err(error) => return Err(error),
    };
    if there.fixed_field_that_differs(&saved.settings).is_some() {
        return Err(CommandError::Failed(format!(
            "there is a collection {} of other dimensions, metric, vector_type or distribution; drop it first, or leave it out by --collection",
            saved.name
        )));
    }
    if there == saved.settings {
        return Ok(());
    }
    if is_as_founded(client, &saved.name, &there).await? {
        return put().await;
    }
    let (name, settings) = (&saved.name, serde_json::json!(saved.settings));
    say(format_args!(
        "warning: collection {name} keeps its settings; `atoll collection create {name} …` changes them, and the backup has {settings}"
    ));
    Ok(())
}

/// Whether it is the collection that every new cluster has, and nobody has made use of it.
async fn is_as_founded(
    client: &Client,
    name: &CollectionName,
    there: &CollectionSettings,
) -> Result<bool, CommandError> {
    if name.as_str() != "memory_entries" || *there != CollectionSettings::memory_entries() {
        return Ok(false);
    }
    let first: NamespacePage = client.get(&path::collection(name, "/namespaces?limit=1")).await?.parse()?;
    Ok(first.namespaces.is_empty())
}

/// A backup's file, read line by line.
struct Backup {
    lines: Box<dyn BufRead + Send>,
    /// Whose entries are wanted; everybody's if none are named.
    namespaces: Vec<NamespacePattern>,
    /// Lines read so far.
    number: u64,
    /// What ended the entries that were read last.
    mark: Option<BackupMark>,
    /// The first entry's line that is no JSON. A plain file has no checksum.
    damaged: Option<u64>,
}

/// What an entry's line says of whose it is.
#[derive(Deserialize)]
struct Line {
    entry: InNamespace,
}

#[derive(Deserialize)]
struct InNamespace {
    namespace: String,
}

impl Backup {
    fn open(path: &Path, namespaces: &[NamespacePattern]) -> io::Result<Self> {
        let lines = unpacked(File::open(path)?)?;
        Ok(Self { lines, namespaces: namespaces.to_vec(), number: 0, mark: None, damaged: None })
    }

    /// Reads it to its end: its collections with the number of their entries that are wanted, or why it can't be restored.
    fn looked_through(&mut self) -> Result<Vec<(SavedCollection, u64)>, CommandError> {
        let mut line = Vec::new();
        let first = match self.next_entry(&mut line) {
            Err(RowsError::Read { source, .. }) if source.kind() == io::ErrorKind::InvalidData => None,
            read => read.map(|_| self.mark.as_ref())?,
        };
        let Some(BackupMark::Backup(head)) = first else {
            return Err(CommandError::Failed("the file is no backup; `atoll import` takes other files".to_owned()));
        };
        if head.format > FORMAT {
            let format = head.format;
            return Err(CommandError::Failed(format!(
                "the backup is of format {format}, and this program knows {FORMAT}: take a newer one"
            )));
        }
        let (mut collections, mut all) = (Vec::new(), 0);
        while let Some(collection) = self.next_collection()? {
            let mut wanted = 0;
            while self.next_entry(&mut line)? {
                all += 1;
                match self.whose(&line) {
                    Ok(namespace) => wanted += u64::from(self.wants(&namespace)),
                    // Where all are wanted the coordinator refuses it, and takes the others.
                    Err(_) if self.namespaces.is_empty() => {
                        self.damaged.get_or_insert(self.number);
                        wanted += 1;
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            collections.push((collection, wanted));
        }
        // The last bytes of a gzipped file tell whether it is as it was written.
        let rest = self.lines.fill_buf().map_err(|source| RowsError::Read { line: self.number, source })?;
        match self.mark {
            Some(BackupMark::End(_)) if !rest.is_empty() => Err(CommandError::Failed(
                "the file goes on after the backup's end: restore each backup by itself".to_owned(),
            )),
            Some(BackupMark::End(end)) if end.entries == all => Ok(collections),
            _ => Err(CommandError::Failed(format!("the backup is not whole: it breaks off after {all} entries"))),
        }
    }

    /// Goes to the next collection; none after the last.
    fn next_collection(&mut self) -> Result<Option<SavedCollection>, RowsError> {
        let mut line = Vec::new();
        loop {
            match self.mark.take() {
                Some(BackupMark::Collection(collection)) => return Ok(Some(collection)),
                Some(BackupMark::End(end)) => {
                    self.mark = Some(BackupMark::End(end));
                    return Ok(None);
                }
                Some(BackupMark::Backup(_)) | None => {}
            }
            while self.next_entry(&mut line)? {}
            if self.mark.is_none() {
                return Ok(None);
            }
        }
    }

    /// Reads the next entry's line in place of what `line` held. False where none follows: at the file's end, or at a mark, which is kept.
    fn next_entry(&mut self, line: &mut Vec<u8>) -> Result<bool, RowsError> {
        line.clear();
        if self.mark.is_some() {
            return Ok(false);
        }
        self.number += 1;
        let failed = |source| RowsError::Read { line: self.number, source };
        if self.lines.read_until(b'\n', line).map_err(failed)? == 0 {
            return Ok(false);
        }
        if line.starts_with(b"{\"entry\":") {
            return Ok(true);
        }
        self.mark = Some(serde_json::from_slice(line).map_err(|error| failed(error.into()))?);
        Ok(false)
    }

    /// The namespace of this line's entry.
    fn whose(&self, line: &[u8]) -> Result<String, RowsError> {
        let failed = |error: serde_json::Error| RowsError::Read { line: self.number, source: error.into() };
        Ok(serde_json::from_slice::<Line>(line).map_err(failed)?.entry.namespace)
    }

    fn wants(&self, namespace: &str) -> bool {
        self.namespaces.is_empty() || self.namespaces.iter().any(|pattern| pattern.holds(namespace))
    }

    /// The next entries of a collection that are wanted; none after the last. Where many others stand between them it is an empty line, which
    /// the coordinator passes over: it ends a restore that falls silent.
    fn next_chunk(&mut self) -> Result<Option<Bytes>, RowsError> {
        let (mut chunk, mut line, mut read) = (Vec::new(), Vec::new(), 0);
        while read < CHUNK_BYTES && self.next_entry(&mut line)? {
            read += line.len();
            if self.namespaces.is_empty() || self.wants(&self.whose(&line)?) {
                chunk.append(&mut line);
            }
        }
        if read > 0 && chunk.is_empty() {
            chunk.push(b'\n');
        }
        Ok((read > 0).then(|| chunk.into()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::cli::testing::FakeCoordinator;
    use std::fmt::Write;

    const HEAD: &str = r#"{"backup":{"format":1,"cluster":"c","catalog_version":7,"taken_at":"t","within_ms":3}}"#;

    fn collection(name: &str, keys: &[&str]) -> String {
        let mut text = format!("{{\"collection\":{{\"name\":\"{name}\",\"settings\":{{\"dimensions\":3}}}}}}\n");
        for key in keys {
            writeln!(text, "{{\"entry\":{{\"namespace\":\"n\",\"key\":\"{key}\"}},\"written\":{{}}}}").unwrap();
        }
        text
    }

    fn args(folder: &Path, text: &str, collections: &[&str]) -> RestoreArgs {
        let file = folder.join("backup.jsonl");
        std::fs::write(&file, text).unwrap();
        let collections = collections.iter().map(|name| name.parse().unwrap()).collect();
        RestoreArgs { file, collections, namespaces: Vec::new(), check: false }
    }

    #[tokio::test]
    async fn each_collection_gets_its_own_entries() {
        let folder = tempfile::tempdir().unwrap();
        let text = format!(
            "{HEAD}\n{}{}{{\"end\":{{\"entries\":3}}}}\n",
            collection("a", &["1"]),
            collection("b", &["2", "3"])
        );
        let missing = r#"{"code":"collection-not-found","title":"t","status":404}"#;
        let done = r#"{"done":true,"written":2,"failed":0}"#;
        let fake = FakeCoordinator::in_turn(vec![(404, missing), (200, "{}"), (200, done)]).await;
        // Whether it ends well depends on the moment: this coordinator answers without waiting for what it is sent.
        let _ = run(args(folder.path(), &text, &["b"]), &fake.client(), &Output::detect(true)).await;
        assert!(fake.request().await.starts_with("GET /v1/collections/b HTTP/1.1\r\n"));
        assert!(fake.request().await.starts_with("PUT /v1/collections/b HTTP/1.1\r\n"));
        let sent = fake.request().await;
        assert!(sent.starts_with("POST /v1/collections/b/restore HTTP/1.1\r\n"), "{sent}");

        let mut backup = Backup::open(&folder.path().join("backup.jsonl"), &[]).unwrap();
        let names: Vec<String> =
            std::iter::from_fn(|| backup.next_collection().unwrap()).map(|one| one.name.to_string()).collect();
        assert_eq!(names, ["a", "b"]);
        let mut backup = Backup::open(&folder.path().join("backup.jsonl"), &[]).unwrap();
        backup.next_collection().unwrap();
        backup.next_collection().unwrap();
        let chunk = backup.next_chunk().unwrap().unwrap();
        let keys = ["1", "2", "3"].map(|key| String::from_utf8_lossy(&chunk).contains(&format!("\"key\":\"{key}\"")));
        assert_eq!((keys, backup.next_chunk().unwrap()), ([false, true, true], None));
    }

    #[test]
    fn of_other_namespaces_nothing_is_sent() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("backup.jsonl");
        let ours = collection("a", &["1", "2"]).replacen("\"n\"", "\"team-a:x\"", 1);
        let text = format!("{HEAD}\n{ours}{}{{\"end\":{{\"entries\":3}}}}\n", collection("b", &["3"]));
        std::fs::write(&file, text).unwrap();
        let open = || Backup::open(&file, &["team-a:*".parse().unwrap()]).unwrap();
        let counted = open().looked_through().unwrap().into_iter().map(|(_, entries)| entries);
        assert_eq!(counted.collect::<Vec<u64>>(), [1, 0]);

        let mut backup = open();
        backup.next_collection().unwrap();
        let chunk = backup.next_chunk().unwrap().unwrap();
        let keys = ["1", "2"].map(|key| String::from_utf8_lossy(&chunk).contains(&format!("\"key\":\"{key}\"")));
        assert_eq!((keys, backup.next_chunk().unwrap()), ([true, false], None));
        backup.next_collection().unwrap();
        assert_eq!(backup.next_chunk().unwrap().unwrap(), "\n");
        assert_eq!(backup.next_chunk().unwrap(), None);
    }

    #[tokio::test]
    async fn a_check_finds_a_damaged_entry() {
        let folder = tempfile::tempdir().unwrap();
        let text = format!("{HEAD}\n{}{{\"end\":{{\"entries\":2}}}}\n", collection("a", &["1", "\0\0"]));
        let fake = FakeCoordinator::answering(200, "{}").await;
        let args = RestoreArgs { check: true, ..args(folder.path(), &text, &[]) };
        let error = run(args, &fake.client(), &Output::detect(true)).await.unwrap_err().to_string();
        assert!(error.starts_with("line 4 of"), "{error}");
    }

    #[tokio::test]
    async fn standard_input_is_refused() {
        let fake = FakeCoordinator::answering(200, "{}").await;
        let args = RestoreArgs { file: "-".into(), collections: Vec::new(), namespaces: Vec::new(), check: false };
        let error = run(args, &fake.client(), &Output::detect(true)).await.unwrap_err().to_string();
        assert!(error.contains("takes no pipe"), "{error}");
    }

    #[tokio::test]
    async fn vectors_are_not_rounded_silently() {
        let folder = tempfile::tempdir().unwrap();
        let text = format!("{HEAD}\n{}{{\"end\":{{\"entries\":1}}}}\n", collection("a", &["1"]));
        let there = r#"{"name":"a","state":"active","dimensions":3,"vector_type":"float16"}"#;
        let fake = FakeCoordinator::answering(200, there).await;
        let outcome = run(args(folder.path(), &text, &[]), &fake.client(), &Output::detect(true)).await;
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains("vector_type"), "{error}");
    }

    #[tokio::test]
    async fn nothing_is_restored_of_what_is_not_whole() {
        let folder = tempfile::tempdir().unwrap();
        let whole = format!("{HEAD}\n{}{{\"end\":{{\"entries\":2}}}}\n", collection("a", &["1", "2"]));
        let lines: Vec<&str> = whole.lines().collect();
        let later = whole.replacen("\"format\":1", "\"format\":2", 1);
        for (text, wanted) in [
            (lines[..4].join("\n"), "not whole: it breaks off after 2 entries"),
            (lines[..1].join("\n"), "not whole"),
            ([lines[0], lines[1], lines[2], lines[4]].join("\n"), "not whole"),
            (lines[1..].join("\n"), "no backup"),
            ("{\"namespace\":\"n\"}\n".to_owned(), "no backup"),
            (later, "format 2"),
        ] {
            let fake = FakeCoordinator::answering(200, "{}").await;
            let outcome = run(args(folder.path(), &text, &[]), &fake.client(), &Output::detect(true)).await;
            let error = outcome.unwrap_err().to_string();
            assert!(error.contains(wanted), "{error}");
        }
    }
}
