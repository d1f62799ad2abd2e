//! The coordinator's configuration: a TOML file, overridden by `ATOLL__SECTION__KEY` environment
//! variables. Unknown keys are errors.

mod cache;
mod credentials;
mod embedder;
mod traces;
mod validation;

pub(crate) use cache::RedisAddress;
pub use cache::{CacheSettings, SharedCacheSettings};
pub(crate) use credentials::Credentials;
pub use embedder::EmbedderSettings;
pub use traces::TracingSettings;

use atoll_common::{PeerTlsFiles, PostgresTlsMode, ServerTlsFiles, TlsError};
use atoll_core::diagnostics::DeploymentSettings;
use atoll_proto::api::api_key::RateLimit;
use atoll_proto::internal::replication::FailoverTiming;
use atoll_proto::types::limits;
use schemars::JsonSchema;
use secrecy::SecretString;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// An error in the configuration or in a file that it names.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file or the environment cannot be read or parsed.
    #[error("failed to read the configuration")]
    Read(#[from] ::config::ConfigError),
    /// A setting has an invalid value.
    #[error("{key}: {detail}")]
    InvalidValue {
        /// The setting's full name, such as `cluster.shards`.
        key: &'static str,
        detail: String,
    },
    /// A certificate or private key cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A secret file cannot be read.
    #[error("{key}: failed to read {}", path.display())]
    SecretFile {
        /// The setting that names the file.
        key: &'static str,
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

/// All settings of a coordinator. The fields' doc comments are the source of
/// `docs/reference/configuration.md`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Listen addresses and shutdown behavior.
    pub server: HttpServerSettings,
    /// Cluster membership and bootstrap.
    pub cluster: ClusterSettings,
    /// Connections to the workers' PostgreSQL servers.
    pub postgres: PostgresClientSettings,
    /// Mutual TLS with other coordinators and agents. Without it, internal traffic is unencrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<PeerTlsFiles>,
    /// Limits on requests.
    #[serde(default)]
    pub limits: RequestLimits,
    /// Recall monitoring.
    #[serde(default)]
    pub search: SearchSettings,
    /// The search result cache.
    #[serde(default)]
    pub cache: CacheSettings,
    /// The endpoints that compute vectors from text, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub embedders: BTreeMap<String, EmbedderSettings>,
    /// Failover of groups with standbys.
    #[serde(default)]
    pub failover: FailoverSettings,
    /// Shard moves.
    #[serde(default)]
    pub moves: MoveDriverSettings,
    /// Distributed tracing.
    #[serde(default)]
    pub tracing: TracingSettings,
}

/// The `[server]` section.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HttpServerSettings {
    /// Listen address of the public API.
    pub listen: SocketAddr,
    /// Listen address for other coordinators and agents.
    pub internal_listen: SocketAddr,
    /// TLS certificate of the public API. Without it, client traffic is unencrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<ServerTlsFiles>,
    /// URL at which clients reach this coordinator. Defaults to `listen` with `http://` or
    /// `https://`. Required if `listen` is a wildcard address or has port 0.
    #[serde(default)]
    pub advertise: Option<String>,
    /// URL at which other coordinators and agents reach this coordinator. Defaults to
    /// `internal_listen` with `http://` or `https://`. Required if `internal_listen` is a wildcard
    /// address or has port 0. Both advertised URLs are recorded at the first start: to change them,
    /// remove the coordinator and rejoin it with an empty `data_dir`. A cluster's only coordinator just
    /// needs a restart.
    #[serde(default)]
    pub internal_advertise: Option<String>,
    /// Allow listening on non-loopback addresses without TLS, and serving the API there without API
    /// keys.
    #[serde(default)]
    pub insecure: bool,
    /// Further host names, without scheme or port, by which clients and browsers may reach a
    /// cluster that has no API keys, such as a load balancer's. IP addresses, `localhost` and the host
    /// of `advertise` need no entry.
    #[serde(default)]
    pub allowed_hosts: Vec<String>,
    /// Write every API request to the audit log, including successful reads and writes of entries.
    #[serde(default)]
    pub audit_all_requests: bool,
    /// Reload certificates, keys and secrets within seconds after one of their files changes, without
    /// waiting for SIGHUP.
    #[serde(default)]
    pub watch_credentials: bool,
    /// Time that the coordinator keeps serving after a shutdown signal while `/readyz` reports not
    /// ready, in milliseconds. Make it long enough for the load balancer to notice, or connections
    /// will close during requests. Use 0 without a load balancer.
    #[serde(default)]
    pub shutdown_delay_ms: u64,
    /// Time that in-flight requests get to finish after `shutdown_delay_ms`, in milliseconds.
    #[serde(default = "default_drain_ms")]
    pub drain_ms: u64,
}

