//! `atoll import --verify`: compares a table with a collection row by row, without changing either.

use super::Job;
use super::error::FollowError;
use super::progress::{describe_id, describe_row, to_json};
use super::row::{Comparison, RowName, SourceRow};
use super::source::{Connection, Pager, Slot, SourceTable};
use super::sweep::Sweep;
use super::target::Target;
use crate::commands::data::import::progress_bar;
use crate::output::{format_bytes, pluralize, print_stderr, to_single_line};
use atoll_proto::api::entry::EntryId;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// While a follower runs, a differing row is compared again up to this many times.
const MAX_RECHECKS: u32 = 5;
/// The time for which a recheck waits until the follower has applied the earlier changes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Further differences are only counted, which bounds the memory.
const MAX_TRACKED_DIFFERENCES: usize = 1_000_000;
const MAX_LISTED_DIFFERENCES: usize = 20;
const RECHECK_ROWS: usize = 500;

/// The way in which the collection deviates for one ID.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Difference {
    Missing,
    Field(&'static str),
    /// The entry belongs to the source, but has no row.
    Extra,
}

/// The result, as `--json` prints it.
#[derive(Default, Serialize)]
struct Report {
    rows: u64,
    missing: u64,
    different: u64,
    extra: u64,
    rejected: u64,
    /// The number of entries that neither belong to the source nor have a row.
    other_entries: u64,
    first_differences: Vec<String>,
}

struct Verifier {
    connection: Connection,
    table: SourceTable,
    target: Target,
    differences: BTreeMap<EntryId, Difference>,
    report: Report,
}

/// Fails if the table and the collection differ.
pub(super) async fn run(job: &Job<'_>) -> Result<(), FollowError> {
    let connection = Connection::open(job.import.address).await?;
    let slot = Slot::locate(&connection, job).await?;
    let target = Target::open(job, &slot.source_name).await?;
    let table = SourceTable::load(&connection, &job.import, &target).await?;

    let mut verifier = Verifier { connection, table, target, differences: BTreeMap::new(), report: Report::default() };
    verifier.compare_all().await?;

    for _ in 0..MAX_RECHECKS {
        let can_recheck = !verifier.differences.is_empty() && verifier.table.has_row_key();
        if !can_recheck || !wait_for_follower(&verifier.connection, &slot).await? {
            break;
        }
        verifier.recheck().await?;
    }

    let status = slot.status(&verifier.connection).await?;
    if let Some(state) = &status.state {
        let activity = match (status.is_locked, state.needs_copy || state.needs_sweep) {
            (false, _) => "not running",
            (true, true) => "still copying",
            (true, false) => "running",
        };
        let lag = format_bytes(status.lag_bytes);
        let retained = format_bytes(status.retained_bytes);
        print_stderr(format_args!(
            "the follower is {activity}: it lags by {lag}, and its slot retains {retained} of WAL"
        ));
    }

    verifier.finish(job)
}

