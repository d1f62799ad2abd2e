//! `atoll group`: lists, drains, reactivates and removes groups. The subcommands that change a
//! group's primary are in `failover.rs`, and the one that changes its size is in `replicas.rs`.

use super::failover::{ACCEPT_LOSS_HELP, AcceptLossArgs, FAILOVER_HELP, FailoverArgs};
use super::rebalance;
use super::replicas::{SET_REPLICAS_HELP, SetReplicasArgs};
use crate::commands::confirm::Confirmation;
use crate::commands::signals::cancel_on_ctrl_c;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_bytes, format_table, or_dash, pluralize, yes_no};
use atoll_client::Client;
use atoll_proto::GroupName;
use atoll_proto::api::admin::{GroupInfo, GroupList, MemberInfo};
use atoll_proto::types::limits;
use serde_json::json;

const DRAIN_HELP: &str = "\
Examples:
  atoll group drain g4             Move all shards off g4 and show the progress
  atoll group drain g4 --no-apply  Only mark g4; `atoll rebalance apply` moves its shards later
  atoll rebalance cancel           Stop the moves; g4 remains marked as draining
  atoll group activate g4          Let g4 accept shards again; shards do not move back until the
                                   next manual or scheduled rebalance
  atoll group remove g4            Remove the empty group and its workers from the cluster

Searches and writes continue during the drain. The plan that empties the group also balances the
other groups, like `atoll rebalance apply`, but is applied without a confirmation prompt.

Once the moves have started, Ctrl-C only stops the progress display. If you press it earlier, the
group remains marked as draining: run the command again to move its shards.";

const REMOVE_HELP: &str = "\
The group must be drained and empty (see `atoll group drain`). Stop its agents after the removal,
because the cluster rejects them from then on.

To add one of the hosts again, give its agent a new, empty data directory and a new worker `name`.
For an external server (one that the agent does not start), use a database with a different name and
a new `identity_file` in the agent's configuration.";

/// Subcommands of `atoll group`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum GroupCommand {
    /// List groups. A group is a set of workers that store the same shards.
    List,
    /// Change the number of a group's workers, while it serves requests.
    #[command(after_help = SET_REPLICAS_HELP)]
    SetReplicas(SetReplicasArgs),
    /// Promote a standby to primary in a healthy group (planned switchover).
    #[command(after_help = FAILOVER_HELP)]
    Failover(FailoverArgs),
    /// Recover a group from one surviving worker, accepting possible data loss.
    #[command(after_help = ACCEPT_LOSS_HELP)]
    AcceptLoss(AcceptLossArgs),
    /// Clear a group's `writes-lost` findings. No data changes.
    AcknowledgeLoss {
        /// Name of the group (see `atoll doctor`).
        group: GroupName,
    },
    /// Move all shards off a group and stop assigning shards to it.
    #[command(after_help = DRAIN_HELP)]
    Drain(DrainArgs),
    /// Let a draining group accept shards again.
    Activate {
        /// Name of the group (see `atoll group list`).
        group: GroupName,
    },
    /// Permanently remove a drained group and its workers from the cluster.
    #[command(after_help = REMOVE_HELP)]
    Remove {
        /// Name of the group (see `atoll group list`).
        group: GroupName,
        /// Declare the group's servers permanently lost.
        ///
        /// Skips the cleanup of earlier moves on those servers, and abandons any data that only
        /// they had in reference collections (those copied to every group). The group must still
        /// own no shards.
        #[arg(long)]
        lost: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// Arguments of `atoll group drain`.
#[derive(Debug, clap::Args)]
pub(crate) struct DrainArgs {
    /// Name of the group (see `atoll group list`).
    group: GroupName,
    /// Only mark the group as draining. Run `atoll rebalance apply` later to move its shards.
    #[arg(long)]
    no_apply: bool,
    /// Maximum number of concurrent moves, up to 100. At most 2 involve one group.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        conflicts_with = "no_apply",
        value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::MAX_PARALLEL_MOVES))
    )]
    max_parallel_moves: u32,
}

impl GroupCommand {
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        match self {
            Self::List => {
                let response = client.get("/v1/admin/groups").await?;
                output.print_response(&response, |list: GroupList| groups_table(&list.groups))
            }
            Self::SetReplicas(args) => args.run(client, output).await,
            Self::Failover(args) => args.run(client, output).await,
            Self::AcceptLoss(args) => args.run(client, output).await,
            Self::AcknowledgeLoss { group } => {
                let response = client.post(&format!("/v1/admin/groups/{group}/acknowledge-loss"), &json!({})).await?;
                output.print_response(&response, |_: GroupInfo| format!("group {group} has no unacknowledged loss"))
            }
            Self::Drain(args) => args.run(client, output).await,
            Self::Activate { group } => {
                let response = client.post(&format!("/v1/admin/groups/{group}/activate"), &json!({})).await?;
                output.print_response(&response, |group: GroupInfo| groups_table(&[group]))
            }
            Self::Remove { group, lost, confirmation } => {
                remove_group(&group, lost, confirmation, client, output).await
            }
        }
    }
}