/// The `[cluster]` section.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterSettings {
    /// Directory for the coordinator's identity, Raft log and snapshots.
    pub data_dir: PathBuf,
    /// Create a new cluster if `data_dir` contains none. Without `join`, set this on exactly one
    /// coordinator. With `join`, only the first coordinator in that list creates a cluster, and only after
    /// all the others have reported an empty `data_dir`.
    #[serde(default)]
    pub bootstrap: bool,
    /// Internal URLs of coordinators through which to join the cluster. Required without `bootstrap`. With
    /// `bootstrap`, it must list all coordinators, in the same order on each.
    #[serde(default)]
    pub join: Vec<String>,
    /// Number of shards in a new cluster: 1 to 9,999. `atoll shard resize` adds more later.
    #[serde(default = "default_shards")]
    pub shards: u32,
    /// Number of groups that a new cluster waits for before it places its shards.
    #[serde(default = "default_initial_groups")]
    pub initial_groups: u32,
    /// Number of workers per group in a new cluster: 1 to 5. A group of 3 survives the loss of one
    /// worker. `atoll group set-replicas` changes the number later.
    #[serde(default = "default_replicas")]
    pub replicas: u32,
    /// Restore the new cluster from the agents' archive, to a time with an offset, a restore point's
    /// name or ID, or `latest`. Ignored unless this coordinator bootstraps and has no cluster yet.
    /// `shards` and `initial_groups` then come from the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_to: Option<String>,
    /// ID of the cluster to restore, or a prefix of it. Needed only if several clusters in the archive
    /// cover `restore_to`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_from: Option<String>,
    /// File that contains the secret shared by coordinators and agents. If it has several lines,
    /// the first is sent and all are accepted, which allows rotation.
    pub secret_file: PathBuf,
    /// File with the private key of the cluster's CA, as `atoll init` creates it. If set, the coordinator
    /// gives this key and the cluster's other secrets to each host that has a token from `atoll token`.
    /// Requires `[server.tls]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_key_file: Option<PathBuf>,
    /// File with the cluster's first admin API key, which is added at startup if the cluster has no keys.
    /// The format is `atoll_ID_SECRET`, with 12 lowercase hexadecimal digits and at least 32 random
    /// characters. If this is set, the API requires a key even with `server.insecure`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_key_file: Option<PathBuf>,
}

/// The `[postgres]` section.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PostgresClientSettings {
    /// File that contains the password of the `atoll_rw` role.
    pub password_file: PathBuf,
    /// TLS mode of connections to PostgreSQL: `off` or `verify-full`.
    #[serde(default)]
    pub tls: PostgresTlsMode,
    /// CA certificates for verifying the PostgreSQL servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// Maximum number of connections to each worker. 0 means twice the worker's CPU cores plus 1.
    /// The value is capped at (`max_connections` - 20) divided by the number of coordinators,
    /// counted as at least 2.
    #[serde(default)]
    pub pool_size: usize,
}

/// The `[limits]` section.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RequestLimits {
    /// Maximum size of a request body after decompression, in bytes.
    pub body_bytes: usize,
    /// Maximum total memory of requests, in bytes: their parsed bodies, the rows that they fetch,
    /// and their unsent responses. One API key may use half of it. Further requests get status 429,
    /// and a request that exceeds its key's share on its own gets 413 or 422. The budget is at least
    /// twice `body_bytes`.
    pub memory_bytes: usize,
    /// Default request deadline, in milliseconds.
    pub deadline_ms: u64,
    /// Maximum deadline that a request may set, in milliseconds. Streams have no deadline, but each
    /// SQL statement is limited to 300 s in an import or an export.
    pub deadline_ms_max: u64,
    /// Maximum number of concurrent requests, which API keys share. Further requests get status
    /// 429. Administrators have a reserve on top.
    pub concurrency: usize,
    /// Maximum number of concurrent imports, exports, backups and restores, which API keys share.
    /// Further ones get status 429. Administrators have a reserve on top.
    pub streams: usize,
    /// Maximum number of open connections to the public API, capped at half of the process's limit
    /// on open files. A further connection displaces one of the API key that has the most,
    /// preferably the one that has been idle longest. Unauthenticated connections count as one key.
    pub connections: usize,
    /// Rate limit of each non-admin API key that has none of its own, in requests per second on
    /// this coordinator. 0 means unlimited.
    pub key_requests_per_second: u32,
    /// Number of requests that an idle key may send at once under `key_requests_per_second`. 0
    /// means the same number as that rate.
    pub key_burst: u32,
    /// Maximum time that a client may be idle while it sends request headers, sends an import or
    /// reads an export, in milliseconds.
    pub idle_ms: u64,
}

