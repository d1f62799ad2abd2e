//! The `host:port` address of a PostgreSQL server, as listed in `postgres.endpoints`.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// A server's address, written as `db1.example.com:5432` or `[::1]:5432`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Endpoint {
    /// A host name or IP address. An IPv6 address is stored without brackets.
    pub host: String,
    pub port: u16,
}

/// The error for text that is not a valid `host:port` pair.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid endpoint {0:?}: expected a host and port like db1.example.com:5432")]
pub struct ParseEndpointError(String);

impl FromStr for Endpoint {
    type Err = ParseEndpointError;

    fn from_str(text: &str) -> Result<Self, ParseEndpointError> {
        let invalid = || ParseEndpointError(text.to_owned());
        let (host, port) = text.rsplit_once(':').ok_or_else(invalid)?;
        let port = port.parse().ok().filter(|port| *port > 0).ok_or_else(invalid)?;

        let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let is_hostname = |host: &str| !host.is_empty() && !host.contains([':', '/', '@', '[', ']', ' ']);
        match bracketed {
            Some(address) if address.parse::<std::net::Ipv6Addr>().is_ok() => {
                Ok(Self { host: address.to_owned(), port })
            }
            None if is_hostname(host) => Ok(Self { host: host.to_owned(), port }),
            Some(_) | None => Err(invalid()),
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl TryFrom<String> for Endpoint {
    type Error = ParseEndpointError;

    fn try_from(text: String) -> Result<Self, ParseEndpointError> {
        text.parse()
    }
}

impl From<Endpoint> for String {
    fn from(endpoint: Endpoint) -> Self {
        endpoint.to_string()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn endpoint_round_trips_through_text() {
        for (text, host, port) in [
            ("db1.example.com:5432", "db1.example.com", 5432),
            ("10.0.0.7:1", "10.0.0.7", 1),
            ("[::1]:5433", "::1", 5433),
        ] {
            let endpoint: Endpoint = text.parse().unwrap();
            assert_eq!((endpoint.host.as_str(), endpoint.port), (host, port));
            assert_eq!(endpoint.to_string(), text);
        }
    }

    #[test]
    fn invalid_endpoint_is_rejected_with_example() {
        for text in ["", "db1", "db1:", "db1:0", "db1:65536", ":5432", "::1:5432", "[db1]:1", "/run/pg:1", "a@b:1"] {
            let message = text.parse::<Endpoint>().unwrap_err().to_string();
            assert!(message.contains("like db1.example.com:5432"), "{message}");
        }
    }
}
