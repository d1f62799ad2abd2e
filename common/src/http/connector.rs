//! A hyper connector that opens plain TCP or TLS connections.

use crate::http::dns::DnsCache;
use crate::reloadable::Reloadable;
use crate::tls::certificates::server_name;
use crate::tls::peers::PeerTls;
use http::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use std::error::Error;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tower::Service;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to a coordinator or an agent, with or without TLS.
#[derive(Debug, Clone)]
pub(crate) struct MaybeTlsConnector {
    http: HttpConnector<DnsCache>,
    tls: Option<Reloadable<PeerTls>>,
}

impl MaybeTlsConnector {
    /// Creates a connector. If `tls` is set, it uses TLS even for `http` URLs, because the catalog
    /// of a cluster that was created without TLS still contains them.
    pub(crate) fn new(mut http: HttpConnector<DnsCache>, tls: Option<Reloadable<PeerTls>>) -> Self {
        http.enforce_http(false);
        Self { http, tls }
    }

    /// Returns the TLS configuration for a URL, or `None` for a plain connection. Fails for an
    /// `https` URL if TLS is not configured.
    fn tls_config_for(&self, uri: &Uri) -> Result<Option<Arc<ClientConfig>>, io::Error> {
        match &self.tls {
            Some(peer_tls) => Ok(Some(Arc::clone(&peer_tls.current().client))),
            None if uri.scheme_str() == Some("https") => {
                let message = "the peer requires TLS, but [tls] is not configured in this process";
                Err(io::Error::new(io::ErrorKind::InvalidInput, message))
            }
            None => Ok(None),
        }
    }
}

impl Service<Uri> for MaybeTlsConnector {
    type Response = TokioIo<MaybeTlsStream>;
    type Error = Box<dyn Error + Send + Sync>;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.http.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let tls = self.tls_config_for(&uri);
        let host = uri.host().unwrap_or_default().to_owned();
        let connecting = self.http.call(uri);

        Box::pin(async move {
            let tls = tls?;
            let stream = connecting.await?.into_inner();
            let Some(tls) = tls else { return Ok(TokioIo::new(MaybeTlsStream::Plain(stream))) };

            let tls_stream = MaybeTlsStream::handshake(stream, tls, &host).await?;
            Ok(TokioIo::new(tls_stream))
        })
    }
}

/// A TCP connection, with or without TLS.
#[derive(Debug)]
pub enum MaybeTlsStream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl MaybeTlsStream {
    /// Performs the client side of the TLS handshake.
    ///
    /// # Errors
    ///
    /// Fails if the server's certificate is not valid for `host`, on any other TLS or I/O error,
    /// and after 5 s.
    pub async fn handshake(stream: TcpStream, tls: Arc<ClientConfig>, host: &str) -> io::Result<Self> {
        let name = server_name(host)
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, format!("{host:?} is not a valid host name")))?;

        let connecting = TlsConnector::from(tls).connect(name, stream);
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await {
            Ok(tls_stream) => Ok(Self::Tls(Box::new(tls_stream?))),
            Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake timed out")),
        }
    }
}

impl Connection for MaybeTlsStream {
    fn connected(&self) -> Connected {
        match self {
            Self::Plain(stream) => stream.connected(),
            Self::Tls(stream) => stream.get_ref().0.connected(),
        }
    }
}

impl AsyncRead for MaybeTlsStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for MaybeTlsStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(context, buffer),
            Self::Tls(stream) => Pin::new(stream).poll_write(context, buffer),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(context),
            Self::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(stream) => stream.is_write_vectored(),
            Self::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(context, buffers),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(context, buffers),
        }
    }
}
