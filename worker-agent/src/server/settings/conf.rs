//! Generates a managed server's `atoll.conf`, `pg_hba.conf` and `pg_ident.conf` at each agent
//! start.
//!
//! An adopted server reloads the files, and the agent warns about changes that need a restart.

use crate::config::machine::MachineResources;
use crate::server::install::find::STATEMENT_STATISTICS_LIBRARY;
use crate::server::roles::{OWNER_ROLE, REPLICA_ROLE};
use crate::server::tls::{CERTIFICATE_FILE, KEY_FILE};
use atoll_proto::internal::agent::WORKER_NAME_SETTING;
use postgres_protocol::escape::escape_identifier;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

pub(crate) const INCLUDE_ATOLL_CONF: &str = "include 'atoll.conf'";

/// The variable part of a managed server's configuration.
#[derive(Debug, Clone)]
pub struct ServerSettings {
    /// The listen address.
    pub host: IpAddr,
    pub port: u16,
    pub shared_buffers_mb: u64,
    pub effective_cache_size_mb: u64,
    pub maintenance_work_mem_mb: u64,
    pub fsync: bool,
    /// The value of `max_parallel_maintenance_workers`.
    pub parallel_workers: u32,
    /// The directory with the server's certificate. If set, all TCP connections require TLS.
    pub tls_dir: Option<PathBuf>,
    /// The worker's name, by which coordinators recognize the server behind a pooler.
    pub worker_name: String,
    /// PostgreSQL's major version.
    pub major: u32,
    /// The file that sets `archive_command`. If set, the server retains its WAL until it is archived.
    pub archive_file: Option<PathBuf>,
    /// The value of `shared_preload_libraries`.
    pub preload_libraries: Vec<&'static str>,
    /// The size of the data directory's file system. `None` if unknown.
    pub disk_bytes: Option<u64>,
}

/// The name of the user name map in `pg_ident.conf`.
const AGENT_IDENT_MAP: &str = "atoll_agent";
const MEBIBYTE: u64 = 1024 * 1024;

impl ServerSettings {
    /// Sizes the settings for `machine`, which can be one server's share of a host. Unknown memory
    /// counts as 512 MiB.
    ///
    /// A `shared_buffers_mb` of 0 selects a quarter of the memory, from 128 MiB to 8 GiB.
    /// `maintenance_work_mem` is an eighth of the memory, from 64 MiB to 1 GiB.
    /// `effective_cache_size` is half of the memory, because the agent's indexes need a share too.
    pub fn for_machine(
        host: IpAddr,
        port: u16,
        shared_buffers_mb: u32,
        fsync: bool,
        machine: MachineResources,
    ) -> Self {
        let memory_mb = machine.memory_bytes.map_or(512, |bytes| bytes / MEBIBYTE);
        let shared_buffers_mb = match shared_buffers_mb {
            0 => (memory_mb / 4).clamp(128, 8 * 1024),
            configured => u64::from(configured),
        };
        let maintenance_work_mem_mb = (memory_mb / 8).clamp(64, 1024);

        // A parallel index build allocates its memory in /dev/shm and fails if that is too small,
        // as it is by default in containers.
        let needed_bytes = maintenance_work_mem_mb * MEBIBYTE;
        let parallel_workers = match machine.shared_memory_bytes {
            Some(bytes) if bytes < needed_bytes => 0,
            // This is the upper limit, used by a move's builds. Each build chooses its own number
            // when it starts. CPU time is shared per process, so four workers per core give a build
            // most of the machine despite concurrent searches and writes. PostgreSQL allows eight
            // parallel workers in total.
            Some(_) | None => (4 * machine.cores).min(7),
        };

        Self {
            host,
            port,
            shared_buffers_mb,
            effective_cache_size_mb: (memory_mb / 2).max(shared_buffers_mb),
            maintenance_work_mem_mb,
            fsync,
            parallel_workers,
            tls_dir: None,
            worker_name: String::new(),
            major: 0,
            archive_file: None,
            preload_libraries: Vec::new(),
            disk_bytes: None,
        }
    }

