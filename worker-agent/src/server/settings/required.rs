//! The PostgreSQL settings that durability, fencing and promotion depend on.
//!
//! `synchronous_commit` and `row_security` are not listed: Atoll sets them itself, per session or
//! per write transaction.

/// A setting that an administrator must not override.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RequiredSetting {
    pub(crate) name: &'static str,
    /// The value, as `pg_settings.setting` shows it. `None` if the value must come from
    /// `atoll.replica.conf`, which the agent generates for the server's role in its group.
    pub(super) value: Option<&'static str>,
}

const fn fixed(name: &'static str, value: &'static str) -> RequiredSetting {
    RequiredSetting { name, value: Some(value) }
}

const fn from_replica_conf(name: &'static str) -> RequiredSetting {
    RequiredSetting { name, value: None }
}

/// A committed write survives a crash, and damage is reported instead of being skipped.
const DURABILITY: [RequiredSetting; 5] = [
    fixed("full_page_writes", "on"),
    fixed("data_sync_retry", "off"),
    fixed("zero_damaged_pages", "off"),
    fixed("ignore_checksum_failure", "off"),
    fixed("ignore_invalid_pages", "off"),
];

/// The primary counts exactly the in-sync standbys, and a fenced standby receives no more WAL.
const FENCING: [RequiredSetting; 6] = [
    from_replica_conf("synchronous_standby_names"),
    from_replica_conf("primary_conninfo"),
    from_replica_conf("wal_receiver_timeout"),
    from_replica_conf("wal_receiver_status_interval"),
    fixed("primary_slot_name", ""),
    fixed("restore_command", ""),
];

/// A standby replays all of its WAL promptly, reports its LSN, and is promoted only by its agent.
const PROMOTION: [RequiredSetting; 11] = [
    fixed("hot_standby", "on"),
    fixed("recovery_min_apply_delay", "0"),
    fixed("recovery_target", ""),
    fixed("recovery_target_lsn", ""),
    fixed("recovery_target_name", ""),
    fixed("recovery_target_time", ""),
    fixed("recovery_target_xid", ""),
    fixed("recovery_target_timeline", "latest"),
    from_replica_conf("max_standby_streaming_delay"),
    from_replica_conf("max_standby_archive_delay"),
    from_replica_conf("wal_retrieve_retry_interval"),
];

/// Returns the required settings of a server. A server that is not a member of a replicated group
/// has only the durability settings, so that an operator can recover it from a WAL archive.
///
/// `fsync` is the agent's `postgres.fsync` setting, which only tests should disable.
pub(super) fn list(fsync: bool, is_member: bool, major_version: u32) -> Vec<RequiredSetting> {
    let mut required = vec![fixed("fsync", if fsync { "on" } else { "off" })];
    required.extend(DURABILITY);

    if is_member {
        required.extend(FENCING.into_iter().chain(PROMOTION));
        // PostgreSQL 16 removed this setting.
        if major_version < 16 {
            required.push(fixed("promote_trigger_file", ""));
        }
    }

    required
}
