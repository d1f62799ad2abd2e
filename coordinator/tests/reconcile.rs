//! Tests of worker registration over the internal listener, and of collection reconciliation with
//! fake agents. A change to a collection has *converged* once every group has applied it. Test
//! clusters have 12 shards.

#![allow(clippy::unwrap_used)]

mod support;

use atoll_common::http::client::{CallError, InternalClient};
use atoll_coordinator::agents::{AgentClient, AgentStatusCache};
use atoll_coordinator::consistency::FreshnessTracker;
use atoll_coordinator::control::reconcile::{CollectionReconciler, ConvergenceStatus, wait_for_convergence};
use atoll_core::catalog::{CatalogCommand, CommandOutcome};
use atoll_proto::api::collection::CollectionState;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::internal::agent::{REGISTER_PATH, RegistrationRequest, RegistrationResponse};
use atoll_proto::{CatalogVersion, CollectionSettings};
use std::time::Duration;
use support::agent::FakeAgent;
use support::{TestCoordinator, deadline, eventually, leader_index, secret, worker};
use tokio::time::Instant;

async fn register(
    coordinator: &TestCoordinator,
    name: &str,
    agent: &FakeAgent,
) -> Result<RegistrationResponse, CallError> {
    let client = InternalClient::new(&secret(), None);
    client.post(&coordinator.internal, REGISTER_PATH, &worker(name, &agent.url), deadline()).await
}

