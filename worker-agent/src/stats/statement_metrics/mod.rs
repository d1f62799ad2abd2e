//! Turns `pg_stat_statements` into 3 counters for each of 3 kinds of role. No statement's text is read.
//!
//! PostgreSQL evicts rare statements, so a plain sum would decrease. The counters therefore add up each
//! statement's increase between collections.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::telemetry::{PgSample, postgres};
use atoll_proto::internal::agent::COORDINATOR_ROLE;
use std::collections::HashMap;

/// The values of the label `role`, as `counts.sql` returns them.
const ROLES: [&str; 3] = ["coordinator", "agent", "other"];
/// A statement's calls between two collections are slow if they took longer than this on average.
const SLOW_CALL_SECONDS: f64 = 0.1;

/// Accumulates the statistics of all statements since the agent's first collection.
#[derive(Debug, Default)]
pub(super) struct StatementMeter {
    /// `None` before the first collection.
    previous: Option<HashMap<StatementId, Counts>>,
    /// The totals of each of [`ROLES`].
    totals: [Totals; ROLES.len()],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct StatementId {
    role_id: i64,
    query_id: i64,
}

/// PostgreSQL's cumulative counts for one statement.
#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    calls: i64,
    seconds: f64,
}

#[derive(Debug)]
struct Statement {
    id: StatementId,
    /// An index into [`ROLES`].
    role: usize,
    counts: Counts,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Totals {
    calls: i64,
    slow_calls: i64,
    seconds: f64,
}

impl StatementMeter {
    /// Reads the statistics and returns the counters. Returns none if the database lacks the extension.
    pub(super) async fn collect(&mut self, session: &PgSession) -> Result<Vec<PgSample>, PgError> {
        let Some(row) = session.query_opt("look up pg_stat_statements", include_str!("schema.sql"), &[]).await? else {
            return Ok(Vec::new());
        };

        let query = include_str!("counts.sql").replace("SCHEMA", row.get("schema"));
        let rows = session.query("read pg_stat_statements", &query, &[&COORDINATOR_ROLE]).await?;

        self.advance(rows.iter().filter_map(|row| {
            Some(Statement {
                id: StatementId { role_id: row.get("role_id"), query_id: row.get("query_id") },
                role: ROLES.iter().position(|role| *role == row.get::<_, &str>("role"))?,
                counts: Counts { calls: row.get("calls"), seconds: row.get("seconds") },
            })
        }));
        Ok(self.samples())
    }

    /// Adds each statement's increase to the totals. The first collection only sets the baseline.
    fn advance(&mut self, statements: impl Iterator<Item = Statement>) {
        let mut current = HashMap::new();

        for Statement { id, role, counts } in statements {
            current.insert(id, counts);
            let Some(previous) = &self.previous else { continue };

            // Lower counts mean that the statement was evicted or reset meanwhile.
            let is_continued = |before: &Counts| before.calls <= counts.calls && before.seconds <= counts.seconds;
            let before = previous.get(&id).copied().filter(is_continued).unwrap_or_default();
            let calls = counts.calls - before.calls;
            let seconds = counts.seconds - before.seconds;

            let totals = &mut self.totals[role];
            totals.calls += calls;
            totals.seconds += seconds;
            if seconds > SLOW_CALL_SECONDS * calls as f64 {
                totals.slow_calls += calls;
            }
        }

        self.previous = Some(current);
    }

    fn samples(&self) -> Vec<PgSample> {
        let mut samples = Vec::new();
        for (role, totals) in ROLES.into_iter().zip(&self.totals) {
            let sample = |metric, value| PgSample { metric, labels: vec![role.to_owned()], value };
            samples.push(sample(&postgres::STATEMENT_CALLS, totals.calls as f64));
            samples.push(sample(&postgres::STATEMENT_SLOW_CALLS, totals.slow_calls as f64));
            samples.push(sample(&postgres::STATEMENT_SECONDS, totals.seconds));
        }
        samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_add_each_increase_and_survive_evictions() {
        let mut meter = StatementMeter::default();
        let mut collect = |statements: &[(i64, i64, f64)]| {
            meter.advance(statements.iter().map(|&(query_id, calls, seconds)| Statement {
                id: StatementId { role_id: 1, query_id },
                role: 0,
                counts: Counts { calls, seconds },
            }));
            meter.totals[0]
        };
        let totals = |calls, slow_calls, seconds| Totals { calls, slow_calls, seconds };

        assert_eq!(collect(&[(1, 1_000, 1.0), (2, 5, 9.0)]), totals(0, 0, 0.0));
        assert_eq!(collect(&[(1, 1_002, 2.0), (2, 15, 9.5)]), totals(12, 2, 1.5), "only recent calls decide");
        assert_eq!(collect(&[(2, 15, 9.5)]), totals(12, 2, 1.5), "the first statement was evicted");
        assert_eq!(collect(&[(1, 1, 0.25), (2, 8, 0.25)]), totals(21, 3, 2.0), "both began again");
    }
}
