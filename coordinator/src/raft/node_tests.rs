//! Coordinators that come back into a state that tests can't bring about from outside.

#![allow(clippy::unwrap_used)]

use super::identity::Identity;
use super::log_store::LogStore;
use super::types::{Entry, LogId, RaftMember, RaftMetrics, Vote};
use super::{
    APPEND_PATH, Alive, CatalogNode, FirstStart, ForwardedCommand, HEALTH_PATH, Hop, MembershipError, PROPOSE_PATH,
    ProposeError, REMOVE_PATH, RaftSettings, VOTE_PATH,
};
use atoll_core::catalog::{Command, CommandEnvelope, FORMAT, testing};
use atoll_proto::join::JoinCluster;
use atoll_proto::problem::{Problem, ProblemCode};
use atoll_proto::{CoordinatorId, chain};
use atoll_trust::ClusterSecret;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::{get, post};
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::{EntryPayload, Membership};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::{Instant, timeout};

const PATIENCE: Duration = Duration::from_secs(20);

/// Starts coordinator `id` on a log of one entry: coordinator 1, which is reached at `internal`, has these voters.
async fn start(dir: &Path, id: u64, vote: Vote, voters: Vec<BTreeSet<u64>>, internal: &str) -> CatalogNode {
    Identity::new("c".to_owned(), CoordinatorId(id)).write(&dir.join("identity.json")).unwrap();
    let (mut log, writer) = LogStore::open(&dir.join("raft.redb")).unwrap();
    let first = RaftMember { http: "http://h".to_owned(), internal: internal.to_owned(), leaving: false };
    let membership = Membership::new(voters, BTreeMap::from([(1, first)]));
    log.save_vote(&vote).await.unwrap();
    let entry = Entry { log_id: LogId::default(), payload: EntryPayload::Membership(membership) };
    log.blocking_append([entry]).await.unwrap();
    drop(log);
    writer.join().unwrap();
    let settings = RaftSettings {
        data_dir: dir.to_path_buf(),
        first_start: FirstStart::Join(Vec::new()),
        alone_after: None,
        secret: ClusterSecret::new("test secret"),
        tls: None,
        http: "http://h".to_owned(),
        internal: internal.to_owned(),
    };
    CatalogNode::start(settings).await.unwrap()
}

/// Starts coordinator 1, which leads alone, and lets one join that will listen there.
async fn start_with_newcomer(dir: &Path, newcomer: &TcpListener) -> (CatalogNode, CoordinatorId) {
    let node = start(dir, 1, Vote::new(1, 1), vec![BTreeSet::from([1])], "http://127.0.0.1:1").await;
    let deadline = Instant::now() + PATIENCE;
    node.propose(testing::init(12, 1), deadline).await.unwrap();
    let internal = format!("http://{}", newcomer.local_addr().unwrap());
    let asked = JoinCluster { http: "http://h".to_owned(), internal };
    let id = node.join(asked, Hop::First, deadline).await.unwrap().id;
    (node, id)
}

