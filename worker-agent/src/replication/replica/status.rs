//! Observes a server's replication role, WAL position and standbys.
//!
//! A group's *generation* is its failover epoch. Each promoted primary commits a *generation
//! record*, a row in `atoll.generation`. A standby is *fenced* once it is reported as `Detached`.

use super::error::ReplicaError;
use super::{QUERY_TIMEOUT, ReplicaServer, settings};
use crate::postgres::Row;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::postgres::types::PgLsn;
use crate::server::data_files;
use crate::server::run_state::ServerRunState;
use atoll_proto::internal::replication::{PostgresState, ReplicaId, WalPosition};
use atoll_proto::{Generation, Lsn, WorkerId};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::SystemTime;

/// A group's initial generation, which applies to WAL without a generation record.
pub(super) const FIRST_GENERATION: Generation = Generation(1);

/// The replication status of a server at one point in time.
#[derive(Debug, Clone)]
pub struct ServerObservation {
    pub server: PostgresState,
    /// The end of the WAL. `None` while the server is stopped.
    pub position: Option<WalPosition>,
    /// True if the server is a standby whose WAL receiver is streaming.
    pub connected: bool,
    /// The timeline in the newest generation record. `None` if there is no record.
    pub(super) timeline: Option<i32>,
    /// The synchronous set in the server's effective settings. `None` in a standby's configuration,
    /// which lists no real standby.
    pub synchronous_set: Option<BTreeSet<ReplicaId>>,
    /// The number of replicas that a commit waits for, including this one. 0 without a synchronous set.
    pub synchronous_quorum: u32,
    /// True if the checkpointer has no reload of the configuration pending.
    pub is_checkpointer_idle: bool,
    /// The standbys that stream from this server. Empty unless it is a primary.
    pub streaming: BTreeMap<ReplicaId, StandbyProgress>,
}

/// A standby's positions, from the primary's `pg_stat_replication`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StandbyProgress {
    /// WAL up to this LSN is durable on the standby.
    pub flushed: Lsn,
    /// WAL up to this LSN is visible to the standby's queries.
    pub replayed: Lsn,
    /// The time of the standby's last reply, on its own clock. `None` before the first reply.
    pub reply_time: Option<SystemTime>,
}

impl ReplicaServer {
    /// Observes the server. Resumes paused WAL replay if it delays fencing.
    ///
    /// The result is `Detached` only if the WAL position can no longer advance: the server has no
    /// WAL receiver, no upstream in effect or in its file, and no WAL left to replay.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot be queried, is shutting down, or is between following and detached.
    pub async fn observe(&self) -> Result<ServerObservation, ReplicaError> {
        let run_state = self.run_control.current();
        if run_state == ServerRunState::Stopping {
            return Err(ReplicaError::NotReady("the server is shutting down"));
        }

        if matches!(run_state, ServerRunState::Exited | ServerRunState::Stopped) {
            let standby = self.layout.standby_signal().exists();
            let server = PostgresState::Stopped { standby };
            return Ok(ServerObservation {
                server,
                position: None,
                connected: false,
                timeline: None,
                synchronous_set: None,
                synchronous_quorum: 0,
                is_checkpointer_idle: false,
                streaming: BTreeMap::new(),
            });
        }

        let mut cached = self.status_session.lock().await;
        let session = match cached.take().filter(|session| !session.is_closed()) {
            Some(session) => session,
            None => self.owner_options()?.connect(QUERY_TIMEOUT).await?,
        };
        let result = query_status(&session).await?;

        // Keep the connection only after a complete observation. Each backend reloads the
        // configuration files itself, so one that read a half-written file can report wrong
        // settings indefinitely. A new backend inherits the postmaster's.
        let observed = result?;
        *cached = Some(session);
        self.account_for_pending_config(observed)
    }

    /// Reports a detached server as following if its configuration file names an upstream. Any
    /// reload could start streaming, so the agent must rewrite the file before it reports the
    /// server as fenced.
    fn account_for_pending_config(&self, observed: ServerObservation) -> Result<ServerObservation, ReplicaError> {
        if observed.server != PostgresState::Detached {
            return Ok(observed);
        }

        let path = self.layout.replica_settings_file();
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(observed),
            Err(error) => return Err(data_files::file_error(&path)(error).into()),
        };

