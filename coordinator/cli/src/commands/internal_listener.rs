//! The options of the recovery commands, which authenticate with the cluster secret at a
//! coordinator's internal listener.

use super::connection::{ConnectionArgs, read_trimmed};
use crate::output::error::CommandError;
use atoll_client::Client;
use atoll_proto::api::problem::ProblemCode;
use std::path::PathBuf;

/// The address of a coordinator's internal listener, and the credentials for it.
#[derive(Debug, clap::Args)]
pub(crate) struct InternalListenerArgs {
    /// File that contains the cluster secret (`secret_file` in the coordinator's
    /// configuration).
    #[arg(long, value_name = "FILE")]
    secret_file: PathBuf,
    /// URL of a coordinator's internal listener (`server.internal_listen`).
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7750")]
    internal_url: String,
    /// Client certificate (PEM), if the cluster uses mutual TLS. You can use the coordinator's
    /// own certificate.
    #[arg(long, value_name = "FILE", requires = "cert_key_file")]
    cert_file: Option<PathBuf>,
    /// Private key (PEM) of the client certificate.
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    cert_key_file: Option<PathBuf>,
}

impl InternalListenerArgs {
    /// Creates the client for the listener.
    pub(crate) fn client(&self, connection: &ConnectionArgs) -> Result<Client, CommandError> {
        // The file may list several secrets. The first is the active one.
        let secrets = read_trimmed(&self.secret_file, "the cluster secret")?;
        let secret = secrets.lines().next().unwrap_or_default().trim();

        let mut builder = connection.builder_for(&self.internal_url, Some(secret.into()));
        if let Some((cert_file, key_file)) = self.cert_file.clone().zip(self.cert_key_file.clone()) {
            builder = builder.client_certificate(cert_file, key_file);
        }
        Ok(builder.build()?)
    }

    /// Converts a failed request's error, and names the option to correct if one is wrong.
    pub(crate) fn explain(&self, error: atoll_client::Error) -> CommandError {
        if error.is(ProblemCode::Unauthenticated) {
            return CommandError::Failed(format!(
                "{} does not contain the cluster secret; set --secret-file to the file named by `secret_file` in \
                 the coordinator's configuration",
                self.secret_file.display()
            ));
        }

        if error.is(ProblemCode::RouteNotFound) {
            return CommandError::Usage(format!(
                "{} is not a coordinator's internal listener; set --internal-url to the address in \
                 `server.internal_listen`",
                self.internal_url
            ));
        }
        error.into()
    }
}
