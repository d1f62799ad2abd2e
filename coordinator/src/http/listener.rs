//! The accept loop for plain and TLS connections. It replaces `axum::serve`, which has no timeouts
//! for clients that send their headers slowly or stop reading the response.

use super::connections::{ConnectionLimit, RequestGuard};
use crate::telemetry::Metrics;
use atoll_common::{TlsListener, TlsStream};
use axum::body::{Body, Bytes, HttpBody};
use axum::serve::Listener;
use axum::{Extension, Router};
use futures::TryFutureExt;
use http_body_util::BodyExt;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Sleep, sleep};
use tower::Layer;

/// Connection-level timeouts of a server.
#[derive(Debug, Clone, Copy)]
pub struct ServeTimeouts {
    /// Timeout for receiving a request's headers, and for idle connections. A connection whose
    /// client stops reading the response is closed after twice this time.
    pub headers: Duration,
    /// Time allowed for in-flight requests to finish during shutdown.
    pub drain: Duration,
}

/// A bound listening socket, with or without TLS.
pub struct HttpListener {
    acceptor: Acceptor,
    limit: Arc<ConnectionLimit>,
}

enum Acceptor {
    Plain(PlainAcceptor),
    Tls(TlsAcceptor),
}

impl HttpListener {
    /// Applies the public API's connection limit in place of the default for an internal listener.
    pub fn limit_connections(&mut self, max_connections: usize, metrics: &Metrics) {
        self.limit = ConnectionLimit::public(max_connections, metrics);
    }
}

impl From<TcpListener> for HttpListener {
    fn from(listener: TcpListener) -> Self {
        Self { acceptor: Acceptor::Plain(PlainAcceptor(listener)), limit: ConnectionLimit::internal() }
    }
}

impl From<TlsListener> for HttpListener {
    fn from(listener: TlsListener) -> Self {
        Self { acceptor: Acceptor::Tls(TlsAcceptor(listener)), limit: ConnectionLimit::internal() }
    }
}

/// Serves until `stop` resolves, then closes the listener and waits up to `timeouts.drain` for
/// in-flight requests.
pub async fn serve(
    mut listener: HttpListener,
    router: Router,
    stop: impl Future<Output = ()>,
    timeouts: ServeTimeouts,
) {
    let ((), connections) = accept_until(&mut listener, router, stop, timeouts).await;
    drop(listener);
    drain_connections(connections, timeouts).await;
}

/// Serves until `work` completes, and returns its output. The listener stays open for the next
/// router, and existing connections drain in the background.
pub async fn serve_while<T>(
    listener: &mut HttpListener,
    router: Router,
    work: impl Future<Output = T>,
    timeouts: ServeTimeouts,
) -> T {
    let (output, connections) = accept_until(listener, router, work, timeouts).await;
    tokio::spawn(drain_connections(connections, timeouts));
    output
}

async fn accept_until<T>(
    listener: &mut HttpListener,
    router: Router,
    until: impl Future<Output = T>,
    timeouts: ServeTimeouts,
) -> (T, GracefulShutdown) {
    let HttpListener { acceptor, limit } = listener;
    match acceptor {
        Acceptor::Plain(listener) => accept_loop(listener, limit, router, until, timeouts).await,
        Acceptor::Tls(listener) => accept_loop(listener, limit, router, until, timeouts).await,
    }
}

async fn accept_loop<T>(
    listener: &mut impl Listener,
    limit: &Arc<ConnectionLimit>,
    router: Router,
    until: impl Future<Output = T>,
    timeouts: ServeTimeouts,
) -> (T, GracefulShutdown) {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(timeouts.headers);
    let connections = GracefulShutdown::new();
    let mut until = pin!(until);

    loop {
        let (stream, _) = tokio::select! {
            accepted = listener.accept() => accepted,
            output = &mut until => return (output, connections),
        };

        // Twice the idle timeout, so that an export times out first and can report the reason to
        // its client.
        let stream = WriteTimeoutStream { stream, timeout: 2 * timeouts.headers, timer: None };

        let (slot, evicted) = limit.open();
        let routes = TowerToHyperService::new(Extension(slot.clone()).layer(router.clone()));
        let service = service_fn(move |request| {
            let guard = slot.begin_request();
            routes.call(request).map_ok(|response| response.map(|body| with_guard(body, guard)))
        });

        let connection = http.serve_connection(TokioIo::new(stream), service);
        // Connection errors (disconnects, wrong protocol) are the client's problem, and are not
        // logged.
        let connection = connections.watch(connection);
        tokio::spawn(async move {
            tokio::select! {
                _ = connection => {}
                _ = evicted => {}
            }
        });
    }
}

/// Keeps `guard` until the body has been sent. Unlike `map_frame`, `map_err` preserves the length.
fn with_guard(body: Body, guard: RequestGuard) -> impl HttpBody<Data = Bytes, Error = axum::Error> {
    body.map_err(move |error| {
        let _guard = &guard;
        error
    })
}

async fn drain_connections(connections: GracefulShutdown, timeouts: ServeTimeouts) {
    if tokio::time::timeout(timeouts.drain, connections.shutdown()).await.is_err() {
        tracing::warn!("in-flight requests did not finish within the drain timeout and are aborted");
    }
}

/// A stream whose blocked writes fail once the client has neither read nor sent anything for
/// `timeout`. Otherwise the response would stay in memory indefinitely. A TCP-level timeout would
/// also abort imports whose client sends the entire body before it reads.
struct WriteTimeoutStream<S> {
    stream: S,
    timeout: Duration,
    /// Running while a write is blocked. Any completed read or write resets it.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<S> WriteTimeoutStream<S> {
    fn check_timeout<T>(&mut self, cx: &mut Context<'_>, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.timer = None;
            return result;
        }

        let timeout = self.timeout;
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(timeout)));
        timer.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeoutStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if read.is_ready() {
            self.timer = None;
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeoutStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.check_timeout(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.check_timeout(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(cx);
        self.check_timeout(cx, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.check_timeout(cx, result)
    }
}

/// Accepts plain TCP connections.
struct PlainAcceptor(TcpListener);

impl Listener for PlainAcceptor {
    type Io = TcpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        let (stream, peer) = Listener::accept(&mut self.0).await;
        // Responses are small and written at once, so Nagle's algorithm would only delay them.
        drop(stream.set_nodelay(true));
        (stream, peer)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// Yields connections that have completed the TLS handshake.
struct TlsAcceptor(TlsListener);

impl Listener for TlsAcceptor {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TlsStream<TcpStream>, SocketAddr) {
        self.0.accept().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.0.local_addr())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex, split};

    const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn blocked_write_times_out_only_after_client_stops_sending() {
        let (mut client, stream) = duplex(16);
        let (mut requests, mut responses) = split(WriteTimeoutStream { stream, timeout: WRITE_TIMEOUT, timer: None });
        let sends_then_reads = async {
            for _ in 0..10 {
                sleep(WRITE_TIMEOUT * 3 / 4).await;
                client.write_all(b"x").await.unwrap();
            }
            client.read_exact(&mut [0; 17]).await.unwrap();
        };
        let mut received = [0; 10];
        let (read, written, ()) =
            tokio::join!(requests.read_exact(&mut received), responses.write_all(&[0; 17]), sends_then_reads);
        assert!(read.is_ok() && written.is_ok());
        assert_eq!(responses.write_all(&[0; 17]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
