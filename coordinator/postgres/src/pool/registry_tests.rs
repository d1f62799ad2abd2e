//! Tests of pool replacement across catalog versions.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::pool::ShardError;
use atoll_common::PostgresTls;
use atoll_proto::CatalogVersion;
use atoll_proto::internal::agent::PostgresAddress;
use futures::FutureExt;
use std::net::TcpListener;
use tokio::time::Instant;

fn route(server: &TcpListener, version: u64) -> WorkerRoute {
    route_to(server.local_addr().unwrap().port(), version)
}

/// Returns a route to worker 1 at a local port, as of catalog version `version`.
pub(crate) fn route_to(port: u16, version: u64) -> WorkerRoute {
    WorkerRoute {
        worker: WorkerId(1),
        name: "w1".to_owned(),
        postgres: PostgresAddress { host: "127.0.0.1".to_owned(), port, database: "atoll".to_owned() },
        pooler: None,
        external_identifier: None,
        agent_url: String::new(),
        max_connections: 2,
        cores: 1,
        version: CatalogVersion(version),
    }
}

fn workers() -> WorkerPools {
    WorkerPools::new(settings())
}

pub(crate) fn settings() -> PoolSettings {
    PoolSettings {
        password: "".into(),
        tls: PostgresTls::off(),
        pool_size: 2,
        max_waiters: 1,
        statement_timeout: Duration::from_secs(1),
    }
}

#[tokio::test]
async fn outdated_route_does_not_replace_the_pool() {
    // These listeners never respond.
    let [old, current, next] = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let workers = workers();
    let pool = workers.pool(&route(&current, 5));
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut run = Box::pin(pool.run(deadline, async |_| Ok(())));
    assert!(run.as_mut().now_or_never().is_none());
    assert!(Arc::ptr_eq(&workers.pool(&route(&old, 4)), &pool));
    assert!(run.as_mut().now_or_never().is_none(), "the request is still waiting for the current server");
    assert!(!Arc::ptr_eq(&workers.pool(&route(&next, 6)), &pool));
    assert!(matches!(run.now_or_never(), Some(Err(ShardError::Unreachable { .. }))), "the server was replaced");
}
