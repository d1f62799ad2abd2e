//! Reads a server's namespace directory, which records the tables that may hold each namespace.
//!
//! A table is *covered* if the directory has all of its namespaces. The directory may also have
//! namespaces without rows. See `docs/explanation/namespace-directory.md`.

use super::wal_position::{self, LsnTracking, ReadOutput};
use crate::pool::lock_wait::TableAccess;
use crate::pool::pipeline::BoundStatement;
use crate::pool::session::ReadSettings;
use crate::pool::{ShardError, WorkerPool};
use atoll_core::routing::grants::AccessScope;
use atoll_fairness::MemorySize;
use atoll_proto::CollectionName;
use atoll_proto::types::name::namespace_prefix_end;
use std::collections::{HashMap, HashSet};
use tokio::time::Instant;
use tokio_postgres::Row;

/// A half-open range of namespace names, in byte order.
#[derive(Debug, Clone)]
pub struct NameRange {
    pub(super) from: String,
    pub(super) until: String,
}

/// The first names of a range on one server.
#[derive(Debug)]
pub struct DirectoryPage {
    /// The names that each requested table may hold, in ascending order. `None` if the table is missing
    /// or not covered, so that it may hold any name.
    pub names: Vec<Option<Vec<String>>>,
    /// The last name that was read, if further names may follow it.
    pub truncated_after: Option<String>,
}

/// A row of `namespace_directory.sql`.
struct DirectoryRow {
    kind: String,
    namespace: String,
    table_oids: Vec<u32>,
}

impl NameRange {
    /// Returns the names in `scope`.
    pub fn new(scope: AccessScope<'_>) -> Self {
        match scope {
            AccessScope::Namespace(name) => Self { from: name.to_string(), until: successor(name.as_str()) },
            AccessScope::Prefix(prefix) => Self { from: prefix.to_owned(), until: namespace_prefix_end(prefix) },
            AccessScope::All => Self { from: String::new(), until: namespace_prefix_end("") },
        }
    }

    /// Removes `name` and all earlier names from the range.
    pub fn skip_through(&mut self, name: &str) {
        if name >= self.from.as_str() {
            self.from = successor(name);
        }
    }
}

/// Returns the first text that sorts after `name`. PostgreSQL's text has no NUL.
fn successor(name: &str) -> String {
    format!("{name}\u{1}")
}

/// Returns the first `limit` names in `range` for the tables of `collection` in `schemas`. The statement
/// locks none of those tables.
///
/// # Errors
///
/// Fails if the statement fails. A missing table is not an error.
pub async fn read(
    pool: &WorkerPool,
    collection: &CollectionName,
    schemas: &[&str],
    range: &NameRange,
    limit: u32,
    tracking: LsnTracking,
    deadline: Instant,
) -> Result<ReadOutput<DirectoryPage>, ShardError> {
    let collection = collection.as_str();
    let row_limit = i64::from(limit);
    let statement = BoundStatement {
        text: include_str!("namespace_directory.sql"),
        params: vec![&collection, &schemas, &range.from, &range.until, &row_limit],
    };

    let settings = ReadSettings::with_deadline(deadline).force_index_scan();
    let decode = |row: &Row| DirectoryRow::decode(row).map_err(|error| ShardError::from_postgres(pool.worker(), error));
    let read = wal_position::read(pool, TableAccess::default(), &settings, statement, tracking, deadline, decode);

    read.await?.and_then(|rows| Ok(DirectoryPage::new(rows.hold_until_response(), limit)))
}

impl DirectoryPage {
    fn new(rows: Vec<DirectoryRow>, limit: u32) -> Self {
        let mut requested = Vec::new();
        let mut covered = HashSet::new();
        let mut name_rows = Vec::new();
        for row in rows {
            match row.kind.as_str() {
                "tables" => requested = row.table_oids,
                "covered" => covered.extend(row.table_oids),
                _ => name_rows.push(row),
            }
        }
        name_rows.sort_unstable_by(|a, b| a.namespace.cmp(&b.namespace));

        let mut by_table = HashMap::<u32, Vec<String>>::new();
        for row in &name_rows {
            for oid in &row.table_oids {
                // Concurrent writers can record a name twice.
                let names = by_table.entry(*oid).or_default();
                if names.last() != Some(&row.namespace) {
                    names.push(row.namespace.clone());
                }
            }
        }

        let table_names = |oid| covered.contains(oid).then(|| by_table.remove(oid).unwrap_or_default());
        let names = requested.iter().map(table_names).collect();
        let is_truncated = name_rows.len() >= limit as usize;
        let truncated_after = name_rows.pop().filter(|_| is_truncated).map(|row| row.namespace);

        Self { names, truncated_after }
    }
}

impl DirectoryRow {
    fn decode(row: &Row) -> Result<Self, tokio_postgres::Error> {
        Ok(Self { kind: row.try_get(0)?, namespace: row.try_get(1)?, table_oids: row.try_get(2)? })
    }
}

impl MemorySize for DirectoryRow {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.kind.len() + self.namespace.len() + size_of_val(self.table_oids.as_slice())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(kind: &str, namespace: &str, table_oids: &[u32]) -> DirectoryRow {
        DirectoryRow { kind: kind.to_owned(), namespace: namespace.to_owned(), table_oids: table_oids.to_vec() }
    }

    #[test]
    fn only_covered_tables_get_a_list_of_names() {
        let rows = || {
            let tables = row("tables", "", &[11, 12, 0, 14]);
            vec![tables, row("covered", "", &[11, 12, 99]), row("name", "a", &[11, 11, 14]), row("name", "b", &[99])]
        };

        let page = DirectoryPage::new(rows(), 3);
        assert_eq!(page.names, [Some(vec!["a".to_owned()]), Some(vec![]), None, None]);
        assert_eq!(page.truncated_after, None);
        assert_eq!(DirectoryPage::new(rows(), 2).truncated_after.as_deref(), Some("b"));
    }

    #[test]
    fn skipping_never_widens_a_range() {
        let mut range = NameRange::new(AccessScope::Prefix("b"));

        range.skip_through("a");
        assert_eq!(range.from, "b");

        range.skip_through("b");
        assert_eq!(range.from, "b\u{1}");
    }
}
