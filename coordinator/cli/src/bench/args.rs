//! Command-line options of `atoll bench`. The baseline is a pgvector or Citus server to compare
//! with, and the sample is the built-in data set.

use super::baseline::BaselineArgs;
use super::import::ImportArgs;
use super::scenario::{Scenario, SearchSetting};
use crate::commands::data::search::{CONSISTENCIES, PROFILES, parse_filter};
use crate::commands::{CollectionSelector, one_of};
use atoll_proto::api::filter::Filter;
use atoll_proto::api::search::{Consistency, SearchProfile};
use atoll_proto::types::limits;
use clap::{ValueEnum, value_parser};
use serde::Serialize;
use std::path::PathBuf;

/// Matches about 5 % of the entries that `atoll bench import` writes.
const DEFAULT_FILTER: &str = r#"{"must":[{"field":"metadata.mod20","eq":7}]}"#;

const SWEEP_SETTINGS: [SearchSetting; 5] = [
    SearchSetting::TargetRecall(0.8),
    SearchSetting::TargetRecall(0.9),
    SearchSetting::Profile(SearchProfile::Speed),
    SearchSetting::Profile(SearchProfile::Balanced),
    SearchSetting::Profile(SearchProfile::Accuracy),
];
const SWEEP_BASELINE_EF: [u32; 5] = [10, 20, 40, 100, 200];

const AFTER_HELP: &str = "\
Examples:
  atoll bench import                                     import the sample, with fields to filter on
  atoll bench                                            measure every scenario with 8 clients
  atoll bench one all --baseline postgres://user@host/db compare with pgvector or Citus
  atoll bench --recall-only --profile balanced,speed     recall of every search scenario, without load
  atoll bench one all --sweep --output sweep.json        recall against throughput
  atoll bench all --background-writes 500                searches during writes, compared with idle
  atoll bench one all --text --clients 1                 keyword and hybrid latency against vector search

Run `atoll bench import` first: the collection needs entries in the queries' namespaces, and the
default filter needs the metadata field mod20. With --baseline, the collection is copied to that
server, unless the table there already matches.

Each client has one connection and sends its next request when the previous one completes. Searches
bypass Atoll's result cache. Recall is measured before the load, against Atoll's exact search. Every
round measures each system and setting once. RATIO is the median over the rounds of Atoll's
throughput divided by the baseline's at its first ef_search.

Writes go to new namespaces that start with `bench:`. Only those are deleted afterwards. Ctrl-C
stops the run and reports the completed scenarios.";

/// Options of `atoll bench`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP, args_conflicts_with_subcommands = true)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    pub(super) command: Option<BenchCommand>,
    #[command(flatten)]
    pub(super) measure: MeasureArgs,
}

/// Subcommands of `atoll bench`.
#[derive(Debug, clap::Subcommand)]
pub(super) enum BenchCommand {
    /// Import entries and measure the time until they are indexed.
    Import(ImportArgs),
}

