//! The benchmark report, as JSON and as a table. The baseline is the optional pgvector or Citus
//! server that Atoll is compared with.

use super::load::{Sample, histogram};
use super::machine::Machine;
use super::recall::Recall;
use super::scenario::Scenario;
use super::target::Target;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_table, or_dash, print_stderr};
use atoll_proto::api::admin::VersionInfo;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;

/// Above this share of one core, the single-threaded load generator may limit throughput.
const CLIENT_CPU_WARNING: f64 = 0.8;

/// The result of `atoll bench`.
#[derive(Serialize)]
pub(super) struct Report {
    #[serde(flatten)]
    pub(super) environment: Environment,
    pub(super) parameters: Value,
    /// False if the run failed or was interrupted.
    pub(super) complete: bool,
    pub(super) results: Vec<Measurement>,
}

/// The versions, machine and collection of a run.
#[derive(Serialize)]
pub(super) struct Environment {
    date: String,
    machine: Machine,
    atoll_version: String,
    collection: Value,
    /// The baseline's versions and settings; `None` without a baseline.
    baseline: Option<Value>,
}

/// A system under test.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum System {
    Atoll,
    Baseline,
}

/// The results of one system with one setting and client count.
#[derive(Serialize)]
pub(super) struct Measurement {
    pub(super) scenario: Scenario,
    pub(super) system: System,
    /// `None` for upserts.
    pub(super) setting: Option<String>,
    /// `None` if recall was not measured, as for upserts and with background writes.
    pub(super) recall: Option<Recall>,
    /// `None` with `--recall-only`.
    pub(super) load: Option<LoadSummary>,
    /// Median ratio of Atoll's throughput to that of the baseline's first setting.
    pub(super) ratio: Option<f64>,
    /// For keyword and hybrid searches: the median latency divided by that of the vector search.
    pub(super) latency_ratio: Option<f64>,
    pub(super) background_writes: Option<BackgroundWrites>,
}

/// Upserts that ran concurrently with the measured searches.
#[derive(Serialize)]
pub(super) struct BackgroundWrites {
    pub(super) requested_per_second: u32,
    pub(super) load: LoadSummary,
    /// Median ratio of search throughput with the writes to search throughput without them.
    pub(super) ratio_to_idle: Option<f64>,
}

/// Throughput and latency over all rounds.
#[derive(Serialize)]
pub(super) struct LoadSummary {
    clients: u32,
    /// Median of `round_throughputs`, in successful operations per second.
    throughput: f64,
    round_throughputs: Vec<f64>,
    /// Successful operations only.
    requests: u64,
    p50_ms: f64,
    p95_ms: f64,
    p99_ms: f64,
    errors: BTreeMap<String, u64>,
    /// CPU use of the load generator as a share of one core.
    client_cpu: f64,
}

impl Environment {
    /// Collects the current state of the machine and the cluster.
    pub(super) async fn collect(target: &Target<'_>, baseline: Option<Value>) -> Result<Self, CommandError> {
        let version: VersionInfo = target.client.get("/version").await?.json()?;
        Ok(Self {
            date: format!("{:.0}", jiff::Timestamp::now()),
            machine: Machine::detect(),
            atoll_version: version.version,
            collection: target.describe().await?,
            baseline,
        })
    }
}

impl LoadSummary {
    /// Combines one sample per round.
    pub(super) fn new(clients: u32, samples: &[Sample]) -> Self {
        let (mut latencies_us, mut errors) = (histogram(), BTreeMap::new());
        let (mut cpu_seconds, mut seconds) = (0.0, f64::MIN_POSITIVE);
        for sample in samples {
            latencies_us += &sample.latencies_us;
            for (code, count) in &sample.errors {
                *errors.entry(code.clone()).or_default() += count;
            }
            cpu_seconds += sample.client_cpu.as_secs_f64();
            seconds += sample.elapsed.as_secs_f64();
        }
        let round_throughputs: Vec<f64> = samples.iter().map(Sample::throughput).collect();
        let quantile_ms = |quantile| latencies_us.value_at_quantile(quantile) as f64 / 1_000.0;
        Self {
            clients,
            throughput: median(round_throughputs.clone()).unwrap_or_default(),
            round_throughputs,
            requests: latencies_us.len(),
            p50_ms: quantile_ms(0.5),
            p95_ms: quantile_ms(0.95),
            p99_ms: quantile_ms(0.99),
            errors,
            client_cpu: cpu_seconds / seconds,
        }
    }
}

