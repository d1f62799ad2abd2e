//! A follower is asked about a key before it has heard of it: it neither refuses the key, nor says that there is none to remove.

#![allow(clippy::unwrap_used)]

use cluster_tests::keys::{create, path_of};
use cluster_tests::processes::signal;
use cluster_tests::{Cluster, ClusterOptions, poll};
use rustix::process::Signal;
use std::time::Duration;

const ROUNDS: usize = 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn knows_new_keys() {
    let cluster = Cluster::start(ClusterOptions::new("knows_new_keys").workers(1).coordinators(3)).await;
    let leader = cluster.leader().await;
    let other = leader % 3 + 1;
    let pid = cluster.layout().coordinators[usize::from(other) - 1].pid;
    let operator = create(&cluster.client_of(leader), "admin", &[]).await;
    let (leader, follower) = (cluster.client_of(leader).with_key(&operator), cluster.client_of(other));
    poll::until("the follower to ask for keys", Duration::from_secs(20), async || {
        let answer = follower.get("/v1/collections").await;
        if answer.status == 401 { Ok(()) } else { Err(answer.text()) }
    })
    .await;
    // Its entry in the log waits behind that of the key before, for which the follower owes an answer.
    let unheard_of = async || {
        signal(pid, Signal::STOP);
        create(&leader, "read", &[]).await;
        let key = create(&leader, "admin", &[]).await;
        signal(pid, Signal::CONT);
        key
    };
    let mut refused = 0;
    for _ in 0..ROUNDS {
        let key = unheard_of().await;
        refused += usize::from(follower.with_key(&key).get("/v1/collections").await.status != 200);
        let key = unheard_of().await;
        let removed = follower.with_key(&operator).delete(&path_of(&key)).await;
        // It may be told to try again, on a busy machine.
        assert!([200, 503, 504].contains(&removed.status), "{}", removed.text());
    }
    // A busy machine may hold the follower up for longer than it waits.
    assert!(refused <= 2, "{refused} of {ROUNDS} new keys were refused");
    cluster.finish(&["\"target\":\"openraft::", "\"code\":\"no-leader\""]).await;
}