/// The `[failover]` section.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FailoverSettings {
    /// Interval between restore nonces, in seconds. The nonces detect a data directory that was
    /// restored from a snapshot or backup, which then no longer counts as in sync. Detection
    /// requires the restored state to be older than the last two nonces. Each nonce costs one
    /// catalog change per group.
    pub nonce_interval_seconds: u64,
    /// Time after which an unresponsive primary is replaced, in milliseconds: 3,000 to 60,000. Raft
    /// elections, the primary's lease and all other failure thresholds scale with it. A pause of less
    /// than a third of it is tolerated. Raise it for slow machines or networks, to the same value on
    /// every coordinator.
    pub timeout_ms: u64,
}

impl FailoverSettings {
    pub fn timing(&self) -> FailoverTiming {
        FailoverTiming { timeout_ms: self.timeout_ms }
    }
}

/// The `[moves]` section.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct MoveDriverSettings {
    /// Delay before a failed step of a move is retried, in milliseconds. A move fails after 60
    /// consecutive failures, or after 5 minutes of them.
    pub retry_delay_ms: u64,
}

/// The `[search]` section.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SearchSettings {
    /// Fraction of live searches that are repeated as exact searches to estimate recall: 0 to 1. At
    /// most one search per second is repeated. 0 disables the estimate.
    pub recheck_share: f64,
}

impl RequestLimits {
    /// Returns the rate limit of non-admin keys that have none of their own.
    pub fn default_rate_limit(&self) -> Option<RateLimit> {
        let requests_per_second = NonZeroU32::new(self.key_requests_per_second)?;
        Some(RateLimit { requests_per_second, burst: NonZeroU32::new(self.key_burst) })
    }
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            body_bytes: limits::MAX_BODY_BYTES,
            memory_bytes: 384 * 1024 * 1024,
            deadline_ms: limits::DEFAULT_DEADLINE_MS,
            deadline_ms_max: limits::MAX_DEADLINE_MS,
            concurrency: 512,
            streams: 16,
            connections: 16_384,
            key_requests_per_second: 0,
            key_burst: 0,
            idle_ms: limits::DEFAULT_IDLE_TIMEOUT_MS,
        }
    }
}

impl Default for FailoverSettings {
    fn default() -> Self {
        Self { nonce_interval_seconds: 60, timeout_ms: FailoverTiming::DEFAULT.timeout_ms }
    }
}

impl Default for MoveDriverSettings {
    fn default() -> Self {
        Self { retry_delay_ms: 500 }
    }
}

impl Default for SearchSettings {
    fn default() -> Self {
        Self { recheck_share: 0.001 }
    }
}

fn default_drain_ms() -> u64 {
    10_000
}

fn default_shards() -> u32 {
    12
}

fn default_initial_groups() -> u32 {
    1
}

fn default_replicas() -> u32 {
    1
}

impl Config {
    /// Reads `file`, applies the environment's overrides and validates the result.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed, a key is unknown, or a value is invalid.
    pub fn load(file: &Path) -> Result<Self, ConfigError> {
        let toml = ::config::File::from(file).format(::config::FileFormat::Toml);
        let overrides = ::config::Environment::with_prefix("ATOLL")
            .prefix_separator("__")
            .separator("__")
            .try_parsing(true)
            .list_separator(",")
            .with_list_parse_key("server.allowed_hosts")
            .with_list_parse_key("cluster.join");
        let source = ::config::Config::builder().add_source(toml).add_source(overrides).build()?;

        let config: Self = source.try_deserialize()?;
        config.validate()?;
        Ok(config)
    }