impl Report {
    /// Formats the results as a table.
    pub(super) fn table(&self) -> String {
        let header = [
            "SCENARIO", "SYSTEM", "SETTING", "RECALL>", "CLIENTS>", "REQ/S>", "P50 MS>", "P95 MS>", "P99 MS>",
            "ERRORS>", "RATIO>",
        ];
        format_table(&header, self.results.iter().map(Measurement::row))
    }

    /// Prints a warning for each measurement that had errors or a saturated load generator.
    pub(super) fn print_warnings(&self) {
        for result in &self.results {
            let name = format!("{} on {}", result.scenario, result.system.name());
            for load in result.load.iter().chain(result.background_writes.iter().map(|writes| &writes.load)) {
                for (code, count) in &load.errors {
                    print_stderr(format_args!("warning: {name}: {count} requests failed: {code}"));
                }
                if load.client_cpu > CLIENT_CPU_WARNING {
                    print_stderr(format_args!("warning: {name}: the load generator may be the bottleneck"));
                }
            }
        }
    }

    /// Returns whether all requests of some measurement failed.
    pub(super) fn has_failed_measurement(&self) -> bool {
        let mut loads = self.results.iter().filter_map(|result| result.load.as_ref());
        loads.any(|load| load.requests == 0 && !load.errors.is_empty())
    }
}

impl System {
    /// Returns the name used in reports.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Atoll => "atoll",
            Self::Baseline => "baseline",
        }
    }
}

impl Measurement {
    fn row(&self) -> [String; 11] {
        let number = |value: Option<f64>, decimals: usize| or_dash(value.map(|value| format!("{value:.decimals$}")));
        let load = self.load.as_ref();
        let (mut setting, mut ratio) = (or_dash(self.setting.as_ref()), number(self.ratio, 2));
        if let Some(latency_ratio) = self.latency_ratio {
            ratio = format!("{latency_ratio:.2} of vector p50");
        }
        if let Some(writes) = &self.background_writes {
            setting = format!("{setting}, {:.0} writes/s", writes.load.throughput);
            ratio = format!("{} of idle", number(writes.ratio_to_idle, 2));
        }
        [
            self.scenario.to_string(),
            self.system.name().to_owned(),
            setting,
            number(self.recall.map(|recall| recall.mean), 4),
            or_dash(load.map(|load| load.clients)),
            number(load.map(|load| load.throughput), 1),
            number(load.map(|load| load.p50_ms), 2),
            number(load.map(|load| load.p95_ms), 2),
            number(load.map(|load| load.p99_ms), 2),
            or_dash(load.map(|load| load.errors.values().sum::<u64>())),
            ratio,
        ]
    }
}

/// Prints `table`, or the report with `--json`, and writes the report to `file`.
pub(super) fn publish(
    report: &impl Serialize,
    table: &str,
    file: Option<&Path>,
    output: &CliOutput,
) -> Result<(), CommandError> {
    let json = serde_json::to_string_pretty(report).map_err(|error| CommandError::from_chain(&error))?;
    let printed = output.print_line(if output.json { &json } else { table });
    if let Some(path) = file {
        let write_error = |source| CommandError::File { operation: "write", path: path.to_owned(), source };
        std::fs::write(path, json + "\n").map_err(write_error)?;
    }
    printed
}

/// Returns the median of the per-round throughput ratios, or `None` if no ratio is defined.
pub(super) fn median_ratio(numerators: &[Sample], denominators: &[Sample]) -> Option<f64> {
    let ratios = numerators.iter().zip(denominators).map(|(a, b)| a.throughput() / b.throughput());
    median(ratios.filter(|ratio| ratio.is_finite()).collect())
}

/// Returns the median of the per-round ratios of median latencies, or `None` if no ratio is defined.
pub(super) fn median_latency_ratio(numerators: &[Sample], denominators: &[Sample]) -> Option<f64> {
    let median_us = |sample: &Sample| sample.latencies_us.value_at_quantile(0.5) as f64;
    let ratios = numerators.iter().zip(denominators).map(|(a, b)| median_us(a) / median_us(b));
    median(ratios.filter(|ratio| ratio.is_normal()).collect())
}

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let upper = values.get(values.len() / 2)?;
    Some((values[(values.len() - 1) / 2] + upper) / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_handles_odd_even_and_empty_inputs() {
        assert_eq!(median(vec![9.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(vec![4.0, 1.0]), Some(2.5));
        assert_eq!(median(Vec::new()), None);
    }
}