/// Waits until a follower has applied all changes so far. Returns false if there is none, or if it
/// lags too far.
async fn wait_for_follower(connection: &Connection, slot: &Slot) -> Result<bool, FollowError> {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    let mut goal = None;

    while Instant::now() < deadline {
        let status = slot.status(connection).await?;
        let Some(state) = status.state.filter(|state| status.is_locked && !state.needs_copy) else { break };

        let goal = match goal {
            Some(goal) => goal,
            None => *goal.insert(connection.wal_position().await?.flushed),
        };
        if status.confirmed >= goal && !state.needs_sweep {
            return Ok(true);
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }

    Ok(false)
}

impl Verifier {
    async fn compare_all(&mut self) -> Result<(), FollowError> {
        // Pages by key need no snapshot. They stay current, and do not hold back vacuum.
        let needs_snapshot = !self.table.has_row_key();
        if needs_snapshot {
            self.connection.begin_snapshot().await?;
        }

        let mut pager = Pager::new(None);
        let mut sweep = Sweep::for_known_rows();
        let bar = progress_bar(self.table.estimated_rows());
        while !pager.is_done {
            let mut rows = pager.next_rows(&self.connection, &self.table).await?;
            sweep.keep_distinct(&mut rows);
            self.compare(&rows).await?;

            self.report.rows += rows.len() as u64;
            bar.set_position(self.report.rows);
        }
        if needs_snapshot {
            self.connection.end_snapshot().await?;
        }

        while !sweep.is_done {
            for id in sweep.step(&self.connection, &self.table, &self.target).await? {
                self.add(id, Difference::Extra);
            }
            bar.tick();
        }
        bar.finish_and_clear();

        self.report.other_entries = sweep.foreign_entries;
        Ok(())
    }

    /// Compares the differing IDs again. An ID does not reveal its row's key, so this reads the IDs
    /// of all rows.
    async fn recheck(&mut self) -> Result<(), FollowError> {
        let mut suspects = std::mem::take(&mut self.differences);

        let mut pager = Pager::new(None);
        while !pager.is_done {
            let mut names: Vec<RowName> = pager.next_names(&self.connection, &self.table).await?;
            names.retain(|name| name.id.as_ref().is_some_and(|id| suspects.contains_key(id)));

            for names in names.chunks(RECHECK_ROWS) {
                let rows = self.table.read_rows(&self.connection, names).await?;
                for id in rows.iter().filter_map(|row| row.name.id.as_ref()) {
                    suspects.remove(id);
                }
                self.compare(&rows).await?;
            }
        }

        let without_row: Vec<EntryId> = suspects.into_keys().collect();
        for id in self.target.find_owned(&without_row).await? {
            self.add(id, Difference::Extra);
        }

        Ok(())
    }

    async fn compare(&mut self, rows: &[SourceRow]) -> Result<(), FollowError> {
        let comparisons = self.target.compare(rows).await?;

        for (row, comparison) in rows.iter().zip(comparisons) {
            let Some(id) = row.valid_id() else {
                self.report.rejected += 1;
                self.report
                    .list(&describe_row(row), &format!("rejected: {}", row.rejection.as_deref().unwrap_or_default()));
                continue;
            };

            match comparison {
                Comparison::Equal | Comparison::Untagged => {}
                Comparison::Missing => self.add(id.clone(), Difference::Missing),
                Comparison::Differs(field) => self.add(id.clone(), Difference::Field(field)),
            }
        }

        Ok(())
    }

    fn add(&mut self, id: EntryId, difference: Difference) {
        if self.differences.len() < MAX_TRACKED_DIFFERENCES {
            self.differences.insert(id, difference);
        } else {
            self.report.count(&id, difference);
        }
    }

    fn finish(mut self, job: &Job<'_>) -> Result<(), FollowError> {
        for (id, difference) in &self.differences {
            self.report.count(id, *difference);
        }

        let Report { rows, missing, different, extra, rejected, other_entries, .. } = self.report;
        let is_equal = missing + different + extra + rejected == 0;
        let rows = pluralize(rows, "row");

        if job.output.json {
            job.output.print_line(to_json(&self.report))?;
        } else if is_equal {
            job.output.print_line(format!("{rows} compared: the table and the collection agree"))?;
        } else {
            job.output.print_line(self.report.first_differences.join("\n"))?;
            job.output.print_line(format!(
                "{rows} compared: {missing} missing, {different} different, {extra} extra, {rejected} rejected"
            ))?;
        }

        if other_entries > 0 {
            print_stderr(format_args!(
                "entries that this table's mirror did not write: {other_entries}; to count them as extra, pass --exclusive"
            ));
        }
        if is_equal {
            return Ok(());
        }

        Err(FollowError::fatal(
            "the table and the collection differ; correct any rejected rows, and repair the other entries with \
             --mirror, or with --follow --restart",
        ))
    }
}

impl Report {
    fn count(&mut self, id: &EntryId, difference: Difference) {
        let (counter, text) = match difference {
            Difference::Missing => (&mut self.missing, "has no entry".to_owned()),
            Difference::Field(field) => (&mut self.different, format!("differs in `{field}`")),
            Difference::Extra => (&mut self.extra, "has no row".to_owned()),
        };

        *counter += 1;
        self.list(&describe_id(id), &text);
    }

    fn list(&mut self, name: &str, text: &str) {
        if self.first_differences.len() < MAX_LISTED_DIFFERENCES {
            self.first_differences.push(to_single_line(&format!("{name} {text}"), None));
        }
    }
}
