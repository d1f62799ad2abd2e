//! `atoll import`: bulk-loads entries from files or a PostgreSQL table.
//!
//! `files` and `postgres` read their input as a `table`, whose columns `mapping` assigns to fields.
//! `source` returns the resulting import lines, and `target` checks them against the collection.
//! `transfer` sends the lines with `upload` and saves a `checkpoint`, and `report` counts them.
//! `atoll restore` and `atoll sample` reuse `reader` and `upload`.

mod checkpoint;
mod dry_run;
mod field;
mod files;
mod mapping;
mod postgres;
mod reader;
mod report;
mod source;
mod stale_passages;
mod table;
mod table_import;
mod target;
mod transfer;
mod upload;

pub(crate) use files::vector_file::VectorReader;
pub(crate) use postgres::{SelectedColumn, plan_table};
pub(crate) use reader::{CHUNK_BYTES, ImportInputError, ImportReader, open_decompressed};
pub(crate) use table_import::{TableImport, TableMapping};
pub(crate) use target::StatedModel;
pub(crate) use upload::{upload, upload_to};

use super::follow::FollowOptions;
use super::index_status;
use crate::commands::CollectionSelector;
use crate::output::error::CommandError;
use crate::output::{CliOutput, pluralize, print_stderr, to_single_line};
use atoll_client::Client;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::{CollectionSettings, IndexKind};
use files::format::Format;
use indicatif::{ProgressBar, ProgressStyle};
use mapping::MappingOptions;
use source::{ImportSource, SourceInfo};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use transfer::Outcome;

/// A longer line of the printed mapping is abbreviated.
const MAPPING_WIDTH_CHARS: usize = 300;
/// Leaves room for the prefix of the source's tag.
const MAX_SOURCE_NAME_BYTES: usize = 200;

const AFTER_HELP: &str = "\
Tables: the columns of Parquet, CSV, TSV, JSON, JSON Lines and PostgreSQL are mapped to an entry's
fields, and all other columns become metadata. `atoll export` writes these fields:
  {\"namespace\":\"notes\",\"key\":\"n-1\",\"value\":\"buy milk\",\"vector\":[0.1,…],\"metadata\":{},\"tags\":[\"todo\"]}
An option may name a member of a JSON column, such as payload.user_id. An empty column name turns off
a field's detection. The tables of LangChain and LlamaIndex need no options. An entry may state
`created_at` and `ttl_seconds`. To preserve versions and expiry times, use `atoll backup` instead.

Documents: text and Markdown files are split into passages, whose metadata has the file's absolute
path as `source`. Importing a document again replaces all its passages.

Vector files (.npy, .fvecs or f16bin) are imported with row numbers as keys, or are paired with the
source's rows by --vectors. An f16bin file holds the row count n and the dimension count d as
little-endian uint32, followed by n*d half-precision floats.

If the collection has an embedder, entries without a vector column get a vector from their text,
which is much slower. Otherwise every entry requires a vector or null, unless the collection has no
vectors. If a row is rejected, the others are still imported and the exit status is 1.

Existing entries are overwritten, so it is safe to rerun an interrupted import. The import of
unchanged files resumes at its last checkpoint.

Examples:
  atoll import notes.jsonl.gz
  atoll import docs/ --collection docs --create --embedder minilm
  atoll import train-*.parquet --row-keys --collection train --create
  atoll import docs.parquet --key-column url --namespace wiki --dry-run
  atoll import docs.csv --vectors docs.npy --rejects rejected.jsonl
  atoll import postgres://app@db/app --table langchain_pg_embedding
  atoll import postgres://app@db/app --table docs --namespace-column tenant --follow
  zcat notes.jsonl.gz | atoll import - --collection notes";

/// Arguments of `atoll import`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    collection: CollectionSelector,
    /// A file, a directory, - for standard input, or a postgres:// URL. Text formats may be
    /// compressed with gzip or Zstandard.
    source: PathBuf,
    /// More files or directories of the same format, which form one source with the first.
    #[arg(value_name = "MORE")]
    more_sources: Vec<PathBuf>,
    /// Create the collection if it does not exist: with the dimensions of the source's vectors, or
    /// else with a text index.
    #[arg(long)]
    create: bool,
    /// Give the new collection this embedder, which computes vectors from text.
    #[arg(long, value_name = "NAME", requires = "create")]
    embedder: Option<String>,
    /// Format of the files (default: detected from their content and names). In a directory, only
    /// files of this format are read (default: the most common one).
    #[arg(long, value_enum, conflicts_with = "table")]
    format: Option<Format>,
    /// Table or view to copy from PostgreSQL. The password may be in PGPASSWORD.
    #[arg(long, value_name = "TABLE")]
    table: Option<String>,
    /// Read the vectors from this .npy, .fvecs or f16bin file, one row per entry.
    #[arg(long, value_name = "FILE")]
    vectors: Option<PathBuf>,
    /// Confirm that the source's vectors are from this model. Required if the collection records
    /// its model, and the source does not.
    #[arg(long, value_name = "MODEL")]
    vector_model: Option<String>,
    /// Skip the first N entries and their vectors.
    #[arg(long, value_name = "N", default_value_t = 0)]
    skip: u64,
    /// Import at most N entries (default: all).
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Keep the last of several rows with the same namespace and key. By default, all but the first
    /// are rejected.
    #[arg(long)]
    allow_duplicates: bool,
    /// Name that identifies the source in later imports. For documents, it replaces the directory's
    /// absolute path in the keys. For a mirrored table, it is in the tag `atoll-source:NAME` (default:
    /// derived from the server, the database and the table).
    #[arg(long, value_name = "NAME", conflicts_with = "more_sources", value_parser = parse_source_name)]
    source_name: Option<String>,
    /// Split documents into passages of at most N characters.
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(20..=100_000))]
    passage_chars: u32,
    /// Also delete the passages of documents that are no longer in the directory.
    #[arg(long, conflicts_with_all = ["skip", "limit"])]
    prune: bool,
    /// Show the mapping and the first entries, and validate all rows without importing them.
    #[arg(long)]
    dry_run: bool,
    /// Write each rejected row to this file as JSON Lines, with its key and the reason.
    #[arg(long, value_name = "FILE")]
    rejects: Option<PathBuf>,
    /// Ignore the checkpoint of an interrupted import, and start at the first row. With --follow,
    /// compare all rows again.
    #[arg(long)]
    restart: bool,
    /// Wait until the vector index and the text index are ready. Until then, searches are correct
    /// but slower.
    #[arg(long)]
    wait_for_index: bool,
    #[command(flatten)]
    mapping: MappingOptions,
    #[command(flatten)]
    follow: FollowOptions,
}

