//! Locks a namespace's matching entries in some key buckets.
//!
//! After resharding, a shard can hold buckets that a retried request has already processed.
//! PostgreSQL cannot compute a key's bucket, so the coordinator skips those keys.

use super::filter::push_condition;
use super::read::NOT_EXPIRED;
use crate::pool::statement::SqlBuilder;
use crate::pool::{ReservedRows, WorkerSession};
use crate::sql::ShardTable;
use atoll_core::filter::Expr;
use atoll_core::routing::outcome_record::Unit;
use atoll_fairness::MemorySize;
use atoll_fairness::memory::Reservation;
use atoll_proto::Namespace;
use atoll_proto::api::entry::EntryId;
use atoll_proto::types::shard_map::key_bucket;
use futures::TryStreamExt;
use std::pin::pin;
use tokio_postgres::Error;

/// The smallest page of keys, so that a small limit does not cause many round trips.
const MIN_PAGE_KEYS: u32 = 500;

/// Selects unexpired entries of one namespace.
#[derive(Clone, Copy)]
pub struct KeySelection<'a> {
    pub namespace: &'a Namespace,
    pub filter: Option<&'a Expr>,
    /// If set, only these entries of the namespace are considered.
    pub candidates: Option<&'a [EntryId]>,
    /// The key buckets, in ascending order.
    pub buckets: &'a [Unit],
}

/// Locks the first `limit` selected entries whose keys follow `after`, and returns their keys in
/// order. Fewer keys mean that there are no more. Matches in other buckets may be locked too.
pub(super) async fn lock(
    session: &WorkerSession,
    table: &ShardTable,
    selection: KeySelection<'_>,
    mut after: Option<String>,
    limit: u32,
) -> Result<ReservedRows<String>, Error> {
    debug_assert!(selection.buckets.is_sorted(), "a binary search needs sorted buckets");

    let page_size = limit.max(MIN_PAGE_KEYS);
    let mut keys = ReservedRows { rows: Vec::new(), memory: Reservation::default() };

    loop {
        let sql = page_sql(table, selection, after.take(), page_size);
        let statement = session.prepare_cached(&sql.text).await?;
        let mut page = pin!(session.query_raw(&statement, sql.params()).await?);

        let mut page_rows = 0;
        while let Some(row) = page.try_next().await? {
            let key: String = row.try_get(0)?;
            page_rows += 1;
            if page_rows == page_size {
                after = Some(key.clone());
            }

            if selection.buckets.binary_search(&key_bucket(&key)).is_ok() {
                session.reserve(&mut keys.memory, key.memory_bytes()).await;
                keys.rows.push(key);
            }
        }

        if keys.rows.len() >= limit as usize || page_rows < page_size {
            keys.rows.truncate(limit as usize);
            return Ok(keys);
        }
    }
}

fn page_sql(table: &ShardTable, selection: KeySelection<'_>, after: Option<String>, page_size: u32) -> SqlBuilder {
    let mut sql = SqlBuilder::new(format!("select key from {} where {NOT_EXPIRED} and namespace = ", table.quoted()));
    sql.bind(selection.namespace.to_string());

    if let Some(filter) = selection.filter {
        sql.push(" and ");
        push_condition(&mut sql, filter);
    }
    if let Some(ids) = selection.candidates {
        let keys: Vec<String> = ids.iter().map(|id| id.key.to_string()).collect();
        sql.push(" and key = any(").bind(keys).push("::text[])");
    }
    if let Some(after) = after {
        sql.push(" and key > ").bind(after);
    }

    sql.push(" order by namespace, key limit ").bind(i64::from(page_size)).push(" for update");
    sql
}
