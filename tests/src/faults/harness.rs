//! The cluster, client and clock that consecutive fault cases share.

use crate::api::keys;
use crate::cluster::logs::WORKER_LOSS_LOGS;
use crate::cluster::{Cluster, ClusterOptions};
use crate::history::{Operation, OperationKind, ReadGuarantee, ReadOperation};
use crate::support::poll;
use crate::workload::failover_client::{FailoverClient, REQUEST_TIMEOUT};
use crate::workload::recorded::{Role, Workload, mixed};
use http::Method;
use std::time::{Duration, Instant};

pub(super) const COORDINATORS: u16 = 3;
/// The history's session ID for the harness's own reads. No workload client has it.
const HARNESS_SESSION: u64 = 1_000;
const READ_BACK_TIMEOUT: Duration = Duration::from_secs(30);

/// Warnings and errors that any fault may cause, in addition to [`WORKER_LOSS_LOGS`].
const EXPECTED_LOG_LINES: [&str; 6] = [
    r#""target":"openraft::"#,
    "the coordinator is unreachable",
    r#""code":"shard-unavailable""#,
    r#""code":"write-outcome-unknown""#,
    r#""code":"deadline-exceeded""#,
    "failed to write a batch to a shard",
];

pub(super) struct Harness {
    pub(super) cluster: Cluster,
    pub(super) client: FailoverClient,
    pub(super) epoch: Instant,
}

impl Harness {
    /// Starts a cluster with 3 coordinators and no result cache.
    pub(super) async fn start(options: ClusterOptions) -> Self {
        let cluster = Cluster::start(options.coordinators(COORDINATORS).without_cache()).await;
        let client = connect(&cluster);
        Self { cluster, client, epoch: Instant::now() }
    }

    /// Creates an admin key, which all clients of the harness and of the cluster then send.
    pub(super) async fn require_api_keys(&mut self) {
        let key = keys::create(&self.cluster.client(), "admin", &[]).await;
        self.cluster.use_api_key(key);
        self.client = connect(&self.cluster);
    }

    /// Returns the current time on the clock of all histories.
    pub(super) fn now(&self) -> Duration {
        self.epoch.elapsed()
    }

    pub(super) fn start_workload(&self, roles: Vec<Role>) -> Workload {
        Workload::start(roles, &self.client, self.epoch)
    }

    /// Turns a read by the harness, which started at `invoked` and ends now, into an operation.
    pub(super) fn read_operation(&self, invoked: Duration, read: ReadOperation) -> Operation {
        Operation { session: HARNESS_SESSION, invoked, ended: self.now(), kind: OperationKind::Read(read) }
    }

    /// Reads all namespaces of one run of the [`mixed`] clients from their primaries.
    pub(super) async fn read_back(&self, run: u32) -> Result<Vec<Operation>, String> {
        let path = format!("/v1/collections/{}/search", mixed::COLLECTION);
        let mut reads = Vec::new();

        for namespace in mixed::namespaces(run) {
            let body = mixed::search_body(&namespace, "primary");
            let read = poll::try_until("the final read", READ_BACK_TIMEOUT, async || {
                let invoked = self.now();
                let sending =
                    self.client.try_send(REQUEST_TIMEOUT, |client| client.request(Method::POST, &path).json(&body));
                let response = sending.await?;
                if response.status != 200 {
                    return Err(response.text());
                }

                let read = mixed::search_result(&namespace, ReadGuarantee::Latest, &response.json());
                Ok(self.read_operation(invoked, read))
            });
            reads.push(read.await?);
        }

        Ok(reads)
    }

    /// Stops the cluster. Panics if the shutdown is unclean or a log has an unexpected warning.
    pub(super) async fn finish(self, expected_log_lines: &[&str]) {
        self.cluster.finish(&[expected_log_lines, &EXPECTED_LOG_LINES, &WORKER_LOSS_LOGS].concat()).await;
    }
}

fn connect(cluster: &Cluster) -> FailoverClient {
    FailoverClient::new((1..=COORDINATORS).map(|number| cluster.client_for(number)).collect())
}
