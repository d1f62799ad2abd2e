//! `atoll bench import`: measures the time from the first row until the data is fully indexed, in
//! Atoll and optionally in a pgvector or Citus server (the baseline).

use super::baseline::{Baseline, BaselineArgs, Source};
use super::report::{Environment, System, publish};
use super::target::Target;
use super::workload::open_entries;
use crate::commands::CollectionSelector;
use crate::commands::data::import::{ImportReader, format_rejection, progress_bar, upload};
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_table, or_dash, print_stderr};
use atoll_client::Client;
use serde::Serialize;
use serde_json::{Map, Value, json};
use std::path::PathBuf;
use std::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

/// Added metadata fields and their moduli.
const FILTER_FIELDS: [(&str, u64); 3] = [("mod10", 10), ("mod20", 20), ("mod1000", 1_000)];

const AFTER_HELP: &str = "\
Examples:
  atoll bench import
  atoll bench import --entries base.jsonl.gz --entry-vectors base.f16bin --baseline postgres://user@host/db

The collection must exist and should be empty. Existing entries are overwritten. With --baseline,
the same rows are then copied into a new table on that server. The baseline's time includes building
the indexes and ANALYZE.

Each entry gets the metadata fields mod10, mod20 and mod1000: a hash of its key modulo that number.
For example, {\"must\":[{\"field\":\"metadata.mod20\",\"eq\":7}]} matches about 5 % of the entries.";

/// Options of `atoll bench import`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct ImportArgs {
    #[command(flatten)]
    collection: CollectionSelector,
    /// Entries as NDJSON, plain or gzipped. Requires --entry-vectors. Defaults to the built-in
    /// sample of 5,000 WordNet entries.
    #[arg(long, value_name = "FILE", requires = "entry_vectors")]
    entries: Option<PathBuf>,
    /// Vectors of the entries, one row per entry (f16bin, see `atoll import --help`).
    #[arg(long, value_name = "FILE", requires = "entries")]
    entry_vectors: Option<PathBuf>,
    /// Import at most N entries.
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Do not add the metadata fields mod10, mod20 and mod1000.
    #[arg(long)]
    no_filter_fields: bool,
    #[command(flatten)]
    baseline: BaselineArgs,
    /// Also write the report to this file as JSON.
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
}

#[derive(Serialize)]
struct ImportReport {
    #[serde(flatten)]
    environment: Environment,
    imports: Vec<ImportTiming>,
}

#[derive(Serialize)]
struct ImportTiming {
    system: System,
    rows: u64,
    /// Time until all rows were committed.
    load_seconds: f64,
    /// Time until all rows were also indexed.
    total_seconds: f64,
    /// The baseline's total time divided by Atoll's; only in Atoll's row.
    ratio: Option<f64>,
}

/// Imports into Atoll and then into the baseline, and reports both times.
pub(super) async fn run(args: &ImportArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let target = Target::open(client, &args.collection.collection).await?;
    let baseline = Baseline::connect(&args.baseline, &target).await?;
    if !target.namespaces(None).await?.is_empty() {
        print_stderr("warning: the collection is not empty, so the time is not that of an initial import");
    }
    let mut imports = vec![import_into_atoll(&target, args.open()?).await?];
    if let Some(baseline) = &baseline {
        print_stderr(format_args!("Atoll took {:.1} s; loading the baseline", imports[0].total_seconds));
        let load = baseline.load(Source::File(args.open()?)).await?;
        let (load_seconds, total_seconds) = (load.copy_time.as_secs_f64(), load.total_time.as_secs_f64());
        imports[0].ratio = Some(total_seconds / imports[0].total_seconds);
        imports.push(ImportTiming {
            system: System::Baseline,
            rows: load.rows,
            load_seconds,
            total_seconds,
            ratio: None,
        });
    }
    let header = ["SYSTEM", "ROWS>", "LOAD S>", "TOTAL S>", "ROWS/S>", "RATIO>"];
    let table = format_table(&header, imports.iter().map(ImportTiming::row));
    let environment = Environment::collect(&target, baseline.as_ref().map(Baseline::describe)).await?;
    publish(&ImportReport { environment, imports }, &table, args.output.as_deref(), output)
}

async fn import_into_atoll(target: &Target<'_>, rows: ImportReader) -> Result<ImportTiming, CommandError> {
    let bar = progress_bar(rows.expected_entries());
    let started = Instant::now();
    let outcome = upload(target.client, target.collection, rows, |line| bar.set_position(line.written)).await;
    let load_seconds = started.elapsed().as_secs_f64();
    bar.finish_and_clear();
    let summary = outcome?;
    if let Some(problem) = &summary.problem {
        return Err(CommandError::Failed(format!("the import was aborted: {problem}")));
    }
    if let Some(first) = summary.first_failures.iter().flatten().next() {
        let (failed, line, reason) = (summary.failed, first.line, format_rejection(&first.problem));
        return Err(CommandError::Failed(format!("{failed} rows were rejected, first on line {line}: {reason}")));
    }
    let total_seconds = (target.wait_for_index(summary.written).await? - started).as_secs_f64();
    Ok(ImportTiming { system: System::Atoll, rows: summary.written, load_seconds, total_seconds, ratio: None })
}

impl ImportArgs {
    fn open(&self) -> Result<ImportReader, CommandError> {
        let mut rows = open_entries(self.entries.as_deref(), self.entry_vectors.as_deref())?;
        if !self.no_filter_fields {
            rows = rows.with_transform(add_filter_fields);
        }
        Ok(match self.limit {
            Some(limit) => rows.with_limit(limit),
            None => rows,
        })
    }
}

impl ImportTiming {
    fn row(&self) -> [String; 6] {
        [
            self.system.name().to_owned(),
            self.rows.to_string(),
            format!("{:.1}", self.load_seconds),
            format!("{:.1}", self.total_seconds),
            format!("{:.0}", self.rows as f64 / self.total_seconds),
            or_dash(self.ratio.map(|ratio| format!("{ratio:.2}"))),
        ]
    }
}

/// Adds the `FILTER_FIELDS` to the metadata, so that filters of known selectivity exist.
fn add_filter_fields(entry: &mut Map<String, Value>) {
    let hash = xxh3_64(entry.get("key").and_then(Value::as_str).unwrap_or_default().as_bytes());
    if let Value::Object(metadata) = entry.entry("metadata").or_insert_with(|| json!({})) {
        metadata.extend(FILTER_FIELDS.map(|(name, modulus)| (name.to_owned(), json!(hash % modulus))));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn one_value_of_mod20_matches_5_percent() {
        let matching = (0..20_000).filter(|number| {
            let mut entry = json!({"key": format!("n-{number}")});
            add_filter_fields(entry.as_object_mut().unwrap());
            entry["metadata"]["mod20"] == 7
        });
        assert!((900..1_100).contains(&matching.count()));
    }
}
