//! `atoll group failover` and `atoll group accept-loss`: change a group's primary manually.
//!
//! The cluster performs the change. These commands only request it and poll until it completes.
//!
//! A group is a primary and its standbys. Its generation is a fencing token that increases with
//! each promotion, and its phase is `steady` while no failover is in progress.

use super::groups::{fetch_group, groups_table};
use crate::commands::confirm::Confirmation;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_table, or_dash};
use atoll_client::Client;
use atoll_proto::api::admin::{AcceptLossRequest, GroupInfo, SwitchoverRequest};
use atoll_proto::internal::replication::GroupPhase;
use atoll_proto::{GroupName, WorkerName};
use indicatif::ProgressBar;
use std::time::{Duration, Instant};

const PHASE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum wait for the group to become steady. A switchover normally takes seconds.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) const FAILOVER_HELP: &str = "\
Examples:
  atoll group failover g1          Promote the standby of g1 that has the least WAL to replay
  atoll group failover g1 --to w2  Promote w2

Use this command before maintenance on the primary's host. The primary and the standby must both be
healthy. Writes pause during the switchover, and the old primary becomes a standby. No acknowledged
write to a `quorum` collection is lost, but recent `local` writes may be. `ephemeral` collections
are not replicated, so the group's shards of them end up empty.

You do not need this command after a crash: a failed primary is replaced automatically in seconds,
if enough in-sync standbys are up. `quorum` writes need a majority of the group's workers, so in a
group of 2 they fail while either worker is down.";

pub(super) const ACCEPT_LOSS_HELP: &str = "\
Example:
  atoll group accept-loss g1 --survivor w2

This is a last resort, for when so many of a group's servers are permanently lost that no remaining
server is known to have every acknowledged write, or that the primary cannot regain a write quorum.
All data that the survivor lacks is lost, including entire shards that moved to the group while the
survivor was offline. `quorum` writes resume once a majority of the workers is in sync again.

Make sure that the other servers are shut down and stay down. If you can, restart them with their
data instead: once enough in-sync workers are up (2 of 3, or 3 of 5), the group recovers
automatically and loses no `quorum` write. The command is rejected while that is possible.";

/// Arguments of `atoll group failover`.
#[derive(Debug, clap::Args)]
pub(crate) struct FailoverArgs {
    /// Name of the group (see `atoll group list`).
    group: GroupName,
    /// Worker to promote. Defaults to the in-sync standby with the least WAL to replay.
    #[arg(long, value_name = "WORKER")]
    to: Option<WorkerName>,
}

/// Arguments of `atoll group accept-loss`.
#[derive(Debug, clap::Args)]
pub(crate) struct AcceptLossArgs {
    /// Name of the group (see `atoll group list`).
    group: GroupName,
    /// Worker to make the primary. It must have the most WAL of the reachable workers. Any writes
    /// that this worker lacks are lost.
    #[arg(long, value_name = "WORKER")]
    survivor: WorkerName,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl FailoverArgs {
    /// Requests the switchover and waits until the group is steady again.
    ///
    /// # Errors
    ///
    /// Besides request errors and the timeout, fails if the primary ends up unchanged or is not the
    /// requested worker.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let Self { group, to } = self;
        let initial = require_group(&group, client).await?;

        let body = SwitchoverRequest { to: to.as_ref().map(ToString::to_string) };
        client.post(&format!("/v1/admin/groups/{group}/failover"), &body).await?;

        let current = wait_until_steady(&group, initial.generation.0, client).await?;
        print_group(&current, output)?;

        match to {
            Some(to) if current.primary != to.as_str() => Err(CommandError::Failed(format!(
                "{} is the primary now, because {to} did not receive all WAL in time. No `quorum` write was \
                 lost. To retry, run: atoll group failover {group} --to {to}",
                current.primary
            ))),
            None if current.primary == initial.primary => Err(CommandError::Failed(format!(
                "{} is the primary again, because no standby received all WAL in time. No `quorum` write \
                 was lost. To retry, run: atoll group failover {group}",
                current.primary
            ))),
            Some(_) | None => Ok(()),
        }
    }
}

impl AcceptLossArgs {
    /// Prompts for confirmation, accepts the loss and waits until the group is steady again.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let Self { group, survivor, confirmation } = self;
        let initial = require_group(&group, client).await?;
        confirmation.require(&render_loss_prompt(&initial, &survivor), "accept the data loss")?;

        let body = AcceptLossRequest { survivor: survivor.to_string() };
        client.post(&format!("/v1/admin/groups/{group}/accept-loss"), &body).await?;

        let current = wait_until_steady(&group, initial.generation.0, client).await?;
        print_group(&current, output)
    }
}

pub(super) async fn require_group(group: &GroupName, client: &Client) -> Result<GroupInfo, CommandError> {
    let not_found = || CommandError::Failed(format!("there is no group {group}; see `atoll group list`"));
    fetch_group(group, client).await?.ok_or_else(not_found)
}

