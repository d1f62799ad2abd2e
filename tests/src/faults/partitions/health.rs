//! Samples the coordinators' findings and readiness.

use crate::api::client::TestClient;
use crate::api::findings;
use crate::cluster::standbys;
use crate::faults::harness::{COORDINATORS, Harness};
use crate::support::poll;
use futures::future::join_all;
use std::cell::Cell;
use std::time::Duration;

const READINESS_INTERVAL: Duration = Duration::from_millis(500);
const DOCTOR_INTERVAL: Duration = Duration::from_secs(4);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The base URLs of the coordinators that met a condition at one time.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) at: Duration,
    pub(super) coordinator_urls: Vec<String>,
}

impl Sample {
    pub(super) fn includes(&self, coordinator_url: &str) -> bool {
        self.coordinator_urls.iter().any(|url| url == coordinator_url)
    }
}

/// Samples which coordinators are ready, until `stop` is set.
pub(super) async fn sample_readiness(harness: &Harness, stop: &Cell<bool>) -> Vec<Sample> {
    sample(harness, stop, READINESS_INTERVAL, async |client| client.get("/readyz").await.status == 200).await
}

/// Samples which coordinators report a finding with the severity `error`, until `stop` is set.
pub(super) async fn sample_errors(harness: &Harness, stop: &Cell<bool>) -> Vec<Sample> {
    sample(harness, stop, DOCTOR_INTERVAL, async |client| {
        findings::list(client).await.iter().any(|finding| finding["severity"] == "error")
    })
    .await
}

async fn sample(
    harness: &Harness,
    stop: &Cell<bool>,
    interval: Duration,
    condition: impl AsyncFn(&TestClient) -> bool,
) -> Vec<Sample> {
    let clients: Vec<_> = (1..=COORDINATORS).map(|number| harness.cluster.client_for(number)).collect();
    let mut samples = Vec::new();

    while !stop.get() {
        let checks = clients.iter().map(async |client| condition(client).await.then(|| client.base_url().to_owned()));
        let coordinator_urls = join_all(checks).await.into_iter().flatten().collect();

        samples.push(Sample { at: harness.now(), coordinator_urls });
        tokio::time::sleep(interval).await;
    }

    samples
}

/// Waits until every coordinator is ready, has no finding, and reports all workers in sync.
pub(super) async fn wait_until_clean(harness: &Harness) -> Result<(), String> {
    let clients: Vec<_> = (1..=COORDINATORS).map(|number| harness.cluster.client_for(number)).collect();

    poll::try_until("doctor to be clean", RECOVERY_TIMEOUT, async || {
        tokio::time::sleep(READINESS_INTERVAL).await;

        for client in &clients {
            let readiness = client.get("/readyz").await;
            let groups = standbys::groups(client).await;
            if !readiness.is_fully_ready() || !groups.iter().all(|group| standbys::is_healthy(group, 3)) {
                return Err(format!("{} {}", readiness.text(), serde_json::json!(groups)));
            }

            if let Some(finding) = findings::list(client).await.first() {
                return Err(finding.to_string());
            }
        }
        Ok(())
    })
    .await
}
