//! What every agent said last. Each coordinator asks each agent every second by itself, so that nothing a request needs
//! depends on another coordinator. Readers take the board of the last round; nobody waits for an agent.

use super::client::AgentClient;
use crate::freshness::Freshness;
use crate::internal_client::CallError;
use atoll_core::catalog::{Catalog, Group};
use atoll_core::failover::{Lately, serves};
use atoll_core::findings::CrowdedGraph;
use atoll_core::freshness::Position;
use atoll_core::members::is_too_old;
use atoll_core::reach::Reach;
use atoll_core::rebalance::ShardSize;
use atoll_core::routing::RoutingTable;
use atoll_proto::agent::{AgentStatus, LARGE_NAMESPACE_ROWS, TableStats};
use atoll_proto::group::{GroupRecord, Lag, MemberSeen, Phase};
use atoll_proto::moves::MoveSeen;
use atoll_proto::{CollectionName, GroupId, MoveId, Namespace, ShardId, WorkerId, chain};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, RwLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;

const ROUND_EVERY: Duration = Duration::from_secs(1);
const ANSWER_WITHIN: Duration = Duration::from_millis(900);

/// An answer may be lost, and a machine be busy, for a few rounds.
const LATELY: Duration = Duration::from_secs(5);

/// One late answer is no silence: the next is there by then.
const LATE_MAX: Duration = Duration::from_millis(2_500);

/// Rounds in a row after which an agent counts as heard, or as lost. By then this coordinator knows if another has noticed the same.
const STEADY_ROUNDS: u32 = 6;
/// A round that began longer ago tells nothing of who is heard now: this coordinator stood still.
const ROUND_OLD_AFTER: Duration = Duration::from_secs(3);

/// An agent that has not seen its server for so long does not know how it stands, in milliseconds.
const SEEN_MS_MAX: u64 = 2_500;

/// What one agent said last.
#[derive(Debug, Clone)]
pub struct AgentRecord {
    /// Its last answer; none yet if it never gave one.
    pub status: Option<Arc<AgentStatus>>,
    /// When it gave that answer.
    pub answered_at: Option<Instant>,
    /// Why it gave none in the last round; none if it did.
    pub error: Option<Arc<CallError>>,
    /// Whether the log has it that there is none.
    told: bool,
    /// Rounds in a row in which it answered, or did not, as in the last.
    rounds: u32,
}

impl AgentRecord {
    /// Whether its last answer still holds: it answered in the last round, or is late for once. Who can't be reached is gone at once.
    fn holds(&self) -> bool {
        let Some(error) = &self.error else { return true };
        let is_late = matches!(**error, CallError::Deadline { .. });
        is_late && self.answered_at.is_some_and(|at| at.elapsed() < LATE_MAX)
    }
}

/// The board; a clone is the same board. Asking stops when the last clone is dropped.
#[derive(Clone)]
pub struct AgentBoard {
    last: Arc<RwLock<Arc<Round>>>,
    /// When it began to ask.
    began: Instant,
    _asking: Arc<AbortOnDropHandle<()>>,
}

/// Everything known after a round.
#[derive(Debug, Default)]
struct Round {
    /// When its questions were asked; none before the first.
    asked_at: Option<Instant>,
    agents: BTreeMap<WorkerId, AgentRecord>,
    /// Tables of shards by the shard's primary; of reference collections (no shard) by the first group's, once it has told.
    tables: BTreeMap<(Option<ShardId>, CollectionName), TableStats>,
    /// Graphs of the same tables: put together once, not for every search.
    graphs: BTreeMap<(Option<ShardId>, CollectionName), Graphs>,
}

/// Namespaces with a graph of their own, with their rows, and whether there is a graph over the whole table.
type Graphs = (Vec<(Namespace, u64)>, bool);

const UNPOISONED: &str = "no holder of this lock panics: it is held for a swap or a clone only";

impl AgentBoard {
    /// Starts asking the workers of the view, as it changes. What they say of their positions goes to `freshness`.
    pub fn start(client: AgentClient, view: watch::Receiver<Arc<RoutingTable>>, freshness: Freshness) -> Self {
        let last = Arc::new(RwLock::new(Arc::new(Round::default())));
        let asking = tokio::spawn(keep_asking(client, view, last.clone(), freshness));
        Self { last, began: Instant::now(), _asking: Arc::new(AbortOnDropHandle::new(asking)) }
    }

    /// What a worker's agent said last; none before it was asked for the first time.
    pub fn record(&self, worker: WorkerId) -> Option<AgentRecord> {
        self.round().agents.get(&worker).cloned()
    }

