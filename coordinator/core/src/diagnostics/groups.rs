//! Findings about groups with standbys: a missing primary, a lost or barely met write quorum, and
//! members that could not be promoted.

use atoll_proto::api::finding::{Finding, FindingCode, Severity};

/// The replication health of a group that has standbys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupHealth {
    pub name: String,
    /// Whether a primary is serving requests.
    pub has_primary: bool,
    /// Whether the leader waits for more members to confirm that the catalog has not forgotten a failover.
    pub is_unverified: bool,
    /// The number of replicas that must hold a write before it is acknowledged.
    pub write_quorum: u32,
    /// The configured number of workers per group.
    pub replicas: u32,
    /// Whether any shard is placed in the group. False while the group is being assembled, and
    /// after it has been drained.
    pub owns_shards: bool,
    pub members: Vec<MemberHealth>,
}

/// The replication health of one worker in a [`GroupHealth`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberHealth {
    pub name: String,
    /// Whether the worker is in the group's in-sync set, whose members may confirm writes and be
    /// promoted.
    pub in_sync: bool,
    /// Whether both the agent and PostgreSQL respond.
    pub up: bool,
    /// Whether the worker streams WAL from the primary. Also true for the primary itself.
    pub is_streaming: bool,
    /// Whether the worker's data directory was restored from an older snapshot or backup.
    pub restored: bool,
}

impl GroupHealth {
    /// Returns the expected number of workers. This can exceed the number of members, because
    /// shards can move to a group before its last worker has registered.
    pub fn size(&self) -> usize {
        self.members.len().max(if self.owns_shards { self.replicas as usize } else { 0 })
    }

    /// Counts the in-sync replicas that are up and were not restored from a snapshot.
    ///
    /// While the group has a primary, only the primary and its streaming standbys count, because no
    /// other replica can confirm a write.
    pub fn available_in_sync(&self) -> usize {
        let intact = self.members.iter().filter(|member| member.in_sync && member.up && !member.restored);
        intact.filter(|member| member.is_streaming || !self.has_primary).count()
    }
}

/// Appends the findings for one group. Workers that are down are reported separately, by
/// `check_worker`.
pub(super) fn check_group(group: &GroupHealth, has_leader: bool, findings: &mut Vec<Finding>) {
    findings.extend(availability_finding(group, has_leader));

    let GroupHealth { name, members, .. } = group;
    for MemberHealth { name: worker, .. } in members.iter().filter(|member| member.restored) {
        findings.push(Finding {
            severity: Severity::Warning,
            code: FindingCode::DataDirectoryRestored,
            subject: format!("worker {worker}"),
            detail: format!(
                "the data directory of worker {worker} of group {name} was restored from an older snapshot \
                 or backup and lacks writes that it confirmed, so it counts toward no quorum"
            ),
            action: "the worker takes a new base backup automatically once another worker is the primary (see \
                 `atoll group list`)"
                .to_owned(),
        });
    }

    for member in members.iter().filter(|member| member.up && !member.in_sync && !member.restored) {
        let worker = &member.name;
        findings.push(Finding {
            severity: Severity::Warning,
            code: FindingCode::StandbyNotInSync,
            subject: format!("worker {worker}"),
            detail: format!("worker {worker} of group {name} is up but not in sync, so it cannot be promoted"),
            action: "wait for the standby to finish its base backup or to catch up (see `atoll group list`); if \
                 this persists, check its agent's log"
                .to_owned(),
        });
    }
}

