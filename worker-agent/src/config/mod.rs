//! The agent's configuration and credentials.
//!
//! Settings come from a TOML file, then from `ATOLL_AGENT__SECTION__KEY` environment variables,
//! then from flags; later sources win. Unknown keys are errors, so that a typo is noticed at
//! startup.

pub mod archive;
pub mod credentials;
mod endpoint;
pub mod machine;
mod postgres;
pub mod secret;

pub use endpoint::Endpoint;
pub use postgres::PostgresSection;

use crate::config::archive::ArchiveSection;
use atoll_common::{PeerTlsFiles, PostgresTlsMode};
use atoll_proto::api::admin::{WorkerLocation, WorkerMode};
use atoll_proto::{GroupName, WorkerName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The agent's settings.
///
/// Secrets stay in separate files, so the configuration is safe to print. The field comments
/// generate `docs/reference/configuration.md`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AgentConfig {
    /// Name of the worker.
    #[schemars(with = "String")]
    pub name: WorkerName,
    /// Group that the worker joins. Defaults to a group named after the worker.
    /// `atoll group set-replicas` sets the number of workers that a group admits.
    #[schemars(with = "Option<String>")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupName>,
    /// Name of the machine. Defaults to its host name. `atoll doctor` reports a group that the loss of one
    /// host would stop. In a container, set it to the name of the container's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Availability zone or rack of the machine. `atoll doctor` reports a group that the loss of one zone
    /// would stop, unless all workers are in that zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// `managed`: the agent initializes, configures, starts and stops PostgreSQL. `external`: the
    /// agent only connects to an existing server.
    #[schemars(with = "String")]
    pub mode: WorkerMode,
    /// Address that the agent's HTTP API listens on.
    pub listen: SocketAddr,
    /// Address of a further listener for an orchestrator's probes, without TLS. `/healthz` returns 200 from
    /// the agent's start, even during a restore. `/readyz` returns 200 while PostgreSQL serves as the
    /// primary or as an in-sync standby, and otherwise 503 with the reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe_listen: Option<SocketAddr>,
    /// URL that coordinators use to reach the agent. Defaults to `listen` with `http://`, or with
    /// `https://` if `[tls]` is set. Required if `listen` is a wildcard address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Internal URLs of the coordinators. The agent tries them in order, and then the others that the
    /// cluster had at its last registration.
    pub coordinators: Vec<String>,
    /// File with the secret that coordinators and agents share. If it has several lines, the agent
    /// sends the first and accepts any of them.
    pub cluster_secret_file: PathBuf,
    /// File with the password to set for the `atoll_rw` role.
    // The `atoll_move` and `atoll_replica` roles get the same password.
    pub postgres_password_file: PathBuf,
    /// Relative capacity of the worker, used as its weight in shard placement.
    #[serde(default = "default_capacity")]
    pub capacity: u32,
    /// Accept a pgvector older than 0.8.4, which can corrupt HNSW indexes.
    #[serde(default)]
    pub allow_old_pgvector: bool,
    /// Allow non-loopback addresses without TLS, including those of coordinators and of an external
    /// server.
    #[serde(default)]
    pub insecure: bool,
    /// Reload certificates, keys and secrets within seconds after one of their files changes, without
    /// waiting for SIGHUP.
    #[serde(default)]
    pub watch_credentials: bool,
    /// File that stores the worker's identity. Defaults to a file next to the data directory
    /// (managed) or next to the configuration file (external).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity_file: Option<PathBuf>,
    /// Certificate, key and trusted CAs for connections between the agent and coordinators. Without
    /// this section, those connections are not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<PeerTlsFiles>,
    /// The worker's PostgreSQL server.
    pub postgres: PostgresSection,
    /// Collection of table statistics and PostgreSQL metrics.
    #[serde(default)]
    pub stats: StatsSection,
    /// The quantized and text indexes.
    #[serde(default)]
    pub index: IndexSection,
    /// Shard moves to this worker.
    #[serde(default)]
    pub moves: MovesSection,
    /// WAL archiving and base backups of a managed server. Without this section, there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveSection>,
}

