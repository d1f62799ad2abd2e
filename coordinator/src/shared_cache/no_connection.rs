//! In the place of `connection.rs` where the feature `redis` is off. Settings that would lead here are refused.

#![allow(clippy::unused_async)]

use super::settings::Address;
use atoll_trust::MaybeTls;
use std::io;
use std::time::Duration;

/// There is none.
#[derive(Clone)]
pub(super) enum Connection {}

impl Connection {
    pub(super) async fn open(_: MaybeTls, address: &Address, _: Option<&str>) -> io::Result<Self> {
        let _ = (&address.user, address.database);
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) async fn get(&mut self, _: &str) -> io::Result<(Option<Vec<u8>>, u64)> {
        match *self {}
    }

    pub(super) async fn put(&mut self, _: &str, _: &[u8], _: Duration) -> io::Result<()> {
        match *self {}
    }
}
