//! Generates the TOML configuration files of the coordinators and agents of `atoll dev`.
//!
//! The structs mirror a subset of the settings in `docs/reference/configuration.md`, so their field
//! names must match those settings.

use super::directory::{ClusterDirectory, write_file};
use super::embedder;
use super::topology::{TlsDirectory, Topology, coordinator_name, worker_name};
use crate::output::error::CommandError;
use atoll_common::{PeerTlsFiles, ServerTlsFiles};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The agents' `stats.interval_seconds`.
const STATS_INTERVAL_SECONDS: u64 = 5;
/// Every worker's relative weight in shard placement.
const WORKER_CAPACITY: u32 = 100;

#[derive(Debug, Serialize)]
struct CoordinatorConfigFile {
    server: ServerSection,
    cluster: ClusterSection,
    postgres: CoordinatorPostgresSection,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls: Option<PeerTlsFiles>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    embedders: BTreeMap<&'static str, EmbedderSection>,
}

#[derive(Debug, Serialize)]
struct EmbedderSection {
    url: String,
    model: &'static str,
    batch_size: u32,
}

#[derive(Debug, Serialize)]
struct ServerSection {
    listen: String,
    internal_listen: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls: Option<ServerTlsFiles>,
}

#[derive(Debug, Serialize)]
struct ClusterSection {
    data_dir: PathBuf,
    #[serde(skip_serializing_if = "Option::is_none")]
    bootstrap: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    join: Option<Vec<String>>,
    shards: u32,
    initial_groups: u16,
    replicas: u16,
    secret_file: PathBuf,
}

#[derive(Debug, Serialize)]
struct CoordinatorPostgresSection {
    password_file: PathBuf,
}

#[derive(Debug, Serialize)]
struct AgentConfigFile {
    name: String,
    group: String,
    mode: &'static str,
    listen: String,
    coordinators: Vec<String>,
    cluster_secret_file: PathBuf,
    postgres_password_file: PathBuf,
    capacity: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls: Option<PeerTlsFiles>,
    postgres: AgentPostgresSection,
    stats: StatsSection,
    #[serde(skip_serializing_if = "Option::is_none")]
    archive: Option<ArchiveSection>,
}

#[derive(Debug, Serialize)]
struct AgentPostgresSection {
    data_dir: PathBuf,
    port: u16,
    host: &'static str,
    bin: PathBuf,
    servers_on_machine: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pooler_port: Option<u16>,
}

#[derive(Debug, Serialize)]
struct ArchiveSection {
    path: PathBuf,
}

#[derive(Debug, Serialize)]
struct StatsSection {
    interval_seconds: u64,
}

/// Writes the configuration of every coordinator and agent. This runs at each start and overwrites
/// manual edits.
pub(super) fn write_all(directory: &ClusterDirectory, topology: &Topology) -> Result<(), CommandError> {
    for coordinator in topology.coordinators() {
        let text = toml::to_string(&coordinator_config(directory, topology, coordinator));
        write_config(directory, &coordinator_name(coordinator), text)?;
    }

    for worker in topology.workers() {
        directory.create_subdirectory(&worker_name(worker))?;
        let text = toml::to_string(&agent_config(directory, topology, worker));
        write_config(directory, &worker_name(worker), text)?;
    }

    Ok(())
}

fn write_config(
    directory: &ClusterDirectory,
    name: &str,
    text: Result<String, toml::ser::Error>,
) -> Result<(), CommandError> {
    let text = text.map_err(|error| {
        CommandError::Failed(format!(
            "failed to serialize the configuration for {}: {error}",
            directory.root().display()
        ))
    })?;
    write_file(&directory.config_file(name), text.trim_end(), 0o644)
}

fn coordinator_config(directory: &ClusterDirectory, topology: &Topology, coordinator: u16) -> CoordinatorConfigFile {
    let others = || topology.coordinators().filter(move |other| *other != coordinator);
    // If another coordinator has an identity file, the cluster already exists. Coordinator 1 must
    // then join it instead of bootstrapping a second one, even if it was removed or lost its data.
    let cluster_exists =
        others().any(|other| directory.root().join(coordinator_name(other)).join("identity.json").exists());
    let should_bootstrap = coordinator == 1 && !cluster_exists;
    let join = (!should_bootstrap).then(|| others().map(|other| topology.internal_url(other)).collect());

    let mut embedders = BTreeMap::new();
    if let Some(port) = topology.embedder_port() {
        let url = format!("http://127.0.0.1:{port}/v1/embeddings");
        let section = EmbedderSection { url, model: embedder::MODEL, batch_size: embedder::BATCH_SIZE };
        embedders.insert(embedder::NAME, section);
    }

    CoordinatorConfigFile {
        server: ServerSection {
            listen: format!("127.0.0.1:{}", topology.client_port(coordinator)),
            internal_listen: format!("127.0.0.1:{}", topology.internal_port(coordinator)),
            tls: topology.tls.as_ref().map(server_tls_files),
        },
        cluster: ClusterSection {
            data_dir: directory.root().join(coordinator_name(coordinator)),
            bootstrap: should_bootstrap.then_some(true),
            join,
            shards: topology.shards,
            initial_groups: topology.initial_groups(),
            replicas: topology.replicas,
            secret_file: directory.cluster_secret_file(),
        },
        postgres: CoordinatorPostgresSection { password_file: directory.postgres_password_file() },
        tls: topology.tls.as_ref().map(peer_tls_files),
        embedders,
    }
}