/// The `[stats]` section.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StatsSection {
    /// Interval in seconds for collecting table statistics and PostgreSQL metrics. A value below 5
    /// also shortens the agent's other periodic checks, its registration interval and its longest
    /// restart delay.
    #[serde(default = "default_interval")]
    pub interval_seconds: u64,
}

/// The `[index]` section.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IndexSection {
    /// The directory of the quantized and text indexes' files, which no other agent may use. Defaults to
    /// the path of the identity file with the extension `.index`. The files are a cache: deleting them
    /// only causes a rebuild, and backups can omit them.
    #[serde(default)]
    pub directory: Option<PathBuf>,
}

/// The `[moves]` section.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MovesSection {
    /// Rate limit in MiB per second for the initial copy of each move or resharding job to this
    /// worker. 0 means unlimited. Two jobs can run at once.
    #[serde(default)]
    pub copy_mb_per_second: u32,
}

impl MovesSection {
    /// Returns the copy rate limit in bytes per second. 0 means unlimited.
    pub fn copy_bytes_per_second(&self) -> u64 {
        u64::from(self.copy_mb_per_second) << 20
    }
}

impl Default for StatsSection {
    fn default() -> Self {
        Self { interval_seconds: default_interval() }
    }
}

/// Command-line flags, which take precedence over the file and the environment.
#[derive(Debug, Clone, Default)]
pub struct ConfigOverrides {
    /// The value of `--pg-bin`.
    pub bin: Option<PathBuf>,
}

/// An error from loading or validating the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file or the environment could not be read or parsed.
    #[error("failed to load the configuration {}", path.display())]
    Load { path: PathBuf, source: Box<config::ConfigError> },
    /// A setting failed validation.
    #[error("{key}: {detail}")]
    Setting {
        /// The setting's dotted name, such as `postgres.port`.
        key: &'static str,
        /// The problem and how to fix it.
        detail: String,
    },
}

impl AgentConfig {
    /// Loads the file at `path`, applies the environment and `overrides`, and validates the result.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or malformed, or if a setting is unknown or invalid.
    pub fn load(path: &Path, overrides: &ConfigOverrides) -> Result<Self, ConfigError> {
        let environment = config::Environment::with_prefix("ATOLL_AGENT")
            .prefix_separator("__")
            .separator("__")
            .try_parsing(true)
            .list_separator(",")
            .with_list_parse_key("coordinators")
            .with_list_parse_key("postgres.endpoints");
        let mut config: Self = config::Config::builder()
            .add_source(config::File::from(path).format(config::FileFormat::Toml))
            .add_source(environment)
            .build()
            .and_then(config::Config::try_deserialize)
            .map_err(|source| ConfigError::Load { path: path.to_owned(), source: Box::new(source) })?;

        if let Some(bin) = &overrides.bin {
            config.postgres.bin = Some(bin.clone());
        }
        if config.mode == WorkerMode::External && config.identity_file.is_none() {
            config.identity_file = Some(path.with_extension("identity"));
        }

        config.make_paths_absolute().map_err(|error| invalid_setting("config", &error.to_string()))?;
        config.validate()?;
        Ok(config)
    }

    /// Checks the constraints that the field types cannot express.
    ///
    /// # Errors
    ///
    /// Returns [`ConfigError::Setting`] for the first invalid setting.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let allow_remote = self.insecure || self.tls.is_some();
        if !self.listen.ip().is_loopback() && !allow_remote {
            return reject("listen", LOOPBACK_REQUIRED);
        }
        if self.listen.ip().is_unspecified() && self.advertise.is_none() {
            return reject("advertise", "is required when `listen` is a wildcard address");
        }

        if self.coordinators.is_empty() {
            return reject("coordinators", "must list the internal URL of at least one coordinator");
        }
        for url in &self.coordinators {
            let host = self.parse_host("coordinators", url)?;
            if !is_local_host(&host) && !allow_remote {
                return reject("coordinators", LOOPBACK_REQUIRED);
            }
        }
        self.parse_host("advertise", &self.agent_url())?;

