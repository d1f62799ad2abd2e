//! Protects a cluster without API keys from web pages that its users visit. The `Origin` check
//! stops cross-site request forgery, and the `Host` check stops DNS rebinding.
//!
//! The `Host` check applies to all clients, because a browser cannot be recognized: a rebinding
//! page's GET has neither `Origin` nor `Sec-Fetch-Site`, and a script can replace `User-Agent`.

use atoll_proto::api::problem::{Problem, ProblemCode};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Uri, header};
use std::net::IpAddr;

/// Probes and scrapers may use any host name. These routes change nothing and never need a key.
const MONITORING_ROUTES: [&str; 3] = ["/healthz", "/readyz", "/metrics"];
/// Reserved top-level domains that an attacker cannot control. `.local` is not one of them, because
/// any machine on the local network can answer for such a name by multicast DNS.
const RESERVED_SUFFIXES: [&str; 2] = [".localhost", ".internal"];
/// The domain of Kubernetes services.
const SERVICE_SUFFIX: &str = ".svc.cluster.local";

/// The host names and origins that a cluster without API keys accepts.
#[derive(Debug)]
pub struct OriginPolicy {
    /// Trusted in `Host` only, because another port of this host may serve foreign pages.
    advertised_host: Option<String>,
    /// Trusted in `Host` and in `Origin`.
    allowed_hosts: Vec<String>,
    /// Whether `Host` may be a container's or a service's name. The local network can answer for
    /// those too, by LLMNR or multicast DNS, so a listener on loopback does not trust them.
    trusts_service_names: bool,
}

impl OriginPolicy {
    /// Creates the policy from the coordinator's listen address, its public URL and
    /// `server.allowed_hosts`.
    pub fn new(listen: IpAddr, advertised_url: &str, allowed_hosts: &[String]) -> Self {
        let allowed_hosts = allowed_hosts.iter().map(|host| host.to_ascii_lowercase()).collect();
        Self { advertised_host: url_host(advertised_url), allowed_hosts, trusts_service_names: !listen.is_loopback() }
    }

    /// Returns the rejection of a request that a foreign web page may have sent, or `None` if the
    /// request is acceptable. `route` is the matched route template.
    pub(super) fn rejection(&self, route: &str, headers: &HeaderMap) -> Option<Problem> {
        if MONITORING_ROUTES.contains(&route) {
            return None;
        }

        let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
        let host = text(header::HOST.as_str());

        // Browsers always send `Host`.
        if let Some(host) = host.filter(|host| !self.is_trusted_host(host)) {
            return Some(untrusted("Host", host));
        }

        let origin = text(header::ORIGIN.as_str())?;
        // A reverse proxy may rewrite `Host`. Scripts cannot set `Sec-Fetch-Site`, but browsers
        // send that header only over HTTPS and to localhost.
        let is_trusted = origin.split_once("://").is_some_and(|(_, authority)| Some(authority) == host)
            || text("sec-fetch-site") == Some("same-origin")
            || url_host(origin).is_some_and(|name| self.allowed_hosts.contains(&name));
        if is_trusted { None } else { Some(untrusted("Origin", origin)) }
    }

    fn is_trusted_host(&self, host: &str) -> bool {
        let Ok(authority) = host.parse::<Authority>() else { return false };
        let name = authority.host().to_ascii_lowercase();
        let is_service_name = !name.contains('.') || name.ends_with(SERVICE_SUFFIX);

        name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || name == "localhost"
            || (is_service_name && self.trusts_service_names)
            || RESERVED_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
            || self.advertised_host.as_ref() == Some(&name)
            || self.allowed_hosts.contains(&name)
    }
}

fn url_host(url: &str) -> Option<String> {
    url.parse::<Uri>().ok()?.host().map(str::to_ascii_lowercase)
}

fn untrusted(header_name: &str, value: &str) -> Problem {
    let detail = format!(
        "the cluster has no API keys, so it rejects the {header_name} {value:?}, which could belong to a \
         foreign web page; add the host name to server.allowed_hosts, or create a key with: atoll key create"
    );
    Problem::new(ProblemCode::UntrustedOrigin, detail)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn accepts(route: &str, headers: &[(&'static str, &str)]) -> bool {
        accepts_on("0.0.0.0", route, headers)
    }

    fn accepts_on(listen: &str, route: &str, headers: &[(&'static str, &str)]) -> bool {
        let policy = OriginPolicy::new(
            listen.parse().unwrap(),
            "http://node.example.com:7700",
            &["Proxy.example.com".to_owned()],
        );
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(*name, value.parse().unwrap());
        }
        policy.rejection(route, &map).is_none()
    }

    #[test]
    fn host_that_an_attacker_could_register_is_rejected() {
        let addresses = ["127.0.0.1:7700", "[::1]:7700", "[::ffff:10.0.0.1]"];
        let reserved = ["localhost", "coordinator-1:7700", "host.docker.internal", "atoll.db.svc.cluster.local"];
        for host in addresses.into_iter().chain(reserved).chain(["NODE.example.com:80", "proxy.example.com"]) {
            assert!(accepts("/v1/collections", &[("host", host)]), "{host}");
        }
        for host in ["evil.com:7700", "evil.com.", "127.0.0.1.evil.com", "a.local.evil.com", "a.node.example.com", ""] {
            assert!(!accepts("/v1/collections", &[("host", host)]), "{host}");
        }
        let rebound = [("host", "evil.com"), ("origin", "http://evil.com"), ("sec-fetch-site", "same-origin")];
        assert!(!accepts("/mcp", &rebound));
    }

    #[test]
    fn host_that_the_local_network_could_answer_for_is_rejected() {
        let accepts_host = |listen: &str, host: &str| accepts_on(listen, "/v1/collections", &[("host", host)]);
        for host in ["evil.local", "EVIL.LOCAL:7700", "evil.local.", "a.b.local"] {
            assert!(!accepts_host("0.0.0.0", host) && !accepts_host("127.0.0.1", host), "{host}");
        }
        for host in ["evil", "evil.svc.cluster.local"] {
            assert!(!accepts_host("127.0.0.1", host) && !accepts_host("::1", host), "{host}");
        }
        assert!(accepts_host("127.0.0.1", "localhost:7700"));
    }

    #[test]
    fn monitoring_and_requests_without_a_host_are_accepted() {
        assert!(accepts("/metrics", &[("host", "other.example.com")]));
        assert!(accepts("/v1/collections", &[]));
    }

    #[test]
    fn origin_that_differs_from_the_host_is_rejected() {
        let accepts_origin = |origin: &str| accepts("/mcp", &[("host", "localhost:7700"), ("origin", origin)]);
        assert!(accepts_origin("http://localhost:7700"));
        for origin in ["http://evil.com", "http://localhost:3000", "http://node.example.com:3000", "null", ""] {
            assert!(!accepts_origin(origin), "{origin}");
        }
    }

    #[test]
    fn console_behind_a_proxy_that_rewrites_the_host_is_accepted() {
        let host = ("host", "127.0.0.1:7700");
        assert!(accepts("/mcp", &[host, ("origin", "http://proxy.example.com:8080")]));
        let origin = ("origin", "https://other.example.com");
        assert!(accepts("/mcp", &[host, origin, ("sec-fetch-site", "same-origin")]));
        assert!(!accepts("/mcp", &[host, origin, ("sec-fetch-site", "same-site")]));
    }
}
