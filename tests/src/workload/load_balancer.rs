//! A client-side load balancer for tests. It polls each coordinator's `/readyz`, sends requests
//! round-robin to the ready ones, and tries the next one if a connection is refused.

use crate::Cluster;
use crate::api::client::{TestClient, TestRequest, TestResponse};
use futures::future::join_all;
use http::Method;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;

const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Distributes requests over a cluster's coordinators.
#[derive(Debug)]
pub struct LoadBalancer {
    coordinators: Arc<Vec<Backend>>,
    next_index: AtomicUsize,
    health_checks: JoinHandle<()>,
}

#[derive(Debug)]
struct Backend {
    client: TestClient,
    ready: AtomicBool,
}

impl LoadBalancer {
    /// Creates a load balancer for coordinators 1 to `coordinators`, which are assumed to be ready.
    pub fn new(cluster: &Cluster, coordinators: u16) -> Self {
        let backend = |number| Backend { client: cluster.client_for(number), ready: AtomicBool::new(true) };
        let coordinators: Arc<Vec<_>> = Arc::new((1..=coordinators).map(backend).collect());
        let health_checks = tokio::spawn(run_health_checks(Arc::clone(&coordinators)));
        Self { coordinators, next_index: AtomicUsize::new(0), health_checks }
    }

    /// Sends a request to the next ready coordinator. Fails if no response arrives.
    pub async fn send(&self, build: impl Fn(&TestClient) -> TestRequest<'_>) -> Result<TestResponse, String> {
        let first = self.next_index.fetch_add(1, Ordering::Relaxed);
        let candidates =
            (0..self.coordinators.len()).map(|offset| &self.coordinators[(first + offset) % self.coordinators.len()]);
        let mut last_error = "no coordinator is ready".to_owned();
        for coordinator in candidates.filter(|coordinator| coordinator.ready.load(Ordering::Relaxed)) {
            match build(&coordinator.client).try_send().await {
                Err(error) if error.contains("refused") => last_error = error,
                response => return response,
            }
        }
        Err(last_error)
    }
}

impl Drop for LoadBalancer {
    fn drop(&mut self) {
        self.health_checks.abort();
    }
}

async fn run_health_checks(coordinators: Arc<Vec<Backend>>) {
    join_all(coordinators.iter().map(follow_readiness)).await;
}

/// A slow response does not count as a failure. On a busy machine, all coordinators can be slow at
/// the same time.
async fn follow_readiness(backend: &Backend) {
    loop {
        let response = backend.client.request(Method::GET, "/readyz").try_send().await;
        backend.ready.store(response.is_ok_and(|response| response.status == 200), Ordering::Relaxed);
        tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
    }
}