/// Reports a missing primary, or a write quorum that is lost or barely met.
fn availability_finding(group: &GroupHealth, has_leader: bool) -> Option<Finding> {
    let GroupHealth { name, has_primary, write_quorum, owns_shards, members, .. } = group;
    let write_quorum = *write_quorum as usize;
    let available = group.available_in_sync();
    let group_finding = |severity, code, detail: String, action: String| {
        let subject = format!("group {name}");
        Finding { severity, code, subject, detail, action }
    };

    // The group may be healthy on the other side of a partition, so the action must not lose data.
    if !has_primary && !has_leader {
        let detail = format!(
            "this coordinator reaches neither a leader nor a primary of group {name}, so it cannot tell whether \
             the group has one"
        );
        let action = "query another coordinator, or restore this coordinator's contact with a leader first".to_owned();
        return Some(group_finding(Severity::Error, FindingCode::NoPrimary, detail, action));
    }

    if !has_primary {
        let detail = format!("group {name} has no primary, so it accepts no writes");
        return Some(group_finding(Severity::Error, FindingCode::NoPrimary, detail, no_primary_action(group)));
    }

    if *owns_shards && available < write_quorum {
        let detail = format!(
            "group {name} cannot acknowledge writes: its write quorum is {write_quorum}, and the number of \
             available in-sync replicas is {available}"
        );
        let action = writes_blocked_action(group).to_owned();
        return Some(group_finding(Severity::Error, FindingCode::WritesBlocked, detail, action));
    }

    if available == write_quorum && available < group.size() {
        let detail = format!(
            "group {name} has {available} of {} workers in sync: losing one more blocks its writes",
            group.size()
        );
        let remedy = if available < members.len() {
            "recover the other workers"
        } else {
            "start the agents that have not registered"
        };
        let action = format!("{remedy} before you restart anything else (see `atoll group list`)");
        return Some(group_finding(Severity::Warning, FindingCode::GroupDegraded, detail, action));
    }

    None
}

fn no_primary_action(group: &GroupHealth) -> String {
    let write_quorum = group.write_quorum as usize;
    let in_sync_count = group.members.iter().filter(|member| member.in_sync).count();
    let available = group.available_in_sync();
    let down = in_sync_members_down(group);

    // A promotion requires N - W + 1 in-sync replicas, so that one of them has every
    // acknowledged write.
    let fencing_quorum = if in_sync_count < write_quorum { in_sync_count } else { in_sync_count - write_quorum + 1 };

    if group.is_unverified {
        "start the group's other workers: since the coordinators restarted, too few of them have \
         confirmed that the catalog knows the last failover. If the coordinators were not restored from a \
         backup, `atoll coordinator recover --allow-missing` safely continues without them"
            .to_owned()
    } else if available >= fencing_quorum {
        "a standby is promoted automatically within seconds if the catalog has a leader; if this \
         persists, check the leader's log"
            .to_owned()
    } else if down.is_empty() {
        format!(
            "failover requires {fencing_quorum} in-sync replicas with intact data, and has {available}. \
             Reattach the most recent data directories of the restored workers; if those are lost, see \
             `atoll group accept-loss --help`"
        )
    } else {
        format!(
            "start {}: failover requires {fencing_quorum} in-sync replicas, and has {available}. If a \
             worker is already running, check its agent's log. If the workers are permanently lost, see \
             `atoll group accept-loss --help`",
            down.join(" or ")
        )
    }
}

fn writes_blocked_action(group: &GroupHealth) -> &'static str {
    if group.members.iter().all(|member| member.up) {
        "all workers are up: check that the standbys can connect to the primary's PostgreSQL, and check \
         their agents' logs"
    } else if in_sync_members_down(group).is_empty() {
        "start the workers that are down, or replace them with agents that have the same names and \
         empty data directories"
    } else {
        "start the workers that are down; if their data is lost, see `atoll group accept-loss --help`"
    }
}

