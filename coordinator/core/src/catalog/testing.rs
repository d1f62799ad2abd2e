//! Catalog fixtures for the tests of this crate and its dependents.

#![allow(missing_docs, clippy::unwrap_used)]

use super::{
    Catalog, CatalogCommand, CommandOutcome, ReshardRequest, RestorePlan, RestoredClusterSettings, RestoredGroup,
};
use crate::moves::{CleanupItem, PhaseResult};
use atoll_proto::api::admin::{WorkerLocation, WorkerMode};
use atoll_proto::api::moves::MovePhase;
use atoll_proto::internal::agent::{PostgresAddress, PostgresInfo, WorkerRegistration};
use atoll_proto::internal::archive::Stanza;
use atoll_proto::internal::replication::Incarnation;
use atoll_proto::internal::restore::{RecoveryJob, RecoveryTarget, SchemaRepairs};
use atoll_proto::internal::version::MemberVersion;
use atoll_proto::{CoordinatorId, MoveId};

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

/// Returns the command that restores all groups of `archived`, each on its primary.
pub fn restore_command(archived: &Catalog, replicas: u32) -> CatalogCommand {
    let groups = archived.groups.iter().map(|(id, group)| {
        let stanza = Stanza { cluster_id: "c".to_owned(), group: *id, group_name: group.name.clone() };
        RestoredGroup {
            job: RecoveryJob { attempt: "attempt".to_owned(), stanza, target: RecoveryTarget::Latest },
            worker: archived.primary(group).name.clone(),
            system_identifier: archived.primary(group).server_info.system_identifier.clone(),
            repairs: SchemaRepairs { drop: ["s0000_g9".to_owned()].into(), ..SchemaRepairs::default() },
            last_commit_unix_micros: Some(7),
            archive_timeout_seconds: 60,
        }
    });
    let plan = RestorePlan { target: "latest".to_owned(), catalog: archived.clone(), groups: groups.collect() };

    let settings = RestoredClusterSettings {
        cluster_id: "restored".to_owned(),
        replicas,
        coordinator_id: CoordinatorId(1),
        coordinator: archived.coordinators[&CoordinatorId(1)].clone(),
        now_s: 1_000,
    };

    CatalogCommand::RestoreCluster { settings, plan: Box::new(plan) }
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
        pooler: None,
        server_info: PostgresInfo {
            version: "18.4".to_owned(),
            version_num: 180_004,
            pgvector: "0.8.5".to_owned(),
            has_vectorchord: false,
            system_identifier: format!("system of {name}"),
            max_connections: 100,
            cores: 2,
        },
        capacity: 100,
        location: WorkerLocation::default(),
        incarnation: None,
        follows_primary: false,
        archives: false,
        agent_version: MemberVersion::current(),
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

    let (&id, collection) = catalog.collections.first_key_value().unwrap();
    let changed_at = collection.changed_at;
    catalog.apply(workers.len() as u64 + 2, CatalogCommand::MarkCollectionConverged { id, changed_at });
    catalog
}

/// The phases of a successful job after `Planned`.
pub const JOB_PHASES: [MovePhase; 10] = [
    MovePhase::Preparing,
    MovePhase::Copying,
    MovePhase::Indexing,
    MovePhase::CatchingUp,
    MovePhase::Verifying,
    MovePhase::CatchingUp,
    MovePhase::Fencing,
    MovePhase::Switching,
    MovePhase::Cleaning,
    MovePhase::Done,
];

/// Applies a command with the version after the catalog's.
pub fn apply_next(catalog: &mut Catalog, command: CatalogCommand) -> CommandOutcome {
    catalog.apply(catalog.version.0 + 1, command)
}

/// Requests a resharding job with a new token.
pub fn request_reshard(catalog: &mut Catalog, request: ReshardRequest) -> CommandOutcome {
    let token = format!("token {}", catalog.version);
    apply_next(catalog, CatalogCommand::StartReshard { token, request, max_write_pause_ms: 500 })
}

/// Starts a resharding job, which must be accepted.
pub fn start_reshard(catalog: &mut Catalog, request: ReshardRequest) -> MoveId {
    let outcome = request_reshard(catalog, request);
    let CommandOutcome::MoveStarted { id } = outcome else { panic!("the job did not start: {outcome:?}") };
    id
}

/// Advances a job through `phases`. Its verification succeeds.
pub fn advance_job(catalog: &mut Catalog, id: MoveId, phases: &[MovePhase]) {
    for to in phases.iter().copied() {
        let job = &catalog.moves[&id];
        let rows = (job.phase == MovePhase::Verifying).then_some(0);
        let phase_result = PhaseResult { rows, ..PhaseResult::default() };
        let command = CatalogCommand::AdvanceMove { id, decided_at: job.changed_at, to, phase_result };

        assert_eq!(apply_next(catalog, command), CommandOutcome::Done, "{to}");
    }
}

/// Completes all cleanup items of a job.
pub fn clean_up_job(catalog: &mut Catalog, id: MoveId) {
    let job = &catalog.moves[&id];
    let decided_at = job.changed_at;
    let cleanups: Vec<CleanupItem> = job.cleanups.iter().copied().collect();

    for cleanup in cleanups {
        apply_next(catalog, CatalogCommand::CompleteCleanup { id, decided_at, cleanup });
    }
}

/// Runs a resharding job to its end.
pub fn reshard(catalog: &mut Catalog, request: ReshardRequest) -> MoveId {
    let id = start_reshard(catalog, request);
    advance_job(catalog, id, &JOB_PHASES);
    clean_up_job(catalog, id);
    id
}
