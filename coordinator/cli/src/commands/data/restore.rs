//! `atoll restore`: loads a file written by `atoll backup` into a cluster.
//!
//! The file is read twice. The first pass validates it and counts its entries, so nothing is
//! written from a truncated backup. The second pass uploads one collection at a time.

use super::import::{CHUNK_BYTES, ImportInputError, format_rejection, open_decompressed, progress_bar, upload_to};
use super::restore_catalog::CatalogRestore;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_table, print_stderr};
use atoll_client::{Client, path};
use atoll_proto::api::backup::{BACKUP_FORMAT_VERSION, BackupCatalog, BackupCollection, BackupControlLine};
use atoll_proto::api::entry::{ImportProgress, NamespacePage};
use atoll_proto::api::key_scope::NamespacePattern;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::{CollectionName, CollectionSettings};
use bytes::Bytes;
use indicatif::ProgressBar;
use serde::Deserialize;
use std::fs::File;
use std::io::{self, BufRead};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

const AFTER_HELP: &str = "\
Creates missing collections and restores entries with their original versions and timestamps. The
target cluster can have different servers and a different number of shards. Expired entries are
skipped. An existing collection must match the backup's dimensions, metric, vector type and
distribution. It keeps its other settings, except that an empty `memory_entries` with its initial
settings takes the backup's. If the collection has another model by now, the texts are embedded again.

Without --collection and --namespace, the command also restores the aliases, the isolated and spread
namespaces and the rebalancing policy, unless the cluster has its own. It lists what it left out.

The entire file is read first, and nothing is written if it is truncated. If an entry's line is
corrupt, the other entries are restored and the exit status is 1. With --namespace, such a line
stops the restore before anything is written.

Existing entries are never overwritten, so it is safe to rerun an interrupted restore. To roll an
entry back, first delete it or drop its collection. Entries that were deleted after the backup are
restored too; use --namespace to limit this to specific namespaces.

Examples:
  atoll restore monday.jsonl.gz
  atoll restore monday.jsonl.gz --collection notes
  atoll restore monday.jsonl.gz --namespace team-a --namespace 'team-a:*'
  atoll restore monday.jsonl.gz --check";

/// Arguments of `atoll restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct RestoreArgs {
    /// File written by `atoll backup`, plain or gzipped. It is read twice, so it cannot be a pipe.
    file: PathBuf,
    /// Restore only this collection (repeatable; default: all collections).
    #[arg(short, long = "collection", value_name = "NAME")]
    collections: Vec<CollectionName>,
    /// Restore only this namespace, or all that match `prefix*` (repeatable; default: all
    /// namespaces).
    #[arg(short, long = "namespace", value_name = "NAMESPACE")]
    namespaces: Vec<NamespacePattern>,
    /// Check that the file is complete and count the selected entries, without contacting the
    /// cluster.
    #[arg(long)]
    check: bool,
    /// Create the collections without their embedders. Otherwise, the cluster must define them.
    #[arg(long)]
    no_embedder: bool,
    /// Restore the API keys and SQL logins of a backup that was taken with --credentials. Those that
    /// were revoked since become valid again.
    #[arg(long)]
    credentials: bool,
}

