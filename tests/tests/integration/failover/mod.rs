//! Failover of PostgreSQL groups.

mod address_change;
mod export_during_failover;
mod external_primary;
mod full_primary_disk;
mod lagging_standby_promotion;
mod lease_expiry;
mod partial_wal_record;
mod primary_loss;
mod required_settings;
mod restored_data_directory;
mod reused_address;
mod rewind;
mod stalled_disk;
mod standby_data_loss;
mod standby_wal_removed;
mod switchback_statistics;
mod switchover;
mod unreplicated_worker_loss;