fn in_sync_members_down(group: &GroupHealth) -> Vec<&str> {
    let down = group.members.iter().filter(|member| member.in_sync && !member.up);
    down.map(|member| member.name.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a group of 3 members with a write quorum of 2. An uppercase name is in sync. The
    /// prefix `-` means down, `~` not streaming from the primary, and `<` restored from a snapshot.
    fn codes_and_actions(has_primary: bool, members: [&str; 3]) -> Vec<(FindingCode, String)> {
        let member = |spec: &&str| {
            let name = spec.trim_start_matches(['-', '~', '<']);
            let in_sync = name.chars().all(char::is_uppercase);
            let up = !spec.starts_with('-');
            let restored = spec.starts_with('<');
            MemberHealth { name: name.to_owned(), in_sync, up, is_streaming: up && !spec.starts_with('~'), restored }
        };
        let members = members.iter().map(member).collect();
        let mut findings = Vec::new();
        let group = GroupHealth {
            name: "g".to_owned(),
            has_primary,
            is_unverified: false,
            write_quorum: 2,
            replicas: 3,
            owns_shards: true,
            members,
        };
        check_group(&group, true, &mut findings);
        findings.into_iter().map(|finding| (finding.code, finding.action)).collect()
    }

    fn codes(has_primary: bool, members: [&str; 3]) -> Vec<FindingCode> {
        codes_and_actions(has_primary, members).into_iter().map(|(code, _)| code).collect()
    }

    #[test]
    fn complete_group_has_no_findings() {
        assert_eq!(codes(true, ["A", "B", "C"]), []);
    }

    #[test]
    fn group_is_reported_degraded_before_writes_block() {
        assert_eq!(codes(true, ["A", "B", "-C"]), [FindingCode::GroupDegraded]);
        assert_eq!(codes(true, ["A", "B", "-c"]), [FindingCode::GroupDegraded]);
        assert_eq!(codes(true, ["A", "B", "c"]), [FindingCode::GroupDegraded, FindingCode::StandbyNotInSync]);
        assert_eq!(codes(true, ["A", "-B", "-C"]), [FindingCode::WritesBlocked]);
        assert_eq!(codes(true, ["A", "b", "c"])[0], FindingCode::WritesBlocked);
    }

    #[test]
    fn incomplete_group_without_shards_has_no_findings() {
        let first = MemberHealth { name: "a".to_owned(), in_sync: true, up: true, is_streaming: true, restored: false };
        let mut group =
            GroupHealth { has_primary: true, write_quorum: 2, members: vec![first], ..GroupHealth::default() };
        let is_healthy = |group: &GroupHealth| {
            let mut findings = Vec::new();
            check_group(group, true, &mut findings);
            findings.is_empty()
        };
        assert!(is_healthy(&group));
        group.owns_shards = true;
        assert!(!is_healthy(&group));
        group.members.push(group.members[0].clone());
        assert!(is_healthy(&group));
        group.replicas = 3;
        assert!(!is_healthy(&group), "the group owns shards, but its third worker never registered");
        group.owns_shards = false;
        assert!(is_healthy(&group));
    }

    #[test]
    fn standby_that_does_not_stream_from_primary_is_not_counted() {
        assert_eq!(codes(true, ["A", "~B", "C"]), [FindingCode::GroupDegraded]);
        let (code, action) = codes_and_actions(true, ["A", "~B", "~C"]).remove(0);
        assert!(code == FindingCode::WritesBlocked && action.starts_with("all workers are up"), "{code:?}: {action}");
        let (_, action) = codes_and_actions(true, ["A", "-b", "-c"]).remove(0);
        assert!(action.starts_with("start the workers"), "{action}");
        let (code, action) = codes_and_actions(false, ["-A", "~B", "~C"]).remove(0);
        assert!(code == FindingCode::NoPrimary && action.contains("automatically"), "{code:?}: {action}");
    }

    #[test]
    fn no_primary_action_depends_on_fencing_quorum() {
        let first_finding = |members| codes_and_actions(false, members).remove(0);
        assert!(matches!(first_finding(["-A", "B", "C"]),
                (FindingCode::NoPrimary, action) if action.contains("automatically")));
        let (code, action) = first_finding(["-A", "B", "-C"]);
        assert_eq!(code, FindingCode::NoPrimary);
        assert!(action.starts_with("start A or C: failover requires 2 in-sync replicas, and has 1."), "{action}");
        assert!(matches!(first_finding(["-A", "B", "c"]),
                (FindingCode::NoPrimary, action) if action.contains("automatically")));
        assert!(
            matches!(first_finding(["-A", "<B", "C"]), (FindingCode::NoPrimary, action) if action.starts_with("start A"))
        );
        assert!(
            matches!(first_finding(["<A", "<B", "C"]), (FindingCode::NoPrimary, action) if action.contains("Reattach"))
        );
    }

    #[test]
    fn restored_data_directory_is_reported_and_not_counted() {
        assert_eq!(codes(true, ["A", "B", "<c"]), [FindingCode::GroupDegraded, FindingCode::DataDirectoryRestored]);
        assert_eq!(codes(true, ["A", "<B", "-C"]), [FindingCode::WritesBlocked, FindingCode::DataDirectoryRestored]);
    }
}
