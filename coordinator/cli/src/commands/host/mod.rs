//! `atoll init`, `atoll token` and `atoll join`: set up a host that runs a coordinator and 3 workers
//! under systemd.
//!
//! Both setup commands first check everything that they can, and change nothing until then. They then
//! save a [`HostPlan`] and execute it. Every later step can be repeated, so running the command again
//! continues an interrupted setup.

mod certificates;
mod files;
mod init;
mod join;
mod lease;
mod plan;
mod primaries;
mod session;
mod system;
mod token;

pub(crate) use init::{INIT_HELP, InitArgs};
pub(crate) use join::{JOIN_HELP, JoinArgs};
pub(crate) use token::TokenArgs;

use crate::output::error::CommandError;
use plan::HostPlan;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The options that describe this host.
#[derive(Debug, clap::Args)]
struct HostOptions {
    /// IP address at which clients and the other hosts reach this host. It must not change. Defaults to
    /// the address of the interface that leads to the cluster or, for the first host, to the default route.
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Further DNS name or IP address for this host's certificate, such as a load balancer's. Can be
    /// repeated.
    #[arg(long, value_name = "NAME")]
    tls_name: Vec<String>,
    /// Availability zone or rack of this host. `atoll doctor` reports a group that the loss of one zone
    /// would stop.
    #[arg(long)]
    zone: Option<String>,
    /// Directory of the PostgreSQL binaries. By default, the usual locations are searched.
    #[arg(long, value_name = "DIR")]
    pg_bin: Option<PathBuf>,
}

impl HostOptions {
    /// Fails if an option contradicts the plan of an interrupted setup, which would ignore it.
    fn check_unchanged(&self, plan: &HostPlan) -> Result<(), CommandError> {
        let is_changed = self.address.is_some_and(|address| address != plan.address)
            || (self.zone.is_some() && self.zone != plan.zone);
        if !is_changed {
            return Ok(());
        }

        Err(CommandError::Failed(format!(
            "this host has begun its setup at {address}, with another --address or --zone. Omit them to continue. \
             To start again, stop the Atoll services, and empty /etc/atoll and /var/lib/atoll. If the cluster lists \
             this host, then join with --replace {address}",
            address = plan.address
        )))
    }
}

/// Returns `bytes` random bytes as hexadecimal digits.
fn random_hex(bytes: usize) -> String {
    (0..bytes).map(|_| format!("{:02x}", rand::random::<u8>())).collect()
}

fn file_error(operation: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> CommandError {
    let path = path.to_owned();
    move |source| CommandError::File { operation, path, source }
}
