//! Decides whether a standby can stream from a primary: its WAL must be a prefix of the primary's,
//! and the primary must still have the next segment.
//!
//! Timeline IDs alone cannot prove this, because two servers that are promoted independently choose
//! the same ID. A generation, like a Raft term, has only one primary, so a generation and its
//! timeline together identify a history. A promoted server inserts that pair into the table
//! `atoll.generation`, as a *generation record*.
//!
//! A timeline without a generation record counts as diverged, at worst causing a needless rewind or
//! base backup. The exception is a standby with no records at all, on a timeline older than every
//! one that the primary has recorded.

use super::error::ReplicaError;
use super::status::ServerObservation;
use super::{CURRENT_TIMELINE_SQL, REPLICA_ROLE, ReplicaServer, settings};
use crate::config::secret::Secret;
use crate::postgres::connect::ConnectOptions;
use crate::postgres::session::PgSession;
use crate::postgres::types::PgLsn;
use crate::postgres::wal_segment::{SEGMENT_BYTES, WalSegment};
use crate::server::data_files;
use atoll_proto::internal::agent::PostgresAddress;
use atoll_proto::internal::replication::WalCompatibility;
use atoll_proto::{Lsn, WorkerId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The end of the local WAL.
#[derive(Debug, Clone, Copy)]
struct LocalWalEnd {
    timeline: i32,
    lsn: Lsn,
    /// The newest generation record, as (generation, timeline). `None` if there is none.
    last_generation: Option<(i64, i32)>,
}

/// The newest timeline history file in the local `pg_wal`.
#[derive(Debug)]
struct TimelineHistory {
    timeline: i32,
    /// The LSN at which each ancestor timeline ended.
    switch_points: BTreeMap<i32, Lsn>,
}

/// The primary's current position and history.
#[derive(Debug, Default)]
pub(super) struct PrimaryWal {
    timeline: i32,
    lsn: u64,
    /// The LSN at which each ancestor timeline ended.
    switch_points: BTreeMap<i32, Lsn>,
    /// The timeline of each generation, from `atoll.generation`.
    generations: BTreeMap<i64, i32>,
    /// The number of the oldest WAL segment after which the primary lacks none.
    oldest_segment: u64,
}

impl ReplicaServer {
    /// Compares the WAL position in `observed` with the WAL of the primary at `address`.
    /// `is_same_primary` means that this server was already the primary when the local WAL was written.
    ///
    /// # Errors
    ///
    /// Fails if the local position is unknown, `pg_wal` is unreadable, or the primary cannot be
    /// queried.
    pub async fn compare_wal(
        &self,
        observed: &ServerObservation,
        address: &PostgresAddress,
        is_same_primary: bool,
    ) -> Result<WalCompatibility, ReplicaError> {
        let Some(position) = observed.position else {
            return Err(ReplicaError::NotReady("the local WAL position is not known"));
        };

        let generation = i64::try_from(position.generation.0).unwrap_or(i64::MAX);
        let last_generation = observed.timeline.map(|timeline| (generation, timeline));
        let history = self.read_history()?;
        let session = self.connect_to_peer(address).await?;
        let primary = query_primary(&session).await?;

        let recorded_timeline = last_generation.map_or(1, |(_, timeline)| timeline);
        let timeline = history.timeline_at(position.lsn, &primary).max(recorded_timeline);
        let local = LocalWalEnd { timeline, lsn: position.lsn, last_generation };

        if is_ahead(local, &primary, is_same_primary) {
            return Ok(WalCompatibility::Ahead);
        }

        // A rewind cannot help after the removal, because it needs the primary's WAL from the fork on.
        Ok(if is_wal_removed(local, &primary) {
            WalCompatibility::WalRemoved
        } else if has_diverged(local, &primary) {
            WalCompatibility::Diverged
        } else {
            WalCompatibility::Compatible
        })
    }

    /// Returns true if `pg_rewind` would find the true fork between this running server and worker `from`.
    /// With a wrong fork, it can report success and leave diverged data in place.
    ///
    /// # Errors
    ///
    /// Fails if `pg_wal` is unreadable, or if either server cannot be queried.
    pub async fn can_rewind_from(
        &self,
        from: WorkerId,
        servers: &BTreeMap<WorkerId, PostgresAddress>,
    ) -> Result<bool, ReplicaError> {
        let history = self.read_history()?;
        let local_session = self.owner_options()?.connect(QUERY_TIMEOUT).await?;
        let generations = query_generations(&local_session).await?;

        let primary_session = self.connect_to_peer(settings::address_of(servers, from)?).await?;
        let primary = query_primary(&primary_session).await?;

        let timeline = history.last_common_timeline(&primary);
        Ok(timeline.is_some_and(|timeline| is_same_timeline(timeline, &generations, &primary.generations)))
    }

    /// Reads the newest timeline history file. Timeline 1 has none.
    fn read_history(&self) -> Result<TimelineHistory, ReplicaError> {
        let wal_dir = self.layout.data_dir().join("pg_wal");
        let entries = std::fs::read_dir(&wal_dir).map_err(data_files::file_error(&wal_dir))?;
        let names = entries.flatten().map(|entry| entry.file_name());
        let parse_timeline =
            |name: std::ffi::OsString| i32::from_str_radix(name.to_str()?.strip_suffix(".history")?, 16).ok();
        let Some(timeline) = names.filter_map(parse_timeline).max() else {
            return Ok(TimelineHistory { timeline: 1, switch_points: BTreeMap::new() });
        };

        let file = wal_dir.join(format!("{timeline:08X}.history"));
        let text = std::fs::read_to_string(&file).map_err(data_files::file_error(&file))?;
        Ok(TimelineHistory { timeline, switch_points: parse_history(&text) })
    }

    /// Connects to another server of the group as the replication role.
    pub(super) async fn connect_to_peer(&self, address: &PostgresAddress) -> Result<PgSession, ReplicaError> {
        let file = self.password_file.clone();
        let password = atoll_common::Reloadable::new(move || Secret::read(&file))?;

        let options = ConnectOptions {
            host: address.host.clone(),
            address: None,
            port: address.port,
            user: REPLICA_ROLE.to_owned(),
            password: Some(password),
            database: address.database.clone(),
            maintenance_database: None,
            tls: self.tls.clone(),
        };
        Ok(options.connect(QUERY_TIMEOUT).await?)
    }
}

/// Reads the primary's position and history.
pub(super) async fn query_primary(session: &PgSession) -> Result<PrimaryWal, ReplicaError> {
    let statement = format!("select {CURRENT_TIMELINE_SQL}, pg_current_wal_flush_lsn()");
    let row = session.query_one("report its WAL position", &statement, &[]).await?;
    let mut primary = PrimaryWal { timeline: row.get(0), lsn: row.get::<_, PgLsn>(1).into(), ..PrimaryWal::default() };

    if primary.timeline > 1 {
        primary.switch_points = parse_history(&fetch_history_file(session, primary.timeline).await?);
    }

    primary.generations = query_generations(session).await?;

    let rows = session.query("list its WAL segments", "select pg_ls_dir('pg_wal', true, false)", &[]).await?;
    let segments = rows.iter().filter_map(|row| WalSegment::parse(row.get(0)));
    let numbers = segments.map(|segment| segment.number).collect();
    primary.oldest_segment = oldest_contiguous(&numbers, primary.lsn / SEGMENT_BYTES);

    Ok(primary)
}

/// Returns the timeline of each generation that the server has recorded.
async fn query_generations(session: &PgSession) -> Result<BTreeMap<i64, i32>, ReplicaError> {
    let statement = "select to_regclass('atoll.generation') is not null";
    let has_table: bool = session.query_one("look for its generation records", statement, &[]).await?.get(0);
    if !has_table {
        return Ok(BTreeMap::new());
    }

    let statement = "select generation, timeline from atoll.generation";
    let rows = session.query("list its generation records", statement, &[]).await?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

/// Returns the start of the run of segment numbers that ends at `current`. Older segments can remain after a
/// gap, because PostgreSQL retains those that it has not archived.
fn oldest_contiguous(numbers: &BTreeSet<u64>, current: u64) -> u64 {
    let earlier = (0..current).rev().take_while(|number| numbers.contains(number));
    earlier.last().unwrap_or(current)
}

/// Returns true if the primary has removed WAL that follows the common history.
fn is_wal_removed(local: LocalWalEnd, primary: &PrimaryWal) -> bool {
    let fork = primary.switch_points.range(..=local.timeline).next_back();
    let needed = match fork {
        Some((_, fork)) if local.timeline != primary.timeline => local.lsn.min(*fork),
        Some(_) | None => local.lsn,
    };

    needed.0 / SEGMENT_BYTES < primary.oldest_segment
}

/// Returns the content of one of the primary's timeline history files.
pub(super) async fn fetch_history_file(session: &PgSession, timeline: i32) -> Result<String, ReplicaError> {
    let statement = "select convert_from(pg_read_binary_file(
                         'pg_wal/' || lpad(upper(to_hex($1::integer)), 8, '0') || '.history'), 'UTF8')";
    let row = session.query_one("read its timeline history", statement, &[&timeline]).await?;
    Ok(row.get(0))
}

