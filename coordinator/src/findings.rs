//! What this coordinator knows that is wrong or unwise: gathered here, judged by [`atoll_core::findings`].

use crate::agents::{AgentBoard, AgentClient};
use crate::credentials::Credentials;
use crate::raft::CatalogNode;
use crate::search::Recall;
use crate::shared_cache::SharedCache;
use crate::targets::Target;
use atoll_core::access::{Grant, Touched};
use atoll_core::catalog::{Catalog, Group};
use atoll_core::findings::{
    Known, KnownCopy, KnownCut, KnownGroup, KnownMember, KnownMove, KnownWorker, MissingGraph, MoveLook, Standstills,
    findings,
};
use atoll_core::reach::{Silence, cuts, silence};
use atoll_core::routing::{RoutingTable, ShardRoute};
use atoll_proto::agent::{GRAPH_FROM_ROWS, GRAPHS_MAX, NamespaceRows, TableStats};
use atoll_proto::build::{BuildState, GraphBuild};
use atoll_proto::finding::Finding;
use atoll_proto::issue::ServerIssue;
use atoll_proto::{CollectionId, CollectionName, CoordinatorId, GroupId, IndexScope, WorkerId};
use futures::future::join_all;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::watch;
use tokio::time::{Instant, interval};
use tokio_util::task::AbortOnDropHandle;

/// How often is looked which graphs are missing, which copies are behind, and which moves stand still.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// An agent that is slower than this is judged by its last status.
const AGENT_CHECK_TIMEOUT: Duration = Duration::from_millis(1_500);

const UNPOISONED: &str = "no holder of this lock panics: it is held for a look or a swap only";

/// Says what is wrong. A clone is the same; looking ends with the last one.
#[derive(Clone)]
pub struct Findings {
    node: CatalogNode,
    board: AgentBoard,
    recall: Arc<Recall>,
    credentials: Credentials,
    shared_cache: Option<SharedCache>,
    lacking: Arc<Mutex<Lacking>>,
    _watching: Arc<AbortOnDropHandle<()>>,
}

/// What is wrong only if it lasts.
#[derive(Debug, Clone, Default)]
struct Lacking {
    graphs: Missing,
    /// Copies of reference collections that are behind, and since when this coordinator saw that.
    copies: BTreeMap<(CollectionId, GroupId), Instant>,
    standstills: Standstills,
}

/// Large namespaces that lack the graph that they should have.
type Missing = BTreeMap<(CollectionName, String), Lack>;

#[derive(Debug, Clone, Copy)]
struct Lack {
    rows: u64,
    /// Since when this coordinator saw that.
    since: Instant,
    /// Whether a build has failed since then.
    has_failed: bool,
}

/// What becomes of a graph that is not there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outlook {
    /// It comes by itself: nothing is wrong, however long the import or the build takes.
    Comes,
    /// The last build failed, and there will be another.
    Failed,
    /// Its build waits for somebody, or nobody has heard of one.
    Stuck,
}

impl Findings {
    /// Starts looking.
    pub(crate) fn start(
        node: CatalogNode,
        board: AgentBoard,
        recall: Arc<Recall>,
        credentials: Credentials,
        shared_cache: Option<SharedCache>,
    ) -> Self {
        let lacking = Arc::default();
        let watching = watch_data(node.watch(), board.clone(), Arc::clone(&lacking));
        let _watching = Arc::new(AbortOnDropHandle::new(tokio::spawn(watching)));
        Self { node, board, recall, credentials, shared_cache, lacking, _watching }
    }

    /// Returns all findings, the most severe first. Agents check their schemas first, so that the
    /// result covers a change made a moment ago. `unreached` is described in [`Known`].
    pub async fn list(&self, unreached: Vec<(String, String)>) -> Vec<Finding> {
        let mut fresh = self.fresh_issues().await;
        let mut known = Known { unreached, ..self.known() };
        for worker in &mut known.workers {
            if let Some(issues) = fresh.remove(&worker.name) {
                worker.issues = issues;
            }
        }
        findings(&known)
    }

