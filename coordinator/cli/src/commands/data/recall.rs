//! `atoll recall`: measures search recall against exact searches, or shows the estimates from live
//! searches.

use super::search::PROFILES;
use crate::commands::{CollectionSelector, one_of};
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_table, or_dash, print_stderr};
use atoll_client::{Client, path};
use atoll_proto::Namespace;
use atoll_proto::api::recall::{RecallEstimateList, RecallRequest, RecallResponse, RecallScope};
use atoll_proto::api::search::SearchProfile;
use atoll_proto::types::limits;

const AFTER_HELP: &str = "\
Recall is the fraction of the true nearest neighbours that a search finds. Each sample query runs
once with each profile and once as an exact search. The coordinator uses its recent real queries
first, without their filters, then stored vectors. Queries that do not finish before the deadline
(30 s by default) are omitted, so a large sample may need --timeout-ms 60000.

Examples:
  atoll recall                                        measure the recall and latency of each profile
  atoll recall --profile speed --sample 200 -k 100    measure one profile with 200 queries
  atoll recall --namespace team-a:notes --all         sample one namespace, but search all of them
  atoll recall --table                                show the estimates from live searches";

/// Arguments of `atoll recall`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct RecallArgs {
    #[command(flatten)]
    collection: CollectionSelector,
    /// Number of sample queries, 1 to 1000.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 50,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::MAX_RECALL_SAMPLE))
    )]
    sample: u32,
    /// Number of hits per search, 1 to 1000.
    #[arg(
        short,
        value_name = "K",
        default_value_t = 10,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::MAX_K))
    )]
    k: u32,
    /// Measure this search profile (repeatable; default: speed, balanced and accuracy).
    #[arg(long, value_parser = one_of::<SearchProfile>(PROFILES))]
    profile: Vec<SearchProfile>,
    /// Take the sample queries from this namespace (repeatable; default: all namespaces).
    #[arg(short, long, value_name = "NAMESPACE")]
    namespace: Vec<Namespace>,
    /// Run each query against all namespaces. By default, a real query searches its original
    /// namespaces, and a stored vector searches its own namespace.
    #[arg(long)]
    all: bool,
    /// Show the recall estimates from live searches instead of measuring. The coordinator repeats a
    /// fraction of live searches (`search.recheck_share`) as exact searches.
    #[arg(long, conflicts_with_all = ["sample", "k", "profile", "namespace", "all"])]
    table: bool,
}

impl RecallArgs {
    fn into_request(self) -> RecallRequest {
        let default_profiles = vec![SearchProfile::Speed, SearchProfile::Balanced, SearchProfile::Accuracy];
        RecallRequest {
            sample: self.sample,
            k: self.k,
            namespaces: (!self.namespace.is_empty()).then_some(self.namespace),
            profiles: if self.profile.is_empty() { default_profiles } else { self.profile },
            scope: if self.all { RecallScope::All } else { RecallScope::Own },
        }
    }
}

/// Measures recall, or prints the live estimates if `--table` is set.
pub(crate) async fn run(args: RecallArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let request_path = path::collection(&args.collection.collection, "/recall");
    if args.table {
        let response = client.get(&request_path).await?;
        return output.print_response(&response, |estimates: RecallEstimateList| format_estimates(&estimates));
    }

    let response = client.post(&request_path, &args.into_request()).await?;
    if output.json {
        return output.print_line(response.text().trim_end());
    }

    let response: RecallResponse = response.json()?;
    output.print_line(format_profiles(&response))?;
    let RecallResponse { sampled, recent_queries, k, took_ms, .. } = response;
    print_stderr(format_args!(
        "queries: {recent_queries} recent, {} stored; k {k}, {took_ms:.0} ms",
        sampled - recent_queries
    ));
    Ok(())
}

fn format_profiles(response: &RecallResponse) -> String {
    let fraction = |fraction: Option<f64>| or_dash(fraction.map(|fraction| format!("{fraction:.4}")));
    let ms = |ms: Option<f64>| or_dash(ms.map(|ms| format!("{ms:.2}")));
    let rows = response.profiles.iter().map(|result| {
        [
            result.profile.as_str().to_owned(),
            fraction(result.recall),
            fraction(result.worst),
            or_dash(result.ef),
            ms(result.p50_ms),
            ms(result.p95_ms),
            ms(result.exact_p50_ms),
        ]
    });

    format_table(&["PROFILE", "RECALL>", "WORST>", "EF>", "P50 MS>", "P95 MS>", "EXACT P50 MS>"], rows)
}

fn format_estimates(list: &RecallEstimateList) -> String {
    if list.estimates.is_empty() {
        return "no live search has been sampled yet; search.recheck_share sets the rate".to_owned();
    }

    let rows = list.estimates.iter().map(|estimate| {
        [
            estimate.profile.as_str().to_owned(),
            if estimate.filtered { "yes" } else { "no" }.to_owned(),
            format!("{:.4}", estimate.recall),
            format!("{:.2}", estimate.target_recall),
            estimate.samples.to_string(),
            if estimate.below_target { "below target" } else { "ok" }.to_owned(),
        ]
    });

    format_table(&["PROFILE", "FILTER", "RECALL>", "TARGET>", "SAMPLES>", "STATE"], rows)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::cli::{Cli, Command};
    use clap::Parser;

    fn request(options: &[&str]) -> RecallRequest {
        let argv = ["atoll", "recall"].iter().chain(options);
        let Command::Recall(args) = Cli::try_parse_from(argv).unwrap().command else {
            panic!("expected a recall command");
        };
        args.into_request()
    }

    #[test]
    fn options_map_to_request_and_defaults_match_the_api() {
        assert_eq!(request(&[]), serde_json::from_str("{}").unwrap());
        let actual = request(&["--profile", "speed", "--namespace", "a", "--all", "--sample", "7", "-k", "3"]);
        let expected = r#"{"profiles":["speed"],"namespaces":["a"],"scope":"all","sample":7,"k":3}"#;
        assert_eq!(actual, serde_json::from_str(expected).unwrap());
        assert!(Cli::try_parse_from(["atoll", "recall", "--table", "--all"]).is_err());
    }
}
