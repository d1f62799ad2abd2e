//! Numbered migrations of the objects that Atoll owns in a worker's database. See ADR 0040.
//!
//! Only a primary migrates, and its standbys replay the change. A standby with an older agent may be
//! promoted afterwards, so each migration states the oldest agent that can use its result.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use postgres_protocol::escape::escape_literal;

/// A migration that has been released must never change. Its version is its position, starting at 1.
#[rustfmt::skip]
const MIGRATIONS: &[Migration] = &[
    Migration { min_agent_version: 1, statements: include_str!("0001_bookkeeping.sql") },
];
/// The version of the last migration that this agent knows.
const AGENT_VERSION: i32 = MIGRATIONS.len() as i32;
/// A migration that waits for a lock blocks the requests behind it, so it fails early and is retried.
const LOCK_TIMEOUT: &str = "500ms";

struct Migration {
    /// The last migration that an agent must know in order to use the database after this one.
    min_agent_version: i32,
    statements: &'static str,
}

/// Returns the release that has migrated the database beyond what this agent can use, if any.
pub async fn find_incompatible_release(session: &PgSession) -> Result<Option<String>, PgError> {
    if applied_version(session).await? <= AGENT_VERSION {
        return Ok(None);
    }

    let statement = "select release from atoll.migrations where min_agent_version > $1 order by version desc limit 1";
    let row = session.query_opt("read the applied migrations", statement, &[&AGENT_VERSION]).await?;
    Ok(row.map(|row| row.get(0)))
}

/// Applies the missing migrations. Each commits together with its record, so a crash repeats none.
pub async fn apply_missing(session: &PgSession) -> Result<(), PgError> {
    let applied = applied_version(session).await?;
    let release = escape_literal(env!("CARGO_PKG_VERSION"));

    for (version, migration) in (1..).zip(MIGRATIONS).filter(|(version, _)| *version > applied) {
        let Migration { min_agent_version, statements } = migration;
        debug_assert!(*min_agent_version <= version, "an agent can use the result of its own migration");

        let operation = format!(
            "apply migration {version} of the schema `atoll`; grant `create` on the database, or create the schema \
             for the agent's user"
        );
        let transaction = format!(
            "set local lock_timeout = '{LOCK_TIMEOUT}';\n{statements}\n;\
             insert into atoll.migrations (version, min_agent_version, release) \
             values ({version}, {min_agent_version}, {release})"
        );
        session.run(operation, &transaction).await?;
        tracing::info!(version, "applied a schema migration");
    }

    Ok(())
}

/// Returns 0 for a new database.
async fn applied_version(session: &PgSession) -> Result<i32, PgError> {
    let operation = "read the schema's version";
    let has_table = session.query_one(operation, "select to_regclass('atoll.migrations') is not null", &[]).await?;
    if !has_table.get::<_, bool>(0) {
        return Ok(0);
    }

    let row = session.query_one(operation, "select coalesce(max(version), 0) from atoll.migrations", &[]).await?;
    Ok(row.get(0))
}