        let server =
            settings::parse_upstream(&text).map_or(observed.server, |worker| PostgresState::Following { worker });
        Ok(ServerObservation { server, ..observed })
    }
}

/// Queries the server. The outer error is a failed query. The inner error means that the server is
/// in transition.
async fn query_status(session: &PgSession) -> Result<Result<ServerObservation, ReplicaError>, PgError> {
    let row = session.query_one("report its replication status", include_str!("status.sql"), &[]).await?;
    let lsn = |name: &str| row.get::<_, Option<PgLsn>>(name).map_or(Lsn(0), |lsn| Lsn(lsn.into()));

    let last_generation = if row.get("has_generations") {
        let statement = "select generation, timeline from atoll.generation order by generation desc limit 1";
        session.query_opt("read its generation record", statement, &[]).await?
    } else {
        None
    };

    let upstream = row.get::<_, Option<String>>("follows").and_then(|text| text.parse().ok()).map(WorkerId);
    let server = match (row.get("in_recovery"), row.get("receives"), upstream) {
        (false, _, _) => PostgresState::Primary,
        (true, true, Some(worker)) => PostgresState::Following { worker },
        // The WAL receiver has not exited yet, or `primary_conninfo` was set manually.
        (true, true, None) => return Ok(Err(ReplicaError::NotReady("the standby has not stopped streaming yet"))),
        (true, false, _) if row.get("has_replayed") => PostgresState::Detached,
        (true, false, _) => {
            // A manual `pg_wal_replay_pause()` would block the failover indefinitely.
            if row.get("paused") {
                session.run("resume WAL replay", "select pg_wal_replay_resume()").await?;
            }
            return Ok(Err(ReplicaError::NotReady("the standby is still replaying received WAL")));
        }
    };

    // A detached standby has replayed every complete record. Anything received beyond that is a
    // partial record, which cannot contain an acknowledged commit.
    let complete = lsn("complete_lsn");
    let received = lsn("received");
    let lsn = if matches!(server, PostgresState::Following { .. }) { complete.max(received) } else { complete };
    let generation = match &last_generation {
        Some(record) => Generation(u64::try_from(record.get::<_, i64>(0)).unwrap_or(0)),
        None => FIRST_GENERATION,
    };

    let streaming = match server {
        PostgresState::Primary => streaming_standbys(session).await?,
        PostgresState::Stopped { .. }
        | PostgresState::Detached
        | PostgresState::Following { .. }
        | PostgresState::Unusable { .. } => BTreeMap::new(),
    };

    let set_names: Option<String> = row.get("synchronous_set");
    let quorum: Option<String> = row.get("synchronous_quorum");
    Ok(Ok(ServerObservation {
        server,
        position: Some(WalPosition { generation, lsn }),
        connected: row.get("connected"),
        timeline: last_generation.map(|row| row.get(1)),
        synchronous_set: set_names.as_deref().and_then(settings::parse_synchronous_set),
        synchronous_quorum: quorum.and_then(|quorum| quorum.parse().ok()).unwrap_or(0),
        is_checkpointer_idle: row.get("is_checkpointer_idle"),
        streaming,
    }))
}

async fn streaming_standbys(session: &PgSession) -> Result<BTreeMap<ReplicaId, StandbyProgress>, PgError> {
    // A standby that has reconnected may be listed twice. The last row wins.
    let statement = "select application_name, flush_lsn, replay_lsn, reply_time from pg_stat_replication
                      where state = 'streaming' order by reply_time nulls first";
    let rows = session.query("list its streaming standbys", statement, &[]).await?;

    let parse_row = |row: &Row| {
        let lsn = |column: usize| row.get::<_, Option<PgLsn>>(column).map_or(Lsn(0), |lsn| Lsn(lsn.into()));
        let progress = StandbyProgress { flushed: lsn(1), replayed: lsn(2), reply_time: row.get(3) };
        Some((settings::parse_replica_name(row.get(0))?, progress))
    };
    Ok(rows.iter().filter_map(parse_row).collect())
}
