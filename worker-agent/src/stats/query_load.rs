//! Measures each shard's query load, as a time-decayed average of the rows that this server reads
//! and writes per second. Standbys measure it too, because they serve searches.

use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::state::status::StatusStore;
use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

/// The age at which a sample's weight has fallen to 1/e.
const DECAY_SECONDS: f64 = 300.0;
/// Writing a row, with its WAL and index entries, counts as reading this many.
const READS_PER_WRITE: u64 = 10;
/// Scanning this many rows of a search index counts as reading one row in PostgreSQL.
const SCANNED_ROWS_PER_READ: f64 = 100.0;

/// Turns cumulative counters into a rate for each shard schema.
#[derive(Debug, Default)]
pub(super) struct QueryLoadMeter {
    sampled_at: Option<Instant>,
    schemas: HashMap<String, SchemaLoad>,
}

#[derive(Debug, Clone, Copy, Default)]
struct SchemaLoad {
    /// PostgreSQL's cumulative weighted rows at the last sample.
    counter: u64,
    /// The decayed sums of rows and of time. Their ratio is unbiased from the first interval on.
    rows: f64,
    seconds: f64,
}

impl QueryLoadMeter {
    /// Reads the counters, and publishes the rates in `status`.
    pub(super) async fn sample(&mut self, session: &PgSession, status: &StatusStore) -> Result<(), PgError> {
        let mut counters = Vec::new();
        for row in session.query("measure the query load", include_str!("table_access.sql"), &[]).await? {
            let counter = from_bigint(row.get("rows_read")) + from_bigint(row.get("rows_written")) * READS_PER_WRITE;
            counters.push((row.get::<_, String>("schema"), counter));
        }

        let now = Instant::now();
        let seconds = self.sampled_at.replace(now).map_or(0.0, |at| now.duration_since(at).as_secs_f64());
        let rates = self.advance(seconds, counters, &status.take_scanned_rows());
        status.set_query_loads(rates);
        Ok(())
    }

    /// Adds an interval of `seconds`, and returns the rates. A schema's first sample only sets its
    /// baseline, which leaves out the copy that created it.
    fn advance(
        &mut self,
        seconds: f64,
        counters: Vec<(String, u64)>,
        scanned_rows: &HashMap<String, u64>,
    ) -> BTreeMap<String, u64> {
        let decay = (-seconds / DECAY_SECONDS).exp();
        let previous_loads = std::mem::take(&mut self.schemas);

        for (schema, counter) in counters {
            let mut load = SchemaLoad { counter, ..SchemaLoad::default() };
            if let Some(previous) = previous_loads.get(&schema) {
                let scanned = scanned_rows.get(&schema).copied().unwrap_or(0) as f64 / SCANNED_ROWS_PER_READ;
                // The counter falls if a table is dropped or the statistics are reset.
                load.rows = previous.rows * decay + counter.saturating_sub(previous.counter) as f64 + scanned;
                load.seconds = previous.seconds * decay + seconds;
            }
            self.schemas.insert(schema, load);
        }

        let measured = self.schemas.iter().filter(|(_, load)| load.seconds > 0.0);
        measured.map(|(schema, load)| (schema.clone(), (load.rows / load.seconds).round() as u64)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_starts_at_the_second_sample_and_decays() {
        let mut meter = QueryLoadMeter::default();
        let mut rate = |seconds, counter, scanned| {
            let scanned_rows = HashMap::from([("s".to_owned(), scanned)]);
            meter.advance(seconds, vec![("s".to_owned(), counter)], &scanned_rows).get("s").copied()
        };
        assert_eq!(rate(10.0, 1_000_000, 0), None);
        assert_eq!(rate(10.0, 1_005_000, 0), Some(500));
        assert_eq!(rate(10.0, 1_005_000, 500_000), Some(500), "index scans count at 1 %");
        assert_eq!(rate(10.0, 0, 0), Some(328), "a reset adds nothing");
        assert_eq!(rate(3_000.0, 0, 0), Some(0));
    }
}
