//! The size of a development cluster, and the names, ports and URLs derived from it.
//!
//! The topology is saved at the first start, and later starts may only add workers.
//! Coordinators and workers are numbered from 1.

use crate::commands::connection::client_builder;
use atoll_client::ClientBuilder;
use secrecy::SecretString;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// Format version of `topology.json`.
const FORMAT_VERSION: u32 = 1;
/// Offsets from the base port at which the ports of the coordinators' internal listeners, the
/// agents and the PostgreSQL servers start.
const INTERNAL_PORT_OFFSET: u16 = 50;
const AGENT_PORT_OFFSET: u16 = 100;
const POSTGRES_PORT_OFFSET: u16 = 200;
/// A pooler's port is this far above its server's.
const POOLER_PORT_DISTANCE: u16 = 80;
/// Offset of the local embedder's port, which follows those of the internal listeners.
const EMBEDDER_PORT_OFFSET: u16 = 99;
/// Default base port. The other CLI commands connect to it by default.
pub(super) const DEFAULT_PORT: u16 = 7700;
/// Limits on the process counts, so that the port ranges do not overlap.
pub(super) const MAX_COORDINATORS: u16 = EMBEDDER_PORT_OFFSET - INTERNAL_PORT_OFFSET;
pub(super) const MAX_WORKERS: u16 = POSTGRES_PORT_OFFSET - AGENT_PORT_OFFSET;
/// Highest base port that leaves room for all derived ports.
pub(super) const MAX_BASE_PORT: u16 = u16::MAX - POSTGRES_PORT_OFFSET - MAX_WORKERS;

/// The layout of a cluster, saved as `topology.json`. After the first start it can only gain
/// workers, because the catalog and the data directories depend on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Topology {
    format: u32,
    /// Total number of workers in all groups.
    pub(super) workers: u16,
    /// Number of workers per group.
    #[serde(default = "default_replicas")]
    pub(super) replicas: u16,
    /// The number of groups at the first start, or `None` if no group was added since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    initial_groups: Option<u16>,
    pub(super) coordinators: u16,
    pub(super) shards: u32,
    /// Base port: the first coordinator's client port, from which all others are derived. It is
    /// fixed because the catalog stores addresses.
    pub(super) port: u16,
    /// Directory of the PostgreSQL binaries. It is saved because the data directories require the
    /// same major version at every start.
    pub(super) pg_bin: PathBuf,
    /// The agents' pgBackRest repository. It is saved so that a later start leaves no gap in it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) archive: Option<PathBuf>,
    /// The current run's `--tls` directory, if any. Connections to PostgreSQL do not use it.
    #[serde(skip)]
    pub(super) tls: Option<TlsDirectory>,
    /// True if the current run starts the local embedder.
    #[serde(skip)]
    pub(super) has_embedder: bool,
    /// True if, in the current run, coordinators connect to each worker through a pooler.
    #[serde(skip)]
    pub(super) has_poolers: bool,
}

/// The `--tls` directory. It contains `ca.pem`, and `cert.pem` and `key.pem` for 127.0.0.1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TlsDirectory(pub(super) PathBuf);

impl TlsDirectory {
    pub(super) fn ca_file(&self) -> PathBuf {
        self.0.join("ca.pem")
    }

    pub(super) fn cert_file(&self) -> PathBuf {
        self.0.join("cert.pem")
    }

    pub(super) fn key_file(&self) -> PathBuf {
        self.0.join("key.pem")
    }
}

/// The command-line flags that define a topology. `None` means that the flag was omitted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TopologyFlags {
    pub(super) workers: Option<u16>,
    pub(super) replicas: Option<u16>,
    pub(super) coordinators: Option<u16>,
    pub(super) shards: Option<u32>,
    pub(super) port: Option<u16>,
}

fn default_replicas() -> u16 {
    1
}