/// Validates the backup, then restores the selected collections and namespaces.
pub(crate) async fn run(args: RestoreArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let is_pipe =
        args.file == Path::new("-") || std::fs::metadata(&args.file).is_ok_and(|file| file.file_type().is_fifo());
    if is_pipe {
        let message = "cannot restore from a pipe, because the backup is read twice: save it to a file first";
        return Err(CommandError::Usage(message.to_owned()));
    }

    let read_error = |source| CommandError::File { operation: "read", path: args.file.clone(), source };
    let open = || BackupReader::open(&args.file, &args.namespaces).map_err(read_error);
    let mut first_pass = open()?;
    let collections = first_pass.validate()?;
    if let Some(line) = first_pass.first_corrupt_line {
        let message = format!("line {line} of {} is corrupt, so its entry cannot be restored", args.file.display());
        if args.check {
            return Err(CommandError::Failed(message));
        }
        print_stderr(format_args!("warning: {message}"));
    }

    let selected = select_collections(&args, collections)?;
    if args.credentials && first_pass.catalog.credentials.is_none() {
        return Err(CommandError::Usage(format!("{} was taken without --credentials", args.file.display())));
    }
    if args.check {
        return print_counts(&selected, output);
    }

    let mut catalog = CatalogRestore::new(client, first_pass.catalog);
    if !args.collections.is_empty() || !args.namespaces.is_empty() {
        catalog.skip_settings();
    }
    catalog.restore_namespaces().await?;

    let bar = progress_bar(Some(selected.iter().map(|(_, entries)| entries).sum()));
    let (backup, rejected) = upload_collections(open()?, &selected, args.no_embedder, client, &bar).await?;
    bar.finish_and_clear();
    if !matches!(backup.control_line, Some(BackupControlLine::End(_))) {
        let message = "failed to read the backup a second time: pass a regular file, not a pipe";
        return Err(CommandError::Failed(message.to_owned()));
    }

    catalog.finish(args.credentials).await?;
    if rejected > 0 {
        return Err(CommandError::Failed(format!(
            "{rejected} entries were rejected; all others were restored or already existed"
        )));
    }

    print_stderr("entries that already existed, if any, were left unchanged");
    print_counts(&selected, output)
}

/// Applies `--collection` and `--namespace` to the backup's collections and their entry counts.
fn select_collections(
    args: &RestoreArgs,
    mut collections: Vec<(BackupCollection, u64)>,
) -> Result<Vec<(BackupCollection, u64)>, CommandError> {
    let file = args.file.display();
    for name in &args.collections {
        if collections.iter().all(|(candidate, _)| candidate.name != *name) {
            return Err(CommandError::Usage(format!("{file} does not contain collection {name}")));
        }
    }

    if !args.collections.is_empty() {
        collections.retain(|(candidate, _)| args.collections.contains(&candidate.name));
    }

    if !args.namespaces.is_empty() {
        // Skip collections without matching entries. They may have been dropped since the backup,
        // and restoring one namespace must not recreate them.
        collections.retain(|(_, entries)| *entries > 0);
        if collections.is_empty() {
            return Err(CommandError::Usage(format!("{file} contains no entries that match --namespace")));
        }
    }

    Ok(collections)
}

/// Creates and fills the `selected` collections. Returns the reader after the last collection, and
/// the number of rejected entries.
async fn upload_collections(
    mut backup: BackupReader,
    selected: &[(BackupCollection, u64)],
    no_embedder: bool,
    client: &Client,
    bar: &ProgressBar,
) -> Result<(BackupReader, u64), CommandError> {
    let mut processed = 0;
    let mut rejected = 0;

    while let Some(mut collection) = backup.next_collection()? {
        if selected.iter().all(|(candidate, _)| candidate.name != collection.name) {
            continue;
        }

        if no_embedder {
            collection.settings.embedder = None;
        }
        let step = collection.settings.embedder.as_ref().map(|name| {
            format!("add [embedders.{name}] to every coordinator's configuration, or restore with --no-embedder")
        });
        let outcome = ensure_collection(client, &collection).await;
        outcome.map_err(|error| error.with_next_step(ProblemCode::ValidationFailed, step))?;

        let name = &collection.name;
        let request_path = path::collection(name, "/restore");
        let progress = |line: &ImportProgress| bar.set_position(processed + line.written + line.failed);
        let (summary, input) =
            upload_to(client, &request_path, None, processed - rejected, backup, BackupReader::next_chunk, progress)
                .await?;

        let ImportProgress { written, failed, problem, first_failures, .. } = summary;
        if let Some(problem) = problem {
            let message = format!("the restore stopped after {written} entries of {name}: {problem}; run it again");
            return Err(CommandError::Failed(message));
        }
        if let Some(failure) = first_failures.unwrap_or_default().first() {
            rejected += failed;
            let reason = format_rejection(&failure.problem);
            print_stderr(format_args!("{failed} entries of {name} were rejected; first error: {reason}"));
        }

        processed += written + failed;
        backup = input.ok_or_else(|| CommandError::invalid_stream(client, "the restore ended early"))?;
    }

    Ok((backup, rejected))
}

