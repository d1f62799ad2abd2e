//! The findings for a coordinator that cannot reach servers which other coordinators can reach.

use super::ClusterHealth;
use atoll_proto::api::finding::{Finding, FindingCode, Severity};

/// A coordinator that is [partitioned](crate::diagnostics::reachability) from some workers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CoordinatorPartition {
    /// The partitioned coordinator's ID.
    pub coordinator: u64,
    /// Whether this is the coordinator that runs the diagnostics. If so, its view of `workers` is
    /// stale.
    pub is_local: bool,
    /// The names of the workers that the coordinator cannot reach.
    pub workers: Vec<String>,
    /// Whether any of `workers` is a primary.
    pub includes_primary: bool,
}

pub(super) fn partition_finding(partition: &CoordinatorPartition) -> Finding {
    let CoordinatorPartition { coordinator, is_local, workers, includes_primary } = partition;
    let (severity, impact) = if *includes_primary {
        (Severity::Error, "it is not ready while another coordinator serves more groups")
    } else {
        (Severity::Warning, "it keeps serving requests unless one of these workers becomes a primary")
    };

    let mut action =
        "repair the network between the coordinator and these workers (its log shows the errors), or stop \
         the coordinator"
            .to_owned();
    if *is_local {
        action.push_str("; query another coordinator for the state of these workers");
    }

    Finding {
        severity,
        code: FindingCode::CoordinatorPartitioned,
        subject: format!("coordinator {coordinator}"),
        detail: format!(
            "coordinator {coordinator} cannot reach {}, although other coordinators can: {impact}",
            workers.join(", ")
        ),
        action,
    }
}

/// Reports the impaired peers that have no such finding yet. Behind a load balancer, an operator
/// reaches only the ready coordinators.
pub(super) fn impaired_peer_findings(cluster: &ClusterHealth) -> impl Iterator<Item = Finding> {
    let is_reported = |id: u64| cluster.partitions.iter().any(|partition| partition.coordinator == id);

    cluster.impaired_peers.iter().filter(move |(id, _)| !is_reported(*id)).map(|(id, reasons)| Finding {
        severity: Severity::Error,
        code: FindingCode::CoordinatorPartitioned,
        subject: format!("coordinator {id}"),
        detail: format!("coordinator {id} is not ready, and reports: {}", reasons.join("; ")),
        action: "run `atoll doctor` against that coordinator, and repair its network or stop it".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnostics::{ClusterHealth, GroupHealth, MemberHealth, WorkerHealth, diagnose};

    #[test]
    fn partitioned_coordinator_does_not_report_workers_as_down() {
        let codes = |is_local, is_standby| {
            let name = "w1".to_owned();
            let members = vec![MemberHealth { name: name.clone(), in_sync: true, ..MemberHealth::default() }];
            let cluster = ClusterHealth {
                has_leader: true,
                workers: vec![WorkerHealth {
                    name: name.clone(),
                    is_standby,
                    pgvector: "9.0.0".to_owned(),
                    ..Default::default()
                }],
                replicated_groups: vec![GroupHealth { members, ..GroupHealth::default() }],
                partitions: vec![CoordinatorPartition {
                    is_local,
                    workers: vec![name],
                    includes_primary: true,
                    ..CoordinatorPartition::default()
                }],
                ..ClusterHealth::default()
            };
            diagnose(&cluster).into_iter().map(|finding| finding.code).collect::<Vec<_>>()
        };
        assert_eq!(codes(true, false), [FindingCode::CoordinatorPartitioned]);
        assert_eq!(
            codes(true, true),
            [FindingCode::CoordinatorPartitioned, FindingCode::NoPrimary],
            "the group's primary is still visible"
        );
        assert_eq!(
            codes(false, false),
            [FindingCode::CoordinatorPartitioned, FindingCode::WorkerDown, FindingCode::NoPrimary]
        );
    }
}