    /// Returns the URL at which clients reach this coordinator.
    pub fn http_url(&self) -> String {
        let HttpServerSettings { advertise, tls, listen, .. } = &self.server;
        advertise.clone().unwrap_or_else(|| format!("{}://{listen}", scheme(tls.is_some())))
    }

    /// Returns the URL at which other coordinators and agents reach this coordinator.
    pub fn internal_url(&self) -> String {
        let HttpServerSettings { internal_advertise, internal_listen, .. } = &self.server;
        internal_advertise.clone().unwrap_or_else(|| format!("{}://{internal_listen}", scheme(self.tls.is_some())))
    }

    /// Returns whether this is the one coordinator that may create the cluster.
    pub(crate) fn may_bootstrap(&self) -> bool {
        self.cluster.bootstrap && self.cluster.join.first().is_none_or(|first| *first == self.internal_url())
    }

    /// Returns whether the API must be protected by API keys: a first key is configured, or the API
    /// listens on a non-loopback address and `server.insecure` does not declare the network trusted.
    pub fn requires_api_keys(&self) -> bool {
        self.cluster.first_key_file.is_some() || (!self.server.listen.ip().is_loopback() && !self.server.insecure)
    }

    pub(crate) fn deployment_settings(&self) -> DeploymentSettings {
        DeploymentSettings {
            is_insecure: !self.server.listen.ip().is_loopback() && !self.requires_api_keys(),
            replicas: Some(self.cluster.replicas).filter(|replicas| *replicas != default_replicas()),
            shards: Some(self.cluster.shards).filter(|shards| *shards != default_shards()),
            embedder_models: self
                .embedders
                .iter()
                .map(|(name, section)| (name.clone(), section.model.clone()))
                .collect(),
        }
    }

    /// Returns the host of [`Self::internal_url`].
    pub fn internal_host(&self) -> String {
        let url = self.internal_url().parse::<http::Uri>().ok();
        url.and_then(|url| url.host().map(str::to_owned)).unwrap_or_default()
    }

    /// Reads the secret that coordinators and agents share.
    ///
    /// # Errors
    /// Fails if the file is unreadable or empty.
    pub fn cluster_secret(&self) -> Result<SecretString, ConfigError> {
        read_secret("cluster.secret_file", &self.cluster.secret_file)
    }

    /// Reads the password of the `atoll_rw` role.
    ///
    /// # Errors
    /// Fails if the file is unreadable or empty.
    pub fn postgres_password(&self) -> Result<SecretString, ConfigError> {
        read_secret("postgres.password_file", &self.postgres.password_file)
    }

    /// Reads the cluster's first API key, if one is configured.
    ///
    /// # Errors
    /// Fails if the file is unreadable or empty.
    pub fn first_key(&self) -> Result<Option<SecretString>, ConfigError> {
        self.cluster.first_key_file.as_deref().map(|file| read_secret("cluster.first_key_file", file)).transpose()
    }

    /// Reads the shared cache's password, if one is configured.
    ///
    /// # Errors
    /// Fails if the file is unreadable or empty.
    pub fn shared_cache_password(&self) -> Result<Option<SecretString>, ConfigError> {
        let file = self.cache.shared.as_ref().and_then(|shared| shared.password_file.as_deref());
        file.map(|file| read_secret("cache.shared.password_file", file)).transpose()
    }

    /// Returns the statement timeout, which equals the maximum request deadline.
    pub fn statement_timeout(&self) -> Duration {
        Duration::from_millis(self.limits.deadline_ms_max)
    }
}

fn scheme(use_tls: bool) -> &'static str {
    if use_tls { "https" } else { "http" }
}

fn read_secret(key: &'static str, path: &Path) -> Result<SecretString, ConfigError> {
    let read_error = |source| ConfigError::SecretFile { key, path: path.to_owned(), source };

    let metadata = std::fs::metadata(path).map_err(read_error)?;
    let mode = metadata.permissions().mode() & 0o777;
    if atoll_common::fs::is_secret_exposed(&metadata) {
        tracing::warn!(
            key,
            path = %path.display(),
            mode = format!("{mode:o}"),
            "secret file is accessible to other users; set its mode to 0600"
        );
    }

    let text = std::fs::read_to_string(path).map_err(read_error)?;
    let text = text.trim();
    if text.is_empty() {
        return Err(ConfigError::InvalidValue { key, detail: format!("the file {} is empty", path.display()) });
    }

    Ok(text.into())
}

#[cfg(test)]
mod tests;
