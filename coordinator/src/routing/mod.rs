//! Maps a request to shard tables and replicas, retries it across moves, resharding and failovers,
//! and defines its errors.

pub(crate) mod directory;
pub mod error;
pub mod failover_retry;
pub(crate) mod fan_out;
pub(crate) mod json_input;
pub(crate) mod layout;
pub(crate) mod namespace_selection;
pub mod replicas;
pub mod scope;
pub(crate) mod search_request;
pub mod shard_latency;
pub(crate) mod vectors;
pub(crate) mod worker_span;