fn print_counts(collections: &[(BackupCollection, u64)], output: &CliOutput) -> Result<(), CommandError> {
    if output.json {
        let entries = collections.iter().map(|(collection, entries)| (collection.name.to_string(), (*entries).into()));
        return output.print_line(serde_json::Value::Object(entries.collect()));
    }

    let rows = collections.iter().map(|(collection, entries)| [collection.name.to_string(), entries.to_string()]);
    output.print_line(format_table(&["COLLECTION", "ENTRIES>"], rows))
}

/// Creates the collection unless a compatible one exists. An existing collection keeps its
/// settings, except for the unused default collection. Fails if an immutable setting differs.
async fn ensure_collection(client: &Client, saved: &BackupCollection) -> Result<(), CommandError> {
    let request_path = path::collection(&saved.name, "");
    let put = async || client.put(&request_path, &saved.settings).await.map(drop).map_err(CommandError::from);

    let existing = match client.get_collection(&saved.name).await {
        Ok(info) => info.settings,
        Err(error) if error.is(ProblemCode::CollectionNotFound) => return put().await,
        Err(error) => return Err(error.into()),
    };

    let other_model = existing.model.as_ref().filter(|_| existing.model != saved.settings.model);
    let dimensions = if other_model.is_some() { existing.dimensions } else { saved.settings.dimensions };
    if let Some(field) = existing.changed_immutable_field(&CollectionSettings { dimensions, ..saved.settings.clone() })
    {
        return Err(CommandError::Failed(format!(
            "collection {} already exists with {field} {}, but the backup has {}; drop it first, or select other \
             collections with --collection",
            saved.name,
            existing.describe_value(field),
            saved.settings.describe_value(field)
        )));
    }

    if let Some(model) = other_model {
        return report_other_model(&saved.name, model, &existing);
    }
    if existing == saved.settings {
        return Ok(());
    }
    if is_unused_default_collection(client, &saved.name, &existing).await? {
        return put().await;
    }

    let name = &saved.name;
    let settings = serde_json::json!(saved.settings);
    print_stderr(format_args!(
        "warning: collection {name} keeps its settings, which differ from the backup's; use `atoll \
         collection create {name} …` to change them to {settings}"
    ));
    Ok(())
}

/// Says that the backup's vectors will be replaced with those of `model`. Fails if no embedder can do that.
fn report_other_model(name: &CollectionName, model: &str, existing: &CollectionSettings) -> Result<(), CommandError> {
    let difference = format!("collection {name} has vectors of the model {model}, and the backup does not");
    if existing.embedder.is_none() {
        return Err(CommandError::Failed(format!(
            "{difference}; give the collection its embedder, or select other collections with --collection"
        )));
    }

    print_stderr(format_args!("{difference}; the restored texts are embedded again"));
    Ok(())
}

/// Returns whether this is the collection that a new cluster starts with, still empty and with its
/// original settings.
async fn is_unused_default_collection(
    client: &Client,
    name: &CollectionName,
    existing: &CollectionSettings,
) -> Result<bool, CommandError> {
    if name.as_str() != "memory_entries" || *existing != CollectionSettings::initial_collection() {
        return Ok(false);
    }

    let page: NamespacePage = client.get(&path::collection(name, "/namespaces?limit=1")).await?.json()?;
    Ok(page.namespaces.is_empty())
}

/// Reads a backup file line by line. Control lines (the header, the start of each collection and
/// the trailer) separate the runs of entries.
struct BackupReader {
    lines: Box<dyn BufRead + Send>,
    /// The namespaces to restore. Empty means all.
    namespaces: Vec<NamespacePattern>,
    lines_read: u64,
    /// The control line that ended the latest run of entries, until it is consumed.
    control_line: Option<BackupControlLine>,
    /// The line number of the first entry that cannot be parsed. An uncompressed file has no
    /// checksum to detect corruption.
    first_corrupt_line: Option<u64>,
    /// The catalog in the header. Empty until the file is validated.
    catalog: BackupCatalog,
}

/// An entry line, parsed only as far as needed to get its namespace.
#[derive(Deserialize)]
struct EntryLine {
    entry: EntryNamespace,
}

#[derive(Deserialize)]
struct EntryNamespace {
    namespace: String,
}

