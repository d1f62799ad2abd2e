//! Backups, restarts, diagnostics and the generated reference pages.

mod backup_restore;
mod capacity_plan;
mod configuration_reference;
mod emptied_shard;
mod metrics_reference;
mod misconfiguration_findings;
mod rolling_restart;
mod schema_drift;
