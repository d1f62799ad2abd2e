//! `atoll key`: creates, lists and removes API keys, and recovers admin access with the cluster
//! secret.

use crate::commands::confirm::Confirmation;
use crate::commands::connection::ConnectionArgs;
use crate::commands::internal_listener::InternalListenerArgs;
use crate::commands::one_of;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_table, or_dash, print_stderr};
use atoll_client::{Client, Response};
use atoll_proto::api::api_key::{
    CreateKeyRequest, CreateKeyResponse, KeyAccess, KeyId, KeyInfo, KeyList, MAX_KEY_LIFETIME_SECONDS,
    RECOVER_KEY_PATH, RateLimit, RecoverKeyRequest,
};
use atoll_proto::api::key_scope::{KeyNamespaces, NamespacePattern};
use std::io::Write;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

const ACCESS_LEVELS: &[&str] = &["read", "write", "admin"];
const NO_KEYS_NOTICE: &str =
    "no keys exist: only coordinators on loopback or with `server.insecure` accept requests, without authentication";

const AFTER_HELP: &str = "\
Examples:
  atoll key create operator --access admin                       Create the first key
  export ATOLL_KEY=atoll_…                                       Use it (or pass --key-file)
  atoll key create search-service --access read                  Create a read-only key
  atoll key create importer --access write --expires-in 30d      Create a key that expires
  atoll key create team-a --access write --namespace 'team-a:*'  Limit a key to a namespace prefix
  atoll key create trial --access read --rate-limit 50           Allow 50 requests per second
  atoll key list
  atoll key remove 3f0a91c2d47b

Creating the first key enables authentication: from then on, every API request needs a key. Health
checks and metrics remain public. A key is shown only once, when it is created, because the cluster
stores only its hash.

Without `server.insecure`, a coordinator that listens on a non-loopback address always requires a
key. To create the first key on such a coordinator, use `atoll key recover`.

To rotate a key, create a new one, switch the clients to it, then remove the old one. If all admin
keys are lost, run `atoll key recover --secret-file FILE` on a coordinator's host.";

