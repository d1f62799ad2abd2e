//! Finds *foreign objects*: objects that Atoll did not create, and that are in a shard's schema or
//! depend on its tables. Examples are views, foreign keys, functions and extra columns.
//!
//! A move does not copy them, so they keep their shard from moving. If they appear during a move,
//! the move keeps them in a *stale schema* instead of dropping them with its old copy.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use atoll_proto::internal::agent::{DesiredState, IDEMPOTENCY_TABLE, shard_schema};
use atoll_proto::internal::server_issue::{IssueKind, PinnedShard};
use atoll_proto::{Distribution, MoveId};
use std::collections::BTreeSet;

/// The comment on each of Atoll's tables in a stale schema.
pub(crate) const STALE_TABLE_COMMENT: &str = "atoll: stale copy, left by a move because other objects depend on it";
/// The most objects that a message names.
const MAX_LISTED_OBJECTS: usize = 10;
/// The most stale schemas that the agent reports at a time.
const MAX_STALE_SCHEMAS: i64 = 10;

/// An object that Atoll did not create.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignObject {
    /// The schema of Atoll's that contains the object or `table`.
    pub schema: String,
    /// The table of Atoll's that the object depends on. `None` if the object is in `schema`.
    pub table: Option<String>,
    /// PostgreSQL's description, such as `view report.keys`.
    pub description: String,
}

impl ForeignObject {
    /// Returns true if the object is the relation `name` in its schema.
    pub fn is_table(&self, name: &str) -> bool {
        self.table.is_none() && self.description.replace('"', "").ends_with(&format!("{}.{name}", self.schema))
    }
}

/// Returns the name under which move `id` keeps what remains of `schema`.
pub(crate) fn stale_schema(id: MoveId, schema: &str) -> String {
    format!("stale_{id}_{schema}")
}

/// Returns the foreign objects of `schemas`, in which `tables` are the names of Atoll's tables.
pub async fn find(session: &PgSession, schemas: &[String], tables: &[String]) -> Result<Vec<ForeignObject>, PgError> {
    let statement = include_str!("foreign_objects.sql");
    let rows = session.query("list the objects that Atoll did not create", statement, &[&schemas, &tables]).await?;

    let objects =
        rows.iter().map(|row| ForeignObject { schema: row.get(0), table: row.get(1), description: row.get(2) });
    Ok(objects.collect())
}

/// Returns the names of a schema's idempotency table and of its tables whose comment starts with
/// `comment_prefix`.
pub(crate) async fn commented_tables(
    session: &PgSession,
    schema: &str,
    comment_prefix: &str,
) -> Result<Vec<String>, PgError> {
    let statement = "select c.relname::text from pg_class c join pg_namespace n on n.oid = c.relnamespace
                      where n.nspname = $1 and c.relkind = 'r'
                        and (c.relname = $2 or starts_with(obj_description(c.oid, 'pg_class'), $3))";
    let rows =
        session.query("list a schema's tables", statement, &[&schema, &IDEMPOTENCY_TABLE, &comment_prefix]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// Lists the objects for a message. The list is empty if there are none.
pub fn describe<'a>(objects: impl IntoIterator<Item = &'a ForeignObject>) -> String {
    let distinct: BTreeSet<&str> = objects.into_iter().map(|object| object.description.as_str()).collect();
    let listed = distinct.iter().copied().take(MAX_LISTED_OBJECTS).collect::<Vec<_>>().join(", ");
    match distinct.len().saturating_sub(MAX_LISTED_OBJECTS) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

/// Returns one issue for all shards that foreign objects keep from moving, and one for each stale
/// schema.
pub async fn issues(session: &PgSession, desired: &DesiredState) -> Result<Vec<IssueKind>, PgError> {
    let sharded =
        desired.collections.iter().filter(|collection| collection.settings.distribution == Distribution::Hash);
    let names = sharded.map(|collection| collection.name.as_str()).chain([IDEMPOTENCY_TABLE]);
    let tables: Vec<String> = names.map(str::to_owned).collect();
    let found = find(session, &desired.shard_schemas(), &tables).await?;

    let mut shards = Vec::new();
    for placed in &desired.shards {
        let schema = shard_schema(placed.shard, placed.generation);
        let objects = describe(found.iter().filter(|object| object.schema == schema));
        if !objects.is_empty() {
            shards.push(PinnedShard { shard: placed.shard, objects });
        }
    }

    let mut issues = Vec::new();
    if !shards.is_empty() {
        issues.push(IssueKind::ShardsPinned { shards });
    }

    let statement = "select nspname::text from pg_namespace
                      where nspname ~ '^stale_[0-9]+_s[0-9]{4,}_g[0-9]+$' order by 1 limit $1";
    let rows = session.query("list the stale schemas", statement, &[&MAX_STALE_SCHEMAS]).await?;

    for row in rows {
        let schema: String = row.get(0);
        let tables = commented_tables(session, &schema, STALE_TABLE_COMMENT).await?;
        let found = find(session, std::slice::from_ref(&schema), &tables).await?;
        let objects = describe(&found);
        issues.push(IssueKind::StaleSchema { schema, objects, stale_tables: tables.len() });
    }
    Ok(issues)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_is_deduplicated_and_bounded() {
        let view = |n: u32| ForeignObject { schema: "s".to_owned(), table: None, description: format!("view v{n:02}") };
        assert_eq!(describe(&[view(2), view(1), view(2)]), "view v01, view v02");
        assert!(describe(&(0..12).map(view).collect::<Vec<_>>()).ends_with("view v09 and 2 more"));
    }
}
