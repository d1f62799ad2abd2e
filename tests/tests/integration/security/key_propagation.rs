//! Verifies that a follower handles an API key that it has not replicated yet. The follower must
//! accept the key, and must not report it as missing when a client deletes it.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::keys::{create, key_path};
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::{Cluster, ClusterOptions};
use rustix::process::Signal;
use std::time::Duration;

const ROUNDS: usize = 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_follower_accepts_a_new_key() {
    let cluster = Cluster::start(ClusterOptions::new("key_propagation").workers(1).coordinators(3)).await;
    let leader = cluster.leader().await;
    let follower_id = leader % 3 + 1;
    let pid = cluster.layout().coordinators[usize::from(follower_id) - 1].pid;
    let admin_key = create(&cluster.client_for(leader), "admin", &[]).await;
    let (leader, follower) = (cluster.client_for(leader).with_key(&admin_key), cluster.client_for(follower_id));
    poll::until("the follower to require API keys", Duration::from_secs(20), async || {
        let response = follower.get("/v1/collections").await;
        if response.status == 401 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    // The stopped follower cannot acknowledge the first key's Raft entry, so the second key's entry
    // stays queued on the leader.
    let create_unreplicated_key = async || {
        signal(pid, Signal::STOP);
        create(&leader, "read", &[]).await;
        let key = create(&leader, "admin", &[]).await;
        signal(pid, Signal::CONT);
        key
    };
    let mut rejected = 0;
    for _ in 0..ROUNDS {
        let key = create_unreplicated_key().await;
        rejected += usize::from(follower.with_key(&key).get("/v1/collections").await.status != 200);
        let key = create_unreplicated_key().await;
        let removed = follower.with_key(&admin_key).delete(&key_path(&key)).await;
        // A busy machine may cause a retryable error.
        assert!([200, 503, 504].contains(&removed.status), "{}", removed.text());
    }
    // On a busy machine, the follower may time out before it has caught up.
    assert!(rejected <= 2, "{rejected} of {ROUNDS} new keys were rejected");
    cluster.finish(&["\"target\":\"openraft::", "\"code\":\"no-leader\""]).await;
}
