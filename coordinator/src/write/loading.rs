//! One import's word to the agents: [`atoll_proto::load`] is the protocol, [`atoll_core::loads`] decides which namespaces it is about.
//!
//! The import itself never depends on it: an agent that does not answer makes it slow, and nothing else. Only a table's next
//! batches wait after a load began there: the drop of the graph waits for batches under way, and row by row these take seconds.
//! Others that began meanwhile would make it wait for them in turn.

use crate::agents::{AgentBoard, AgentClient};
use crate::targets::{Target, Views};
use crate::workers::write::WriteRow;
use atoll_core::loads::{Loads, Stored, Table};
use atoll_core::routing::RoutingTable;
use atoll_proto::build::WHOLE_TABLE;
use atoll_proto::load::{DROP_PATIENCE, LoadHeard, LoadReport, LoadedTable, RENEW_EVERY};
use atoll_proto::{CollectionName, Namespace, WorkerId, chain};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

/// Beyond an agent's own patience: for the way there and back.
const ANSWER_WITHIN: Duration = Duration::from_secs(1).saturating_add(DROP_PATIENCE);

/// The agents, as imports need them.
#[derive(Clone)]
pub struct LoadAgents {
    client: AgentClient,
    pub(super) board: AgentBoard,
}

impl LoadAgents {
    /// Tells through `client`; knows from `board` how large namespaces are.
    pub fn new(client: AgentClient, board: AgentBoard) -> Self {
        Self { client, board }
    }
}

/// Longest that a table's batches wait for its graphs to go. Something else keeps them then, such as an export.
const HOLD: Duration = Duration::from_secs(30);

/// An import, as far as agents hear of it. When it is dropped they hear that it has ended.
pub(super) struct Loading {
    shared: Arc<Shared>,
    board: AgentBoard,
    /// Whether the collection has a graph over each shard.
    has_shard_graph: bool,
    /// Counts what there is to tell; its end is the import's.
    news: watch::Sender<u64>,
    telling: JoinHandle<()>,
}

struct Shared {
    collection: CollectionName,
    loads: Mutex<Loads>,
    held: watch::Sender<Held>,
}

/// Tables whose batches wait for graphs to go.
#[derive(Debug, Default)]
struct Held {
    /// Those where a load began, and when, whose graphs may be there still.
    since: BTreeMap<Table, Instant>,
    /// Those where waiting was in vain. What kept the graphs then keeps them longer: these wait no more.
    in_vain: BTreeSet<Table>,
}

impl Held {
    /// A load began in the table.
    fn begin(&mut self, table: Table, now: Instant) {
        if !self.in_vain.contains(&table) {
            self.since.insert(table, now);
        }
    }

    /// Agents that were told of what had begun by `told_at` have graphs to drop yet in the tables of `waiting`.
    fn heard(&mut self, told_at: Instant, waiting: &BTreeSet<Table>, now: Instant) {
        let in_vain = &mut self.in_vain;
        self.since.retain(|table, begun| {
            let is_late = waiting.contains(table) && now >= *begun + HOLD;
            if is_late {
                in_vain.insert(*table);
            }
            *begun > told_at || (waiting.contains(table) && !is_late)
        });
    }
}

impl Loading {
    /// Begins; none for a collection whose namespaces have no graphs.
    pub(super) fn begin(agents: &LoadAgents, views: &Views, target: &Target) -> Option<Self> {
        let settings = &target.collection.settings;
        settings.dimensions?;
        let (collection, loads) = (target.name.clone(), Mutex::default());
        let shared = Arc::new(Shared { collection, loads, held: watch::Sender::default() });
        let (news, told) = watch::channel(0);
        let telling = tokio::spawn(keep_telling(agents.clone(), views.clone(), shared.clone(), told));
        let has_shard_graph = settings.index.scope.has_shard_graph();
        Some(Self { shared, board: agents.board.clone(), has_shard_graph, news, telling })
    }

    /// Ends, and waits until the agents have heard of it: who asks for the graphs afterwards is told of those that are to be built.
    pub(super) async fn end(self) {
        let Self { news, telling, .. } = self;
        drop(news);
        // One that does not answer finds out by itself.
        let _ = timeout(ANSWER_WITHIN, telling).await;
    }

    /// Waits, if a load began in the table and its graphs are on their way out.
    pub(super) async fn may_go_on(&self, table: Table) {
        let mut held = self.shared.held.subscribe();
        // In vain is as good: then the rows are inserted one by one.
        let _ = timeout(HOLD + ANSWER_WITHIN, held.wait_for(|held| !held.since.contains_key(&table))).await;
    }

    /// A batch was committed, and so many of its rows changed what was stored.
    pub(super) fn committed(&self, table: Table, rows: &[WriteRow], changed: u64) {
        let collection = &self.shared.collection;
        let (graphs, has_graph) = self.board.graphs(table, collection);
        let of_namespace = |name: &str| {
            if name == WHOLE_TABLE {
                let rows = self.board.rows(table, collection).filter(|_| self.has_shard_graph)?;
                return Some(Stored { rows, has_graph });
            }
            let rows = self.board.rows_of(table, collection, &[Namespace::parse(name).ok()?])?;
            Some(Stored { rows, has_graph: graphs.iter().any(|(namespace, _)| namespace.as_str() == name) })
        };
        let namespaces = rows.iter().map(|row| row.namespace.as_str());
        let mut loads = self.shared.loads.lock().unwrap_or_else(PoisonError::into_inner);
        if loads.committed(table, namespaces, changed, of_namespace) {
            self.shared.held.send_modify(|held| held.begin(table, Instant::now()));
            self.news.send_modify(|news| *news += 1);
        }
    }
}

