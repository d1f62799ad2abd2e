//! A listener that yields connections after their TLS handshake. Each handshake has its own task
//! and timeout, so a slow or idle client cannot block other clients.

use crate::tls::diagnosis::explain_tls_error;
use atoll_proto::api::problem::{Problem, ProblemCode};
use parking_lot::Mutex;
use rustls::ServerConfig;
use std::collections::VecDeque;
use std::error::Error;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// While this many handshakes are in progress, a new connection displaces the oldest one.
/// Closing the new one instead would let a few idle sockets keep all clients out.
const MAX_CONCURRENT_HANDSHAKES: usize = 512;
/// The capacity of the queue of established connections that the server has not accepted yet.
const MAX_READY_CONNECTIONS: usize = 64;
/// The delay after `accept` fails for lack of a resource, such as file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The minimum time between two warnings about rejected connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The record type of a TLS handshake, which is the first byte of every TLS connection.
const HANDSHAKE_RECORD: u8 = 0x16;
/// How much of a plaintext request is drained before its connection is closed.
const MAX_PLAINTEXT_BYTES: u64 = 64 * 1024;

/// The level at which a listener logs rejected connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogLevel {
    /// For internal ports, where rejections are unexpected. Logs at most one warning every 10 s,
    /// and the rest at debug level.
    Warn,
    /// For public ports, where rejections are routine.
    Debug,
}

/// Accepts TCP connections and performs their TLS handshakes in the background.
pub struct TlsListener {
    ready: mpsc::Receiver<(TlsStream<TcpStream>, SocketAddr)>,
    accept_task: JoinHandle<()>,
    address: SocketAddr,
}

impl Drop for TlsListener {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

impl TlsListener {
    /// Starts accepting connections. `current_config` is called for each connection, so that
    /// reloaded certificates take effect.
    ///
    /// # Errors
    ///
    /// Fails if the listener's local address is unavailable.
    pub fn new(
        listener: TcpListener,
        current_config: impl Fn() -> Arc<ServerConfig> + Send + Sync + 'static,
        handshake_timeout: Duration,
        log_level: LogLevel,
    ) -> io::Result<Self> {
        let address = listener.local_addr()?;
        let (sender, ready) = mpsc::channel(MAX_READY_CONNECTIONS);
        let rejection_log = Arc::new(RejectionLog { address, log_level, last_warning: Mutex::default() });

        let accept_task = tokio::spawn(async move {
            let mut handshakes: VecDeque<(JoinHandle<()>, SocketAddr)> = VecDeque::new();
            loop {
                let (stream, peer) = accept_with_retry(&listener).await;

                handshakes.retain(|(task, _)| !task.is_finished());
                if handshakes.len() >= MAX_CONCURRENT_HANDSHAKES
                    && let Some((oldest, oldest_peer)) = handshakes.pop_front()
                {
                    oldest.abort();
                    rejection_log.log(oldest_peer, "too many TLS handshakes are in progress");
                }

                let config = current_config();
                let sender = sender.clone();
                let rejection_log = Arc::clone(&rejection_log);
                let task = tokio::spawn(async move {
                    match tokio::time::timeout(handshake_timeout, handshake(stream, config)).await {
                        Ok(Ok(stream)) => {
                            // Sending fails only if the listener was dropped.
                            drop(sender.send((stream, peer)).await);
                        }
                        Ok(Err(HandshakeError::Closed)) => {}
                        Ok(Err(HandshakeError::Rejected(error))) => {
                            rejection_log.log(peer, &explain_tls_error(error).to_string())
                        }
                        Err(_) => rejection_log.log(peer, "the TLS handshake timed out"),
                    }
                });
                handshakes.push_back((task, peer));
            }
        });

        Ok(Self { ready, accept_task, address })
    }

    /// Waits for the next connection that has completed its handshake. Cancel safe.
    pub async fn accept(&mut self) -> (TlsStream<TcpStream>, SocketAddr) {
        match self.ready.recv().await {
            Some(accepted) => accepted,
            // The accept task ends only if it panics.
            None => std::future::pending().await,
        }
    }

    /// Returns the address that the listener is bound to.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

/// Waits for the next TCP connection, and retries after any error.
async fn accept_with_retry(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) if is_connection_error(&error) => {}
            Err(error) => {
                tracing::error!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Returns true if the error affects only one connection, so that `accept` can be retried at once.
fn is_connection_error(error: &io::Error) -> bool {
    let kinds = [ErrorKind::ConnectionAborted, ErrorKind::ConnectionReset, ErrorKind::ConnectionRefused];
    kinds.contains(&error.kind())
}

/// A failed handshake.
enum HandshakeError {
    /// The client disconnected, as a TCP health check does, or a peer whose request has timed out.
    /// This is not logged.
    Closed,
    /// The client was not authorized, or did not follow the protocol.
    Rejected(Box<dyn Error + Send + Sync>),
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        let disconnects = [ErrorKind::ConnectionReset, ErrorKind::BrokenPipe, ErrorKind::UnexpectedEof];
        if disconnects.contains(&error.kind()) { Self::Closed } else { Self::Rejected(error.into()) }
    }
}

async fn handshake(mut stream: TcpStream, config: Arc<ServerConfig>) -> Result<TlsStream<TcpStream>, HandshakeError> {
    // Responses are small and written at once, so Nagle's algorithm would only delay them.
    drop(stream.set_nodelay(true));

    let mut first_byte = [0_u8];
    if stream.peek(&mut first_byte).await? == 0 {
        return Err(HandshakeError::Closed);
    }
    if first_byte[0] != HANDSHAKE_RECORD {
        reject_plaintext(&mut stream).await?;
        return Err(HandshakeError::Rejected("the client did not use TLS: this port accepts only https://".into()));
    }

    Ok(TlsAcceptor::from(config).accept(stream).await?)
}

/// Responds to a plaintext HTTP request with a problem document that asks for `https://`.
async fn reject_plaintext(stream: &mut TcpStream) -> io::Result<()> {
    let problem = Problem::new(ProblemCode::TlsRequired, "this port requires TLS: use https:// instead of http://");
    let body = serde_json::to_string(&problem).expect("a problem document serializes to JSON");
    let head = format!(
        "HTTP/1.1 {} Bad Request\r\ncontent-type: application/problem+json\r\ncontent-length: {}\r\n\
         connection: close\r\n\r\n",
        problem.status,
        body.len()
    );

    stream.write_all(format!("{head}{body}").as_bytes()).await?;
    stream.shutdown().await?;

    // Drain the request. Closing a socket with unread data resets the connection, which could
    // discard the response.
    tokio::io::copy(&mut stream.take(MAX_PLAINTEXT_BYTES), &mut tokio::io::sink()).await.map(drop)
}

/// Logs rejected connections, with a rate limit on warnings.
struct RejectionLog {
    address: SocketAddr,
    log_level: LogLevel,
    last_warning: Mutex<Option<Instant>>,
}

impl RejectionLog {
    fn log(&self, peer: SocketAddr, reason: &str) {
        let listener = self.address;
        {
            let mut last_warning = self.last_warning.lock();
            let is_due = last_warning.is_none_or(|last_warning| last_warning.elapsed() >= WARNING_INTERVAL);
            if self.log_level == LogLevel::Warn && is_due {
                *last_warning = Some(Instant::now());
                tracing::warn!(%listener, %peer, reason, "rejected a connection");
                return;
            }
        }

        tracing::debug!(%listener, %peer, reason, "rejected a connection");
    }
}
