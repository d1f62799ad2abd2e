//! The `[postgres]` section of the agent's configuration, and its validation.

use super::{ConfigError, Endpoint, reject};
use atoll_common::PostgresTlsMode;
use atoll_proto::internal::agent::PostgresAddress;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::path::PathBuf;

/// The `[postgres]` section.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PostgresSection {
    /// Absolute path of the data directory. Managed only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_dir: Option<PathBuf>,
    /// TCP port. Required unless `endpoints` is set.
    #[serde(default)]
    pub port: u16,
    /// Address to listen on (managed), or host to connect to (external).
    #[serde(default = "default_host")]
    pub host: String,
    /// Host that coordinators use to reach the server. Defaults to `host`. Required if `host` is a
    /// wildcard address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise_host: Option<String>,
    /// Servers of an externally managed replication cluster, each like `db1.example.com:5432`.
    /// Replaces `host` and `port`. The agent finds the primary and follows it across failovers, and
    /// coordinators connect to the same address. External only.
    #[schemars(with = "Vec<String>")]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<Endpoint>,
    /// Port of a PgBouncer in transaction mode, which coordinators then connect to. The agent and
    /// shard moves still connect to the server directly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pooler_port: Option<u16>,
    /// Host of the pooler. Defaults to the host advertised to coordinators, which with `endpoints` is
    /// the current primary's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pooler_host: Option<String>,
    /// The pooler's name for the worker's database. Defaults to `database`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pooler_database: Option<String>,
    /// Directory of the PostgreSQL binaries. If unset, the agent searches for an installation or
    /// downloads one. Managed only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bin: Option<PathBuf>,
    /// `shared_buffers` in MiB. 0 means a quarter of the server's share of memory, between 128 MiB
    /// and 8 GiB. Managed only.
    #[serde(default)]
    pub shared_buffers_mb: u32,
    /// Number of managed servers that share this machine's memory, including this one. Managed
    /// only.
    #[serde(default = "default_servers_on_machine")]
    pub servers_on_machine: u32,
    /// PostgreSQL's `fsync` setting. Disable it only in tests: such a server is rejected as a
    /// worker. Managed only.
    #[serde(default = "default_true")]
    pub fsync: bool,
    /// Name of the worker's database.
    #[serde(default = "default_database")]
    pub database: String,
    /// User to connect as. External only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// File with the password of `user`. External only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password_file: Option<PathBuf>,
    /// TLS mode for connections to the server, and to the source servers of shard moves: `off` or
    /// `verify-full`. With `verify-full`, a managed server rejects unencrypted connections.
    #[serde(default)]
    pub tls: PostgresTlsMode,
    /// File with the CA certificates that verify the servers' certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// File with the server's certificate, which must be valid for the host advertised to
    /// coordinators. Managed only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_file: Option<PathBuf>,
    /// File with the private key for `cert_file`. Managed only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
}

impl PostgresSection {
    /// Returns `endpoints` if it is set, or else `host` and `port` as a single endpoint.
    pub fn server_endpoints(&self) -> Vec<Endpoint> {
        if self.endpoints.is_empty() {
            vec![Endpoint { host: self.host.clone(), port: self.port }]
        } else {
            self.endpoints.clone()
        }
    }

    /// Returns the pooler's address, if there is a pooler. `server_host` is the server's advertised
    /// host.
    pub fn pooler_address(&self, server_host: &str) -> Option<PostgresAddress> {
        Some(PostgresAddress {
            port: self.pooler_port?,
            host: self.pooler_host.as_deref().unwrap_or(server_host).to_owned(),
            database: self.pooler_database.as_ref().unwrap_or(&self.database).clone(),
        })
    }

    /// Checks that a pooler has a port.
    pub(super) fn check_pooler(&self) -> Result<(), ConfigError> {
        match self.pooler_port {
            Some(0) => reject("postgres.pooler_port", "must be a fixed port, because coordinators store it"),
            None if self.pooler_host.is_some() || self.pooler_database.is_some() => {
                reject("postgres.pooler_port", "is required with postgres.pooler_host or postgres.pooler_database")
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that either `host` and `port` or `endpoints` is set, and that no endpoint is
    /// repeated.
    pub(super) fn check_endpoints(&self) -> Result<(), ConfigError> {
        if self.endpoints.is_empty() {
            if self.port == 0 {
                return reject("postgres.port", "must be a fixed port, because coordinators store it");
            }
            return Ok(());
        }

        let single_server_keys = [
            ("postgres.host", self.host != default_host()),
            ("postgres.port", self.port != 0),
            ("postgres.advertise_host", self.advertise_host.is_some()),
        ];
        for (key, is_set) in single_server_keys {
            if is_set {
                return reject(key, "conflicts with postgres.endpoints, which coordinators also use; remove it");
            }
        }

        let mut unique = HashSet::new();
        match self.endpoints.iter().find(|endpoint| !unique.insert(*endpoint)) {
            Some(duplicate) => reject("postgres.endpoints", &format!("{duplicate} is listed twice")),
            None => Ok(()),
        }
    }

    /// Checks that the certificate files match `postgres.tls`. Only a managed server needs a
    /// certificate and key.
    pub(super) fn check_tls(&self, managed: bool) -> Result<(), ConfigError> {
        let PostgresSection { tls, ca_file, cert_file, key_file, .. } = self;
        let files = [
            ("postgres.ca_file", ca_file.is_some(), false),
            ("postgres.cert_file", cert_file.is_some(), true),
            ("postgres.key_file", key_file.is_some(), true),
        ];

        for (key, is_set, is_server_file) in files {
            let is_needed = managed || !is_server_file;
            match tls {
                PostgresTlsMode::Off if is_set => {
                    return reject(key, "has no effect without postgres.tls = \"verify-full\"");
                }
                PostgresTlsMode::VerifyFull if is_set && !is_needed => {
                    return reject(key, "is only for managed servers; remove it");
                }
                PostgresTlsMode::VerifyFull if !is_set && is_needed => {
                    return reject(key, "is required for postgres.tls = \"verify-full\"");
                }
                PostgresTlsMode::VerifyFull | PostgresTlsMode::Off => {}
            }
        }

        Ok(())
    }
}

fn default_host() -> String {
    "127.0.0.1".to_owned()
}

fn default_true() -> bool {
    true
}

fn default_database() -> String {
    "atoll".to_owned()
}

fn default_servers_on_machine() -> u32 {
    1
}
