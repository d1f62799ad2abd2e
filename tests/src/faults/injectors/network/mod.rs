//! Runs each member of a cluster in its own network namespace, and drops packets between them with
//! nftables. Needs root.
//!
//! The test itself runs in a namespace too ([`run_isolated`]), which has the bridge that joins the
//! members. No packet leaves these namespaces. Faults affect only what the bridge forwards, so the
//! test always reaches every member. A worker's agent and its PostgreSQL share a namespace.
//!
//! The members keep the configuration of `atoll dev`, and listen on the loopback address. Each port
//! belongs to one member, so address translation sends a connection to the port's owner.

mod namespace;

pub(crate) use namespace::is_isolated;
pub use namespace::{block_on, run_isolated};

use super::processes::coordinator_name;
use crate::cluster::Cluster;
use namespace::{Namespace, run_in_current};
use std::net::Ipv4Addr;

/// The offsets of the first member's ports from the cluster's first port, as `atoll dev` assigns them.
const COORDINATOR_PORT_OFFSETS: [u16; 2] = [0, 50];
const WORKER_PORT_OFFSETS: [u16; 2] = [100, 200];
const BRIDGE_ADDRESS: Ipv4Addr = address(1);

/// The links between the members of one cluster. Methods identify a member by its name, such as
/// `coordinator-1` or `w2`. Packets are dropped silently, until [`Self::heal`].
#[derive(Debug)]
pub struct Network {
    members: Vec<Member>,
}

/// A selection of the packets between a member and its peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packets {
    All,
    Incoming,
    Outgoing,
    /// The peer's connections to a worker's agent.
    AgentPort,
    /// The peer's connections to a worker's PostgreSQL, or to a coordinator's internal port.
    ServerPort,
    /// Packets of more than 1,400 bytes, which a wrong MTU would drop.
    Large,
}

#[derive(Debug)]
struct Member {
    name: String,
    address: Ipv4Addr,
    /// The public and the internal port of a coordinator, or the ports of an agent and its PostgreSQL.
    ports: [u16; 2],
    namespace: Namespace,
}

impl Network {
    /// Restarts all members in their own namespaces, and waits until the coordinators are ready.
    ///
    /// # Panics
    ///
    /// Panics outside [`run_isolated`].
    pub async fn attach(cluster: &mut Cluster) -> Self {
        cluster.kill_all().await;

        run_in_current(&format!(
            "ip link add switch up address 02:00:00:00:00:01 type bridge
             ip address add {BRIDGE_ADDRESS}/24 dev switch
             nft add table bridge faults
             nft add chain bridge faults links '{{ type filter hook forward priority 0; }}'"
        ));
        let network = Self { members: create_members(cluster) };
        run_in_current(&network.translation_script(BRIDGE_ADDRESS));

        for Member { name, address, namespace, .. } in &network.members {
            let pid = namespace.pid();
            run_in_current(&format!("ip link add {name} up master switch type veth peer name eth0 netns {pid}"));
            namespace.run(&format!("ip address add {address}/24 dev eth0; ip link set eth0 up"));
            namespace.run(&network.translation_script(*address));
        }

        for Member { name, namespace, .. } in &network.members {
            cluster.use_network_namespace(name, namespace.path());
            cluster.start_member(name);
        }
        for (number, _) in (1..).zip(cluster.layout().coordinators) {
            cluster.wait_until_ready(number).await;
        }

        network
    }

    /// Drops all packets from one member to another, whichever of them opened the connection.
    pub fn drop_packets(&self, from: &str, to: &str) {
        self.drop_between(&[from], &[to], Packets::Outgoing);
    }

    /// Drops all packets between 2 members.
    pub fn cut(&self, first: &str, second: &str) {
        self.drop_between(&[first], &[second], Packets::All);
    }

    /// Drops all packets between the members of `zone` and all other members.
    pub fn partition(&self, zone: &[&str]) {
        let names = self.members.iter().map(|member| member.name.as_str());
        let outside: Vec<&str> = names.filter(|name| !zone.contains(name)).collect();

        self.drop_between(zone, &outside, Packets::All);
    }

