//! Renders `atoll.replica.conf`, which sets a server's upstream and its synchronous standbys.
//!
//! The file repeats these in custom `atoll.*` settings. The agent queries those to learn which
//! configuration is in effect, without parsing `primary_conninfo` or `synchronous_standby_names`.
//!
//! The *synchronous set* is the primary plus the standbys that may confirm its commits.
//! `write_quorum` is the number of copies that a commit needs, including the primary's.

use super::REPLICA_ROLE;
use super::error::ReplicaError;
use crate::config::secret::Secret;
use crate::postgres::quoting::conninfo_value;
use crate::server::settings::conf::quote_conf_value;
use atoll_proto::WorkerId;
use atoll_proto::internal::agent::PostgresAddress;
use atoll_proto::internal::replication::{FailoverTiming, Incarnation, ReplicaId};
use atoll_proto::internal::server_issue::STANDBYS_CHECKSUM_SETTING;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

/// A `synchronous_standby_names` value that matches no standby, so synchronous commits wait
/// indefinitely.
const BLOCK_ALL_COMMITS: &str = "ANY 1 (atoll_nobody)";

/// The `application_name` of `pg_basebackup` and `pg_rewind`. It must differ from every replica's
/// name, because PostgreSQL treats a base backup as a standby that can confirm commits.
pub(super) const REPAIR_APPLICATION_NAME: &str = "atoll_copy";

/// Returns a replica's name in `application_name` and `synchronous_standby_names`. It includes the
/// incarnation (the data directory's ID), so that a worker with replaced data does not count as its
/// former replica.
pub(super) fn replica_name(replica: ReplicaId) -> String {
    format!("w{}_i{}", replica.worker.0, replica.incarnation.0)
}

/// The inverse of [`replica_name`]. Returns `None` for any other name.
pub(super) fn parse_replica_name(name: &str) -> Option<ReplicaId> {
    let (worker, incarnation) = name.strip_prefix('w')?.split_once("_i")?;
    let worker = WorkerId(worker.parse().ok()?);
    let incarnation = Incarnation(incarnation.parse().ok()?);
    Some(ReplicaId { worker, incarnation })
}

/// Returns a `primary_conninfo` option that makes the primary drop an unresponsive standby within
/// seconds. The server-wide value stays at 60 s for slower replication clients.
pub(super) fn wal_sender_timeout_option(timing: FailoverTiming) -> String {
    format!("options='-c wal_sender_timeout={}ms'", timing.wal_sender_timeout_ms())
}

/// The replication role that the file configures.
pub(super) enum ReplicaConfig<'a> {
    /// Streams from no server, and blocks synchronous commits if promoted.
    Detached,
    /// Streams from `worker`, and blocks synchronous commits if promoted.
    Following { worker: WorkerId, conninfo: &'a str },
    /// Commits wait for any `write_quorum - 1` standbys of the synchronous set.
    Primary { primary: ReplicaId, synchronous_set: &'a BTreeSet<ReplicaId>, write_quorum: u32 },
    /// A primary just before a switchover. Like `Primary`, but new transactions default to
    /// read-only.
    Draining { primary: ReplicaId, synchronous_set: &'a BTreeSet<ReplicaId>, write_quorum: u32 },
}

impl ReplicaConfig<'_> {
    pub(super) fn render(&self, timing: FailoverTiming, wal_keep_mb: u64) -> String {
        let (upstream, conninfo) = match self {
            Self::Following { worker, conninfo } => {
                // A WAL receiver ignores `connect_timeout`. After a partition, it would wait for the kernel's
                // next retransmission, whose delay doubles each time.
                let conninfo = format!("{conninfo} tcp_user_timeout={}", 2 * timing.wal_receiver_timeout_ms());
                (worker.0.to_string(), quote_conf_value(&conninfo))
            }
            Self::Detached | Self::Primary { .. } | Self::Draining { .. } => (String::new(), quote_conf_value("")),
        };

        let (set_names, quorum, standby_names) = match self {
            Self::Primary { primary, synchronous_set, write_quorum }
            | Self::Draining { primary, synchronous_set, write_quorum } => (
                join_names(synchronous_set.iter()),
                *write_quorum,
                synchronous_standby_names(*primary, synchronous_set, *write_quorum),
            ),
            Self::Detached | Self::Following { .. } => (String::new(), 0, BLOCK_ALL_COMMITS.to_owned()),
        };

        // Agents and coordinators compare this checksum with that of the effective
        // `synchronous_standby_names`, to detect an override.
        let checksum: String = Sha256::digest(&standby_names).iter().map(|byte| format!("{byte:02x}")).collect();
        let standby_names = quote_conf_value(&standby_names);
        let read_only = matches!(self, Self::Draining { .. });

        // On a standby, a short `wal_receiver_timeout` detects an unresponsive primary quickly. On
        // a primary, it applies to an administrator's subscriptions, and has PostgreSQL's default.
        let receiver_timeout = match self {
            Self::Detached | Self::Following { .. } => format!("{}ms", timing.wal_receiver_timeout_ms()),
            Self::Primary { .. } | Self::Draining { .. } => "60s".to_owned(),
        };

        // Standbys serve reads, so `hot_standby_feedback` retains the rows that their queries need.
        // For other conflicts, such as locks and dropped tables, replay waits at most 500 ms,
        // because a promotion waits for replay. Coordinators retry a cancelled query on another
        // member.
        //
        // `wal_retrieve_retry_interval` is short because a new primary acknowledges no writes until
        // a standby has reconnected.
        format!(
            "# Generated by atoll-agent from the group's replication state. Manual changes are overwritten.\n\
             primary_conninfo = {conninfo}\n\
             atoll.follows = '{upstream}'\n\
             synchronous_standby_names = {standby_names}\n\
             {STANDBYS_CHECKSUM_SETTING} = '{checksum}'\n\
             atoll.synchronous_set = '{set_names}'\n\
             atoll.synchronous_quorum = '{quorum}'\n\
             default_transaction_read_only = {read_only}\n\
             hot_standby_feedback = on\n\
             max_standby_streaming_delay = 500ms\n\
             max_standby_archive_delay = 500ms\n\
             wal_keep_size = {wal_keep_mb}MB\n\
             wal_receiver_timeout = {receiver_timeout}\n\
             wal_receiver_status_interval = 1s\n\
             wal_retrieve_retry_interval = 100ms\n"
        )
    }
}

/// Returns the worker that the file `text` configures as the upstream, if any.
pub(super) fn parse_upstream(text: &str) -> Option<WorkerId> {
    let upstream = text.lines().find_map(|line| line.strip_prefix("atoll.follows = '"))?;
    upstream.strip_suffix('\'')?.parse().ok().map(WorkerId)
}

fn join_names<'a>(replicas: impl Iterator<Item = &'a ReplicaId>) -> String {
    replicas.map(|replica| replica_name(*replica)).collect::<Vec<_>>().join(", ")
}

