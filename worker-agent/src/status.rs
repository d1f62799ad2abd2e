//! What is told to who asks about the worker. Answered from memory, so that asking costs the server nothing and works
//! while the server is down. Only how full its disk is comes from the system.

use crate::config::Config;
use crate::desired::loads::Loads;
use crate::desired::upkeep::schemas_of;
use crate::issues::{Check, IssueLog};
use crate::pg::connect::PgError;
use crate::pg::facts::ServerFacts;
use crate::pg::moving::{feed, lost};
use crate::pg::spare::Spare;
use crate::pg::stats::{Counter, TableSize};
use crate::pg::vitals::disk_space;
use crate::secret::random_hex;
use crate::stop::Stop;
use crate::worker::Worker;
use atoll_proto::agent::{
    AgentStatus, DesiredState, MoveFacts, PostgresFacts, REFERENCE_SCHEMA, TableStats, shard_schema,
};
use atoll_proto::build::GraphBuild;
use atoll_proto::load::LoadReport;
use atoll_proto::moves::MoveSeen;
use atoll_proto::{CatalogVersion, CollectionName, Lsn, MoveId, ShardId, WorkerId, chain};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, LazyLock, PoisonError, RwLock};
use std::time::{Duration, Instant};
use tokio::sync::watch;

const COUNT_STATEMENT_LIMIT: Duration = Duration::from_secs(30);
/// Between two counts, however many imports end.
const COUNT_PAUSE: Duration = Duration::from_secs(1);

/// What tells this process from others.
static PROCESS: LazyLock<String> = LazyLock::new(random_hex::<16>);

/// A collection's table in a shard; no shard for a reference collection.
pub type TableKey = (Option<ShardId>, CollectionName);

/// Graphs of a table that searches may walk.
#[derive(Debug, Clone, Default)]
pub struct Graphs {
    /// Namespaces with one of their own.
    pub namespaces: BTreeSet<String>,
    /// Whether there is one over the whole table.
    pub shard: bool,
    /// Those that are left out because copies crowd them, by their namespaces; none for the one over the whole table.
    pub crowded: BTreeSet<Option<String>>,
}

/// What a look at the graphs found.
#[derive(Debug)]
pub struct GraphsSeen {
    /// Graphs that searches may walk.
    pub walkable: HashMap<TableKey, Graphs>,
    /// Namespaces that have a graph, whole or not.
    pub there: HashMap<TableKey, BTreeSet<String>>,
    /// When the look began.
    pub looked_at: Instant,
    /// When the count began that it rests on.
    pub counted_at: Instant,
}

/// The worker's state as it was last seen.
#[derive(Debug, Default)]
pub struct Status {
    /// Problems of the server.
    pub issues: IssueLog,
    seen: RwLock<Seen>,
    /// When the last count began.
    counted: watch::Sender<Option<Instant>>,
}

#[derive(Debug, Default)]
struct Seen {
    worker: Option<WorkerId>,
    postgres_up: bool,
    facts: Option<PostgresFacts>,
    move_facts: Option<MoveFacts>,
    postgres_pid: Option<u32>,
    refusal: Option<String>,
    password_refusal: Option<String>,
    unplaced: Vec<String>,
    emptied: Vec<String>,
    applied: Option<CatalogVersion>,
    apply_error: Option<String>,
    bytes: u64,
    tables: Vec<TableStats>,
    graphs: Option<GraphsSeen>,
    builds: Vec<GraphBuild>,
    counted_at: Option<Instant>,
    /// Since when a table has kept its old figures.
    uncounted_since: Option<Instant>,
    settled: Option<Lsn>,
    moves: BTreeMap<MoveId, MoveSeen>,
}