impl PrimaryWal {
    /// Returns the timeline of the primary's WAL after `lsn`, if `timeline` ends exactly there.
    pub(super) fn timeline_forked_at(&self, timeline: i32, lsn: Lsn) -> Option<i32> {
        let ancestor = self.switch_points.iter().find(|(later, end)| **later > timeline && **end > lsn);
        let successor = ancestor.map_or(self.timeline, |(later, _)| *later);
        (self.switch_points.get(&timeline) == Some(&lsn)).then_some(successor)
    }
}

impl TimelineHistory {
    /// Returns the timeline of local WAL that ends at `lsn`.
    ///
    /// A standby fetches a history file before any WAL of that timeline, so it may still be on an
    /// ancestor. That applies only if the file matches the primary's history. Otherwise the standby
    /// counts as being on the file's timeline, because it cannot continue with two conflicting
    /// histories.
    fn timeline_at(&self, lsn: Lsn, primary: &PrimaryWal) -> i32 {
        let is_known = self.timeline == primary.timeline || primary.switch_points.contains_key(&self.timeline);
        let is_shared = is_known && primary.switch_points.range(..self.timeline).eq(&self.switch_points);

        let ancestor = self.switch_points.iter().find(|(_, end)| is_shared && lsn <= **end);
        ancestor.map_or(self.timeline, |(timeline, _)| *timeline)
    }

