//! `atoll group set-replicas`: changes the number of a group's workers, and shows the progress.

use super::failover::{print_group, require_group};
use crate::commands::confirm::Confirmation;
use crate::commands::poll::{POLL_INTERVAL, get_with_retry};
use crate::commands::signals::cancel_on_ctrl_c;
use crate::output::error::CommandError;
use crate::output::{CliOutput, pluralize, print_stderr};
use atoll_client::{Client, Method};
use atoll_proto::api::admin::{GroupInfo, GroupList, ResizeGroupRequest};
use atoll_proto::types::limits::MAX_REPLICAS;
use atoll_proto::{GroupName, WorkerName};

pub(super) const SET_REPLICAS_HELP: &str = "\
Examples:
  atoll group set-replicas g1 3              Admit 2 standbys to a group that has 1 worker
  atoll group set-replicas g1 2              Remove 1 standby from a group that has 3 workers
  atoll group set-replicas g1 3 --remove w2  Remove w2, and admit another worker in its place

Searches and writes continue. To add a worker, start an agent with `group = \"g1\"` and an empty data
directory. It copies the primary's data. Once all workers are in sync, a `quorum` write needs a
majority of them. A group of 3 survives the loss of 1 worker, and a group of 5 the loss of 2. A group
of 2 keeps 2 copies, but its `quorum` writes fail while either worker is down.

A removal is permanent. Without --remove, the command removes the standbys that are down or not in
sync, and then the newest. Removing the primary causes a switchover (see `atoll group failover`).

Ctrl-C only stops the progress display. Run the command again to continue, or to request another number.";

/// Arguments of `atoll group set-replicas`.
#[derive(Debug, clap::Args)]
pub(crate) struct SetReplicasArgs {
    /// Name of the group (see `atoll group list`).
    group: GroupName,
    /// Number of workers, including the primary: 1 to 5.
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_REPLICAS)))]
    replicas: u32,
    /// Worker to remove permanently. Can be repeated.
    #[arg(long, value_name = "WORKER")]
    remove: Vec<WorkerName>,
    /// Return once the request is recorded, and do not wait for the workers.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl SetReplicasArgs {
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let Self { group, replicas, remove, no_wait, confirmation } = self;

        let members = require_group(&group, client).await?.members.len();
        let removals = remove.len().max(members.saturating_sub(replicas as usize)) as u64;
        if removals > 0 {
            let workers = pluralize(removals, "worker");
            confirmation.prompt_on_terminal(&format!("Permanently remove {workers} from group {group}?"))?;
        }

        let request = ResizeGroupRequest { replicas, remove: remove.iter().map(ToString::to_string).collect() };
        let accepted = request_size(group.as_str(), &request, client).await?;
        if no_wait {
            return print_group(&accepted, output);
        }

        let interrupt_message = format!("stopped waiting; group {group} continues to change: see `atoll group list`");
        let resizing = wait_for_group(group.as_str(), client, |info| !info.resizing);
        let resized = cancel_on_ctrl_c(resizing, &interrupt_message).await?;
        if resized.replicas != replicas {
            let workers = pluralize(resized.replicas, "worker");
            return Err(CommandError::Failed(format!("another request has changed group {group} to {workers}")));
        }

        print_group(&resized, output)?;
        for worker in &accepted.leaving {
            print_stderr(format_args!("removed worker {worker}: stop its agent, and then delete its data"));
        }
        Ok(())
    }
}

/// Requests a group's size, and returns the group as of that request.
pub(crate) async fn request_size(
    group: &str,
    request: &ResizeGroupRequest,
    client: &Client,
) -> Result<GroupInfo, atoll_client::Error> {
    client.request(Method::PATCH, &format!("/v1/admin/groups/{group}")).json(request).send().await?.json()
}

/// Polls a group until `is_done`, and reports each step on standard error. There is no timeout, because
/// a base backup can take hours.
pub(crate) async fn wait_for_group(
    group: &str,
    client: &Client,
    is_done: impl Fn(&GroupInfo) -> bool,
) -> Result<GroupInfo, CommandError> {
    let mut reported = String::new();

    loop {
        let list: GroupList = get_with_retry(client, "/v1/admin/groups").await?.json()?;
        let Some(info) = list.groups.into_iter().find(|info| info.group == group) else {
            return Err(CommandError::Failed(format!("there is no group {group}; see `atoll group list`")));
        };
        if is_done(&info) {
            return Ok(info);
        }

        let step = describe_step(&info);
        if step != reported {
            print_stderr(format_args!("{group}: {step}"));
            reported = step;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Describes what a group that is resizing waits for.
fn describe_step(group: &GroupInfo) -> String {
    let staying: Vec<_> = group.members.iter().filter(|member| !group.leaving.contains(&member.worker)).collect();
    let missing = u64::from(group.replicas).saturating_sub(staying.len() as u64);

    if let Some(member) = staying.iter().find(|member| !group.in_sync.contains(&member.worker)) {
        format!("waiting for {} to copy the primary's data and catch up", member.worker)
    } else if let Some(member) = staying.iter().find(|member| !member.up) {
        format!("waiting for {} to report that it is up", member.worker)
    } else if missing > 0 {
        format!("waiting for {} with `group = \"{}\"` to register", pluralize(missing, "more agent"), group.group)
    } else if !group.leaving.is_empty() {
        format!("removing {}", group.leaving.join(" and "))
    } else {
        format!("changing the write quorum to {}", group.replicas / 2 + 1)
    }
}
