//! The results of a run, as raw JSON, as Markdown tables and as a plot.

mod machine;
mod plot;
mod tables;

pub(crate) use machine::Machine;

use crate::corpus::Corpus;
use crate::systems::ImportTime;
use anyhow::{Context, Result};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;

#[derive(Debug, Serialize)]
pub(crate) struct Report {
    /// False if the run failed or was interrupted.
    pub(crate) complete: bool,
    pub(crate) machine: Machine,
    pub(crate) corpus: CorpusSummary,
    /// The options of the measurements.
    pub(crate) parameters: Value,
    /// Atoll is the first.
    pub(crate) systems: Vec<SystemSummary>,
    /// Ordered by scenario, and then by system.
    pub(crate) results: Vec<Measurement>,
}

#[derive(Debug, Serialize)]
pub(crate) struct CorpusSummary {
    name: String,
    rows: usize,
    dimensions: usize,
    namespaces: usize,
    queries: usize,
    /// Equal for two runs only if they used the same rows.
    fingerprint: String,
}

#[derive(Debug, Serialize)]
pub(crate) struct SystemSummary {
    pub(crate) name: &'static str,
    /// `None` if the system already held the corpus.
    pub(crate) import: Option<ImportTime>,
    pub(crate) details: Value,
}

/// One system with one setting in one scenario.
#[derive(Debug, Serialize)]
pub(crate) struct Measurement {
    pub(crate) scenario: String,
    pub(crate) system: &'static str,
    pub(crate) setting: String,
    /// True for the one setting of each system that the main table shows.
    pub(crate) is_compared: bool,
    pub(crate) quality: Option<Quality>,
    pub(crate) load: LoadSummary,
    pub(crate) background_writes: Option<LoadSummary>,
    /// The median over the rounds of Atoll's throughput at its default setting, divided by this one. `None` for Atoll.
    pub(crate) atoll_ratio: Option<f64>,
}

/// The quality of a setting's results.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Quality {
    pub(crate) queries: usize,
    /// The mean share of the exact hits that a search returned. `None` unless it is a plain vector ranking.
    pub(crate) recall: Option<f64>,
    pub(crate) mean_hits: f64,
    /// The searches that returned fewer hits than the exact search.
    pub(crate) short_results: usize,
}

/// The load of all rounds.
#[derive(Debug, Serialize)]
pub(crate) struct LoadSummary {
    /// The median of `round_throughputs`.
    pub(crate) throughput: f64,
    /// Successful operations per second.
    pub(crate) round_throughputs: Vec<f64>,
    /// The number of successful operations.
    pub(crate) requests: u64,
    /// The number of failed operations, by error code.
    pub(crate) errors: BTreeMap<String, u64>,
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    /// The CPUs that the benchmark itself used. It has one thread, so it limits the throughput near 1.
    pub(crate) client_cpus: f64,
}

impl Report {
    /// Writes `NAME.json`, `NAME.md` and, after a sweep, `NAME.svg`. Returns the Markdown.
    pub(crate) fn write(&self, directory: &Path) -> Result<String> {
        let write = |extension: &str, contents: &str| {
            let path = directory.join(format!("{}.{extension}", self.file_stem()));
            std::fs::write(&path, contents).with_context(|| format!("failed to write {}", path.display()))
        };

        write("json", &format!("{}\n", serde_json::to_string_pretty(self)?))?;

        let markdown = tables::render(self);
        write("md", &markdown)?;

        if let Some(svg) = plot::draw(self)? {
            write("svg", &svg)?;
        }
        Ok(markdown)
    }

    /// A run that did not finish must not overwrite the results of one that did.
    fn file_stem(&self) -> String {
        if self.complete { self.corpus.name.clone() } else { format!("{}-incomplete", self.corpus.name) }
    }

    /// Returns each scenario's measurements.
    fn scenarios(&self) -> impl Iterator<Item = &[Measurement]> {
        self.results.chunk_by(|first, second| first.scenario == second.scenario)
    }

    /// Returns the measurements of each scenario that was measured at several settings, with a recall.
    fn sweeps(&self) -> impl Iterator<Item = &[Measurement]> {
        self.scenarios().filter(|results| results.iter().any(|result| !result.is_compared && result.recall().is_some()))
    }
}

impl CorpusSummary {
    pub(crate) fn new(corpus: &Corpus) -> Self {
        Self {
            name: corpus.name.clone(),
            rows: corpus.rows.len(),
            dimensions: corpus.vectors.dimensions,
            namespaces: corpus.namespaces.len(),
            queries: corpus.queries.len(),
            fingerprint: format!("{:016x}", corpus.fingerprint),
        }
    }
}

impl Measurement {
    fn recall(&self) -> Option<f64> {
        self.quality?.recall
    }
}
