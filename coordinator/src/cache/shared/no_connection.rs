//! Replaces `connection.rs` when the `redis` feature is disabled. Configuration validation rejects
//! `[cache.shared]` in such a build, so this code never runs.

#![allow(clippy::unused_async)]

use crate::config::RedisAddress;
use atoll_common::MaybeTlsStream;
use std::io;
use std::time::Duration;

/// Uninhabited: a connection cannot be opened.
#[derive(Clone)]
pub(super) enum Connection {}

impl Connection {
    pub(super) async fn open(_: MaybeTlsStream, address: &RedisAddress, _: Option<&str>) -> io::Result<Self> {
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