async fn remove_group(
    group: &GroupName,
    lost: bool,
    confirmation: Confirmation,
    client: &Client,
    output: &CliOutput,
) -> Result<(), CommandError> {
    let loss = if lost { ", and abandon any data that only they have" } else { "" };
    confirmation.prompt_on_terminal(&format!("Permanently remove group {group} and its workers{loss}?"))?;

    let workers: Vec<String> = match fetch_group(group, client).await? {
        Some(info) => info.members.into_iter().map(|member| member.worker).collect(),
        None => Vec::new(),
    };

    let query = if lost { "?lost=true" } else { "" };
    let response = client.delete(&format!("/v1/admin/groups/{group}{query}")).await?;

    let workers = workers.join(" and ");
    output.print_response(&response, |_: GroupList| {
        format!("removed group {group} from the cluster; stop the agent of {workers}, which the cluster now rejects")
    })
}

impl DrainArgs {
    /// Marks the group as draining and, unless `--no-apply` is set, moves its shards. Fails if the
    /// group then still owns or is receiving a shard.
    async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let Self { group, no_apply, max_parallel_moves } = self;
        let response = client.post(&format!("/v1/admin/groups/{group}/drain"), &json!({})).await?;

        if no_apply {
            let pinned = if output.json { None } else { rebalance::describe_pinned_shards(&group, client).await };
            return output.print_response(&response, |info: GroupInfo| render_marked_group(info, pinned.as_deref()));
        }

        let interrupt_message = format!(
            "stopped waiting; group {group} is marked as draining and may still own shards; to continue, \
             run: atoll group drain {group}"
        );
        let drain = Box::pin(rebalance::drain_group(&group, max_parallel_moves, client, output, &interrupt_message));
        let drain_result = cancel_on_ctrl_c(drain, &interrupt_message).await;
        if let Err(CommandError::Interrupted(_)) = drain_result {
            return drain_result;
        }

        // Check for incoming moves before counting shards, so that a shard that arrives between the
        // two requests appears in at least one of them.
        let fetch_state =
            async { Ok((rebalance::has_incoming_moves(&group, client).await?, fetch_group(&group, client).await?)) };
        let (has_incoming, info) = cancel_on_ctrl_c(fetch_state, &interrupt_message).await?;
        let Some(info) = info else {
            return Err(CommandError::Failed(format!("group {group} was removed during the drain")));
        };

        if info.shards > 0 || has_incoming {
            // The error that stopped the moves, if any, is more useful than the shard count.
            drain_result?;

            let remaining = pluralize(info.shards, "shard");
            if let Some(reason) = rebalance::describe_pinned_shards(&group, client).await {
                return Err(CommandError::Failed(format!("group {group} still owns {remaining}: {reason}")));
            }
            return Err(CommandError::Failed(format!(
                "group {group} still owns {remaining}; run `atoll rebalance plan` to see why, and `atoll \
                 rebalance apply` to continue"
            )));
        }

        if output.json {
            let json = serde_json::to_string(&info).expect("API types have only string keys, so they serialize");
            return output.print_line(json);
        }
        output.print_line(format_args!(
            "group {group} is empty: run `atoll group remove {group}` to remove it from the cluster"
        ))
    }
}

/// Renders a group that was marked as draining, and the next step. `pinned` is the reason why some
/// of its shards cannot move.
fn render_marked_group(info: GroupInfo, pinned: Option<&str>) -> String {
    let next = match info.shards {
        0 => format!("the group is empty: run `atoll group remove {}` to remove it from the cluster", info.group),
        _ => "run `atoll rebalance plan` to preview the moves, and `atoll rebalance apply` to start them".to_owned(),
    };
    let warning = pinned.map(|reason| format!("the group cannot be drained yet: {reason}\n\n")).unwrap_or_default();

    format!("{}\n\n{warning}{next}", groups_table(&[info]))
}

/// Fetches the state of `group`. Returns `None` if the group does not exist.
pub(crate) async fn fetch_group(group: &GroupName, client: &Client) -> Result<Option<GroupInfo>, CommandError> {
    let list: GroupList = client.get("/v1/admin/groups").await?.json()?;
    Ok(list.groups.into_iter().find(|info| info.group == group.as_str()))
}

/// Renders the groups as a table. If they have standbys, a table of their members follows.
pub(super) fn groups_table(groups: &[GroupInfo]) -> String {
    let has_standbys = groups.iter().any(|group| group.phase.is_some());
    let rows = groups.iter().map(|group| {
        let mut cells =
            vec![group.group.clone(), group.state.to_string(), group.generation.to_string(), group.primary.clone()];
        cells.push(if has_standbys { or_dash(group.phase.as_ref()) } else { format_members(group) });

        cells.extend([group.shards.to_string(), or_dash(group.bytes.map(format_bytes))]);
        cells
    });

    let header =
        ["GROUP", "STATE", "GEN>", "PRIMARY", if has_standbys { "PHASE" } else { "MEMBERS" }, "SHARDS>", "SIZE>"];
    let summary = format_table(&header, rows);
    if !has_standbys {
        return summary;
    }

    let mut sections = vec![summary, members_table(groups)];
    sections.extend(groups.iter().filter(|group| group.resizing).map(describe_resize));
    sections.join("\n\n")
}

