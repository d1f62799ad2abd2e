//! Catalog fixtures for the tests of this crate and its dependents.

#![allow(missing_docs, clippy::unwrap_used)]

use super::{Catalog, CatalogCommand};
use atoll_proto::CoordinatorId;
use atoll_proto::api::admin::WorkerMode;
use atoll_proto::internal::agent::{PostgresAddress, PostgresInfo, WorkerRegistration};
use atoll_proto::internal::replication::Incarnation;

pub fn init(shard_count: u32, initial_groups: u32) -> CatalogCommand {
    init_replicated(shard_count, initial_groups, 1)
}

/// Returns the command that initializes a cluster with `replicas` workers per group.
pub fn init_replicated(shard_count: u32, initial_groups: u32, replicas: u32) -> CatalogCommand {
    CatalogCommand::InitCluster {
        cluster_id: "c".to_owned(),
        shard_count,
        initial_groups,
        replicas,
        coordinator: CoordinatorId(1),
        http: "http://127.0.0.1:7700".to_owned(),
        internal: "http://127.0.0.1:7750".to_owned(),
    }
}

/// Returns the registration of a worker that forms its own group.
pub fn worker(name: &str) -> WorkerRegistration {
    WorkerRegistration {
        uid: format!("uid of {name}"),
        name: name.parse().unwrap(),
        group: None,
        mode: WorkerMode::External,
        agent_url: "http://127.0.0.1:7800".to_owned(),
        postgres: PostgresAddress { host: "127.0.0.1".to_owned(), port: 7900, database: "atoll".to_owned() },
        server_info: PostgresInfo {
            version: "18.4".to_owned(),
            version_num: 180_004,
            pgvector: "0.8.5".to_owned(),
            system_identifier: format!("system of {name}"),
            max_connections: 100,
            cores: 2,
        },
        capacity: 100,
        incarnation: None,
        follows_primary: false,
    }
}

/// Returns the registration of a member of a group with standbys.
pub fn member(name: &str, group: &str) -> WorkerRegistration {
    WorkerRegistration { group: Some(group.parse().unwrap()), incarnation: Some(Incarnation(1)), ..worker(name) }
}

/// Returns a catalog with 4 shards on the first two workers' groups and all collections converged
/// (applied on every server). Worker and group IDs start at 2, and the version is the number of
/// workers plus 2.
pub fn two_groups(workers: &[&str]) -> Catalog {
    let mut catalog = Catalog::default();
    let registrations = workers.iter().map(|name| CatalogCommand::RegisterWorker(worker(name)));
    for (index, command) in (1..).zip(std::iter::once(init(4, 2)).chain(registrations)) {
        catalog.apply(index, command);
    }
    let (id, changed_at) =
        catalog.collections.iter().map(|(id, collection)| (*id, collection.changed_at)).next().unwrap();
    catalog.apply(workers.len() as u64 + 2, CatalogCommand::MarkCollectionConverged { id, changed_at });
    catalog
}