impl ImportArgs {
    fn stated_model(&self) -> StatedModel<'_> {
        StatedModel { model: self.vector_model.as_deref(), embedder: self.embedder.as_deref() }
    }

    /// An import of only some passages does not show which others are stale.
    fn reads_all_rows(&self) -> bool {
        self.skip == 0 && self.limit.is_none()
    }

    /// Names the input that holds the vectors. A URL is never named, because it may hold a password.
    fn vector_origin(&self) -> String {
        match (&self.table, &self.vectors) {
            (Some(table), _) => format!("table {table}"),
            (None, vectors) => vectors.as_ref().unwrap_or(&self.source).display().to_string(),
        }
    }
}

fn parse_source_name(name: &str) -> Result<String, String> {
    if name.is_empty() || name.len() > MAX_SOURCE_NAME_BYTES || name.contains(char::is_control) {
        return Err(format!("a source name has 1 to {MAX_SOURCE_NAME_BYTES} bytes, and no control characters"));
    }

    Ok(name.to_owned())
}

/// Imports the source and reports the result. Fails if any entry is rejected.
pub(crate) async fn run(args: ImportArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    if args.follow.is_set() {
        return Box::pin(table_import::run(args, client, output)).await;
    }

    let collection = &args.collection.collection;
    let (source, settings) = Box::pin(prepare(&args, client, output)).await?;

    let info = source.info.clone();
    if args.dry_run {
        return dry_run::run(&args, client, settings, source, output).await;
    }

    let started = Instant::now();
    let outcome = Box::pin(transfer::run(&args, client, &settings, source)).await?;
    output.print_line(summarize(&args, &outcome, started.elapsed(), output))?;
    outcome.totals.print_failures(info.unit);
    check_outcome(&args, &info, &outcome)?;

    if settings.index_kind() == IndexKind::None && settings.text_index.is_none() {
        return Ok(());
    }
    if args.wait_for_index {
        return index_status::wait(client, collection).await;
    }
    if !output.json {
        index_status::note_if_not_ready(client, collection).await;
    }

    Ok(())
}

