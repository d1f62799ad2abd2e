//! A Redis connection that supports `GET`, `SET` and `TIME`. This is the only module that uses the
//! `redis` crate.

use crate::config::RedisAddress;
use atoll_common::MaybeTlsStream;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisConnectionInfo, RedisError};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// A multiplexed connection. Clones share it, and dropping the last one closes it.
#[derive(Clone)]
pub(super) struct Connection {
    client: MultiplexedConnection,
    /// The I/O task. It is aborted on drop, because it would wait indefinitely for outstanding
    /// replies from a hung server.
    _driver: Arc<AbortOnDropHandle<()>>,
}

impl Connection {
    /// Authenticates and selects the database.
    pub(super) async fn open(
        stream: MaybeTlsStream,
        address: &RedisAddress,
        password: Option<&str>,
    ) -> io::Result<Self> {
        let mut info = RedisConnectionInfo::default().set_db(address.database.into()).set_skip_set_lib_name();
        if let Some(user) = &address.user {
            info = info.set_username(user);
        }
        if let Some(password) = password {
            info = info.set_password(password);
        }

        // Callers apply their own timeouts.
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let result = MultiplexedConnection::new_with_config(&info, stream, config).await;
        let (client, driver) = result.map_err(strip_arguments)?;

        Ok(Self { client, _driver: Arc::new(AbortOnDropHandle::new(tokio::spawn(driver))) })
    }

    /// Returns the value of `key` and the server's time after the read, in microseconds since the
    /// Unix epoch.
    pub(super) async fn get(&mut self, key: &str) -> io::Result<(Option<Vec<u8>>, u64)> {
        let reply = redis::pipe().get(key).cmd("TIME").query_async(&mut self.client).await;
        let (value, (seconds, micros)): (_, (u64, u64)) = reply.map_err(io::Error::other)?;

        Ok((value, seconds.saturating_mul(1_000_000).saturating_add(micros)))
    }

    /// Sets `key` to `value` with an expiry.
    pub(super) async fn put(&mut self, key: &str, value: &[u8], ttl: Duration) -> io::Result<()> {
        let mut set = redis::cmd("SET");
        set.arg(key).arg(value).arg("PX").arg(ttl.as_millis() as u64);
        set.exec_async(&mut self.client).await.map_err(io::Error::other)
    }
}

/// Removes echoed command arguments from an error. A server that does not support `AUTH` echoes
/// them, which would leak the password into the log.
fn strip_arguments(error: RedisError) -> io::Error {
    let message = error.to_string();
    io::Error::other(message.split_once(", with args").map_or(message.as_str(), |(prefix, _)| prefix))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn password_echoed_by_the_server_is_redacted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            while stream.read(&mut [0; 256]).await.is_ok_and(|read| read > 0) {
                stream
                    .write_all(b"-ERR unknown command 'AUTH', with args beginning with: 'hunter2' \r\n")
                    .await
                    .unwrap();
            }
        });
        let stream = MaybeTlsStream::Plain(TcpStream::connect(address).await.unwrap());
        let result =
            Connection::open(stream, &RedisAddress::parse(&format!("redis://{address}")).unwrap(), Some("hunter2"))
                .await;
        let message = atoll_proto::error_chain(&result.err().unwrap());
        assert!(message.contains("unknown command 'AUTH'") && !message.contains("hunter2"), "{message}");
    }
}
