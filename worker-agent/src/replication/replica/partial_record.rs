//! Lets a standby follow a new primary although its WAL ends with a partial record.
//!
//! A primary can crash while it writes a record that crosses a segment boundary. The next timeline then
//! forks at the start of that record. A standby that has the record's first segments requests the next
//! one, which the new primary has not written. If that segment arrives later, the standby crashes.
//! `pg_rewind` does not help, because no complete record has diverged.
//!
//! The agent therefore creates the files that a WAL receiver would have written up to the fork: the
//! timeline history files, and the new timeline's first segment. After a restart, PostgreSQL prefers that
//! segment to the old one. No existing file changes. The segment is created last, so the agent repeats
//! the procedure after a crash.

use super::error::ReplicaError;
use super::{ReplicaServer, history};
use crate::postgres::wal_segment::SEGMENT_BYTES;
use crate::server::data_files::file_error;
use atoll_common::fs::StagedFile;
use atoll_proto::Lsn;
use atoll_proto::internal::agent::PostgresAddress;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for querying the primary. Short, because the member's report is not refreshed meanwhile.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);
const PAGE_BYTES: u64 = 8 << 10;
/// The offset of `xlp_pageaddr`, the page's own LSN, in PostgreSQL's `XLogPageHeaderData`.
const PAGE_ADDRESS_OFFSET: u64 = 8;

impl ReplicaServer {
    /// Stops a detached standby and moves it to the next timeline, if a partial record at `end` would
    /// keep it from following the primary at `address`. Returns true if it did.
    ///
    /// `end` is the end of the last complete record. The WAL up to there must be a prefix of the primary's.
    ///
    /// # Errors
    ///
    /// Fails if the primary cannot be queried, or `pg_wal` cannot be read or written.
    pub(super) async fn skip_partial_record(&self, end: Lsn, address: &PostgresAddress) -> Result<bool, ReplicaError> {
        let wal_dir = self.layout.data_dir().join("pg_wal");
        let Some(timeline) = find_full_segment(&wal_dir, end).map_err(file_error(&wal_dir))? else { return Ok(false) };

        let histories = timeout(FETCH_TIMEOUT, self.fetch_histories(address, timeline, end)).await;
        let histories = histories.map_err(|_| ReplicaError::NotReady("timed out reading the timeline history"))??;
        let Some(&next_timeline) = histories.keys().last() else { return Ok(false) };

        // The newest file comes first, because an abandoned timeline's file alone would look like a divergence.
        for (later, text) in histories.iter().rev() {
            let path = wal_dir.join(format!("{later:08X}.history"));
            if !path.exists() {
                self.write_file(path, text)?;
            }
        }

        let old_path = segment_path(&wal_dir, timeline, end);
        let mut segment = std::fs::read(&old_path).map_err(file_error(&old_path))?;
        segment.truncate((end.0 % SEGMENT_BYTES) as usize);
        segment.resize(SEGMENT_BYTES as usize, 0);

        // The copy precedes the shutdown, so that a full disk causes no restarts.
        let new_path = segment_path(&wal_dir, next_timeline, end);
        let staged = StagedFile::create(&new_path, &segment, 0o600, |path| self.set_owner(path));
        let staged = staged.map_err(file_error(&new_path))?;

        tracing::info!(%end, next_timeline, "restarting the standby, because its WAL ends with a partial record");
        self.stop().await;
        staged.commit().map_err(file_error(&new_path))?;
        Ok(true)
    }

    /// Returns the primary's history files from after `timeline` up to the timeline that begins at `end`, by
    /// timeline ID. Returns none if `timeline` does not end there.
    async fn fetch_histories(
        &self,
        address: &PostgresAddress,
        timeline: i32,
        end: Lsn,
    ) -> Result<BTreeMap<i32, String>, ReplicaError> {
        let session = self.connect_to_peer(address).await?;
        let primary = history::query_primary(&session).await?;
        let Some(next_timeline) = primary.timeline_forked_at(timeline, end) else { return Ok(BTreeMap::new()) };

        // PostgreSQL looks for consecutive history files, also those of abandoned timelines.
        let mut histories = BTreeMap::new();
        for later in timeline + 1..=next_timeline {
            histories.insert(later, history::fetch_history_file(&session, later).await?);
        }

        Ok(histories)
    }
}

/// Returns the newest timeline that has the segment of `lsn`, if that segment's last page was written.
fn find_full_segment(wal_dir: &Path, lsn: Lsn) -> io::Result<Option<i32>> {
    let suffix = segment_suffix(lsn);
    let parse_timeline = |name: &str| i32::from_str_radix(name.strip_suffix(&suffix)?, 16).ok();
    let timelines = wal_dir.read_dir()?.flatten().filter_map(|entry| parse_timeline(entry.file_name().to_str()?));
    let Some(timeline) = timelines.max() else { return Ok(None) };

    let page_offset = SEGMENT_BYTES - PAGE_BYTES;
    let mut page_address = [0; 8];
    let segment = File::open(segment_path(wal_dir, timeline, lsn))?;
    segment.read_exact_at(&mut page_address, page_offset + PAGE_ADDRESS_OFFSET)?;

    // An unwritten page has zeros, or the older address of a recycled segment.
    let segment_start = lsn.0 - lsn.0 % SEGMENT_BYTES;
    Ok((u64::from_ne_bytes(page_address) == segment_start + page_offset).then_some(timeline))
}

fn segment_path(wal_dir: &Path, timeline: i32, lsn: Lsn) -> PathBuf {
    wal_dir.join(format!("{timeline:08X}{}", segment_suffix(lsn)))
}

/// Returns the part of a segment's file name that follows the timeline ID.
fn segment_suffix(lsn: Lsn) -> String {
    format!("{:08X}{:08X}", lsn.0 >> 32, (lsn.0 & 0xFFFF_FFFF) / SEGMENT_BYTES)
}