    /// Returns the newest timeline that has the same ID and start in both histories. `pg_rewind` looks for the
    /// fork at its end (`findCommonAncestorTimeline`).
    fn last_common_timeline(&self, primary: &PrimaryWal) -> Option<i32> {
        let local_starts = timeline_starts(self.timeline, &self.switch_points);
        let primary_starts = timeline_starts(primary.timeline, &primary.switch_points);

        let common = local_starts.zip(primary_starts).take_while(|(local, primary)| local == primary);
        common.last().map(|((timeline, _), _)| timeline)
    }
}

/// Returns each ancestor of `timeline` and then the timeline itself, with the LSN at which each begins.
fn timeline_starts(timeline: i32, switch_points: &BTreeMap<i32, Lsn>) -> impl Iterator<Item = (i32, Lsn)> {
    let timelines = switch_points.keys().copied().chain([timeline]);
    let starts = [Lsn(0)].into_iter().chain(switch_points.values().copied());
    timelines.zip(starts)
}

/// Returns true if the generation records of 2 servers prove that one promotion began `timeline` on both, or
/// that the timeline precedes all recorded promotions.
fn is_same_timeline(timeline: i32, local: &BTreeMap<i64, i32>, primary: &BTreeMap<i64, i32>) -> bool {
    let mut local_records = local.iter().filter(|(_, recorded)| **recorded == timeline);
    let has_common_record = local_records.any(|(generation, _)| primary.get(generation) == Some(&timeline));
    let precedes_all_records = local.values().chain(primary.values()).all(|recorded| *recorded > timeline);

    has_common_record || precedes_all_records
}

/// Parses a timeline history file. Each line has a timeline ID, the LSN at which that timeline
/// ended, and a reason.
fn parse_history(text: &str) -> BTreeMap<i32, Lsn> {
    let line = |line: &str| {
        let mut fields = line.split_whitespace();
        Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
    };
    text.lines().filter_map(line).collect()
}

