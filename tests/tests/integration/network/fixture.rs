//! A cluster in network namespaces, with a collection that has a namespace on each group.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::api::findings;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::PRIMARY_LOSS_LOGS;
use cluster_tests::cluster::{moves, standbys};
use cluster_tests::faults::injectors::network::{Network, run_isolated};
use cluster_tests::support::poll;
use cluster_tests::workload::traffic::TrafficGenerator;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
const COORDINATORS: u16 = 3;
const PARTITION_LOGS: [&str; 6] = [
    r#""target":"openraft::"#,
    r#""code":"no-leader""#,
    r#""code":"shard-unavailable""#,
    "the coordinator is unreachable",
    "a statement could not be cancelled in time",
    "failed to commit a replication state change",
];

pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    pub(super) network: Network,
    /// A namespace of the collection `c` for each group. Each has an entry with the key `k`.
    pub(super) namespaces: BTreeMap<String, String>,
}

/// Runs `test` on a new cluster, ends its faults, and waits until no coordinator has a finding.
pub(super) fn run(options: ClusterOptions, test: impl AsyncFnOnce(&mut Fixture) + Send) {
    let result = run_isolated(async move || {
        let mut fixture = Box::pin(Fixture::start(options)).await;
        Box::pin(test(&mut fixture)).await;

        fixture.network.heal();
        for number in 1..=COORDINATORS {
            fixture.cluster.wait_until_ready(number).await;
            findings::wait_for_none(&fixture.cluster.client_for(number)).await;
        }

        fixture.cluster.finish(&[&PARTITION_LOGS[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
    });
    result.unwrap();
}

/// Returns the numbers of the other 2 coordinators.
pub(super) fn peers_of(coordinator: u16) -> [u16; 2] {
    [coordinator % COORDINATORS + 1, (coordinator + 1) % COORDINATORS + 1]
}

/// Stops the clients once each has completed more requests, and asserts that none has failed.
pub(super) async fn assert_no_failures(clients: Vec<TrafficGenerator>) {
    for client in clients {
        client.wait_for_successes(8, TIMEOUT).await;

        let requests = client.stop().await;
        let failed: Vec<_> = requests.iter().filter(|request| !request.succeeded()).collect();
        assert!(failed.is_empty(), "{} of {} requests failed: {:?}", failed.len(), requests.len(), failed[0]);
    }
}

impl Fixture {
    async fn start(options: ClusterOptions) -> Self {
        let replicas = options.replicas;
        let options = options.coordinators(COORDINATORS).workers(2 * replicas).shards(2).without_cache();
        let mut cluster = Cluster::start(options).await;
        let network = Network::attach(&mut cluster).await;

        let client = cluster.client();
        if replicas > 1 {
            standbys::wait_until_healthy_with(&client, replicas).await;
        }
        client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
        for number in 1..=COORDINATORS {
            cluster.client_for(number).wait_until_active("c").await;
        }

        let mut namespaces = BTreeMap::new();
        for namespace in (0..12).map(|number| format!("n{number}")) {
            client.put(&entry_path("c", &namespace, "k"), &json!({"vector": [1, 2]})).await.expect(201);
            let (_, group) = moves::shard_of(&client, "c", &namespace).await;
            namespaces.insert(group, namespace);
        }
        assert_eq!(namespaces.len(), 2);

        Self { cluster, network, namespaces }
    }

    /// Calls [`Self::start_client`] for each of these coordinators.
    pub(super) fn start_clients(&self, coordinators: [u16; 2]) -> Vec<TrafficGenerator> {
        coordinators.map(|number| self.start_client(self.cluster.client_for(number), number)).into()
    }

    /// Starts a client that writes and reads its own entry on each group.
    pub(super) fn start_client(&self, client: TestClient, client_number: u16) -> TrafficGenerator {
        let key = format!("client-{client_number}");
        let paths: Vec<String> = self.namespaces.values().map(|name| entry_path("c", name, &key)).collect();

        TrafficGenerator::start(client, move |client, number| {
            let path = &paths[(number / 2) as usize % paths.len()];
            match number % 2 {
                0 => client.request(Method::PUT, path).json(&json!({"vector": [1, number]})),
                _ => client.request(Method::GET, path),
            }
        })
    }

    /// Returns the name of one of the group's standbys.
    pub(super) async fn standby(&self, group: &str) -> String {
        let primary = standbys::primary(&self.cluster.client(), group).await;
        let mut workers = self.cluster.layout().workers.into_iter();

        workers.find(|worker| worker.group == group && worker.name != primary).unwrap().name
    }

    /// Returns the groups' generations, which every failover increases.
    pub(super) async fn generations(&self, coordinator: u16) -> Vec<u64> {
        let groups = standbys::groups(&self.cluster.client_for(coordinator)).await;
        groups.iter().map(|group: &Value| group["generation"].as_u64().unwrap()).collect()
    }

    pub(super) async fn wait_until_not_ready(&self, coordinator: u16, reason: &str) {
        let client = self.cluster.client_for(coordinator);
        poll::until(&format!("the coordinator to report `{reason}`"), TIMEOUT, async || {
            let response = client.get("/readyz").await;
            if response.status == 503 && response.text().contains(reason) { Ok(()) } else { Err(response.text()) }
        })
        .await;
    }
}