fn synchronous_standby_names(primary: ReplicaId, synchronous_set: &BTreeSet<ReplicaId>, write_quorum: u32) -> String {
    let standbys: Vec<&ReplicaId> = synchronous_set.iter().filter(|replica| **replica != primary).collect();
    match write_quorum.saturating_sub(1) as usize {
        0 => String::new(),
        // Too few standbys are in the set. No commit may be acknowledged with less than the quorum.
        needed if standbys.len() < needed => BLOCK_ALL_COMMITS.to_owned(),
        needed => format!("ANY {needed} ({})", join_names(standbys.into_iter())),
    }
}

/// Parses the value of `atoll.synchronous_set`. Returns `None` if it is empty or malformed.
pub(super) fn parse_synchronous_set(text: &str) -> Option<BTreeSet<ReplicaId>> {
    text.split(", ").map(parse_replica_name).collect()
}

/// Returns a libpq passfile that supplies `password` for every server.
pub(super) fn passfile_content(password: &Secret) -> String {
    format!("*:*:*:*:{}\n", password.expose().replace('\\', "\\\\").replace(':', "\\:"))
}

/// Returns a libpq connection string for [`REPLICA_ROLE`]. Any `ips` become `hostaddr`, which
/// avoids a DNS lookup.
///
/// The string refers to a passfile and never contains the password, because PostgreSQL logs every
/// change of `primary_conninfo`.
pub(super) fn build_conninfo(
    address: &PostgresAddress,
    ips: &[IpAddr],
    application_name: &str,
    passfile: Option<&Path>,
    ca_file: Option<&Path>,
) -> String {
    let passfile =
        passfile.map(|file| format!(" passfile={}", conninfo_value(&file.to_string_lossy()))).unwrap_or_default();
    let tls = match ca_file {
        Some(file) => format!("verify-full sslrootcert={}", conninfo_value(&file.to_string_lossy())),
        None => "disable".to_owned(),
    };

    // libpq requires one `host` entry for each `hostaddr` entry.
    let hosts = vec![address.host.as_str(); ips.len().max(1)].join(",");
    let ips = ips.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let ips = if ips.is_empty() { ips } else { format!(" hostaddr={}", conninfo_value(&ips)) };

    format!(
        "host={}{ips} port={} dbname={} user={REPLICA_ROLE} application_name={} connect_timeout=5 keepalives_idle=10 \
         sslmode={tls}{passfile}",
        conninfo_value(&hosts),
        address.port,
        conninfo_value(&address.database),
        conninfo_value(application_name)
    )
}

pub(super) fn address_of(
    servers: &std::collections::BTreeMap<WorkerId, PostgresAddress>,
    worker: WorkerId,
) -> Result<&PostgresAddress, ReplicaError> {
    servers.get(&worker).ok_or(ReplicaError::NotReady("the primary's address is not known yet"))
}

