//! The names of a move's schemas: what the source gives up, and what the target takes.

use super::{copy, last_marker, number, schema_exists};
use crate::pg::connect::PgError;
use crate::pg::ddl::quote;
use crate::pg::session::Session;
use atoll_proto::agent::DesiredState;
use atoll_proto::moves::{MoveSubject, retired_schema};
use atoll_proto::{CatalogVersion, MoveId};
use std::time::{Duration, Instant};

/// For a standby to have a shard that was taken over, at most: writers wait meanwhile.
const STANDBY_WAIT_MAX: Duration = Duration::from_millis(100);
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// A schema that was retired.
pub struct Retired {
    /// The marker that was written under the lock.
    pub marker: u64,
    /// For how long writes have waited, in milliseconds.
    pub held_ms: u64,
}

/// Since when the schema is retired, if it is.
pub async fn retired(session: &Session, subject: &MoveSubject) -> Result<Option<Retired>, PgError> {
    // The time is that at which the transaction began: it does nothing before it asks for the lock.
    let statement = "select marker, (extract(epoch from clock_timestamp() - changed_at) * 1000)::bigint
                       from atoll.moves where move_id = $1 and retired is not null and marker is not null";
    let row = session.query_opt("look whether a schema is retired", statement, &[&number(subject.id.0)]).await?;
    Ok(row.map(|row| Retired { marker: super::unsigned(row.get(0)), held_ms: super::unsigned(row.get(1)) }))
}

/// The statements that retire the schema, in the transaction that holds its locks. They fail if a newer order came meanwhile.
pub fn retire(subject: &MoveSubject, ordered_at: CatalogVersion, marker: u64) -> String {
    format!(
        "do $$ begin
             update atoll.moves set retired = '{schema}', marker = {marker}, changed_at = now()
              where move_id = {id} and ordered_at = {ordered_at};
             if not found then raise exception 'a newer order came'; end if;
         end $$;
         alter schema {quoted} rename to {retired};
         commit",
        schema = subject.source_schema(),
        id = subject.id,
        quoted = quote(&subject.source_schema()),
        retired = quote(&subject.retired_schema()),
    )
}

/// Gives the copy its own name, if it has everything up to the marker, and flushes. Whether it has. Writes may wait for `pause`.
pub async fn take_over(
    session: &Session,
    subject: &MoveSubject,
    ordered_at: CatalogVersion,
    marker: u64,
    pause: Duration,
) -> Result<bool, PgError> {
    let what = "hand a shard over";
    if last_marker(session, subject).await? < marker {
        return Ok(false);
    }
    let rename = match copy::owned(session, subject).await? {
        Some(name) if name == subject.target_schema() => String::new(),
        Some(name) => format!("alter schema {} rename to {};", quote(&name), quote(&subject.target_schema())),
        None => return Ok(false),
    };
    // The commit writes a record of its own, so it waits for the disk to have everything before it.
    let statements = format!(
        "do $$ begin
             update atoll.moves set marker = {marker}, changed_at = now()
              where move_id = {} and ordered_at = {ordered_at};
             if not found then raise exception 'a newer order came'; end if;
         end $$;
         {rename}",
        subject.id
    );
    session.run(what, &statements).await?;
    reach_standby(session, standby_wait(pause)).await?;
    Ok(true)
}

/// The rest of the cut-over needs its part of the pause too.
fn standby_wait(pause: Duration) -> Duration {
    (pause / 4).min(STANDBY_WAIT_MAX)
}

/// Where commits wait for no standby: waits a little until one has all that was committed here. Were it to take over without the shard, that
/// would be gone whole, for the source drops its own soon.
async fn reach_standby(session: &Session, within: Duration) -> Result<(), PgError> {
    let what = "look whether a standby has a shard";
    let committed = session.query_one(what, "select pg_current_wal_flush_lsn()::text", &[]).await?;
    let committed: String = committed.get(0);
    // Who only keeps the log replays nothing, and who subscribes to tables has no copy of the server.
    let statement = "select current_setting('synchronous_standby_names') <> ''
                            or coalesce(bool_or(flush_lsn >= $1::text::pg_lsn), true)
                       from pg_stat_replication r
                      where replay_lsn is not null
                        and not exists (select from pg_replication_slots s where s.active_pid = r.pid and s.slot_type = 'logical')";
    let began = Instant::now();
    loop {
        let has_all: bool = session.query_one(what, statement, &[&committed]).await?.get(0);
        if has_all || began.elapsed() >= within {
            return Ok(());
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Gives schemas that are to serve their names back, where a move that is over as of a desired state has left them retired: a standby that took
/// over may have the log of a cut-over and not of its end. Forgotten with that move, the shard would be made anew, and empty.
pub async fn reclaim(session: &Session, desired: &DesiredState) -> Result<(), PgError> {
    let what = "put the name of a shard back";
    let left = "select move_id, retired from atoll.moves where retired = any ($1) and ordered_at < $2";
    for row in session.query(what, left, &[&desired.shard_schemas(), &number(desired.catalog_version.0)]).await? {
        let (id, schema): (_, &str) = (MoveId(super::unsigned(row.get(0))), row.get(1));
        if !desired.is_over(id) {
            continue;
        }
        let retired = retired_schema(id, schema);
        let mut statements = format!("update atoll.moves set retired = null, marker = null where move_id = {id};\n");
        // It is gone where the catalog was put back to before a move that was done: that shard is made anew, now and not at some later change.
        if schema_exists(session, &retired).await? {
            statements.push_str(&format!("alter schema {} rename to {}", quote(&retired), quote(schema)));
        }
        session.run(what, &statements).await?;
    }
    Ok(())
}

/// Whether this server has taken the shard over in this move.
pub async fn has_taken_over(session: &Session, subject: &MoveSubject) -> Result<bool, PgError> {
    let statement = "select exists (select from atoll.moves where move_id = $1 and marker is not null)";
    Ok(session.query_one("look whether it has taken a shard over", statement, &[&number(subject.id.0)]).await?.get(0))
}

/// Gives both schemas the source's name back, whichever is here.
pub async fn restore(session: &Session, subject: &MoveSubject) -> Result<(), PgError> {
    let mut statements =
        format!("update atoll.moves set retired = null, marker = null where move_id = {};\n", subject.id);
    let source = quote(&subject.source_schema());
    if schema_exists(session, &subject.retired_schema()).await? {
        statements.push_str(&format!("alter schema {} rename to {source};\n", quote(&subject.retired_schema())));
    }
    if copy::owned(session, subject).await?.is_some_and(|name| name == subject.target_schema()) {
        statements.push_str(&format!("alter schema {} rename to {source};\n", quote(&subject.target_schema())));
    }
    session.run("put names back", &statements).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_is_waited_for_in_a_part_of_the_pause() {
        let waits = [60, 130, 4_000].map(|ms| standby_wait(Duration::from_millis(ms)));
        assert_eq!(waits, [15_000, 32_500, 100_000].map(Duration::from_micros));
    }
}
