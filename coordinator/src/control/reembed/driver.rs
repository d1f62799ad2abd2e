//! Executes a re-embedding job in rounds. A round copies the rows that are left, embeds the pending texts,
//! and takes the action that [`ReembedJob::next_action`] chooses.
//!
//! Shards do not move during a job, so only a failover changes a round's routes. It fails the round.

use super::reporter::Reporter;
use super::{PROPOSE_TIMEOUT, ReembedDeps};
use crate::agents::{AgentClient, fresh_totals};
use crate::embedding::EmbedLimit;
use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_common::backoff::Backoff;
use atoll_common::{FailureStreak, log_failure};
use atoll_core::catalog::embedding::reembed::{ReembedAction, ReembedJob, ReembedObservation, ReembedStep};
use atoll_core::catalog::{CatalogCommand, Collection};
use atoll_core::routing::grants::{AccessScope, NamespaceGrant};
use atoll_postgres::sql::ShardTable;
use atoll_postgres::sql::embedding::reembed::{self, Backlog, Comparison, RowId};
use atoll_proto::api::collection::IndexState;
use atoll_proto::api::entry::EntryId;
use atoll_proto::api::reembed::ReembedPhase;
use atoll_proto::{CollectionId, ShardId, error_chain};
use atoll_raft::ProposeError;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Timeout of a statement for one page of rows.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a statement that may read a whole table.
const SCAN_TIMEOUT: Duration = Duration::from_mins(30);
/// The longest pause between rounds while the job waits.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);
/// A coordinator retries a request after the switch only if it knew of the job when the request began.
const MIN_TIME_BEFORE_SWITCH: Duration = Duration::from_secs(3);

pub(super) struct Driver<'a> {
    deps: &'a ReembedDeps,
    job: CollectionId,
    reporter: &'a Reporter,
    started: Instant,
    copies: BTreeMap<ShardId, CopyPosition>,
    is_verified: bool,
}

/// The progress of one shard's copy.
enum CopyPosition {
    After(RowId),
    Done,
}

/// A shard's tables. After the switch, `current` also refers to the new table.
struct ShardTables {
    current: ShardTarget,
    new: ShardTable,
}

/// The failure of a round. The next round retries.
#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("failed to record a step in the catalog")]
    Catalog(#[from] ProposeError),
    #[error("the old and the new table of shard {0} differ; if this persists, cancel the job and start it again")]
    TablesDiffer(ShardId),
    #[error("{0} depends on the old tables, which the switch drops; remove it")]
    Dependent(String),
}

impl<'a> Driver<'a> {
    pub(super) fn new(deps: &'a ReembedDeps, job: CollectionId, reporter: &'a Reporter) -> Self {
        Self { deps, job, reporter, started: Instant::now(), copies: BTreeMap::new(), is_verified: false }
    }

    /// Returns when the job has finished or was cancelled.
    pub(super) async fn run(mut self) {
        let mut failures = FailureStreak::default();
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);

