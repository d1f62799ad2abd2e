//! Keeps each collection's inverted lists close to its segments, and calibrates them with real queries.
//!
//! The lists only refer to segments, so they need no cursor and no marker, and outlast an epoch. A
//! search is correct with lists of any age, or with none.

mod calibration;
mod policy;
mod tables;

pub(super) use policy::MIN_ROWS;

use super::update::run_blocking;
use crate::state::index_version::IndexDefinition;
use crate::state::worker::WorkerContext;
use atoll_common::{FailureStreak, log_failure};
use atoll_index::{
    Activity, BuildError, InvertedLists, ListBacklog, ListBuilder, SavedLists, StorageError, Store, TableIndex,
};
use atoll_proto::internal::agent::DesiredCollection;
use atoll_proto::internal::server_issue::IssueKind;
use atoll_proto::{CollectionId, error_chain};
use policy::{ListAction, ListInput};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tables::Tables;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// The file that names each collection's lists.
const FILE_NAME: &str = "lists";
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Segments are quiet if they have not changed for this long, and no merge is due.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// While the segments keep changing, the pause after a build is this many times its duration.
const PAUSE_FACTOR: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Maintains the lists until the future is dropped.
pub(super) async fn maintain(worker: &Arc<WorkerContext>, store: &Arc<Store>) -> Infallible {
    let maintainer = ListMaintainer { worker, store, collections: HashMap::new(), failures: FailureStreak::default() };

    tokio::select! {
        never = maintainer.run() => never,
        never = calibration::run(worker) => never,
    }
}

/// Returns the live rows of a collection that are in `lists`.
pub(super) fn listed_rows(worker: &WorkerContext, collection: CollectionId, lists: &InvertedLists) -> u64 {
    let indexes = Tables::of(worker, collection).map(|tables| tables.indexes).unwrap_or_default();
    let backlog = ListBacklog::of(Some(lists), &indexes);

    backlog.rows - backlog.unlisted_rows
}

struct ListMaintainer<'a> {
    worker: &'a Arc<WorkerContext>,
    store: &'a Arc<Store>,
    collections: HashMap<CollectionId, CollectionState>,
    failures: FailureStreak,
}

#[derive(Debug)]
struct CollectionState {
    /// `None` if the collection has no lists.
    trained_at: Option<SystemTime>,
    /// The backlog of the last round, and the time of its last change.
    backlog: ListBacklog,
    changed_at: Instant,
    /// The end of the last build.
    built_at: Instant,
    /// The earliest time of the next build while the segments keep changing.
    next_busy_build: Instant,
    /// The earliest time of the next build after a failure.
    next_attempt: Instant,
}

/// An entry of the file `FILE_NAME`.
#[derive(Debug, Serialize, Deserialize)]
struct SavedCollection {
    collection: CollectionId,
    trained_at: SystemTime,
    lists: SavedLists,
}