impl Topology {
    /// Creates the topology of a new cluster, with defaults for omitted flags.
    pub(super) fn new(flags: &TopologyFlags, pg_bin: PathBuf) -> Self {
        Self {
            format: FORMAT_VERSION,
            workers: flags.workers.unwrap_or(3),
            replicas: flags.replicas.unwrap_or(1),
            initial_groups: None,
            coordinators: flags.coordinators.unwrap_or(1),
            shards: flags.shards.unwrap_or(12),
            port: flags.port.unwrap_or(DEFAULT_PORT),
            pg_bin,
            archive: None,
            tls: None,
            has_embedder: false,
            has_poolers: false,
        }
    }

    /// Parses the contents of `topology.json`. The error is a message for the user.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let topology: Self = serde_json::from_str(text).map_err(|error| error.to_string())?;
        if topology.format != FORMAT_VERSION {
            return Err(format!(
                "unsupported format {}; this version supports format {FORMAT_VERSION}",
                topology.format
            ));
        }

        Ok(topology)
    }

    /// Raises the number of workers to `workers`, if that is larger. The new groups own no shards.
    pub(super) fn grow_to(&mut self, workers: u16) {
        if workers > self.workers {
            self.initial_groups = Some(self.initial_groups());
            self.workers = workers;
        }
    }

    /// Returns one message for each flag whose value differs from this topology.
    pub(super) fn conflicting_flags(&self, flags: &TopologyFlags) -> Vec<String> {
        let TopologyFlags { workers, replicas, coordinators, shards, port } = flags;
        let pairs = [
            ("--workers", workers.map(u32::from), u32::from(self.workers)),
            ("--replicas", replicas.map(u32::from), u32::from(self.replicas)),
            ("--coordinators", coordinators.map(u32::from), u32::from(self.coordinators)),
            ("--shards", *shards, self.shards),
            ("--port", port.map(u32::from), u32::from(self.port)),
        ];

        let mut conflicts = Vec::new();
        for (flag, requested, existing) in pairs {
            if let Some(requested) = requested
                && requested != existing
            {
                conflicts.push(format!("{flag} {requested}, but it has {flag} {existing}"));
            }
        }

        conflicts
    }

    /// Returns the coordinator numbers, starting at 1.
    pub(super) fn coordinators(&self) -> impl Iterator<Item = u16> + use<> {
        1..=self.coordinators
    }

    /// Returns the worker numbers, starting at 1.
    pub(super) fn workers(&self) -> impl Iterator<Item = u16> + use<> {
        1..=self.workers
    }

    pub(super) fn group_count(&self) -> u16 {
        self.workers / self.replicas
    }

    /// Returns the number of groups over which the shards were first placed.
    pub(super) fn initial_groups(&self) -> u16 {
        self.initial_groups.unwrap_or(self.group_count())
    }

    /// Returns the name of a worker's group. Consecutive workers form a group.
    pub(super) fn group_name(&self, worker: u16) -> String {
        format!("g{}", (worker - 1) / self.replicas + 1)
    }

    /// Returns the port of a coordinator's public API.
    pub(super) fn client_port(&self, coordinator: u16) -> u16 {
        debug_assert!((1..=self.coordinators).contains(&coordinator), "only the cluster's coordinators have ports");
        self.port + coordinator - 1
    }

    /// Returns the port on which a coordinator serves other coordinators and agents.
    pub(super) fn internal_port(&self, coordinator: u16) -> u16 {
        debug_assert!((1..=self.coordinators).contains(&coordinator), "only the cluster's coordinators have ports");
        self.port + INTERNAL_PORT_OFFSET + coordinator - 1
    }

    pub(super) fn agent_port(&self, worker: u16) -> u16 {
        debug_assert!((1..=self.workers).contains(&worker), "only the cluster's workers have ports");
        self.port + AGENT_PORT_OFFSET + worker - 1
    }

    pub(super) fn postgres_port(&self, worker: u16) -> u16 {
        debug_assert!((1..=self.workers).contains(&worker), "only the cluster's workers have ports");
        self.port + POSTGRES_PORT_OFFSET + worker - 1
    }

    /// Returns the port of a worker's pooler, or `None` if this run has no poolers.
    pub(super) fn pooler_port(&self, worker: u16) -> Option<u16> {
        self.postgres_port(worker).checked_add(POOLER_PORT_DISTANCE).filter(|_| self.has_poolers)
    }

    /// Returns the local embedder's port, or `None` if this run has no embedder.
    pub(super) fn embedder_port(&self) -> Option<u16> {
        self.has_embedder.then_some(self.port + EMBEDDER_PORT_OFFSET)
    }

    /// Returns the base URL of a coordinator's public API.
    pub(super) fn client_url(&self, coordinator: u16) -> String {
        self.url(self.client_port(coordinator))
    }

    /// Returns the base URL of a coordinator's internal listener.
    pub(super) fn internal_url(&self, coordinator: u16) -> String {
        self.url(self.internal_port(coordinator))
    }

    pub(super) fn agent_url(&self, worker: u16) -> String {
        self.url(self.agent_port(worker))
    }

    /// Returns a client builder for one of the cluster's listeners. With TLS, the client trusts the
    /// cluster's CA and presents the cluster's certificate, which the internal listeners require.
    pub(super) fn client_builder(&self, url: &str, token: Option<SecretString>) -> ClientBuilder {
        let builder = client_builder(url, token);
        let Some(files) = &self.tls else { return builder };
        builder.ca_file(files.ca_file()).client_certificate(files.cert_file(), files.key_file())
    }

    fn url(&self, port: u16) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{port}")
    }
}

