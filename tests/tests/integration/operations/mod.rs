//! Backups, restarts, diagnostics and the generated reference pages.

mod backup_catalog;
mod backup_restore;
mod capacity_plan;
mod configuration_reference;
mod connection_limits;
mod emptied_shard;
mod foreign_objects;
mod healthy_cluster;
mod lost_writes;
mod metrics_reference;
mod misconfiguration_findings;
mod released_backup;
mod replica_count;
mod rolling_restart;
mod schema_drift;
mod statement_metrics;
mod table_locks;
mod tracing;