        if self.capacity == 0 {
            return reject("capacity", "must be at least 1");
        }
        self.postgres.check_endpoints()?;
        self.postgres.check_pooler()?;
        if self.stats.interval_seconds == 0 {
            return reject("stats.interval_seconds", "must be at least 1");
        }

        match self.mode {
            WorkerMode::Managed => self.validate_managed(),
            WorkerMode::External => self.validate_external(),
        }
    }

    /// Returns the base URL that the agent advertises to coordinators, without a trailing slash.
    pub fn agent_url(&self) -> String {
        let default_url = || format!("{}://{}", self.scheme(), self.listen);
        self.advertise.clone().unwrap_or_else(default_url).trim_end_matches('/').to_owned()
    }

    pub fn location(&self) -> WorkerLocation {
        let host = self.host.clone().or_else(machine::host_name).unwrap_or_else(|| self.agent_host());
        WorkerLocation { host, zone: self.zone.clone() }
    }

    /// Returns the host of the agent's advertised URL.
    pub fn agent_host(&self) -> String {
        let url = self.agent_url().parse::<http::Uri>().ok();
        url.and_then(|url| url.host().map(str::to_owned)).unwrap_or_default()
    }

    fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Returns the host of `url`, after checking that its scheme matches the TLS configuration.
    fn parse_host(&self, key: &'static str, url: &str) -> Result<String, ConfigError> {
        let expected_scheme = self.scheme();
        let uri = url.parse::<http::Uri>().ok();
        let actual_scheme = uri.as_ref().and_then(|uri| uri.scheme_str());
        let host = uri.as_ref().and_then(|uri| uri.host());

        let detail = match (actual_scheme, host) {
            (Some(scheme), Some(host)) if scheme == expected_scheme => return Ok(host.to_owned()),
            (Some("http"), Some(_)) => format!("[tls] is configured: use https:// in {url:?}"),
            (Some("https"), Some(_)) => format!("use http:// in {url:?}, or set up [tls]"),
            (_, _) => format!("invalid URL {url:?}: expected one like {expected_scheme}://127.0.0.1:7750"),
        };
        Err(invalid_setting(key, &detail))
    }

    /// Returns the host to advertise to coordinators for a server that the agent reaches at `host`.
    pub fn advertised_host<'a>(&'a self, host: &'a str) -> &'a str {
        self.postgres.advertise_host.as_deref().unwrap_or(host)
    }

    /// Returns the data directory, or `None` for an external server.
    pub fn data_dir(&self) -> Option<&Path> {
        self.postgres.data_dir.as_deref()
    }

    /// Returns the directory of the indexes' files.
    pub fn index_directory(&self, identity_file: &Path) -> PathBuf {
        if let Some(directory) = &self.index.directory {
            return directory.clone();
        }

        // Any other extension stays, because it may be all that distinguishes two agents' files.
        let has_usual_extension = identity_file.extension().is_some_and(|extension| extension == "identity");
        let stem = if has_usual_extension { identity_file.with_extension("") } else { identity_file.to_owned() };
        let mut path = stem.into_os_string();
        path.push(".index");
        path.into()
    }

    /// Returns the interval between collections of table statistics.
    pub fn stats_interval(&self) -> Duration {
        Duration::from_secs(self.stats.interval_seconds)
    }

    /// Returns the interval for registering with a coordinator and for revalidating the server. It
    /// also caps the delay before PostgreSQL is restarted.
    pub fn poll_interval(&self) -> Duration {
        self.stats_interval().min(Duration::from_secs(5))
    }

    /// Resolves relative paths against the working directory.
    ///
    /// The data directory is left out: validation rejects a relative one, which is probably a
    /// mistake.
    fn make_paths_absolute(&mut self) -> io::Result<()> {
        let PostgresSection { bin, password_file, ca_file, cert_file, key_file, .. } = &mut self.postgres;
        let required = [&mut self.cluster_secret_file, &mut self.postgres_password_file];
        let optional =
            [&mut self.identity_file, &mut self.index.directory, bin, password_file, ca_file, cert_file, key_file];
        let tls_files = self.tls.iter_mut().flat_map(|tls| [&mut tls.ca_file, &mut tls.cert_file, &mut tls.key_file]);
        let archive_files = self.archive.iter_mut().flat_map(|archive| archive.local_paths());

        for path in required.into_iter().chain(optional.into_iter().flatten()).chain(tls_files).chain(archive_files) {
            *path = std::path::absolute(&*path)?;
        }
        Ok(())
    }

    fn validate_managed(&self) -> Result<(), ConfigError> {
        let Some(data_dir) = &self.postgres.data_dir else {
            return reject("postgres.data_dir", "is required for a managed server");
        };
        if !data_dir.is_absolute() {
            return reject("postgres.data_dir", "must be an absolute path");
        }
        if data_dir.file_name().is_none() {
            return reject("postgres.data_dir", "must end in a directory name");
        }

        if !self.postgres.endpoints.is_empty() {
            return reject(
                "postgres.endpoints",
                "is only for external servers; use `atoll group set-replicas` to give a managed server standbys",
            );
        }
        if self.postgres.servers_on_machine == 0 {
            return reject("postgres.servers_on_machine", "must be at least 1");
        }
        if self.postgres.user.is_some() || self.postgres.password_file.is_some() {
            return reject(
                "postgres.user",
                "the agent creates a managed server's owner role; remove `user` and `password_file`",
            );
        }

        let Ok(address) = self.postgres.host.parse::<IpAddr>() else {
            return reject("postgres.host", "must be an IP address for a managed server");
        };
        self.postgres.check_tls(true)?;
        let encrypted = self.postgres.tls == PostgresTlsMode::VerifyFull;
        if !address.is_loopback() && !encrypted && !self.insecure {
            return reject("postgres.host", LOOPBACK_REQUIRED);
        }

        if address.is_unspecified() && self.postgres.advertise_host.is_none() {
            return reject("postgres.advertise_host", "is required when `postgres.host` is a wildcard address");
        }

        self.archive.as_ref().map_or(Ok(()), ArchiveSection::validate)
    }

    fn validate_external(&self) -> Result<(), ConfigError> {
        if self.archive.is_some() {
            return reject("archive", "is only for managed servers; back up an external server with its own tools");
        }
        if self.postgres.user.is_none() {
            return reject("postgres.user", "is required for an external server");
        }

        self.postgres.check_tls(false)?;
        let encrypted = self.postgres.tls == PostgresTlsMode::VerifyFull;
        let key = if self.postgres.endpoints.is_empty() { "postgres.host" } else { "postgres.endpoints" };
        for Endpoint { host, .. } in self.postgres.server_endpoints() {
            if encrypted && host.starts_with('/') {
                return reject(key, "TLS cannot verify a Unix socket: use a host name, or remove postgres.tls");
            }
            if !is_local_host(&host) && !encrypted && !self.insecure {
                return reject(key, LOOPBACK_REQUIRED);
            }
        }

        let advertises_remote_host = self.postgres.advertise_host.as_deref().is_some_and(|host| !is_local_host(host));
        if advertises_remote_host && !encrypted && !self.insecure {
            return reject("postgres.advertise_host", LOOPBACK_REQUIRED);
        }

        if self.postgres.data_dir.is_some() || self.postgres.bin.is_some() {
            return reject(
                "postgres.data_dir",
                "the agent does not manage an external server; remove `data_dir` and `bin`",
            );
        }

        Ok(())
    }
}

const LOOPBACK_REQUIRED: &str =
    "must be a loopback address without TLS: set up TLS, or set `insecure = true` on a trusted network";

fn reject(key: &'static str, detail: &str) -> Result<(), ConfigError> {
    Err(invalid_setting(key, detail))
}

fn invalid_setting(key: &'static str, detail: &str) -> ConfigError {
    ConfigError::Setting { key, detail: detail.to_owned() }
}

/// Returns true if traffic to `host` stays on this machine. `host` is an IP address, a host name or
/// a Unix socket directory.
fn is_local_host(host: &str) -> bool {
    let address = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || host.starts_with('/') || address.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn default_capacity() -> u32 {
    100
}

fn default_interval() -> u64 {
    10
}

#[cfg(test)]
mod tests;