    /// Returns the contents of `atoll.conf`. The agent uses the socket in `socket_dir` to log in to
    /// data that was copied from another worker. The file ends by including the replication
    /// settings, which take precedence.
    pub fn atoll_conf(&self, log_dir: &Path, socket_dir: Option<&Path>) -> String {
        let Self { host, port, shared_buffers_mb, maintenance_work_mem_mb, fsync, parallel_workers, tls_dir, .. } =
            self;
        let effective_cache_size_mb = self.effective_cache_size_mb;
        let worker_name = quote_conf_value(&self.worker_name);

        // These connections are kept for the coordinators' role. PostgreSQL 15 lacks the setting.
        let reserved = if self.major >= 16 { "reserved_connections = 20\n" } else { "" };
        let archive = self.archive_file.as_deref().map(archive_conf_lines).unwrap_or_default();
        let wal_limits = self.wal_limit_lines();
        let tls = tls_dir.as_deref().map(tls_conf_lines).unwrap_or_default();
        let preload = self.preload_lines();
        let fsync = if *fsync { "on" } else { "off" };
        let log_dir = quote_conf_value(&log_dir.to_string_lossy());
        let socket_dir = quote_conf_value(&socket_dir.map(directory_list).unwrap_or_default());

        format!(
            "# Written by atoll-agent at each start; changes here are lost.\n\
             listen_addresses = '{host}'\n\
             port = {port}\n\
             unix_socket_directories = {socket_dir}\n\
             max_connections = 100\n\
             {reserved}\
             {WORKER_NAME_SETTING} = {worker_name}\n\
             password_encryption = scram-sha-256\n\
             tcp_keepalives_idle = 30\n\
             tcp_keepalives_interval = 10\n\
             tcp_keepalives_count = 3\n\
             shared_buffers = {shared_buffers_mb}MB\n\
             effective_cache_size = {effective_cache_size_mb}MB\n\
             maintenance_work_mem = {maintenance_work_mem_mb}MB\n\
             max_parallel_maintenance_workers = {parallel_workers}\n\
             random_page_cost = 1.1\n\
             jit = off\n\
             fsync = {fsync}\n\
             recovery_init_sync_method = syncfs\n\
             full_page_writes = on\n\
             wal_level = replica\n\
             {wal_limits}\
             max_wal_senders = 20\n\
             max_replication_slots = 20\n\
             max_worker_processes = 24\n\
             wal_retrieve_retry_interval = 1s\n\
             hot_standby = on\n\
             autovacuum = on\n\
             autovacuum_naptime = 30s\n\
             statement_timeout = 0\n\
             idle_in_transaction_session_timeout = 10s\n\
             timezone = 'UTC'\n\
             log_timezone = 'UTC'\n\
             logging_collector = on\n\
             log_directory = {log_dir}\n\
             log_filename = 'postgresql-%a.log'\n\
             log_rotation_age = 1d\n\
             log_rotation_size = 0\n\
             log_truncate_on_rotation = on\n\
             log_checkpoints = off\n\
             log_parameter_max_length = 0\n\
             log_line_prefix = '%m [%p] %q%a '\n\
             {tls}\
             {archive}\
             {preload}\
             include_if_exists 'atoll.replica.conf'\n"
        )
    }

    fn preload_lines(&self) -> String {
        if self.preload_libraries.is_empty() {
            return String::new();
        }

        let mut lines = format!("shared_preload_libraries = '{}'\n", self.preload_libraries.join(","));
        if self.preload_libraries.contains(&STATEMENT_STATISTICS_LIBRARY) {
            // Utility statements can contain passwords, and each table's DDL would displace a query.
            lines.push_str("pg_stat_statements.track_utility = off\n");
        }
        lines
    }

