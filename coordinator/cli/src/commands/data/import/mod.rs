//! `atoll import`: bulk-loads entries from a file or a PostgreSQL table.
//!
//! `source` opens the input and returns import lines. JSON Lines with an entry's fields pass through
//! `reader`. Every other input is a `table`, whose columns `mapping` assigns to fields. `transfer`
//! sends the lines with `upload` and saves a `checkpoint`, and `report` counts them.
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
mod table;
mod transfer;
mod upload;

pub(crate) use files::vector_file::VectorReader;
pub(crate) use reader::{CHUNK_BYTES, ImportInputError, ImportReader, open_maybe_gzipped};
pub(crate) use upload::{upload, upload_to};

use super::index_status;
use crate::commands::CollectionSelector;
use crate::output::error::CommandError;
use crate::output::{CliOutput, pluralize, print_stderr, to_single_line};
use atoll_client::Client;
use atoll_proto::api::entry::NewEntry;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::{CollectionName, CollectionSettings, IndexKind};
use files::format::Format;
use indicatif::{ProgressBar, ProgressStyle};
use mapping::MappingOptions;
use source::{ImportSource, SourceInfo};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use transfer::Outcome;

const AFTER_HELP: &str = "\
JSON Lines, such as the output of `atoll export`, have one entry per line:
  {\"namespace\":\"notes\",\"key\":\"n-1\",\"value\":\"buy milk\",\"vector\":[0.1,…],\"metadata\":{},\"tags\":[\"todo\"]}
If an entry has no `value`, its `text` field is used instead. An entry may state `created_at` (RFC
3339) and `ttl_seconds`. Versions and other timestamps are ignored, and the TTL restarts. To
preserve them, use `atoll backup` and `atoll restore`.

The columns of Parquet, CSV, TSV and PostgreSQL are mapped to these fields, and all other columns
become metadata. The same applies to JSON Lines if you pass a mapping option. An empty column name
turns off a field's detection. The tables of langchain-postgres need no options.

A vector file (.npy, .fvecs or f16bin) is imported with row numbers as keys, or is paired with the
source's rows by --vectors. An f16bin file holds the row count n and the dimension count d as
little-endian uint32, followed by n*d half-precision floats.

The collection must exist. If it has an embedder, entries without a `vector` field get a vector from
their text, which is much slower. Otherwise every entry requires a vector or `\"vector\":null`, unless
the collection has no vectors. If a row is rejected, the others are still imported and the exit
status is 1.

Existing entries are overwritten, so it is safe to rerun an interrupted import. The import of an
unchanged file resumes at its last checkpoint.

Examples:
  atoll import notes.jsonl.gz
  atoll import docs.parquet --key-column url --namespace wiki --dry-run
  atoll import docs.csv --vectors docs.npy --rejects rejected.jsonl
  atoll import postgres://app@db/app --table langchain_pg_embedding
  zcat notes.jsonl.gz | atoll import - --collection notes";

/// Arguments of `atoll import`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    collection: CollectionSelector,
    /// A file, - for standard input, or a postgres:// URL. Text formats may be gzipped.
    source: PathBuf,
    /// Format of the file (default: detected from its content and name).
    #[arg(long, value_enum, conflicts_with = "table")]
    format: Option<Format>,
    /// Table or view to copy from PostgreSQL. The password may be in PGPASSWORD.
    #[arg(long, value_name = "TABLE")]
    table: Option<String>,
    /// Read the vectors from this .npy, .fvecs or f16bin file, one row per entry.
    #[arg(long, value_name = "FILE")]
    vectors: Option<PathBuf>,
    /// Skip the first N entries and their vectors.
    #[arg(long, value_name = "N", default_value_t = 0)]
    skip: u64,
    /// Import at most N entries (default: all).
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Show the mapping and the first entries, and validate all rows without importing them.
    #[arg(long)]
    dry_run: bool,
    /// Write each rejected row to this file as JSON Lines, with its key and the reason.
    #[arg(long, value_name = "FILE")]
    rejects: Option<PathBuf>,
    /// Ignore the checkpoint of an interrupted import, and start at the first row.
    #[arg(long)]
    restart: bool,
    /// Wait until the vector index and the text index are ready. Until then, searches are correct
    /// but slower.
    #[arg(long)]
    wait_for_index: bool,
    #[command(flatten)]
    mapping: MappingOptions,
}

