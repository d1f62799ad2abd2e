//! Tests of the Raft-replicated catalog over real HTTP: bootstrap, leader failover, restarts and
//! membership changes. A cluster has at most 5 voters, and further coordinators are learners.

#![allow(clippy::unwrap_used)]

mod support;

use atoll_core::catalog::{CatalogCommand, CommandOutcome};
use atoll_proto::internal::join::JoinRequest;
use atoll_proto::{CollectionSettings, CoordinatorId};
use atoll_raft::{
    CatalogNode, FirstStart, MembershipError, NodeStopReason, OpenLogError, RaftSettings, RaftStartError, RequestOrigin,
};
use std::path::Path;
use std::time::Duration;
use support::{ReservedPort, TEST_TIMEOUT, TestCoordinator, deadline, eventually, leader_index, settings};
use tokio::time::{Instant, timeout};

fn put_command(name: &str) -> CatalogCommand {
    CatalogCommand::PutCollection { name: name.parse().unwrap(), settings: CollectionSettings::memory_entries() }
}

async fn put_collection(node: &CatalogNode, name: &str) {
    let committed = node.propose(put_command(name), deadline()).await.unwrap();
    assert!(matches!(committed.outcome, CommandOutcome::CollectionPut { .. }), "{committed:?}");
    assert!(has_collection(node, name), "a proposer must see its own change");
}

fn has_collection(node: &CatalogNode, name: &str) -> bool {
    node.routing_table().collection(&name.parse().unwrap()).is_some()
}

async fn wait_for_voters(node: &CatalogNode, expected: usize) {
    eventually("the expected number of voters", async || {
        let coordinators = node.cluster_info().coordinators;
        let voters = coordinators.iter().filter(|coordinator| coordinator.role == "voter").count();
        if voters == expected && coordinators.len() == expected { Ok(()) } else { Err(format!("{coordinators:?}")) }
    })
    .await;
}