    /// Returns the settings that bound the WAL. On a small disk, checkpoints may use 1/32 of the space,
    /// which fits into the disk reserve, and replication slots 1/8.
    fn wal_limit_lines(&self) -> String {
        let max_wal_mb = (self.disk_mb() / 32).clamp(32, 2 * 1024);
        let min_wal_mb = max_wal_mb.min(80);

        // Each heartbeat of an archiving server uses a whole segment, by default 1 GB of WAL per hour.
        let max_slot_gb = if self.archive_file.is_some() { 16 } else { 4 };
        let slot_mb = self.retained_wal_mb(max_slot_gb);
        format!("max_wal_size = {max_wal_mb}MB\nmin_wal_size = {min_wal_mb}MB\nmax_slot_wal_keep_size = {slot_mb}MB\n")
    }

    /// Returns the `wal_keep_size` of a group member. Replication slots retain the same segments.
    pub fn wal_keep_mb(&self) -> u64 {
        self.retained_wal_mb(1)
    }

    fn retained_wal_mb(&self, max_gb: u64) -> u64 {
        (self.disk_mb() / 8).clamp(64, max_gb * 1024)
    }

    fn disk_mb(&self) -> u64 {
        // Some file systems report a size of 0.
        self.disk_bytes.filter(|bytes| *bytes > 0).unwrap_or(u64::MAX) / MEBIBYTE
    }

    /// Returns the contents of `pg_ident.conf`, which maps the agent's operating system user to the
    /// superuser on the Unix socket. Peer authentication is needed because data that was copied
    /// from another worker has that worker's superuser password.
    pub fn pg_ident_conf(&self, agent_user: Option<&str>) -> String {
        let line = agent_user
            .map(|agent_user| format!("{AGENT_IDENT_MAP} \"{agent_user}\" {OWNER_ROLE}\n"))
            .unwrap_or_default();
        format!("# Written by atoll-agent at each start; changes here are lost.\n{line}")
    }

    /// Returns the contents of `pg_hba.conf`.
    ///
    /// TCP connections need a password, and only the agent can use the Unix socket. Remote clients
    /// are allowed only if the server listens on a non-loopback address. Physical replication
    /// connections are limited to this host and to the standbys' role.
    pub fn pg_hba_conf(&self) -> String {
        let host = if self.tls_dir.is_some() { "hostssl" } else { "host" };
        // The last rule allows local backups with pg_basebackup.
        let mut text = format!(
            "# Written by atoll-agent at each start; changes here are lost.\n\
             local all {OWNER_ROLE} peer map={AGENT_IDENT_MAP}\n\
             {host} all all 127.0.0.1/32 scram-sha-256\n\
             {host} all all ::1/128 scram-sha-256\n\
             {host} replication all samehost scram-sha-256\n"
        );

        if !self.host.is_loopback() {
            text.push_str(&format!("{host} replication {REPLICA_ROLE} all scram-sha-256\n"));
            text.push_str(&format!("{host} all all all scram-sha-256\n"));
        }

        text
    }

    /// Returns the address for connecting from this machine, which is loopback if the server
    /// listens on all addresses.
    pub fn local_connect_host(&self) -> IpAddr {
        match self.host {
            IpAddr::V4(address) if address.is_unspecified() => IpAddr::V4(std::net::Ipv4Addr::LOCALHOST),
            IpAddr::V6(address) if address.is_unspecified() => IpAddr::V6(std::net::Ipv6Addr::LOCALHOST),
            IpAddr::V4(_) | IpAddr::V6(_) => self.host,
        }
    }
}

/// Returns the `postgresql.conf` lines that enable TLS with the files in `directory`.
fn tls_conf_lines(directory: &Path) -> String {
    let quoted = |name| quote_conf_value(&directory.join(name).to_string_lossy());
    format!(
        "ssl = on\n\
         ssl_min_protocol_version = 'TLSv1.2'\n\
         ssl_cert_file = {}\n\
         ssl_key_file = {}\n",
        quoted(CERTIFICATE_FILE),
        quoted(KEY_FILE)
    )
}

fn archive_conf_lines(file: &Path) -> String {
    format!("archive_mode = on\ninclude_if_exists {}\n", quote_conf_value(&file.to_string_lossy()))
}

