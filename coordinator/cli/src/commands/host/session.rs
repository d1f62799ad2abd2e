//! The requests that both setup commands send: they obtain an admin key, and wait for the host's
//! processes.

use super::files::{self, ADMIN_KEY, CA_CERTIFICATE, CERTIFICATE, CLUSTER_SECRET, KEY};
use super::plan::{HostPlan, WorkerPlan};
use super::system::{self, COORDINATOR_UNIT};
use crate::commands::connection::client_builder;
use crate::commands::poll::POLL_INTERVAL;
use crate::output::error::CommandError;
use crate::output::print_stderr;
use atoll_client::{Client, ClientBuilder};
use atoll_proto::api::admin::{ClusterInfo, WorkerList};
use atoll_proto::api::api_key::{CreateKeyResponse, RECOVER_KEY_PATH, RecoverKeyRequest};
use atoll_proto::error_chain;
use std::path::Path;
use std::time::{Duration, Instant};

/// Time for a process to start and to appear in the cluster. It excludes a standby's base backup.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a client of the coordinators at `urls` that has this host's admin key. If the host has none
/// yet, the cluster secret creates one at `internal_urls`.
pub(super) async fn connect(
    plan: &HostPlan,
    urls: &[String],
    internal_urls: &[String],
) -> Result<Client, CommandError> {
    if !Path::new(ADMIN_KEY).exists() {
        let secrets = files::read(CLUSTER_SECRET)?;
        let secret = secrets.lines().next().unwrap_or_default();
        let internal = builder(internal_urls, secret).client_certificate(CERTIFICATE, KEY).build()?;

        let request = RecoverKeyRequest { name: format!("host {}", plan.address) };
        let create = async || Ok(Some(internal.post(RECOVER_KEY_PATH, &request).await?.json()?));
        let created: CreateKeyResponse = wait_for("an admin key", COORDINATOR_UNIT, create).await?;
        files::write(ADMIN_KEY, &format!("{}\n", created.key), files::Readers::Root)?;
    }

    Ok(builder(urls, files::read(ADMIN_KEY)?.trim()).build()?)
}

fn builder(urls: &[String], token: &str) -> ClientBuilder {
    let (first, others) = urls.split_first().expect("a cluster has a coordinator");
    let builder = client_builder(first, Some(token.into())).ca_file(CA_CERTIFICATE);
    others.iter().fold(builder, ClientBuilder::fallback_url)
}

/// Waits until this host's coordinator is a running member of the cluster.
pub(super) async fn wait_for_coordinator(plan: &HostPlan, client: &Client) -> Result<(), CommandError> {
    let url = format!("https://{}", plan.internal_address());
    let is_member = async || {
        let cluster: ClusterInfo = client.get("/v1/admin/cluster").await?.json()?;
        Ok(cluster.coordinators.iter().any(|coordinator| coordinator.up && coordinator.internal == url).then_some(()))
    };

    wait_for("the coordinator to join", COORDINATOR_UNIT, is_member).await
}

/// Starts the agents, and waits until all have registered.
pub(super) async fn start_workers(workers: &[WorkerPlan], client: &Client) -> Result<(), CommandError> {
    for worker in workers {
        print_stderr(format_args!("starting worker {} of group {}", worker.name, worker.group));
        system::enable(&system::agent_unit(&worker.group))?;
    }

    for worker in workers {
        let has_registered = async || {
            let WorkerList { workers } = client.get("/v1/admin/workers").await?.json()?;
            Ok(workers.iter().any(|registered| registered.worker == worker.name).then_some(()))
        };
        wait_for(&format!("worker {} to register", worker.name), &system::agent_unit(&worker.group), has_registered)
            .await?;
    }
    Ok(())
}

/// Repeats `attempt` until it returns a value. After [`START_TIMEOUT`], the error points to the log of `unit`.
pub(super) async fn wait_for<T>(
    description: &str,
    unit: &str,
    attempt: impl AsyncFn() -> Result<Option<T>, atoll_client::Error>,
) -> Result<T, CommandError> {
    let deadline = Instant::now() + START_TIMEOUT;

    loop {
        let cause = match attempt().await {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => String::new(),
            Err(error) => format!(" ({})", error_chain(&error)),
        };

        if Instant::now() >= deadline {
            return Err(CommandError::Failed(format!(
                "timed out waiting for {description}{cause}. Check `journalctl --unit {unit}` and the firewalls \
                 between the hosts, and then run this command again to continue"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
