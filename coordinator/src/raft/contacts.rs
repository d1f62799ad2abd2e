//! Which of the other coordinators answer: each asks each, every second. For people to see; nothing is decided by it but whether a coordinator
//! may come back, go, or begin to vote, and who is cut off from workers.

use super::node::CatalogNode;
use crate::internal_client::{CallError, InternalClient};
use atoll_core::reach::Reach;
use atoll_core::routing::RoutingTable;
use atoll_proto::CoordinatorId;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout_at};

/// Path on the internal listener: `GET` gives [`Alive`].
pub const HEALTH_PATH: &str = "/internal/healthz";

const ROUND_EVERY: Duration = Duration::from_secs(1);
const ANSWER_WITHIN: Duration = Duration::from_millis(900);
/// Until one is asked again that gave no answer.
const AGAIN_AFTER: Duration = Duration::from_millis(500);

/// A coordinator says that it is there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alive {
    /// Its cluster.
    pub cluster_id: String,
    /// Its id.
    pub id: CoordinatorId,
    /// Raft's term.
    #[serde(default)]
    pub term: u64,
    /// If it leads: the last log entry that each coordinator has confirmed to it, 0 for none. Else empty.
    #[serde(default)]
    pub confirmed: BTreeMap<CoordinatorId, u64>,
    /// Which workers it hears. Raft knows nothing of that: who answers adds it.
    #[serde(default)]
    pub reach: Reach,
}

impl Alive {
    /// Of one that has no more to say than who it is.
    pub(super) fn bare(cluster_id: &str, id: CoordinatorId) -> Self {
        Self { cluster_id: cluster_id.to_owned(), id, term: 0, confirmed: BTreeMap::new(), reach: Reach::default() }
    }
}

impl CatalogNode {
    /// What this coordinator answers to the others.
    pub fn alive(&self) -> Alive {
        let metrics = self.metrics();
        let mut confirmed = BTreeMap::new();
        if let Some(replicated) = metrics.replication.filter(|_| self.is_leader()) {
            // One that joins is in the catalog first.
            confirmed.extend(self.view().catalog.coordinators.keys().map(|id| (*id, 0)));
            let members = replicated.into_iter();
            confirmed.extend(members.map(|(id, last)| (CoordinatorId(id), last.map_or(0, |last| last.index))));
        }
        Alive { term: metrics.current_term, confirmed, ..Alive::bare(self.cluster_id(), self.id()) }
    }

    /// Which workers the others hear, of those that answered a moment ago.
    pub fn reach_of_others(&self) -> BTreeMap<CoordinatorId, Reach> {
        self.shared().contacts.up.read().expect(UNPOISONED).clone()
    }
}

/// Coordinators that answered in the last round, and which workers they hear.
#[derive(Debug, Clone, Default)]
pub(super) struct Contacts {
    up: Arc<RwLock<BTreeMap<CoordinatorId, Reach>>>,
}

const UNPOISONED: &str = "no holder of this lock panics";

impl Contacts {
    pub(super) fn is_up(&self, id: CoordinatorId) -> bool {
        self.up.read().expect(UNPOISONED).contains_key(&id)
    }

    /// Asks the others for ever.
    pub(super) async fn keep_asking(
        self,
        this: Alive,
        client: InternalClient,
        view: watch::Receiver<Arc<RoutingTable>>,
    ) {
        let mut rounds = interval(ROUND_EVERY);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            rounds.tick().await;
            let catalog = view.borrow().catalog.clone();
            let others = catalog.coordinators.iter().map(|(id, coordinator)| (*id, coordinator.internal.clone()));
            let answers = who_answers(&client, &this, others.collect()).await;
            let up = answers.into_iter().map(|other| (other.id, other.reach)).collect();
            *self.up.write().expect(UNPOISONED) = up;
        }
    }
}

/// Asks coordinators by their ids and internal base URLs, but for `this`; gives the answers that come in time.
pub(super) async fn who_answers(
    client: &InternalClient,
    this: &Alive,
    members: Vec<(CoordinatorId, String)>,
) -> Vec<Alive> {
    let deadline = Instant::now() + ANSWER_WITHIN;
    let others = members.into_iter().filter(|(id, _)| *id != this.id);
    let asked = others.map(|(id, internal)| async move {
        let alive: Alive = client.get(&internal, HEALTH_PATH, deadline).await.ok()?;
        (alive.id == id && alive.cluster_id == this.cluster_id).then_some(alive)
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Asks coordinators by their ids and internal base URLs, but for `this`, again and again: gives the first that is there, or none when
/// the patience is over. Any answer will do: one that is starting only refuses, and a moment before nobody listens.
pub(super) async fn first_there(
    client: &InternalClient,
    this: CoordinatorId,
    members: Vec<(CoordinatorId, String)>,
    patience: Duration,
) -> Option<CoordinatorId> {
    let deadline = Instant::now() + patience;
    let others = members.into_iter().filter(|(id, _)| *id != this);
    let asked = others.map(|(id, internal)| async move {
        loop {
            match client.get::<Alive>(&internal, HEALTH_PATH, deadline).await {
                Ok(_) | Err(CallError::Refused { .. } | CallError::Unexpected { .. }) => return id,
                Err(CallError::Unreachable { .. } | CallError::Broken { .. } | CallError::Deadline { .. }) => {
                    sleep(AGAIN_AFTER).await;
                }
            }
        }
    });
    let mut there: FuturesUnordered<_> = asked.collect();
    timeout_at(deadline, there.next()).await.ok().flatten()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::problem::{Problem, ProblemCode};
    use atoll_trust::ClusterSecret;
    use axum::Router;
    use axum::http::StatusCode;
    use tokio::net::TcpSocket;

    #[tokio::test]
    async fn one_that_is_started_again_is_there() {
        // Bound, so that nobody else gets the port; nobody listens yet.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let restarted = format!("http://{}", socket.local_addr().unwrap());
        let nobody = "http://127.0.0.1:1".to_owned();
        let [this, lost, back] = [1, 2, 3].map(CoordinatorId);
        let members = vec![(this, nobody.clone()), (lost, nobody), (back, restarted)];
        let client = InternalClient::new(&ClusterSecret::new("test secret"), None);
        assert_eq!(first_there(&client, this, members.clone(), Duration::from_millis(100)).await, None);

        let refusal = serde_json::to_string(&Problem::new(ProblemCode::NoLeader, "it starts")).unwrap();
        let starting = Router::new().fallback(move || async move { (StatusCode::SERVICE_UNAVAILABLE, refusal) });
        tokio::spawn(async move {
            sleep(AGAIN_AFTER / 2).await;
            axum::serve(socket.listen(8).unwrap(), starting).await.unwrap();
        });
        assert_eq!(first_there(&client, this, members, Duration::from_secs(20)).await, Some(back));
    }
}
