//! Reads the progress of index builds from `pg_stat_progress_create_index`.

use crate::postgres::Row;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use atoll_proto::api::index_build::BlockingTransaction;
use std::collections::HashMap;

/// The progress of one backend's index statement.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CreateIndexProgress {
    /// PostgreSQL's name for the build phase. `None` if the backend is not building an index, for
    /// example because it is dropping one.
    pub phase: Option<String>,
    /// The number of rows added to the index so far. Meaningful only in the `building index` phase.
    pub tuples_done: u64,
    /// The oldest transaction that the backend is waiting for, if any.
    pub waits_for: Option<BlockingTransaction>,
}

impl CreateIndexProgress {
    /// Returns the progress of each backend in `pids`. A backend that has exited has no phase.
    pub async fn read(session: &PgSession, pids: &[i32]) -> Result<HashMap<i32, Self>, PgError> {
        let rows = session.query("read the progress of index builds", include_str!("progress.sql"), &[&pids]).await?;

        let parse_row = |row: &Row| {
            let waits_for = row.get::<_, Option<i32>>("waits_pid").map(|pid| BlockingTransaction {
                pid: pid.unsigned_abs(),
                seconds: row.get::<_, Option<i64>>("waits_seconds").map(|seconds| seconds.try_into().unwrap_or(0)),
                application: row.get("waits_application"),
            });
            let tuples_done = row.get::<_, i64>("tuples_done").try_into().unwrap_or(0);
            (row.get("pid"), Self { phase: row.get("phase"), tuples_done, waits_for })
        };

        Ok(rows.iter().map(parse_row).collect())
    }

    /// Estimates the completed fraction of the build, from 0 to 1. `rows` is the table's last row
    /// count.
    pub fn fraction_done(&self, rows: u64) -> f64 {
        match self.phase.as_deref() {
            None | Some("initializing" | "waiting for writers before build") => 0.0,
            Some(phase) if phase.starts_with("building index") => {
                (self.tuples_done as f64 / rows.max(1) as f64).min(1.0)
            }
            // The remaining phases are short, unless they wait for other transactions.
            Some(_) => 1.0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fraction_done_follows_the_build_phase() {
        let in_phase = |phase: &str, tuples_done| CreateIndexProgress {
            phase: Some(phase.to_owned()),
            tuples_done,
            waits_for: None,
        };
        assert_eq!(CreateIndexProgress::default().fraction_done(10), 0.0);
        assert_eq!(in_phase("waiting for writers before build", 0).fraction_done(10), 0.0);
        assert_eq!(in_phase("building index: loading tuples", 4).fraction_done(10), 0.4);
        assert_eq!(
            in_phase("building index: loading tuples", 40).fraction_done(10),
            1.0,
            "the table grew after the count"
        );
        assert_eq!(in_phase("waiting for old snapshots", 0).fraction_done(10), 1.0);
    }
}
