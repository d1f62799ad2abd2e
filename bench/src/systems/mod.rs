//! The systems under test, behind one interface.

mod atoll;
mod http;
mod postgres;
mod qdrant;

pub(crate) use atoll::Atoll;
pub(crate) use postgres::{Postgres, PostgresOptions};
pub(crate) use qdrant::Qdrant;

use crate::corpus::{Corpus, Entry};
use crate::workload::{Scenario, SearchKind, Searches, Upserts};
use anyhow::Result;
use async_trait::async_trait;
use atoll_proto::api::search::SearchProfile;
use futures::{StreamExt, TryStreamExt, stream};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::Value;
use std::fmt;
use std::time::Duration;

/// The time after which an operation counts as failed, in every system.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);
/// The values that are tried for the size of an HNSW search's candidate list.
const EF_STEPS: [usize; 7] = [10, 20, 40, 100, 200, 400, 1_000];
/// The number of rows of each ranking that a hybrid search fuses, as in Atoll.
const HYBRID_DEPTH: usize = 100;
/// With 2 requests in flight, the server works while the benchmark encodes the next.
const CONCURRENT_IMPORTS: usize = 2;

/// A database that holds one corpus.
#[async_trait(?Send)]
pub(crate) trait System {
    fn name(&self) -> &'static str;

    /// Returns the versions and settings for the report, without addresses or credentials.
    async fn describe(&self) -> Result<Value>;

    /// Stores and indexes the corpus. Returns `None` if the system already holds it.
    async fn import(&self, corpus: &Corpus) -> Result<Option<ImportTime>>;

    /// Creates the indexes that help a scenario, and drops those that would slow it.
    async fn prepare(&self, scenario: Scenario) -> Result<()>;

    fn settings(&self, kind: SearchKind) -> Settings;

    /// Returns `count` clients, each with its own connection.
    async fn searchers<'a>(&self, searches: &'a Searches<'a>, setting: Setting, count: usize) -> Result<Clients<'a>>;

    /// Returns `count` clients, each with its own connection.
    async fn writers<'a>(&self, upserts: &'a Upserts<'a>, count: usize) -> Result<Clients<'a>>;

    /// Deletes the rows of all namespaces that start with `prefix`, which ends at its first `:`.
    async fn delete_namespaces(&self, prefix: &str) -> Result<()>;
}

/// One connection that executes a scenario's operations.
#[async_trait(?Send)]
pub(crate) trait LoadClient {
    /// Executes operation number `sequence`, and returns the keys of its hits. The error is a code or
    /// message by which failures are counted.
    async fn execute(&mut self, sequence: usize) -> Result<Vec<String>, String>;
}

pub(crate) type Clients<'a> = Vec<Box<dyn LoadClient + 'a>>;

/// The duration of an import.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct ImportTime {
    /// Until all rows were committed.
    pub(crate) load_seconds: f64,
    /// Until all rows were also indexed.
    pub(crate) total_seconds: f64,
}

/// A search's trade-off between recall and speed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Setting {
    Default,
    Profile(SearchProfile),
    /// The size of an HNSW search's candidate list.
    Ef(usize),
    /// No vector index is used.
    Exact,
}

/// The settings with which a system can run a kind of search.
pub(crate) enum Settings {
    /// The first is compared with other systems. A sweep also measures the others.
    Fixed(Vec<Setting>),
    /// The benchmark picks one of these, which ascend in recall, or [`Setting::Exact`].
    Tunable(Vec<Setting>),
}

impl fmt::Display for Setting {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => formatter.write_str("default"),
            Self::Profile(profile) => formatter.write_str(profile.as_str()),
            Self::Ef(ef) => write!(formatter, "ef {ef}"),
            Self::Exact => formatter.write_str("exact"),
        }
    }
}

/// Passes the corpus to `import` in concurrent batches, and shows the progress.
async fn import_batches(corpus: &Corpus, import: impl AsyncFn(Vec<Entry>) -> Result<()>) -> Result<()> {
    let progress = import_progress(corpus);

    let imports = stream::iter(corpus.batches()?).map(async |entries| {
        let entries = entries?;
        let rows = entries.len() as u64;

        import(entries).await.map(|()| progress.inc(rows))
    });
    imports.buffer_unordered(CONCURRENT_IMPORTS).try_collect::<()>().await?;

    progress.finish_and_clear();
    Ok(())
}

/// Returns a progress bar for the rows of an import. It is visible only on a terminal.
fn import_progress(corpus: &Corpus) -> ProgressBar {
    let style = ProgressStyle::with_template("{wide_bar} {human_pos} of {human_len} rows, {eta} left");

    ProgressBar::new(corpus.rows.len() as u64).with_style(style.expect("the template is valid"))
}
