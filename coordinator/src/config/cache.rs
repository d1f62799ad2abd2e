//! The configuration sections `cache` and `cache.shared`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

const DEFAULT_REDIS_PORT: u16 = 6379;
/// The maximum of `cache.shared.timeout_ms`. A longer wait would cost more than the search that a
/// hit saves.
const MAX_TIMEOUT_MS: u64 = 250;

/// The `[cache]` section.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct CacheSettings {
    /// Maximum size of the search result cache, in bytes. 0 disables the cache.
    pub max_bytes: u64,
    /// Maximum age of a cached result in seconds, counted from the start of its search: 1 to 86,400
    /// (a day). A search may miss writes made through another coordinator for this long, unless it
    /// carries the writer's session token.
    pub ttl_seconds: u64,
    /// A cache that coordinators share. Without it, each coordinator uses only its own cache.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shared: Option<SharedCacheSettings>,
}

impl Default for CacheSettings {
    fn default() -> Self {
        Self { max_bytes: 64 * 1024 * 1024, ttl_seconds: 10, shared: None }
    }
}

/// The `[cache.shared]` section: a Redis or Valkey server through which coordinators share search
/// results.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SharedCacheSettings {
    /// URL of a Redis or Valkey server through which coordinators share search results:
    /// `redis://[user@]host[:port][/database]`, or `rediss://` for TLS.
    pub url: String,
    /// File that contains the server's password. It is read again for each connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_file: Option<PathBuf>,
    /// CA certificates for verifying the server, read at startup. Defaults to the system's trust
    /// store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// Maximum time that a search waits for the server, in milliseconds: 1 to 250. After a timeout,
    /// searches skip the shared cache until it responds again.
    #[serde(default = "default_timeout_ms")]
    pub timeout_ms: u64,
}

fn default_timeout_ms() -> u64 {
    50
}

/// A parsed `redis://` or `rediss://` URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RedisAddress {
    pub(crate) use_tls: bool,
    pub(crate) user: Option<String>,
    pub(crate) host: String,
    pub(crate) host_and_port: String,
    pub(crate) database: u16,
}

impl SharedCacheSettings {
    /// Validates the section.
    ///
    /// # Errors
    /// Returns the invalid key and a message that explains how to fix it.
    pub fn validate(&self) -> Result<(), (&'static str, &'static str)> {
        let address = RedisAddress::parse(&self.url).map_err(|detail| ("cache.shared.url", detail))?;

        if self.ca_file.is_some() && !address.use_tls {
            return Err(("cache.shared.ca_file", "requires rediss:// in cache.shared.url"));
        }
        if address.user.is_some() && self.password_file.is_none() {
            return Err(("cache.shared.password_file", "is required because cache.shared.url names a user"));
        }
        if !(1..=MAX_TIMEOUT_MS).contains(&self.timeout_ms) {
            return Err(("cache.shared.timeout_ms", "must be 1 to 250"));
        }

        Ok(())
    }
}

impl RedisAddress {
    /// Parses a URL. Errors never quote it, because it may contain a password.
    pub(crate) fn parse(url: &str) -> Result<Self, &'static str> {
        let syntax_hint = "expected redis://[user@]host[:port][/database], or rediss:// for TLS";
        let url: http::Uri = url.parse().map_err(|_| syntax_hint)?;
        let (Some(scheme @ ("redis" | "rediss")), Some(authority), None) =
            (url.scheme_str(), url.authority(), url.query())
        else {
            return Err(syntax_hint);
        };

        let (user, host_port) = match authority.as_str().rsplit_once('@') {
            Some((user, host_port)) => (Some(user), host_port),
            None => (None, authority.as_str()),
        };
        if user.is_some_and(|user| user.contains(':')) {
            return Err("must not contain a password: use cache.shared.password_file instead");
        }

        let host = authority.host();
        let port = if host_port == host { Some(DEFAULT_REDIS_PORT) } else { authority.port_u16() };
        let port = port.filter(|_| !host.is_empty()).ok_or(syntax_hint)?;
        let database = match url.path().trim_start_matches('/') {
            "" => 0,
            number => number.parse().map_err(|_| syntax_hint)?,
        };

        Ok(Self {
            use_tls: scheme == "rediss",
            user: user.map(str::to_owned),
            host: host.to_owned(),
            host_and_port: format!("{host}:{port}"),
            database,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn url_yields_address_user_and_database() {
        let parse = |url| {
            let RedisAddress { use_tls, user, host_and_port, database, .. } = RedisAddress::parse(url).unwrap();
            format!("{use_tls} {user:?} {host_and_port} {database}")
        };
        assert_eq!(parse("redis://cache"), "false None cache:6379 0");
        assert_eq!(parse("rediss://atoll@[::1]:7000/3"), "true Some(\"atoll\") [::1]:7000 3");
        for invalid in [
            "",
            "cache:6379",
            "http://cache",
            "redis://:1",
            "redis://cache:99999",
            "redis://cache/x",
            "redis://cache?db=1",
        ] {
            assert!(RedisAddress::parse(invalid).is_err(), "{invalid}");
        }
        assert!(RedisAddress::parse("redis://:word@cache").unwrap_err().contains("password_file"));
    }

    #[test]
    fn invalid_setting_is_reported_by_key() {
        let rejected_key =
            |text: &str| toml::from_str::<SharedCacheSettings>(text).unwrap().validate().err().map(|(key, _)| key);
        assert_eq!(rejected_key("url = 'redis://cache'\nca_file = 'ca'"), Some("cache.shared.ca_file"));
        assert_eq!(rejected_key("url = 'redis://atoll@cache'"), Some("cache.shared.password_file"));
        assert_eq!(rejected_key("url = 'redis://cache'\ntimeout_ms = 0"), Some("cache.shared.timeout_ms"));
        assert_eq!(rejected_key("url = 'rediss://cache'\nca_file = 'ca'"), None);
    }
}
