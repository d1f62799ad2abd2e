//! Measures one scenario: recall first, then throughput in interleaved rounds. The baseline is the
//! optional pgvector or Citus server that Atoll is compared with.

use super::args::MeasureArgs;
use super::baseline::{Baseline, Statements};
use super::load::{self, LoadClient, Sample, Sequence};
use super::recall::{self, Recall};
use super::report::{BackgroundWrites, LoadSummary, Measurement, System, median_latency_ratio, median_ratio};
use super::scenario::{Scenario, SearchSetting};
use super::target::{Requests, Target};
use super::workload::{self, Query, Search, Upserts};
use crate::output::error::CommandError;
use crate::output::print_stderr;
use std::time::Duration;

/// Concurrent clients while measuring recall. Equals the default of `--clients`, so that this phase
/// also warms up the baseline's sessions.
const RECALL_CLIENTS: u32 = 8;
/// Connections for `--background-writes`: enough to keep the rate while searches saturate the CPUs.
const BACKGROUND_WRITERS: u32 = 32;

/// The systems and inputs of a run.
pub(super) struct Benchmark<'a> {
    pub(super) args: &'a MeasureArgs,
    pub(super) target: &'a Target<'a>,
    pub(super) baseline: Option<&'a Baseline>,
    /// Number of rows in the baseline's table.
    pub(super) baseline_rows: u64,
    pub(super) queries: &'a [Query],
    pub(super) namespaces: &'a [String],
    /// Prefix of the namespaces that this run writes to.
    pub(super) scratch_prefix: &'a str,
}

/// A system with one setting.
struct Variant<'a> {
    driver: Driver<'a>,
    setting: Option<String>,
    recall: Option<Recall>,
    sequence: Sequence,
}

/// The system that a variant loads, with its pre-encoded operations.
enum Driver<'a> {
    Atoll(Requests),
    AtollText(Requests),
    AtollWithWrites { searches: Requests, upserts: Requests, upsert_sequence: Sequence, rate_per_second: u32 },
    Baseline { baseline: &'a Baseline, statements: Statements, ef: Option<u32> },
}

/// A variant's samples, one per round.
#[derive(Default)]
struct Samples {
    foreground: Vec<Sample>,
    background: Vec<Sample>,
}

impl<'a> Variant<'a> {
    fn new(driver: Driver<'a>, setting: Option<String>) -> Self {
        Self { driver, setting, recall: None, sequence: Sequence::default() }
    }

    fn measurement(&self, scenario: Scenario, load: Option<LoadSummary>) -> Measurement {
        let system = match self.driver {
            Driver::Atoll(_) | Driver::AtollText(_) | Driver::AtollWithWrites { .. } => System::Atoll,
            Driver::Baseline { .. } => System::Baseline,
        };
        let (setting, recall) = (self.setting.clone(), self.recall);
        Measurement {
            scenario,
            system,
            setting,
            recall,
            load,
            ratio: None,
            latency_ratio: None,
            background_writes: None,
        }
    }
}

impl<'a> Benchmark<'a> {
    /// Measures a scenario with every setting and client count. The caller deletes written entries.
    pub(super) async fn measure(&self, scenario: Scenario) -> Result<Vec<Measurement>, CommandError> {
        let variants = if scenario == Scenario::Upsert {
            self.upsert_variants()?
        } else {
            let searches = workload::searches(scenario, self.queries, self.namespaces);
            let mut variants = self.search_variants(scenario, &searches)?;
            self.measure_recall(scenario, &searches, &mut variants).await?;
            variants
        };
        if self.args.recall_only {
            return Ok(variants.iter().map(|variant| variant.measurement(scenario, None)).collect());
        }
        let mut measurements = Vec::new();
        for &clients in &self.args.clients {
            print_stderr(format_args!("{scenario}: measuring throughput with {clients} clients"));
            let samples = self.run_rounds(&variants, clients).await?;
            measurements.extend(summarize(scenario, clients, &variants, &samples));
        }
        Ok(measurements)
    }

