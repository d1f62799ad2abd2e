//! Finds the conditions that stop a server if nobody acts: transaction ID wraparound, an autovacuum that
//! does not finish, and memory settings that exceed the machine.

use crate::config::machine::MachineResources;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::telemetry::{PgMetric, PgSample, postgres};
use atoll_proto::internal::server_issue::IssueKind;
use std::time::{Duration, Instant};

/// About a quarter of the age at which PostgreSQL rejects writes, and 2.5 times the age at which it forces
/// a vacuum by default.
const MAX_ID_AGE: f64 = 500e6;
/// A table may stay over its autovacuum threshold for this long.
const VACUUM_STALL_THRESHOLD: Duration = Duration::from_hours(1);

/// Derives issues from successive collections of the metrics.
#[derive(Debug, Default)]
pub(super) struct VacuumRisks {
    /// The first of the consecutive collections that found a table overdue.
    overdue_since: Option<Instant>,
}

impl VacuumRisks {
    pub(super) fn observe(&mut self, samples: &[PgSample], now: Instant) -> Vec<IssueKind> {
        let largest = |metric: &PgMetric| {
            let values = samples.iter().filter(|sample| sample.metric.name == metric.name).map(|sample| sample.value);
            values.fold(0.0, f64::max)
        };
        let mut issues = Vec::new();

        let age = largest(&postgres::TRANSACTION_ID_AGE).max(largest(&postgres::MULTIXACT_ID_AGE));
        if age > MAX_ID_AGE {
            issues.push(IssueKind::WraparoundRisk { age_millions: (age / 1e6) as u32 });
        }

        // A rarely written table has an old vacuum at the moment when it becomes due, so the state must last.
        let is_overdue = largest(&postgres::VACUUM_AGE) > VACUUM_STALL_THRESHOLD.as_secs_f64();
        self.overdue_since = is_overdue.then(|| self.overdue_since.unwrap_or(now));
        if self.overdue_since.is_some_and(|since| now.duration_since(since) >= VACUUM_STALL_THRESHOLD) {
            issues.push(IssueKind::AutovacuumStalled);
        }

        issues
    }
}

/// Returns an issue if a managed server's settings allow it more than its share of the machine's memory.
pub(super) async fn check_memory(session: &PgSession, share: MachineResources) -> Result<Option<IssueKind>, PgError> {
    let Some(available_bytes) = share.memory_bytes else { return Ok(None) };

    // Coordinators run about 2 statements per core at once.
    let statements = 2 * i64::from(share.cores);
    let sql = include_str!("../memory_settings.sql");
    let row = session.query_one("read its memory settings", sql, &[&statements]).await?;

    let needed_mib = u64::try_from(row.get::<_, i64>(0)).unwrap_or(0) >> 20;
    let available_mib = available_bytes >> 20;
    Ok((needed_mib > available_mib).then_some(IssueKind::MemoryOvercommitted { needed_mib, available_mib }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(metric: &'static PgMetric, value: f64) -> [PgSample; 1] {
        [PgSample { metric, labels: Vec::new(), value }]
    }

    #[test]
    fn old_transaction_or_multixact_id_is_a_risk() {
        let observe = |samples: &[PgSample]| VacuumRisks::default().observe(samples, Instant::now());

        assert_eq!(observe(&sample(&postgres::TRANSACTION_ID_AGE, 3e8)), []);
        for metric in [&postgres::TRANSACTION_ID_AGE, &postgres::MULTIXACT_ID_AGE] {
            assert_eq!(observe(&sample(metric, 6e8)), [IssueKind::WraparoundRisk { age_millions: 600 }]);
        }
    }

    #[test]
    fn autovacuum_is_stalled_only_if_a_table_stays_overdue() {
        let overdue = sample(&postgres::VACUUM_AGE, 1e6);
        let start = Instant::now();
        let mut risks = VacuumRisks::default();

        assert_eq!(risks.observe(&overdue, start), []);
        assert_eq!(risks.observe(&overdue, start + VACUUM_STALL_THRESHOLD), [IssueKind::AutovacuumStalled]);
        assert_eq!(risks.observe(&[], start + VACUUM_STALL_THRESHOLD), []);
        assert_eq!(risks.observe(&overdue, start + 2 * VACUUM_STALL_THRESHOLD), []);
    }
}