    /// Queries every responsive agent for its server's problems, by worker name.
    async fn fresh_issues(&self) -> BTreeMap<String, Vec<ServerIssue>> {
        let (view, client) = (self.node.view(), AgentClient::new(self.node.client().clone()));
        let deadline = Instant::now() + AGENT_CHECK_TIMEOUT;
        let workers = view.catalog.workers.iter().filter(|(id, _)| self.board.is_up(**id));
        let requests = workers.map(async |(_, worker)| {
            Some((worker.name.to_string(), client.issues(&worker.agent_url, deadline).await.ok()?))
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Workers that other coordinators hear, and this one does not.
    pub fn out_of_reach(&self) -> BTreeSet<WorkerId> {
        // Load balancers ask all the time, and nearly always none is lost.
        if self.board.reach().lost.is_empty() {
            return BTreeSet::new();
        }
        self.cuts().remove(&self.node.id()).unwrap_or_default()
    }

    /// Why the catalog's leader can't order this worker about, if that is known.
    pub fn silence(&self, worker: WorkerId) -> Option<Silence> {
        // Nothing is known against one that has not been asked yet.
        let is_up = self.board.is_up(worker) || self.board.record(worker).is_none();
        silence(worker, is_up, self.node.id(), self.node.cluster_info().leader, &self.cuts())
    }

    fn cuts(&self) -> BTreeMap<CoordinatorId, BTreeSet<WorkerId>> {
        let mut reaches = self.node.reach_of_others();
        reaches.insert(self.node.id(), self.board.reach());
        cuts(&reaches)
    }

    /// What [`findings`] judges, as it is now.
    pub fn known(&self) -> Known {
        let view = self.node.view();
        let cluster = self.node.cluster_info();
        let catalog = &view.catalog;
        let down = cluster.coordinators.iter().filter(|coordinator| !coordinator.up);
        let cuts = self.cuts();
        let out_of_reach = cuts.get(&self.node.id()).cloned().unwrap_or_default();
        let cuts = cuts.into_iter().map(|(id, workers)| KnownCut {
            coordinator: id.0,
            is_this: id == self.node.id(),
            leads: cluster.leader == Some(id),
            workers: workers.iter().filter_map(|id| Some(catalog.workers.get(id)?.name.to_string())).collect(),
            lacks_a_primary: catalog.groups.values().any(|group| workers.contains(&group.primary)),
        });
        let workers = catalog.workers.iter().map(|(id, worker)| {
            let status = self.board.status(*id);
            let facts = status.as_ref().and_then(|status| status.facts.as_ref()).unwrap_or(&worker.facts);
            let group = &catalog.groups[&worker.group];
            let is_standby = group.primary != *id;
            // Its agent may not have heard of a shard that has just come.
            let is_placed = |schema: &str| {
                view.shards().iter().any(|route| route.group == worker.group && *route.schema == *schema)
            };
            let of_primary = || status.iter().filter(|_| !is_standby);
            let unplaced = of_primary().flat_map(|status| &status.unplaced);
            KnownWorker {
                unplaced: unplaced.filter(|schema| !is_placed(schema)).cloned().collect(),
                emptied: of_primary().flat_map(|status| status.emptied.clone()).collect(),
                name: worker.name.to_string(),
                group: group.name.to_string(),
                is_standby,
                up: self.board.is_up(*id),
                pgvector: facts.pgvector.clone(),
                refusal: status.as_ref().and_then(|status| match is_standby {
                    true => status.standby_refusal.clone(),
                    false => status.apply_error.clone(),
                }),
                issues: status.as_ref().map(|status| status.issues.clone()).unwrap_or_default(),
                // What a standby tells of these is from when it was none.
                move_facts: status.as_ref().and_then(|status| status.move_facts).filter(|_| !is_standby),
                disk: status.as_ref().and_then(|status| status.disk),
                statistics_age_seconds: status.and_then(|status| status.stats_age_seconds).filter(|_| !is_standby),
            }
        });
        let Lacking { graphs, copies, standstills } = self.lacking.lock().expect(UNPOISONED).clone();
        let graphs_missing = graphs.into_iter().map(|((collection, namespace), lack)| MissingGraph {
            collection: collection.to_string(),
            namespace,
            rows: lack.rows,
            seconds: lack.since.elapsed().as_secs(),
        });
        let copies_behind = copies.into_iter().filter_map(|((collection, group), since)| {
            let collection = catalog.collections.get(&collection)?.name.to_string();
            Some(KnownCopy { collection, group: catalog.group_name(group), seconds: since.elapsed().as_secs() })
        });
        let open = catalog.moves.iter().filter(|(_, job)| job.is_open());
        let moves = open.map(|(id, job)| KnownMove {
            id: id.0,
            shard: job.shard.0,
            attempts: job.attempts,
            standstill: standstills.of(*id),
            is_over: job.phase.is_over(),
        });
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let ends = self.credentials.ends().into_iter();
        let certificates = ends.filter_map(|(setting, at)| Some((setting, at?.saturating_sub(now).as_secs())));
        let rows = |route: &ShardRoute| Some((route.shard.0, self.board.shard_size(catalog, route.shard)?.rows));
        Known {
            has_leader: cluster.leader.is_some(),
            // Without a catalog there is a group to wait for at least.
            groups: (catalog.full_groups().count() as u32, cluster.initial_groups.max(1)),
            placed: (view.shards().len() as u32, cluster.shard_count),
            coordinators_down: down.map(|coordinator| (coordinator.id.0, coordinator.http.clone())).collect(),
            cuts: cuts.collect(),
            workers: workers.collect(),
            // It takes a try.
            unreached: Vec::new(),
            replicated: catalog
                .groups
                .values()
                .filter_map(|group| self.replicated(catalog, group, &out_of_reach))
                .collect(),
            unsettled: catalog
                .unsettled()
                .map(|(_, collection)| (collection.name.to_string(), collection.state))
                .collect(),
            graphs_missing: graphs_missing.collect(),
            graphs_crowded: self.board.crowded_graphs(&view),
            promises_broken: self.recall.broken_promises(&view),
            copies_behind: copies_behind.collect(),
            moves: moves.collect(),
            certificates: certificates.collect(),
            shared_cache_failure: self.shared_cache.as_ref().and_then(SharedCache::failure),
            shard_rows: view.shards().iter().filter_map(rows).collect(),
        }
    }

    /// What is known of a group that has standbys; none of another one.
    fn replicated(&self, catalog: &Catalog, group: &Group, out_of_reach: &BTreeSet<WorkerId>) -> Option<KnownGroup> {
        let record = group.record.as_ref()?;
        let primary = record.primary.worker;
        let streaming = self.board.lately([&primary]).remove(&primary).map(|seen| seen.report.streaming);
        let streaming: BTreeSet<WorkerId> = streaming.into_iter().flatten().map(|disk| disk.worker).collect();
        let member = |id: &WorkerId| {
            let in_sync = group.in_sync.contains(id);
            let up = if in_sync { self.board.is_up_in_sync(record, *id) } else { self.board.is_up(*id) };
            let up = up || out_of_reach.contains(id);
            let member = self.board.status(*id).and_then(|status| status.member.clone());
            let restored = member.is_some_and(|member| member.report.restored);
            let streams = *id == primary || streaming.contains(id);
            KnownMember { name: catalog.workers[id].name.to_string(), in_sync, up, streams, restored }
        };
        let id = catalog.primary(group).group;
        Some(KnownGroup {
            name: group.name.to_string(),
            has_primary: self.board.has_primary(record),
            copies: record.copies,
            replicas: catalog.cluster.as_ref().map_or(0, |cluster| cluster.replicas),
            owns_shards: catalog.placements.values().any(|placement| placement.group == id),
            members: group.members.iter().map(member).collect(),
        })
    }
}

async fn watch_data(views: watch::Receiver<Arc<RoutingTable>>, board: AgentBoard, lacking: Arc<Mutex<Lacking>>) {
    let mut looks = interval(LOOK_EVERY);
    loop {
        looks.tick().await;
        let view = views.borrow().clone();
        let (absent, behind) = (absent_graphs(&view, &board), view.catalog.copies_behind());
        let (moves, now) = (moves_under_way(&view.catalog, &board), Instant::now());
        let mut lacking = lacking.lock().expect(UNPOISONED);
        lacking.graphs = still_missing(&lacking.graphs, absent, now);
        let copies = behind.into_iter().map(|copy| (copy, lacking.copies.get(&copy).copied().unwrap_or(now)));
        lacking.copies = copies.collect();
        lacking.standstills = lacking.standstills.after(LOOK_EVERY.as_secs(), moves);
    }
}

/// Those that have neither switched nor turned round.
fn moves_under_way(catalog: &Catalog, board: &AgentBoard) -> Vec<MoveLook> {
    let under_way = catalog.moves.iter().filter(|(_, job)| job.phase.may_be_cancelled());
    let looks = under_way.map(|(id, job)| {
        let [source, target] = [job.from, job.to].map(|group| board.move_seen(catalog, group, *id));
        MoveLook { id: *id, phase: job.phase, changed_at: job.changed_at, source, target }
    });
    looks.collect()
}

/// What is missing now, by what was at the last look. A graph that comes is not, unless builds of it have failed: those are tried anew time
/// after time.
fn still_missing(before: &Missing, absent: Vec<((CollectionName, String), u64, Outlook)>, now: Instant) -> Missing {
    let mut missing = Missing::new();
    for (name, rows, outlook) in absent {
        let known = before.get(&name);
        let has_failed = outlook == Outlook::Failed || known.is_some_and(|known| known.has_failed);
        if has_failed || outlook == Outlook::Stuck {
            let since = known.map_or(now, |known| known.since);
            missing.insert(name, Lack { rows, since, has_failed });
        }
    }
    missing
}

/// Large namespaces that have no graph of their own although their collection wants that and their table has room for it: the
/// largest of them, with their rows, and what becomes of it.
fn absent_graphs(view: &Arc<RoutingTable>, board: &AgentBoard) -> Vec<((CollectionName, String), u64, Outlook)> {
    let mut absent = Vec::new();
    for name in view.catalog.collections.values().map(|collection| &collection.name) {
        let Some(collection) = view.collection(name) else { continue };
        let settings = &collection.settings;
        if settings.dimensions.is_none() || settings.index.scope == IndexScope::Shard {
            continue;
        }
        let (collection, grant) = (collection.clone(), Grant::everything());
        let target = Target { view: view.clone(), name: name.clone(), collection, grant };
        for route in target.routes(Touched::All).unwrap_or_default() {
            let Some(table) = board.table(target.table_of(route), name) else { continue };
            let status = board.status(route.primary.worker);
            let builds = status.as_deref().map_or(&[][..], |status| status.builds.as_slice());
            for large in without_graph(&table) {
                let outlook = outlook(&table, &large, builds);
                absent.push(((name.clone(), large.namespace), large.rows, outlook));
            }
        }
    }
    absent
}

/// Of one table: a namespace beyond the most graphs that a table has is no cause for alarm, for nothing is about to change it.
fn without_graph(table: &TableStats) -> Vec<NamespaceRows> {
    let graphs: BTreeSet<&String> = table.graphs.iter().chain(table.crowded_namespaces()).collect();
    let large = table.large_namespaces.iter().filter(|large| large.rows >= GRAPH_FROM_ROWS);
    let mut without: Vec<NamespaceRows> = large.filter(|large| !graphs.contains(&large.namespace)).cloned().collect();
    without.sort_by_key(|large| Reverse(large.rows));
    without.truncate(GRAPHS_MAX.saturating_sub(graphs.len()));
    without
}

fn outlook(table: &TableStats, large: &NamespaceRows, builds: &[GraphBuild]) -> Outlook {
    let place = (table.shard, &table.collection, &large.namespace);
    let build = builds.iter().find(|build| (build.shard, &build.collection, &build.namespace) == place);
    match build.map(|build| (build.state, &build.waits_for)) {
        Some((BuildState::Loading | BuildState::Growing | BuildState::Waiting, _) | (BuildState::Building, None)) => {
            Outlook::Comes
        }
        Some((BuildState::Failed, _)) => Outlook::Failed,
        Some((BuildState::Building, Some(_))) | None => Outlook::Stuck,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::build::WaitsFor;

    fn rows(n: u64) -> NamespaceRows {
        NamespaceRows { namespace: format!("n{n}"), rows: GRAPH_FROM_ROWS + n }
    }

    /// A table with a hundred large namespaces and a small one, and so many graphs.
    fn table(graphs: usize) -> TableStats {
        let small = NamespaceRows { namespace: "s".to_owned(), rows: 999 };
        TableStats {
            shard: None,
            collection: "c".parse().unwrap(),
            rows: 0,
            bytes: 0,
            vector_index_bytes: 0,
            large_namespaces: (0..100).map(rows).chain([small]).collect(),
            graphs: (0..graphs as u64).map(|n| rows(n).namespace).collect(),
            shard_graph: false,
            crowded: Vec::new(),
        }
    }

    #[test]
    fn what_a_table_has_no_room_for_is_not_missing() {
        assert_eq!(without_graph(&table(GRAPHS_MAX - 2)), [rows(99), rows(98)]);
    }

    #[test]
    fn a_crowded_graph_is_there_and_takes_its_room() {
        let table = TableStats { crowded: vec![None, Some(rows(99).namespace)], ..table(GRAPHS_MAX - 2) };
        assert_eq!(without_graph(&table), [rows(98)]);
    }

    #[test]
    fn a_graph_is_on_its_way_unless_its_build_fails_or_waits_for_somebody() {
        let (table, large) = (table(0), rows(7));
        let build = |state, waits_for| GraphBuild {
            shard: table.shard,
            collection: table.collection.clone(),
            namespace: large.namespace.clone(),
            rows: large.rows,
            state,
            phase: None,
            progress: None,
            seconds: None,
            waits_for,
        };
        let outlook_of = |state, waits_for| outlook(&table, &large, &[build(state, waits_for)]);
        for state in [BuildState::Loading, BuildState::Growing, BuildState::Waiting, BuildState::Building] {
            assert_eq!(outlook_of(state, None), Outlook::Comes, "{state:?}");
        }
        let dump = WaitsFor { pid: 1, seconds: None, application: "pg_dump".to_owned() };
        assert_eq!(outlook_of(BuildState::Building, Some(dump)), Outlook::Stuck);
        assert_eq!(outlook_of(BuildState::Failed, None), Outlook::Failed);
        let of_another = [build(BuildState::Building, None)];
        assert_eq!(outlook(&table, &rows(8), &of_another), Outlook::Stuck);
    }

    #[test]
    fn a_graph_whose_builds_fail_is_missing_while_the_next_one_runs() {
        let name = ("c".parse::<CollectionName>().unwrap(), "n".to_owned());
        let began = Instant::now();
        let mut missing = Missing::new();
        // For how many minutes it has been missing, at a look each minute.
        let mut minutes = Vec::new();
        for (minute, outlook) in (0..).zip([Outlook::Stuck, Outlook::Comes, Outlook::Failed, Outlook::Comes]) {
            let now = began + Duration::from_secs(minute * 60);
            missing = still_missing(&missing, vec![(name.clone(), 5_000, outlook)], now);
            minutes.push(missing.get(&name).map(|lack| (now - lack.since).as_secs() / 60));
        }
        assert_eq!(minutes, [Some(0), None, Some(0), Some(1)]);
        assert!(still_missing(&missing, Vec::new(), began).is_empty(), "it is there");
    }
}
