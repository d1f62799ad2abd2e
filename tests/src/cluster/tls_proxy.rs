//! A TLS-terminating proxy for a PostgreSQL server that has no TLS.
//!
//! The proxy accepts the client's `SSLRequest`, performs the handshake, and forwards the traffic
//! unencrypted. It disconnects clients that do not request TLS.

use crate::support::certificates::CertificateFiles;
use atoll_common::{TlsIdentity, server_config};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

/// PostgreSQL's `SSLRequest` message: the length 8, then a magic number in place of the protocol
/// version.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// A proxy for one server. It accepts connections until it is dropped.
#[derive(Debug)]
pub struct PostgresTlsProxy {
    accept_task: JoinHandle<()>,
    encrypted: Arc<AtomicU64>,
    rejected: Arc<AtomicU64>,
}

impl Drop for PostgresTlsProxy {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

impl PostgresTlsProxy {
    /// Listens on `listen`, presents `certificate`, and forwards connections to `upstream`.
    pub async fn start(listen: SocketAddr, upstream: SocketAddr, certificate: &CertificateFiles) -> Self {
        let listener = TcpListener::bind(listen).await.unwrap_or_else(|error| panic!("{listen}: {error}"));
        let identity =
            TlsIdentity::read("proxy", &certificate.cert, &certificate.key).expect("the test's certificate is valid");
        let acceptor = TlsAcceptor::from(Arc::new(server_config(&identity, None)));
        let (encrypted, rejected) = (Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
        let accept_task = tokio::spawn({
            let (encrypted, rejected) = (Arc::clone(&encrypted), Arc::clone(&rejected));
            async move {
                while let Ok((stream, _)) = listener.accept().await {
                    let acceptor = acceptor.clone();
                    let (encrypted, rejected) = (Arc::clone(&encrypted), Arc::clone(&rejected));
                    tokio::spawn(async move {
                        match proxy_connection(stream, upstream, &acceptor, &encrypted).await {
                            Ok(()) => {}
                            Err(_) => drop(rejected.fetch_add(1, Ordering::Relaxed)),
                        }
                    });
                }
            }
        });
        Self { accept_task, encrypted, rejected }
    }

    /// Returns the number of connections that completed the TLS handshake.
    pub fn encrypted(&self) -> u64 {
        self.encrypted.load(Ordering::Relaxed)
    }

    /// Returns the number of connections that failed, usually because the client did not request
    /// TLS or rejected the certificate.
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }
}

async fn proxy_connection(
    mut stream: TcpStream,
    upstream: SocketAddr,
    acceptor: &TlsAcceptor,
    encrypted: &AtomicU64,
) -> io::Result<()> {
    let mut request = [0_u8; 8];
    stream.read_exact(&mut request).await?;
    if request != SSL_REQUEST {
        return Err(io::Error::other("the client did not request TLS"));
    }
    stream.write_all(b"S").await?;
    let mut stream = acceptor.accept(stream).await?;
    encrypted.fetch_add(1, Ordering::Relaxed);
    let mut server = TcpStream::connect(upstream).await?;
    // An error after this point concerns the client and the server, so it does not count as a
    // rejection.
    drop(copy_bidirectional(&mut stream, &mut server).await);
    Ok(())
}