impl Seen {
    fn with_graphs(&self, table: &TableStats) -> TableStats {
        let seen = self.graphs.as_ref().and_then(|seen| seen.walkable.get(&(table.shard, table.collection.clone())));
        let Graphs { namespaces, shard, crowded } = seen.cloned().unwrap_or_default();
        let (graphs, crowded) = (namespaces.into_iter().collect(), crowded.into_iter().collect());
        TableStats { graphs, shard_graph: shard, crowded, ..table.clone() }
    }
}

impl Status {
    /// The whole, as coordinators ask for it.
    pub fn report(&self, config: &Config, loads: &Loads) -> AgentStatus {
        let disk = config.data_dir().and_then(disk_space);
        self.read(|seen| AgentStatus {
            name: config.name.clone(),
            worker: seen.worker,
            process: Some(PROCESS.clone()),
            postgres_up: seen.postgres_up,
            facts: seen.facts.clone(),
            move_facts: seen.move_facts,
            postgres_pid: seen.postgres_pid,
            data_dir: config.data_dir().map(|path| path.display().to_string()),
            applied: seen.applied,
            apply_error: seen.refusal.clone().or_else(|| seen.apply_error.clone()),
            standby_refusal: seen.password_refusal.clone(),
            issues: self.issues.report(),
            unplaced: seen.unplaced.clone(),
            emptied: seen.emptied.clone(),
            bytes: seen.bytes,
            tables: seen.tables.iter().map(|table| seen.with_graphs(table)).collect(),
            stats_age_seconds: seen
                .counted_at
                .iter()
                .chain(&seen.uncounted_since)
                .map(|at| at.elapsed().as_secs())
                .max(),
            builds: seen.builds.clone(),
            settled: seen.settled,
            moves: seen.moves.values().cloned().collect(),
            disk,
            // Known elsewhere: see `Member::shown`.
            member: None,
            counting: !loads.ended_since(seen.graphs.as_ref().map(|graphs| graphs.counted_at)).is_empty(),
        })
    }

    /// How far a move is. What it waits for stays.
    pub fn move_seen(&self, seen: MoveSeen) {
        self.write(|status| {
            let waits = status.moves.remove(&seen.id).and_then(|before| before.waits);
            status.moves.insert(seen.id, MoveSeen { waits, ..seen });
        });
    }

    /// How far the target of a move from here is behind, in bytes of the log.
    pub fn move_lags(&self, id: MoveId, bytes: Option<u64>) {
        self.write(|status| status.moves.entry(id).or_insert(MoveSeen::of(id)).lag_bytes = bytes);
    }

    /// What keeps a move here, if anything.
    pub fn move_waits(&self, id: MoveId, waits: Option<String>) {
        self.write(|status| status.moves.entry(id).or_insert(MoveSeen::of(id)).waits = waits);
    }

    /// Forgets all other moves.
    pub fn moves_open(&self, open: &[MoveId]) {
        self.write(|seen| seen.moves.retain(|id, _| open.contains(id)));
    }

    /// Whether PostgreSQL answered last.
    pub fn postgres_up(&self) -> bool {
        self.read(|seen| seen.postgres_up)
    }

    /// The worker's id.
    pub fn member(&self, worker: Option<WorkerId>) {
        self.write(|seen| seen.worker = worker);
    }

    /// The managed server's process. Another one has not answered yet.
    pub fn process(&self, pid: Option<u32>) {
        self.write(|seen| {
            if seen.postgres_pid != pid {
                (seen.postgres_pid, seen.postgres_up, seen.settled) = (pid, false, None);
            }
        });
    }

    /// PostgreSQL answered or did not.
    pub fn answered(&self, up: bool) {
        if up {
            self.issues.set(Check::Exit, Vec::new());
        }
        self.write(|seen| {
            seen.postgres_up = up;
            // A server that comes back may be another one.
            seen.settled = seen.settled.filter(|_| up);
        });
    }

    /// Below this position every write is visible.
    pub fn settled(&self, position: Option<Lsn>) {
        self.write(|seen| seen.settled = position);
    }

