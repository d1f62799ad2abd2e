//! Installs a managed server's TLS files. The server may run as another user, so it gets its own
//! copies next to the data directory.

use crate::server::account::ServerAccount;
use crate::server::install::environment::clean_environment;
use crate::server::install::find::PostgresInstall;
use crate::server::layout::ServerLayout;
use crate::server::process::Postmaster;
use atoll_common::fs::write_atomically;
use atoll_common::{TlsError, TlsIdentity, TrustRoots, verify_server_certificate};
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// File names of the copies.
pub(super) const CERTIFICATE_FILE: &str = "server.crt";
pub(super) const KEY_FILE: &str = "server.key";
const CA_FILE: &str = "ca.crt";

/// The certificate that the server presents, and the CAs that it trusts when it connects to another
/// server.
#[derive(Debug)]
pub struct ServerTls {
    pub layout: ServerLayout,
    /// The user that runs the server, if it is not the agent's user.
    pub account: Option<ServerAccount>,
    /// The host name or address that the certificate must be valid for.
    pub host: String,
    /// `postgres.ca_file`.
    pub ca_file: PathBuf,
    /// `postgres.cert_file`.
    pub cert_file: PathBuf,
    /// `postgres.key_file`.
    pub key_file: PathBuf,
}

/// TLS could not be set up for the server.
#[derive(Debug, thiserror::Error)]
pub enum ServerTlsError {
    /// A certificate, key or CA file is unreadable or invalid.
    #[error(transparent)]
    Files(#[from] TlsError),
    /// The certificate fails verification against the configured CAs and host.
    #[error("postgres.cert_file: {} would be rejected by clients: {reason}", path.display())]
    InvalidCertificate { path: PathBuf, reason: String },
    #[error("failed to write {} for the server", path.display())]
    Copy { path: PathBuf, source: io::Error },
    #[error("failed to run {}", path.display())]
    Run { path: PathBuf, source: io::Error },
    #[error(
        "the PostgreSQL in {} was built without TLS support; set postgres.bin to one with TLS (see \
         docs/how-to/install.md), or remove postgres.tls",
        bin.display()
    )]
    Unsupported { bin: PathBuf },
}

impl ServerTls {
    /// Verifies the certificate as a client would, then copies the certificate, key and CA files
    /// for the server.
    ///
    /// # Errors
    ///
    /// Fails if a file is invalid, if verification fails, or if a copy cannot be written.
    pub fn install_files(&self) -> Result<(), ServerTlsError> {
        let Self { layout, account, host, ca_file, cert_file, key_file } = self;
        let roots = TrustRoots::File(ca_file.clone()).read("postgres.ca_file")?;
        let identity = TlsIdentity::read("postgres", cert_file, key_file)?;
        verify_server_certificate(&identity, &roots, host)
            .map_err(|reason| ServerTlsError::InvalidCertificate { path: cert_file.clone(), reason })?;

        let directory = layout.tls_dir();
        std::fs::create_dir_all(&directory).map_err(copy_error(&directory))?;
        std::fs::set_permissions(&directory, Permissions::from_mode(0o700)).map_err(copy_error(&directory))?;
        let set_owner = |path: &Path| account.as_ref().map_or(Ok(()), |account| account.chown(path));
        set_owner(&directory).map_err(copy_error(&directory))?;

        for (from, to) in [(ca_file, CA_FILE), (cert_file, CERTIFICATE_FILE), (key_file, KEY_FILE)] {
            let to = directory.join(to);
            let bytes = std::fs::read(from).map_err(copy_error(&to))?;
            write_atomically(&to, &bytes, 0o600).map_err(copy_error(&to))?;
            set_owner(&to).map_err(copy_error(&to))?;
        }

        Ok(())
    }

    /// Installs the files again and signals a running server, which uses them for new connections.
    pub fn reload(&self) -> Result<(), ServerTlsError> {
        self.install_files()?;
        if let Some((postmaster, _)) = Postmaster::find_running(&self.layout) {
            postmaster.reload();
        }
        Ok(())
    }

    /// Returns the expiry time of the installed certificate, as a duration since the Unix epoch.
    /// `None` if it is unreadable.
    pub fn expires_at(&self) -> Option<Duration> {
        atoll_common::certificate_file_expiry(&self.layout.tls_dir().join(CERTIFICATE_FILE))
    }

    /// Returns the path of the server's copy of the CA certificates, for its outgoing connections.
    pub fn ca_copy_path(&self) -> PathBuf {
        self.layout.tls_dir().join(CA_FILE)
    }

    /// Checks that PostgreSQL was built with TLS support. The data directory must exist.
    pub fn check_tls_support(&self, install: &PostgresInstall) -> Result<(), ServerTlsError> {
        let binary = install.bin.join("postgres");
        let mut command = Command::new(&binary);
        // PostgreSQL allows root to run it only if `-C` is the first argument.
        command.args(["-C", "ssl_library", "-D"]).arg(self.layout.data_dir()).stdin(Stdio::null());
        clean_environment(&mut command);

        let output = command.output().map_err(|source| ServerTlsError::Run { path: binary, source })?;
        if output.status.success() && !output.stdout.trim_ascii().is_empty() {
            return Ok(());
        }
        Err(ServerTlsError::Unsupported { bin: install.bin.clone() })
    }
}

fn copy_error(path: &Path) -> impl FnOnce(io::Error) -> ServerTlsError {
    let path = path.to_owned();
    move |source| ServerTlsError::Copy { path, source }
}