async fn start_three() -> [TestCoordinator; 3] {
    let first = TestCoordinator::bootstrap(1).await;
    let second = TestCoordinator::join(&[&first]).await;
    let third = TestCoordinator::join(&[&second, &first]).await;
    for coordinator in [&first, &second, &third] {
        wait_for_voters(&coordinator.node, 3).await;
    }
    [first, second, third]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_coordinator_keeps_its_catalog_after_a_kill() {
    let coordinator = TestCoordinator::bootstrap(1).await;
    put_collection(&coordinator.node, "notes").await;
    let (cluster_id, before) =
        (coordinator.node.cluster_id().to_owned(), coordinator.node.routing_table().catalog.clone());
    let stopped = coordinator.kill().await;
    // A restart ignores the bootstrap settings, so the cluster keeps its 12 shards.
    let restarted = stopped.restart(FirstStart::Bootstrap { shard_count: 99, initial_groups: 9, replicas: 1 }).await;
    assert_eq!(restarted.node.cluster_id(), cluster_id);
    assert_eq!(restarted.node.routing_table().catalog, before, "the log is replayed before start returns");
    put_collection(&restarted.node, "later").await;
    assert_eq!(restarted.node.cluster_info().shard_count, 12);
    restarted.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposals_work_from_every_coordinator_and_after_leader_loss() {
    let mut coordinators: Vec<TestCoordinator> = start_three().await.into();
    for (number, coordinator) in coordinators.iter().enumerate() {
        put_collection(&coordinator.node, &format!("from_{number}")).await;
    }
    let leader = coordinators.remove(leader_index(&coordinators).await);
    let id = leader.node.id();

    // After a mere `kill`, the leader could still accept the next proposal over an open connection.
    let stopped = leader.stop().await;
    let started = std::time::Instant::now();
    let survivor = &coordinators[0].node;
    put_collection(survivor, "after_failover").await;
    println!("failover and a write took {:?}", started.elapsed());
    assert_ne!(survivor.cluster_info().leader, Some(id));

    let restarted = stopped.restart(FirstStart::Join(Vec::new())).await;
    assert!(has_collection(&restarted.node, "from_0"), "the persisted catalog is available immediately");
    eventually("the old leader has caught up", async || {
        if has_collection(&restarted.node, "after_failover") {
            Ok(())
        } else {
            Err(format!("{:?}", restarted.node.cluster_info()))
        }
    })
    .await;
    put_collection(&restarted.node, "from_the_old_leader").await;
    eventually("all coordinators are up", async || {
        let info = restarted.node.cluster_info();
        if info.coordinators.iter().all(|coordinator| coordinator.up) { Ok(()) } else { Err(format!("{info:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_skips_the_coordinators_own_address() {
    let first = TestCoordinator::bootstrap(1).await;
    let port = ReservedPort::reserve();
    let join = FirstStart::Join(vec![format!("http://{}", port.address), first.internal.clone()]);
    let started_at = Instant::now();
    let second = TestCoordinator::start(tempfile::tempdir().unwrap(), port, join).await;
    wait_for_voters(&second.node, 2).await;
    assert!(started_at.elapsed() < Duration::from_secs(15), "{:?}", started_at.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_after_compaction_yields_an_equal_catalog() {
    let first = TestCoordinator::bootstrap(1).await;
    for number in 0..30 {
        put_collection(&first.node, &format!("collection_{number}")).await;
    }
    assert!(first.node.compact(deadline()).await);
    let second = TestCoordinator::join(&[&first]).await;
    wait_for_voters(&second.node, 2).await;
    eventually("the catalogs are equal", async || {
        let (theirs, ours) = (second.node.routing_table().catalog.clone(), first.node.routing_table().catalog.clone());
        if theirs == ours { Ok(()) } else { Err(format!("{} and {}", theirs.version, ours.version)) }
    })
    .await;
    let stopped = second.kill().await;
    let restarted = stopped.restart(FirstStart::Join(Vec::new())).await;
    assert_eq!(restarted.node.routing_table().catalog, first.node.routing_table().catalog);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_can_be_removed_but_the_last_voter_cannot() {
    let mut coordinators: Vec<TestCoordinator> = start_three().await.into();
    while coordinators.len() > 1 {
        let leader = coordinators.remove(leader_index(&coordinators).await);
        let id = leader.node.id();
        leader.node.remove_coordinator(id, RequestOrigin::Direct, deadline()).await.unwrap();
        for remaining in &coordinators {
            eventually("the removed coordinator is no longer listed", async || {
                let info = remaining.node.cluster_info();
                if info.coordinators.iter().all(|member| member.id != id) { Ok(()) } else { Err(format!("{info:?}")) }
            })
            .await;
        }
        leader.kill().await;
        put_collection(&coordinators[0].node, &format!("without_{id}")).await;
    }
    let last = &coordinators[0].node;
    let error = last.remove_coordinator(last.id(), RequestOrigin::Direct, deadline()).await.unwrap_err();
    assert!(matches!(error, MembershipError::LastVoter { .. }), "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coordinator_without_its_log_fails_to_start_and_id_is_not_reused() {
    let first = TestCoordinator::bootstrap(1).await;
    let second = TestCoordinator::join(&[&first]).await;
    let third = TestCoordinator::join(&[&first]).await;
    wait_for_voters(&first.node, 3).await;
    let id = second.node.id();
    let stopped = second.kill().await;
    let join = FirstStart::Join(vec![first.internal.clone()]);
    let wiped = settings(stopped.dir.path(), &stopped.internal, join);
    std::fs::remove_file(stopped.dir.path().join("raft.redb")).unwrap();
    let error = CatalogNode::start(wiped).await.err().unwrap();
    assert!(matches!(error, RaftStartError::LogMissing { id: actual, .. } if actual == id), "{error:?}");

    let request = JoinRequest { http: "http://h".to_owned(), internal: stopped.internal.clone() };
    let error = first.node.join(request.clone(), RequestOrigin::Direct, deadline()).await.unwrap_err();
    assert!(matches!(error, MembershipError::AlreadyMember { id: actual, .. } if actual == id), "{error:?}");

    // Simulate an interrupted removal, which leaves an ID in the Raft membership but not in the
    // catalog.
    first.node.propose(CatalogCommand::RemoveCoordinator { id }, deadline()).await.unwrap();
    let joined = first.node.join(request, RequestOrigin::Direct, deadline()).await.unwrap();
    assert!(joined.id > id, "IDs are never reused");
    first.node.remove_coordinator(id, RequestOrigin::Direct, deadline()).await.unwrap();
    let error = first.node.remove_coordinator(id, RequestOrigin::Direct, deadline()).await.unwrap_err();
    assert!(matches!(error, MembershipError::NotFound { .. }), "{error:?}");
    drop(third);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_recovers_from_losing_all_peers() {
    let [first, second, third] = start_three().await;
    put_collection(&third.node, "before").await;
    let id = third.node.id();
    let stopped = third.stop().await;
    let join = || FirstStart::Join(Vec::new());
    let delay = Some(TEST_TIMEOUT);
    let forced =
        |dir: &Path, internal: &str| RaftSettings { force_new_cluster_after: delay, ..settings(dir, internal, join()) };
    let error = CatalogNode::start(forced(stopped.dir.path(), &stopped.internal)).await.err().unwrap();
    assert!(matches!(error, RaftStartError::PeerStillRunning { .. }), "{error:?}");
    let empty = tempfile::tempdir().unwrap();
    let error = CatalogNode::start(forced(empty.path(), "http://127.0.0.1:1")).await.err().unwrap();
    assert!(matches!(error, RaftStartError::NoRecoverableCatalog { .. }), "{error:?}");

    let lost = first.stop().await;
    second.stop().await;
    let third = stopped.force_new_cluster().await;
    put_collection(&third.node, "alone").await;
    assert!(has_collection(&third.node, "before"));
    let members = third.node.cluster_info().coordinators;
    assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), [id]);

    let error = CatalogNode::start(settings(lost.dir.path(), &lost.internal, join())).await.err().unwrap();
    assert!(matches!(error, RaftStartError::Outdated { .. }), "{error:?}");
    let fourth = TestCoordinator::join(&[&third]).await;
    wait_for_voters(&fourth.node, 2).await;
    assert!(has_collection(&fourth.node, "alone"));

    // The option applies to one start only. After a normal restart, the coordinator is one of two
    // voters.
    let restarted = third.stop().await.restart(join()).await;
    put_collection(&restarted.node, "together").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coordinator_restored_from_an_old_backup_fails_to_start() {
    let first = TestCoordinator::bootstrap(1).await;
    let second = TestCoordinator::join(&[&first]).await;
    wait_for_voters(&second.node, 2).await;
    let stopped = second.stop().await;
    let backup = tempfile::tempdir().unwrap();
    for file in std::fs::read_dir(stopped.dir.path()).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), backup.path().join(file.file_name())).unwrap();
    }
    let join = || FirstStart::Join(Vec::new());
    let second = stopped.restart(join()).await;
    put_collection(&second.node, "forgotten").await;
    let stopped = second.stop().await;
    let error = CatalogNode::start(settings(backup.path(), &stopped.internal, join())).await.err().unwrap();
    assert!(matches!(error, RaftStartError::Outdated { .. }), "{error:?}");
    put_collection(&stopped.restart(join()).await.node, "remembered").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_or_newer_data_directory_is_rejected() {
    let first = TestCoordinator::bootstrap(1).await;
    for number in 0..3 {
        put_collection(&first.node, &format!("collection_{number}")).await;
    }
    assert!(first.node.compact(deadline()).await);
    let stopped = first.kill().await;
    let path = |name: &str| stopped.dir.path().join(name);
    let start = || {
        let bootstrap = FirstStart::Bootstrap { shard_count: 12, initial_groups: 1, replicas: 1 };
        let settings = settings(stopped.dir.path(), &stopped.internal, bootstrap);
        // A node that failed to start releases the log's lock a moment later.
        eventually("the log is unlocked", async move || {
            let error = CatalogNode::start(settings.clone()).await.err().unwrap();
            let in_use = matches!(error, RaftStartError::Log(OpenLogError::InUse { .. }));
            if in_use { Err(error.to_string()) } else { Ok(error) }
        })
    };
    let hide = |name: &str| {
        let (from, to) = (path(name), path(&format!("{name}.hidden")));
        std::fs::rename(&from, &to).unwrap();
        move || std::fs::rename(&to, &from).unwrap()
    };

    let restore = hide("catalog.json");
    let error = start().await;
    assert!(matches!(error, RaftStartError::SnapshotMissing { .. }), "{error:?}");
    restore();
    let (restore_identity, restore_log) = (hide("identity.json"), hide("raft.redb"));
    assert!(matches!(start().await, RaftStartError::IdentityMissing { .. }));
    std::fs::remove_file(path("raft.redb")).unwrap();
    restore_log();
    assert!(matches!(start().await, RaftStartError::IdentityMissing { .. }));
    restore_identity();

    for (name, newer) in [("catalog.json", r#"{"format":4711}"#), ("identity.json", r#"{"format":4711}"#)] {
        let restore = hide(name);
        std::fs::write(path(name), newer).unwrap();
        let error = start().await;
        let causes = atoll_proto::error_chain(&error);
        assert!(causes.contains("newer version of Atoll (format 4711"), "{name}: {causes}");
        restore();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_learner_requests_promotion_again() {
    let mut coordinators = vec![TestCoordinator::bootstrap(1).await];
    for _ in 0..5 {
        coordinators.push(TestCoordinator::join(&[&coordinators[0]]).await);
    }
    let roles = |coordinator: &TestCoordinator| {
        let members = coordinator.node.cluster_info().coordinators;
        members.into_iter().map(|member| (member.id, member.role == "voter")).collect::<Vec<_>>()
    };
    let learner = eventually("five voters and one learner with the catalog", async || {
        let roles = roles(&coordinators[0]);
        let learner = roles.iter().find(|(_, is_voter)| !is_voter).map(|(id, _)| *id);
        let position = coordinators.iter().position(|coordinator| Some(coordinator.node.id()) == learner);
        let has_catalog = position.is_some_and(|index| has_collection(&coordinators[index].node, "memory_entries"));
        if roles.iter().filter(|(_, is_voter)| *is_voter).count() == 5 && has_catalog {
            Ok(position.unwrap())
        } else {
            Err(format!("{roles:?}"))
        }
    })
    .await;
    let learner_node = coordinators.remove(learner);
    let id = learner_node.node.id();
    let stopped = learner_node.kill().await;
    let removed = coordinators.pop().unwrap();
    let first = &coordinators[0];
    first.node.remove_coordinator(removed.node.id(), RequestOrigin::Direct, deadline()).await.unwrap();
    let restarted = stopped.restart(FirstStart::Join(vec![first.internal.clone()])).await;
    eventually("the learner is promoted", async || {
        let roles = roles(first);
        if roles.contains(&(id, true)) { Ok(()) } else { Err(format!("{roles:?}")) }
    })
    .await;
    drop((restarted, removed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sixth_coordinator_is_a_learner_until_a_voter_is_removed() {
    let mut coordinators = vec![TestCoordinator::bootstrap(1).await];
    for _ in 0..5 {
        coordinators.push(TestCoordinator::join(&[&coordinators[0]]).await);
    }
    let first = &coordinators[0].node;
    let voters = || {
        let info = first.cluster_info().coordinators;
        info.iter().filter(|member| member.role == "voter").map(|member| member.id).collect::<Vec<_>>()
    };
    let sixth = eventually("five voters and a caught-up learner", async || {
        let info = first.cluster_info();
        // The fifth voter may be promoted between 2 calls.
        let voters = voters();
        let learner = coordinators.iter().find(|coordinator| !voters.contains(&coordinator.node.id())).unwrap();
        let has_catalog = learner.node.routing_table().version == info.catalog_version;
        if voters.len() == 5 && has_catalog { Ok(&learner.node) } else { Err(format!("{info:?}")) }
    })
    .await;
    put_collection(sixth, "by_a_learner").await;
    let removed = voters()[4];
    first.remove_coordinator(removed, RequestOrigin::Direct, deadline()).await.unwrap();
    for coordinator in &coordinators {
        tokio::spawn(coordinator.node.clone().run_membership_maintenance());
    }
    eventually("the sixth coordinator is promoted", async || {
        if voters().contains(&sixth.id()) { Ok(()) } else { Err(format!("{:?}", voters())) }
    })
    .await;
    assert!(!voters().contains(&removed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_coordinator_is_not_promoted_and_can_be_removed() {
    let first = TestCoordinator::bootstrap(1).await;
    let request = JoinRequest { http: "http://h".to_owned(), internal: "http://127.0.0.1:1".to_owned() };
    let id = first.node.join(request, RequestOrigin::Direct, deadline()).await.unwrap().id;
    let short_deadline = Instant::now() + Duration::from_secs(2);
    let error = first.node.add_coordinator(id, RequestOrigin::Direct, short_deadline).await.unwrap_err();
    assert!(matches!(error, MembershipError::Unreachable { id: actual, .. } if actual == id), "{error:?}");
    put_collection(&first.node, "meanwhile").await;
    first.node.remove_coordinator(id, RequestOrigin::Direct, deadline()).await.unwrap();
    wait_for_voters(&first.node, 1).await;
    put_collection(&first.node, "afterwards").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_coordinator_stops_once_a_leader_confirms_the_removal() {
    let [first, second, third] = start_three().await;
    let id = third.node.id();
    let third = third.stop().await;
    first.node.remove_coordinator(id, RequestOrigin::Direct, deadline()).await.unwrap();
    let others = [first.stop().await, second.stop().await];

    // According to its own log, the coordinator is still a voter, and no leader is running to
    // report its removal.
    let join = || FirstStart::Join(Vec::new());
    let third = third.restart(join()).await;
    let result = timeout(Duration::from_secs(8), third.node.wait_until_stopped()).await;
    assert!(result.is_err(), "a coordinator without a leader must keep running: {result:?}");
    let [first, second] = others;
    let _others = (first.restart(join()).await, second.restart(join()).await);
    assert_eq!(timeout(TEST_TIMEOUT, third.node.wait_until_stopped()).await, Ok(NodeStopReason::Removed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_a_quorum_does_not_confirm_removals() {
    let [first, second, third] = start_three().await;
    let _stopped = (second.stop().await, third.stop().await);
    let short_deadline = Instant::now() + Duration::from_secs(2);
    let error =
        first.node.add_coordinator(CoordinatorId(4711), RequestOrigin::Direct, short_deadline).await.unwrap_err();
    assert!(matches!(error, MembershipError::Timeout | MembershipError::NoLeader), "{error:?}");
}