    fn upsert_variants(&self) -> Result<Vec<Variant<'a>>, CommandError> {
        let upserts = Upserts::generate(self.scratch_prefix, self.args.upsert_namespaces, self.queries)?;
        let mut drivers = vec![Driver::Atoll(self.target.upsert_requests(&upserts, self.args.base64))];
        if let Some(baseline) = self.baseline {
            drivers.push(Driver::Baseline { baseline, statements: baseline.table.upserts(upserts), ef: None });
        }
        Ok(drivers.into_iter().map(|driver| Variant::new(driver, None)).collect())
    }

    fn search_variants(&self, scenario: Scenario, searches: &[Search]) -> Result<Vec<Variant<'a>>, CommandError> {
        let (args, settings) = (self.args, self.args.search_settings());
        let mut variants = Vec::new();
        for &setting in &settings {
            let requests = self.target.search_requests(searches, setting, args);
            variants.push(Variant::new(Driver::Atoll(requests), Some(setting.to_string())));
        }
        if args.text {
            for setting in [SearchSetting::Keyword, SearchSetting::Hybrid] {
                let requests = self.target.search_requests(searches, setting, args);
                variants.push(Variant::new(Driver::AtollText(requests), Some(setting.to_string())));
            }
        }
        if let Some(rate_per_second) = args.background_writes {
            let upserts = Upserts::generate(self.scratch_prefix, self.args.upsert_namespaces, self.queries)?;
            let driver = Driver::AtollWithWrites {
                searches: self.target.search_requests(searches, settings[0], args),
                upserts: self.target.upsert_requests(&upserts, args.base64),
                upsert_sequence: Sequence::default(),
                rate_per_second,
            };
            variants.push(Variant::new(driver, Some(settings[0].to_string())));
        }
        if let Some(baseline) = self.baseline {
            for ef in args.baseline_ef(default_baseline_ef(scenario, self.baseline_rows)) {
                let statements = baseline.table.searches(searches, args.k, &args.filter)?;
                let driver = Driver::Baseline { baseline, statements, ef: Some(ef) };
                variants.push(Variant::new(driver, Some(format!("ef_search {ef}"))));
            }
        }
        Ok(variants)
    }

    async fn measure_recall(
        &self,
        scenario: Scenario,
        searches: &[Search<'_>],
        variants: &mut [Variant<'_>],
    ) -> Result<(), CommandError> {
        let count = searches.len().min(self.args.recall_queries as usize);
        if count == 0 {
            return Ok(());
        }
        print_stderr(format_args!("{scenario}: measuring recall with {count} queries"));
        let exact = self.target.exact_results(&searches[..count], self.args).await?;
        if exact.iter().all(|result| result.hits.is_empty()) {
            print_stderr(format_args!("warning: {scenario}: the filter matches no entries; check --filter"));
        }
        for variant in variants {
            variant.recall = match &variant.driver {
                Driver::Atoll(requests) => {
                    recall::measure(&mut self.target.clients(requests, RECALL_CLIENTS), &exact).await?
                }
                // The exact results are those of a vector search.
                Driver::AtollText(_) => None,
                // The writes change the data, so the exact results would not apply.
                Driver::AtollWithWrites { .. } => None,
                Driver::Baseline { baseline, statements, ef } => {
                    recall::measure(&mut baseline.clients(statements, *ef, RECALL_CLIENTS).await?, &exact).await?
                }
            };
        }
        Ok(())
    }

    /// Runs each variant once per round. Every other round is reversed, to cancel order effects.
    async fn run_rounds(&self, variants: &[Variant<'_>], clients: u32) -> Result<Vec<Samples>, CommandError> {
        let mut samples: Vec<Samples> = variants.iter().map(|_| Samples::default()).collect();
        let mut order: Vec<usize> = (0..variants.len()).collect();
        for _ in 0..self.args.rounds {
            for &index in &order {
                self.run_variant(&variants[index], clients, &mut samples[index]).await?;
            }
            order.reverse();
        }
        Ok(samples)
    }

    async fn run_variant(&self, variant: &Variant<'_>, count: u32, samples: &mut Samples) -> Result<(), CommandError> {
        let sequence = &variant.sequence;
        let sample = match &variant.driver {
            Driver::Atoll(requests) | Driver::AtollText(requests) => {
                self.sample(self.target.clients(requests, count), sequence, None).await
            }
            Driver::AtollWithWrites { searches, upserts, upsert_sequence, rate_per_second } => {
                let searchers = self.target.clients(searches, count);
                let writers = self.target.clients(upserts, BACKGROUND_WRITERS);
                let (foreground, background) = tokio::join!(
                    self.sample(searchers, sequence, None),
                    self.sample(writers, upsert_sequence, Some(*rate_per_second)),
                );
                samples.background.push(background);
                foreground
            }
            Driver::Baseline { baseline, statements, ef } => {
                self.sample(baseline.clients(statements, *ef, count).await?, sequence, None).await
            }
        };
        samples.foreground.push(sample);
        Ok(())
    }

    /// Warms up the clients' connections and then measures.
    async fn sample(&self, mut clients: Vec<impl LoadClient>, sequence: &Sequence, rate: Option<u32>) -> Sample {
        load::run(&mut clients, sequence, Duration::from_secs_f64(self.args.warm_up), rate).await;
        load::run(&mut clients, sequence, Duration::from_secs_f64(self.args.seconds), rate).await
    }
}

/// Returns an `hnsw.ef_search` that gave Citus a recall@10 of 0.95 to 0.99 on the reference corpora.
/// Iterative scans of filtered searches, and merged results of small shards, need less.
fn default_baseline_ef(scenario: Scenario, rows: u64) -> u32 {
    if scenario.is_filtered() || (scenario == Scenario::All && rows < 500_000) { 40 } else { 100 }
}

/// Builds the report rows. The first variant is Atoll's first setting without background writes.
fn summarize(scenario: Scenario, clients: u32, variants: &[Variant], samples: &[Samples]) -> Vec<Measurement> {
    let reference = variants.iter().position(|variant| matches!(variant.driver, Driver::Baseline { .. }));
    let mut measurements = Vec::new();
    for (variant, own) in variants.iter().zip(samples) {
        let ratio_to = |other: usize| median_ratio(&own.foreground, &samples[other].foreground);
        let mut measurement = variant.measurement(scenario, Some(LoadSummary::new(clients, &own.foreground)));
        match variant.driver {
            Driver::Atoll(_) => measurement.ratio = reference.and_then(ratio_to),
            Driver::AtollText(_) => {
                measurement.latency_ratio = median_latency_ratio(&own.foreground, &samples[0].foreground)
            }
            Driver::AtollWithWrites { rate_per_second, .. } => {
                measurement.background_writes = Some(BackgroundWrites {
                    requested_per_second: rate_per_second,
                    load: LoadSummary::new(BACKGROUND_WRITERS, &own.background),
                    ratio_to_idle: ratio_to(0),
                });
            }
            Driver::Baseline { .. } => {}
        }
        measurements.push(measurement);
    }
    measurements
}