/// Waits until the group is steady at a generation after `previous_generation`, and returns its
/// state.
pub(crate) async fn wait_until_steady(
    group: &GroupName,
    previous_generation: u64,
    client: &Client,
) -> Result<GroupInfo, CommandError> {
    let bar = ProgressBar::new_spinner();
    let deadline = Instant::now() + FAILOVER_TIMEOUT;

    loop {
        // Errors are ignored until the deadline, because the coordinator may be restarting.
        let result = require_group(group, client).await;
        if let Ok(current) = &result {
            let is_steady = current.phase.as_deref() == Some(GroupPhase::Steady.name());
            if is_steady && current.generation.0 > previous_generation {
                bar.finish_and_clear();
                return result;
            }

            bar.set_message(format!("{group}: {}", or_dash(current.phase.as_ref())));
            bar.tick();
        }

        if Instant::now() >= deadline {
            bar.finish_and_clear();
            let phase = result?.phase;
            return Err(CommandError::Failed(format!(
                "group {group} is in phase {} after {} s; the failover continues in the background: run \
                 `atoll group list` to check its progress, or `atoll doctor` to diagnose it",
                or_dash(phase),
                FAILOVER_TIMEOUT.as_secs()
            )));
        }

        tokio::time::sleep(PHASE_POLL_INTERVAL).await;
    }
}

pub(super) fn print_group(group: &GroupInfo, output: &CliOutput) -> Result<(), CommandError> {
    if output.json {
        let json = serde_json::to_string(group).expect("API types have only string keys, so they serialize");
        return output.print_line(json);
    }

    output.print_line(groups_table(std::slice::from_ref(group)))
}

/// Returns the last known state of each member, followed by the confirmation question.
fn render_loss_prompt(group: &GroupInfo, survivor: &WorkerName) -> String {
    let rows = group.members.iter().map(|member| {
        let position = member.position.as_ref();
        let last_seen = if member.up {
            "just now".to_owned()
        } else if let Some(seconds) = member.last_seen_seconds_ago {
            format!("{seconds} s ago")
        } else {
            "never".to_owned()
        };

        [
            member.worker.clone(),
            if group.in_sync.contains(&member.worker) { "yes" } else { "no" }.to_owned(),
            or_dash(position.map(|position| position.generation)),
            or_dash(position.map(|position| &position.lsn)),
            last_seen,
        ]
    });

    let members = format_table(&["WORKER", "IN SYNC", "GEN>", "LSN>", "LAST SEEN"], rows);
    format!(
        "{members}\n\nGroup {} will continue with the data of {survivor}.\n\
         Acknowledged writes that exist only on the other workers will be lost permanently, as will\n\
         shards that moved to the group while the survivor was offline (see `atoll move list`).\n\
         The other workers' data will be overwritten if they return.\n\
         Confirm that they are shut down and will stay down. Continue?",
        group.group
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::testing::FakeCoordinator;
    use serde_json::{Value, json};

    fn group(primary: &str, generation: u64, phase: &str) -> Value {
        let member = |worker: &str, up: bool| {
            json!({"worker": worker, "role": "standby", "up": up, "lag_bytes": null, "lag_seconds": null,
                "position": {"generation": generation, "lsn": "0/5000148"}, "last_seen_seconds_ago": 71})
        };
        json!({"group": "g1", "state": "active", "generation": generation, "primary": primary, "phase": phase,
            "replicas": 2, "write_quorum": 2, "in_sync": ["w1", "w2"], "members": [member("w1", false), member("w2", true)], "shards": 4, "bytes": 2048})
    }

    async fn run_failover(to: Option<&str>, later_states: &[Value]) -> (Result<(), CommandError>, FakeCoordinator) {
        let list = |group: &Value| json!({"groups": [group]}).to_string();
        let responses: Vec<String> = [list(&group("w1", 3, "steady")), group("w1", 3, "handing_over").to_string()]
            .into_iter()
            .chain(later_states.iter().map(list))
            .collect();
        let fake = FakeCoordinator::with_responses(responses.iter().map(|text| (200, text.as_str())).collect()).await;
        let args = FailoverArgs { group: "g1".parse().unwrap(), to: to.map(|to| to.parse().unwrap()) };
        (args.run(&fake.client(), &CliOutput::detect(true)).await, fake)
    }

    #[tokio::test]
    async fn switchover_waits_until_steady_at_a_newer_generation() {
        let states = [group("w1", 3, "steady"), group("w1", 3, "promoting"), group("w2", 4, "steady")];
        let (result, fake) = run_failover(Some("w2"), &states).await;
        result.unwrap();
        assert!(fake.next_request().await.starts_with("GET /v1/admin/groups "));
        let request = fake.next_request().await;
        assert!(
            request.starts_with("POST /v1/admin/groups/g1/failover ") && request.contains(r#"{"to":"w2"}"#),
            "{request}"
        );
    }

    #[tokio::test]
    async fn unexpected_primary_is_reported_as_an_error() {
        let (result, _) = run_failover(Some("w2"), &[group("w3", 4, "steady")]).await;
        assert!(result.unwrap_err().to_string().contains("w3 is the primary now"));
        let (result, _) = run_failover(None, &[group("w1", 4, "steady")]).await;
        assert!(result.unwrap_err().to_string().contains("w1 is the primary again"));
        run_failover(None, &[group("w3", 4, "steady")]).await.0.unwrap();
    }

    #[test]
    fn loss_prompt_shows_last_known_state_of_each_member() {
        let group: GroupInfo = serde_json::from_value(group("w1", 3, "steady")).unwrap();
        let prompt = render_loss_prompt(&group, &"w2".parse().unwrap());
        assert!(prompt.contains("w1      yes        3  0/5000148  71 s ago"), "{prompt}");
        assert!(prompt.contains("w2      yes        3  0/5000148  just now"), "{prompt}");
    }
}
