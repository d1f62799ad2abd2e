//! What a coordinator shows and whom it trusts: certificates, keys and secrets, read at its start and anew at each SIGHUP.

use crate::config::{Config, ConfigError};
use crate::shared_cache;
use crate::workers::{Workers, WorkersSettings};
use atoll_trust::{ClusterSecret, Kept, Pair, PeerTls, PostgresTls, ServerConfig, server, tell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// What clients are shown.
#[derive(Debug)]
pub(crate) struct PublicTls {
    /// For the public listener.
    pub(crate) server: Arc<ServerConfig>,
    /// When it ends: see [`Pair::ends_at`].
    ends_at: Option<Duration>,
}

/// All of it. A clone is the same: what is read anew all have.
#[derive(Clone)]
pub(crate) struct Credentials {
    config: Config,
    /// The secret of the cluster.
    pub(crate) cluster: ClusterSecret,
    /// What is shown to clients, if anything.
    pub(crate) public: Option<Kept<PublicTls>>,
    /// What coordinators and agents show each other, if anything.
    pub(crate) peers: Option<Kept<PeerTls>>,
    /// How PostgreSQL is connected to.
    postgres: PostgresTls,
    /// How the cache that coordinators share is, if there is one. Its authorities are read once.
    pub(crate) shared_cache: Option<shared_cache::Server>,
}

impl Credentials {
    /// Reads all that the configuration names.
    pub(crate) fn read(config: &Config) -> Result<Self, ConfigError> {
        let public = config.server.tls.clone().map(|files| {
            let has_one = AtomicBool::new(false);
            Kept::new(move || {
                // At the start any will do: the catalog needs this coordinator, whatever its clients think of it.
                let pair = match has_one.swap(true, Ordering::Relaxed) {
                    true => Pair::read_unexpired("server.tls", &files)?,
                    false => Pair::read("server.tls", &files.cert_file, &files.key_file)?,
                };
                Ok(PublicTls { server: Arc::new(server(&pair, None)), ends_at: pair.ends_at() })
            })
        });
        let peers = config.tls.clone().map(|files| PeerTls::keep(files, config.internal_host()));
        let postgres = PostgresTls::of(config.postgres.tls, config.postgres.ca_file.as_deref())?;
        // Each connection reads it anew; what is wrong with the file is told now.
        config.shared_cache_password()?;
        Ok(Self {
            config: config.clone(),
            cluster: ClusterSecret::new(config.cluster_secret()?),
            public: public.transpose()?,
            peers: peers.transpose()?,
            postgres,
            shared_cache: config.cache.shared.as_ref().map(shared_cache::Server::of).transpose()?,
        })
    }

    /// How workers are connected to.
    pub(crate) fn workers_settings(&self) -> Result<WorkersSettings, ConfigError> {
        let config = &self.config;
        Ok(WorkersSettings {
            password: config.postgres_password()?,
            tls: self.postgres.clone(),
            pool_size: config.postgres.pool_size,
            queue: config.postgres.queue,
            statement_timeout: config.statement_timeout(),
        })
    }

    /// When the certificates end that are shown now, and those of the authorities that are trusted, by the setting that names them: see
    /// [`Pair::ends_at`].
    pub(crate) fn ends(&self) -> [(&'static str, Option<Duration>); 4] {
        let public = self.public.as_ref().and_then(|public| public.now().ends_at);
        let peers = self.peers.as_ref().map(Kept::now);
        [
            ("server.tls", public),
            ("tls", peers.as_ref().and_then(|peers| peers.ends_at)),
            ("tls.ca_file", peers.as_ref().and_then(|peers| peers.authorities_end_at)),
            ("postgres.ca_file", self.postgres.authorities_end_at()),
        ]
    }

    /// Reads everything anew. What is broken stays as it was, and the log says what is wrong with it.
    pub(crate) fn renew(&self, workers: &Workers) {
        let Self { config, cluster, public, peers, postgres, shared_cache: _ } = self;
        if let Some(public) = public {
            tell("server.tls", public.renew());
        }
        if let Some(peers) = peers {
            tell("tls", peers.renew());
        }
        tell("postgres.ca_file", postgres.renew());
        tell("cluster.secret_file", config.cluster_secret().map(|text| cluster.replace(&text)));
        tell("postgres.password_file", config.postgres_password().map(|password| workers.change_password(&password)));
    }
}
