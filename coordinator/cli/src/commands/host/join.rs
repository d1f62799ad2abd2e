//! `atoll join`: adds a host to a cluster, or replaces a lost one.

use super::files::{self, CLIENT_ENV};
use super::lease::JoinLease;
use super::plan::{HostPlan, WorkerPlan, plan_further_host};
use super::system::{self, COORDINATOR_UNIT};
use super::token::JoinToken;
use super::{HostOptions, file_error, primaries, session};
use crate::commands::admin::replicas::{request_size, wait_for_group};
use crate::commands::connection::client_builder;
use crate::commands::poll::{get_with_retry, retry_transient};
use crate::output::error::CommandError;
use crate::output::{CliOutput, print_stderr};
use atoll_client::{Client, Method};
use atoll_proto::api::admin::{ClusterInfo, GroupInfo, GroupList, GroupState, ResizeGroupRequest};
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::error_chain;
use atoll_proto::internal::host::{ADMIT_HOST_PATH, HostAdmission};
use serde_json::json;
use std::net::IpAddr;

pub(crate) const JOIN_HELP: &str = "\
Examples:
  sudo atoll join atolljoin_…                     Add this host
  sudo atoll join atolljoin_… --replace 10.0.0.2  Take over from a host that is permanently lost

The host gets a coordinator and 3 workers. The second and third host add standbys to the first host's
groups, and the third then spreads the primaries, which pauses each group's writes for about a second.
Every further 3 hosts add 3 groups, to which `atoll rebalance apply` can move shards.

If the command is interrupted, run it again to continue.";

const NEW_TOKEN_HINT: &str = "Run `sudo atoll token` on a host of the cluster, and use that token";

/// Arguments of `atoll join`.
#[derive(clap::Args)]
pub(crate) struct JoinArgs {
    /// Token that `atoll init` or `atoll token` has printed. Other users of this host can see a command's
    /// arguments, but not its environment.
    #[arg(env = "ATOLL_JOIN_TOKEN", hide_env_values = true)]
    token: String,
    /// Address of a host that is down. Its coordinator and workers are removed permanently.
    #[arg(long, value_name = "IP")]
    replace: Option<IpAddr>,
    #[command(flatten)]
    host: HostOptions,
}

/// Omits the token.
impl std::fmt::Debug for JoinArgs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinArgs").field("replace", &self.replace).field("host", &self.host).finish_non_exhaustive()
    }
}

impl JoinArgs {
    pub(crate) async fn run(self, output: &CliOutput) -> Result<(), CommandError> {
        let token = JoinToken::parse(&self.token)?;
        system::check_installation()?;

        let unfinished = files::load_unfinished_plan()?;
        if let Some(plan) = &unfinished
            && (plan.shards.is_some() || files::read(files::CA_CERTIFICATE)? != token.ca_pem())
        {
            let detail = "this host has begun to set up another cluster. Repeat that command, or stop the Atoll \
                 services and empty /etc/atoll and /var/lib/atoll";
            return Err(CommandError::Failed(detail.to_owned()));
        }

        let client = connect_with_token(&token)?;
        let lease = JoinLease::acquire(client.clone()).await;
        let result = self.join(unfinished, &token, &client, output).await;
        lease.release().await;
        result
    }

    async fn join(
        self,
        unfinished: Option<HostPlan>,
        token: &JoinToken,
        client: &Client,
        output: &CliOutput,
    ) -> Result<(), CommandError> {
        let plan = match unfinished {
            Some(plan) => self.host.check_unchanged(&plan).map(|()| plan)?,
            None => self.begin(token, client).await?,
        };

        let groups = Box::pin(join_cluster(&plan)).await?;
        files::finish_setup()?;

        output.print_line(format_args!(
            "This host has joined, and serves https://{}. To use the cluster from a root shell, run:\n\n  \
             . {CLIENT_ENV}\n  atoll status\n\n{}",
            plan.api_address(),
            describe_next_step(&groups)
        ))
    }