/// Returns the name used for a coordinator's data directory, configuration file and log.
pub(super) fn coordinator_name(coordinator: u16) -> String {
    format!("coordinator-{coordinator}")
}

/// Returns the name used for a worker's files and in the catalog.
pub(super) fn worker_name(worker: u16) -> String {
    format!("w{worker}")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn only_flags_that_differ_from_the_saved_topology_conflict() {
        let first = TopologyFlags { workers: Some(2), shards: Some(8), ..TopologyFlags::default() };
        let topology = Topology::new(&first, "/pg".into());
        let saved = Topology::parse(&serde_json::to_string(&topology).unwrap()).unwrap();
        assert_eq!(saved, topology);
        assert!(saved.conflicting_flags(&TopologyFlags::default()).is_empty());
        assert!(saved.conflicting_flags(&first).is_empty());
        let other =
            TopologyFlags { workers: Some(3), port: Some(7701), coordinators: Some(1), ..TopologyFlags::default() };
        assert_eq!(
            saved.conflicting_flags(&other),
            ["--workers 3, but it has --workers 2", "--port 7701, but it has --port 7700"]
        );
    }

    #[test]
    fn growth_keeps_the_initial_groups_and_never_shrinks() {
        let mut topology = Topology::new(&TopologyFlags::default(), "/pg".into());
        for workers in [4, 6, 2] {
            topology.grow_to(workers);
        }

        let saved = Topology::parse(&serde_json::to_string(&topology).unwrap()).unwrap();
        assert_eq!((saved.workers, saved.initial_groups()), (6, 3));
    }

    #[test]
    fn unknown_format_version_is_rejected() {
        let topology = Topology { format: 2, ..Topology::new(&TopologyFlags::default(), "/pg".into()) };
        assert!(Topology::parse(&serde_json::to_string(&topology).unwrap()).unwrap_err().contains("format 2"));
    }

    #[test]
    fn ports_are_distinct_at_maximum_cluster_size() {
        let flags = TopologyFlags {
            workers: Some(MAX_WORKERS),
            coordinators: Some(MAX_COORDINATORS),
            port: Some(MAX_BASE_PORT),
            ..TopologyFlags::default()
        };
        let topology = Topology { has_embedder: true, ..Topology::new(&flags, "/pg".into()) };
        let mut ports = BTreeSet::from([topology.embedder_port().unwrap()]);
        for coordinator in topology.coordinators() {
            assert!(ports.insert(topology.client_port(coordinator)));
            assert!(ports.insert(topology.internal_port(coordinator)));
        }
        for worker in topology.workers() {
            assert!(ports.insert(topology.agent_port(worker)));
            assert!(ports.insert(topology.postgres_port(worker)));
        }
    }
}