impl BackupReader {
    fn open(path: &Path, namespaces: &[NamespacePattern]) -> io::Result<Self> {
        let lines = open_decompressed(File::open(path)?)?;
        Ok(Self {
            lines,
            namespaces: namespaces.to_vec(),
            lines_read: 0,
            control_line: None,
            first_corrupt_line: None,
            catalog: BackupCatalog::default(),
        })
    }

    /// Reads and checks the first line, and stores its catalog.
    fn read_header(&mut self) -> Result<(), CommandError> {
        debug_assert_eq!(self.lines_read, 0, "validation starts at the first line");

        let mut line = Vec::new();
        let first_line = match self.next_entry(&mut line) {
            Err(ImportInputError::Read { source, .. }) if source.kind() == io::ErrorKind::InvalidData => None,
            result => result.map(|_| self.control_line.as_ref())?,
        };
        let Some(BackupControlLine::Backup(header)) = first_line else {
            return Err(CommandError::Failed(
                "the file is not an Atoll backup; use `atoll import` for other files".to_owned(),
            ));
        };

        if header.format > BACKUP_FORMAT_VERSION {
            let format = header.format;
            return Err(CommandError::Failed(format!(
                "the backup has format version {format}, but this binary supports up to \
                 {BACKUP_FORMAT_VERSION}: upgrade atoll"
            )));
        }

        self.catalog = header.catalog.as_deref().cloned().unwrap_or_default();
        Ok(())
    }