/// Returns true only if the local timeline is provably one of the primary's.
fn shares_history(local: LocalWalEnd, primary: &PrimaryWal) -> bool {
    match local.last_generation {
        Some((generation, timeline)) => {
            primary.generations.get(&generation) == Some(&timeline) && timeline == local.timeline
        }
        None => primary.generations.values().all(|timeline| *timeline > local.timeline),
    }
}

/// Returns true if the primary has lost WAL that it once sent to this server. A primary sends only flushed
/// WAL, and keeps all of its own when it is promoted again. Only another replica's promotion may discard any.
fn is_ahead(local: LocalWalEnd, primary: &PrimaryWal, is_same_primary: bool) -> bool {
    let later_generations = primary.generations.values().filter(|timeline| **timeline > local.timeline).count();
    let has_kept_its_wal = local.timeline == primary.timeline || (is_same_primary && later_generations == 1);

    let is_beyond_end = timeline_end(local.timeline, primary).is_some_and(|end| local.lsn > end);
    shares_history(local, primary) && has_kept_its_wal && is_beyond_end
}

/// Returns the end of `timeline` on the primary, or `None` if the primary was never on it.
fn timeline_end(timeline: i32, primary: &PrimaryWal) -> Option<Lsn> {
    if timeline == primary.timeline { Some(Lsn(primary.lsn)) } else { primary.switch_points.get(&timeline).copied() }
}

