//! Subcommands that administer the cluster.

pub(crate) mod archive;
pub(crate) mod doctor;
pub(crate) mod embedders;
pub(crate) mod events;
pub(crate) mod failover;
pub(crate) mod groups;
pub(crate) mod keys;
pub(crate) mod moves;
pub(crate) mod rebalance;
mod recover;
pub(crate) mod replicas;
pub(crate) mod reshard;
pub(crate) mod resize;
pub(crate) mod status;
pub(crate) mod topology;