/// Answers that it has every entry.
fn takes_entries() -> Router {
    Router::new().route(APPEND_PATH, post(|| async { r#"{"Ok":"Success"}"# }))
}

/// Answers also that it is there, as coordinator `id`.
fn is_there(id: CoordinatorId) -> Router {
    let alive = Alive::bare("c", id);
    let alive = serde_json::to_string(&alive).unwrap();
    takes_entries().route(HEALTH_PATH, get(move || async move { alive }))
}

fn refusal(code: ProblemCode) -> (StatusCode, String) {
    let problem = Problem::new(code, "not here");
    (StatusCode::from_u16(problem.status).unwrap(), serde_json::to_string(&problem).unwrap())
}

/// What becomes of a change for which the leader has this answer, and how often it is asked.
async fn propose_to(answer: (StatusCode, String)) -> (ProposeError, usize) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let internal = format!("http://{}", listener.local_addr().unwrap());
    let asked = Arc::new(AtomicUsize::new(0));
    let counted = asked.clone();
    let leader = move || async move {
        counted.fetch_add(1, Ordering::Relaxed);
        answer
    };
    let router = Router::new().route(PROPOSE_PATH, post(leader));
    tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });

    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 2, Vote::new_committed(1, 1), vec![BTreeSet::from([1])], &internal).await;
    let error = node.propose(Command::CatchUp, Instant::now() + PATIENCE).await.unwrap_err();
    (error, asked.load(Ordering::Relaxed))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_voters_that_was_left_half_done_is_finished() {
    let dir = tempfile::tempdir().unwrap();
    let alone = BTreeSet::from([1]);
    let node = start(dir.path(), 1, Vote::new(1, 1), vec![alone.clone(), alone.clone()], "http://127.0.0.1:1").await;
    node.propose(testing::init(12, 1), Instant::now() + PATIENCE).await.unwrap();
    let voters = || node.metrics().membership_config.membership().get_joint_config().clone();
    assert_eq!(voters().len(), 2);

    node.add_coordinator(CoordinatorId(1), Hop::First, Instant::now() + PATIENCE).await.unwrap();
    let mut metrics = node.raft().metrics();
    let finished = metrics.wait_for(|metrics| metrics.membership_config.membership().get_joint_config().len() == 1);
    assert!(timeout(PATIENCE, finished).await.is_ok());
    assert_eq!(voters(), [alone]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_not_understood_is_asked_once() {
    let newer = r#"{"outcome":{"refused":"unheard_of"},"index":9}"#;
    let (error, asked) = propose_to((StatusCode::OK, newer.to_owned())).await;
    let causes = chain(&error);
    assert!(causes.contains("another version") && causes.contains("upgrade this coordinator"), "{causes}");
    assert_eq!(asked, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_does_not_understand_is_asked_once() {
    let (error, asked) = propose_to(refusal(ProblemCode::MalformedJson)).await;
    assert!(matches!(&error, ProposeError::Refused(problem) if problem.retryable), "{error:?}");
    assert!(chain(&error).contains("earlier version"), "{error:?}");
    assert_eq!(asked, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_is_removed_while_it_learns_gets_no_vote() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_newcomer(dir.path(), &listener).await;
    let deadline = Instant::now() + PATIENCE;
    let mut leads = node.shared().leadership.clone();
    assert!(timeout(PATIENCE, leads.wait_for(|leads| *leads)).await.is_ok());
    assert_eq!(node.alive().confirmed.get(&id), Some(&0), "it may start before it is a member");

    let adding = node.clone();
    let adding = tokio::spawn(async move { adding.add_coordinator(id, Hop::First, deadline).await });
    let mut metrics = node.raft().metrics();
    let learns = metrics.wait_for(|metrics| metrics.membership_config.membership().get_node(&id.0).is_some());
    assert!(timeout(PATIENCE, learns).await.is_ok());
    node.propose(Command::RemoveCoordinator { id }, deadline).await.unwrap();
    // Only now the newcomer answers, and says that it has everything.
    tokio::spawn(async move { axum::serve(listener, takes_entries()).await.unwrap() });
    let error = adding.await.unwrap().unwrap_err();
    assert!(matches!(error, MembershipError::NotFound { id: named } if named == id), "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_the_rest_needs_is_not_removed() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_newcomer(dir.path(), &listener).await;
    let deadline = Instant::now() + PATIENCE;
    // It does not answer when it is asked whether it is there.
    tokio::spawn(async move { axum::serve(listener, takes_entries()).await.unwrap() });
    node.add_coordinator(id, Hop::First, deadline).await.unwrap();
    let error = node.remove_coordinator(node.id(), Hop::First, deadline).await.unwrap_err();
    let causes = chain(&error);
    assert!(causes.contains(&format!("do not answer: {id};")), "{causes}");
    node.remove_coordinator(id, Hop::First, deadline).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_learns_votes_when_there_is_room() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_newcomer(dir.path(), &listener).await;
    let internal = format!("http://{}", listener.local_addr().unwrap());
    let member = RaftMember { http: "http://h".to_owned(), internal, leaving: false };
    tokio::spawn(async move { axum::serve(listener, is_there(id)).await.unwrap() });
    node.raft().add_learner(id.0, member, false).await.unwrap();

    tokio::spawn(node.clone().finish_changes());
    let mut metrics = node.raft().metrics();
    let votes =
        metrics.wait_for(|metrics| metrics.membership_config.membership().voter_ids().any(|voter| voter == id.0));
    assert!(timeout(PATIENCE, votes).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newcomer_is_called_a_voter_only_when_the_change_is_through() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_newcomer(dir.path(), &listener).await;
    let internal = format!("http://{}", listener.local_addr().unwrap());
    let member = RaftMember { http: "http://h".to_owned(), internal, leaving: false };
    node.raft().add_learner(id.0, member, false).await.unwrap();
    let role = || node.cluster_info().coordinators.into_iter().find(|known| known.id == id).unwrap().role;

    // Nobody answers there yet, so it stays half done.
    let raft = node.raft().clone();
    tokio::spawn(async move { raft.change_membership([1, id.0], true).await });
    let mut metrics = node.raft().metrics();
    let steps = |metrics: &RaftMetrics| metrics.membership_config.membership().get_joint_config().len();
    assert!(timeout(PATIENCE, metrics.wait_for(|metrics| steps(metrics) == 2)).await.is_ok());
    assert_eq!(role(), "learner");

    tokio::spawn(async move { axum::serve(listener, takes_entries()).await.unwrap() });
    assert!(timeout(PATIENCE, metrics.wait_for(|metrics| steps(metrics) == 1)).await.is_ok());
    assert_eq!(role(), "voter");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_goes_on_when_nobody_waits_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_newcomer(dir.path(), &listener).await;
    let deadline = Instant::now() + PATIENCE;
    tokio::spawn(async move { axum::serve(listener, takes_entries()).await.unwrap() });
    node.add_coordinator(id, Hop::First, deadline).await.unwrap();

    drop(timeout(Duration::ZERO, node.remove_coordinator(id, Hop::First, deadline)).await);
    let mut metrics = node.raft().metrics();
    let forgotten = metrics.wait_for(|metrics| metrics.membership_config.membership().get_node(&id.0).is_none());
    assert!(timeout(PATIENCE, forgotten).await.is_ok());
    assert!(!node.view().catalog.coordinators.contains_key(&id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_that_was_left_half_done_is_finished() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_newcomer(dir.path(), &listener).await;
    let internal = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, is_there(id)).await.unwrap() });
    // So it is left by a leader that took its vote away and died.
    let member = RaftMember { http: "http://h".to_owned(), internal, leaving: true };
    node.raft().add_learner(id.0, member, false).await.unwrap();
    let error = node.add_coordinator(id, Hop::First, Instant::now() + PATIENCE).await.unwrap_err();
    assert!(matches!(error, MembershipError::NotFound { id: named } if named == id), "{error:?}");

    tokio::spawn(node.clone().finish_changes());
    let mut views = node.watch();
    let removed = views.wait_for(|view| !view.catalog.coordinators.contains_key(&id));
    assert!(timeout(PATIENCE, removed).await.is_ok());
    let mut metrics = node.raft().metrics();
    let forgotten = metrics.wait_for(|metrics| metrics.membership_config.membership().get_node(&id.0).is_none());
    assert!(timeout(PATIENCE, forgotten).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_leaves_asks_the_next_one_until_that_is_ready() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (node, id) = start_with_newcomer(dir.path(), &listener).await;
    let deadline = Instant::now() + PATIENCE;
    let asked = Arc::new(AtomicUsize::new(0));
    let counted = asked.clone();
    let remove = move || async move {
        let is_ready = counted.fetch_add(1, Ordering::Relaxed) > 0;
        if is_ready { (StatusCode::OK, "null".to_owned()) } else { refusal(ProblemCode::NoLeader) }
    };
    let next = is_there(id).route(REMOVE_PATH, post(remove));
    tokio::spawn(async move { axum::serve(listener, next).await.unwrap() });
    node.add_coordinator(id, Hop::First, deadline).await.unwrap();

    let leaving = node.clone();
    let leaving = tokio::spawn(async move { leaving.remove_coordinator(leaving.id(), Hop::First, deadline).await });
    let mut metrics = node.raft().metrics();
    let has_no_vote = metrics.wait_for(|metrics| {
        let (config, applied) = (&metrics.membership_config, metrics.last_applied);
        *config.membership().get_joint_config() == [BTreeSet::from([id.0])] && applied >= *config.log_id()
    });
    assert!(timeout(PATIENCE, has_no_vote).await.is_ok());
    let member = node.metrics().membership_config.membership().get_node(&node.id().0).cloned();
    assert!(member.is_some_and(|member| member.leaving), "whoever leads next can tell that it was to go");
    let vote = Vote::new_committed(node.metrics().current_term + 1, id.0);
    let elected = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    node.raft().append_entries(elected).await.unwrap();
    leaving.await.unwrap().unwrap();
    assert_eq!(asked.load(Ordering::Relaxed), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_led_has_to_be_elected_again() {
    let dir = tempfile::tempdir().unwrap();
    let voters = vec![BTreeSet::from([1, 2])];
    let node = start(dir.path(), 1, Vote::new_committed(5, 1), voters, "http://127.0.0.1:1").await;
    let mut metrics = node.raft().metrics();
    let campaigns = metrics.wait_for(|metrics| metrics.current_term > 5);
    assert!(timeout(PATIENCE, campaigns).await.is_ok());
    assert_eq!(node.metrics().last_log_index, Some(0), "it has given nothing an id that the others may have");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_is_elected_takes_nothing_before_the_others_have_answered() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let internal = format!("http://{}", listener.local_addr().unwrap());
    let vote = |asked: String| async move {
        let asked: serde_json::Value = serde_json::from_str(&asked).unwrap();
        json!({"Ok": {"vote": asked["message"]["vote"], "vote_granted": true, "last_log_id": null}}).to_string()
    };
    let voter = Router::new().route(VOTE_PATH, post(vote));
    tokio::spawn(async move { axum::serve(listener, voter).await.unwrap() });
    let node = start(dir.path(), 2, Vote::new(1, 1), vec![BTreeSet::from([1, 2])], &internal).await;
    let mut metrics = node.raft().metrics();
    let leads = metrics.wait_for(|metrics| metrics.current_leader == Some(2));
    assert!(timeout(PATIENCE, leads).await.is_ok());
    let soon = Instant::now() + Duration::from_millis(300);
    let error = node.propose(Command::CatchUp, soon).await.unwrap_err();
    assert!(matches!(error, ProposeError::NoLeader), "{error:?}");
    let envelope = CommandEnvelope::new(Command::CatchUp);
    let error = node.propose_forwarded(ForwardedCommand { envelope, timeout_ms: 300 }).await.unwrap_err();
    assert!(matches!(error, ProposeError::NoLeader), "{error:?}");
    assert_eq!(node.metrics().last_log_index, Some(1), "what every leader begins its term with");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_of_a_newer_program_stays_out_of_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 1, Vote::new(1, 1), vec![BTreeSet::from([1])], "http://127.0.0.1:1").await;
    let envelope = CommandEnvelope { format: FORMAT + 1, command: Command::CatchUp };
    let error = node.propose_forwarded(ForwardedCommand { envelope, timeout_ms: 1_000 }).await.unwrap_err();
    assert!(matches!(error, ProposeError::Refused(_)), "{error:?}");
}
