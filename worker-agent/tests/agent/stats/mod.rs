//! Tests of row counts and PostgreSQL metrics.

pub(crate) mod postgres_metrics;
mod quiet_tables;
pub(crate) mod row_counts;
