//! The connections over which a routed copy's target reads the source groups, as the move role. A
//! source on the target's own server is read in the same way.

use super::{blocked, failed};
use crate::config::secret::Secret;
use crate::moves::sql::sessions::{SESSION_OPTIONS, STATEMENT_TIMEOUT, application_name};
use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::server::idle_connection::IdleConnection;
use crate::state::worker::WorkerContext;
use atoll_common::Reloadable;
use atoll_proto::internal::agent::{MOVE_ROLE, PostgresAddress};
use atoll_proto::internal::moves::MoveSpec;
use atoll_proto::{GroupId, error_chain};
use std::collections::BTreeMap;

/// Settings for each reader, in addition to those of every move session.
///
/// - The agent bounds each wait itself, because a batch of large rows may stream for a long time.
/// - The source ends the snapshot of a target that hangs.
/// - The planner settings force index scans, whatever the statistics and the parameters are.
const READER_OPTIONS: &str = "-c statement_timeout=0 -c idle_session_timeout=0 \
    -c idle_in_transaction_session_timeout=10min -c jit=off -c max_parallel_workers_per_gather=0 \
    -c enable_seqscan=off -c enable_sort=off -c plan_cache_mode=force_generic_plan";

/// The idle connection to each source. They stay open between commands, so that the cutover need
/// not connect.
#[derive(Debug, Default)]
pub(super) struct SourceReaders(BTreeMap<PostgresAddress, IdleConnection>);

impl SourceReaders {
    /// Returns a session on a source group's primary.
    pub(super) async fn take(
        &mut self,
        worker: &WorkerContext,
        spec: &MoveSpec,
        group: GroupId,
    ) -> Result<PgSession, PgError> {
        let Some(address) = spec.source_addresses.get(&group) else {
            return Err(failed(format!("source group {group} was removed")));
        };

        let idle = self.0.entry(address.clone()).or_default();
        let connecting = Box::pin(connect(worker, spec, address));
        idle.take_or_connect(worker, connecting).await.map_err(|error| {
            blocked(format!(
                "failed to connect to source group {group} as `{MOVE_ROLE}` ({}): check that the target's agent can \
                 reach that server, and that its pg_hba.conf admits the role",
                error_chain(&error)
            ))
        })
    }

    /// Stores a session for reuse. It must not be in a transaction.
    pub(super) fn store(&mut self, spec: &MoveSpec, group: GroupId, reader: PgSession) {
        if let Some(idle) = spec.source_addresses.get(&group).and_then(|address| self.0.get_mut(address)) {
            idle.store(reader);
        }
    }
}

async fn connect(worker: &WorkerContext, spec: &MoveSpec, address: &PostgresAddress) -> Result<PgSession, PgError> {
    let password_file = worker.config.postgres_password_file.clone();
    let password = Reloadable::new(move || Secret::read_without_warning(&password_file))
        .map_err(|error| blocked(error_chain(&error)))?;
    let options = ConnectOptions {
        host: address.host.clone(),
        address: None,
        port: address.port,
        user: MOVE_ROLE.to_owned(),
        password: Some(password),
        database: address.database.clone(),
        maintenance_database: None,
        tls: worker.credentials.postgres_tls.clone(),
    };

    let name = reader_name(spec);
    let settings = format!("{SESSION_OPTIONS} {READER_OPTIONS}");
    options.connect_for_moves(&name, STATEMENT_TIMEOUT, &settings).await
}

/// Terminates the targets' backends on a source, whose locks could block the cleanup.
pub async fn terminate(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    let statement = "select pg_terminate_backend(pid) from pg_stat_activity
                      where application_name = $1 and datname = current_database()";
    match session.query("terminate the targets' sessions", statement, &[&reader_name(spec)]).await {
        // On an external server the agent may lack this privilege. The backends then end when their
        // targets clean up, or when they time out.
        Err(error) if error.is_permission_denied() => Ok(()),
        result => result.map(drop),
    }
}

fn reader_name(spec: &MoveSpec) -> String {
    format!("{}-reader", application_name(spec.id))
}