    /// Reads and validates the entire file. Returns each collection with its number of selected
    /// entries.
    fn validate(&mut self) -> Result<Vec<(BackupCollection, u64)>, CommandError> {
        self.read_header()?;

        let mut line = Vec::new();
        let mut collections = Vec::new();
        let mut total = 0;
        while let Some(collection) = self.next_collection()? {
            let mut selected = 0;
            while self.next_entry(&mut line)? {
                total += 1;
                match self.parse_namespace(&line) {
                    Ok(namespace) => selected += u64::from(self.is_selected(&namespace)),
                    // Without a namespace filter the line can still be sent. The coordinator
                    // rejects it and accepts the others.
                    Err(_) if self.namespaces.is_empty() => {
                        self.first_corrupt_line.get_or_insert(self.lines_read);
                        selected += 1;
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            collections.push((collection, selected));
        }

        // Reading to the end also verifies the checksum of a gzipped file.
        let rest = self.lines.fill_buf().map_err(|source| ImportInputError::Read { line: self.lines_read, source })?;
        match self.control_line {
            Some(BackupControlLine::End(_)) if !rest.is_empty() => Err(CommandError::Failed(
                "the file has data after the end of the backup: restore each backup from a separate file".to_owned(),
            )),
            Some(BackupControlLine::End(trailer)) if trailer.entries == total => Ok(collections),
            _ => Err(CommandError::Failed(format!("the backup is incomplete: it ends after {total} entries"))),
        }
    }

    /// Advances to the next collection, skipping any unread entries. Returns `None` after the last
    /// one.
    fn next_collection(&mut self) -> Result<Option<BackupCollection>, ImportInputError> {
        let mut line = Vec::new();
        loop {
            match self.control_line.take() {
                Some(BackupControlLine::Collection(collection)) => return Ok(Some(collection)),
                Some(BackupControlLine::End(trailer)) => {
                    self.control_line = Some(BackupControlLine::End(trailer));
                    return Ok(None);
                }
                Some(BackupControlLine::Backup(_)) | None => {}
            }

            while self.next_entry(&mut line)? {}
            if self.control_line.is_none() {
                return Ok(None);
            }
        }
    }

    /// Reads the next entry into `line`, replacing its contents. Returns `false` at the end of the
    /// file, or at a control line, which is stored in `control_line`.
    fn next_entry(&mut self, line: &mut Vec<u8>) -> Result<bool, ImportInputError> {
        line.clear();
        if self.control_line.is_some() {
            return Ok(false);
        }

        self.lines_read += 1;
        let read_error = |source| ImportInputError::Read { line: self.lines_read, source };
        if self.lines.read_until(b'\n', line).map_err(read_error)? == 0 {
            return Ok(false);
        }

        if line.starts_with(b"{\"entry\":") {
            return Ok(true);
        }

        let control_line = serde_json::from_slice(line).map_err(|error| read_error(error.into()))?;
        self.control_line = Some(control_line);
        Ok(false)
    }

    fn parse_namespace(&self, line: &[u8]) -> Result<String, ImportInputError> {
        match serde_json::from_slice::<EntryLine>(line) {
            Ok(parsed) => Ok(parsed.entry.namespace),
            Err(error) => Err(ImportInputError::Read { line: self.lines_read, source: error.into() }),
        }
    }

    fn is_selected(&self, namespace: &str) -> bool {
        self.namespaces.is_empty() || self.namespaces.iter().any(|pattern| pattern.matches(namespace))
    }

    /// Returns the next chunk of selected entries in the current collection, or `None` after the
    /// last. If a full chunk of input has no selected entries, returns a blank line as a keepalive,
    /// because the coordinator aborts an idle restore.
    fn next_chunk(&mut self) -> Result<Option<Bytes>, ImportInputError> {
        let mut chunk = Vec::new();
        let mut line = Vec::new();
        let mut bytes_read = 0;

        while bytes_read < CHUNK_BYTES && self.next_entry(&mut line)? {
            bytes_read += line.len();
            if self.namespaces.is_empty() || self.is_selected(&self.parse_namespace(&line)?) {
                chunk.append(&mut line);
            }
        }

        if bytes_read > 0 && chunk.is_empty() {
            chunk.push(b'\n');
        }
        Ok((bytes_read > 0).then(|| chunk.into()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::testing::FakeCoordinator;
    use std::fmt::Write;

    const HEADER: &str = r#"{"backup":{"format":1,"cluster":"c","catalog_version":7,"taken_at":"t","within_ms":3}}"#;

    fn collection_lines(name: &str, keys: &[&str]) -> String {
        let mut text = format!("{{\"collection\":{{\"name\":\"{name}\",\"settings\":{{\"dimensions\":3}}}}}}\n");
        for key in keys {
            writeln!(text, "{{\"entry\":{{\"namespace\":\"n\",\"key\":\"{key}\"}},\"written\":{{}}}}").unwrap();
        }
        text
    }

    fn args(directory: &Path, text: &str, collections: &[&str]) -> RestoreArgs {
        let file = directory.join("backup.jsonl");
        std::fs::write(&file, text).unwrap();
        let collections = collections.iter().map(|name| name.parse().unwrap()).collect();
        RestoreArgs { file, collections, namespaces: Vec::new(), check: false, no_embedder: false, credentials: false }
    }

    #[tokio::test]
    async fn entries_are_sent_to_their_own_collection() {
        let directory = tempfile::tempdir().unwrap();
        let text = format!(
            "{HEADER}\n{}{}{{\"end\":{{\"entries\":3}}}}\n",
            collection_lines("a", &["1"]),
            collection_lines("b", &["2", "3"])
        );
        let missing = r#"{"code":"collection-not-found","title":"t","status":404}"#;
        let done = r#"{"done":true,"written":2,"failed":0}"#;
        let fake = FakeCoordinator::with_responses(vec![(404, missing), (200, "{}"), (200, done)]).await;
        // The result is racy, because the fake coordinator responds without waiting for the request
        // body.
        let _ = run(args(directory.path(), &text, &["b"]), &fake.client(), &CliOutput::detect(true)).await;
        assert!(fake.next_request().await.starts_with("GET /v1/collections/b HTTP/1.1\r\n"));
        assert!(fake.next_request().await.starts_with("PUT /v1/collections/b HTTP/1.1\r\n"));
        let sent = fake.next_request().await;
        assert!(sent.starts_with("POST /v1/collections/b/restore HTTP/1.1\r\n"), "{sent}");

        let mut backup = BackupReader::open(&directory.path().join("backup.jsonl"), &[]).unwrap();
        let names: Vec<String> = std::iter::from_fn(|| backup.next_collection().unwrap())
            .map(|collection| collection.name.to_string())
            .collect();
        assert_eq!(names, ["a", "b"]);
        let mut backup = BackupReader::open(&directory.path().join("backup.jsonl"), &[]).unwrap();
        backup.next_collection().unwrap();
        backup.next_collection().unwrap();
        let chunk = backup.next_chunk().unwrap().unwrap();
        let keys = ["1", "2", "3"].map(|key| String::from_utf8_lossy(&chunk).contains(&format!("\"key\":\"{key}\"")));
        assert_eq!((keys, backup.next_chunk().unwrap()), ([false, true, true], None));
    }

    #[test]
    fn unselected_namespaces_are_not_sent() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("backup.jsonl");
        let matching = collection_lines("a", &["1", "2"]).replacen("\"n\"", "\"team-a:x\"", 1);
        let text = format!("{HEADER}\n{matching}{}{{\"end\":{{\"entries\":3}}}}\n", collection_lines("b", &["3"]));
        std::fs::write(&file, text).unwrap();
        let open = || BackupReader::open(&file, &["team-a:*".parse().unwrap()]).unwrap();
        let counts = open().validate().unwrap().into_iter().map(|(_, entries)| entries);
        assert_eq!(counts.collect::<Vec<u64>>(), [1, 0]);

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
    async fn check_reports_a_corrupt_entry() {
        let directory = tempfile::tempdir().unwrap();
        let text = format!("{HEADER}\n{}{{\"end\":{{\"entries\":2}}}}\n", collection_lines("a", &["1", "\0\0"]));
        let fake = FakeCoordinator::with_response(200, "{}").await;
        let args = RestoreArgs { check: true, ..args(directory.path(), &text, &[]) };
        let error = run(args, &fake.client(), &CliOutput::detect(true)).await.unwrap_err().to_string();
        assert!(error.starts_with("line 4 of"), "{error}");
    }

    #[tokio::test]
    async fn standard_input_is_rejected() {
        let fake = FakeCoordinator::with_response(200, "{}").await;
        let args = RestoreArgs { file: "-".into(), ..args(tempfile::tempdir().unwrap().path(), "", &[]) };
        let error = run(args, &fake.client(), &CliOutput::detect(true)).await.unwrap_err().to_string();
        assert!(error.contains("cannot restore from a pipe"), "{error}");
    }

    #[tokio::test]
    async fn collection_with_different_vector_type_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let text = format!("{HEADER}\n{}{{\"end\":{{\"entries\":1}}}}\n", collection_lines("a", &["1"]));
        let existing = r#"{"name":"a","state":"active","dimensions":3,"vector_type":"float16"}"#;
        let fake = FakeCoordinator::with_response(200, existing).await;
        let outcome = run(args(directory.path(), &text, &[]), &fake.client(), &CliOutput::detect(true)).await;
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains("vector_type"), "{error}");
    }

    #[tokio::test]
    async fn unknown_embedder_is_reported_with_a_next_step() {
        let directory = tempfile::tempdir().unwrap();
        let collection = collection_lines("a", &[]).replace(":3", ":3,\"embedder\":\"e\"");
        let text = format!("{HEADER}\n{collection}{{\"end\":{{\"entries\":0}}}}\n");
        let responses = vec![(404, r#"{"code":"collection-not-found"}"#), (422, r#"{"code":"validation-failed"}"#)];
        let fake = FakeCoordinator::with_responses(responses).await;
        let outcome = run(args(directory.path(), &text, &[]), &fake.client(), &CliOutput::detect(true)).await;
        assert!(matches!(outcome, Err(CommandError::WithNextStep { step, .. }) if step.contains("[embedders.e]")));
    }

    #[tokio::test]
    async fn incomplete_or_unsupported_backup_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let complete = format!("{HEADER}\n{}{{\"end\":{{\"entries\":2}}}}\n", collection_lines("a", &["1", "2"]));
        let lines: Vec<&str> = complete.lines().collect();
        let newer_format = complete.replacen("\"format\":1", "\"format\":2", 1);
        for (text, expected) in [
            (lines[..4].join("\n"), "incomplete: it ends after 2 entries"),
            (lines[..1].join("\n"), "incomplete"),
            ([lines[0], lines[1], lines[2], lines[4]].join("\n"), "incomplete"),
            (lines[1..].join("\n"), "not an Atoll backup"),
            ("{\"namespace\":\"n\"}\n".to_owned(), "not an Atoll backup"),
            (newer_format, "format version 2"),
        ] {
            let fake = FakeCoordinator::with_response(200, "{}").await;
            let outcome = run(args(directory.path(), &text, &[]), &fake.client(), &CliOutput::detect(true)).await;
            let error = outcome.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
