//! Decides whether a group has the disk space for writes that add data.
//!
//! The goal is that the group can always commit a delete. That needs the primary and a write quorum.
//! A standby that the quorum does not need may fill its disk, so that one small disk stops no writes.

/// The state of one member's server and disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberDisk {
    /// The server is up, and its disk is above the reserve or unknown.
    HasRoom,
    /// The server is up, and its disk is below the reserve.
    BelowReserve,
    /// The server or its agent is down. Failover and the quorum check deal with that.
    Down,
}

/// Returns true if the group must reject writes that add data. `write_quorum` includes the primary.
pub fn is_group_full(primary: MemberDisk, standbys: &[MemberDisk], write_quorum: usize) -> bool {
    let standbys_with_room = standbys.iter().filter(|disk| **disk == MemberDisk::HasRoom).count();
    match primary {
        MemberDisk::BelowReserve => true,
        MemberDisk::HasRoom => standbys.contains(&MemberDisk::BelowReserve) && 1 + standbys_with_room < write_quorum,
        MemberDisk::Down => false,
    }
}

#[cfg(test)]
mod tests {
    use super::MemberDisk::{BelowReserve, Down, HasRoom};
    use super::*;

    #[test]
    fn group_is_full_if_its_primary_or_its_quorum_lacks_room() {
        assert!(!is_group_full(HasRoom, &[], 1));
        assert!(is_group_full(BelowReserve, &[], 1));
        assert!(is_group_full(BelowReserve, &[HasRoom, HasRoom], 2));

        assert!(!is_group_full(HasRoom, &[BelowReserve, HasRoom], 2));
        assert!(is_group_full(HasRoom, &[BelowReserve], 2));
        assert!(is_group_full(HasRoom, &[BelowReserve, Down], 2));
    }

    #[test]
    fn outage_is_not_reported_as_a_full_disk() {
        assert!(!is_group_full(HasRoom, &[Down, Down], 2));
        assert!(!is_group_full(Down, &[HasRoom, BelowReserve], 2));
    }
}
