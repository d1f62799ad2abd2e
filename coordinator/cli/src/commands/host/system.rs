//! Checks a host's prerequisites, and starts its systemd units.

use super::file_error;
use super::plan::HostPlan;
use crate::output::error::CommandError;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;

const SERVICE_USER: &str = "atoll";
pub(super) const COORDINATOR_UNIT: &str = "atoll-coordinator";
const ENABLED_UNITS_DIR: &str = "/etc/systemd/system/multi-user.target.wants";
const INSTALL_HINT: &str = "see docs/how-to/install.md";

/// Fails unless this process is root on a host with systemd, Atoll's units and its user.
pub(super) fn check_installation() -> Result<(), CommandError> {
    if !rustix::process::geteuid().is_root() {
        return Err(CommandError::Failed("this command sets up system services: run it with sudo".to_owned()));
    }
    if !Path::new("/run/systemd/system").exists() {
        let detail = format!("this host does not run systemd; for a local cluster run `atoll dev`, or {INSTALL_HINT}");
        return Err(CommandError::Failed(detail));
    }

    let not_installed = |error| {
        CommandError::Failed(format!("Atoll's systemd units or its user are not installed ({error}); {INSTALL_HINT}"))
    };
    run(Command::new("systemctl").args(["cat", COORDINATOR_UNIT, &agent_unit("g1")])).map_err(not_installed)?;
    run(Command::new("id").arg(SERVICE_USER)).map_err(not_installed)?;
    Ok(())
}

/// Returns the local address from which this host would reach `destination`. No packet is sent.
pub(super) fn source_address(destination: SocketAddr) -> Result<IpAddr, CommandError> {
    let any: IpAddr = if destination.is_ipv4() { [0_u8; 4].into() } else { [0_u8; 16].into() };
    let address = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket.connect(destination)?;
        socket.local_addr()
    });

    let undetermined =
        |error| CommandError::Usage(format!("failed to determine this host's address ({error}): pass --address"));
    Ok(address.map_err(undetermined)?.ip())
}

/// Fails unless the host has the plan's address, and all of the plan's ports are free.
pub(super) fn check_ports(plan: &HostPlan) -> Result<(), CommandError> {
    if plan.address.is_unspecified() {
        return Err(CommandError::Usage("--address must be an address at which other hosts reach this one".to_owned()));
    }

    let workers =
        (0..plan.membership.workers.len()).flat_map(|index| [plan.agent_address(index), plan.postgres_address(index)]);
    for address in [plan.api_address(), plan.internal_address()].into_iter().chain(workers) {
        TcpListener::bind(address).map_err(|error| {
            CommandError::Failed(format!("cannot listen on {address} ({error}): free the port, or correct --address"))
        })?;
    }
    Ok(())
}

/// Returns the binary directory of a PostgreSQL with pgvector and TLS. `major` is the version that the
/// cluster's standbys need.
pub(super) fn find_postgres(bin: Option<&Path>, major: Option<&str>) -> Result<PathBuf, CommandError> {
    let executable = std::env::current_exe().map_err(file_error("find", Path::new("atoll")))?;
    let mut search = Command::new(executable.with_file_name("atoll-agent"));
    search.args(["pg", "--no-fetch", "--log", "error"]);
    if let Some(bin) = bin {
        search.arg("--pg-bin").arg(bin);
    }
    if let Some(major) = major {
        search.args(["--major", major]);
    }

    let version = major.unwrap_or("15 or newer");
    let next_step = format!("install PostgreSQL {version} with TLS and pgvector ({INSTALL_HINT}), or pass --pg-bin");
    let found = run(&mut search).map_err(|error| CommandError::Failed(format!("{error}\n{next_step}")))?;

    let found = PathBuf::from(found);
    if !supports_tls(&found)? {
        return Err(CommandError::Failed(format!("the PostgreSQL in {} lacks TLS: {next_step}", found.display())));
    }
    Ok(found)
}

fn supports_tls(bin: &Path) -> Result<bool, CommandError> {
    // PostgreSQL prints a setting only if it finds a configuration file.
    let directory = tempfile::tempdir().map_err(file_error("create", &std::env::temp_dir()))?;
    let config_file = directory.path().join("postgresql.conf");
    std::fs::write(&config_file, "").map_err(file_error("write", &config_file))?;

    let library = run(Command::new(bin.join("postgres")).args(["-C", "ssl_library", "-D"]).arg(directory.path()));
    Ok(!library.map_err(CommandError::Failed)?.is_empty())
}

pub(super) fn give_to_service_user(path: &Path) -> Result<(), CommandError> {
    let owner = format!("{SERVICE_USER}:{SERVICE_USER}");
    run(Command::new("chown").args(["--no-dereference", &owner]).arg(path)).map_err(CommandError::Failed)?;
    Ok(())
}

pub(super) fn agent_unit(group: &str) -> String {
    format!("atoll-agent@{group}")
}

/// Starts a unit, now and at every boot.
pub(super) fn enable(unit: &str) -> Result<(), CommandError> {
    run(Command::new("systemctl").args(["enable", "--now", unit])).map_err(CommandError::Failed)?;
    Ok(())
}

/// Stops a unit, and no longer starts it at boot.
pub(super) fn disable(unit: &str) -> Result<(), CommandError> {
    run(Command::new("systemctl").args(["disable", "--now", unit])).map_err(CommandError::Failed)?;
    Ok(())
}

/// Disables the agents of an earlier setup, which would otherwise fail at every boot without their files.
pub(super) fn disable_former_agents() -> Result<(), CommandError> {
    let Ok(enabled) = std::fs::read_dir(ENABLED_UNITS_DIR) else { return Ok(()) };

    for entry in enabled.flatten() {
        let unit = entry.file_name().to_string_lossy().into_owned();
        if unit.starts_with(&agent_unit("")) {
            disable(&unit)?;
        }
    }
    Ok(())
}

/// Returns a program's standard output without surrounding whitespace, or a description of its failure.
fn run(command: &mut Command) -> Result<String, String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(|error| format!("failed to run {program}: {error}"))?;

    if !output.status.success() {
        return Err(format!("{program} failed: {}", String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
