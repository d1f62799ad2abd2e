//! The decision logic of the Atoll coordinator.
//!
//! This crate has no I/O, clock, randomness or async code. The coordinator passes in what it
//! observes and executes the result, so every rule can be tested without a server.
//!
//! - [`catalog`]: the cluster metadata, as a Raft state machine.
//! - [`routing`]: the routing table, API key grants, replica selection and retry policy.
//! - [`consistency`]: freshness checks for cached results and standby reads.
//! - [`fairness`]: each API key's share of a coordinator's limited resources.
//! - [`filter`]: validation and typing of client filters.
//! - [`search`]: per-shard query planning and result merging.
//! - [`failover`]: failure detection and replacement of a group's primary.
//! - [`moves`]: the protocol that moves a shard between groups.
//! - [`rebalance`]: initial shard placement and rebalance planning.
//! - [`recovery`]: detection of an outdated catalog, and its recovery from the workers' copies.
//! - [`restore`]: the decision of a point-in-time recovery.
//! - [`diagnostics`]: findings about cluster health, reachability and index status.
//!
//! # Example
//!
//! ```
//! use atoll_core::catalog::Catalog;
//! use atoll_core::routing::RoutingTable;
//!
//! // A new catalog has no workers, so no shard is placed yet.
//! let routing = RoutingTable::new(Catalog::default().into(), None);
//! assert!(!routing.is_placed());
//! ```

pub mod catalog;
pub mod consistency;
pub mod diagnostics;
pub mod failover;
pub mod fairness;
pub mod filter;
pub mod moves;
pub mod rebalance;
pub mod recovery;
pub mod restore;
pub mod routing;
pub mod search;