fn describe_resize(group: &GroupInfo) -> String {
    let GroupInfo { group: name, replicas, write_quorum, leaving, .. } = group;
    let workers = pluralize(*replicas, "worker");
    let removal = if leaving.is_empty() { String::new() } else { format!(", without {}", leaving.join(" and ")) };

    format!("group {name} is changing to {workers}{removal}; its write quorum is {write_quorum}")
}

fn format_members(group: &GroupInfo) -> String {
    let format_member =
        |member: &MemberInfo| if member.up { member.worker.clone() } else { format!("{} (down)", member.worker) };
    let members: Vec<String> = group.members.iter().map(format_member).collect();
    members.join(" ")
}

/// Renders each member's role, health and replication lag, both in bytes and in seconds.
fn members_table(groups: &[GroupInfo]) -> String {
    let members = groups.iter().flat_map(|group| group.members.iter().map(move |member| (group, member)));
    let rows = members.map(|(group, member)| {
        [
            group.group.clone(),
            member.worker.clone(),
            if member.restored { "restored".to_owned() } else { member.role.clone() },
            yes_no(member.up),
            yes_no(group.in_sync.contains(&member.worker)),
            or_dash(member.lag_bytes.map(format_bytes)),
            or_dash(member.lag_seconds.map(|seconds| format!("{seconds:.1} s"))),
        ]
    });

    format_table(&["GROUP", "WORKER", "ROLE", "UP", "IN SYNC", "LAG>", "DELAY>"], rows)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::testing::FakeCoordinator;
    use serde_json::Value;

    fn group(state: &str, shards: u32) -> Value {
        json!({"group":"g1","state":state,"generation":1,"primary":"w1","in_sync":["w1"],"replicas":1,"write_quorum":1,
               "members":[{"worker":"w1","role":"primary","up":false,"lag_bytes":0}],"shards":shards,"bytes":2048})
    }

    #[test]
    fn down_member_is_marked_in_table() {
        let groups: GroupList = serde_json::from_value(json!({"groups": [group("draining", 4)]})).unwrap();
        let text = groups_table(&groups.groups);
        assert!(text.contains("g1     draining") && text.contains("w1 (down)       4  2.0 KiB"), "{text}");
    }

    #[test]
    fn members_table_is_shown_only_with_standbys() {
        let mut group_json = group("active", 4);
        assert!(!groups_table(&[serde_json::from_value(group_json.clone()).unwrap()]).contains("PHASE"));
        group_json["phase"] = json!("fencing");
        let standby = json!({"worker":"w2","role":"standby","up":true,"lag_bytes":3072,"lag_seconds":2.25});
        group_json["members"].as_array_mut().unwrap().push(standby);
        let text = groups_table(&[serde_json::from_value(group_json.clone()).unwrap()]);
        assert!(text.contains("w1       fencing"), "{text}");
        assert!(text.contains("g1     w1      primary  no   yes          0 B      -"), "{text}");
        assert!(text.contains("g1     w2      standby  yes  no       3.0 KiB  2.2 s"), "{text}");
        group_json["members"][1]["restored"] = json!(true);
        let text = groups_table(&[serde_json::from_value(group_json).unwrap()]);
        assert!(text.contains("g1     w2      restored  yes"), "{text}");
    }

    #[tokio::test]
    async fn empty_group_is_drained_without_a_plan() {
        let drain_response = group("draining", 0).to_string();
        let list = json!({"groups": [group("draining", 0)]}).to_string();
        let no_run = json!({"plan_id": null, "state": "none", "max_parallel_moves": 0, "note": null, "moves": [],
            "counts": {"total": 0, "waiting": 0, "in_progress": 0, "moved": 0, "cancelled": 0, "failed": 0,
                       "skipped": 0}});
        let no_run = no_run.to_string();
        let moves = r#"{"moves": []}"#;
        let responses = vec![
            (200, drain_response.as_str()),
            (200, &no_run),
            (200, moves),
            (200, &list),
            (200, moves),
            (200, &list),
        ];
        let fake = FakeCoordinator::with_responses(responses).await;
        let args = DrainArgs { group: "g1".parse().unwrap(), no_apply: false, max_parallel_moves: 1 };
        args.run(&fake.client(), &CliOutput::detect(true)).await.unwrap();
        assert!(fake.next_request().await.starts_with("POST /v1/admin/groups/g1/drain "));
    }

    #[tokio::test]
    async fn drain_with_no_apply_only_marks_the_group() {
        let fake = FakeCoordinator::with_response(200, &group("draining", 4).to_string()).await;
        let args = DrainArgs { group: "g1".parse().unwrap(), no_apply: true, max_parallel_moves: 1 };
        args.run(&fake.client(), &CliOutput::detect(true)).await.unwrap();
        assert!(fake.next_request().await.starts_with("POST /v1/admin/groups/g1/drain "));
    }
}
