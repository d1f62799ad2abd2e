//! Reloads certificates, keys and secrets, and exports the certificates' expiry times.

use crate::config::credentials::AgentCredentials;
use crate::config::secret::{Secret, SecretError};
use crate::server::bootstrap;
use crate::server::tls::ServerTls;
use crate::state::worker::WorkerContext;
use atoll_common::{Reloadable, log_reload};

/// Exports the expiry times of the certificates that the agent and the server present, and of the
/// CAs that they trust.
pub fn update_expiry_metrics(worker: &WorkerContext, server_tls: Option<&ServerTls>) {
    let AgentCredentials { peer_tls, postgres_tls, .. } = &worker.credentials;
    let peer_tls = peer_tls.as_ref().map(Reloadable::current);
    let expiries = [
        ("tls", peer_tls.as_ref().and_then(|peer_tls| peer_tls.expires_at)),
        ("tls.ca_file", peer_tls.as_ref().and_then(|peer_tls| peer_tls.ca_expires_at)),
        ("postgres", server_tls.and_then(ServerTls::expires_at)),
        ("postgres.ca_file", postgres_tls.ca_expires_at()),
    ];

    let gauge = &worker.metrics.certificate_expires_at;
    for (setting, expires_at) in expiries {
        match expires_at {
            Some(expires_at) => gauge.with_label_values(&[setting]).set(expires_at.as_secs() as i64),
            // Remove the previous certificate's value. The call fails harmlessly if there is none.
            None => drop(gauge.remove_label_values(&[setting])),
        }
    }
}

/// Reloads all certificates, keys and secrets, and applies them to the server. If an item fails to
/// load, the error is logged and the previous value stays in use.
pub async fn reload_all(worker: &WorkerContext, server_tls: Option<&ServerTls>) {
    let WorkerContext { config, credentials, .. } = worker;
    let options = worker.connect_options();

    if let Some(peer_tls) = &credentials.peer_tls {
        log_reload("tls", peer_tls.reload());
    }
    log_reload("postgres.ca_file", credentials.postgres_tls.reload());

    let secret = Secret::read(&config.cluster_secret_file);
    log_reload("cluster_secret_file", secret.map(|secret| credentials.cluster_secret.replace(secret.expose())));
    if let Some(password) = &options.password {
        // A managed server's superuser has a generated password that no setting refers to.
        let setting =
            if config.postgres.password_file.is_some() { "postgres.password_file" } else { "the superuser password" };
        log_reload(setting, password.reload());
    }

    if let Some(server_tls) = server_tls {
        log_reload("postgres.cert_file", server_tls.reload());
    }
    update_expiry_metrics(worker, server_tls);

    match Secret::read(&config.postgres_password_file) {
        // A standby's roles get the new password through replication. Its own file is used only
        // when it connects to the primary or is promoted.
        Ok(_) if worker.is_passive() => log_reload("postgres_password_file", Ok::<_, SecretError>(())),
        // If the server is down, the health check sets the password when it reconnects.
        Ok(password) => log_reload("postgres_password_file", bootstrap::prepare_database(&options, &password).await),
        Err(error) => log_reload("postgres_password_file", Err(error)),
    }
}