/// Returns the names of the settings whose line in `rendered` is missing from `edited`.
pub(super) fn changed_names(rendered: &str, edited: &str) -> Vec<String> {
    let edited_lines: BTreeSet<&str> = edited.lines().collect();
    let missing = rendered.lines().filter(|line| !edited_lines.contains(line));

    missing.filter_map(|line| line.split_once(" = ")).map(|(name, _)| name.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const TIMING: FailoverTiming = FailoverTiming::DEFAULT;

    fn replica(worker: u64) -> ReplicaId {
        ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(1_764_480_000_000) }
    }

    #[test]
    fn too_few_standbys_block_all_commits() {
        let text = |synchronous_set: &BTreeSet<ReplicaId>, write_quorum| {
            synchronous_standby_names(replica(1), synchronous_set, write_quorum)
        };
        let three: BTreeSet<ReplicaId> = (1..=3).map(replica).collect();
        assert_eq!(text(&three, 2), "ANY 1 (w2_i1764480000000, w3_i1764480000000)");
        assert_eq!(text(&three, 3), "ANY 2 (w2_i1764480000000, w3_i1764480000000)");
        assert_eq!(text(&[replica(1)].into(), 2), BLOCK_ALL_COMMITS);
        assert_eq!(text(&[replica(1)].into(), 1), "");
        assert!(
            ReplicaConfig::Detached
                .render(TIMING, 1_024)
                .contains("synchronous_standby_names = 'ANY 1 (atoll_nobody)'\n")
        );
    }

    #[test]
    fn edited_setting_is_named() {
        let rendered = ReplicaConfig::Detached.render(TIMING, 1_024);
        let edited = rendered.replace("synchronous_standby_names = ", "synchronous_standby_names = '' # ");

        assert_eq!(changed_names(&rendered, &edited), ["synchronous_standby_names"]);
    }

    #[test]
    fn draining_differs_from_primary_only_in_read_only() {
        let three: BTreeSet<ReplicaId> = (1..=3).map(replica).collect();
        let primary = ReplicaConfig::Primary { primary: replica(1), synchronous_set: &three, write_quorum: 2 }
            .render(TIMING, 1_024);
        let draining = ReplicaConfig::Draining { primary: replica(1), synchronous_set: &three, write_quorum: 2 }
            .render(TIMING, 1_024);
        assert_eq!(primary.replace("read_only = false", "read_only = true"), draining);
        assert!(
            primary.contains("wal_receiver_timeout = 60s"),
            "a 1 s timeout would disconnect a subscription from an idle source"
        );
        assert!(ReplicaConfig::Detached.render(TIMING, 1_024).contains("default_transaction_read_only = false"));
    }

    #[test]
    fn resolved_addresses_are_passed_as_hostaddr() {
        let address = PostgresAddress { host: "db".to_owned(), port: 5432, database: "atoll".to_owned() };
        let text = |ips: &[IpAddr]| build_conninfo(&address, ips, REPAIR_APPLICATION_NAME, None, None);
        assert!(text(&[]).starts_with("host='db' port=5432 "));
        let both = [IpAddr::from([192, 0, 2, 1]), "2001:db8::1".parse().unwrap()];
        assert!(text(&both).starts_with("host='db,db' hostaddr='192.0.2.1,2001:db8::1' port=5432 "));
    }

    #[test]
    fn password_is_escaped_and_passed_by_file() {
        let address = PostgresAddress { host: "db".to_owned(), port: 5432, database: "atoll".to_owned() };
        let text = build_conninfo(&address, &[], REPAIR_APPLICATION_NAME, Some(Path::new("/x/w1.passfile")), None);
        assert!(text.ends_with(" sslmode=disable passfile='/x/w1.passfile'"), "{text}");
        assert_eq!(passfile_content(&Secret::new(r"a:b\c")), "*:*:*:*:a\\:b\\\\c\n");
    }

    #[test]
    fn upstream_is_parsed_from_rendered_config() {
        let following = ReplicaConfig::Following { worker: WorkerId(12), conninfo: "host='db'" };
        assert_eq!(parse_upstream(&following.render(TIMING, 1_024)), Some(WorkerId(12)));
        assert_eq!(parse_upstream(&ReplicaConfig::Detached.render(TIMING, 1_024)), None);
        assert_eq!(parse_upstream(""), None);
    }

    #[test]
    fn synchronous_set_round_trips() {
        let three: BTreeSet<ReplicaId> = (1..=3).map(replica).collect();
        assert_eq!(parse_synchronous_set(&join_names(three.iter())), Some(three));
        assert_eq!(parse_synchronous_set(""), None);
        assert_eq!(parse_replica_name("w1_i2"), Some(ReplicaId { worker: WorkerId(1), incarnation: Incarnation(2) }));
        assert_eq!(parse_replica_name("subscriber_3"), None);
        assert_eq!(parse_replica_name(REPAIR_APPLICATION_NAME), None);
    }
}
