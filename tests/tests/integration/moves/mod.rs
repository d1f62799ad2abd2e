//! Shard moves, rebalancing and draining.

mod cli_interrupt;
mod ephemeral_collections;
mod export_during_move;
mod external_server;
mod failover_during_move;
mod full_target_disk;
mod group_drain;
mod hnsw_index;
mod lost_group;
mod lost_marker;
mod online_move;
mod rebalance_advice;
mod rebalance_plan;
mod rebalance_run;
mod stale_routing;
mod stalled_cutover;
mod status_reporting;
mod throttling_and_warm_up;
mod unresponsive_target;