/// Options of a measurement. The report includes the serialized fields.
#[derive(Debug, clap::Args, Serialize)]
pub(super) struct MeasureArgs {
    /// Scenarios to measure. [default: every scenario]
    #[arg(value_name = "SCENARIO", value_enum)]
    #[serde(skip)]
    scenarios: Vec<Scenario>,
    #[command(flatten)]
    #[serde(skip)]
    pub(super) collection: CollectionSelector,
    /// Queries as NDJSON, plain or gzipped, each with a `namespace`. Requires --vectors. Defaults
    /// to the entries of the built-in WordNet sample.
    #[arg(long, value_name = "FILE", requires = "vectors")]
    pub(super) queries: Option<PathBuf>,
    /// Vectors of the queries, one row per query (f16bin, see `atoll import --help`).
    #[arg(long, value_name = "FILE", requires = "queries")]
    pub(super) vectors: Option<PathBuf>,
    /// Use at most N queries. Every run selects the same ones.
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = value_parser!(u32).range(1..))]
    pub(super) query_limit: u32,
    /// Concurrent clients. Each number is a separate measurement.
    #[arg(
        long,
        value_name = "N,…",
        value_delimiter = ',',
        default_value = "8",
        value_parser = value_parser!(u32).range(1..=10_000)
    )]
    pub(super) clients: Vec<u32>,
    /// Number of rounds. The report shows the median throughput.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    pub(super) rounds: u32,
    /// Measured seconds per system, setting and round.
    #[arg(long, value_name = "S", default_value_t = 3.0, value_parser = parse_seconds)]
    pub(super) seconds: f64,
    /// Seconds of unmeasured load before each measurement.
    #[arg(long, value_name = "S", default_value_t = 1.0, value_parser = parse_seconds)]
    pub(super) warm_up: f64,
    /// Hits per search.
    #[arg(
        short,
        value_name = "K",
        default_value_t = 10,
        value_parser = value_parser!(u32).range(1..=i64::from(limits::MAX_K))
    )]
    pub(super) k: u32,
    /// Filter of the filtered scenarios. A baseline supports only `must` with `eq` on metadata.
    #[arg(long, value_name = "JSON", value_parser = parse_filter, default_value = DEFAULT_FILTER)]
    pub(super) filter: Filter,
    /// Search profiles to measure. Each value of --profile, --target-recall and --ef, and --exact,
    /// is a separate setting to measure. Without any of them, the balanced profile is measured.
    #[arg(long, value_name = "PROFILE,…", value_delimiter = ',', value_parser = one_of::<SearchProfile>(PROFILES))]
    profile: Vec<SearchProfile>,
    /// Recall targets to measure, 0 to 1.
    #[arg(long, value_name = "R,…", value_delimiter = ',', value_parser = parse_recall)]
    target_recall: Vec<f64>,
    /// Values of `hnsw.ef_search` to measure in Atoll, for a collection with an HNSW index. Values
    /// below 2 * K are raised to that.
    #[arg(
        long,
        value_name = "N,…",
        value_delimiter = ',',
        value_parser = value_parser!(u32).range(1..=i64::from(limits::MAX_EF))
    )]
    ef: Vec<u32>,
    /// Measure exact search.
    #[arg(long)]
    exact: bool,
    /// Also measure the speed, balanced and accuracy profiles, recall targets 0.8 and 0.9, and the
    /// baseline at ef_search 10 to 200.
    #[arg(long)]
    sweep: bool,
    /// Queries used to measure recall; 0 skips it.
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub(super) recall_queries: u32,
    /// Measure only recall, without load.
    #[arg(long, conflicts_with = "background_writes")]
    pub(super) recall_only: bool,
    /// Number of namespaces that upserts write to. With many workers, raise it to load them evenly.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u32).range(1..=4_096))]
    pub(super) upsert_namespaces: u32,
    /// Also measure Atoll's first search setting while N upserts per second are running.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub(super) background_writes: Option<u32>,
    /// Also measure keyword and hybrid searches for 4 words of each query's value, and compare
    /// their median latency with that of the first search setting. Requires a text index.
    #[arg(long, conflicts_with = "recall_only")]
    pub(super) text: bool,
    /// Consistency level of Atoll's searches.
    #[arg(long, value_parser = one_of::<Consistency>(CONSISTENCIES), default_value = "primary")]
    pub(super) consistency: Consistency,
    /// Send vectors to Atoll as base64 instead of JSON numbers.
    #[arg(long)]
    pub(super) base64: bool,
    #[command(flatten)]
    #[serde(skip)]
    pub(super) baseline: BaselineArgs,
    /// The baseline's `hnsw.ef_search` values. Defaults to 40 for the filtered scenarios and for
    /// `all` with fewer than 500,000 rows, and to 100 otherwise.
    #[arg(
        long,
        value_name = "N,…",
        value_delimiter = ',',
        requires = "baseline",
        value_parser = value_parser!(u32).range(1..=1_000)
    )]
    baseline_ef: Vec<u32>,
    /// Reload the baseline's table even if it matches the collection.
    #[arg(long, requires = "baseline")]
    pub(super) baseline_reload: bool,
    /// Also write the report to this file as JSON.
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub(super) output: Option<PathBuf>,
}

