//! Test helpers that run catalog nodes in this process, connected by HTTP over loopback.

#![allow(clippy::unwrap_used, missing_docs, unreachable_pub, dead_code)]

pub mod agent;

use atoll_common::ClusterSecret;
use atoll_proto::internal::agent::WorkerRegistration;
use atoll_raft::{CatalogNode, FirstStart, RaftSettings};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

pub const TEST_TIMEOUT: Duration = Duration::from_secs(40);

pub fn secret() -> ClusterSecret {
    ClusterSecret::new("test secret")
}

pub fn deadline() -> Instant {
    Instant::now() + TEST_TIMEOUT
}

/// A port that the OS assigns to no other socket while this value exists. The socket is bound with
/// `SO_REUSEADDR` but does not listen, so a test can still listen on the address.
pub struct ReservedPort {
    pub address: SocketAddr,
    _socket: TcpSocket,
}

impl ReservedPort {
    pub fn reserve() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        Self { address: socket.local_addr().unwrap(), _socket: socket }
    }
}

/// A catalog node and its internal listener.
pub struct TestCoordinator {
    pub node: CatalogNode,
    pub internal: String,
    pub dir: TempDir,
    port: ReservedPort,
    server: JoinHandle<()>,
}

/// The data directory and address of a stopped coordinator, from which it can be restarted.
pub struct StoppedCoordinator {
    pub dir: TempDir,
    port: ReservedPort,
    pub internal: String,
}

impl TestCoordinator {
    /// Starts a new cluster of 12 shards, which are placed once `initial_groups` groups register.
    pub async fn bootstrap(initial_groups: u32) -> Self {
        let first_start = FirstStart::Bootstrap { shard_count: 12, initial_groups, replicas: 1 };
        Self::start(tempfile::tempdir().unwrap(), ReservedPort::reserve(), first_start).await
    }

    pub async fn join(others: &[&Self]) -> Self {
        let first_start = FirstStart::Join(others.iter().map(|other| other.internal.clone()).collect());
        Self::start(tempfile::tempdir().unwrap(), ReservedPort::reserve(), first_start).await
    }

    pub async fn start(dir: TempDir, port: ReservedPort, first_start: FirstStart) -> Self {
        Self::start_with(dir, port, first_start, None).await
    }

    async fn start_with(
        dir: TempDir,
        port: ReservedPort,
        first_start: FirstStart,
        force_new_cluster_after: Option<Duration>,
    ) -> Self {
        let listener = TcpListener::bind(port.address).await.unwrap();
        let internal = format!("http://{}", port.address);
        let settings = RaftSettings { force_new_cluster_after, ..settings(dir.path(), &internal, first_start) };
        let node =
            eventually("the data directory is free", async || match CatalogNode::start(settings.clone()).await {
                Ok(node) => Ok(node),
                Err(error) => Err(format!("{error:?}")),
            })
            .await;
        let router = atoll_coordinator::http::routes::internal::router(node.clone(), secret(), CatalogNode::health);
        let server = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { node, internal, dir, port, server }
    }

    /// Shuts down Raft and then the listener, so that open connections cannot keep the node alive.
    pub async fn stop(self) -> StoppedCoordinator {
        self.node.shutdown().await;
        self.kill().await
    }

    /// Stops the listener without shutting down Raft. This is the closest to a crash that is
    /// possible within one process.
    pub async fn kill(self) -> StoppedCoordinator {
        self.server.abort();
        let _ = self.server.await;
        StoppedCoordinator { dir: self.dir, port: self.port, internal: self.internal }
    }
}

impl StoppedCoordinator {
    pub async fn restart(self, first_start: FirstStart) -> TestCoordinator {
        TestCoordinator::start(self.dir, self.port, first_start).await
    }

    /// Restarts the coordinator as the only member of its cluster.
    pub async fn force_new_cluster(self) -> TestCoordinator {
        let delay = Some(Duration::from_secs(1));
        TestCoordinator::start_with(self.dir, self.port, FirstStart::Join(Vec::new()), delay).await
    }
}

pub fn settings(dir: &Path, internal: &str, first_start: FirstStart) -> RaftSettings {
    RaftSettings {
        tls: None,
        data_dir: dir.to_path_buf(),
        first_start,
        bootstrap_peers: Vec::new(),
        force_new_cluster_after: None,
        secret: secret(),
        http: format!("{internal}/http"),
        internal: internal.to_owned(),
        timing: Default::default(),
    }
}

/// Polls `check` until it succeeds. Panics with the last error after `TEST_TIMEOUT`.
pub async fn eventually<T>(description: &str, mut check: impl AsyncFnMut() -> Result<T, String>) -> T {
    let deadline = deadline();
    loop {
        match check().await {
            Ok(value) => return value,
            Err(last_error) if Instant::now() > deadline => {
                panic!("timed out waiting for: {description}: {last_error}")
            }
            Err(_) => sleep(Duration::from_millis(20)).await,
        }
    }
}

/// Waits until one of `coordinators` is the leader, and returns its index.
pub async fn leader_index(coordinators: &[TestCoordinator]) -> usize {
    eventually("a leader is elected", async || {
        let position = coordinators.iter().position(|coordinator| coordinator.node.is_leader());
        position.ok_or_else(|| {
            format!("{:?}", coordinators.iter().map(|c| c.node.cluster_info().leader).collect::<Vec<_>>())
        })
    })
    .await
}

pub fn worker(name: &str, agent_url: &str) -> WorkerRegistration {
    let mut worker =
        WorkerRegistration { agent_url: agent_url.to_owned(), ..atoll_core::catalog::testing::worker(name) };
    // Workers must not share a PostgreSQL address.
    name.clone_into(&mut worker.postgres.database);
    worker
}
