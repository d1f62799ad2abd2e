//! The files of a host: its credentials, its configuration, and the plan of an unfinished setup. The
//! systemd units fix the directories.

use super::certificates::{self, PemIdentity};
use super::file_error;
use super::plan::HostPlan;
use crate::output::error::CommandError;
use atoll_common::fs::write_atomically;
use atoll_proto::internal::host::ClusterSecrets;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

pub(super) const CONFIG_DIR: &str = "/etc/atoll";
const DATA_DIR: &str = "/var/lib/atoll";

pub(super) const COORDINATOR_CONFIG: &str = "/etc/atoll/coordinator.toml";
pub(super) const ADMIN_KEY: &str = "/etc/atoll/admin.key";
pub(super) const CLIENT_ENV: &str = "/etc/atoll/client.env";
pub(super) const CLUSTER_SECRET: &str = "/etc/atoll/cluster.secret";
pub(super) const CA_CERTIFICATE: &str = "/etc/atoll/tls/ca.pem";
pub(super) const CERTIFICATE: &str = "/etc/atoll/tls/cert.pem";
pub(super) const KEY: &str = "/etc/atoll/tls/key.pem";
const CA_KEY: &str = "/etc/atoll/tls/ca.key";
const POSTGRES_PASSWORD: &str = "/etc/atoll/postgres.password";
const PLAN: &str = "/etc/atoll/setup.json";

/// The users who may read a file, besides root.
#[derive(Debug, Clone, Copy)]
pub(super) enum Readers {
    Root,
    /// The user `atoll`, who then owns the file.
    Services,
    Everyone,
}

/// Returns the plan of an interrupted setup, or `None` on a host without a cluster.
///
/// # Errors
///
/// Fails if the host has a finished configuration or data, which a setup must not overwrite.
pub(super) fn load_unfinished_plan() -> Result<Option<HostPlan>, CommandError> {
    if Path::new(PLAN).exists() {
        let plan = serde_json::from_str(&read(PLAN)?);
        return plan.map_err(|error| CommandError::Failed(format!("{PLAN} is damaged: {error}")));
    }

    let has_data = std::fs::read_dir(DATA_DIR).is_ok_and(|entries| entries.flatten().any(|entry| holds_data(&entry)));
    if has_data || Path::new(COORDINATOR_CONFIG).exists() {
        return Err(CommandError::Failed(format!(
            "this host already has a configuration in {CONFIG_DIR} or data in {DATA_DIR}. To discard both, stop \
             the Atoll services and empty these directories"
        )));
    }
    Ok(None)
}

/// Returns true for a directory with contents, other than a new file system's `lost+found`.
fn holds_data(entry: &std::fs::DirEntry) -> bool {
    let has_contents = std::fs::read_dir(entry.path()).is_ok_and(|mut entries| entries.next().is_some());
    has_contents && entry.file_name() != "lost+found"
}

/// Writes the credentials and then the plan. `tls_names` are further names for the certificate.
pub(super) fn begin_setup(
    plan: &HostPlan,
    secrets: &ClusterSecrets,
    ca_pem: &str,
    tls_names: &[String],
) -> Result<(), CommandError> {
    let ca = PemIdentity { certificate: ca_pem.to_owned(), key: secrets.ca_key.clone() };
    let identity = certificates::issue(&ca, &[&[plan.address.to_string()], tls_names].concat())?;

    write(CA_CERTIFICATE, ca_pem, Readers::Everyone)?;
    write(CA_KEY, &secrets.ca_key, Readers::Services)?;
    write(CERTIFICATE, &identity.certificate, Readers::Everyone)?;
    write(KEY, &identity.key, Readers::Services)?;
    write(CLUSTER_SECRET, &secrets.cluster_secret, Readers::Services)?;
    write(POSTGRES_PASSWORD, &secrets.postgres_password, Readers::Services)?;

    // The key of a former cluster would be taken for this one's.
    remove(ADMIN_KEY)?;

    let json = serde_json::to_string_pretty(plan).map_err(|error| CommandError::from_chain(&error))?;
    write(PLAN, &json, Readers::Root)
}