    /// What the server is, and why it may not be a worker.
    pub fn described(&self, facts: &ServerFacts, refusal: Option<String>) {
        self.write(|seen| {
            (seen.facts, seen.move_facts) = (Some(facts.for_coordinators()), Some(facts.moves));
            seen.refusal = refusal;
        });
    }

    /// What is wrong with the password that a standby would give the roles, if anything.
    pub fn tried_password(&self, refusal: Option<String>) {
        self.write(|seen| seen.password_refusal = refusal);
    }

    /// Why none of its servers may be worked with.
    pub fn refused(&self, refusal: String) {
        self.write(|seen| seen.refusal = Some(refusal));
    }

    /// The version that the server matches, as it was found there.
    pub fn found_applied(&self, version: Option<CatalogVersion>) {
        self.write(|seen| seen.applied = version);
    }

    /// A desired state was applied.
    pub fn applied(&self, version: CatalogVersion) {
        self.write(|seen| (seen.applied, seen.apply_error) = (Some(version), None));
    }

    /// A desired state could not be applied.
    pub fn apply_failed(&self, why: String) {
        self.write(|seen| seen.apply_error = Some(why));
    }

    /// Tells of each count.
    pub fn counted_watch(&self) -> watch::Receiver<Option<Instant>> {
        self.counted.subscribe()
    }

    /// Size of each table, and when the count began; none before the first.
    pub fn tables(&self) -> Option<(Instant, Vec<TableStats>)> {
        self.read(|seen| Some((seen.counted_at?, seen.tables.clone())))
    }

    /// Graphs were looked at, and those that are not there yet. Both at once: between the two nothing would seem to be counted or built, and who
    /// waits for graphs would go on without them.
    pub fn looked(&self, graphs: GraphsSeen, builds: Vec<GraphBuild>) {
        self.write(|seen| (seen.graphs, seen.builds) = (Some(graphs), builds));
    }

    /// Graphs that are not there yet.
    pub fn builds(&self, builds: Vec<GraphBuild>) {
        self.write(|seen| seen.builds = builds);
    }

    /// How many of the loaded namespaces have a graph still, by a look that began after `since`; none if there was none yet.
    pub fn graphs_left(&self, report: &LoadReport, since: Option<Instant>) -> Option<u32> {
        self.read(|seen| {
            let graphs = seen.graphs.as_ref().filter(|graphs| since.is_none_or(|since| graphs.looked_at > since))?;
            let left = report.tables.iter().flat_map(|table| {
                let there = graphs.there.get(&(table.shard, table.collection.clone()));
                table.namespaces.iter().filter(move |namespace| there.is_some_and(|there| there.contains(*namespace)))
            });
            u32::try_from(left.count()).ok()
        })
    }

    fn counted(&self, begun: Instant, bytes: u64, tables: Vec<TableStats>) {
        self.write(|seen| (seen.bytes, seen.tables, seen.counted_at) = (bytes, tables, Some(begun)));
        self.counted.send_replace(Some(begun));
    }

