//! The coordinator that leads reaches the other coordinators and no worker, so nobody takes its place. Through the others it keeps the primary
//! serving, and has another take over when that dies; and operators are told what is so.

use cluster_tests::group_faults::{GroupFault, GroupRange};
use cluster_tests::not_tried;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outlives_a_cut_off_leader() {
    let mut range = GroupRange::start("outlives_a_cut_off_leader", true).await;
    for fault in [false, true].map(|kills_primary| GroupFault::CutLeader { kills_primary }) {
        if let Some(obstacle) = range.obstacle(fault) {
            not_tried(&format!("no packets can be lost: {obstacle}"));
            break;
        }
        let trial = range.run(fault).await;
        println!("{trial}");
        assert!(trial.is_fine(), "{trial}");
    }
    range.finish().await;
}
