//! Tests that start a node in a Raft state that integration tests cannot produce from outside.
//!
//! `Vote::new` takes a term and a node ID. `testing::init` takes a shard count and a group count.

#![allow(clippy::unwrap_used)]

use super::network::{AppendResponse, RpcEnvelope};
use super::storage::identity::CoordinatorIdentity;
use super::storage::log_store::LogStore;
use super::types::{Entry, LeaderId, LogId, RaftMember, TypeConfig, Vote};
use super::{
    APPEND_PATH, CatalogNode, FirstStart, ForwardedCommand, HEALTH_PATH, MembershipError, PROPOSE_PATH, PeerHealth,
    ProposeError, REMOVE_PATH, RaftSettings, RequestOrigin, VOTE_PATH,
};
use atoll_common::ClusterSecret;
use atoll_core::catalog::{CatalogCommand, CommandEnvelope, FORMAT, testing};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::join::JoinRequest;
use atoll_proto::internal::replication::FailoverTiming;
use atoll_proto::{CoordinatorId, error_chain};
use axum::Router;
use axum::http::StatusCode;
use axum::routing::{get, post};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::{EntryPayload, Membership};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout};

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts coordinator `id` with a log of one membership entry. The entry has the given voter sets
/// and lists coordinator 1 at `internal`.
async fn start(dir: &Path, id: u64, vote: Vote, voters: Vec<BTreeSet<u64>>, internal: &str) -> CatalogNode {
    CoordinatorIdentity::new("c".to_owned(), CoordinatorId(id)).write(&dir.join("identity.json")).unwrap();
    let (mut log, writer) = LogStore::open(&dir.join("raft.redb")).unwrap();
    let first = RaftMember { http: "http://h".to_owned(), internal: internal.to_owned(), leaving: false };
    let mut members: BTreeMap<u64, RaftMember> =
        voters.iter().flatten().map(|id| (*id, RaftMember::default())).collect();
    members.insert(1, first);
    let membership = Membership::new(voters, members).unwrap();
    log.save_vote(&vote).await.unwrap();
    let entry = Entry {
        log_id: LogId::new(LeaderId { term: 0, node_id: 0 }, 0),
        payload: EntryPayload::Membership(membership),
    };
    log.blocking_append([entry]).await.unwrap();
    drop(log);
    writer.join().unwrap();
    let settings = RaftSettings {
        data_dir: dir.to_path_buf(),
        first_start: FirstStart::Join(Vec::new()),
        bootstrap_peers: Vec::new(),
        force_new_cluster_after: None,
        secret: ClusterSecret::new("test secret"),
        tls: None,
        http: "http://h".to_owned(),
        internal: internal.to_owned(),
        timing: Default::default(),
    };
    CatalogNode::start(settings).await.unwrap()
}

/// Starts coordinator 1 as the only voter, and assigns an ID to a second coordinator at `joiner`.
async fn start_with_joiner(dir: &Path, joiner: &TcpListener) -> (CatalogNode, CoordinatorId) {
    let node = start(dir, 1, Vote::new(1, 1), vec![BTreeSet::from([1])], "http://127.0.0.1:1").await;
    let deadline = Instant::now() + TEST_TIMEOUT;
    node.propose(testing::init(12, 1), deadline).await.unwrap();
    let internal = format!("http://{}", joiner.local_addr().unwrap());
    let request = JoinRequest { http: "http://h".to_owned(), internal };
    let id = node.join(request, RequestOrigin::Direct, deadline).await.unwrap().id;
    (node, id)
}

fn parse_append(body: &str) -> AppendEntriesRequest<TypeConfig> {
    serde_json::from_str::<RpcEnvelope<_>>(body).unwrap().message
}

/// Returns the response of a member that has stored the request's entries.
fn accept(request: &AppendEntriesRequest<TypeConfig>) -> String {
    json!({"Ok": AppendResponse::Accepted(request.last_log_id())}).to_string()
}

/// Returns a fake peer that accepts every `AppendEntries` request.
fn accepting_peer() -> Router {
    let append = |body: String| async move { accept(&parse_append(&body)) };
    Router::new().route(APPEND_PATH, post(append))
}

/// Returns a fake peer that also responds to health checks as coordinator `id`.
fn healthy_peer(id: CoordinatorId) -> Router {
    let health = PeerHealth::new("c", id);
    let health = serde_json::to_string(&health).unwrap();
    accepting_peer().route(HEALTH_PATH, get(move || async move { health }))
}

fn problem_response(code: ProblemCode) -> (StatusCode, String) {
    let problem = Problem::new(code, "not here");
    (StatusCode::from_u16(problem.status).unwrap(), serde_json::to_string(&problem).unwrap())
}

