//! Validates the configuration's values and their combinations.

use super::{Config, ConfigError, scheme};
use atoll_common::PostgresTlsMode;
use atoll_core::restore::RestoreTarget;
use atoll_proto::internal::replication::FailoverTiming;
use atoll_proto::types::limits;
use std::net::IpAddr;

/// One day. Bounds how long a cached result can miss writes made through other coordinators.
const MAX_CACHE_TTL_SECONDS: u64 = 86_400;

impl Config {
    /// Returns an error for the first invalid setting.
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        self.validate_server()?;
        self.validate_postgres()?;
        self.validate_cluster()?;
        if self.limits.deadline_ms > self.limits.deadline_ms_max {
            return invalid("limits.deadline_ms", "must be at most limits.deadline_ms_max");
        }

        self.validate_cache()?;
        for (name, embedder) in &self.embedders {
            embedder.validate(name)?;
        }
        self.tracing.validate()?;

        if !(0.0..=1.0).contains(&self.search.recheck_share) {
            return invalid("search.recheck_share", "must be 0 to 1");
        }
        if !FailoverTiming::VALID_TIMEOUTS_MS.contains(&self.failover.timeout_ms) {
            return invalid("failover.timeout_ms", "must be 3000 to 60000");
        }

        self.validate_positive_settings()
    }

    fn validate_server(&self) -> Result<(), ConfigError> {
        let Self { server, tls, .. } = self;

        for (key, listen, has_tls, section) in [
            ("server.listen", server.listen, server.tls.is_some(), "server.tls"),
            ("server.internal_listen", server.internal_listen, tls.is_some(), "tls"),
        ] {
            if !listen.ip().is_loopback() && !has_tls && !server.insecure {
                let detail = format!(
                    "a non-loopback address without TLS is unprotected; configure [{section}], or set \
                     server.insecure = true if the network is trusted"
                );
                return invalid(key, &detail);
            }
        }

        let public = scheme(server.tls.is_some());
        let internal = scheme(tls.is_some());
        for (key, url, scheme, section) in [
            ("server.advertise", self.http_url(), public, "server.tls"),
            ("server.internal_advertise", self.internal_url(), internal, "tls"),
        ] {
            if let Err(detail) = validate_base_url(&url, scheme, section) {
                return invalid(key, &detail);
            }
        }

        if server.allowed_hosts.iter().any(|host| host.is_empty() || host.contains([':', '/', '*'])) {
            return invalid("server.allowed_hosts", "expected host names without a scheme, port or wildcard");
        }

        Ok(())
    }

    fn validate_postgres(&self) -> Result<(), ConfigError> {
        match (self.postgres.tls, &self.postgres.ca_file) {
            (PostgresTlsMode::VerifyFull, None) => {
                invalid("postgres.ca_file", "is required for postgres.tls = \"verify-full\"")
            }
            (PostgresTlsMode::Off, Some(_)) => invalid("postgres.ca_file", "requires postgres.tls = \"verify-full\""),
            (PostgresTlsMode::VerifyFull, Some(_)) | (PostgresTlsMode::Off, None) => Ok(()),
        }
    }

    fn validate_cluster(&self) -> Result<(), ConfigError> {
        let cluster = &self.cluster;
        let internal = scheme(self.tls.is_some());

        if !cluster.bootstrap && cluster.join.is_empty() {
            return invalid("cluster.join", "list the coordinators to join, or set cluster.bootstrap = true");
        }
        if cluster.bootstrap && !cluster.join.is_empty() && !cluster.join.contains(&self.internal_url()) {
            let detail =
                format!("must list this coordinator as {:?}, because cluster.bootstrap is set", self.internal_url());
            return invalid("cluster.join", &detail);
        }
        if let Some(detail) = cluster.join.iter().find_map(|url| validate_base_url(url, internal, "tls").err()) {
            return invalid("cluster.join", &detail);
        }
        if let Some(Err(error)) = cluster.restore_to.as_deref().map(RestoreTarget::parse) {
            return invalid("cluster.restore_to", &error.to_string());
        }

        if cluster.ca_key_file.is_some() && self.server.tls.is_none() {
            return invalid("cluster.ca_key_file", "requires [server.tls], because joining hosts receive the key");
        }

        if !(1..=limits::MAX_SHARDS).contains(&cluster.shards) {
            return invalid("cluster.shards", "must be 1 to 9999");
        }
        if cluster.initial_groups == 0 || cluster.initial_groups > cluster.shards {
            return invalid("cluster.initial_groups", "must be at least 1 and at most cluster.shards");
        }
        if !(1..=limits::MAX_REPLICAS).contains(&cluster.replicas) {
            return invalid("cluster.replicas", "must be 1 to 5");
        }

        Ok(())
    }

    fn validate_cache(&self) -> Result<(), ConfigError> {
        if self.cache.ttl_seconds > MAX_CACHE_TTL_SECONDS {
            return invalid("cache.ttl_seconds", "must be at most 86400 (one day)");
        }

        let Some(shared) = &self.cache.shared else { return Ok(()) };
        if let Err((key, detail)) = shared.validate() {
            return invalid(key, detail);
        }
        if self.cache.max_bytes == 0 {
            return invalid("cache.max_bytes", "0 disables all caching: set a positive size, or remove [cache.shared]");
        }

        Ok(())
    }

    fn validate_positive_settings(&self) -> Result<(), ConfigError> {
        let Self { limits, cache, failover, moves, .. } = self;
        let positive_settings = [
            ("limits.body_bytes", limits.body_bytes),
            ("limits.memory_bytes", limits.memory_bytes),
            ("limits.deadline_ms", limits.deadline_ms as usize),
            ("limits.concurrency", limits.concurrency),
            ("limits.streams", limits.streams),
            ("limits.connections", limits.connections),
            ("limits.idle_ms", limits.idle_ms as usize),
            ("cache.ttl_seconds", cache.ttl_seconds as usize),
            ("failover.nonce_interval_seconds", failover.nonce_interval_seconds as usize),
            ("moves.retry_delay_ms", moves.retry_delay_ms as usize),
        ];

        for (key, value) in positive_settings {
            if value == 0 {
                return invalid(key, "must be at least 1");
            }
            // The upper bound prevents a panic from creating a semaphore with too many permits.
            if value as u64 > 1 << 48 {
                return invalid(key, "is too large (the maximum is 2^48)");
            }
        }

        Ok(())
    }
}

fn invalid(key: &'static str, detail: &str) -> Result<(), ConfigError> {
    Err(ConfigError::InvalidValue { key, detail: detail.to_owned() })
}

/// Checks that other machines can use a base URL: it needs the expected `scheme`, a host that is
/// not a wildcard, and a port other than 0. The error explains the fix. `section` is the TLS
/// section that determines the scheme.
fn validate_base_url(text: &str, scheme: &str, section: &str) -> Result<(), String> {
    let Ok(url) = text.parse::<http::Uri>() else {
        return Err(format!("{text:?} is not a valid URL; expected the form {scheme}://10.0.0.1:7750"));
    };

    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_wildcard = host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    if host.is_empty() || is_wildcard || url.port_u16() == Some(0) {
        return Err(format!("other machines cannot connect to {text:?}; use a URL such as {scheme}://10.0.0.1:7750"));
    }

    match (url.scheme_str(), scheme) {
        (Some(actual), expected) if actual == expected => Ok(()),
        (_, "https") => Err(format!("[{section}] enables TLS: use https:// in {text:?}")),
        (_, _) => Err(format!("use http:// in {text:?}, or configure [{section}]")),
    }
}
