//! Partitions a cluster on one machine by dropping packets with iptables. Needs root and cgroup2.
//!
//! All members share the loopback address, so addresses do not identify them. A connection's server
//! is identified by its port. Its client is identified by a connection mark, which netfilter sets
//! from the client's cgroup. Only members that were started in [`Network::cgroups`] get a mark.

use super::processes::coordinator_name;
use crate::cluster::Cluster;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The iptables chains and cgroups of one cluster. Dropping it removes them.
#[derive(Debug)]
pub(crate) struct Network {
    chain: String,
    cgroups: PathBuf,
    members: Vec<Member>,
}

#[derive(Debug)]
struct Member {
    name: String,
    /// The ports on which other members connect to it, separated by commas.
    ports: String,
    /// The mark of the connections that it opens.
    mark: String,
}

impl Network {
    /// Creates the chains and cgroups. Fails if the privileges or kernel features are missing.
    pub(crate) fn set_up(cluster: &Cluster) -> Result<Self, String> {
        let chain = format!("cluster-tests-{}", cluster.first_port());
        let network = Self { cgroups: cgroup2_root()?.join(&chain), chain, members: members(cluster) };
        // A killed run with the same ports may have left its rules behind.
        network.tear_down();
        for member in &network.members {
            let cgroup = network.cgroups.join(&member.name);
            fs::create_dir_all(&cgroup).map_err(|error| format!("{}: {error}", cgroup.display()))?;
        }
        for table in ["mangle", "filter"] {
            iptables(&["-t", table, "-N", &network.chain])?;
            iptables(&["-t", table, "-I", "OUTPUT", "-p", "tcp", "-o", "lo", "-j", &network.chain])?;
        }
        for member in &network.members {
            let path = format!("{}/{}", network.chain, member.name);
            let opens = ["-t", "mangle", "-A", &network.chain, "-p", "tcp", "--syn", "-m", "cgroup", "--path", &path];
            iptables(&[&opens[..], &["-j", "CONNMARK", "--set-mark", &member.mark]].concat())?;
        }
        Ok(network)
    }

    /// Returns the directory that has one cgroup for each member, named after the member.
    pub(crate) fn cgroups(&self) -> &Path {
        &self.cgroups
    }

    /// Returns true if the test started every member, which puts the members in their cgroups.
    pub(crate) fn covers(&self, cluster: &Cluster) -> bool {
        self.members.iter().all(|member| cluster.spawned_pid(&member.name).is_some())
    }

    /// Drops all packets from one member to another, whichever of them opened the connection.
    pub(crate) fn drop_packets(&self, from: &str, to: &str) {
        let (from, to) = (self.member(from), self.member(to));
        for (client, port_option, server) in [(from, "--dports", to), (to, "--sports", from)] {
            let marked = ["-A", &self.chain, "-p", "tcp", "-m", "connmark", "--mark", &client.mark];
            let rule = [&marked[..], &["-m", "multiport", port_option, &server.ports, "-j", "DROP"]].concat();
            iptables(&rule).unwrap_or_else(|error| panic!("failed to partition the network: {error}"));
        }
    }

    /// Ends all partitions.
    pub(crate) fn heal(&self) {
        iptables(&["-F", &self.chain]).unwrap_or_else(|error| panic!("failed to heal the network: {error}"));
    }

    fn member(&self, name: &str) -> &Member {
        self.members.iter().find(|member| member.name == name).expect("the name is a member of the cluster")
    }

    fn tear_down(&self) {
        for table in ["mangle", "filter"] {
            let _ = iptables(&["-t", table, "-D", "OUTPUT", "-p", "tcp", "-o", "lo", "-j", &self.chain]);
            let _ = iptables(&["-t", table, "-F", &self.chain]);
            let _ = iptables(&["-t", table, "-X", &self.chain]);
        }
        for cgroup in fs::read_dir(&self.cgroups).into_iter().flatten().flatten() {
            let _ = fs::remove_dir(cgroup.path());
        }
        let _ = fs::remove_dir(&self.cgroups);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.tear_down();
    }
}

/// Lists the members with the internal ports that `atoll dev` assigns to them: from the first port,
/// +50 for coordinators, +100 for agents and +200 for PostgreSQL.
fn members(cluster: &Cluster) -> Vec<Member> {
    let (first_port, layout) = (cluster.first_port(), cluster.layout());
    let coordinators = (0..layout.coordinators.len() as u16)
        .map(|index| (coordinator_name(index + 1), (first_port + 50 + index).to_string()));
    let workers = (0..layout.workers.len() as u16)
        .map(|index| (format!("w{}", index + 1), format!("{},{}", first_port + 100 + index, first_port + 200 + index)));
    let marks = (u32::from(first_port) << 4) + 1..;
    let members = coordinators.chain(workers).zip(marks);
    members.map(|((name, ports), mark)| Member { name, ports, mark: mark.to_string() }).collect()
}

fn cgroup2_root() -> Result<PathBuf, String> {
    let mounts = fs::read_to_string("/proc/mounts").map_err(|error| error.to_string())?;
    let mut mounts = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    let mount = mounts.find(|fields| fields.get(2) == Some(&"cgroup2")).ok_or("cgroup2 is not mounted")?;
    Ok(PathBuf::from(mount[1]))
}

fn iptables(arguments: &[&str]) -> Result<(), String> {
    let output = Command::new("iptables").arg("-w").args(arguments).output();
    let output = output.map_err(|error| format!("iptables: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("iptables {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim()))
}
