//! Collects the WAL positions that the agent reports when it registers.

use crate::postgres::wal_position::FlushPosition;
use atoll_proto::internal::wal_report::{WalReading, WalReport};
use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use std::time::Instant;

/// The readings of the health check's current connection.
#[derive(Debug, Default)]
pub struct WalTracker(Mutex<Option<ConnectionReadings>>);

#[derive(Debug)]
struct ConnectionReadings {
    first_read_at: Instant,
    report: WalReport,
}

impl WalTracker {
    /// Discards the readings. The server may have been replaced while the agent was disconnected.
    pub fn reset(&self) {
        *self.lock() = None;
    }

    /// Adds a position that was just read. `None` changes nothing.
    pub fn add(&self, position: Option<FlushPosition>) {
        let Some(FlushPosition { timeline, lsn }) = position else { return };
        let mut readings = self.lock();

        let Some(ConnectionReadings { first_read_at, report }) = &mut *readings else {
            let first = WalReading { timeline, lsn, unix_ms: Timestamp::now().as_millisecond() };
            let report = WalReport { first, latest: first };
            *readings = Some(ConnectionReadings { first_read_at: Instant::now(), report });
            return;
        };

        // The monotonic clock keeps the readings in order when the system clock is set back.
        let unix_ms = report.first.unix_ms + first_read_at.elapsed().as_millis() as i64;
        report.latest = WalReading { timeline, lsn, unix_ms };
    }

    /// Returns `None` until a position was read.
    pub fn report(&self) -> Option<WalReport> {
        self.lock().as_ref().map(|readings| readings.report)
    }

    fn lock(&self) -> MutexGuard<'_, Option<ConnectionReadings>> {
        self.0.lock()
    }
}
