//! Coordinators in this process, talking over real loopback HTTP.

#![allow(clippy::unwrap_used, missing_docs, unreachable_pub, dead_code)]

pub mod agent;

use atoll::raft::{CatalogNode, FirstStart, RaftSettings};
use atoll_proto::agent::RegisterWorker;
use atoll_trust::ClusterSecret;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

pub const PATIENCE: Duration = Duration::from_secs(40);

pub fn secret() -> ClusterSecret {
    ClusterSecret::new("test secret")
}

pub fn deadline() -> Instant {
    Instant::now() + PATIENCE
}

/// A port that the system gives to nobody else as long as this is there: it is bound, and whoever names it may listen on it.
pub struct Port {
    pub address: SocketAddr,
    _bound: TcpSocket,
}

impl Port {
    pub fn take() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        Self { address: socket.local_addr().unwrap(), _bound: socket }
    }
}

/// One coordinator and its internal listener.
pub struct Coordinator {
    pub node: CatalogNode,
    pub internal: String,
    pub dir: TempDir,
    port: Port,
    server: JoinHandle<()>,
}

/// What a coordinator leaves behind when it dies.
pub struct Remains {
    pub dir: TempDir,
    port: Port,
    pub internal: String,
}

impl Coordinator {
    pub async fn bootstrap(initial_groups: u32) -> Self {
        let first_start = FirstStart::Bootstrap { shard_count: 12, initial_groups, replicas: 1 };
        Self::start(tempfile::tempdir().unwrap(), Port::take(), first_start).await
    }

    pub async fn join(others: &[&Self]) -> Self {
        let first_start = FirstStart::Join(others.iter().map(|other| other.internal.clone()).collect());
        Self::start(tempfile::tempdir().unwrap(), Port::take(), first_start).await
    }

    pub async fn start(dir: TempDir, port: Port, first_start: FirstStart) -> Self {
        Self::start_as(dir, port, first_start, None).await
    }

    async fn start_as(dir: TempDir, port: Port, first_start: FirstStart, alone_after: Option<Duration>) -> Self {
        let listener = TcpListener::bind(port.address).await.unwrap();
        let internal = format!("http://{}", port.address);
        let settings = RaftSettings { alone_after, ..settings(dir.path(), &internal, first_start) };
        let node =
            eventually("the data directory is free", async || match CatalogNode::start(settings.clone()).await {
                Ok(node) => Ok(node),
                Err(error) => Err(format!("{error:?}")),
            })
            .await;
        let router = atoll::http::internal::router(node.clone(), secret(), Default::default);
        let server = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { node, internal, dir, port, server }
    }

    /// Ends it, Raft first: no connection that is still open keeps it alive.
    pub async fn stop(self) -> Remains {
        self.node.shutdown().await;
        self.kill().await
    }

    /// Ends it without telling Raft, as far as that can be had in one process.
    pub async fn kill(self) -> Remains {
        self.server.abort();
        let _ = self.server.await;
        Remains { dir: self.dir, port: self.port, internal: self.internal }
    }
}

impl Remains {
    pub async fn restart(self, first_start: FirstStart) -> Coordinator {
        Coordinator::start(self.dir, self.port, first_start).await
    }

    /// Starts it as one that the others will never join again.
    pub async fn go_on_alone(self) -> Coordinator {
        let soon = Some(Duration::from_secs(1));
        Coordinator::start_as(self.dir, self.port, FirstStart::Join(Vec::new()), soon).await
    }
}

pub fn settings(dir: &Path, internal: &str, first_start: FirstStart) -> RaftSettings {
    RaftSettings {
        tls: None,
        data_dir: dir.to_path_buf(),
        first_start,
        alone_after: None,
        secret: secret(),
        http: format!("{internal}/http"),
        internal: internal.to_owned(),
    }
}

/// Asks until the answer is good; fails with the last bad one.
pub async fn eventually<T>(what: &str, mut ask: impl AsyncFnMut() -> Result<T, String>) -> T {
    let deadline = deadline();
    loop {
        match ask().await {
            Ok(found) => return found,
            Err(last) if Instant::now() > deadline => panic!("not in time: {what}: {last}"),
            Err(_) => sleep(Duration::from_millis(20)).await,
        }
    }
}

pub async fn leader_of(coordinators: &[Coordinator]) -> usize {
    eventually("there is one leader", async || {
        let position = coordinators.iter().position(|coordinator| coordinator.node.is_leader());
        position.ok_or_else(|| {
            format!("{:?}", coordinators.iter().map(|c| c.node.cluster_info().leader).collect::<Vec<_>>())
        })
    })
    .await
}

pub fn worker(name: &str, agent_url: &str) -> RegisterWorker {
    let mut worker = RegisterWorker { agent_url: agent_url.to_owned(), ..atoll_core::catalog::testing::worker(name) };
    // No two may name the same.
    name.clone_into(&mut worker.postgres.database);
    worker
}
