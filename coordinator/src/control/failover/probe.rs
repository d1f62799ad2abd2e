//! Liveness probe for a PostgreSQL server. The probe does not log in, so it needs neither a session
//! nor a password, and it works regardless of the agent's state.

use atoll_common::DnsCache;
use atoll_proto::internal::agent::PostgresAddress;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// PostgreSQL's `SSLRequest` message: the length, then the request code in place of a protocol
/// version (see "Message Formats" in the PostgreSQL manual). The server replies with one byte
/// before it checks anything else.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeResult {
    /// The server replied. It may still be starting up or shutting down.
    Responded,
    /// The host is reachable, but nothing is listening on the port.
    Refused,
    /// The probe timed out or failed for another reason, such as DNS or routing.
    NoResponse,
}

/// Opens a new connection to `server` and waits up to `probe_timeout` for a reply to an
/// `SSLRequest`.
pub(super) async fn probe_server(dns: &DnsCache, server: &PostgresAddress, probe_timeout: Duration) -> ProbeResult {
    match timeout(probe_timeout, send_ssl_request(dns, server)).await {
        Ok(Ok(_)) => ProbeResult::Responded,
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => ProbeResult::Refused,
        Ok(Err(_)) | Err(_) => ProbeResult::NoResponse,
    }
}

async fn send_ssl_request(dns: &DnsCache, server: &PostgresAddress) -> io::Result<u8> {
    let hosts = dns.resolve(&server.host).await?;
    let addresses: Vec<SocketAddr> = hosts.into_iter().map(|host| SocketAddr::new(host, server.port)).collect();

    let mut stream = TcpStream::connect(addresses.as_slice()).await?;
    stream.write_all(&SSL_REQUEST).await?;
    stream.read_u8().await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::net::TcpListener;

    const TEST_TIMEOUT: Duration = Duration::from_secs(5);

    fn postgres_address(address: SocketAddr) -> PostgresAddress {
        PostgresAddress { host: address.ip().to_string(), port: address.port(), database: "atoll".to_owned() }
    }

    #[tokio::test]
    async fn probe_sends_an_ssl_request_and_accepts_the_reply() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = postgres_address(listener.local_addr().unwrap());
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 8];
            stream.read_exact(&mut request).await.unwrap();
            stream.write_all(b"N").await.unwrap();
            (u32::from_be_bytes(request[..4].try_into().unwrap()), u32::from_be_bytes(request[4..].try_into().unwrap()))
        };
        let dns = DnsCache::default();
        let (request, result) = tokio::join!(server, probe_server(&dns, &address, TEST_TIMEOUT));
        assert_eq!((request, result), ((8, 80_877_103), ProbeResult::Responded));
    }

    #[tokio::test]
    async fn accepted_connection_without_a_reply_is_no_response() {
        // The kernel completes the TCP handshake, as it does for a stopped process.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = postgres_address(listener.local_addr().unwrap());
        assert_eq!(
            probe_server(&DnsCache::default(), &address, Duration::from_millis(50)).await,
            ProbeResult::NoResponse
        );
    }

    #[tokio::test]
    async fn closed_port_is_refused() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = postgres_address(listener.local_addr().unwrap());
        drop(listener);
        assert_eq!(probe_server(&DnsCache::default(), &address, TEST_TIMEOUT).await, ProbeResult::Refused);
    }
}
