//! `atoll import --dry-run`: validates all rows with the coordinator's rules, and writes no entry.

use super::report::{RejectsFile, Totals, find_problem};
use super::source::{ImportSource, SourceInfo};
use super::{ImportArgs, progress_bar, run_blocking, stale_passages};
use crate::output::error::CommandError;
use crate::output::{CliOutput, pluralize, to_single_line};
use atoll_client::Client;
use atoll_proto::api::entry::NewEntry;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::{CollectionSettings, Vector};
use indicatif::ProgressBar;
use serde_json::json;

const SAMPLE_ENTRIES: usize = 3;
const SAMPLE_WIDTH_CHARS: usize = 300;

/// Prints the mapping, the first entries and the counts. Fails if any row would be rejected.
pub(super) async fn run(
    args: &ImportArgs,
    client: &Client,
    settings: CollectionSettings,
    source: ImportSource,
    output: &CliOutput,
) -> Result<(), CommandError> {
    let info = source.info.clone();
    let rejects = args.rejects.as_deref().map(|path| RejectsFile::open(path, info.unit, 0)).transpose()?;

    let bar = progress_bar(info.rows);
    let progress = bar.clone();
    let result = run_blocking(move || validate_rows(source, &settings, rejects, &progress)).await;
    bar.finish_and_clear();
    let (mut totals, samples) = result?;

    if let Some(documents) = info.documents.as_ref().filter(|_| args.reads_all_rows()) {
        totals.deleted = match stale_passages::find(args, client, documents).await {
            Err(CommandError::Request(error)) if error.is(ProblemCode::CollectionNotFound) => 0,
            keys => keys?.len() as u64,
        };
    }

    print_report(&info, &totals, &samples, output)?;
    totals.print_failures(info.unit);
    totals.require_no_failures(args.rejects.as_deref())
}

/// Returns the counts and the first valid entries. Blocks on I/O.
fn validate_rows(
    mut source: ImportSource,
    settings: &CollectionSettings,
    mut rejects: Option<RejectsFile>,
    progress: &ProgressBar,
) -> Result<(Totals, Vec<NewEntry>), CommandError> {
    let mut totals = Totals::default();
    let mut samples = Vec::new();

    source.seek()?;
    while let Some(row) = source.next_row()? {
        progress.inc(1);
        totals.source_rows += 1;

        if let Some(problem) = find_problem(&row, Some(settings)) {
            if let Some(rejects) = &mut rejects {
                rejects.append(&row, &problem)?;
            }
            totals.failed += 1;
            totals.list_failure(&row, problem);
            continue;
        }

        totals.written += 1;
        totals.without_vector += u64::from(row.has_null_vector);
        if samples.len() < SAMPLE_ENTRIES {
            samples.extend(serde_json::from_slice::<NewEntry>(&row.line).ok());
        }
    }

    Ok((totals, samples))
}

fn print_report(
    info: &SourceInfo,
    totals: &Totals,
    samples: &[NewEntry],
    output: &CliOutput,
) -> Result<(), CommandError> {
    let Totals { source_rows, written: valid, failed, .. } = *totals;
    if output.json {
        return output.print_line(json!({
            "mapping": info.mapping,
            "samples": samples,
            "source_rows": source_rows,
            "valid": valid,
            "without_vector": totals.without_vector,
            "failed": failed,
            "deleted": totals.deleted,
            "first_failures": totals.first_failures,
        }));
    }

    for line in info.mapping.iter().cloned().chain(samples.iter().map(describe_entry)) {
        output.print_line(to_single_line(&line, Some(SAMPLE_WIDTH_CHARS)))?;
    }

    if totals.deleted > 0 {
        output.print_line(format!("would delete {}", pluralize(totals.deleted, "outdated passage")))?;
    }

    let rows = pluralize(source_rows, "row");
    let note = totals.vector_note();
    output.print_line(format!("dry run: {rows}, {valid} valid{note}, {failed} rejected; nothing was imported"))
}

fn describe_entry(entry: &NewEntry) -> String {
    let dimensions = entry.vector.as_ref().and_then(Option::as_ref).map_or(0, Vector::dimensions);
    format!(
        "sample: namespace {}, key {}, {dimensions} dimensions, tags {}, metadata {}, value {}",
        json!(entry.namespace),
        json!(entry.key),
        json!(entry.tags),
        json!(entry.metadata),
        json!(entry.value)
    )
}
