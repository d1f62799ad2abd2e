//! A history in a cluster with 2 replicated groups: late commits, restarts, a move and a failover.

use super::recorder::{self, Role, Sessions};
use crate::index_files::metrics::AgentMetrics;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::PRIMARY_LOSS_LOGS;
use cluster_tests::cluster::{moves, sql, standbys};
use cluster_tests::fixtures::{keyword, quantized};
use cluster_tests::{Cluster, ClusterOptions};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn searches_reflect_every_acknowledged_write() {
    let options =
        ClusterOptions::new("index_history").short_deadline().workers(6).replicas(3).coordinators(2).short_intervals();
    let mut cluster = Cluster::start(ClusterOptions { shards: 4, ..options }).await;
    let clients = [cluster.client_for(1), cluster.client_for(2)];
    let client = &clients[0];
    standbys::wait_until_healthy(client).await;
    quantized::create(client).await;
    keyword::enable(client).await;
    clients[1].wait_until_active("c").await;
    keyword::wait_until_indexed(&clients[1], "c", "filler").await;
    let sessions = Sessions::start(clients.clone(), &[Role::Primary, Role::Standby]);

    let (primary, table) = quantized::table_of_n0(&cluster, client).await;
    let manual = sql::SqlSession::open(&primary.owner_dsn()).await;
    let commit_late = async |update: &str| {
        manual.run(&format!("begin; {}; {update}", recorder::insert_sql(&table))).await;
        sessions.wait_for_searches("an open transaction").await;
        manual.run("commit").await;
    };
    sessions.put_manually(&table, commit_late).await;
    sessions.wait_for_searches("a late commit").await;

    sessions.remove_manually(&table, async |update| manual.run(update).await).await;
    sessions.wait_for_searches("a manual update").await;
    sessions.put_manually(&table, async |update| manual.run(update).await).await;
    sessions.wait_for_searches("a second manual update").await;

    let metrics = AgentMetrics::of(&cluster, &primary);
    let builds = metrics.builds().await;
    manual.run(&format!("vacuum full {table}")).await;
    sessions.wait_for_searches("VACUUM FULL").await;
    metrics.wait_for_build_after(builds).await;

    // The restarts below reopen saved indexes. The sessions' writes keep the checkpoints frequent.
    metrics.wait_until_saved(async || {}).await;
    cluster.kill(primary.agent_pid).await;
    cluster.start_member(&primary.name);
    sessions.wait_for_searches("an agent restart").await;
    standbys::wait_until_healthy(client).await;
    assert_eq!(metrics.builds().await, 0, "the agent must reuse its saved indexes");

    let (primary, _) = quantized::table_of_n0(&cluster, client).await;
    cluster.kill_postgres(cluster.postmaster(&primary).unwrap()).await;
    sessions.wait_for_searches("a PostgreSQL crash").await;
    standbys::wait_until_healthy(client).await;

    let (shard, group) = moves::shard_of(client, "c", "n0").await;
    let id = moves::start(client, shard, if group == "g1" { "g2" } else { "g1" }).await;
    assert_eq!(moves::wait_until_finished(client, id).await["phase"], "done");
    sessions.wait_for_searches("a move").await;

    let (primary, _) = quantized::table_of_n0(&cluster, client).await;
    cluster.kill_worker(&primary).await;
    sessions.wait_for_searches("a failover").await;
    assert_ne!(standbys::primary(client, &primary.group).await, primary.name);

    sessions.check().await;
    let other_logs = [r#""target":"openraft::"#, r#""code":"shard-unavailable""#];
    cluster.finish(&[&WORKER_LOSS_LOGS[..], &PRIMARY_LOSS_LOGS, &other_logs].concat()).await;
}
