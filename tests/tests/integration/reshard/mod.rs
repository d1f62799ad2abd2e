//! Resharding: splitting and compacting shards, and isolating, spreading and merging namespaces.

mod backup_and_export;
mod cancellation;
mod clients;
mod collection_kinds;
mod compaction;
mod data;
mod external_server;
mod online_reshard;
mod partial_writes;
mod rejections;
mod spread_namespace;
mod stale_routing;