/// Returns false only if the local timeline is provably one of the primary's, and the local WAL
/// does not extend beyond that timeline's end on the primary.
fn has_diverged(local: LocalWalEnd, primary: &PrimaryWal) -> bool {
    let end = timeline_end(local.timeline, primary);
    !shares_history(local, primary) || end.is_none_or(|end| local.lsn > end)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn wal_is_removed_if_a_segment_after_the_common_history_is_missing() {
        let is_removed = |timeline, end_segment: u64, segments: &[u64]| {
            let local = LocalWalEnd { timeline, lsn: Lsn(end_segment * SEGMENT_BYTES + 40), last_generation: None };
            let primary = PrimaryWal {
                timeline: 3,
                switch_points: [(1, Lsn(5 * SEGMENT_BYTES + 40))].into(),
                oldest_segment: oldest_contiguous(&segments.iter().copied().collect(), 8),
                ..PrimaryWal::default()
            };
            is_wal_removed(local, &primary)
        };

        assert!(!is_removed(1, 7, &[5, 6, 7, 8, 20]));
        assert!(!is_removed(3, 7, &[7, 8]));
        assert!(!is_removed(3, 8, &[]), "the current segment may not exist yet");
        assert!(is_removed(1, 4, &[5, 6, 7, 8]));
        assert!(is_removed(1, 7, &[6, 7, 8]), "a rewind returns to the fork");
        assert!(is_removed(2, 7, &[6, 7, 8]), "an abandoned timeline also returns to the fork");
        assert!(is_removed(3, 6, &[2, 6, 8]));
    }

    #[test]
    fn last_common_timeline_has_the_same_id_and_start() {
        let switch_points = [(1, Lsn(100)), (2, Lsn(200))].into();
        let primary = PrimaryWal { timeline: 4, switch_points, ..PrimaryWal::default() };
        let common = |timeline, switch_points: &[(i32, u64)]| {
            let switch_points = switch_points.iter().map(|(ancestor, end)| (*ancestor, Lsn(*end))).collect();
            TimelineHistory { timeline, switch_points }.last_common_timeline(&primary)
        };

        assert_eq!(common(1, &[]), Some(1));
        assert_eq!(common(2, &[(1, 100)]), Some(2));
        assert_eq!(common(2, &[(1, 90)]), Some(1));
        assert_eq!(common(3, &[(1, 100), (2, 200)]), Some(2));
        assert_eq!(common(4, &[(1, 100), (2, 200)]), Some(4));
        assert_eq!(common(4, &[(1, 90), (2, 200)]), Some(1), "the histories do not join again");
    }

    #[test]
    fn timeline_from_an_independent_promotion_is_not_the_same() {
        let primary = [(2, 2), (4, 3), (6, 4)].into();
        let is_same = |timeline, local: &[(i64, i32)]| {
            let local = local.iter().copied().collect();
            is_same_timeline(timeline, &local, &primary)
        };

        assert!(is_same(1, &[]));
        assert!(is_same(1, &[(3, 2)]));
        assert!(is_same(2, &[(2, 2), (3, 3)]));
        assert!(is_same(3, &[(2, 2), (4, 3)]));
        assert!(!is_same(3, &[(2, 2), (3, 3)]), "generations 3 and 4 both chose timeline 3");
        assert!(!is_same(3, &[(2, 2), (3, 3), (5, 5)]), "the ambiguous timeline can be an ancestor");
        assert!(!is_same(3, &[(2, 2)]), "the candidate may have failed before its generation record");
        assert!(!is_same(2, &[]));
    }

    #[test]
    fn wal_has_diverged_unless_it_is_a_prefix_of_the_primarys() {
        let primary = PrimaryWal {
            timeline: 3,
            lsn: 900,
            switch_points: parse_history("1\t0/64\tno recovery target specified\n\n2\t0/C8\tno\n"),
            generations: [(2, 2), (4, 3)].into(),
            oldest_segment: 0,
        };
        let diverges = |timeline, lsn, last_generation| {
            has_diverged(LocalWalEnd { timeline, lsn: Lsn(lsn), last_generation }, &primary)
        };
        assert!(!diverges(1, 100, None) && diverges(1, 101, None), "timeline 1 ended at 100");
        assert!(!diverges(2, 200, Some((2, 2))) && diverges(2, 201, Some((2, 2))));
        assert!(!diverges(3, 900, Some((4, 3))) && diverges(3, 901, Some((4, 3))));
        assert!(diverges(3, 300, Some((3, 3))), "same timeline ID from an independent promotion");
        assert!(diverges(2, 150, None), "promoted without a generation record");
        assert!(diverges(4, 150, Some((2, 2))));
    }

    #[test]
    fn standby_with_newer_history_file_may_be_on_older_timeline() {
        let primary =
            PrimaryWal { timeline: 4, switch_points: [(1, Lsn(100)), (2, Lsn(200))].into(), ..PrimaryWal::default() };
        let at = |timeline, text, lsn| {
            TimelineHistory { timeline, switch_points: parse_history(text) }.timeline_at(Lsn(lsn), &primary)
        };
        assert_eq!([100, 101].map(|lsn| at(2, "1 0/64", lsn)), [1, 2]);
        assert_eq!([100, 101, 200, 201].map(|lsn| at(4, "1 0/64\n2 0/C8", lsn)), [1, 2, 2, 4]);
        assert_eq!(at(2, "1 0/65", 50), 2, "same timeline ID from an independent promotion");
        assert_eq!(at(3, "1 0/64\n2 0/C8", 50), 3, "timeline of an abandoned candidate");
        assert_eq!(at(1, "", 50), 1);
    }

    #[test]
    fn wal_is_ahead_only_if_no_other_replica_has_been_promoted_since() {
        let primary = PrimaryWal {
            timeline: 3,
            lsn: 500,
            switch_points: [(1, Lsn(100)), (2, Lsn(200))].into(),
            generations: [(2, 2), (3, 3)].into(),
            oldest_segment: 0,
        };
        let ahead = |timeline, lsn, last_generation, is_same_primary| {
            is_ahead(LocalWalEnd { timeline, lsn: Lsn(lsn), last_generation }, &primary, is_same_primary)
        };

        assert!(ahead(3, 501, Some((3, 3)), true) && !ahead(3, 500, Some((3, 3)), true));
        assert!(ahead(2, 201, Some((2, 2)), true) && !ahead(2, 200, Some((2, 2)), true), "promoted again");
        assert!(!ahead(2, 201, Some((2, 2)), false), "a former primary's unacknowledged writes");
        assert!(!ahead(1, 101, None, true), "another replica may have been the primary in between");
        assert!(!ahead(4, 900, Some((3, 3)), true), "a standby that was promoted manually");
    }

    #[test]
    fn single_timeline_diverges_only_beyond_the_primarys_lsn() {
        let primary = PrimaryWal { timeline: 1, lsn: 500, ..PrimaryWal::default() };
        assert!(!has_diverged(LocalWalEnd { timeline: 1, lsn: Lsn(500), last_generation: None }, &primary));
        assert!(has_diverged(LocalWalEnd { timeline: 1, lsn: Lsn(501), last_generation: None }, &primary));
    }
}