    /// A worker's last status, however old.
    pub fn status(&self, worker: WorkerId) -> Option<Arc<AgentStatus>> {
        self.record(worker)?.status
    }

    /// Whether its agent answers, and not another at its address that was not let in; one late answer is nothing.
    pub fn answers(&self, worker: WorkerId) -> bool {
        let Some(record) = self.record(worker) else { return false };
        record.holds() && record.status.is_some_and(|status| status.worker == Some(worker))
    }

    /// Whose agents have answered for a while, and whose have not.
    pub fn reach(&self) -> Reach {
        let mut reach = Reach::default();
        let round = self.round();
        for (id, record) in
            round.agents.iter().filter(|(_, record)| round.is_recent() && record.rounds >= STEADY_ROUNDS)
        {
            if record.error.is_some() {
                reach.lost.insert(*id);
            } else if record.status.as_ref().is_some_and(|status| status.worker == Some(*id)) {
                reach.heard.insert(*id);
            }
        }
        reach
    }

    /// Whether agent and PostgreSQL answer.
    pub fn is_up(&self, worker: WorkerId) -> bool {
        self.answers(worker) && self.status(worker).is_some_and(|status| status.postgres_up)
    }

    /// Whether agent and PostgreSQL answered in one of the last rounds, and have not said otherwise since.
    pub fn was_up_lately(&self, worker: WorkerId) -> bool {
        let Some(AgentRecord { status: Some(status), answered_at: Some(at), .. }) = self.record(worker) else {
            return false;
        };
        status.worker == Some(worker) && status.postgres_up && at.elapsed() <= LATELY
    }