fn start_status_cache(coordinator: &TestCoordinator) -> AgentStatusCache {
    AgentStatusCache::start(
        AgentClient::new(coordinator.node.client().clone()),
        coordinator.node.watch_routing(),
        FreshnessTracker::new(std::time::Duration::from_secs(1)),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collection_converges_when_every_agent_has_applied_it() {
    let first = TestCoordinator::bootstrap(2).await;
    let second = TestCoordinator::join(&[&first]).await;
    let caches = [start_status_cache(&first), start_status_cache(&second)];
    let _reconcilers = [
        CollectionReconciler::start(first.node.clone(), caches[0].clone()),
        CollectionReconciler::start(second.node.clone(), caches[1].clone()),
    ];
    let agents = [FakeAgent::start("w1").await, FakeAgent::start("w2").await];

    let registered = register(&first, "w1", &agents[0]).await.unwrap();
    assert_eq!(registered.cluster_id, first.node.cluster_id());
    assert!(registered.desired.shards.is_empty(), "only one of two groups has registered");
    let (id, changed_at) = first
        .node
        .routing_table()
        .catalog
        .unconverged_collections()
        .map(|(id, collection)| (id, collection.changed_at))
        .next()
        .unwrap();
    eventually("the agent's status was polled several times", async || {
        match agents[0].state.lock().unwrap().status_requests {
            0..3 => Err("not yet".to_owned()),
            _ => Ok(()),
        }
    })
    .await;
    let status = wait_for_convergence(&first.node, &caches[0], id, changed_at, Instant::now()).await;
    assert_eq!(status, ConvergenceStatus::NotPlaced, "nothing converges before shards are placed");
    agents[1].state.lock().unwrap().failing = true;
    let registered = register(&second, "w2", &agents[1]).await.unwrap();
    assert_eq!(registered.desired.shards.len(), 6);

    let (id, changed_at) = {
        let routing = second.node.routing_table();
        let (id, collection) = routing.catalog.unconverged_collections().next().unwrap();
        (id, collection.changed_at)
    };
    eventually("the first agent has received its shards", async || {
        let state = agents[0].state.lock().unwrap();
        let shards = state.last_applied.as_ref().map(|desired| desired.shards.len());
        if shards == Some(6) { Ok(()) } else { Err(format!("{shards:?}")) }
    })
    .await;
    eventually("the update of the second agent was retried", async || {
        let count = agents[1].state.lock().unwrap().update_requests;
        if count > 1 { Ok(()) } else { Err(count.to_string()) }
    })
    .await;
    eventually("only the failing group is lagging", async || {
        let short_deadline = Instant::now() + Duration::from_millis(50);
        let status = wait_for_convergence(&second.node, &caches[1], id, changed_at, short_deadline).await;
        if status == (ConvergenceStatus::Lagging { groups: vec!["w2".to_owned()] }) {
            Ok(())
        } else {
            Err(format!("{status:?}"))
        }
    })
    .await;

    agents[1].state.lock().unwrap().failing = false;
    assert_eq!(
        wait_for_convergence(&second.node, &caches[1], id, changed_at, deadline()).await,
        ConvergenceStatus::Converged
    );
    assert_eq!(second.node.routing_table().catalog.collections[&id].state, CollectionState::Active);

    let drop = CatalogCommand::DropCollection { id };
    let CommandOutcome::CollectionPut { id, changed_at } = second.node.propose(drop, deadline()).await.unwrap().outcome
    else {
        panic!("the collection to drop was not found");
    };
    assert_eq!(
        wait_for_convergence(&second.node, &caches[1], id, changed_at, deadline()).await,
        ConvergenceStatus::Converged
    );
    assert!(second.node.routing_table().catalog.collections.is_empty());
    for agent in &agents {
        let dropping = agent.state.lock().unwrap().last_applied.as_ref().unwrap().dropping.len();
        assert_eq!(dropping, 1, "the desired state must list the dropped collection explicitly");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_catalog_converges_only_after_agents_accept_it() {
    let coordinator = TestCoordinator::bootstrap(1).await;
    let cache = start_status_cache(&coordinator);
    let agent = FakeAgent::start("w1").await;
    let lost_version = CatalogVersion(1_000_000);
    agent.state.lock().unwrap().preexisting_version = Some(lost_version);
    register(&coordinator, "w1", &agent).await.unwrap();
    let _reconciler = CollectionReconciler::start(coordinator.node.clone(), cache.clone());
    let put = CatalogCommand::PutCollection {
        name: "notes".parse().unwrap(),
        settings: CollectionSettings::memory_entries(),
    };
    let CommandOutcome::CollectionPut { id, changed_at } =
        coordinator.node.propose(put, deadline()).await.unwrap().outcome
    else {
        panic!("the collection was not created");
    };
    assert_eq!(
        wait_for_convergence(&coordinator.node, &cache, id, changed_at, deadline()).await,
        ConvergenceStatus::Converged
    );
    let applied = agent
        .state
        .lock()
        .unwrap()
        .last_applied
        .clone()
        .expect("the agent accepts a desired state before anything converges");
    assert!(applied.catalog_version > lost_version);
    assert!(applied.collections.iter().any(|collection| collection.id == id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_continues_reconciliation() {
    let first = TestCoordinator::bootstrap(1).await;
    let second = TestCoordinator::join(&[&first]).await;
    let third = TestCoordinator::join(&[&first]).await;
    let agent = FakeAgent::start("w1").await;
    register(&second, "w1", &agent).await.unwrap();
    eventually("all three coordinators are voters", async || {
        let voters = first.node.cluster_info().coordinators.iter().filter(|member| member.role == "voter").count();
        if voters == 3 { Ok(()) } else { Err(voters.to_string()) }
    })
    .await;
    let mut others = vec![first, second, third];
    let leader = others.remove(leader_index(&others).await);
    let caches: Vec<AgentStatusCache> = others.iter().map(start_status_cache).collect();
    let start = |(other, cache): (&TestCoordinator, &AgentStatusCache)| {
        CollectionReconciler::start(other.node.clone(), cache.clone())
    };
    let _reconcilers: Vec<CollectionReconciler> = others.iter().zip(&caches).map(start).collect();
    let put = CatalogCommand::PutCollection {
        name: "notes".parse().unwrap(),
        settings: CollectionSettings::memory_entries(),
    };
    let survivor = &others[0].node;
    let CommandOutcome::CollectionPut { id, changed_at } = survivor.propose(put, deadline()).await.unwrap().outcome
    else {
        panic!("the collection was not created");
    };
    leader.kill().await;
    let status = wait_for_convergence(survivor, &caches[0], id, changed_at, deadline()).await;
    assert_eq!(status, ConvergenceStatus::Converged);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_or_conflicting_registration_writes_nothing() {
    let coordinator = TestCoordinator::bootstrap(1).await;
    let agent = FakeAgent::start("w1").await;
    let registered = register(&coordinator, "w1", &agent).await.unwrap();
    let index_before = coordinator.node.cluster_info().applied_index;
    let repeated = register(&coordinator, "w1", &agent).await.unwrap();
    assert_eq!((repeated.worker, repeated.group), (registered.worker, registered.group));

    let mut impostor = worker("w1", &agent.url);
    impostor.uid = "another".to_owned();
    let client = InternalClient::new(&secret(), None);
    let result: Result<RegistrationResponse, _> =
        client.post(&coordinator.internal, REGISTER_PATH, &impostor, deadline()).await;
    let Err(CallError::Rejected { problem, .. }) = result else { panic!("{result:?}") };
    assert_eq!(problem.status, 409);
    assert!(problem.detail.contains("belongs to another worker"), "{}", problem.detail);
    assert_eq!(coordinator.node.cluster_info().applied_index, index_before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_of_another_cluster_cannot_register() {
    let coordinator = TestCoordinator::bootstrap(1).await;
    let agent = FakeAgent::start("w1").await;
    let client = InternalClient::new(&secret(), None);
    for (cluster_id, is_ours) in [("another", false), (coordinator.node.cluster_id(), true)] {
        let (cluster_id, worker) = (Some(cluster_id.to_owned()), worker("w1", &agent.url));
        let request =
            RegistrationRequest { cluster_id, applied_version: None, stored_catalog: None, wal: None, worker };
        let result: Result<RegistrationResponse, _> =
            client.post(&coordinator.internal, REGISTER_PATH, &request, deadline()).await;
        assert_eq!(result.is_ok(), is_ours, "{result:?}");
        assert_eq!(coordinator.node.routing_table().catalog.workers.len(), usize::from(is_ours));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cloned_worker_is_rejected_while_the_original_responds() {
    let coordinator = TestCoordinator::bootstrap(1).await;
    let agents = [FakeAgent::start("w1").await, FakeAgent::start("w1").await];
    let registered = register(&coordinator, "w1", &agents[0]).await.unwrap();
    for (agent, instance_id) in agents.iter().zip(["first", "second"]) {
        let mut state = agent.state.lock().unwrap();
        (state.worker, state.instance_id) = (Some(registered.worker), Some(instance_id.to_owned()));
    }
    let result = register(&coordinator, "w1", &agents[1]).await;
    let Err(CallError::Rejected { problem, .. }) = result else { panic!("{result:?}") };
    assert!(problem.detail.contains("stop one of the two agents"), "{}", problem.detail);
    // With the same instance ID, the two addresses belong to a single agent.
    agents[1].state.lock().unwrap().instance_id = Some("first".to_owned());
    register(&coordinator, "w1", &agents[1]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn internal_api_rejects_a_wrong_secret_cluster_or_target() {
    let coordinator = TestCoordinator::bootstrap(1).await;
    let unauthenticated = InternalClient::new(&atoll_common::ClusterSecret::new("a guess"), None);
    for path in ["/internal/healthz", "/raft/v1/vote", "/nowhere"] {
        let result: Result<serde_json::Value, _> = unauthenticated.get(&coordinator.internal, path, deadline()).await;
        let Err(CallError::Rejected { problem, .. }) = result else { panic!("{result:?}") };
        assert_eq!(problem.code, ProblemCode::Unauthenticated, "{path}");
    }
    let member = InternalClient::new(&secret(), None);
    let vote =
        serde_json::json!({"vote": {"leader_id": {"term": 9, "node_id": 2}, "committed": false}, "last_log_id": null});
    // A command in a newer format stops its recipient, but must be rejected harmlessly if it is
    // misaddressed.
    let newer = serde_json::json!({"entries": [{"payload": {"Normal": {"format": 4_711, "command": {}}}}]});
    for (cluster_id, target) in [("another", 1), (coordinator.node.cluster_id(), 2)] {
        let message = serde_json::json!({"cluster_id": cluster_id, "target": target, "message": newer});
        let result: Result<serde_json::Value, _> =
            member.post(&coordinator.internal, "/raft/v1/append", &message, deadline()).await;
        assert!(matches!(result, Err(CallError::Rejected { .. })), "{result:?}");
        let message = serde_json::json!({"cluster_id": cluster_id, "target": target, "message": vote});
        let result: Result<serde_json::Value, _> =
            member.post(&coordinator.internal, "/raft/v1/vote", &message, deadline()).await;
        let Err(CallError::Rejected { problem, .. }) = result else { panic!("{result:?}") };
        assert_eq!(problem.code, ProblemCode::Forbidden);
    }
    assert_eq!(coordinator.node.cluster_info().term, 1, "no message reached Raft");
}