/// Tells every agent concerned, again and again, until the import ends.
async fn keep_telling(agents: LoadAgents, views: Views, shared: Arc<Shared>, mut news: watch::Receiver<u64>) {
    let import = format!("{:032x}", rand::random::<u128>());
    loop {
        // An agent takes its time to answer as long as graphs are there: then it is asked again at once.
        let pause = if shared.held.borrow().since.is_empty() { RENEW_EVERY } else { Duration::ZERO };
        let ended = timeout(pause, news.changed()).await.is_ok_and(|changed| changed.is_err());
        let told_at = Instant::now();
        let told = shared.by_agent(&views, &agents.board, ended).into_iter().map(async |(agent_url, tables)| {
            let told: Vec<Table> = tables.iter().map(|table| table.shard).collect();
            let report = LoadReport { import: import.clone(), ended, tables };
            (told, tell(&agents.client, agent_url, report).await)
        });
        let answers = join_all(told).await;
        let waiting = answers.into_iter().filter(|(_, graphs_left)| *graphs_left > 0).flat_map(|(told, _)| told);
        let waiting: BTreeSet<Table> = waiting.collect();
        shared.held.send_modify(|held| held.heard(told_at, &waiting, Instant::now()));
        if ended {
            return;
        }
    }
}

/// Graphs that are still there; none if the agent does not hear of the load, for then there is nothing to wait for.
async fn tell(client: &AgentClient, agent_url: String, report: LoadReport) -> u32 {
    match client.put_load(&agent_url, &report, Instant::now() + ANSWER_WITHIN).await {
        Ok(LoadHeard { graphs_left }) => graphs_left,
        Err(error) => {
            let error = chain(&error);
            tracing::debug!(agent_url, error, "the agent does not hear of the load");
            0
        }
    }
}

impl Shared {
    /// What each agent is to hear, by its base URL.
    fn by_agent(&self, views: &Views, board: &AgentBoard, ended: bool) -> Vec<(String, Vec<LoadedTable>)> {
        let view = views.borrow().clone();
        let loads = self.loads.lock().unwrap_or_else(PoisonError::into_inner);
        let mut by_worker: BTreeMap<_, BTreeSet<Table>> = BTreeMap::new();
        for table in loads.tables() {
            for primary in primaries(&view, table, |worker| board.is_up(worker)) {
                by_worker.entry(primary).or_default().insert(table);
            }
        }
        let told = by_worker.into_iter().filter_map(|(worker, tables)| {
            let tables = match ended {
                true => loads.ended(&self.collection, &tables),
                false => loads.loading(&self.collection, &tables),
            };
            let worker = view.catalog.workers.get(&worker)?;
            (!tables.is_empty()).then(|| (worker.agent_url.clone(), tables))
        });
        told.collect()
    }
}

/// Who writes to a table: the primary of its shard, or that of every group which is up. Rows go past a copy that is away, and so its agent is not
/// waited for, nor has it anything to count.
fn primaries(view: &RoutingTable, table: Table, is_up: impl Fn(WorkerId) -> bool) -> Vec<WorkerId> {
    match table {
        Some(shard) => view.shard(shard).map(|route| route.primary.worker).into_iter().collect(),
        None => view.catalog.groups.values().map(|group| group.primary).filter(|primary| is_up(*primary)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_core::catalog::testing;
    use atoll_proto::ShardId;

    #[test]
    fn of_a_reference_collection_every_copy_that_is_up_is_told() {
        let view = RoutingTable::new(Arc::new(testing::two_groups(&["w1", "w2"])), None);
        let all: Vec<WorkerId> = view.catalog.workers.keys().copied().collect();
        assert_eq!(primaries(&view, None, |_| true), all);
        assert_eq!(primaries(&view, None, |worker| worker != all[1]), all[..1]);
        assert_eq!(primaries(&view, Some(ShardId(0)), |_| false).len(), 1, "nobody else could take a shard's rows");
    }

    #[test]
    fn a_table_is_held_until_its_graphs_are_gone_or_once_in_vain() {
        let (begun, table, mut held) = (Instant::now(), Some(ShardId(3)), Held::default());
        let (second, waiting, none) = (Duration::from_secs(1), BTreeSet::from([table]), BTreeSet::new());
        held.begin(table, begun);
        held.heard(begun - second, &none, begun);
        assert!(held.since.contains_key(&table), "nobody was told yet");
        held.heard(begun + second, &waiting, begun + second);
        assert!(held.since.contains_key(&table));
        held.heard(begun + second, &none, begun + second);
        assert!(held.since.is_empty(), "they are gone");

        held.begin(table, begun);
        held.heard(begun, &waiting, begun + HOLD);
        assert!(held.since.is_empty());
        held.begin(table, begun + HOLD);
        assert!(held.since.is_empty(), "another load of the same import does not wait again");
        held.begin(Some(ShardId(4)), begun + HOLD);
        assert!(held.since.contains_key(&Some(ShardId(4))));
    }
}
