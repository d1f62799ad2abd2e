//! Tests of row counts and PostgreSQL metrics.

pub(crate) mod postgres_metrics;
pub(crate) mod row_counts;
