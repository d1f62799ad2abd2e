//! Verifies that an agent remembers the coordinators that its configuration does not list.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_agent_registers_with_a_coordinator_that_its_configuration_lacks() {
    let mut cluster = Cluster::start(ClusterOptions::new("learned_coordinators").coordinators(3).workers(1)).await;
    let worker = cluster.layout().workers.remove(0);
    let identity_file = worker.data_dir.with_extension("identity");
    poll::until("the agent to store all coordinators", Duration::from_secs(60), async || {
        let identity = std::fs::read_to_string(&identity_file).unwrap();
        if identity.matches("http://").count() == 3 { Ok(()) } else { Err(identity) }
    })
    .await;

    cluster.kill_worker(&worker).await;
    let config_file = cluster.dev_dir().join("config/w1.toml");
    let config = std::fs::read_to_string(&config_file).unwrap();
    let listed = config.lines().find(|line| line.starts_with("coordinators = ")).unwrap();
    std::fs::write(&config_file, config.replace(listed, r#"coordinators = ["http://127.0.0.1:1"]"#)).unwrap();

    let log_file = cluster.dev_dir().join("logs/w1.log");
    let registrations = || std::fs::read_to_string(&log_file).unwrap().matches(r#""message":"registered""#).count();
    let before = registrations();
    cluster.start_member("w1");
    poll::until("the agent to register", Duration::from_secs(60), async || {
        if registrations() > before { Ok(()) } else { Err("not registered".to_owned()) }
    })
    .await;

    cluster.finish(&[&WORKER_LOSS_LOGS[..], &[r#""target":"openraft::"#]].concat()).await;
}
