//! Measures a scenario on all systems. The systems take turns in rounds, so that a change in the machine's
//! speed affects all of them.

mod idle;
mod load;
mod truth;
mod tuning;

pub(crate) use idle::wait_until_idle;
pub(crate) use truth::{ExactResult, exact_results};

use crate::corpus::Corpus;
use crate::report::{LoadSummary, Measurement, Quality};
use crate::systems::{LoadClient, Setting, System};
use crate::workload::{Ranking, SEED_ROWS, Scenario, Searches, UpsertKind, Upserts};
use anyhow::{Context, Result, anyhow};
use clap::value_parser;
use futures::future::{OptionFuture, try_join_all};
use load::{Sample, Sequence};
use serde::Serialize;
use std::time::Duration;
use tuning::Tuner;

const BACKGROUND_WRITERS: usize = 4;

/// Options of the measurements. The report includes them.
#[derive(Debug, Clone, clap::Args, Serialize)]
pub(crate) struct MeasureOptions {
    /// Concurrent clients. Each sends a request when its previous one completes.
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = value_parser!(u16).range(1..))]
    pub(crate) clients: u16,
    /// Rounds per scenario. The report shows their median.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..))]
    pub(crate) rounds: u16,
    /// Measured seconds per system, setting and round.
    #[arg(long, value_name = "S", default_value_t = 3.0, value_parser = parse_seconds)]
    pub(crate) seconds: f64,
    /// Seconds of unmeasured load before each measurement.
    #[arg(long, value_name = "S", default_value_t = 1.0, value_parser = parse_seconds)]
    pub(crate) warm_up: f64,
    /// Recall that the other systems are tuned to reach, in each scenario.
    #[arg(long, value_name = "R", default_value_t = 0.99, value_parser = parse_recall)]
    pub(crate) recall: f64,
    /// Searches whose results are checked, per setting. With 0, nothing is checked or tuned.
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub(crate) recall_queries: usize,
    /// Measure only the default or tuned setting of `one/plain` and `all/plain`, and draw no plot.
    #[arg(long)]
    pub(crate) no_sweep: bool,
    /// Measure every vector search at all of Atoll's profiles and the other systems' settings.
    #[arg(long, conflicts_with = "no_sweep")]
    pub(crate) sweep_all: bool,
    /// Insert N rows per second into a system while its searches are measured.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub(crate) background_writes: Option<u32>,
}

/// Everything that the scenarios share.
pub(crate) struct Benchmark<'a> {
    pub(crate) options: &'a MeasureOptions,
    pub(crate) corpus: &'a Corpus,
    /// Atoll is the first.
    pub(crate) systems: &'a [Box<dyn System>],
    /// The prefix of all namespaces that this run writes to.
    pub(crate) scratch_prefix: String,
}

/// One system with one setting, and its samples so far.
struct Contender {
    /// The position in [`Benchmark::systems`].
    system: usize,
    setting: Setting,
    is_compared: bool,
    quality: Option<Quality>,
    sequence: Sequence,
    samples: Vec<Sample>,
    background_samples: Vec<Sample>,
}

