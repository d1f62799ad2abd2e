//! Section `cache.shared` of the configuration.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

const USUAL_PORT: u16 = 6379;
/// To wait for longer costs more than any search that it saves.
const TIMEOUT_MS_MAX: u64 = 250;

/// A server of Redis or Valkey in which coordinators leave answers for each other.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SharedCacheSettings {
    /// A server of Redis or Valkey in which coordinators leave answers for each other: `redis://[user@]host[:port][/database]`, or
    /// `rediss://` for TLS. Only for programs that were built with `--features redis`.
    pub url: String,
    /// File with its password; read anew for each connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_file: Option<PathBuf>,
    /// File of the authorities of its certificate, read at the start; without it those of the machine are trusted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// Longest that a search waits for it, in milliseconds, 1 to 250. After that it is left alone until it answers again.
    #[serde(default = "default_timeout_ms")]
    pub timeout_ms: u64,
}

fn default_timeout_ms() -> u64 {
    50
}

/// What a URL says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) is_encrypted: bool,
    pub(super) user: Option<String>,
    pub(super) host: String,
    pub(super) host_and_port: String,
    pub(super) database: u16,
}

impl SharedCacheSettings {
    /// Whether they make sense.
    ///
    /// # Errors
    /// The key that does not, and what to do.
    pub fn check(&self) -> Result<(), (&'static str, &'static str)> {
        let address = Address::parse(&self.url).map_err(|detail| ("cache.shared.url", detail))?;
        if self.ca_file.is_some() && !address.is_encrypted {
            return Err(("cache.shared.ca_file", "is of no use without rediss:// in cache.shared.url"));
        }
        if address.user.is_some() && self.password_file.is_none() {
            return Err(("cache.shared.password_file", "is needed for the user that cache.shared.url names"));
        }
        if !(1..=TIMEOUT_MS_MAX).contains(&self.timeout_ms) {
            return Err(("cache.shared.timeout_ms", "must be 1 to 250"));
        }
        match cfg!(feature = "redis") {
            true => Ok(()),
            false => Err((
                "cache.shared",
                "this program was built without it: build it with --features redis, or leave it out",
            )),
        }
    }
}

impl Address {
    /// What is wrong with a URL is told without it: there may be a password in it.
    pub(super) fn parse(url: &str) -> Result<Self, &'static str> {
        let unlike = "write redis://[user@]host[:port][/database], or rediss:// for TLS";
        let url: http::Uri = url.parse().map_err(|_| unlike)?;
        let (Some(scheme @ ("redis" | "rediss")), Some(authority), None) =
            (url.scheme_str(), url.authority(), url.query())
        else {
            return Err(unlike);
        };
        let (user, place) =
            authority.as_str().rsplit_once('@').map_or((None, authority.as_str()), |(user, place)| (Some(user), place));
        if user.is_some_and(|user| user.contains(':')) {
            return Err("has a password in it: put that in a file, and name it in cache.shared.password_file");
        }
        let host = authority.host();
        let port = if place == host { Some(USUAL_PORT) } else { authority.port_u16() };
        let port = port.filter(|_| !host.is_empty()).ok_or(unlike)?;
        let database = match url.path().trim_start_matches('/') {
            "" => 0,
            number => number.parse().map_err(|_| unlike)?,
        };
        Ok(Self {
            is_encrypted: scheme == "rediss",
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
    fn a_url_says_where_and_as_whom() {
        let read = |url| {
            let Address { is_encrypted, user, host_and_port, database, .. } = Address::parse(url).unwrap();
            format!("{is_encrypted} {user:?} {host_and_port} {database}")
        };
        assert_eq!(read("redis://cache"), "false None cache:6379 0");
        assert_eq!(read("rediss://atoll@[::1]:7000/3"), "true Some(\"atoll\") [::1]:7000 3");
        for wrong in [
            "",
            "cache:6379",
            "http://cache",
            "redis://:1",
            "redis://cache:99999",
            "redis://cache/x",
            "redis://cache?db=1",
        ] {
            assert!(Address::parse(wrong).is_err(), "{wrong}");
        }
        assert!(Address::parse("redis://:word@cache").unwrap_err().contains("password_file"));
    }

    #[test]
    fn what_makes_no_sense_is_refused_by_its_key() {
        let refused =
            |text: &str| toml::from_str::<SharedCacheSettings>(text).unwrap().check().err().map(|(key, _)| key);
        assert_eq!(refused("url = 'redis://cache'\nca_file = 'ca'"), Some("cache.shared.ca_file"));
        assert_eq!(refused("url = 'redis://atoll@cache'"), Some("cache.shared.password_file"));
        assert_eq!(refused("url = 'redis://cache'\ntimeout_ms = 0"), Some("cache.shared.timeout_ms"));
        assert_eq!(
            refused("url = 'rediss://cache'\nca_file = 'ca'"),
            cfg!(not(feature = "redis")).then_some("cache.shared")
        );
    }
}
