//! A client of PostgreSQL's streaming replication protocol, which acts as a standby.
//!
//! It can stay in states that a real standby leaves within milliseconds. It reads no response.

use crate::cluster::external_postgres::{ExternalPostgres, SUPERUSER};
use crate::cluster::sql;
use bytes::{BufMut, BytesMut};
use postgres_protocol::message::frontend;
use std::io::Write;
use std::net::TcpStream;

/// A physical replication connection. Dropping it disconnects.
#[derive(Debug)]
pub struct ReplicationClient {
    socket: TcpStream,
}

impl ReplicationClient {
    /// Connects with the `application_name` `name`, starts to stream, and reports a replay position.
    /// `server` must have run [`ExternalPostgres::trust_replication_clients`].
    pub async fn start(server: &ExternalPostgres, name: &str, slot: Option<&str>) -> Self {
        let rows = sql::rows(&server.dsn("atoll"), "select (pg_current_wal_flush_lsn() - '0/0')::text").await;
        let lsn: u64 = rows[0].parse().expect("an LSN is a number");

        let parameters = [("user", SUPERUSER), ("replication", "true"), ("application_name", name)];
        let slot_clause = slot.map(|slot| format!("SLOT \"{slot}\" ")).unwrap_or_default();
        let command = format!("START_REPLICATION {slot_clause}{:X}/{:X}", lsn >> 32, lsn as u32);

        let mut messages = BytesMut::new();
        frontend::startup_message(parameters, &mut messages).expect("failed to encode the startup message");
        frontend::query(&command, &mut messages).expect("failed to encode the command");
        frontend::CopyData::new(status_update(lsn)).expect("failed to encode the status").write(&mut messages);

        let mut socket = TcpStream::connect(("127.0.0.1", server.port())).expect("failed to connect");
        socket.write_all(&messages).expect("failed to start streaming");
        Self { socket }
    }

    /// Ends the stream, which releases the slot. The connection stays open.
    pub fn stop_streaming(&mut self) {
        let mut message = BytesMut::new();
        frontend::copy_done(&mut message);

        self.socket.write_all(&message).expect("failed to stop streaming");
    }
}

/// Returns a standby status update that reports `lsn` as written, flushed and replayed.
fn status_update(lsn: u64) -> BytesMut {
    let mut update = BytesMut::new();
    update.put_u8(b'r');
    update.put_u64(lsn);
    update.put_u64(lsn);
    update.put_u64(lsn);

    // The client's clock, and whether it requests a reply.
    update.put_u64(0);
    update.put_u8(0);
    update
}
