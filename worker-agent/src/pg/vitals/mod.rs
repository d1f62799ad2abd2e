//! What the server counts of itself, for whoever looks after it: what an exporter beside it would tell. It is read at an interval and not
//! when somebody asks, so that nobody who asks often costs the server anything. Each statement has its own time to answer, and one that
//! fails leaves out its own metrics only. What takes no statement is looked at when somebody asks: it is told also while the server is slow.

mod growth;
mod statements;

use crate::pg::connect::PgError;
use crate::pg::spare::Spare;
use crate::stop::Stop;
use crate::telemetry::{PgMetric, PgSample, postgres};
use crate::worker::Worker;
use atoll_proto::agent::DiskSpace;
use atoll_proto::chain;
use growth::{Growth, ObjectSample};
use statements::{Statement, for_version};
use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_postgres::Row;

const STATEMENT_LIMIT: Duration = Duration::from_secs(3);
/// The pause after a reading is this many times as long as the reading: on a server of very many tables it takes a twentieth of one
/// connection's time.
const PAUSES_PER_READING: u32 = 19;
/// But no longer than this: a server that is slow is one to keep an eye on.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Reads at each interval, until `stop`.
pub async fn read_always(worker: Arc<Worker>, mut stop: Stop) {
    tokio::select! {
        () = ask_always(&worker) => {}
        () = stop.told() => {}
    }
}

/// Whether the server serves, and how full its disk is. Of one that does not serve nothing else is told from now on.
pub fn look(worker: &Worker) -> Vec<PgSample> {
    let up = worker.server.version_num().is_some();
    if !up {
        // What it counted is not so any more.
        worker.metrics.postgres(Vec::new());
    }
    let mut samples = vec![one(&postgres::UP, f64::from(u8::from(up)))];
    if let Some(DiskSpace { bytes, free_bytes }) = worker.config.data_dir().and_then(disk_space) {
        samples.push(one(&postgres::DISK_BYTES, bytes as f64));
        samples.push(one(&postgres::DISK_FREE_BYTES, free_bytes as f64));
    }
    samples
}

/// What the server counts.
async fn ask_always(worker: &Worker) {
    let mut reader = Reader::default();
    loop {
        let begun = Instant::now();
        let samples = reader.read(worker).await;
        worker.metrics.postgres(samples);
        tokio::time::sleep(pause(worker.config.stats_interval(), begun.elapsed())).await;
    }
}

/// How long the server is left alone after a reading that took so long.
fn pause(interval: Duration, reading: Duration) -> Duration {
    (reading * PAUSES_PER_READING).min(PAUSE_MAX).max(interval)
}

/// Reads, remembering what was counted of each object, and what was told of failures.
#[derive(Debug, Default)]
struct Reader {
    spare: Spare,
    growth: Growth,
    /// Statements that failed last time: each failure is told once.
    failing: HashSet<&'static str>,
}

impl Reader {
    async fn read(&mut self, worker: &Worker) -> Vec<PgSample> {
        let mut samples = Vec::new();
        if let Some(version) = worker.server.version_num()
            && let Err(error) = self.ask(worker, version, &mut samples).await
        {
            // Whether the server serves is told by who watches it.
            tracing::debug!(error = chain(&error), "what PostgreSQL counts was not read");
        }
        samples
    }

    /// An error means that the connection is of no more use.
    async fn ask(&mut self, worker: &Worker, version: u32, samples: &mut Vec<PgSample>) -> Result<(), PgError> {
        let session = self.spare.take(worker, STATEMENT_LIMIT).await?;
        for statement in for_version(version) {
            match session.query(statement.what, statement.text, &[]).await {
                Ok(rows) => {
                    self.failing.remove(statement.what);
                    samples.extend(self.samples_of(&statement, &rows));
                }
                Err(error) if error.is_lost() => return Err(error),
                Err(error) => {
                    let (what, error) = (statement.what, chain(&error));
                    if self.failing.insert(what) {
                        tracing::warn!(what, error, "some metrics of PostgreSQL are missing");
                    } else {
                        tracing::debug!(what, error, "some metrics of PostgreSQL are missing still");
                    }
                }
            }
        }
        self.spare.keep(session);
        Ok(())
    }

    fn samples_of(&mut self, statement: &Statement, rows: &[Row]) -> Vec<PgSample> {
        if !statement.is_per_object {
            return rows.iter().flat_map(|row| samples_of_row(statement, row)).collect();
        }
        let of_objects = rows.iter().flat_map(|row| {
            let object: i64 = row.get("object");
            samples_of_row(statement, row).map(move |sample| ObjectSample { object, sample })
        });
        self.growth.put_together(of_objects)
    }
}

/// Every metric that the row has a value of.
fn samples_of_row(statement: &Statement, row: &Row) -> impl Iterator<Item = PgSample> {
    statement.metrics.iter().filter_map(|metric| {
        let value = row.get::<_, Option<f64>>(metric.name)?;
        let labels = metric.labels.iter().map(|label| row.get::<_, String>(*label)).collect();
        Some(PgSample { metric, labels, value })
    })
}

/// Size and free space of the file system that holds `folder`; nothing if it does not tell.
pub(crate) fn disk_space(folder: &Path) -> Option<DiskSpace> {
    let told = rustix::fs::statvfs(folder).ok()?;
    // What only root may take is not free for PostgreSQL.
    let bytes = |blocks: u64| blocks.saturating_mul(told.f_frsize);
    Some(DiskSpace { bytes: bytes(told.f_blocks), free_bytes: bytes(told.f_bavail) })
}

fn one(metric: &'static PgMetric, value: f64) -> PgSample {
    PgSample { metric, labels: Vec::new(), value }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_reading_is_followed_by_a_long_pause_and_not_by_minutes() {
        let (interval, seconds) = (Duration::from_secs(10), Duration::from_secs);
        assert_eq!(pause(interval, Duration::from_millis(20)), interval);
        assert_eq!(pause(interval, seconds(2)), seconds(38));
        assert_eq!(pause(interval, seconds(25)), seconds(60));
        assert_eq!(pause(seconds(300), seconds(25)), seconds(300), "nobody wants it more often");
    }
}