    /// Checks the token and the host, and saves the cluster's credentials and the plan.
    async fn begin(self, token: &JoinToken, client: &Client) -> Result<HostPlan, CommandError> {
        let HostOptions { address, tls_name, zone, pg_bin } = self.host;
        let cluster = request_admission(client).await?;

        let address = address.map_or_else(|| system::source_address(token.coordinator), Ok)?;
        if address.is_loopback() && !token.coordinator.ip().is_loopback() {
            return Err(not_admitted("other hosts cannot reach a loopback address", "Correct or omit --address"));
        }

        let membership = plan_further_host(&cluster, address, self.replace, &super::random_hex(2));
        let membership = membership.map_err(CommandError::Failed)?;

        // A standby needs its primary's major version.
        let is_joined = |group: &str| membership.workers.iter().any(|worker| worker.group == group);
        let member = cluster.workers.iter().find(|worker| is_joined(&worker.group));
        let major = member.and_then(|member| member.postgres.split(|c: char| !c.is_ascii_digit()).next());
        let pg_bin = system::find_postgres(pg_bin.as_deref(), major)?;

        let plan = HostPlan { address, zone, pg_bin, shards: None, membership };
        system::check_ports(&plan)?;

        system::disable_former_agents()?;
        files::begin_setup(&plan, &cluster.secrets, &token.ca_pem(), &tls_name)?;
        Ok(plan)
    }
}

/// Returns a client that presents the token, and only to a coordinator whose certificate comes from the
/// token's CA.
fn connect_with_token(token: &JoinToken) -> Result<Client, CommandError> {
    let ca_file = tempfile::NamedTempFile::new().map_err(file_error("create", &std::env::temp_dir()))?;
    std::fs::write(&ca_file, token.ca_pem()).map_err(file_error("write", ca_file.path()))?;

    let url = format!("https://{}", token.coordinator);
    let client = client_builder(&url, Some(token.permit.as_str().into())).ca_file(ca_file.path()).build();
    client.map_err(|_| not_admitted("the join token is damaged", NEW_TOKEN_HINT))
}

async fn request_admission(client: &Client) -> Result<HostAdmission, CommandError> {
    let error = match client.request(Method::POST, ADMIT_HOST_PATH).send().await {
        Ok(response) => return Ok(response.json()?),
        Err(error) => error,
    };

    Err(match error.api_error() {
        Some(rejection) if error.is(ProblemCode::Unauthenticated) => not_admitted(&rejection.detail, NEW_TOKEN_HINT),
        Some(rejection) => not_admitted(&rejection.detail, "Run `atoll doctor` on a host of the cluster"),
        None => not_admitted(
            &format!("failed to reach the token's cluster at {}: {}", client.url(), error_chain(&error)),
            &format!(
                "Check that host and the firewall. If the host is lost or its certificate is not accepted: \
                 {NEW_TOKEN_HINT}"
            ),
        ),
    })
}

fn not_admitted(cause: &str, next_step: &str) -> CommandError {
    CommandError::Failed(format!("{cause}. Nothing was changed. {next_step}"))
}

/// Executes the plan, and returns the host's groups.
async fn join_cluster(plan: &HostPlan) -> Result<Vec<GroupInfo>, CommandError> {
    let peers = &plan.membership.peers;
    let urls: Vec<String> = peers.iter().map(|peer| peer.http.clone()).collect();
    let internal_urls: Vec<String> = peers.iter().map(|peer| peer.internal.clone()).collect();

    files::write_configuration(plan, None)?;
    let client = session::connect(plan, &urls, &internal_urls).await?;

    remove_lost_coordinators(plan, &client).await?;
    print_stderr(format_args!("starting the coordinator at {}", plan.api_address()));
    system::enable(COORDINATOR_UNIT)?;
    session::wait_for_coordinator(plan, &client).await?;

    let mut workers = Vec::new();
    for worker in &plan.membership.workers {
        if make_room(worker, &client).await? {
            workers.push(worker.clone());
        } else {
            print_stderr(format_args!("omitting group {}, which another host has completed meanwhile", worker.group));
            system::disable(&system::agent_unit(&worker.group))?;
        }
    }
    session::start_workers(&workers, &client).await?;

    let mut groups = Vec::new();
    for worker in &workers {
        groups.push(finish_group(worker, &client).await?);
    }

    // The host has joined even if a switchover fails.
    let names: Vec<&str> = workers.iter().map(|worker| worker.group.as_str()).collect();
    if let Err(error) = primaries::spread(&names, &client).await {
        print_stderr(format_args!("failed to spread the primaries: {error}; see `atoll group failover --help`"));
    }
    Ok(groups)
}

