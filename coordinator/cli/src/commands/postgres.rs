//! Connects to a user's PostgreSQL database by its URL.
//!
//! No message contains the URL, because it may hold a password.

use crate::output::error::CommandError;
use atoll_common::{PostgresTls, TrustRoots};
use atoll_proto::error_chain;
use std::env;
use std::time::Duration;
use tokio_postgres::config::SslMode;
use tokio_postgres::{Client, Config};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// A connection fails if the server's host has acknowledged nothing for this long.
const TCP_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether a URL scheme denotes PostgreSQL, with or without an SQLAlchemy driver name.
pub(super) fn is_postgres_scheme(scheme: &str) -> bool {
    matches!(scheme.split('+').next(), Some("postgres" | "postgresql"))
}

/// A parsed URL. The driver rejects `sslrootcert` and most values of `sslmode`, so they are apart.
struct Address {
    config: Config,
    ssl_mode: Option<String>,
    ssl_root_cert: Option<String>,
}

fn parse_address(address: &str) -> Result<Address, CommandError> {
    // The driver's error could quote a part of the password.
    let invalid = || {
        let message = "the PostgreSQL URL is invalid or has an unsupported parameter; percent-encode special \
            characters, or pass the password in PGPASSWORD";
        CommandError::Usage(message.to_owned())
    };

    if address.matches('@').count() > 1 {
        return Err(invalid());
    }

    let (base, query) = address.rsplit_once('?').filter(|(_, query)| !query.contains('@')).unwrap_or((address, ""));
    let mut ssl_mode = None;
    let mut ssl_root_cert = None;
    let mut others = Vec::new();
    for parameter in query.split('&') {
        match parameter.split_once('=') {
            Some(("sslmode", mode)) => ssl_mode = Some(mode.to_owned()),
            Some(("sslrootcert", file)) => ssl_root_cert = Some(file.replace("%2F", "/")),
            Some(_) | None => others.push(parameter),
        }
    }

    let url = format!("postgresql://{base}?{}", others.join("&"));
    let config = url.trim_end_matches('?').parse::<Config>().map_err(|_| invalid())?;
    Ok(Address { config, ssl_mode, ssl_root_cert })
}

/// Connects like libpq, except that TLS always verifies the server's certificate and host name.
///
/// `address` is the URL after `://`, and `description` names the database in the error.
pub(super) async fn connect(address: &str, description: &str) -> Result<Client, CommandError> {
    let Address { mut config, ssl_mode, ssl_root_cert } = parse_address(address)?;

    if config.get_user().is_none()
        && let Ok(user) = env::var("PGUSER")
    {
        config.user(user);
    }
    if config.get_password().is_none()
        && let Ok(password) = env::var("PGPASSWORD")
    {
        config.password(password);
    }
    if config.get_connect_timeout().is_none() {
        config.connect_timeout(CONNECT_TIMEOUT);
    }
    if config.get_tcp_user_timeout().is_none() {
        config.tcp_user_timeout(TCP_TIMEOUT).keepalives_idle(TCP_TIMEOUT / 2).keepalives_interval(TCP_TIMEOUT / 6);
    }

    let roots = match ssl_root_cert.or_else(|| env::var("PGSSLROOTCERT").ok()) {
        Some(file) if file != "system" => TrustRoots::File(file.into()),
        Some(_) | None => TrustRoots::System,
    };
    let modes: &[SslMode] = match ssl_mode.or_else(|| env::var("PGSSLMODE").ok()).as_deref() {
        Some("disable") => &[SslMode::Disable],
        None | Some("allow" | "prefer") => &[SslMode::Require, SslMode::Disable],
        Some("require" | "verify-ca" | "verify-full") => &[SslMode::Require],
        Some(_) => {
            return Err(CommandError::Usage("sslmode must be disable, prefer, require or verify-full".to_owned()));
        }
    };

    let mut failures = Vec::new();
    for mode in modes {
        let (label, tls) = if *mode == SslMode::Disable {
            ("without TLS", Ok(PostgresTls::off()))
        } else {
            ("with TLS", PostgresTls::with_roots(roots.clone(), "sslrootcert"))
        };
        let reason = match tls {
            Err(error) => error_chain(&error),
            Ok(tls) => match config.ssl_mode(*mode).connect(tls).await {
                Ok((client, connection)) => {
                    tokio::spawn(connection);
                    return Ok(client);
                }
                Err(error) => error_chain(&error),
            },
        };
        failures.push(format!("{label}: {reason}"));
    }

    Err(CommandError::Failed(format!(
        "failed to connect to {description} ({}); check the URL and PGPASSWORD, and pass a private CA as \
         sslrootcert=FILE",
        failures.join("; ")
    )))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn tls_parameters_are_separated_from_the_url() {
        let address = parse_address("u:p?w@h/db?sslmode=verify-full&application_name=a&sslrootcert=/ca.pem").unwrap();
        assert_eq!(address.ssl_mode.as_deref(), Some("verify-full"));
        assert_eq!(address.ssl_root_cert.as_deref(), Some("/ca.pem"));
        assert_eq!(address.config.get_password(), Some(&b"p?w"[..]));
        assert_eq!(address.config.get_application_name(), Some("a"));
    }

    #[test]
    fn invalid_url_is_not_quoted() {
        for address in ["u:a@secret@h/db", "h/db?password=a&secret=b"] {
            assert!(!parse_address(address).err().unwrap().to_string().contains("secret"));
        }
    }
}
