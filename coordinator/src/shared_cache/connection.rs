//! The three commands that are needed: `GET`, `SET` and `TIME`. The only Redis of the coordinator.

use super::settings::Address;
use atoll_trust::MaybeTls;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisConnectionInfo};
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
        let (commands, driver) = opened.map_err(io::Error::other)?;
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