fn server_tls_files(tls: &TlsDirectory) -> ServerTlsFiles {
    ServerTlsFiles { cert_file: tls.cert_file(), key_file: tls.key_file() }
}

fn peer_tls_files(tls: &TlsDirectory) -> PeerTlsFiles {
    PeerTlsFiles { ca_file: tls.ca_file(), cert_file: tls.cert_file(), key_file: tls.key_file() }
}

fn agent_config(directory: &ClusterDirectory, topology: &Topology, worker: u16) -> AgentConfigFile {
    AgentConfigFile {
        name: worker_name(worker),
        group: topology.group_name(worker),
        mode: "managed",
        listen: format!("127.0.0.1:{}", topology.agent_port(worker)),
        coordinators: topology.coordinators().map(|coordinator| topology.internal_url(coordinator)).collect(),
        cluster_secret_file: directory.cluster_secret_file(),
        postgres_password_file: directory.postgres_password_file(),
        capacity: WORKER_CAPACITY,
        tls: topology.tls.as_ref().map(peer_tls_files),
        postgres: AgentPostgresSection {
            data_dir: directory.postgres_data_dir(worker),
            port: topology.postgres_port(worker),
            host: "127.0.0.1",
            bin: topology.pg_bin.clone(),
            servers_on_machine: topology.workers,
            pooler_port: topology.pooler_port(worker),
        },
        stats: StatsSection { interval_seconds: STATS_INTERVAL_SECONDS },
        archive: topology.archive.clone().map(|path| ArchiveSection { path }),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::dev::topology::TopologyFlags;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn first_coordinator_bootstraps_only_a_new_cluster() {
        let parent = tempfile::tempdir().unwrap();
        std::fs::set_permissions(parent.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let directory = ClusterDirectory::open(&parent.path().join("dev \"1\"")).unwrap();
        let flags = TopologyFlags { coordinators: Some(3), workers: Some(2), ..TopologyFlags::default() };
        let topology = Topology::new(&flags, "/pg/bin".into());
        write_all(&directory, &topology).unwrap();
        let read = |name: &str| {
            toml::from_str::<toml::Table>(&std::fs::read_to_string(directory.config_file(name)).unwrap()).unwrap()
        };
        let first = read("coordinator-1");
        assert_eq!(first["cluster"]["bootstrap"].as_bool(), Some(true));
        assert!(first["cluster"].get("join").is_none());
        assert_eq!(first["cluster"]["initial_groups"].as_integer(), Some(2));
        let second = read("coordinator-2");
        assert!(second["cluster"].get("bootstrap").is_none());
        assert_eq!(second["cluster"]["join"][0].as_str(), Some("http://127.0.0.1:7750"));
        assert_eq!(second["server"]["listen"].as_str(), Some("127.0.0.1:7701"));
        let agent = read("w2");
        assert_eq!(agent["group"].as_str(), Some("g2"));
        assert_eq!(agent["postgres"]["port"].as_integer(), Some(7901));
        assert_eq!(agent["postgres"]["servers_on_machine"].as_integer(), Some(2));
        assert_eq!(agent["postgres"]["data_dir"].as_str(), directory.root().join("w2/postgres").to_str());
        assert_eq!(agent["coordinators"].as_array().unwrap().len(), 3);

        directory.create_subdirectory("coordinator-3").unwrap();
        std::fs::write(directory.root().join("coordinator-3/identity.json"), "{}").unwrap();
        write_all(&directory, &topology).unwrap();
        let first = read("coordinator-1");
        assert!(first["cluster"].get("bootstrap").is_none(), "an existing cluster must not be bootstrapped again");
        assert_eq!(first["cluster"]["join"][0].as_str(), Some("http://127.0.0.1:7751"));
    }
}