/// Opens the source, checks it against the collection, and creates the collection for `--create`.
/// Returns the source and the collection's settings.
async fn prepare(
    args: &ImportArgs,
    client: &Client,
    output: &CliOutput,
) -> Result<(ImportSource, CollectionSettings), CommandError> {
    let collection = &args.collection.collection;
    let existing = match client.get_collection(collection).await {
        Ok(info) => Ok(info),
        Err(error) if error.is(ProblemCode::CollectionNotFound) => Err(error),
        Err(error) => return Err(error.into()),
    };

    let mut source = ImportSource::open(args, existing.as_ref().ok().map(|info| &info.settings)).await?;
    check_rejects_path(args, &source.info)?;
    if !output.json && !args.dry_run {
        for line in &source.info.mapping {
            print_stderr(to_single_line(line, Some(MAPPING_WIDTH_CHARS)));
        }
    }

    let (source, sample) = run_blocking(move || {
        let sample = source.sample().map_err(|error| upload::explain_input_error(&error, None))?;
        Ok((source, sample))
    })
    .await?;

    let not_found = match existing {
        Ok(info) => {
            if sample.iter().any(|entry| matches!(entry.vector, Some(Some(_))) && entry.vector_model.is_none()) {
                args.stated_model().check(&info)?;
            }

            target::check(args, &info.settings, &source.info, &sample)?;
            return Ok((source, info.settings));
        }
        Err(not_found) => not_found,
    };

    let proposal = target::propose_settings(args, &source.info, &sample);
    if !args.create {
        let option = proposal.dimensions.map_or_else(String::new, |dimensions| format!(" --dimensions {dimensions}"));
        let step = format!("pass --create, or choose the settings with atoll collection create {collection}{option}");
        return Err(CommandError::from(not_found).with_next_step(ProblemCode::CollectionNotFound, Some(step)));
    }

    target::check_proposal(&proposal, &sample)?;
    target::check(args, &proposal, &source.info, &sample)?;
    if args.dry_run {
        print_stderr(format_args!("would create collection {collection}: {}", target::describe(&proposal)));
        return Ok((source, proposal));
    }

    let settings = target::create(args, client, &proposal).await?;
    print_stderr(format_args!("created collection {collection}: {}", target::describe(&settings)));
    Ok((source, settings))
}

/// Fails if the rejected rows would overwrite an input.
fn check_rejects_path(args: &ImportArgs, info: &SourceInfo) -> Result<(), CommandError> {
    let identify = |path: &Path| std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let Some(rejects) = args.rejects.as_deref().and_then(identify) else { return Ok(()) };

    if info.files.iter().any(|input| identify(input) == Some(rejects)) {
        return Err(CommandError::Usage("--rejects would overwrite the input; choose another file".to_owned()));
    }

    Ok(())
}

fn summarize(args: &ImportArgs, outcome: &Outcome, elapsed: Duration, output: &CliOutput) -> String {
    if output.json {
        return serde_json::to_string(outcome).expect("API types have only string keys, so they serialize");
    }

    let written = outcome.totals.written - outcome.resumed;
    let seconds = elapsed.as_secs_f64();
    let rate = written as f64 / seconds.max(0.001);
    let speed = format!("{} written in {seconds:.1} s ({rate:.0}/s)", pluralize(written, "row"));

    match outcome.problem {
        Some(_) => speed,
        None => format!("{speed}\n{}", outcome.totals.compare(args.mapping.namespace.as_ref(), outcome.entries_after)),
    }
}

/// Fails unless every row of the source was written.
fn check_outcome(args: &ImportArgs, info: &SourceInfo, outcome: &Outcome) -> Result<(), CommandError> {
    if let Some(problem) = &outcome.problem {
        return Err(CommandError::Failed(format!("the import ended early: {problem}; run it again to complete it")));
    }

    let totals = &outcome.totals;
    let expected = info.rows.unwrap_or(totals.source_rows);
    let handled = totals.written + totals.failed;
    if expected != handled {
        return Err(CommandError::Failed(format!(
            "the source has {expected} rows, but {handled} were imported or rejected; check it, and import it again"
        )));
    }

    totals.require_no_failures(args.rejects.as_deref())
}

