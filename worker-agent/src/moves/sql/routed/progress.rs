//! The progress table of a routed copy's target, which has one row per source group.
//!
//! Every change to the copies commits together with an update of that row, so a crash loses both or
//! neither. The row's lock also orders a transaction after one that an interrupted command left.

use super::batch::RowKey;
use super::markers::Marker;
use super::{failed, sentinel};
use crate::postgres::bigint::{from_bigint, to_bigint};
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use atoll_proto::GroupId;
use atoll_proto::internal::moves::{MoveCommand, MoveSpec};
use futures::try_join;
use std::collections::BTreeMap;

/// A target's progress with one source group.
#[derive(Debug)]
pub(super) struct SourceProgress {
    /// The last marker that has arrived. During the initial copy, this is the first marker.
    pub(super) arrived: Marker,
    /// The quoted, qualified names of the source tables that the initial copy has not finished.
    pub(super) pending_tables: Vec<String>,
    /// The last key that was read from the first pending table. Empty before its first batch.
    pub(super) last_key: RowKey,
}

/// Creates the sentinel, the table and a source group's row, if they are missing.
pub(super) async fn create(
    session: &PgSession,
    spec: &MoveSpec,
    group: GroupId,
    first: &Marker,
    tables: &[String],
) -> Result<(), PgError> {
    sentinel::create(session, spec).await?;

    let operation = "create a copy's progress record";
    let table = progress_table(spec);
    session.run(operation, &include_str!("create_progress.sql").replace("{progress}", &table)).await?;

    let statement = format!(
        "insert into {table} (source_group, marker, snapshot, written_at, pending_tables)
         values ($1, $2, $3, $4, $5) on conflict do nothing"
    );
    let group = to_bigint(group.0);
    let number = to_bigint(first.number);
    session.execute(operation, &statement, &[&group, &number, &first.snapshot, &first.written_at, &tables]).await?;
    Ok(())
}

/// Begins a transaction for changing the copies, and locks and returns a source group's progress.
pub(super) async fn begin(session: &PgSession, spec: &MoveSpec, group: GroupId) -> Result<SourceProgress, PgError> {
    sentinel::check(session, spec).await?;

    let operation = "lock a copy's progress record";
    let statement = format!(
        "select marker, snapshot, written_at, pending_tables, last_namespace, last_key
           from {} where source_group = $1 for update",
        progress_table(spec)
    );

    let begin = session.run(operation, include_str!("begin_write.sql"));
    let lock = async { session.query_opt(operation, &statement, &[&to_bigint(group.0)]).await };
    let ((), row) = try_join!(begin, lock)?;
    let Some(row) = row else {
        return Err(failed(format!("a target has lost its progress with group {group}: start the job again")));
    };

    Ok(SourceProgress {
        arrived: Marker { number: from_bigint(row.get(0)), snapshot: row.get(1), written_at: row.get(2) },
        pending_tables: row.get(3),
        last_key: RowKey { namespace: row.get(4), key: row.get(5) },
    })
}

/// Stores a source group's progress, and commits the transaction that [`begin`] started.
pub(super) async fn commit(
    session: &PgSession,
    spec: &MoveSpec,
    group: GroupId,
    progress: &SourceProgress,
) -> Result<(), PgError> {
    let SourceProgress { arrived: Marker { number, snapshot, written_at }, pending_tables, last_key } = progress;
    let operation = "record a copy's progress";
    let group = to_bigint(group.0);
    let number = to_bigint(*number);
    let RowKey { namespace, key } = last_key;

    let statement = format!(
        "update {} set marker = $2, snapshot = $3, written_at = $4, pending_tables = $5, last_namespace = $6,
                last_key = $7
          where source_group = $1",
        progress_table(spec)
    );
    session
        .execute(operation, &statement, &[&group, &number, snapshot, written_at, pending_tables, namespace, key])
        .await?;
    session.run(operation, "commit").await
}

/// Makes the commit of the transaction that [`begin`] started wait for the WAL flush.
pub(super) async fn make_durable(session: &PgSession) -> Result<(), PgError> {
    session.run("commit a copy's progress durably", "set local synchronous_commit = on").await
}

/// Ends the transaction that [`begin`] started, without a change.
pub(super) async fn unlock(session: &PgSession) -> Result<(), PgError> {
    session.run("unlock a copy's progress record", "rollback").await
}

/// Returns true if the command names a marker for every source group, and all of its markers have
/// arrived.
pub async fn has_reached(session: &PgSession, command: &MoveCommand) -> Result<bool, PgError> {
    let MoveCommand { spec, markers, .. } = command;
    sentinel::check(session, spec).await?;

    let statement = format!("select source_group, marker, cardinality(pending_tables) from {}", progress_table(spec));
    let mut arrived = BTreeMap::new();
    for row in session.query("read a copy's progress", &statement, &[]).await? {
        let group = GroupId(from_bigint(row.get(0)));
        if row.get::<_, i32>(2) > 0 || !markers.contains_key(&group) {
            return Ok(false);
        }
        arrived.insert(group, from_bigint(row.get(1)));
    }

    let names_all_groups = spec.sources.iter().all(|source| markers.contains_key(&source.group));
    let have_all_arrived =
        markers.iter().all(|(group, marker)| arrived.get(group).is_some_and(|arrived| arrived >= marker));
    Ok(names_all_groups && have_all_arrived)
}

/// Drops the progress table and the sentinel, if they exist.
pub async fn drop_table(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    sentinel::drop_table(session, spec).await?;
    session.run("drop a copy's progress table", &format!("drop table if exists {}", progress_table(spec))).await
}

/// The name differs from the marker table's, because one server can have both.
fn progress_table(spec: &MoveSpec) -> String {
    qualified("atoll", &format!("{}_progress", spec.marker_table()))
}
