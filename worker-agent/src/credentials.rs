//! What the agent shows and whom it trusts: certificates, keys and secrets, read at its start and anew at each SIGHUP.

use crate::config::Config;
use crate::pg::bootstrap;
use crate::pg::server_tls::ServerTls;
use crate::secret::{Secret, SecretError};
use crate::worker::Worker;
use atoll_trust::{ClusterSecret, Kept, PeerTls, PostgresTls, TlsError, tell};

/// All of it.
#[derive(Debug)]
pub struct Credentials {
    /// The secret of the cluster.
    pub cluster: ClusterSecret,
    /// What agent and coordinators show each other, if anything.
    pub peers: Option<Kept<PeerTls>>,
    /// How PostgreSQL is connected to.
    pub postgres: PostgresTls,
}

/// Why they can't be had.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// A secret cannot be read.
    #[error("a secret is missing")]
    Secret(#[from] SecretError),
    /// Certificates or keys.
    #[error("TLS cannot be set up")]
    Tls(#[from] TlsError),
}

impl Credentials {
    /// Reads all that the configuration names.
    pub fn read(config: &Config) -> Result<Self, CredentialsError> {
        let peers = config.tls.clone().map(|files| PeerTls::keep(files, config.agent_host()));
        let postgres = PostgresTls::of(config.postgres.tls, config.postgres.ca_file.as_deref())?;
        let cluster = ClusterSecret::new(Secret::read(&config.cluster_secret_file)?.expose());
        Ok(Self { cluster, peers: peers.transpose()?, postgres })
    }
}

/// Tells when the certificates end that agent and server show now, and those of the authorities that they trust.
pub fn measure(worker: &Worker) {
    let Credentials { peers, postgres, .. } = &worker.credentials;
    let peers = peers.as_ref().map(Kept::now);
    let told = &worker.metrics.certificate_ends_at;
    for (setting, ends_at) in [
        ("tls", peers.as_ref().and_then(|peers| peers.ends_at)),
        ("tls.ca_file", peers.as_ref().and_then(|peers| peers.authorities_end_at)),
        ("postgres", worker.server_tls.as_ref().and_then(ServerTls::ends_at)),
        ("postgres.ca_file", postgres.authorities_end_at()),
    ] {
        match ends_at {
            Some(ends_at) => told.with_label_values(&[setting]).set(ends_at.as_secs() as i64),
            // There may be one of the certificate before; without any it fails.
            None => drop(told.remove_label_values(&[setting])),
        }
    }
}

/// Reads everything anew, and has the server take it up. What is broken stays as it was, and the log says what is wrong with it.
pub async fn renew(worker: &Worker) {
    let Worker { config, credentials, server_tls, .. } = worker;
    let target = worker.target();
    if let Some(peers) = &credentials.peers {
        tell("tls", peers.renew());
    }
    tell("postgres.ca_file", credentials.postgres.renew());
    let secret = Secret::read(&config.cluster_secret_file);
    tell("cluster_secret_file", secret.map(|secret| credentials.cluster.replace(secret.expose())));
    if let Some(password) = &target.password {
        // A managed server's owner has one that no setting names.
        let what =
            if config.postgres.password_file.is_some() { "postgres.password_file" } else { "the owner's password" };
        tell(what, password.renew());
    }
    if let Some(server_tls) = server_tls {
        tell("postgres.cert_file", server_tls.renew());
    }
    measure(worker);
    match Secret::read(&config.postgres_password_file) {
        // A standby's roles get it with what its primary writes. Its own file counts when it connects to that one, or takes over.
        Ok(_) if worker.is_still() => tell("postgres_password_file", Ok::<_, SecretError>(())),
        // A server that is away gets it when it comes back.
        Ok(password) => tell("postgres_password_file", bootstrap::make_ready(&target, &password).await),
        Err(error) => tell("postgres_password_file", Err(error)),
    }
}
