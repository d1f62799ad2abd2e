//! The command line.

use crate::measure::{MeasureOptions, parse_seconds};
use crate::systems::PostgresOptions;
use atoll_proto::CollectionName;
use clap::{Parser, value_parser};
use std::path::PathBuf;

pub(crate) const AFTER_HELP: &str = "\
Corpora:
  sample            4,900 rows of WordNet, to try the benchmark
  wordnet           116,659 rows of 384 dimensions in 45 namespaces
  million           a million lines of dictionaries, of 256 dimensions, in about 9,000 namespaces
  million-768       the same neighbours in 768 dimensions, with 400 bytes of text per row
  hundred-thousand  a random tenth of million
  ten-million       million, and 9 million rows that join halves of its lines
  DIRECTORY         your own base.jsonl, base.f16bin, queries.jsonl and queries.f16bin

Scenarios are named SCOPE/SEARCH or upsert/KIND. `*` after the slash selects all, and a bare name the first.
  SCOPE   one, five, prefix, largest, all
  SEARCH  plain, k-100, equality-5%, topic, date-10%, date-1%, price-1%, price-0.05%, topic-range,
          negation-5%, path-1%, access-list-5%, group-by, keyword, hybrid, hybrid-date-1%
  KIND    insert, replace, duplicate, same-vector

Examples:
  bench/run wordnet                                    compare Atoll with pgvector in the default scenarios
  bench/run million one all --citus postgres://host/db also compare with Citus, in 2 scenarios
  bench/run wordnet --atoll https://host:7700 --no-pgvector   measure a running cluster

Each system keeps the corpus in a table or collection named atoll_bench_*, and later runs reuse it. Upserts
go to namespaces that start with `bench-`, and are deleted afterwards. Ctrl-C reports the finished scenarios.";

/// Compares Atoll's throughput, latency and recall with those of pgvector, Citus and Qdrant.
#[derive(Debug, Parser)]
#[command(name = "atoll-bench", version, after_help = AFTER_HELP)]
pub(crate) struct Args {
    /// A built-in corpus, which is made at its first use, or a directory.
    pub(crate) corpus: String,
    /// Scenarios to measure.
    #[arg(value_name = "SCENARIO", default_values = ["one", "five", "prefix", "largest/*", "all/*", "upsert/*"])]
    pub(crate) scenarios: Vec<String>,
    /// Directory for the corpora and the servers' data. PostgreSQL's user must be able to enter it.
    /// [default: /var/lib/atoll-bench for root, otherwise ~/.cache/atoll-bench]
    #[arg(long, value_name = "DIR")]
    pub(crate) work_dir: Option<PathBuf>,
    /// Directory for the raw results, the tables and the plot. [default: `results` in --work-dir]
    #[arg(long, value_name = "DIR")]
    pub(crate) output: Option<PathBuf>,
    /// Longest wait for the machine to become idle after the imports, in seconds.
    #[arg(long, value_name = "S", default_value_t = 300.0, value_parser = parse_seconds)]
    pub(crate) idle_timeout: f64,
    #[command(flatten, next_help_heading = "Measurement")]
    pub(crate) measure: MeasureOptions,
    #[command(flatten, next_help_heading = "Systems")]
    pub(crate) systems: SystemOptions,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SystemOptions {
    /// Use this Atoll cluster instead of starting one. Needs --pgvector or --no-pgvector.
    #[arg(long, value_name = "URL", requires = "pgvector_choice")]
    pub(crate) atoll: Option<String>,
    /// Admin API key of that cluster.
    #[arg(long, value_name = "KEY", env = "ATOLL_KEY", hide_env_values = true)]
    pub(crate) api_key: Option<String>,
    /// CA certificate of that cluster.
    #[arg(long, value_name = "FILE", requires = "atoll")]
    pub(crate) ca_file: Option<PathBuf>,
    /// Measure this collection of that cluster, and import nothing. The corpus supplies the queries. No recall
    /// is measured, and filters need the benchmark's metadata.
    #[arg(long, value_name = "NAME", requires = "atoll", conflicts_with_all = ["pgvector", "citus", "qdrant", "recall_queries"])]
    pub(crate) collection: Option<CollectionName>,
    /// Use this PostgreSQL server with pgvector 0.8 or newer instead of starting one. The password may be in
    /// PGPASSWORD.
    #[arg(long, value_name = "URL", group = "pgvector_choice")]
    pub(crate) pgvector: Option<String>,
    /// Do not compare with a single pgvector server.
    #[arg(long, group = "pgvector_choice")]
    pub(crate) no_pgvector: bool,
    /// Also compare with this Citus coordinator. It should have as many workers as Atoll.
    #[arg(long, value_name = "URL")]
    pub(crate) citus: Option<String>,
    /// Also compare with the REST API of this Qdrant server, version 1.17 or newer. The API key may be in
    /// QDRANT_API_KEY.
    #[arg(long, value_name = "URL")]
    pub(crate) qdrant: Option<String>,
    #[command(flatten)]
    pub(crate) postgres: PostgresOptions,
    /// Workers of the cluster that the benchmark starts.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    pub(crate) workers: u32,
    /// Shards of that cluster, and of Citus.
    #[arg(long, value_name = "N", default_value_t = 12, value_parser = value_parser!(u32).range(1..))]
    pub(crate) shards: u32,
    /// First of 300 free ports for the servers that the benchmark starts.
    #[arg(long, default_value_t = 17_700, value_parser = value_parser!(u16).range(1_024..65_000))]
    pub(crate) port: u16,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_accepted(options: &str) -> bool {
        Args::try_parse_from(["atoll-bench", "sample"].into_iter().chain(options.split(' '))).is_ok()
    }

    #[test]
    fn invalid_options_are_rejected() {
        assert!(is_accepted("--atoll http://host --no-pgvector --collection c --set a.b=1"));

        for options in [
            "--clients 0",
            "--set a;b=1",
            "--set hnsw.ef_search=5",
            "--atoll http://host",
            "--no-pgvector --pgvector postgres://host",
            "--atoll http://host --pgvector postgres://host --collection c",
        ] {
            assert!(!is_accepted(options), "{options}");
        }
    }
}