/// Formats one directory as a value of `unix_socket_directories`. Double quotes are added only if
/// necessary: a server that was started without them would treat them as a change, and report a
/// pending restart at each reload.
fn directory_list(directory: &Path) -> String {
    let name = directory.to_string_lossy();
    if name.contains([',', '"']) || name.trim() != name {
        return escape_identifier(&name);
    }
    name.into_owned()
}

/// Quotes a value for `postgresql.conf`, which does not accept the `E'..'` form of SQL literals.
pub(crate) fn quote_conf_value(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn settings(host: &str, shared_buffers_mb: u32) -> ServerSettings {
        let machine = MachineResources { memory_bytes: Some(16 << 30), shared_memory_bytes: Some(8 << 30), cores: 8 };
        ServerSettings::for_machine(host.parse().unwrap(), 7900, shared_buffers_mb, true, machine)
    }

    #[test]
    fn shared_buffers_default_to_a_quarter_of_memory() {
        assert_eq!(settings("127.0.0.1", 0).shared_buffers_mb, 4096);
        assert_eq!(settings("127.0.0.1", 32).shared_buffers_mb, 32);
        let small =
            ServerSettings::for_machine("127.0.0.1".parse().unwrap(), 7900, 0, true, MachineResources::default());
        assert_eq!((small.shared_buffers_mb, small.parallel_workers), (128, 4));
    }

    #[test]
    fn maintenance_work_mem_is_an_eighth_of_memory() {
        let large = settings("127.0.0.1", 0);
        assert_eq!((large.maintenance_work_mem_mb, large.parallel_workers), (1024, 7));
        let machine = MachineResources { memory_bytes: Some(4 << 30), shared_memory_bytes: None, cores: 2 };
        let small = ServerSettings::for_machine("127.0.0.1".parse().unwrap(), 7900, 0, true, machine);
        assert_eq!((small.maintenance_work_mem_mb, small.parallel_workers), (512, 7));
    }

    #[test]
    fn servers_on_one_machine_share_its_memory() {
        let machine = MachineResources { memory_bytes: Some(24 << 30), shared_memory_bytes: Some(12 << 30), cores: 2 };
        let one_of_three =
            ServerSettings::for_machine("127.0.0.1".parse().unwrap(), 7900, 0, true, machine.shared_by(3));
        assert_eq!((one_of_three.shared_buffers_mb, one_of_three.maintenance_work_mem_mb), (2048, 1024));
        assert_eq!(one_of_three.parallel_workers, 7);
    }

    #[test]
    fn small_dev_shm_disables_parallel_builds() {
        let container =
            MachineResources { memory_bytes: Some(16 << 30), shared_memory_bytes: Some(64 << 20), cores: 8 };
        let settings = ServerSettings::for_machine("127.0.0.1".parse().unwrap(), 7900, 0, true, container);
        assert!(settings.atoll_conf(Path::new("/x"), None).contains("max_parallel_maintenance_workers = 0\n"));
    }

    #[test]
    fn atoll_conf_contains_the_computed_settings() {
        let text = settings("127.0.0.1", 32).atoll_conf(Path::new("/x/it's.logs"), None);
        for line in ["port = 7900\n", "shared_buffers = 32MB\n", "fsync = on\n", "log_directory = '/x/it''s.logs'\n"] {
            assert!(text.contains(line), "{line}");
        }
        assert!(text.contains("\neffective_cache_size = 8192MB\n"), "{text}");
    }

    #[test]
    fn archiving_is_enabled_only_with_an_archive_file() {
        assert!(!settings("127.0.0.1", 32).atoll_conf(Path::new("/x"), None).contains("archive"));
        let archiving = ServerSettings { archive_file: Some("/x/a.conf".into()), ..settings("127.0.0.1", 32) };
        let text = archiving.atoll_conf(Path::new("/x"), None);
        assert!(text.contains("\narchive_mode = on\ninclude_if_exists '/x/a.conf'\n"), "{text}");
        assert!(text.contains("\nmax_slot_wal_keep_size = 16384MB\n"), "{text}");
    }

    #[test]
    fn only_installed_libraries_are_preloaded_and_configured() {
        let text = |preload_libraries| {
            ServerSettings { preload_libraries, ..settings("127.0.0.1", 32) }.atoll_conf(Path::new("/x"), None)
        };

        assert!(!text(vec![]).contains("preload") && !text(vec!["vchord"]).contains("pg_stat_statements"));
        let expected = "= 'vchord,pg_stat_statements'\npg_stat_statements.track_utility = off\n";
        assert!(text(vec!["vchord", "pg_stat_statements"]).contains(expected));
    }

    #[test]
    fn wal_limits_fit_the_disk() {
        for (disk_mb, [max, min, slot]) in
            [(150, [32, 32, 64]), (16 << 10, [512, 80, 2_048]), (1 << 20, [2_048, 80, 4_096]), (0, [2_048, 80, 4_096])]
        {
            let settings = ServerSettings { disk_bytes: Some(disk_mb * MEBIBYTE), ..settings("127.0.0.1", 32) };
            let expected =
                format!("max_wal_size = {max}MB\nmin_wal_size = {min}MB\nmax_slot_wal_keep_size = {slot}MB\n");
            assert!(settings.atoll_conf(Path::new("/x"), None).contains(&expected), "{disk_mb} MB");
            assert_eq!(settings.wal_keep_mb(), slot.min(1_024));
        }
    }

    #[test]
    fn connections_are_reserved_only_if_the_version_has_the_setting() {
        for (major, is_reserved) in [(15, false), (16, true)] {
            let text = ServerSettings { major, ..settings("127.0.0.1", 32) }.atoll_conf(Path::new("/x"), None);
            assert_eq!(text.contains("\nreserved_connections = 20\n"), is_reserved);
        }
    }

    #[test]
    fn socket_directory_is_quoted_only_if_necessary() {
        let text = |socket_dir| settings("127.0.0.1", 32).atoll_conf(Path::new("/x"), socket_dir);
        let unusual = text(Some(Path::new("/a, b/it's.sock")));
        assert!(unusual.contains("unix_socket_directories = '\"/a, b/it''s.sock\"'\n"), "{unusual}");
        assert!(
            text(Some(Path::new("/a b/c"))).contains("unix_socket_directories = '/a b/c'\n"),
            "a space alone needs no double quotes"
        );
        assert!(text(None).contains("unix_socket_directories = ''\n"));
    }

    #[test]
    fn remote_clients_are_allowed_only_on_non_loopback_address() {
        assert!(!settings("127.0.0.1", 0).pg_hba_conf().contains("all all all"));
        assert!(settings("10.0.0.5", 0).pg_hba_conf().contains("host replication all samehost scram-sha-256\n"));
        assert!(settings("10.0.0.5", 0).pg_hba_conf().contains("host all all all scram-sha-256"));
        assert!(!settings("0.0.0.0", 0).pg_hba_conf().contains("trust"));
        let encrypted = ServerSettings { tls_dir: Some("/x/w1.tls".into()), ..settings("10.0.0.5", 0) };
        let hba = encrypted.pg_hba_conf();
        let (by_socket, by_tcp): (Vec<&str>, Vec<&str>) =
            hba.lines().skip(1).partition(|line| line.starts_with("local"));
        assert_eq!(by_socket, ["local all atoll_owner peer map=atoll_agent"], "only the agent can use the socket");
        assert!(by_tcp.iter().all(|line| line.starts_with("hostssl ")), "{hba}");
        assert!(encrypted.atoll_conf(Path::new("/x"), None).contains("ssl_key_file = '/x/w1.tls/server.key'\n"));
        assert!(!settings("10.0.0.5", 0).atoll_conf(Path::new("/x"), None).contains("ssl"));
        assert_eq!(settings("0.0.0.0", 0).local_connect_host().to_string(), "127.0.0.1");
    }
}
