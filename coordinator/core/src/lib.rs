//! The decision logic of the Atoll coordinator.
//!
//! This crate has no I/O, clock, randomness or async code. The coordinator passes in what it
//! observes and executes the result, so every rule can be tested without a server.
//!
//! - [`catalog`]: the cluster metadata, as a Raft state machine.
//! - [`ring`]: consistent hashing of namespaces to shards.
//! - [`routing`]: the routing table, API key grants, replica selection and retry policy.
//! - [`consistency`]: freshness checks for cached results and standby reads.
//! - [`filter`]: validation and typing of client filters.
//! - [`search`]: per-shard query planning and result merging.
//! - [`failover`]: failure detection and replacement of a group's primary.
//! - [`moves`]: the protocol that moves a shard between groups.
//! - [`rebalance`]: initial shard placement and rebalance planning.
//! - [`diagnostics`]: findings about cluster health, reachability and index status.
//!
//! # Example
//!
//! ```
//! use atoll_core::ring::ShardRing;
//! use atoll_proto::{Namespace, ShardId};
//!
//! let ring = ShardRing::new(12);
//! let namespace = Namespace::parse("tenant-1").unwrap();
//! assert_eq!(ring.shard_of(&namespace), ShardId(1));
//! ```

pub mod catalog;
pub mod consistency;
pub mod diagnostics;
pub mod failover;
pub mod filter;
pub mod moves;
pub mod rebalance;
pub mod ring;
pub mod routing;
pub mod search;
