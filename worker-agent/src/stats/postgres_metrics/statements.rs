//! The metrics queries and the metrics that each returns. Each column is named after a metric or a
//! label, and a null value yields no sample.

use crate::telemetry::{PgMetric, postgres};

/// PostgreSQL 17 moved the checkpoint statistics to `pg_stat_checkpointer`.
const MIN_CHECKPOINTER_VIEW_VERSION: u32 = 170_000;

#[derive(Debug)]
pub(super) struct MetricsQuery {
    /// A verb phrase for error messages, which completes "PostgreSQL could not …".
    pub(super) operation: &'static str,
    pub(super) sql: &'static str,
    pub(super) metrics: &'static [PgMetric],
    /// True if the query returns one row per table or index, with its OID in the column `object`.
    /// Such rows are aggregated by their labels.
    pub(super) is_per_object: bool,
}

/// The queries that visit every table or every file.
pub(super) const FULL_SCANS: &[MetricsQuery] = &[
    MetricsQuery {
        operation: "measure the database",
        sql: include_str!("database_size.sql"),
        metrics: &[postgres::DATABASE_BYTES],
        is_per_object: false,
    },
    MetricsQuery {
        operation: "read the table and index statistics",
        sql: include_str!("relations.sql"),
        metrics: RELATIONS,
        is_per_object: true,
    },
];

/// Returns the other queries for a `server_version_num`, such as 180004.
pub(super) fn for_version(version_num: u32) -> [MetricsQuery; 7] {
    let query = |operation, sql, metrics| MetricsQuery { operation, sql, metrics, is_per_object: false };
    let checkpoints = if version_num >= MIN_CHECKPOINTER_VIEW_VERSION {
        include_str!("checkpoints.sql")
    } else {
        include_str!("checkpoints_before_17.sql")
    };

    [
        query("read the database statistics", include_str!("databases.sql"), DATABASES),
        query("read the server's limits and transaction ID ages", include_str!("server.sql"), SERVER),
        query("count connections", include_str!("connections.sql"), &[postgres::CONNECTIONS]),
        query("read the lock waits", include_str!("waits.sql"), WAITS),
        query("read the replication statistics", include_str!("replication.sql"), REPLICATION),
        query("count checkpoints", checkpoints, &[postgres::CHECKPOINTS, postgres::CHECKPOINT_SECONDS]),
        // A separate query, because it needs a privilege that an external server's user may lack.
        query("measure the WAL directory", include_str!("wal_files.sql"), &[postgres::WAL_FILES_BYTES]),
    ]
}

const DATABASES: &[PgMetric] = &[
    postgres::BLOCKS_HIT,
    postgres::BLOCKS_READ,
    postgres::COMMITS,
    postgres::ROLLBACKS,
    postgres::ROWS_WRITTEN,
    postgres::DEADLOCKS,
    postgres::CHECKSUM_FAILURES,
    postgres::TEMP_FILES,
    postgres::TEMP_BYTES,
];

const SERVER: &[PgMetric] = &[
    postgres::STARTED_AT,
    postgres::CONNECTIONS_MAX,
    postgres::TRANSACTION_ID_AGE,
    postgres::MULTIXACT_ID_AGE,
    postgres::WAL_BYTES,
];

const WAITS: &[PgMetric] = &[postgres::OLDEST_TRANSACTION, postgres::LOCKS_WAITING, postgres::LOCK_WAIT];

const REPLICATION: &[PgMetric] = &[
    postgres::SLOTS,
    postgres::SLOTS_INACTIVE,
    postgres::SLOT_RETAINED,
    postgres::SENDERS,
    postgres::LAG_BYTES,
    postgres::LAG_SECONDS,
];

const RELATIONS: &[PgMetric] = &[
    postgres::SCANS,
    postgres::RELATION_BYTES,
    postgres::LIVE_ROWS,
    postgres::DEAD_ROWS,
    postgres::VACUUM_DUE_TABLES,
    postgres::VACUUM_AGE,
];
