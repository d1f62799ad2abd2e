//! Detects that a server has emptied its ephemeral collections during a routed copy.
//!
//! A crash empties unlogged tables without tombstones, while markers and progress survive. The
//! *sentinel* is an unlogged table with one row, which the same crash removes. It exists only if the
//! job copies an ephemeral collection. A server that is on both sides has one sentinel.

use super::failed;
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use atoll_proto::Durability;
use atoll_proto::internal::moves::MoveSpec;

/// Creates the sentinel if the job needs one. An existing sentinel does not get its row back.
pub(super) async fn create(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    if !is_needed(spec) {
        return Ok(());
    }

    let statement = format!("create unlogged table if not exists {} as select true as intact", sentinel_table(spec));
    session.run("create a crash sentinel", &statement).await
}

/// Fails if this server has emptied its ephemeral collections since [`create`].
pub(super) async fn check(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    if !is_needed(spec) {
        return Ok(());
    }

    let statement = format!("select exists (select from {})", sentinel_table(spec));
    let is_intact: bool = session.query_one("read a crash sentinel", &statement, &[]).await?.get(0);
    if !is_intact {
        let reason = "a crash or failover emptied this server's ephemeral tables: start the job again";
        return Err(failed(reason.to_owned()));
    }
    Ok(())
}

/// Drops the sentinel, if it exists.
pub async fn drop_table(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    session.run("drop a crash sentinel", &format!("drop table if exists {}", sentinel_table(spec))).await
}

fn is_needed(spec: &MoveSpec) -> bool {
    spec.collections.iter().any(|collection| collection.settings.durability == Durability::Ephemeral)
}

fn sentinel_table(spec: &MoveSpec) -> String {
    qualified("atoll", &format!("{}_sentinel", spec.marker_table()))
}
