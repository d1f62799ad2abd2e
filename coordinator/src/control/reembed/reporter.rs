//! Publishes the progress of a re-embedding job in the catalog, so that every coordinator can show it.

use super::PROPOSE_TIMEOUT;
use crate::embedding::EmbedderWait;
use atoll_core::catalog::CatalogCommand;
use atoll_core::catalog::embedding::reembed::ReembedStep;
use atoll_proto::api::reembed::ReembedProgress;
use atoll_proto::{CollectionId, error_chain};
use atoll_raft::CatalogNode;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time between reports in which only the counts change. Each report empties the result caches.
const COUNTS_INTERVAL: Duration = Duration::from_secs(5);
/// A switch that takes longer has a problem, so requests stop waiting for it.
const SLOW_SWITCH: Duration = Duration::from_secs(10);

pub(super) struct Reporter {
    node: CatalogNode,
    job: CollectionId,
    progress: Mutex<ReembedProgress>,
    pub(super) embedder_wait: EmbedderWait,
}

impl Reporter {
    pub(super) fn new(node: CatalogNode, job: CollectionId) -> Self {
        Self { node, job, progress: Mutex::default(), embedder_wait: EmbedderWait::default() }
    }

    /// Records a successful step, which ends the current problem.
    pub(super) fn advance(&self, change: impl FnOnce(&mut ReembedProgress)) {
        let mut progress = self.progress.lock();
        progress.problem = None;
        change(&mut progress);
    }

    pub(super) fn record_problem(&self, problem: String) {
        self.progress.lock().problem = Some(problem);
    }

    /// Reports until the job has finished or was cancelled.
    pub(super) async fn run(&self) {
        let mut reported_at = Instant::now();
        let mut switched_at = None;

        loop {
            sleep(CHECK_INTERVAL).await;
            let routing = self.node.routing_table();
            let Some((_, collection)) = routing.catalog.reembedded_collection(self.job) else { return };
            let Some(reported) = collection.reembed.as_ref().map(|job| &job.progress) else { return };

            let is_slow =
                collection.is_switching() && switched_at.get_or_insert_with(Instant::now).elapsed() > SLOW_SWITCH;
            let progress = self.current(is_slow);
            let has_news = progress.phase != reported.phase || progress.problem != reported.problem;
            if progress == *reported || (!has_news && reported_at.elapsed() < COUNTS_INTERVAL) {
                continue;
            }

            reported_at = Instant::now();
            let command = CatalogCommand::Reembed { step: ReembedStep::Report { job: self.job, progress } };
            if let Err(error) = self.node.propose(command, reported_at + PROPOSE_TIMEOUT).await {
                tracing::debug!(error = error_chain(&error), "failed to report the progress of re-embedding");
            }
        }
    }

    fn current(&self, is_switch_slow: bool) -> ReembedProgress {
        let mut progress = self.progress.lock().clone();

        if self.embedder_wait.remaining().is_some() {
            progress.problem = Some("the embedder is rate-limited or unavailable".to_owned());
        }
        if is_switch_slow {
            progress.problem.get_or_insert_with(|| "the switch is slow; see `atoll doctor`".to_owned());
        }
        progress
    }
}