    /// Drops `packets` on each link between one of `members` and one of `peers`.
    pub fn drop_between(&self, members: &[&str], peers: &[&str], packets: Packets) {
        let mut matches = Vec::new();
        for member in members {
            for peer in peers {
                matches.extend(self.matches(member, peer, packets));
            }
        }

        add_drop_rules(&matches);
    }

    /// Drops the packets between a member and a worker's PostgreSQL. The agent stays reachable.
    pub fn close_postgres_port(&self, client: &str, worker: &str) {
        self.drop_between(&[worker], &[client], Packets::ServerPort);
    }

    /// Ends all faults.
    pub fn heal(&self) {
        run_in_current("nft flush chain bridge faults links");
    }

    /// Returns the nftables expressions that match `packets` on one link.
    fn matches(&self, member: &str, peer: &str, packets: Packets) -> Vec<String> {
        let incoming = self.link(peer, member);
        let outgoing = self.link(member, peer);
        let [api_port, server_port] = self.member(member).ports;
        let of_port = |port: u16| vec![format!("{incoming} tcp dport {port}"), format!("{outgoing} tcp sport {port}")];

        match packets {
            Packets::All => vec![incoming, outgoing],
            Packets::Incoming => vec![incoming],
            Packets::Outgoing => vec![outgoing],
            Packets::AgentPort => of_port(api_port),
            Packets::ServerPort => of_port(server_port),
            Packets::Large => [incoming, outgoing].map(|link| format!("{link} meta length gt 1400")).into(),
        }
    }

    /// Returns the nftables expression that matches one direction of a link.
    fn link(&self, from: &str, to: &str) -> String {
        format!("ip saddr {} ip daddr {}", self.member(from).address, self.member(to).address)
    }

    fn member(&self, name: &str) -> &Member {
        self.members.iter().find(|member| member.name == name).expect("the name is a member of the cluster")
    }

    /// Returns the script that makes all other members appear on the loopback address of the namespace
    /// that has the address `local`.
    fn translation_script(&self, local: Ipv4Addr) -> String {
        let mut owners = Vec::new();
        for member in self.members.iter().filter(|member| member.address != local) {
            owners.extend(member.ports.map(|port| format!("{port} : {}", member.address)));
        }

        let rules = include_str!("translation.nft").replace("$local", &local.to_string());
        let rules = rules.replace("$owners", &owners.join(", "));

        // Strict tracking would leave late retransmissions untranslated, and the kernel would reset them.
        format!("nft -f - <<'END'\n{rules}END\necho 1 >/proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal")
    }
}

impl Drop for Network {
    /// Prepares the test's namespace for another cluster.
    fn drop(&mut self) {
        for member in &self.members {
            run_in_current(&format!("ip link delete {} || true", member.name));
        }
        run_in_current("ip link delete switch; nft flush ruleset");
    }
}

fn create_members(cluster: &Cluster) -> Vec<Member> {
    let layout = cluster.layout();
    let mut members = Vec::new();

    let mut add = |name: String, index: u16, offsets: [u16; 2]| {
        members.push(Member {
            name,
            address: address(members.len() as u8 + 2),
            ports: offsets.map(|offset| cluster.first_port() + offset + index),
            namespace: Namespace::create().unwrap_or_else(|error| panic!("{error}")),
        });
    };
    for (index, _) in (0..).zip(layout.coordinators) {
        add(coordinator_name(index + 1), index, COORDINATOR_PORT_OFFSETS);
    }
    for (index, worker) in (0..).zip(layout.workers) {
        add(worker.name, index, WORKER_PORT_OFFSETS);
    }

    members
}

/// Adds all rules in one transaction, so that the fault starts on all links at once.
fn add_drop_rules(matches: &[String]) {
    let rules: Vec<String> =
        matches.iter().map(|packets| format!("add rule bridge faults links {packets} drop")).collect();
    run_in_current(&format!("nft '{}'", rules.join("; ")));
}

/// Returns an address in the range that RFC 5737 reserves.
const fn address(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, host)
}
