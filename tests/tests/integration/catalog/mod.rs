//! Coordinators and the Raft-replicated catalog.

mod coordinator_address;
mod coordinator_disk_full;
mod coordinator_membership;
mod events_and_traffic;
mod interrupted_collection_creation;
mod last_copy;
mod leader_loss;
mod learned_coordinators;
mod lost_coordinators;
mod stale_catalog_restore;
