//! The coordinator's certificates, keys and secrets. They are loaded at startup and reloaded on
//! SIGHUP, or when a watched file changes.

use super::{Config, ConfigError};
use atoll_common::{
    ClusterSecret, PeerTls, PostgresTls, Reloadable, ServerConfig, TlsIdentity, log_reload, server_config,
};
use secrecy::{ExposeSecret, SecretString};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// TLS state of the public listener.
#[derive(Debug)]
pub(crate) struct PublicTls {
    pub(crate) server: Arc<ServerConfig>,
    /// Expiry of the certificate chain, as time since the Unix epoch. `None` if it cannot be
    /// parsed.
    expires_at: Option<Duration>,
}

/// All credentials of a coordinator. Clones share them, so a reload affects every clone.
#[derive(Clone)]
pub(crate) struct Credentials {
    config: Config,
    /// Authenticates coordinators and agents to each other.
    pub(crate) cluster: ClusterSecret,
    /// TLS for clients. `None` without `[server.tls]`.
    pub(crate) public: Option<Reloadable<PublicTls>>,
    /// Mutual TLS between coordinators and agents. `None` without `[tls]`.
    pub(crate) peers: Option<Reloadable<PeerTls>>,
    /// TLS for connections to the workers' PostgreSQL servers.
    pub(crate) postgres: PostgresTls,
}

impl Credentials {
    /// Loads the certificates, keys and secrets that the configuration names.
    pub(crate) fn load(config: &Config) -> Result<Self, ConfigError> {
        let public = config.server.tls.clone().map(|files| {
            let is_reload = AtomicBool::new(false);
            Reloadable::new(move || {
                // Accept an expired certificate at startup: the Raft quorum needs this coordinator
                // even if clients reject it.
                let identity = if is_reload.swap(true, Ordering::Relaxed) {
                    TlsIdentity::read_unexpired("server.tls", &files)?
                } else {
                    TlsIdentity::read("server.tls", &files.cert_file, &files.key_file)?
                };
                Ok(PublicTls { server: Arc::new(server_config(&identity, None)), expires_at: identity.expires_at() })
            })
        });

        let peers = config.tls.clone().map(|files| PeerTls::load(files, config.internal_host()));
        let postgres = PostgresTls::from_settings(config.postgres.tls, config.postgres.ca_file.as_deref())?;

        // Report an unreadable file at startup. Each connection reads it again.
        config.shared_cache_password()?;
        let cluster = ClusterSecret::new(config.cluster_secret()?.expose_secret());

        Ok(Self { config: config.clone(), cluster, public: public.transpose()?, peers: peers.transpose()?, postgres })
    }

    /// Returns the files whose change causes a reload. There are none without `server.watch_credentials`.
    pub(crate) fn watched_files(config: &Config) -> Vec<PathBuf> {
        if !config.server.watch_credentials {
            return Vec::new();
        }

        let mut files = vec![&config.cluster.secret_file, &config.postgres.password_file];
        files.extend(&config.postgres.ca_file);
        files.extend(config.server.tls.iter().flat_map(|tls| [&tls.cert_file, &tls.key_file]));
        files.extend(config.tls.iter().flat_map(|tls| [&tls.ca_file, &tls.cert_file, &tls.key_file]));
        for embedder in config.embedders.values() {
            files.extend(embedder.api_key_file.iter().chain(&embedder.ca_file));
        }

        files.into_iter().cloned().collect()
    }

    /// Returns the expiry of each certificate and CA file in use, by setting name, as time since
    /// the Unix epoch. The expiry is `None` if the setting is unused or the date cannot be parsed.
    pub(crate) fn expiry_times(&self) -> [(&'static str, Option<Duration>); 4] {
        let public = self.public.as_ref().and_then(|public| public.current().expires_at);
        let peers = self.peers.as_ref().map(Reloadable::current);
        [
            ("server.tls", public),
            ("tls", peers.as_ref().and_then(|peers| peers.expires_at)),
            ("tls.ca_file", peers.as_ref().and_then(|peers| peers.ca_expires_at)),
            ("postgres.ca_file", self.postgres.ca_expires_at()),
        ]
    }

    /// Reloads all credentials. If one fails to load, the error is logged and its previous value
    /// stays in use.
    ///
    /// Passes the PostgreSQL password to `set_password` if its file is readable.
    pub(crate) fn reload(&self, set_password: impl FnOnce(SecretString)) {
        let Self { config, cluster, public, peers, postgres } = self;

        if let Some(public) = public {
            log_reload("server.tls", public.reload());
        }
        if let Some(peers) = peers {
            log_reload("tls", peers.reload());
        }
        log_reload("postgres.ca_file", postgres.reload());
        let replaced = config.cluster_secret().map(|text| cluster.replace(text.expose_secret()));
        log_reload("cluster.secret_file", replaced);
        log_reload("postgres.password_file", config.postgres_password().map(set_password));
    }
}