pub(super) fn finish_setup() -> Result<(), CommandError> {
    remove(PLAN)
}

/// Writes the configuration of the coordinator, the agents and the CLI. With `bootstrap_shards`, the
/// coordinator creates a cluster if its data directory is empty.
pub(super) fn write_configuration(plan: &HostPlan, bootstrap_shards: Option<u32>) -> Result<(), CommandError> {
    write(COORDINATOR_CONFIG, &coordinator_config(plan, bootstrap_shards), Readers::Everyone)?;
    for (index, worker) in plan.membership.workers.iter().enumerate() {
        write(&format!("{CONFIG_DIR}/agent-{}.toml", worker.group), &agent_config(plan, index), Readers::Everyone)?;
    }

    let url = format!("https://{}", plan.api_address());
    let exports = format!("export ATOLL_URL='{url}' ATOLL_CA_FILE={CA_CERTIFICATE} ATOLL_KEY_FILE={ADMIN_KEY}\n");
    write(CLIENT_ENV, &exports, Readers::Everyone)
}

fn coordinator_config(plan: &HostPlan, bootstrap_shards: Option<u32>) -> String {
    let first_start = match bootstrap_shards {
        Some(shards) => {
            format!("bootstrap = true\nshards = {shards}\ninitial_groups = {}", plan.membership.workers.len())
        }
        None => format!("join = {}", toml::Value::from(plan.internal_urls())),
    };

    format!(
        include_str!("coordinator.toml.in"),
        listen = plan.api_address(),
        internal_listen = plan.internal_address(),
        first_start = first_start,
    )
}

fn agent_config(plan: &HostPlan, index: usize) -> String {
    let worker = &plan.membership.workers[index];
    let zone = plan.zone.as_deref().map(|zone| format!("zone = {}\n", toml::Value::from(zone)));

    format!(
        include_str!("agent.toml.in"),
        name = worker.name,
        group = worker.group,
        address = plan.address,
        zone = zone.unwrap_or_default(),
        listen = plan.agent_address(index),
        coordinators = toml::Value::from(plan.internal_urls()),
        port = plan.postgres_address(index).port(),
        bin = toml::Value::from(plan.pg_bin.to_string_lossy().into_owned()),
        servers = plan.membership.workers.len(),
    )
}

pub(super) fn read(path: impl AsRef<Path>) -> Result<String, CommandError> {
    std::fs::read_to_string(&path).map_err(file_error("read", path.as_ref()))
}

/// Atomically writes a file, and creates its directory.
pub(super) fn write(path: &str, text: &str, readers: Readers) -> Result<(), CommandError> {
    let path = Path::new(path);
    let directory = path.parent().expect("the paths are absolute");
    let set_mode = |path: &Path, mode| std::fs::set_permissions(path, Permissions::from_mode(mode));

    // The modes must not depend on root's umask.
    std::fs::create_dir_all(directory).map_err(file_error("create", directory))?;
    set_mode(directory, 0o755).map_err(file_error("change", directory))?;
    write_atomically(path, text.as_bytes(), 0o600).map_err(file_error("write", path))?;

    match readers {
        Readers::Root => Ok(()),
        Readers::Services => super::system::give_to_service_user(path),
        Readers::Everyone => set_mode(path, 0o644).map_err(file_error("change", path)),
    }
}

fn remove(path: &str) -> Result<(), CommandError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error("delete", Path::new(path))(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::commands::host::plan::plan_first_host;
    use atoll_coordinator::config::Config;

    #[test]
    fn configuration_is_valid_and_creates_a_cluster_only_on_request() {
        let plan = HostPlan {
            address: "2001:db8::1".parse().unwrap(),
            zone: None,
            pg_bin: "/opt/pg/bin".into(),
            shards: Some(24),
            membership: plan_first_host("x"),
        };
        let file = tempfile::Builder::new().suffix(".toml").tempfile().unwrap();

        for shards in [plan.shards, None] {
            std::fs::write(&file, coordinator_config(&plan, shards)).unwrap();
            assert_eq!(Config::load(file.path()).unwrap().cluster.bootstrap, shards.is_some());
        }
    }
}