impl ImportArgs {
    /// Returns the file that holds the vectors.
    fn vector_path(&self) -> &Path {
        self.vectors.as_deref().unwrap_or(&self.source)
    }
}

/// Imports the source and reports the result. Fails if any entry is rejected.
pub(crate) async fn run(args: ImportArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let collection = &args.collection.collection;
    check_rejects_path(&args)?;
    let source = ImportSource::open(&args).await?;

    let settings = match client.get_collection(collection).await {
        Ok(info) => info.settings,
        Err(error) if error.is(ProblemCode::CollectionNotFound) => {
            let step = suggest_creation(collection, source).await;
            return Err(CommandError::from(error).with_next_step(ProblemCode::CollectionNotFound, Some(step)));
        }
        Err(error) => return Err(error.into()),
    };

    let info = source.info.clone();
    check_dimensions(&args, &info, &settings)?;
    if args.dry_run {
        return dry_run::run(&args, settings, source, output).await;
    }

    if !output.json {
        for line in &info.mapping {
            print_stderr(to_single_line(line, None));
        }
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

/// Fails if the rejected rows would overwrite an input.
fn check_rejects_path(args: &ImportArgs) -> Result<(), CommandError> {
    let identify = |path: &Path| std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let Some(rejects) = args.rejects.as_deref().and_then(identify) else { return Ok(()) };

    let inputs = [identify(&args.source), identify(args.vector_path())];
    if inputs.contains(&Some(rejects)) {
        return Err(CommandError::Usage("--rejects would overwrite the input; choose another file".to_owned()));
    }

    Ok(())
}

/// Returns the command that creates a collection with the dimensions of the source's first row.
async fn suggest_creation(collection: &CollectionName, mut source: ImportSource) -> String {
    let first = run_blocking(move || Ok(source.next_row()?)).await.ok().flatten();
    let entry = first.and_then(|row| serde_json::from_slice::<NewEntry>(&row.line).ok());
    let dimensions = entry.and_then(|entry| entry.vector.flatten()).map(|vector| vector.dimensions().to_string());
    format!("run atoll collection create {collection} --dimensions {}", dimensions.as_deref().unwrap_or("N"))
}

fn check_dimensions(args: &ImportArgs, info: &SourceInfo, settings: &CollectionSettings) -> Result<(), CommandError> {
    let Some(found) = info.dimensions.filter(|found| Some(*found) != settings.dimensions) else {
        return Ok(());
    };

    let expectation = match settings.dimensions {
        Some(dimensions) => format!("expects {dimensions}"),
        None => "does not store vectors".to_owned(),
    };
    Err(CommandError::Failed(format!(
        "{} has vectors with {found} dimensions, but collection {} {expectation}",
        args.vector_path().display(),
        args.collection.collection,
    )))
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
    async fn read_error_while_skipping_includes_its_cause() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("rows.jsonl.gz");
        // A truncated gzip header.
        std::fs::write(&file, [0x1f, 0x8b, 8, 0]).unwrap();
        let info = "{\"name\":\"c\",\"state\":\"active\",\"dimensions\":null,\"metric\":\"cosine\",\
            \"vector_type\":\"float32\",\"distribution\":\"hash\",\"durability\":\"quorum\",\
            \"index\":{\"profile\":\"balanced\"},\"ttl_seconds\":null}";
        let fake = FakeCoordinator::with_response(200, info).await;
        let args = parse_args(&file, &["--skip", "1"]);
        let error = run(args, &fake.client(), &CliOutput::detect(false)).await.unwrap_err().to_string();
        let cause = error.strip_prefix("line 1: failed to read the input: ");
        assert!(cause.is_some_and(|cause| !cause.is_empty()), "{error}");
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
