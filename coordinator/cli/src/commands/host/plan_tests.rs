//! Tests of a host's plan. Host N has the address 10.0.0.N.

#![allow(clippy::unwrap_used)]
use super::*;
use serde_json::{Value, json};

fn ip(host: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, host])
}

/// Returns a cluster of the hosts 1 to `hosts`, in which host 1 has all primaries and host `down` is down.
pub(in crate::commands::host) fn cluster(hosts: u8, down: u8) -> HostAdmission {
    let groups = ["g1", "g2", "g3"];
    let member = |group: &str, host: u8| {
        json!({"worker": format!("{group}-{host}"), "group": group, "role": "", "mode": "managed", "up": host != down,
               "postgres": "18.1", "pgvector": "", "bytes": 0, "lag_bytes": 0, "location": {"host": ip(host)}})
    };
    let members = |group| (1..=hosts).map(|host| member(group, host)).collect::<Vec<Value>>();
    let group = |name| {
        let in_sync: Vec<Value> = members(name).iter().map(|member| member["worker"].clone()).collect();
        json!({"group": name, "state": "active", "generation": 1, "primary": format!("{name}-1"), "in_sync": in_sync,
               "replicas": if hosts == 1 { 1 } else { 3 }, "write_quorum": if hosts == 3 { 2 } else { 1 },
               "members": members(name), "shards": 4, "bytes": 0})
    };
    let coordinator = |host| json!({"id": host, "http": "", "internal": format!("https://{}:7750", ip(host)), "role": "", "up": host != down});

    let secrets = json!({"cluster_secret": "", "postgres_password": "", "ca_key": ""});
    let coordinators: Vec<Value> = (1..=hosts).map(coordinator).collect();
    let admission = json!({"secrets": secrets, "coordinators": coordinators, "groups": groups.map(group),
                           "workers": groups.map(members).concat()});
    serde_json::from_value(admission).unwrap()
}

#[test]
fn hosts_2_and_3_add_standbys_and_host_4_starts_new_groups() {
    let first_worker = |hosts| plan_further_host(&cluster(hosts, 0), ip(9), None, "x").unwrap().workers.remove(0);

    for hosts in [1, 2] {
        let worker = first_worker(hosts);
        assert_eq!((worker.name.as_str(), worker.replicas), ("g1-x", 3));
    }
    assert_eq!(first_worker(3).group, "g4");
}

#[test]
fn replacement_takes_over_the_workers_and_may_reuse_the_address() {
    for address in [ip(2), ip(9)] {
        let membership = plan_further_host(&cluster(3, 2), address, Some(ip(2)), "x").unwrap();
        let replaced: Vec<_> = membership.workers.iter().filter_map(|worker| worker.replaces.as_deref()).collect();

        assert_eq!(replaced, ["g1-2", "g2-2", "g3-2"]);
        assert_eq!((membership.lost_coordinators, membership.peers.len()), (vec![CoordinatorId(2)], 2));
    }
}

#[test]
fn unsafe_or_ambiguous_join_is_rejected_with_the_next_step() {
    let error = |down, address, lost: Option<u8>| {
        plan_further_host(&cluster(3, down), ip(address), lost.map(ip), "x").unwrap_err()
    };

    assert!(error(2, 9, None).contains("add --replace 10.0.0.2"));
    assert!(error(0, 3, None).contains("already in the cluster"));
    assert!(error(2, 9, Some(3)).contains("still running"));
    assert!(error(2, 9, Some(7)).contains("no host 10.0.0.7"));
    assert!(error(1, 9, Some(1)).contains("has not failed over"));
    assert!(plan_further_host(&cluster(2, 1), ip(9), Some(ip(1)), "x").unwrap_err().contains("accept-loss"));
}