    /// How these members of a group stand, of those whose agents answer and had just seen their servers.
    pub fn lately<'a>(&self, members: impl IntoIterator<Item = &'a WorkerId>) -> Lately {
        let seen = |member: &WorkerId| {
            let record = self.record(*member).filter(AgentRecord::holds)?;
            let seen = record.status?.member.clone()?;
            (seen.report.age_ms < SEEN_MS_MAX).then_some((*member, seen))
        };
        members.into_iter().filter_map(seen).collect()
    }

    /// Whether a group has a primary that serves, as far as its agent says so.
    pub fn has_primary(&self, record: &GroupRecord) -> bool {
        let primary = record.primary.worker;
        let says_so = self.lately([&primary]).values().any(|seen| serves(record, &seen.report));
        record.phase == Phase::Steady && says_so && self.is_up(primary)
    }

    /// Whether a member of a group is up with the data that is counted on: a new agent in a lost one's place may not have been let in yet.
    pub fn is_up_in_sync(&self, record: &GroupRecord, member: WorkerId) -> bool {
        let seen = self.lately([&member]);
        self.is_up(member) && seen.values().any(|seen| record.voters.contains(&seen.report.disk))
    }

    /// How far the standbys of a primary lie behind, as far as its agent says so.
    pub fn lags(&self, primary: WorkerId) -> BTreeMap<WorkerId, Lag> {
        self.lately([&primary]).into_values().next().map(|seen| seen.lags).unwrap_or_default()
    }

    /// Whether what a standby of a primary shows is known to be older than that.
    pub fn is_too_old(&self, primary: WorkerId, standby: WorkerId, most: Duration) -> bool {
        let Some(AgentRecord { status: Some(status), answered_at: Some(at), error, .. }) = self.record(primary) else {
            return false;
        };
        // Of a server that hangs its agent goes on telling what it saw last.
        let is_recent = |seen: &&MemberSeen| at.elapsed() + Duration::from_millis(seen.report.age_ms) <= LATELY;
        // Who is silent may be dead: nothing is written there then, and standbys that had all go on answering.
        let ago = if error.is_some() { Duration::ZERO } else { at.elapsed() };
        is_too_old(standby, status.member.as_ref().filter(is_recent).map(|seen| (seen, ago)), most)
    }

    /// How long ago a worker's agent answered; none if it never did.
    pub fn heard_seconds_ago(&self, worker: WorkerId) -> Option<u64> {
        Some(self.record(worker)?.answered_at?.elapsed().as_secs())
    }

    /// For how long a worker's agent has not answered; since it began to be asked, if it never did.
    pub fn silent_seconds(&self, worker: WorkerId) -> u64 {
        self.heard_seconds_ago(worker).unwrap_or_else(|| self.began.elapsed().as_secs())
    }

    /// How long ago a worker's agent counted rows; none if it never did.
    pub fn counted_seconds_ago(&self, worker: WorkerId) -> Option<u64> {
        let record = self.record(worker)?;
        Some(record.status?.stats_age_seconds? + record.answered_at?.elapsed().as_secs())
    }

    /// Size of a collection's table in a shard, or of a reference collection (no shard).
    pub fn table(&self, shard: Option<ShardId>, collection: &CollectionName) -> Option<TableStats> {
        self.round().tables.get(&(shard, collection.clone())).cloned()
    }

    /// Rows and bytes of a collection's table in a shard, or of a reference collection (no shard).
    pub fn size(&self, shard: Option<ShardId>, collection: &CollectionName) -> Option<(u64, u64)> {
        self.round().tables.get(&(shard, collection.clone())).map(|table| (table.rows, table.bytes))
    }

    /// Bytes of one row of that table on average, without its copies in graphs.
    pub fn row_bytes(&self, shard: Option<ShardId>, collection: &CollectionName) -> Option<u64> {
        let round = self.round();
        let table = round.tables.get(&(shard, collection.clone()))?;
        Some(table.bytes.saturating_sub(table.vector_index_bytes) / table.rows.max(1))
    }

    /// What the agent of a group's primary said last of a move.
    pub fn move_seen(&self, catalog: &Catalog, group: GroupId, id: MoveId) -> Option<MoveSeen> {
        let status = self.status(catalog.groups.get(&group)?.primary)?;
        status.moves.iter().find(|seen| seen.id == id).cloned()
    }

    /// Rows and bytes of all tables of a shard; none before each was counted.
    pub fn shard_size(&self, catalog: &Catalog, shard: ShardId) -> Option<ShardSize> {
        ShardSize::of(catalog, |collection| self.size(Some(shard), collection))
    }

    /// Rows of a collection's table in a shard, or of a reference collection (no shard).
    pub fn rows(&self, shard: Option<ShardId>, collection: &CollectionName) -> Option<u64> {
        self.round().tables.get(&(shard, collection.clone())).map(|table| table.rows)
    }

    /// At least as many rows as these namespaces have together: of the large ones what was counted, of the small ones together no
    /// more than the large ones leave of the table.
    pub fn rows_of(
        &self,
        shard: Option<ShardId>,
        collection: &CollectionName,
        namespaces: &[Namespace],
    ) -> Option<u64> {
        let round = self.round();
        let table = round.tables.get(&(shard, collection.clone()))?;
        let asked: BTreeSet<&str> = namespaces.iter().map(Namespace::as_str).collect();
        let (mut rows, mut small, mut left) = (0, asked.len() as u64, table.rows);
        for large in table.large_namespaces.iter().filter(|large| large.rows >= LARGE_NAMESPACE_ROWS) {
            left = left.saturating_sub(large.rows);
            if small > 0 && asked.contains(large.namespace.as_str()) {
                rows += large.rows;
                small -= 1;
            }
        }
        Some(rows + left.min(small * LARGE_NAMESPACE_ROWS))
    }

    /// Namespaces of a table with a graph of their own that a search may walk, with their rows, and whether there is a graph over
    /// the whole table.
    pub fn graphs(&self, shard: Option<ShardId>, collection: &CollectionName) -> (Vec<(Namespace, u64)>, bool) {
        self.round().graphs.get(&(shard, collection.clone())).cloned().unwrap_or_default()
    }

    /// Graphs that agents withhold from searches, of the collections that there are.
    pub fn crowded_graphs(&self, view: &RoutingTable) -> Vec<CrowdedGraph> {
        let mut graphs = Vec::new();
        for table in self.round().tables.values().filter(|table| view.collection(&table.collection).is_some()) {
            graphs.extend(table.crowded.iter().map(|namespace| CrowdedGraph {
                collection: table.collection.to_string(),
                shard: table.shard.map(|shard| shard.0),
                namespace: namespace.clone(),
            }));
        }
        graphs
    }

    fn round(&self) -> Arc<Round> {
        self.last.read().expect(UNPOISONED).clone()
    }
}

async fn keep_asking(
    client: AgentClient,
    mut view: watch::Receiver<Arc<RoutingTable>>,
    last: Arc<RwLock<Arc<Round>>>,
    freshness: Freshness,
) {
    let mut rounds = interval(ROUND_EVERY);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        // The state machine holds the sender: without it there will be no new view, and the coordinator is going down.
        if view.has_changed().is_err() {
            return;
        }
        let current = view.borrow_and_update().clone();
        let before = last.read().expect(UNPOISONED).clone();
        let asked_at = Some(Instant::now());
        let agents = ask_all(&client, &current, &before).await;
        for (group, position) in positions(&agents, &current) {
            freshness.learn(group, position);
        }
        let round = Round { asked_at, ..Round::new(agents, &current, &before) };
        *last.write().expect(UNPOISONED) = Arc::new(round);
    }
}

