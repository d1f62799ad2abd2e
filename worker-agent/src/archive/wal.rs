//! Timeline histories, and PostgreSQL's queue of files to archive.

use crate::postgres::wal_segment::{SEGMENT_BYTES, WalSegment};
use crate::server::data_files::{InitError, file_error};
use atoll_proto::Lsn;
use std::collections::BTreeSet;
use std::path::Path;

pub(super) fn history_file_name(timeline: u32) -> String {
    format!("{timeline:08X}.history")
}

/// Returns the complete segments of the earlier timelines in `history` that follow `archived`, in
/// order. `history` is the text of the current timeline's history file.
///
/// The segment in which a timeline ends is not included, because the next timeline has a copy of it.
pub(super) fn inherited_segments(history: &str, archived: WalSegment) -> Vec<WalSegment> {
    let mut segments = Vec::new();
    let mut first_number = 0;
    for (timeline, end) in history.lines().filter_map(parse_history_line) {
        let end_number = end.0 / SEGMENT_BYTES;
        if timeline == archived.timeline {
            first_number = first_number.max(archived.number + 1);
        }
        if timeline >= archived.timeline {
            segments.extend((first_number..end_number).map(|number| WalSegment { timeline, number }));
        }
        first_number = end_number;
    }

    debug_assert!(segments.iter().all(|segment| *segment > archived), "archived WAL is never pushed again");
    segments
}

/// Returns a timeline and the LSN at which it ended.
fn parse_history_line(line: &str) -> Option<(u32, Lsn)> {
    let mut fields = line.split_whitespace();
    let timeline = fields.next()?.parse().ok()?;
    let end = fields.next()?.parse().ok()?;
    Some((timeline, end))
}

/// The names of the files that PostgreSQL has completed and not archived yet.
#[derive(Debug)]
pub(super) struct ArchiveQueue(BTreeSet<String>);

impl ArchiveQueue {
    pub(super) fn read(data_dir: &Path) -> Result<Self, InitError> {
        let directory = data_dir.join("pg_wal/archive_status");
        let mut names = BTreeSet::new();
        for entry in std::fs::read_dir(&directory).map_err(file_error(&directory))? {
            let name = entry.map_err(file_error(&directory))?.file_name();
            if let Some(name) = name.to_str().and_then(|name| name.strip_suffix(".ready")) {
                names.insert(name.to_owned());
            }
        }

        Ok(Self(names))
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.contains(name)
    }

    pub(super) fn oldest(&self) -> Option<&str> {
        self.0.first().map(String::as_str)
    }

    pub(super) fn segments(&self) -> impl Iterator<Item = WalSegment> {
        self.0.iter().filter_map(|name| WalSegment::parse(name))
    }

    /// Returns true if the WAL before `lsn` is archived. Its segment must have been completed before
    /// the queue was read.
    pub(super) fn is_archived(&self, lsn: Lsn) -> bool {
        let last_number = lsn.0.saturating_sub(1) / SEGMENT_BYTES;
        self.segments().all(|segment| segment.number > last_number)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_complete_unarchived_segments_of_ancestors_are_inherited() {
        let history = "1\t0/5000158\tno recovery target specified\n\n2\t0/8000000\tno recovery target specified\n";
        let inherited = |timeline, number| -> Vec<(u32, u64)> {
            let segments = inherited_segments(history, WalSegment { timeline, number });
            segments.iter().map(|segment| (segment.timeline, segment.number)).collect()
        };
        assert_eq!(inherited(1, 2), [(1, 3), (1, 4), (2, 5), (2, 6), (2, 7)]);
        assert_eq!(inherited(1, 9), [(2, 5), (2, 6), (2, 7)], "the first primary archived diverged WAL");
        assert_eq!(inherited(2, 6), [(2, 7)]);
        assert!(inherited(3, 8).is_empty());
    }

    #[test]
    fn wal_is_archived_only_before_the_oldest_queued_segment() {
        let names = ["000000010000000000000002.00000028.backup", "000000010000000000000003"];
        let queue = ArchiveQueue(names.map(str::to_owned).into());
        assert!(queue.is_archived(Lsn(3 * SEGMENT_BYTES)));
        assert!(!queue.is_archived(Lsn(3 * SEGMENT_BYTES + 1)));
        assert!(!queue.is_archived(Lsn(9 * SEGMENT_BYTES)));
    }
}