async fn remove_lost_coordinators(plan: &HostPlan, client: &Client) -> Result<(), CommandError> {
    for id in &plan.membership.lost_coordinators {
        let cluster: ClusterInfo = get_with_retry(client, "/v1/admin/cluster").await?.json()?;
        if cluster.coordinators.iter().any(|coordinator| coordinator.id == *id) {
            print_stderr(format_args!("removing the lost coordinator {id}"));
            retry_transient(async || client.delete(&format!("/v1/admin/coordinators/{id}")).await).await?;
        }
    }
    Ok(())
}

/// Lets an existing group admit the worker, and starts the removal of the one that it replaces. Returns
/// false if the group is complete without the worker.
///
/// The group may differ from the plan, after an earlier attempt or because a host with another token joins too.
async fn make_room(worker: &WorkerPlan, client: &Client) -> Result<bool, CommandError> {
    let GroupList { groups } = get_with_retry(client, "/v1/admin/groups").await?.json()?;
    let Some(group) = groups.into_iter().find(|group| group.group == worker.group) else { return Ok(true) };

    let members = group.members.into_iter().map(|member| member.worker);
    let (remove, staying): (Vec<_>, Vec<_>) = members.partition(|name| worker.replaces.as_ref() == Some(name));
    if staying.contains(&worker.name) {
        return Ok(true);
    }

    if staying.len() >= worker.replicas as usize {
        return Ok(false);
    }

    let request = ResizeGroupRequest { replicas: worker.replicas, remove };
    retry_transient(async || request_size(&worker.group, &request, client).await).await?;
    Ok(true)
}

/// Waits until the worker is in sync, and its group has done all that it can without further hosts.
///
/// A new group is marked as draining until it has its standbys, so that no shard moves to a single copy.
async fn finish_group(worker: &WorkerPlan, client: &Client) -> Result<GroupInfo, CommandError> {
    let is_done = |group: &GroupInfo| {
        let awaits_hosts = group.members.len() < group.replicas as usize;
        group.in_sync.contains(&worker.name) && (!group.resizing || awaits_hosts)
    };
    let group = wait_for_group(&worker.group, client, is_done).await?;

    let is_held_back = worker.is_first_growth && group.state == GroupState::Draining && group.shards == 0;
    let action = match group.replicas {
        1 => "drain",
        _ if is_held_back && !group.resizing => "activate",
        _ => return Ok(group),
    };

    let path = format!("/v1/admin/groups/{}/{action}", worker.group);
    Ok(retry_transient(async || client.post(&path, &json!({})).await).await?.json()?)
}

fn describe_next_step(groups: &[GroupInfo]) -> &'static str {
    if groups.is_empty() {
        return "It runs only a coordinator, because other hosts have completed its groups.";
    }

    let is_incomplete = groups.iter().any(|group| group.write_quorum == 1);
    let is_empty = groups.iter().all(|group| group.shards == 0);

    match (is_incomplete, is_empty) {
        (true, true) => "Its groups accept shards once they are on 3 hosts.",
        (true, false) => "The cluster does not survive the loss of a host until a third one has joined.",
        (false, true) => "Run `atoll rebalance apply` to move shards to the new groups.",
        (false, false) => "The cluster survives the loss of one host.",
    }
}