async fn ask_all(client: &AgentClient, view: &RoutingTable, before: &Round) -> BTreeMap<WorkerId, AgentRecord> {
    let deadline = Instant::now() + ANSWER_WITHIN;
    let questions = view.catalog.workers.iter().map(async |(id, worker)| {
        let answer = client.status(&worker.agent_url, deadline).await;
        (*id, worker.name.to_string(), answer)
    });
    let mut answers: FuturesUnordered<_> = questions.collect();
    let mut agents = BTreeMap::new();
    while let Some((id, name, answer)) = answers.next().await {
        let known = before.agents.get(&id);
        let as_before = known.filter(|known| before.is_recent() && known.error.is_none() == answer.is_ok());
        let rounds = as_before.map_or(1, |known| known.rounds.saturating_add(1));
        let record = match answer {
            Ok(status) => {
                if known.is_some_and(|known| known.told) {
                    tracing::info!(worker = name, "the agent answers again");
                }
                AgentRecord {
                    status: Some(status.into()),
                    answered_at: Some(Instant::now()),
                    error: None,
                    told: false,
                    rounds,
                }
            }
            Err(error) => {
                let is_news = known.is_some_and(|known| is_news(known, &error));
                if known.is_none() {
                    // Started together with its agent, a coordinator is often the quicker one.
                    tracing::info!(worker = name, error = chain(&error), "the agent does not answer yet");
                } else if is_news {
                    tracing::warn!(worker = name, error = chain(&error), "the agent does not answer");
                }
                AgentRecord {
                    status: known.and_then(|known| known.status.clone()),
                    answered_at: known.and_then(|known| known.answered_at),
                    error: Some(error.into()),
                    told: is_news || known.is_none_or(|known| known.told),
                    rounds,
                }
            }
        };
        agents.insert(id, record);
    }
    agents
}

/// Whether it is worth a warning that an agent gave no answer. One answer may be late where a machine is busy; two in a row are not.
fn is_news(known: &AgentRecord, error: &CallError) -> bool {
    let is_late_once = known.error.is_none() && matches!(error, CallError::Deadline { .. });
    !known.told && !is_late_once
}

/// What primaries said in this round of their positions. They are of the generation that was known before they were asked.
fn positions(agents: &BTreeMap<WorkerId, AgentRecord>, view: &RoutingTable) -> Vec<(GroupId, Position)> {
    let position = |(id, group): (&GroupId, &Group)| {
        let record = agents.get(&group.primary).filter(|record| record.error.is_none())?;
        let lsn = record.status.as_ref()?.settled?;
        Some((*id, Position { generation: group.generation, lsn }))
    };
    view.catalog.groups.iter().filter_map(position).collect()
}

impl Round {
    fn is_recent(&self) -> bool {
        self.asked_at.is_some_and(|at| at.elapsed() < ROUND_OLD_AFTER)
    }

    fn new(agents: BTreeMap<WorkerId, AgentRecord>, view: &RoutingTable, before: &Self) -> Self {
        let mut round = Self { agents, ..Self::default() };
        for group in view.catalog.groups.values() {
            let Some(status) = round.agents.get(&group.primary).and_then(|record| record.status.clone()) else {
                continue;
            };
            for table in &status.tables {
                // Tables of a shard that has moved away, or has not arrived, would be counted twice.
                let owned = table
                    .shard
                    .is_none_or(|shard| view.shard(shard).is_some_and(|route| route.primary.worker == group.primary));
                if owned {
                    // Of the copies of a reference collection the first group's is read.
                    let key = (table.shard, table.collection.clone());
                    round.tables.entry(key).or_insert_with(|| table.clone());
                }
            }
        }
        // A shard that has just moved has the rows and graphs that it had, also before its new owner has counted them.
        for (key @ (shard, collection), table) in &before.tables {
            let is_there =
                shard.is_none_or(|shard| view.shard(shard).is_some()) && view.collection(collection).is_some();
            if is_there && !round.tables.contains_key(key) {
                round.tables.insert(key.clone(), table.clone());
            }
        }
        round.graphs = round.tables.iter().map(|(key, table)| (key.clone(), graphs(table))).collect();
        round
    }
}

fn graphs(table: &TableStats) -> Graphs {
    let rows = |namespace: &str| {
        let large = table.large_namespaces.iter().find(|large| large.namespace == namespace);
        large.map_or(LARGE_NAMESPACE_ROWS, |large| large.rows)
    };
    let graphs = table.graphs.iter().filter_map(|name| Some((Namespace::parse(name).ok()?, rows(name))));
    (graphs.collect(), table.shard_graph)
}

#[cfg(test)]
#[path = "board_tests.rs"]
mod tests;