/// Proposes a command to a fake leader that always sends `response`. Returns the error and the
/// number of requests that the leader received.
async fn propose_to(response: (StatusCode, String)) -> (ProposeError, usize) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let internal = format!("http://{}", listener.local_addr().unwrap());
    let request_count = Arc::new(AtomicUsize::new(0));
    let counter = request_count.clone();
    let leader = move || async move {
        counter.fetch_add(1, Ordering::Relaxed);
        response
    };
    let router = Router::new().route(PROPOSE_PATH, post(leader));
    tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });

    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 2, Vote::new_committed(1, 1), vec![BTreeSet::from([1])], &internal).await;
    let error = node.propose(CatalogCommand::CatchUp, Instant::now() + TEST_TIMEOUT).await.unwrap_err();
    (error, request_count.load(Ordering::Relaxed))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_loses_its_quorum_while_only_heartbeats_arrive() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_joiner(dir.path(), &listener).await;
    let deadline = Instant::now() + TEST_TIMEOUT;

    let drops_entries = Arc::new(AtomicBool::new(false));
    let is_dropping = drops_entries.clone();
    let append = move |body: String| async move {
        let request = parse_append(&body);
        if is_dropping.load(Ordering::Relaxed) && !request.entries.is_empty() {
            std::future::pending::<()>().await;
        }
        accept(&request)
    };
    tokio::spawn(async move { axum::serve(listener, Router::new().route(APPEND_PATH, post(append))).await.unwrap() });
    node.add_coordinator(id, RequestOrigin::Direct, deadline).await.unwrap();

    drops_entries.store(true, Ordering::Relaxed);
    let proposer = node.clone();
    let proposal = tokio::spawn(async move { proposer.propose(CatalogCommand::CatchUp, deadline).await });
    while node.is_effective_leader() {
        assert!(Instant::now() < deadline, "heartbeats kept a leader in office that cannot commit");
        sleep(Duration::from_millis(50)).await;
    }

    drops_entries.store(false, Ordering::Relaxed);
    proposal.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_commits_with_a_voter_that_is_slower_than_the_heartbeat_interval() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_joiner(dir.path(), &listener).await;
    let deadline = Instant::now() + TEST_TIMEOUT;

    let append = |body: String| async move {
        sleep(Duration::from_millis(FailoverTiming::DEFAULT.heartbeat_ms() + 50)).await;
        accept(&parse_append(&body))
    };
    tokio::spawn(async move { axum::serve(listener, Router::new().route(APPEND_PATH, post(append))).await.unwrap() });

    node.add_coordinator(id, RequestOrigin::Direct, deadline).await.unwrap();
    node.propose(CatalogCommand::CatchUp, deadline).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decision_of_a_former_leader_is_not_forwarded() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let internal = format!("http://{}", listener.local_addr().unwrap());
    let accepting_leader = Router::new().route(PROPOSE_PATH, post(|| async { r#"{"outcome":"done","index":0}"# }));
    tokio::spawn(async move { axum::serve(listener, accepting_leader).await.unwrap() });

    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 2, Vote::new_committed(1, 1), vec![BTreeSet::from([1])], &internal).await;
    let deadline = Instant::now() + TEST_TIMEOUT;
    node.propose(CatalogCommand::CatchUp, deadline).await.unwrap();

    let result = node.propose_as_leader(CatalogCommand::CatchUp, deadline).await;
    assert!(matches!(result, Err(ProposeError::NoLeader)), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposal_is_not_retried_after_unparsable_response() {
    let newer = r#"{"outcome":{"refused":"unheard_of"},"index":9}"#;
    let (error, request_count) = propose_to((StatusCode::OK, newer.to_owned())).await;
    let causes = error_chain(&error);
    assert!(causes.contains("different version") && causes.contains("upgrade this coordinator"), "{causes}");
    assert_eq!(request_count, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposal_is_not_retried_if_leader_cannot_parse_it() {
    let (error, request_count) = propose_to(problem_response(ProblemCode::MalformedJson)).await;
    assert!(matches!(&error, ProposeError::Rejected(problem) if problem.retryable), "{error:?}");
    assert!(error_chain(&error).contains("older version"), "{error:?}");
    assert_eq!(request_count, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_removed_during_catch_up_is_not_promoted() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_joiner(dir.path(), &listener).await;
    let deadline = Instant::now() + TEST_TIMEOUT;
    let mut is_leader = node.shared().leadership.clone();
    assert!(timeout(TEST_TIMEOUT, is_leader.wait_for(|is_leader| *is_leader)).await.is_ok());
    assert_eq!(node.health().matched.get(&id), Some(&0), "a joining coordinator is listed before it is a Raft member");

    let adding = node.clone();
    let adding = tokio::spawn(async move { adding.add_coordinator(id, RequestOrigin::Direct, deadline).await });
    let mut metrics = node.raft().metrics();
    let is_learner = metrics.wait_until(|metrics| metrics.membership_config.membership().get_node(&id.0).is_some());
    assert!(timeout(TEST_TIMEOUT, is_learner).await.is_ok());
    node.propose(CatalogCommand::RemoveCoordinator { id }, deadline).await.unwrap();
    // Only now does the learner start to accept entries.
    tokio::spawn(async move { axum::serve(listener, accepting_peer()).await.unwrap() });
    let error = adding.await.unwrap().unwrap_err();
    assert!(matches!(error, MembershipError::NotFound { id: reported_id } if reported_id == id), "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_that_would_lose_quorum_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_joiner(dir.path(), &listener).await;
    let deadline = Instant::now() + TEST_TIMEOUT;
    // The peer accepts entries but fails health checks.
    tokio::spawn(async move { axum::serve(listener, accepting_peer()).await.unwrap() });
    node.add_coordinator(id, RequestOrigin::Direct, deadline).await.unwrap();
    let error = node.remove_coordinator(node.id(), RequestOrigin::Direct, deadline).await.unwrap_err();
    let causes = error_chain(&error);
    assert!(causes.contains(&format!("are not responding: {id};")), "{causes}");
    node.remove_coordinator(id, RequestOrigin::Direct, deadline).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_is_promoted_when_below_voter_limit() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_joiner(dir.path(), &listener).await;
    let internal = format!("http://{}", listener.local_addr().unwrap());
    let member = RaftMember { http: "http://h".to_owned(), internal, leaving: false };
    tokio::spawn(async move { axum::serve(listener, healthy_peer(id)).await.unwrap() });
    node.raft().add_learner(id.0, member, false).await.unwrap();

    tokio::spawn(node.clone().run_membership_maintenance());
    let mut metrics = node.raft().metrics();
    let is_voter =
        metrics.wait_until(|metrics| metrics.membership_config.membership().voter_ids().any(|voter| voter == id.0));
    assert!(timeout(TEST_TIMEOUT, is_voter).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_voter_is_reported_as_learner_until_its_promotion_commits() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_joiner(dir.path(), &listener).await;
    let internal = format!("http://{}", listener.local_addr().unwrap());
    let member = RaftMember { http: "http://h".to_owned(), internal, leaving: false };
    node.raft().add_learner(id.0, member, false).await.unwrap();
    let role = || node.cluster_info().coordinators.into_iter().find(|coordinator| coordinator.id == id).unwrap().role;

    // The peer is not serving yet, so the change cannot commit.
    let raft = node.raft().clone();
    tokio::spawn(async move { raft.change_membership([1, id.0], true).await });
    let mut metrics = node.raft().metrics();
    let is_appended = metrics.wait_until(|metrics| metrics.membership_config.voter_ids().count() == 2);
    assert!(timeout(TEST_TIMEOUT, is_appended).await.is_ok());
    assert_eq!(node.metrics().membership_config.get_joint_config().len(), 1, "no joint consensus is needed");
    assert_eq!(role(), "learner");

    tokio::spawn(async move { axum::serve(listener, accepting_peer()).await.unwrap() });
    let is_committed = metrics.wait_until(|metrics| metrics.committed_membership_config.voter_ids().count() == 2);
    assert!(timeout(TEST_TIMEOUT, is_committed).await.is_ok());
    assert_eq!(role(), "voter");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_continues_after_caller_cancels() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_joiner(dir.path(), &listener).await;
    let deadline = Instant::now() + TEST_TIMEOUT;
    tokio::spawn(async move { axum::serve(listener, accepting_peer()).await.unwrap() });
    node.add_coordinator(id, RequestOrigin::Direct, deadline).await.unwrap();

    drop(timeout(Duration::ZERO, node.remove_coordinator(id, RequestOrigin::Direct, deadline)).await);
    let mut metrics = node.raft().metrics();
    let left_raft = metrics.wait_until(|metrics| metrics.membership_config.membership().get_node(&id.0).is_none());
    assert!(timeout(TEST_TIMEOUT, left_raft).await.is_ok());
    assert!(!node.routing_table().catalog.coordinators.contains_key(&id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_removal_is_finished() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_joiner(dir.path(), &listener).await;
    let internal = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, healthy_peer(id)).await.unwrap() });
    // This is the state left by a leader that crashed after demoting the member.
    let member = RaftMember { http: "http://h".to_owned(), internal, leaving: true };
    node.raft().add_learner(id.0, member, false).await.unwrap();
    let error = node.add_coordinator(id, RequestOrigin::Direct, Instant::now() + TEST_TIMEOUT).await.unwrap_err();
    assert!(matches!(error, MembershipError::NotFound { id: reported_id } if reported_id == id), "{error:?}");

    tokio::spawn(node.clone().run_membership_maintenance());
    let mut routing_updates = node.watch_routing();
    let removed = routing_updates.wait_for(|routing| !routing.catalog.coordinators.contains_key(&id));
    assert!(timeout(TEST_TIMEOUT, removed).await.is_ok());
    let mut metrics = node.raft().metrics();
    let left_raft = metrics.wait_until(|metrics| metrics.membership_config.membership().get_node(&id.0).is_none());
    assert!(timeout(TEST_TIMEOUT, left_raft).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaving_leader_retries_until_new_leader_is_ready() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_joiner(dir.path(), &listener).await;
    let deadline = Instant::now() + TEST_TIMEOUT;
    let request_count = Arc::new(AtomicUsize::new(0));
    let counter = request_count.clone();
    let remove = move || async move {
        let is_ready = counter.fetch_add(1, Ordering::Relaxed) > 0;
        if is_ready { (StatusCode::OK, "null".to_owned()) } else { problem_response(ProblemCode::NoLeader) }
    };
    let next_leader = healthy_peer(id).route(REMOVE_PATH, post(remove));
    tokio::spawn(async move { axum::serve(listener, next_leader).await.unwrap() });
    node.add_coordinator(id, RequestOrigin::Direct, deadline).await.unwrap();

    let leaving = node.clone();
    let leaving =
        tokio::spawn(async move { leaving.remove_coordinator(leaving.id(), RequestOrigin::Direct, deadline).await });
    let mut metrics = node.raft().metrics();
    let is_demoted = metrics.wait_until(|metrics| {
        let (config, applied) = (&metrics.membership_config, metrics.last_applied);
        *config.membership().get_joint_config() == [BTreeSet::from([id.0])] && applied >= *config.log_id()
    });
    assert!(timeout(TEST_TIMEOUT, is_demoted).await.is_ok());
    let member = node.metrics().membership_config.membership().get_node(&node.id().0).cloned();
    assert!(member.is_some_and(|member| member.leaving), "the next leader must see that the member is leaving");
    let vote = Vote::new_committed(node.metrics().current_term + 1, id.0);
    let elected = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    node.raft().append_entries(elected).await.unwrap().unwrap();
    leaving.await.unwrap().unwrap();
    assert_eq!(request_count.load(Ordering::Relaxed), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_leader_must_be_reelected() {
    let dir = tempfile::tempdir().unwrap();
    let voters = vec![BTreeSet::from([1, 2])];
    let node = start(dir.path(), 1, Vote::new_committed(5, 1), voters, "http://127.0.0.1:1").await;
    let mut metrics = node.raft().metrics();
    let campaigns = metrics.wait_until(|metrics| metrics.current_term > 5);
    assert!(timeout(TEST_TIMEOUT, campaigns).await.is_ok());
    assert_eq!(node.metrics().last_log_index, Some(0), "no entry was appended in the old term");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_rejects_proposals_before_quorum_ack() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let internal = format!("http://{}", listener.local_addr().unwrap());
    let vote = |request: String| async move {
        let request: serde_json::Value = serde_json::from_str(&request).unwrap();
        json!({"Ok": {"vote": request["message"]["vote"], "vote_granted": true, "last_log_id": null}}).to_string()
    };
    let voter = Router::new().route(VOTE_PATH, post(vote));
    tokio::spawn(async move { axum::serve(listener, voter).await.unwrap() });
    let node = start(dir.path(), 2, Vote::new(1, 1), vec![BTreeSet::from([1, 2])], &internal).await;
    let mut metrics = node.raft().metrics();
    let is_leader = metrics.wait_until(|metrics| metrics.current_leader == Some(2));
    assert!(timeout(TEST_TIMEOUT, is_leader).await.is_ok());
    let soon = Instant::now() + Duration::from_millis(300);
    let error = node.propose(CatalogCommand::CatchUp, soon).await.unwrap_err();
    assert!(matches!(error, ProposeError::NoLeader), "{error:?}");
    let envelope = CommandEnvelope::new(CatalogCommand::CatchUp);
    let error = node.propose_forwarded(ForwardedCommand { envelope, timeout_ms: 300 }).await.unwrap_err();
    assert!(matches!(error, ProposeError::NoLeader), "{error:?}");
    assert_eq!(node.metrics().last_log_index, Some(1), "only the leader's initial blank entry was appended");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_command_with_newer_format_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 1, Vote::new(1, 1), vec![BTreeSet::from([1])], "http://127.0.0.1:1").await;
    let envelope = CommandEnvelope { format: FORMAT + 1, ..CommandEnvelope::new(CatalogCommand::CatchUp) };
    let error = node.propose_forwarded(ForwardedCommand { envelope, timeout_ms: 1_000 }).await.unwrap_err();
    assert!(matches!(error, ProposeError::Rejected(_)), "{error:?}");
}