/// Subcommands of `atoll key`.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = AFTER_HELP)]
pub(crate) enum KeyCommand {
    /// Create an API key and print it. The key cannot be shown again.
    ///
    /// The first key enables authentication. It must have --access admin, and neither --namespace
    /// nor --expires-in. If the coordinator listens on a non-loopback address without
    /// `server.insecure`, create the first key with `atoll key recover` instead.
    Create {
        /// Label that identifies the key's owner or purpose.
        name: String,
        /// Access level: `read` (search, get and export entries), `write` (also write, import and
        /// delete entries) or `admin` (everything, including status, backups and collection
        /// changes).
        #[arg(long, value_parser = one_of::<KeyAccess>(ACCESS_LEVELS))]
        access: KeyAccess,
        /// Limit the key to a namespace, or to a prefix such as `team-a:*`. Can be repeated.
        /// Defaults to all namespaces. Not allowed with --access admin.
        #[arg(short, long = "namespace", value_name = "NAMESPACE")]
        namespaces: Vec<NamespacePattern>,
        /// Lifetime of the key, such as 12h or 30d, up to 10 years. By default the key never
        /// expires.
        #[arg(long, value_name = "DURATION", value_parser = parse_lifetime_seconds)]
        expires_in: Option<u64>,
        /// Maximum requests per second, on each coordinator. Defaults to the coordinators'
        /// `limits.key_requests_per_second`. Not allowed with --access admin.
        #[arg(long, value_name = "REQUESTS", value_parser = parse_request_count)]
        rate_limit: Option<NonZeroU32>,
        /// Number of requests that the key may send at once after a pause. Defaults to the rate
        /// limit.
        #[arg(long, value_name = "REQUESTS", requires = "rate_limit", value_parser = parse_request_count)]
        burst: Option<NonZeroU32>,
        /// Write the key to a new file that only you can read, instead of printing it.
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Create an admin key with the cluster secret, as the first key or after losing all admin
    /// keys.
    ///
    /// The request goes to a coordinator's internal listener (--internal-url), not to --url.
    Recover {
        /// Label that identifies the key's owner or purpose.
        #[arg(default_value = "recovered")]
        name: String,
        #[command(flatten)]
        listener: InternalListenerArgs,
        /// Write the key to a new file that only you can read, instead of printing it.
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// List API keys, oldest first.
    List,
    /// Revoke an API key.
    ///
    /// While other keys exist, at least one admin key without an expiry must remain.
    Remove {
        /// ID of the key (see `atoll key list`). The ID is also the part of the key between the
        /// underscores.
        #[arg(value_parser = parse_key_id)]
        id: KeyId,
        /// Allow removing the last key, which disables authentication. A coordinator that listens
        /// on a non-loopback address without `server.insecure` rejects all API requests instead,
        /// until you run `atoll key recover`.
        #[arg(long)]
        open: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

impl KeyCommand {
    /// Runs the subcommand. `connection` configures the client for the internal listener.
    pub(crate) async fn run(
        self,
        client: &Client,
        connection: &ConnectionArgs,
        output: &CliOutput,
    ) -> Result<(), CommandError> {
        match self {
            Self::Create { name, access, namespaces, expires_in, rate_limit, burst, out } => {
                let namespaces = KeyNamespaces::try_from(namespaces)
                    .map_err(|error| CommandError::Usage(format!("--namespace: {error}")))?;
                let rate_limit = rate_limit.map(|requests_per_second| RateLimit { requests_per_second, burst });
                let body = CreateKeyRequest { name, access, namespaces, expires_in_seconds: expires_in, rate_limit };

                create_and_output_key(async { Ok(client.post("/v1/admin/keys", &body).await?) }, out, output).await
            }
            Self::Recover { name, listener, out } => {
                let client = listener.client(connection)?;
                let request = async {
                    let response = client.post(RECOVER_KEY_PATH, &RecoverKeyRequest { name }).await;
                    response.map_err(|error| listener.explain(error))
                };

                create_and_output_key(request, out, output).await
            }
            Self::List => {
                let response = client.get("/v1/admin/keys").await?;
                output.print_response(&response, |list: KeyList| keys_table(&list.keys))
            }
            Self::Remove { id, open, confirmation } => {
                confirmation.prompt_on_terminal(&format!("Permanently revoke key {id}?"))?;

                let open = if open { "?open=true" } else { "" };
                let response = client.delete(&format!("/v1/admin/keys/{id}{open}")).await?;

                output.print_response(&response, |remaining: KeyList| {
                    if remaining.keys.is_empty() {
                        format!("removed key {id}; {NO_KEYS_NOTICE}")
                    } else {
                        format!("removed key {id}")
                    }
                })
            }
        }
    }
}

/// Awaits `request`, which creates a key, then writes the key to the file `out`, or prints it if
/// `out` is `None`.
async fn create_and_output_key(
    request: impl Future<Output = Result<Response, CommandError>>,
    out: Option<PathBuf>,
    output: &CliOutput,
) -> Result<(), CommandError> {
    let Some(path) = out else {
        return output.print_response(&request.await?, |created: CreateKeyResponse| render_created_key(&created));
    };

    // Create the file first, so that a bad path fails before the key exists.
    let mut file = create_private_file(&path)?;
    let response = request.await.inspect_err(|_| {
        // The empty file would make a retry fail.
        let _ = std::fs::remove_file(&path);
    })?;
    let created: CreateKeyResponse = response.json()?;

    let written = writeln!(file, "{}", created.key).and_then(|()| file.sync_all());
    if let Err(error) = written {
        // Print the key as a fallback. This is the only copy, and losing the cluster's first key
        // would lock the user out.
        print_stderr(&created.key);
        return Err(write_error(&path, &error));
    }

    if output.json {
        // Omit the key itself, because the purpose of `--out` is to keep it out of the output.
        let info = serde_json::to_string(&created.info).expect("API types have only string keys, so they serialize");
        return output.print_line(info);
    }
    output.print_line(format_args!("wrote key {} to {}", created.info.id, path.display()))
}

fn create_private_file(path: &Path) -> Result<std::fs::File, CommandError> {
    use std::os::unix::fs::OpenOptionsExt;
    let opened = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    opened.map_err(|error| write_error(path, &error))
}

fn write_error(path: &Path, error: &std::io::Error) -> CommandError {
    CommandError::Failed(format!("{}: {error}", path.display()))
}

/// Parses a key ID. A full key is rejected, because it would end up in the request path and
/// therefore in logs.
fn parse_key_id(text: &str) -> Result<KeyId, String> {
    KeyId::parse(text)
        .ok_or_else(|| "expected a key ID: the 12 hexadecimal digits between the underscores of a key".to_owned())
}

fn parse_request_count(text: &str) -> Result<NonZeroU32, &'static str> {
    text.parse().ok().ok_or("expected a whole number from 1 to 4294967295")
}

/// Parses a key's lifetime, such as `30d` or `1h 30m`, into whole seconds.
pub(crate) fn parse_lifetime_seconds(text: &str) -> Result<u64, &'static str> {
    const EXPECTED: &str = "expected a number with a unit (s, m, h or d), such as 30d, of at most 10 years";

    let lifetime = humantime::parse_duration(text).map_err(|_| EXPECTED)?;
    let seconds = lifetime.as_secs();
    if lifetime.subsec_nanos() != 0 || !(1..=MAX_KEY_LIFETIME_SECONDS).contains(&seconds) {
        return Err(EXPECTED);
    }

    Ok(seconds)
}

fn render_created_key(created: &CreateKeyResponse) -> String {
    format!(
        "{}\n\ncreated key {} for {} (access {}, namespaces {}); store it safely, because it cannot be shown again",
        created.key, created.info.id, created.info.name, created.info.access, created.info.namespaces
    )
}

fn keys_table(keys: &[KeyInfo]) -> String {
    if keys.is_empty() {
        return NO_KEYS_NOTICE.to_owned();
    }

    let rows = keys.iter().map(|key| {
        let expires = or_dash(key.expires_at.as_deref());
        let expires = if key.expired { format!("{expires} (expired)") } else { expires };
        [
            key.id.to_string(),
            key.name.clone(),
            key.access.to_string(),
            key.namespaces.to_string(),
            or_dash(key.rate_limit),
            key.created_at.clone(),
            expires,
        ]
    });

    format_table(&["KEY", "NAME", "ACCESS", "NAMESPACES", "RATE LIMIT", "CREATED", "EXPIRES"], rows)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn lifetime_requires_a_unit_and_a_valid_range() {
        assert_eq!(
            ["90s", "5m", "12h", "30d"].map(|text| parse_lifetime_seconds(text).unwrap()),
            [90, 300, 43_200, 2_592_000]
        );
        for invalid in ["", "30", "d", "-1d", "0s", "4000d", "1\u{e9}", "99999999999999999999d"] {
            assert!(parse_lifetime_seconds(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn key_file_is_private_and_never_overwritten() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        drop(create_private_file(&path).unwrap());
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert!(create_private_file(&path).is_err());
    }
}
