//! `atoll init`: creates a cluster on its first host.

use super::files::{self, CLIENT_ENV};
use super::plan::{GROUPS_PER_HOST, HostPlan, plan_first_host};
use super::system::{self, COORDINATOR_UNIT};
use super::token::{DEFAULT_LIFETIME, JoinToken};
use super::{HostOptions, certificates, session};
use crate::output::error::CommandError;
use crate::output::{CliOutput, print_stderr};
use atoll_proto::api::admin::WorkerList;
use atoll_proto::api::collection::{CollectionList, CollectionState};
use atoll_proto::internal::host::ClusterSecrets;
use atoll_proto::types::limits::MAX_SHARDS;
use std::net::SocketAddr;

/// An address that is reserved for documentation, and that therefore follows the default route.
const OUTSIDE_ADDRESS: ([u8; 4], u16) = ([203, 0, 113, 1], 443);

pub(crate) const INIT_HELP: &str = "\
Examples:
  sudo atoll init
  sudo atoll init --address 10.0.0.1 --tls-name atoll.example.com

The command creates a CA, the secrets and the configuration in /etc/atoll. It starts a coordinator
and 3 workers under systemd, with their data in /var/lib/atoll. It then prints the command that adds
a host. With 3 hosts, the cluster survives the loss of one.

If the command is interrupted, run it again to continue.";

/// Arguments of `atoll init`.
#[derive(Debug, clap::Args)]
pub(crate) struct InitArgs {
    /// Number of shards. `atoll plan` recommends one, and `atoll shard resize` adds more later.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 12,
        value_parser = clap::value_parser!(u32).range(GROUPS_PER_HOST as i64..=i64::from(MAX_SHARDS))
    )]
    shards: u32,
    #[command(flatten)]
    host: HostOptions,
}

impl InitArgs {
    pub(crate) async fn run(self, output: &CliOutput) -> Result<(), CommandError> {
        system::check_installation()?;
        let plan = match files::load_unfinished_plan()? {
            Some(plan) if plan.shards.is_some() => self.host.check_unchanged(&plan).map(|()| plan)?,
            Some(_) => {
                return Err(CommandError::Failed(
                    "this host has begun to join a cluster: run `atoll join` again".to_owned(),
                ));
            }
            None => self.begin()?,
        };

        create_cluster(&plan).await?;
        files::finish_setup()?;

        let token = JoinToken::issue(DEFAULT_LIFETIME)?;
        output.print_line(format_args!(
            "The cluster is ready at https://{}. To use it from a root shell on this host, run:\n\n  \
             . {CLIENT_ENV}\n  atoll status\n\n\
             The data has one copy until there are 3 hosts. To add a host within 2 hours, run this on it:\n\n  \
             sudo atoll join {token}\n\n\
             Keep the token secret. `sudo atoll token` prints a new one.",
            plan.api_address()
        ))
    }

    /// Checks the host, and saves new credentials and the plan.
    fn begin(self) -> Result<HostPlan, CommandError> {
        let HostOptions { address, tls_name, zone, pg_bin } = self.host;
        let plan = HostPlan {
            address: address.map_or_else(|| system::source_address(SocketAddr::from(OUTSIDE_ADDRESS)), Ok)?,
            zone,
            pg_bin: system::find_postgres(pg_bin.as_deref(), None)?,
            shards: Some(self.shards),
            membership: plan_first_host(&super::random_hex(2)),
        };
        system::check_ports(&plan)?;

        let ca = certificates::create_ca()?;
        let secrets = ClusterSecrets {
            cluster_secret: super::random_hex(32),
            postgres_password: super::random_hex(32),
            ca_key: ca.key,
        };

        system::disable_former_agents()?;
        files::begin_setup(&plan, &secrets, &ca.certificate, &tls_name)?;
        Ok(plan)
    }
}

async fn create_cluster(plan: &HostPlan) -> Result<(), CommandError> {
    // The admin key proves that the cluster exists. From then on, an empty data directory must not create one.
    let has_cluster = std::path::Path::new(files::ADMIN_KEY).exists();
    files::write_configuration(plan, plan.shards.filter(|_| !has_cluster))?;

    print_stderr(format_args!("starting the coordinator at {}", plan.api_address()));
    system::enable(COORDINATOR_UNIT)?;
    let client = session::connect(plan, &[format!("https://{}", plan.api_address())], &plan.internal_urls()).await?;
    files::write_configuration(plan, None)?;

    session::start_workers(&plan.membership.workers, &client).await?;

    let is_ready = async || {
        client.get("/readyz").await?;

        // A new worker counts as down until the coordinator's next status poll, although it already serves.
        let WorkerList { workers } = client.get("/v1/admin/workers").await?.json()?;
        let are_workers_up = workers.iter().all(|worker| worker.up);

        let CollectionList { collections } = client.get("/v1/collections").await?.json()?;
        let are_collections_active = collections.iter().all(|collection| collection.state == CollectionState::Active);

        Ok((are_workers_up && are_collections_active).then_some(()))
    };
    session::wait_for("the cluster to become ready", COORDINATOR_UNIT, is_ready).await
}
