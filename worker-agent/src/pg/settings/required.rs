//! The PostgreSQL settings that durability, fencing and promotion depend on.
//!
//! `synchronous_commit` and `row_security` are not listed: every Atoll session sets them itself.

/// A setting that an administrator must not override.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Required {
    pub(super) name: &'static str,
    /// The value, as `pg_settings.setting` shows it. `None` if the value changes with the server's
    /// role: it must then come from `atoll.replica.conf`.
    pub(super) value: Option<&'static str>,
}

const fn fixed(name: &'static str, value: &'static str) -> Required {
    Required { name, value: Some(value) }
}

const fn by_role(name: &'static str) -> Required {
    Required { name, value: None }
}

/// A committed write survives a crash, and damage is reported instead of being skipped.
const DURABILITY: [Required; 6] = [
    fixed("full_page_writes", "on"),
    fixed("data_sync_retry", "off"),
    fixed("zero_damaged_pages", "off"),
    fixed("ignore_checksum_failure", "off"),
    fixed("ignore_invalid_pages", "off"),
    fixed("wal_level", "logical"),
];

/// The primary counts exactly the in-sync standbys, and a fenced standby receives no more WAL.
const FENCING: [Required; 6] = [
    by_role("synchronous_standby_names"),
    by_role("primary_conninfo"),
    by_role("wal_receiver_timeout"),
    by_role("wal_receiver_status_interval"),
    fixed("primary_slot_name", ""),
    fixed("restore_command", ""),
];

/// A standby replays all of its WAL promptly, reports its LSN, and is promoted only by its agent.
const PROMOTION: [Required; 11] = [
    fixed("hot_standby", "on"),
    fixed("recovery_min_apply_delay", "0"),
    fixed("recovery_target", ""),
    fixed("recovery_target_lsn", ""),
    fixed("recovery_target_name", ""),
    fixed("recovery_target_time", ""),
    fixed("recovery_target_xid", ""),
    fixed("recovery_target_timeline", "latest"),
    by_role("max_standby_streaming_delay"),
    by_role("max_standby_archive_delay"),
    by_role("wal_retrieve_retry_interval"),
];

/// Returns the required settings of a server. A server that is not a member of a replicated group
/// has only the durability settings, so that an operator can recover it from a WAL archive.
pub(super) fn list(fsync: bool, is_member: bool, major_version: u32) -> Vec<Required> {
    let mut required = vec![fixed("fsync", if fsync { "on" } else { "off" })];
    required.extend(DURABILITY);
    if is_member {
        required.extend(FENCING.into_iter().chain(PROMOTION));
        // PostgreSQL 16 removed this setting.
        required.extend((major_version < 16).then_some(fixed("promote_trigger_file", "")));
    }
    required
}
