//! The three commands that are needed: `GET`, `SET` and `TIME`. The only Redis of the coordinator.

use super::settings::Address;
use atoll_trust::MaybeTls;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisConnectionInfo, RedisError};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// One connection for all who ask. A clone is the same; it is closed with the last.
#[derive(Clone)]
pub(super) struct Connection {
    commands: MultiplexedConnection,
    /// The task that writes and reads. Left to itself it would wait for ever for what a server that hangs owes it.
    _driver: Arc<AbortOnDropHandle<()>>,
}

impl Connection {
    /// Logs in, and chooses the database.
    pub(super) async fn open(stream: MaybeTls, address: &Address, password: Option<&str>) -> io::Result<Self> {
        let mut login = RedisConnectionInfo::default().set_db(address.database.into()).set_skip_set_lib_name();
        if let Some(user) = &address.user {
            login = login.set_username(user);
        }
        if let Some(password) = password {
            login = login.set_password(password);
        }
        // Who asks has a timeout of his own.
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let opened = MultiplexedConnection::new_with_config(&login, stream, config).await;
        let (commands, driver) = opened.map_err(without_arguments)?;
        Ok(Self { commands, _driver: Arc::new(AbortOnDropHandle::new(tokio::spawn(driver))) })
    }

    /// The value of a name, and the server's time after it was read, in microseconds since 1970.
    pub(super) async fn get(&mut self, name: &str) -> io::Result<(Option<Vec<u8>>, u64)> {
        let answer = redis::pipe().get(name).cmd("TIME").query_async(&mut self.commands).await;
        let (value, (seconds, micros)): (_, (u64, u64)) = answer.map_err(io::Error::other)?;
        Ok((value, seconds.saturating_mul(1_000_000).saturating_add(micros)))
    }

    /// Gives a name a value for so long.
    pub(super) async fn put(&mut self, name: &str, value: &[u8], lasts: Duration) -> io::Result<()> {
        let mut set = redis::cmd("SET");
        set.arg(name).arg(value).arg("PX").arg(lasts.as_millis() as u64);
        set.exec_async(&mut self.commands).await.map_err(io::Error::other)
    }
}

/// A server that knows no `AUTH` repeats what it was sent, and the password would be in the log.
fn without_arguments(error: RedisError) -> io::Error {
    let said = error.to_string();
    io::Error::other(said.split_once(", with args").map_or(said.as_str(), |(before, _)| before))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn a_password_that_the_server_repeats_is_not_told() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            while stream.read(&mut [0; 256]).await.is_ok_and(|read| read > 0) {
                stream
                    .write_all(b"-ERR unknown command 'AUTH', with args beginning with: 'hunter2' \r\n")
                    .await
                    .unwrap();
            }
        });
        let stream = MaybeTls::Plain(TcpStream::connect(at).await.unwrap());
        let opened =
            Connection::open(stream, &Address::parse(&format!("redis://{at}")).unwrap(), Some("hunter2")).await;
        let told = atoll_proto::chain(&opened.err().unwrap());
        assert!(told.contains("unknown command 'AUTH'") && !told.contains("hunter2"), "{told}");
    }
}
