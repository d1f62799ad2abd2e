//! The join token, and `atoll token`, which prints one.
//!
//! A token is `atolljoin_<coordinator>_<CA certificates>_<permit>`. The joining host trusts only those
//! certificates, so it reveals the permit to no other server.

use super::certificates::{PEM_BEGIN, PEM_END, split_pem};
use super::files::{self, COORDINATOR_CONFIG};
use crate::output::CliOutput;
use crate::output::error::CommandError;
use atoll_common::{ClusterSecret, join_permit};
use atoll_coordinator::config::Config;
use secrecy::ExposeSecret;
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub(super) const DEFAULT_LIFETIME: Duration = Duration::from_hours(2);
const MAX_LIFETIME: Duration = Duration::from_hours(7 * 24);

const PREFIX: &str = "atolljoin";
const PEM_LINE_LENGTH: usize = 64;

/// Arguments of `atoll token`.
#[derive(Debug, clap::Args)]
pub(crate) struct TokenArgs {
    /// Lifetime of the token, such as 15m, up to 7 days. Defaults to 2 hours.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    expires_in: Option<Duration>,
}

impl TokenArgs {
    pub(crate) fn run(self, output: &CliOutput) -> Result<(), CommandError> {
        let lifetime = self.expires_in.unwrap_or(DEFAULT_LIFETIME);
        if lifetime > MAX_LIFETIME {
            return Err(CommandError::Usage("--expires-in must be at most 7 days".to_owned()));
        }

        output.print_line(JoinToken::issue(lifetime)?)
    }
}

pub(super) struct JoinToken {
    /// The public listener of the coordinator that issued the token.
    pub(super) coordinator: SocketAddr,
    /// The cluster's CA certificates, each in Base64 without line breaks.
    certificates: Vec<String>,
    pub(super) permit: String,
}

impl JoinToken {
    /// Creates a token from this host's configuration, without contacting the cluster.
    pub(super) fn issue(lifetime: Duration) -> Result<Self, CommandError> {
        let not_set_up = || {
            CommandError::Failed("run this as root, on a host that `atoll init` or `atoll join` has set up".to_owned())
        };
        if !Path::new(COORDINATOR_CONFIG).exists() {
            return Err(not_set_up());
        }

        let config = Config::load(Path::new(COORDINATOR_CONFIG)).map_err(|error| CommandError::from_chain(&error))?;
        let tls = config.tls.as_ref().filter(|_| config.cluster.ca_key_file.is_some()).ok_or_else(not_set_up)?;
        let secret = config.cluster_secret().map_err(|error| CommandError::from_chain(&error))?;

        let expires_at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() + lifetime;
        Ok(Self {
            coordinator: config.server.listen,
            certificates: split_pem(&files::read(&tls.ca_file)?),
            permit: join_permit::issue(&ClusterSecret::new(secret.expose_secret()), expires_at.as_secs()),
        })
    }

    /// Parses a token. The error omits the text, because it is secret.
    pub(super) fn parse(text: &str) -> Result<Self, CommandError> {
        let malformed = || {
            let detail = "this is not a complete join token: copy the whole line that `atoll token` prints";
            CommandError::Usage(detail.to_owned())
        };

        let parts: Vec<&str> = text.trim().split('_').collect();
        let [PREFIX, coordinator, certificates, permit] = parts[..] else { return Err(malformed()) };

        Ok(Self {
            coordinator: coordinator.parse().map_err(|_| malformed())?,
            certificates: certificates.split(',').map(str::to_owned).collect(),
            permit: permit.to_owned(),
        })
    }

    /// Returns the CA certificates in PEM format.
    pub(super) fn ca_pem(&self) -> String {
        let to_pem = |certificate: &String| {
            let lines: Vec<_> = certificate.as_bytes().chunks(PEM_LINE_LENGTH).map(String::from_utf8_lossy).collect();
            format!("{PEM_BEGIN}\n{}\n{PEM_END}\n", lines.join("\n"))
        };
        self.certificates.iter().map(to_pem).collect()
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}_{}_{}_{}", self.coordinator, self.certificates.join(","), self.permit)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::commands::host::certificates::create_ca;

    #[test]
    fn token_round_trips_with_both_cas_of_a_rotation() {
        let pem = create_ca().unwrap().certificate + &create_ca().unwrap().certificate;
        let coordinator = "[2001:db8::1]:7700".parse().unwrap();
        let text = JoinToken { coordinator, certificates: split_pem(&pem), permit: "1-ab".to_owned() }.to_string();

        let parsed = JoinToken::parse(&format!("{text}\n")).unwrap();
        assert_eq!((parsed.coordinator, parsed.ca_pem(), parsed.permit), (coordinator, pem, "1-ab".to_owned()));
        for malformed in ["", "atoll_0000000000ab_secret", &text[..200], &text[1..]] {
            assert!(JoinToken::parse(malformed).is_err(), "{malformed}");
        }
    }
}