impl MeasureArgs {
    /// Returns the scenarios to measure, in execution order.
    pub(super) fn scenarios(&self) -> Vec<Scenario> {
        let is_selected = |scenario: &Scenario| self.scenarios.is_empty() || self.scenarios.contains(scenario);
        let is_measurable = |scenario: &Scenario| !(self.recall_only && *scenario == Scenario::Upsert);
        Scenario::value_variants().iter().copied().filter(is_selected).filter(is_measurable).collect()
    }

    /// Returns Atoll's search settings; never empty. Background writes use the first.
    pub(super) fn search_settings(&self) -> Vec<SearchSetting> {
        let mut settings: Vec<_> = self.profile.iter().copied().map(SearchSetting::Profile).collect();
        settings.extend(self.target_recall.iter().copied().map(SearchSetting::TargetRecall));
        settings.extend(self.ef.iter().copied().map(SearchSetting::Ef));
        settings.extend(self.exact.then_some(SearchSetting::Exact));
        if settings.is_empty() {
            settings.push(SearchSetting::Profile(SearchProfile::Balanced));
        }
        self.with_sweep(settings, &SWEEP_SETTINGS)
    }

    /// Returns the baseline's `hnsw.ef_search` values; never empty. Ratios refer to the first.
    pub(super) fn baseline_ef(&self, default_ef: u32) -> Vec<u32> {
        let values = if self.baseline_ef.is_empty() { vec![default_ef] } else { self.baseline_ef.clone() };
        self.with_sweep(values, &SWEEP_BASELINE_EF)
    }

    fn with_sweep<T: Copy + PartialEq>(&self, mut values: Vec<T>, sweep: &[T]) -> Vec<T> {
        for value in sweep {
            if self.sweep && !values.contains(value) {
                values.push(*value);
            }
        }
        values
    }
}

fn parse_seconds(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|seconds| (0.0..=86_400.0).contains(seconds)).ok_or("expected seconds from 0 to 86400")
}

fn parse_recall(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|recall| (0.0..=1.0).contains(recall)).ok_or("expected a number from 0 to 1")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::cli::{Cli, Command};
    use clap::Parser;

    fn parse(options: &[&str]) -> Result<MeasureArgs, clap::Error> {
        let cli = Cli::try_parse_from(["atoll", "bench"].iter().chain(options))?;
        let Command::Bench(args) = cli.command else { panic!("not the bench command") };
        Ok(args.measure)
    }

    #[test]
    fn upserts_run_last_and_not_with_recall_only() {
        assert_eq!(parse(&["upsert", "all"]).unwrap().scenarios(), [Scenario::All, Scenario::Upsert]);
        // All 9 scenarios except `upsert`.
        assert_eq!(parse(&["--recall-only"]).unwrap().scenarios().len(), 8);
    }

    #[test]
    fn sweep_keeps_the_default_settings_first() {
        let args = parse(&["--sweep"]).unwrap();
        assert_eq!(args.search_settings()[0], SearchSetting::Profile(SearchProfile::Balanced));
        assert_eq!(args.search_settings().len(), SWEEP_SETTINGS.len());
        assert_eq!(args.baseline_ef(100), [100, 10, 20, 40, 200]);
    }

    #[test]
    fn invalid_options_are_rejected() {
        for options in [
            &["--queries", "q.jsonl"][..],
            &["--clients", "0"],
            &["--baseline-ef", "40"],
            &["--baseline", "postgres://host", "--baseline-set", "a;b=1"],
            &["--recall-only", "--background-writes", "5"],
        ] {
            assert!(parse(options).is_err(), "{options:?}");
        }
    }
}
