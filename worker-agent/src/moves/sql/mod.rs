//! The SQL for each step of a move. All steps share `spec` and `sessions`.
//!
//! In order of use: `grants` lets the targets read the sources. [`copies`] creates the target's
//! schemas, and [`routed`] fills them. [`indexes`] and [`prewarm`] prepare the copies, and
//! [`checksum`] verifies them. [`fence`] and [`schemas`] perform the cutover, and [`standbys`] waits
//! until it is replicated. Schemas that a restore has orphaned are handled in
//! [`crate::schema::sql::orphans`].
//!
//! In the *cutover*, the source blocks writes and retires (renames) its schema, and the target takes
//! over the shard.

pub mod checksum;
pub mod connection_pair;
pub mod copies;
pub(crate) mod discard;
pub mod fence;
mod grants;
pub mod indexes;
pub mod prewarm;
pub mod routed;
pub mod schemas;
mod sessions;
mod spec;
pub mod standbys;

pub use sessions::{NO_TIMEOUT, STATEMENT_TIMEOUT, connect, connect_for_cleanup, terminate_sessions};

use crate::postgres::bigint::to_bigint;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use atoll_proto::{CatalogVersion, MoveId};

/// Records `phase_version` as the move's fencing token in `atoll.moves`. Returns false, and changes
/// nothing, if a higher one is already recorded.
pub async fn advance_phase_version(
    session: &PgSession,
    id: MoveId,
    phase_version: CatalogVersion,
) -> Result<bool, PgError> {
    let statement = "insert into atoll.moves as m (move_id, phase_version) values ($1, $2)
                     on conflict (move_id) do update
                           set phase_version = excluded.phase_version,
                               changed_at = case m.phase_version when excluded.phase_version then m.changed_at \
                               else now() end
                           where m.phase_version <= excluded.phase_version
                     returning m.phase_version";

    let id = to_bigint(id.0);
    let phase_version = to_bigint(phase_version.0);
    let row = session.query_opt("record a move's phase version", statement, &[&id, &phase_version]).await?;
    Ok(row.is_some())
}