        while self.deps.node.routing_table().catalog.reembedded_collection(self.job).is_some() {
            let Err(error) = self.round().await else {
                failures.reset();
                backoff.reset();
                continue;
            };

            log_failure!(failures, error_chain(&error), "re-embedding failed; will retry");
            self.reporter.record_problem(match error {
                RoundError::Request(error) => error.to_problem().detail,
                RoundError::Catalog(_) | RoundError::TablesDiffer(_) | RoundError::Dependent(_) => error.to_string(),
            });
            sleep(backoff.next_delay()).await;
        }
    }

    async fn round(&mut self) -> Result<(), RoundError> {
        let mut routing_watch = self.deps.node.watch_routing();
        let routing = routing_watch.borrow_and_update().clone();
        let Some((id, collection)) = routing.catalog.reembedded_collection(self.job) else { return Ok(()) };
        let Some(job) = collection.reembed.as_deref() else { return Ok(()) };

        let scope = CollectionScope::resolve(&routing_watch, &collection.name, &NamespaceGrant::unrestricted())?;
        let has_new_tables = collection.converged || collection.is_switching();
        let is_current = scope.collection_id() == Some(id);

        if !has_new_tables || !is_current || !self.advance(&scope, collection, job).await? {
            let _ = timeout(POLL_INTERVAL, routing_watch.changed()).await;
        }
        Ok(())
    }

    /// Does one round's work. Returns false if the job has to wait.
    async fn advance(
        &mut self,
        scope: &CollectionScope,
        collection: &Collection,
        job: &ReembedJob,
    ) -> Result<bool, RoundError> {
        let switched = collection.after_switch();
        let mut shards = Vec::new();
        for route in scope.routes(AccessScope::All)? {
            let new = ShardTable::new(route, switched.table_name(), &switched.settings);
            shards.push(ShardTables { current: scope.shard_target(&self.deps.workers, route), new });
        }

        if !collection.is_switching() {
            self.copy(&shards).await?;
        }
        for shard in &shards {
            self.embed_pending(shard).await?;
        }

        let Backlog { pending_texts, missing_vectors, .. } = self.count_backlog(&shards).await?;
        let has_indexes = collection.is_switching() || self.has_indexes(scope, &switched).await;
        let observed =
            ReembedObservation { pending_texts, missing_vectors, has_indexes, is_verified: self.is_verified };

        let action = job.next_action(collection.converged, observed);
        match action {
            ReembedAction::Embed => self.reporter.advance(|progress| progress.phase = ReembedPhase::Embedding),
            ReembedAction::AwaitOperator => {
                self.is_verified = false;
                self.reporter.advance(|progress| progress.phase = ReembedPhase::Blocked);
            }
            ReembedAction::AwaitIndexes => self.reporter.advance(|progress| progress.phase = ReembedPhase::Indexing),
            ReembedAction::AwaitDrop => self.reporter.advance(|_| {}),
            ReembedAction::Verify => self.verify(&shards).await?,
            ReembedAction::Switch => self.propose(ReembedStep::Switch { job: self.job }).await?,
            ReembedAction::Finish => self.propose(ReembedStep::Finish { job: self.job }).await?,
        }

        Ok(matches!(action, ReembedAction::Embed | ReembedAction::Verify))
    }

    /// Copies the rows that this driver has not covered yet.
    async fn copy(&mut self, shards: &[ShardTables]) -> Result<(), RequestError> {
        let mut has_copied = false;

        for ShardTables { current, new } in shards {
            let position = self.copies.entry(current.route.shard).or_insert(CopyPosition::After(RowId::default()));
            while let CopyPosition::After(after) = &*position {
                let page = reembed::copy_page(&current.pool, &current.table, new, after, deadline(PAGE_TIMEOUT)).await;
                let page = page.map_err(|error| current.read_error(error))?;

                self.reporter.advance(|progress| progress.copied_entries += page.as_ref().map_or(0, |page| page.rows));
                *position = page.map_or(CopyPosition::Done, |page| CopyPosition::After(page.last));
                has_copied = true;
            }
        }

        if has_copied {
            self.count_backlog(shards).await?;
            self.reporter.advance(|progress| progress.phase = ReembedPhase::Embedding);
        }
        Ok(())
    }

    /// Makes one pass over a shard's pending texts.
    async fn embed_pending(&self, ShardTables { current, new }: &ShardTables) -> Result<(), RequestError> {
        let limit = EmbedLimit::Bulk(&self.reporter.embedder_wait);
        let mut after = RowId::default();

        loop {
            let page = reembed::pending_texts(&current.pool, new, &after, deadline(PAGE_TIMEOUT)).await;
            let page = page.map_err(|error| current.read_error(error))?;
            let Some(last) = page.last() else { return Ok(()) };

            let texts: Vec<&str> = page.iter().map(|pending| pending.text.as_str()).collect();
            let outcomes = self.deps.embedders.embed_documents(&new.settings, &texts, limit).await?;
            let embeddings: Vec<_> = outcomes.into_iter().map(Result::ok).collect();

            let stored =
                reembed::store_embeddings(&current.pool, new, &page, &embeddings, deadline(PAGE_TIMEOUT)).await;
            stored.map_err(|error| current.read_error(error))?;

            let count = page.len() as u64;
            self.reporter.advance(|progress| progress.pending_texts = progress.pending_texts.saturating_sub(count));
            after = last.id.clone();
        }
    }

    /// Counts and reports the rows that lack their vectors.
    async fn count_backlog(&self, shards: &[ShardTables]) -> Result<Backlog, RequestError> {
        let mut total = Backlog::default();
        for ShardTables { current, new } in shards {
            let backlog = reembed::backlog(&current.pool, new, deadline(SCAN_TIMEOUT)).await;
            let backlog = backlog.map_err(|error| current.read_error(error))?;

            total.pending_texts += backlog.pending_texts;
            total.missing_vectors += backlog.missing_vectors;
            total.missing_example = total.missing_example.or(backlog.missing_example);
        }

        let to_entry_id =
            |id: &RowId| Some(EntryId { namespace: id.namespace.parse().ok()?, key: id.key.parse().ok()? });
        self.reporter.advance(|progress| {
            progress.pending_texts = total.pending_texts;
            progress.missing_vectors = total.missing_vectors;
            progress.missing_vector_example = total.missing_example.as_ref().and_then(to_entry_id);
        });
        Ok(total)
    }

    /// Returns true if the new tables' indexes are ready, or cannot be built just like the old ones.
    async fn has_indexes(&self, scope: &CollectionScope, switched: &Collection) -> bool {
        match self.index_state(scope, switched).await {
            IndexState::Ready => true,
            IndexState::Building => false,
            IndexState::Unavailable => self.index_state(scope, &scope.collection).await == IndexState::Unavailable,
        }
    }

    /// Returns the worse of the states of the vector index and the text index.
    async fn index_state(&self, scope: &CollectionScope, collection: &Collection) -> IndexState {
        let agents = AgentClient::new(self.deps.node.client().clone());
        let totals = fresh_totals(&agents, &self.deps.status_cache, &scope.routing, collection).await;

        totals.index_status().state.max(totals.text_index.unwrap_or_default().state)
    }

    async fn verify(&mut self, shards: &[ShardTables]) -> Result<(), RoundError> {
        sleep_until(self.started + MIN_TIME_BEFORE_SWITCH).await;

        for ShardTables { current, new } in shards {
            let comparison = reembed::compare(&current.pool, &current.table, new, deadline(SCAN_TIMEOUT)).await;
            match comparison.map_err(|error| current.read_error(error))? {
                Comparison::Equal => {}
                Comparison::HasDependent(object) => return Err(RoundError::Dependent(object)),
                Comparison::Different => {
                    self.copies.remove(&current.route.shard);
                    return Err(RoundError::TablesDiffer(current.route.shard));
                }
            }
        }

        self.is_verified = true;
        Ok(())
    }

    async fn propose(&self, step: ReembedStep) -> Result<(), ProposeError> {
        tracing::info!(?step, "re-embedding advances");
        self.deps.node.propose(CatalogCommand::Reembed { step }, deadline(PROPOSE_TIMEOUT)).await.map(drop)
    }
}

fn deadline(timeout: Duration) -> Instant {
    Instant::now() + timeout
}