    fn read<T>(&self, look: impl FnOnce(&Seen) -> T) -> T {
        look(&self.seen.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn write(&self, change: impl FnOnce(&mut Seen)) {
        change(&mut self.seen.write().unwrap_or_else(PoisonError::into_inner));
    }
}

/// Counts rows and bytes at each interval, soon after a new desired state, and when an import ended, until `stop`.
pub async fn count_always(
    worker: Arc<Worker>,
    mut current: watch::Receiver<Option<Arc<DesiredState>>>,
    mut stop: Stop,
) {
    let (mut counter, mut spare) = (Counter::default(), Spare::default());
    let mut loads = worker.loads.subscribe();
    let (mut counted_at, mut server_start) = (None, None);
    let mut was_cut_off = false;
    loop {
        let desired = current.borrow_and_update().clone();
        let (ended, begun) = {
            let loads = loads.borrow_and_update();
            (loads.ended_since(counted_at), Instant::now())
        };
        if let Some(desired) = desired
            && let Ok(started_at_us) = worker.server.ready()
        {
            // It may have been a standby meanwhile, and what it replayed is in none of its statistics.
            if server_start.replace(started_at_us) != Some(started_at_us) {
                counter = Counter::default();
            }
            match count_once(&worker, &desired, &mut counter, &mut spare, begun, &ended).await {
                Ok(()) => (counted_at, was_cut_off) = (Some(begun), false),
                Err(error) if error.is_gone() => {}
                // Once is nothing, as for a desired state.
                Err(error) if error.is_cut_off() && !was_cut_off => was_cut_off = true,
                Err(error) => {
                    tracing::warn!(error = chain(&error), "rows and bytes not counted, trying again later");
                }
            }
        }
        let next = tokio::time::sleep(worker.config.stats_interval());
        tokio::pin!(next);
        loop {
            tokio::select! {
                () = &mut next => break,
                changed = current.changed() => if changed.is_err() { return } else { break },
                _ = loads.changed() => if !loads.borrow().ended_since(counted_at).is_empty() {
                    let pause = COUNT_PAUSE.saturating_sub(begun.elapsed()).min(worker.config.stats_interval());
                    next.as_mut().reset(tokio::time::Instant::now() + pause);
                },
                () = stop.told() => return,
            }
        }
    }
}

async fn count_once(
    worker: &Worker,
    desired: &DesiredState,
    counter: &mut Counter,
    spare: &mut Spare,
    begun: Instant,
    ended: &[TableKey],
) -> Result<(), PgError> {
    let session = spare.take(worker, COUNT_STATEMENT_LIMIT).await?;
    // No order comes to a source while its target copies and builds, and that is when the log grows.
    for id in &desired.moves {
        worker.status.move_lags(*id, feed::lag_bytes(&session, *id).await?);
    }
    let bytes = Counter::database_bytes(&session).await?;
    // What a transaction changed reaches PostgreSQL's statistics a while after it: after an import nobody waits for that.
    let anew = ended.iter().filter_map(|(shard, collection)| {
        let Some(shard) = shard else { return Some((REFERENCE_SCHEMA.to_owned(), collection.to_string())) };
        let placed = desired.shards.iter().find(|placed| placed.shard == *shard)?;
        Some((shard_schema(placed.shard, placed.generation), collection.to_string()))
    });
    let schemas = schemas_of(desired);
    let sizes = counter.count(&session, &schemas, &anew.collect()).await?;
    let (unplaced, emptied) = (lost::unplaced(&session, desired).await?, lost::emptied(&session, desired).await?);
    spare.keep(session);
    worker.status.write(|seen| {
        (seen.uncounted_since, seen.unplaced, seen.emptied) = (counter.failing_since(), unplaced, emptied)
    });
    worker.status.counted(begun, bytes, by_shard(desired, sizes));
    Ok(())
}

fn by_shard(desired: &DesiredState, sizes: Vec<TableSize>) -> Vec<TableStats> {
    let mut shards: BTreeMap<String, Option<ShardId>> =
        desired.shards.iter().map(|s| (shard_schema(s.shard, s.generation), Some(s.shard))).collect();
    shards.insert(REFERENCE_SCHEMA.to_owned(), None);
    let mut tables = Vec::with_capacity(sizes.len());
    for size in sizes {
        let TableSize { schema, name, rows, bytes, vector_index_bytes, large_namespaces } = size;
        // A table that somebody made by hand may have a name that no collection can have.
        if let (Some(shard), Ok(collection)) = (shards.get(&schema), CollectionName::parse(&name)) {
            tables.push(TableStats {
                shard: *shard,
                collection,
                rows,
                bytes,
                vector_index_bytes,
                large_namespaces,
                // Known elsewhere, see `with_graphs`.
                graphs: Vec::new(),
                shard_graph: false,
                crowded: Vec::new(),
            });
        }
    }
    tables
}
