//! Combines the responses of all groups of one side, so that the state machine treats a side with
//! several groups like a single server.

use atoll_proto::GroupId;
use atoll_proto::internal::moves::{MoveResponse, TableChecksum};
use std::collections::BTreeMap;

/// The response of one side of a move to a command.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SideResponse {
    /// True if every group has completed the operation.
    pub done: bool,
    /// The marker of each group that returned one.
    pub markers: BTreeMap<GroupId, u64>,
    /// Each table's total over all groups. `None` unless every group returned checksums.
    pub checksums: Option<Vec<TableChecksum>>,
}

impl SideResponse {
    /// Combines each group's response, or the reason why the command failed on that group.
    ///
    /// # Errors
    /// Returns the first group's failure, or a description of a malformed checksum.
    pub fn combine(results: impl IntoIterator<Item = (GroupId, Result<MoveResponse, String>)>) -> Result<Self, String> {
        let mut side = Self { done: true, checksums: Some(Vec::new()), ..Self::default() };

        for (group, result) in results {
            let MoveResponse { done, marker, checksums, wait_reason: _, lock_held_ms: _ } = result?;

            side.done &= done;
            if let Some(marker) = marker {
                side.markers.insert(group, marker);
            }
            side.checksums = side.checksums.zip(checksums).map(|(earlier, later)| [earlier, later].concat());
        }

        side.checksums = side.checksums.map(total_per_table).transpose()?;
        Ok(side)
    }
}

/// Adds up the checksums of each table. The result is sorted by table.
fn total_per_table(checksums: Vec<TableChecksum>) -> Result<Vec<TableChecksum>, String> {
    let mut totals: BTreeMap<String, (u64, i128)> = BTreeMap::new();
    for TableChecksum { table, rows, hash_sum } in checksums {
        let Ok(hash_sum) = hash_sum.parse::<i128>() else {
            return Err(format!("an agent returned the malformed checksum {hash_sum:?} for table {table}"));
        };

        let (total_rows, total_hash_sum) = totals.entry(table).or_default();
        *total_rows = total_rows.wrapping_add(rows);
        *total_hash_sum = total_hash_sum.wrapping_add(hash_sum);
    }

    let totals = totals.into_iter();
    Ok(totals.map(|(table, (rows, sum))| TableChecksum { table, rows, hash_sum: sum.to_string() }).collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn combine<const N: usize>(results: [Result<MoveResponse, String>; N]) -> Result<SideResponse, String> {
        SideResponse::combine((1..).map(GroupId).zip(results))
    }

    fn checksum(table: &str, rows: u64, hash_sum: &str) -> TableChecksum {
        TableChecksum { table: table.to_owned(), rows, hash_sum: hash_sum.to_owned() }
    }

    fn checksummed(marker: u64, checksums: Vec<TableChecksum>) -> MoveResponse {
        MoveResponse { marker: Some(marker), checksums: Some(checksums), ..MoveResponse::done() }
    }

    #[test]
    fn side_is_done_only_if_every_group_is() {
        let done = Ok(MoveResponse::done());
        let pending = Ok(MoveResponse::pending(Some("copying".to_owned())));
        assert!(combine([done.clone(), done.clone()]).unwrap().done);
        let side = combine([done.clone(), pending.clone(), done.clone()]).unwrap();
        assert!(!side.done);
        assert_eq!(combine([done, pending, Err("down".to_owned())]), Err("down".to_owned()));
    }

    #[test]
    fn checksums_are_added_per_table_and_markers_are_listed_per_group() {
        let first = checksummed(7, vec![checksum("b", 1, "-5"), checksum("a", 2, "18446744073709551616")]);
        let second = checksummed(3, vec![checksum("a", 3, "4"), checksum("b", 0, "0")]);
        let side = combine([Ok(first.clone()), Ok(second)]).unwrap();
        assert_eq!(side.checksums.unwrap(), [checksum("a", 5, "18446744073709551620"), checksum("b", 1, "-5")]);
        assert_eq!(side.markers, BTreeMap::from([(GroupId(1), 7), (GroupId(2), 3)]));
        assert_eq!(combine([Ok(MoveResponse::done()), Ok(first)]).unwrap().checksums, None);
        assert!(combine([Ok(checksummed(1, vec![checksum("a", 1, "x")]))]).is_err());
    }
}
