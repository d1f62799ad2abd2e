//! The global connection options, and the API client that they configure.

use crate::output::error::CommandError;
use atoll_client::{Client, ClientBuilder, Method, RequestBuilder};
use atoll_proto::types::limits;
use http::HeaderValue;
use secrecy::SecretString;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The environment variable with the API key. A flag would show the key in the process list.
const API_KEY_VARIABLE: &str = "ATOLL_KEY";

/// The default deadline of a request that may wait for an embedder, which can be slow to start.
const EMBEDDING_TIMEOUT: Duration = Duration::from_secs(30);

/// Global options for the coordinator connection and the output format.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Connection and output")]
pub(crate) struct ConnectionArgs {
    /// URL of any coordinator's client API. Can also be set with ATOLL_URL.
    #[arg(long, global = true, value_name = "URL", default_value_t = default_url())]
    pub(crate) url: String,
    /// File that contains the API key, if the cluster requires one. Without this option, the key is
    /// read from ATOLL_KEY.
    #[arg(long, global = true, env = "ATOLL_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// CA certificates (PEM) to trust for HTTPS, instead of the system's.
    #[arg(long, global = true, env = "ATOLL_CA_FILE", value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Print the API's JSON response instead of a table.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Deadline for each request, in milliseconds (1 to 60000). By default the coordinator chooses
    /// one for the operation. The data streams of import, export, backup and restore have no
    /// deadline, but are aborted if the client stalls for the coordinator's `limits.idle_ms`.
    #[arg(
        long,
        global = true,
        value_name = "MS",
        value_parser = clap::value_parser!(u64).range(1..=limits::MAX_DEADLINE_MS)
    )]
    timeout_ms: Option<u64>,
}

impl ConnectionArgs {
    /// Creates the client for `--url`.
    pub(crate) fn client(&self) -> Result<Client, CommandError> {
        Ok(self.builder_for(&self.url, self.api_key()?).build()?)
    }

    /// Applies `--ca-file` and `--timeout-ms` to a client for any URL and bearer token.
    pub(crate) fn builder_for(&self, url: &str, token: Option<SecretString>) -> ClientBuilder {
        let mut builder = client_builder(url, token);

        if let Some(ca_file) = &self.ca_file {
            builder = builder.ca_file(ca_file);
        }
        if let Some(timeout_ms) = self.timeout_ms {
            builder = builder.timeout(Duration::from_millis(timeout_ms));
        }

        builder
    }

    /// Returns the API key from `--key-file`, or else from the environment.
    pub(crate) fn api_key(&self) -> Result<Option<SecretString>, CommandError> {
        read_api_key(self.key_file.as_deref())
    }
}

/// Starts a client that identifies itself as this binary, with an optional bearer token.
pub(crate) fn client_builder(url: &str, token: Option<SecretString>) -> ClientBuilder {
    let user_agent = HeaderValue::from_static(concat!("atoll/", env!("CARGO_PKG_VERSION")));
    let builder = Client::builder(url).user_agent(user_agent);
    match token {
        Some(token) => builder.api_key(token),
        None => builder,
    }
}

/// Starts a request. If the coordinator may have to embed text for it, the request gets a longer
/// deadline, unless `--timeout-ms` is set.
pub(crate) fn request(client: &Client, method: Method, path: &str, may_embed: bool) -> RequestBuilder {
    let request = client.request(method, path);
    if may_embed && client.timeout().is_none() { request.timeout(EMBEDDING_TIMEOUT) } else { request }
}

fn read_api_key(file: Option<&Path>) -> Result<Option<SecretString>, CommandError> {
    let key = match file {
        Some(path) => read_trimmed(path, "the API key")?,
        None => std::env::var(API_KEY_VARIABLE).unwrap_or_default().trim().to_owned(),
    };
    Ok((!key.is_empty()).then(|| key.into()))
}

/// Reads a credential file without surrounding whitespace. `description` names it in the error.
pub(super) fn read_trimmed(path: &Path, description: &str) -> Result<String, CommandError> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(error) => Err(CommandError::Usage(format!("{}: failed to read {description}: {error}", path.display()))),
    }
}

/// Returns the default of `--url`: `ATOLL_URL`, or else the local coordinator.
///
/// This avoids clap's `env` attribute. clap treats a value from the environment as given
/// explicitly, so usage errors would list `--url` as if it were required.
fn default_url() -> String {
    std::env::var("ATOLL_URL").unwrap_or_else(|_| "http://127.0.0.1:7700".to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use secrecy::ExposeSecret;

    #[test]
    fn key_file_is_trimmed_and_must_exist() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        std::fs::write(&path, " atoll_x \n").unwrap();
        assert_eq!(read_api_key(Some(&path)).unwrap().unwrap().expose_secret(), "atoll_x");
        assert!(read_api_key(Some(&directory.path().join("other"))).is_err());
    }
}