impl Benchmark<'_> {
    pub(crate) async fn measure_searches(
        &self,
        scenario: Scenario,
        searches: &Searches<'_>,
        exact: &[ExactResult],
    ) -> Result<Vec<Measurement>> {
        self.prepare(scenario).await?;
        let mut contenders = self.tune(scenario, searches, exact).await?;
        let upserts = self.upserts_per_system(UpsertKind::Insert);
        let writer_count = self.options.background_writes.map_or(0, |_| BACKGROUND_WRITERS);

        eprintln!("{scenario}: measuring throughput");
        for _ in 0..self.options.rounds {
            for contender in &mut contenders {
                let system = &self.systems[contender.system];
                let mut searchers = system.searchers(searches, contender.setting, self.clients()).await?;
                let mut writers = system.writers(&upserts[contender.system], writer_count).await?;

                let writes = self.options.background_writes.map(|rate| self.sample(&mut writers, None, Some(rate)));
                let reads = self.sample(&mut searchers, Some(&contender.sequence), None);
                let (sample, background_sample) = tokio::join!(reads, OptionFuture::from(writes));

                contender.samples.push(sample);
                contender.background_samples.extend(background_sample);
            }
        }

        for contenders in contenders.chunk_by_mut(|first, second| first.system == second.system).skip(1) {
            compare_fastest(contenders, self.options.recall);
        }

        if writer_count > 0 {
            self.delete_written_rows().await?;
        }
        Ok(self.summarize(scenario, &contenders))
    }

    pub(crate) async fn measure_upserts(&self, kind: UpsertKind) -> Result<Vec<Measurement>> {
        let scenario = Scenario::Upsert(kind);
        self.prepare(scenario).await?;

        let upserts = self.upserts_per_system(kind);
        let mut contenders = Vec::new();
        for (position, system) in self.systems.iter().enumerate() {
            let mut writers = system.writers(&upserts[position], self.clients()).await?;
            write_seed_rows(&mut writers).await.context(system.name())?;
            contenders.push(Contender::new(position, Setting::Default, true, None));
        }

        eprintln!("{scenario}: measuring throughput");
        for _ in 0..self.options.rounds {
            for contender in &mut contenders {
                let system = &self.systems[contender.system];
                let mut writers = system.writers(&upserts[contender.system], self.clients()).await?;
                contender.samples.push(self.sample(&mut writers, None, None).await);
            }
        }

        self.delete_written_rows().await?;
        Ok(self.summarize(scenario, &contenders))
    }

    pub(crate) async fn delete_written_rows(&self) -> Result<()> {
        for system in self.systems {
            system.delete_namespaces(&self.scratch_prefix).await.context(system.name())?;
        }

        Ok(())
    }

    async fn prepare(&self, scenario: Scenario) -> Result<()> {
        for system in self.systems {
            system.prepare(scenario).await.context(system.name())?;
        }

        Ok(())
    }

    async fn tune(&self, scenario: Scenario, searches: &Searches<'_>, exact: &[ExactResult]) -> Result<Vec<Contender>> {
        let is_requested = self.options.sweep_all && searches.kind.ranking == Ranking::Vector;
        let tuner = Tuner {
            corpus: self.corpus,
            searches,
            exact,
            queries: self.options.recall_queries,
            clients: self.clients(),
            target_recall: self.options.recall,
            is_sweep: (scenario.is_swept() || is_requested) && !self.options.no_sweep,
        };

        let mut contenders = Vec::new();
        for (position, system) in self.systems.iter().enumerate() {
            let trials = tuner.tune(system.as_ref()).await.context(system.name())?;
            for (rank, trial) in trials.into_iter().enumerate() {
                contenders.push(Contender::new(position, trial.setting, rank == 0, trial.quality));
            }
        }

        Ok(contenders)
    }

    /// Warms up, and then measures one period of load. Upserts number themselves, and need no `sequence`.
    async fn sample(
        &self,
        clients: &mut [Box<dyn LoadClient + '_>],
        sequence: Option<&Sequence>,
        rate_per_second: Option<u32>,
    ) -> Sample {
        let unused_sequence = Sequence::default();
        let sequence = sequence.unwrap_or(&unused_sequence);

        load::run(clients, sequence, Duration::from_secs_f64(self.options.warm_up), rate_per_second).await;
        load::run(clients, sequence, Duration::from_secs_f64(self.options.seconds), rate_per_second).await
    }

    fn summarize(&self, scenario: Scenario, contenders: &[Contender]) -> Vec<Measurement> {
        let atoll = &contenders[0];
        assert!(atoll.system == 0 && atoll.is_compared);

        let measurement = |contender: &Contender| {
            let rounds = atoll.samples.iter().zip(&contender.samples);
            let ratios = rounds.map(|(atoll, other)| atoll.throughput() / other.throughput());
            let has_writes = !contender.background_samples.is_empty();

            Measurement {
                scenario: scenario.to_string(),
                system: self.systems[contender.system].name(),
                setting: contender.setting.to_string(),
                is_compared: contender.is_compared,
                quality: contender.quality,
                load: summarize_load(&contender.samples),
                background_writes: has_writes.then(|| summarize_load(&contender.background_samples)),
                atoll_ratio: Some(median(ratios.collect())).filter(|ratio| contender.system != 0 && ratio.is_finite()),
            }
        };
        contenders.iter().map(measurement).collect()
    }

    fn upserts_per_system(&self, kind: UpsertKind) -> Vec<Upserts<'_>> {
        self.systems.iter().map(|_| Upserts::new(kind, &self.scratch_prefix, &self.corpus.queries)).collect()
    }

    fn clients(&self) -> usize {
        self.options.clients.into()
    }
}

impl Contender {
    fn new(system: usize, setting: Setting, is_compared: bool, quality: Option<Quality>) -> Self {
        let sequence = Sequence::default();

        Self { system, setting, is_compared, quality, sequence, samples: Vec::new(), background_samples: Vec::new() }
    }
}

/// Of one system's settings that reach the recall, marks the one that was fastest under load. That is more
/// reliable than the single trial that tuning has.
fn compare_fastest(contenders: &mut [Contender], recall: f64) {
    let throughput = |contender: &Contender| median(contender.samples.iter().map(Sample::throughput).collect());
    let is_sufficient = |contender: &&Contender| contender.quality.and_then(|quality| quality.recall) >= Some(recall);

    let fastest = contenders.iter().filter(is_sufficient).max_by(|a, b| throughput(a).total_cmp(&throughput(b)));
    let Some(setting) = fastest.map(|contender| contender.setting) else { return };

    for contender in contenders {
        contender.is_compared = contender.setting == setting;
    }
}

async fn write_seed_rows(writers: &mut [Box<dyn LoadClient + '_>]) -> Result<()> {
    let sequence = Sequence::default();
    let write = async |writer: &mut dyn LoadClient| {
        while sequence.next() < SEED_ROWS {
            writer.execute(0).await.map_err(|code| anyhow!("an upsert failed: {code}"))?;
        }
        Ok(())
    };

    try_join_all(writers.iter_mut().map(|writer| write(writer.as_mut()))).await.map(drop)
}

fn summarize_load(samples: &[Sample]) -> LoadSummary {
    let mut latencies_us = load::histogram();
    let mut errors = std::collections::BTreeMap::new();
    for sample in samples {
        latencies_us += &sample.latencies_us;
        for (code, count) in &sample.errors {
            *errors.entry(code.clone()).or_default() += count;
        }
    }

    let round_throughputs: Vec<f64> = samples.iter().map(Sample::throughput).collect();
    let client_cpu: Duration = samples.iter().map(|sample| sample.client_cpu).sum();
    let elapsed: Duration = samples.iter().map(|sample| sample.elapsed).sum();

    LoadSummary {
        throughput: median(round_throughputs.clone()),
        round_throughputs,
        requests: latencies_us.len(),
        errors,
        p50_ms: latencies_us.value_at_quantile(0.5) as f64 / 1e3,
        p99_ms: latencies_us.value_at_quantile(0.99) as f64 / 1e3,
        client_cpus: client_cpu.div_duration_f64(elapsed),
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);

    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}

pub(crate) fn parse_seconds(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|seconds| (0.0..=86_400.0).contains(seconds)).ok_or("expected seconds from 0 to 86400")
}

fn parse_recall(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|recall| (0.0..=1.0).contains(recall)).ok_or("expected a number from 0 to 1")
}
