//! The phases of `atoll bench`: set up, measure, report and clean up. The baseline is the optional
//! pgvector or Citus server that Atoll is compared with.

use super::args::{BenchArgs, BenchCommand, MeasureArgs};
use super::baseline::{Baseline, filter_document};
use super::import;
use super::measure::Benchmark;
use super::report::{Environment, Measurement, Report, publish};
use super::scenario::Scenario;
use super::target::Target;
use super::workload::{Query, SCRATCH_PREFIX, open_entries, read_queries};
use crate::commands::data::index_status;
use crate::commands::signals::ShutdownSignals;
use crate::output::error::CommandError;
use crate::output::{CliOutput, print_stderr};
use atoll_client::Client;
use serde_json::json;
use std::time::Duration;

/// Time for the writes of an interrupted run to finish before their namespaces are deleted.
const CLEANUP_DELAY: Duration = Duration::from_secs(1);

/// Runs `atoll bench` or its subcommand.
pub(crate) async fn run(args: BenchArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    match args.command {
        Some(BenchCommand::Import(args)) => Box::pin(import::run(&args, client, output)).await,
        None => Box::pin(run_scenarios(&args.measure, client, output)).await,
    }
}

async fn run_scenarios(args: &MeasureArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    if args.baseline.is_enabled() && args.scenarios().iter().any(|scenario| scenario.is_filtered()) {
        // Reject an unsupported filter before the table is loaded.
        filter_document(&args.filter)?;
    }
    let target = Target::open(client, &args.collection.collection).await?;
    let namespaces = data_namespaces(&target).await?;
    let queries = usable_queries(args, &target, &namespaces)?;
    let baseline = Baseline::connect(&args.baseline, &target).await?;
    let baseline_rows = match &baseline {
        Some(baseline) => baseline.synchronize(&target, &namespaces, args.baseline_reload).await?,
        None => 0,
    };
    target.wait_for_index(0).await?;
    if args.text {
        prepare_text_search(&target, &queries).await?;
    }
    let environment = Environment::collect(&target, baseline.as_ref().map(Baseline::describe)).await?;

    // The prefix is unique, so that concurrent runs do not delete each other's entries.
    let scratch_prefix = format!("{SCRATCH_PREFIX}{}-{}:", jiff::Timestamp::now().as_second(), std::process::id());
    let benchmark = Benchmark {
        args,
        target: &target,
        baseline: baseline.as_ref(),
        baseline_rows,
        queries: &queries,
        namespaces: &namespaces,
        scratch_prefix: &scratch_prefix,
    };
    let mut signals = ShutdownSignals::listen()?;
    let mut results = Vec::new();
    let outcome = tokio::select! {
        outcome = measure_all(&benchmark, &mut results) => outcome,
        () = signals.recv() => Err(CommandError::Interrupted("the benchmark was interrupted".to_owned())),
    };

    let report = Report { environment, parameters: json!(args), complete: outcome.is_ok(), results };
    let published = publish(&report, &report.table(), args.output.as_deref(), output);
    report.print_warnings();
    if outcome.is_err() && (args.background_writes.is_some() || args.scenarios().contains(&Scenario::Upsert)) {
        tokio::time::sleep(CLEANUP_DELAY).await;
        let is_clean = tokio::select! {
            deleted = delete_written_entries(&benchmark) => deleted.is_ok(),
            () = signals.recv() => false,
        };
        if !is_clean {
            print_stderr(format_args!("warning: failed to delete the namespaces that start with {scratch_prefix}"));
        }
    }
    outcome.and(published)?;
    if report.has_failed_measurement() {
        return Err(CommandError::Failed("all requests of a measurement failed".to_owned()));
    }
    Ok(())
}

/// Checks that `--text` can be measured, and waits for the text index.
async fn prepare_text_search(target: &Target<'_>, queries: &[Query]) -> Result<(), CommandError> {
    let Target { client, collection, .. } = *target;
    if queries.iter().any(|query| query.value.is_none()) {
        return Err(CommandError::Usage("--text requires a `value` or `text` in every query".to_owned()));
    }
    if client.get_collection(collection).await?.settings.text_index.is_none() {
        let message = format!("--text requires a text index; run: atoll collection create {collection} --text-index");
        return Err(CommandError::Failed(message));
    }
    index_status::wait(client, collection).await
}

/// Appends each scenario's measurements as it completes, so that they survive cancellation.
async fn measure_all(benchmark: &Benchmark<'_>, results: &mut Vec<Measurement>) -> Result<(), CommandError> {
    for scenario in benchmark.args.scenarios() {
        results.extend(benchmark.measure(scenario).await?);
        if scenario == Scenario::Upsert || benchmark.args.background_writes.is_some() {
            delete_written_entries(benchmark).await?;
        }
    }
    Ok(())
}

async fn delete_written_entries(benchmark: &Benchmark<'_>) -> Result<(), CommandError> {
    benchmark.target.delete_namespaces(benchmark.scratch_prefix).await?;
    match benchmark.baseline {
        Some(baseline) => baseline.delete_namespaces(benchmark.scratch_prefix).await,
        None => Ok(()),
    }
}

/// Lists the collection's namespaces in byte order, except those written by benchmarks.
async fn data_namespaces(target: &Target<'_>) -> Result<Vec<String>, CommandError> {
    let (leftovers, namespaces): (Vec<_>, Vec<_>) =
        target.namespaces(None).await?.into_iter().partition(|name| name.starts_with(SCRATCH_PREFIX));
    if let Some(name) = leftovers.first() {
        print_stderr(format_args!(
            "warning: namespaces of another benchmark run, such as {name}, affect the results; \
             list them with `atoll namespace list --prefix {SCRATCH_PREFIX}` and delete them"
        ));
    }
    Ok(namespaces)
}

/// Reads the queries and drops those whose namespace is empty. The result is never empty.
fn usable_queries(args: &MeasureArgs, target: &Target, namespaces: &[String]) -> Result<Vec<Query>, CommandError> {
    let rows = open_entries(args.queries.as_deref(), args.vectors.as_deref())?;
    let mut queries = read_queries(rows, args.query_limit as usize)?;
    let (collection, dimensions) = (target.collection, target.schema.dimensions);
    if let Some(found) = queries.iter().map(|query| query.vector.dimensions()).find(|found| *found != dimensions) {
        let message = format!("the queries have {found} dimensions, but collection {collection} has {dimensions}");
        return Err(CommandError::Failed(message));
    }
    let total = queries.len();
    queries.retain(|query| namespaces.binary_search(&query.namespace).is_ok());
    if queries.is_empty() {
        return Err(CommandError::Failed(format!(
            "collection {collection} has no entries in the queries' namespaces; run `atoll bench import` first"
        )));
    }
    if queries.len() < total {
        print_stderr(format_args!("skipping {} of {total} queries whose namespaces are empty", total - queries.len()));
    }
    Ok(queries)
}
