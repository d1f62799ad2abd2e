//! `atoll import`: bulk-loads entries from an NDJSON file.
//!
//! `reader` turns the input into chunks, `f16bin` reads vectors from a separate file, and `upload`
//! streams the chunks to the coordinator. `atoll restore` and `atoll bench` reuse these parts.

mod f16bin;
mod reader;
mod upload;

pub(crate) use f16bin::F16BinReader;
pub(crate) use reader::{CHUNK_BYTES, ImportInputError, ImportReader, open_maybe_gzipped};
pub(crate) use upload::{upload, upload_to};

use super::index_status;
use crate::commands::CollectionSelector;
use crate::output::error::CommandError;
use crate::output::{CliOutput, pluralize, print_stderr, to_single_line};
use atoll_client::Client;
use atoll_proto::IndexKind;
use atoll_proto::api::problem::Problem;
use indicatif::{ProgressBar, ProgressStyle};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

const AFTER_HELP: &str = "\
The input has one JSON object per line (NDJSON), such as the output of `atoll export`:
  {\"namespace\":\"notes\",\"key\":\"n-1\",\"value\":\"buy milk\",\"vector\":[0.1,…],\"metadata\":{},\"tags\":[\"todo\"]}
If an entry has no `value`, its `text` field is used instead. An entry may state `created_at` (RFC
3339) and `ttl_seconds`. Versions and other timestamps are ignored, and the TTL restarts. To
preserve them, use `atoll backup` and `atoll restore`.

Vectors can be inline, or in a separate f16bin file with one row per entry, in the same order. An
f16bin file holds the row count n and the dimension count d as little-endian uint32, followed by
n*d half-precision floats.

The collection must exist. If it has an embedder, entries without a `vector` field get a vector from
their text, which is much slower. Otherwise every entry requires a vector or `\"vector\":null`, unless
the collection has no vectors. If the coordinator rejects a line, the others are still imported and
the exit status is 1.

Existing entries are overwritten, so it is safe to rerun an interrupted import.

Examples:
  atoll import notes.jsonl.gz
  atoll import wordnet.jsonl.gz --vectors wordnet.f16bin --limit 1000
  zcat notes.jsonl.gz | atoll import - --collection notes";

/// Arguments of `atoll import`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    collection: CollectionSelector,
    /// NDJSON file to import, plain or gzipped, or - for standard input.
    file: PathBuf,
    /// Read the vectors from this f16bin file, one row per entry.
    #[arg(long, value_name = "FILE")]
    vectors: Option<PathBuf>,
    /// Skip the first N entries and their vectors.
    #[arg(long, value_name = "N", default_value_t = 0)]
    skip: u64,
    /// Import at most N entries (default: all).
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Wait until the vector index and the text index are ready. Until then, searches are correct
    /// but slower.
    #[arg(long)]
    wait_for_index: bool,
}

