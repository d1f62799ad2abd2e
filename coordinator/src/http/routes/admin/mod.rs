//! Handlers of the cluster administration API.

pub(crate) mod activity;
pub(crate) mod archive;
pub(crate) mod cluster;
pub(crate) mod credentials;
pub(crate) mod embedders;
pub(crate) mod failover;
pub(crate) mod groups;
pub(crate) mod index_builds;
pub(crate) mod keys;
pub(crate) mod moves;
pub(super) mod propose;
pub(crate) mod rebalance;
pub(crate) mod rebalance_policy;
pub(crate) mod rebalance_run;
pub(crate) mod replicas;
pub(crate) mod reshard;
pub(crate) mod sql;