impl ListMaintainer<'_> {
    async fn run(mut self) -> Infallible {
        self.load().await;

        loop {
            sleep(self.worker.indexes.scaled_interval(ROUND_INTERVAL)).await;
            let Some(desired) = self.worker.indexes.desired() else { continue };

            let indexed = desired.collections.iter().filter(|collection| has_vector_index(collection));
            let indexed: BTreeMap<_, _> = indexed.map(|collection| (collection.id, collection)).collect();

            for collection in self.worker.indexes.lists.collections() {
                if !indexed.contains_key(&collection) {
                    self.drop_lists(collection).await;
                }
            }
            self.collections.retain(|collection, _| indexed.contains_key(collection));

            for collection in indexed.into_values() {
                self.maintain_collection(collection).await;
            }
        }
    }

    /// Opens the saved lists. Those that cannot be opened are trained again.
    async fn load(&mut self) {
        let store = Arc::clone(self.store);
        let saved = run_blocking(move || store.read::<Vec<SavedCollection>>(FILE_NAME)).await;

        for SavedCollection { collection, trained_at, lists } in saved.ok().flatten().unwrap_or_default() {
            let store = Arc::clone(self.store);

            match run_blocking(move || InvertedLists::load(&store, lists)).await {
                Ok(Some(lists)) => {
                    self.worker.indexes.lists.set(collection, Arc::new(lists));
                    self.state(collection).trained_at = Some(trained_at);
                }
                Ok(None) | Err(StorageError::Missing { .. } | StorageError::Io { .. }) => {}
                Err(error @ StorageError::Damaged(_)) => self.report_damage(&error),
            }
        }

        self.save().await;
    }

    async fn maintain_collection(&mut self, collection: &DesiredCollection) {
        let Some(tables) = Tables::of(self.worker, collection.id) else { return };
        let lists = self.worker.indexes.lists.get(collection.id);

        let file_state = match lists.clone() {
            Some(lists) => run_blocking(move || lists.check_file()).await,
            None => Ok(()),
        };
        if let Err(error @ StorageError::Damaged(_)) = &file_state {
            self.report_damage(error);
            return self.drop_lists(collection.id).await;
        }

        let searched_at = self.worker.indexes.lists.searched_at(collection.id);
        let state = self.state(collection.id);
        state.set_backlog(ListBacklog::of(lists.as_deref(), &tables.indexes));

        let action = policy::decide(ListInput {
            backlog: state.backlog,
            age: state.trained_at.map(|trained_at| trained_at.elapsed().unwrap_or_default()),
            is_file_missing: matches!(file_state, Err(StorageError::Missing { .. })),
            is_build_useful: state.is_build_useful(&tables, searched_at),
        });
        match action {
            ListAction::Keep => {}
            ListAction::Drop => self.drop_lists(collection.id).await,
            ListAction::Train | ListAction::Update if Instant::now() < state.next_attempt => {}
            ListAction::Train => self.build(collection, tables, None).await,
            ListAction::Update => self.build(collection, tables, lists).await,
        }
    }

    /// Updates `previous`, or trains new lists if it is `None`.
    async fn build(&mut self, collection: &DesiredCollection, tables: Tables, previous: Option<Arc<InvertedLists>>) {
        let started = Instant::now();
        let trained_at = previous.is_none().then(SystemTime::now);
        let result = run_builder(self.worker, self.store, collection.id, tables, previous).await;

        let state = self.state(collection.id);
        state.built_at = Instant::now();
        state.next_busy_build = state.built_at + started.elapsed() * PAUSE_FACTOR;

        match result {
            Ok(lists) => {
                state.trained_at = trained_at.or(state.trained_at);
                tracing::info!(
                    collection = collection.name.as_str(),
                    rows = lists.rows(),
                    lists = lists.count(),
                    seconds = started.elapsed().as_secs(),
                    "{} the inverted lists",
                    if trained_at.is_some() { "trained" } else { "updated" },
                );

                self.worker.indexes.lists.set(collection.id, Arc::new(lists));
                self.failures.reset();
            }
            Err(BuildError::Cancelled) => {}
            Err(error @ (BuildError::TooFewRows | BuildError::Storage(_))) => {
                state.next_attempt = state.next_busy_build.max(state.built_at + RETRY_DELAY);

                let collection = collection.name.as_str();
                log_failure!(self.failures, error_chain(&error), collection, "failed to build the inverted lists");
            }
        }

        self.save().await;
    }

    async fn drop_lists(&mut self, collection: CollectionId) {
        self.worker.indexes.lists.remove(collection);
        self.collections.remove(&collection);

        self.save().await;
    }

    /// Records the present lists, and removes the files of all others. If the record cannot be written, the
    /// next start trains the lists again.
    async fn save(&self) {
        let mut saved = Vec::new();
        let mut files = Vec::new();
        for (collection, state) in &self.collections {
            let Some((trained_at, lists)) = state.trained_at.zip(self.worker.indexes.lists.get(*collection)) else {
                continue;
            };

            files.push(lists.file_id());
            saved.push(SavedCollection { collection: *collection, trained_at, lists: lists.to_saved() });
        }

        let store = Arc::clone(self.store);
        let written = run_blocking(move || {
            store.remove_unused_lists(files);
            if saved.is_empty() {
                store.remove(FILE_NAME);
                return Ok(());
            }

            store.replace(FILE_NAME, &saved)
        });

        if let Err(error) = written.await {
            tracing::debug!(error = error_chain(&error), "failed to save the inverted lists");
        }
    }

    fn report_damage(&self, error: &StorageError) {
        tracing::warn!(error = error_chain(error), "rebuilding damaged inverted lists");

        let issue = IssueKind::IndexDamaged { table: "the inverted lists".to_owned(), error: error_chain(error) };
        self.worker.status.issues.record_repair(issue);
    }

    fn state(&mut self, collection: CollectionId) -> &mut CollectionState {
        self.collections.entry(collection).or_insert_with(CollectionState::new)
    }
}

impl CollectionState {
    fn new() -> Self {
        let now = Instant::now();

        Self {
            trained_at: None,
            backlog: ListBacklog::default(),
            changed_at: now,
            built_at: now,
            next_busy_build: now,
            next_attempt: now,
        }
    }

    fn set_backlog(&mut self, backlog: ListBacklog) {
        if backlog != self.backlog {
            self.backlog = backlog;
            self.changed_at = Instant::now();
        }
    }

    /// Returns [`ListInput::is_build_useful`]. `searched_at` is the time of the last wide search.
    fn is_build_useful(&self, tables: &Tables, searched_at: Option<Instant>) -> bool {
        let is_settling = |index: &TableIndex| index.plan_merge(Activity::Quiet, SystemTime::now()).is_some();
        let is_quiet = self.changed_at.elapsed() >= QUIET_PERIOD && !tables.is_incomplete;
        let is_awaited = searched_at.is_some_and(|searched_at| searched_at > self.built_at);

        (is_awaited && Instant::now() >= self.next_busy_build) || (is_quiet && !tables.indexes.iter().any(is_settling))
    }
}

/// Builds on the blocking pool. The build ends early if this future or the collection is dropped.
async fn run_builder(
    worker: &Arc<WorkerContext>,
    store: &Arc<Store>,
    collection: CollectionId,
    tables: Tables,
    previous: Option<Arc<InvertedLists>>,
) -> Result<InvertedLists, BuildError> {
    let worker = Arc::clone(worker);
    let store = Arc::clone(store);
    let dropped = CancellationToken::new();
    let _guard = dropped.clone().drop_guard();

    let build = move || {
        let is_cancelled = || dropped.is_cancelled() || !is_indexed(&worker, collection);
        let builder = ListBuilder { store: &store, tables: &tables.indexes, is_cancelled: &is_cancelled };

        Ok(previous.map_or_else(|| builder.train(), |previous| builder.update(&previous)))
    };
    run_blocking(build).await?
}

/// Returns true if a collection exists, and has a quantized index.
fn is_indexed(worker: &WorkerContext, id: CollectionId) -> bool {
    let desired = worker.indexes.desired();

    desired.iter().flat_map(|desired| &desired.collections).any(|found| found.id == id && has_vector_index(found))
}

fn has_vector_index(collection: &DesiredCollection) -> bool {
    IndexDefinition::of(&collection.settings).vectors.is_some()
}