/// Imports the file and reports the result. Fails if any entry is rejected.
pub(crate) async fn run(args: ImportArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let collection = &args.collection.collection;
    let read_error = |path: &Path| {
        let path = path.to_owned();
        move |source: io::Error| CommandError::File { operation: "read", path, source }
    };
    let mut reader = ImportReader::open(&args.file).map_err(read_error(&args.file))?;
    // Look up the collection first, to report a missing collection or a dimension mismatch before
    // anything is sent.
    let info = client.get_collection(collection).await?;
    if let Some(path) = &args.vectors {
        let vectors = F16BinReader::open(path).map_err(read_error(path))?;
        if info.settings.dimensions != Some(vectors.dimensions()) {
            return Err(CommandError::Failed(format!(
                "{} has vectors with {} dimensions, but collection {collection} {}",
                path.display(),
                vectors.dimensions(),
                match info.settings.dimensions {
                    Some(dimensions) => format!("expects {dimensions}"),
                    None => "does not store vectors".to_owned(),
                }
            )));
        }
        // One missing line would pair all later entries with the wrong vectors, so compare the
        // counts up front. A pipe can be read only once, so its mismatch is detected at the end.
        if args.file != Path::new("-") && args.file.is_file() {
            let dry_run = ImportReader::open(&args.file).map_err(read_error(&args.file))?;
            dry_run.with_vectors(F16BinReader::open(path).map_err(read_error(path))?).check_vector_count()?;
        }
        reader = reader.with_vectors(vectors);
    }
    let skipped_lines = reader.skip(args.skip)?;
    if let Some(limit) = args.limit {
        reader = reader.with_limit(limit);
    }

    let bar = progress_bar(reader.expected_entries());
    let started = Instant::now();
    let outcome = upload(client, collection, reader, |line| bar.set_position(line.written + line.failed)).await;
    bar.finish_and_clear();
    let mut summary = outcome?;
    // The coordinator numbers only the lines that it received. Convert to the file's line numbers.
    for failure in summary.first_failures.iter_mut().flatten() {
        failure.line += skipped_lines;
    }
    let message = if output.json {
        serde_json::to_string(&summary).expect("API types have only string keys, so they serialize")
    } else {
        let seconds = started.elapsed().as_secs_f64();
        let rate = summary.written as f64 / seconds.max(0.001);
        format!("{} written in {seconds:.1} s ({rate:.0}/s)", pluralize(summary.written, "row"))
    };
    output.print_line(message)?;
    let failures = summary.first_failures.as_deref().unwrap_or_default();
    for failure in failures {
        print_stderr(format_args!("line {}: {}", failure.line, format_rejection(&failure.problem)));
        for error in failure.problem.errors.iter().filter(|error| error.detail != failure.problem.detail) {
            print_stderr(to_single_line(&format!("  {}: {}", error.pointer, error.detail), None));
        }
    }
    if summary.failed > failures.len() as u64 {
        print_stderr(format_args!("… and {} more", summary.failed - failures.len() as u64));
    }
    if let Some(problem) = &summary.problem {
        return Err(CommandError::Failed(format!("the import ended early: {problem}")));
    }
    if summary.failed > 0 {
        return Err(CommandError::Failed(format!("{} failed", pluralize(summary.failed, "row"))));
    }
    if info.settings.index_kind() == IndexKind::None && info.settings.text_index.is_none() {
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

/// Formats the reason why a line was rejected, without serde's position suffix. The coordinator
/// parses each line separately, so the suffix would always refer to line 1.
pub(crate) fn format_rejection(problem: &Problem) -> String {
    let text = to_single_line(&problem.to_string(), None);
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
    use atoll_proto::api::problem::ProblemCode;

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
        let collection = CollectionSelector { collection: "c".parse().unwrap() };
        let args = ImportArgs { collection, file, vectors: None, skip: 1, limit: None, wait_for_index: false };
        let error = run(args, &fake.client(), &CliOutput::detect(false)).await.unwrap_err().to_string();
        let cause = error.strip_prefix("line 1: failed to read the input: ");
        assert!(cause.is_some_and(|cause| !cause.is_empty()), "{error}");
    }

    #[tokio::test]
    async fn count_mismatch_is_detected_before_upload() {
        let directory = tempfile::tempdir().unwrap();
        let (file, vectors) = (directory.path().join("rows.jsonl"), directory.path().join("rows.f16bin"));
        std::fs::write(&file, "{}\n{}\n").unwrap();
        // 3 rows of 1 dimension, each the half-precision float 1.0.
        std::fs::write(&vectors, [3, 0, 0, 0, 1, 0, 0, 0, 0, 60, 0, 60, 0, 60]).unwrap();
        let fake = FakeCoordinator::with_response(200, r#"{"name":"c","state":"active","dimensions":1}"#).await;
        let collection = CollectionSelector { collection: "c".parse().unwrap() };
        // With this limit, the upload itself would stop before it reached the mismatch.
        let limit = Some(1);
        let args = ImportArgs { collection, file, vectors: Some(vectors), skip: 0, limit, wait_for_index: false };
        let error = run(args, &fake.client(), &CliOutput::detect(false)).await.unwrap_err().to_string();
        assert_eq!(error, "the files do not match: found 3 vectors, but 2 entries");
    }
}
