//! Loads the cluster secret and the TLS files that the configuration refers to.

use crate::config::AgentConfig;
use crate::config::secret::{Secret, SecretError};
use atoll_common::{ClusterSecret, PeerTls, PostgresTls, Reloadable, TlsError};
use std::path::PathBuf;

/// The agent's secrets and TLS configuration.
#[derive(Debug)]
pub struct AgentCredentials {
    /// Authenticates requests between agents and coordinators.
    pub cluster_secret: ClusterSecret,
    /// The mutual TLS configuration for connections with coordinators. `None` without `[tls]`.
    pub peer_tls: Option<Reloadable<PeerTls>>,
    /// The TLS configuration for connections to PostgreSQL.
    pub postgres_tls: PostgresTls,
}

/// An error from loading the agent's credentials.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error("failed to load the cluster secret")]
    Secret(#[from] SecretError),
    #[error("failed to set up TLS")]
    Tls(#[from] TlsError),
}

impl AgentCredentials {
    /// Reads the credentials from the files in `config`.
    ///
    /// # Errors
    ///
    /// Fails if a file is missing, unreadable or invalid.
    pub fn read(config: &AgentConfig) -> Result<Self, CredentialsError> {
        let peer_tls = config.tls.clone().map(|files| PeerTls::load(files, config.agent_host()));
        let postgres_tls = PostgresTls::from_settings(config.postgres.tls, config.postgres.ca_file.as_deref())?;
        let cluster_secret = ClusterSecret::new(Secret::read(&config.cluster_secret_file)?.expose());
        Ok(Self { cluster_secret, peer_tls: peer_tls.transpose()?, postgres_tls })
    }

    /// Returns the files whose change causes a reload. There are none without `watch_credentials`.
    pub fn watched_files(config: &AgentConfig) -> Vec<PathBuf> {
        if !config.watch_credentials {
            return Vec::new();
        }

        let postgres = &config.postgres;
        let mut files = vec![&config.cluster_secret_file, &config.postgres_password_file];
        files.extend(config.tls.iter().flat_map(|tls| [&tls.ca_file, &tls.cert_file, &tls.key_file]));
        for file in [&postgres.password_file, &postgres.ca_file, &postgres.cert_file, &postgres.key_file] {
            files.extend(file);
        }

        files.into_iter().cloned().collect()
    }
}