/// Runs `task`, which reads a [`ImportSource`], on a blocking thread.
async fn run_blocking<T: Send + 'static>(
    task: impl FnOnce() -> Result<T, CommandError> + Send + 'static,
) -> Result<T, CommandError> {
    tokio::task::spawn_blocking(task).await.map_err(|error| CommandError::from_chain(&error))?
}

/// Formats the reason why a line was rejected, with its field and without serde's position suffix.
/// The coordinator parses each line separately, so the suffix would always refer to line 1.
pub(crate) fn format_rejection(problem: &Problem) -> String {
    let Problem { code, detail, errors, .. } = problem;
    let field = errors.iter().find(|error| error.detail == *detail).and_then(|error| error.pointer.strip_prefix('/'));
    let text = match field.filter(|field| !detail.contains(&format!("field `{field}`"))) {
        Some(field) => format!("{code}: field `{field}`: {detail}"),
        None => problem.to_string(),
    };

    let text = to_single_line(&text, None);
    let position_suffix = " at line 1 column ";
    text.trim_end_matches(|c: char| c.is_ascii_digit()).strip_suffix(position_suffix).unwrap_or(&text).to_owned()
}

/// Returns a progress bar, or a spinner with a counter if the total is unknown. It is hidden if
/// standard error is not a terminal.
pub(crate) fn progress_bar(expected: Option<u64>) -> ProgressBar {
    let (bar, template) = match expected {
        Some(expected) => (ProgressBar::new(expected), "{bar:40} {human_pos}/{human_len} rows, {per_sec}, {eta} left"),
        None => (ProgressBar::no_length(), "{spinner} {human_pos} rows, {per_sec}"),
    };

    bar.set_style(ProgressStyle::with_template(template).expect("the progress templates are valid"));
    bar
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::testing::FakeCoordinator;
    use clap::{Args as _, FromArgMatches as _};

    fn parse_args(source: &Path, options: &[&str]) -> ImportArgs {
        let words = [&["import", source.to_str().unwrap(), "--collection", "c"][..], options].concat();
        let command = ImportArgs::augment_args(clap::Command::new("import"));
        ImportArgs::from_arg_matches(&command.try_get_matches_from(words).unwrap()).unwrap()
    }

    #[test]
    fn rejection_omits_position_and_control_characters() {
        for (detail, expected) in [
            ("missing field `key` at line 1 column 28", "malformed-json: missing field `key`"),
            ("at most 64", "malformed-json: at most 64"),
            ("unknown field `\u{1b}[2J`", "malformed-json: unknown field ` [2J`"),
        ] {
            assert_eq!(format_rejection(&Problem::new(ProblemCode::MalformedJson, detail)), expected);
        }
    }

    #[tokio::test]
    async fn truncated_compressed_file_is_detected_before_upload() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("rows.jsonl.gz");
        // A truncated gzip header.
        std::fs::write(&file, [0x1f, 0x8b, 8, 0]).unwrap();
        let info = "{\"name\":\"c\",\"state\":\"active\",\"dimensions\":null,\"metric\":\"cosine\",\
            \"vector_type\":\"float32\",\"distribution\":\"hash\",\"durability\":\"quorum\",\
            \"index\":{\"profile\":\"balanced\"},\"ttl_seconds\":null}";
        let fake = FakeCoordinator::with_response(200, info).await;
        let args = parse_args(&file, &["--limit", "0"]);
        let error = run(args, &fake.client(), &CliOutput::detect(false)).await.unwrap_err();
        assert!(atoll_proto::error_chain(&error).contains("the compressed stream is truncated"), "{error:?}");
    }

    #[tokio::test]
    async fn count_mismatch_is_detected_before_upload() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("rows.jsonl");
        let vectors = directory.path().join("rows.f16bin");
        std::fs::write(&file, "{}\n{}\n").unwrap();
        // 3 rows of 1 dimension, each the half-precision float 1.0.
        std::fs::write(&vectors, [3, 0, 0, 0, 1, 0, 0, 0, 0, 60, 0, 60, 0, 60]).unwrap();
        let fake = FakeCoordinator::with_response(200, r#"{"name":"c","state":"active","dimensions":1}"#).await;
        // With this limit, the upload itself would stop before it reached the mismatch.
        let args = parse_args(&file, &["--vectors", vectors.to_str().unwrap(), "--limit", "1"]);
        let error = run(args, &fake.client(), &CliOutput::detect(false)).await.unwrap_err().to_string();
        assert_eq!(error, "the files do not match: found 3 vectors, but 2 entries");
    }
}
