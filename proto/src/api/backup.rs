//! The backup format: newline-delimited JSON that covers all collections.
//!
//! A backup starts with a header. Each collection follows as one line with its definition and one
//! line per entry. A trailer with the entry count comes last, so a backup without one is truncated.

use crate::api::entry::NewEntry;
use crate::api::rebalance::RebalancePolicy;
use crate::{CatalogVersion, CollectionName, CollectionSettings, Namespace};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The format version that this build writes, and the newest that it can read.
pub const BACKUP_FORMAT_VERSION: u32 = 1;

/// A backup line other than an entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum BackupControlLine {
    /// The header, which is the first line.
    Backup(BackupHeader),
    /// The start of a collection. The entries that follow belong to it.
    Collection(BackupCollection),
    /// The trailer, which is the last line.
    End(BackupTrailer),
}

/// The first line of a backup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupHeader {
    /// The version of the backup format.
    pub format: u32,
    /// The ID of the cluster that was backed up.
    pub cluster: String,
    /// The catalog version at which the backup was taken.
    pub catalog_version: CatalogVersion,
    /// The backup contains every write that was acknowledged before this time (RFC 3339, UTC).
    pub taken_at: String,
    /// Each server is read from a single snapshot. All snapshots were taken within this many
    /// milliseconds after `taken_at`.
    pub within_ms: u64,
    /// The parts of the catalog that clients depend on, other than the collections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catalog: Option<Box<BackupCatalog>>,
}

/// The parts of the catalog that a backup has in its header.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct BackupCatalog {
    /// The collection that each alias points to.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, String>))]
    pub aliases: BTreeMap<CollectionName, CollectionName>,
    /// The number of shards of each isolated or spread namespace.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, u32>))]
    pub dedicated_namespaces: BTreeMap<Namespace, u32>,
    /// Null if no policy was set.
    pub rebalance_policy: Option<RebalancePolicy>,
    /// The names of the unexpired API keys.
    pub api_keys: Vec<String>,
    /// The names of the unexpired SQL logins.
    pub sql_logins: Vec<String>,
    /// Null unless the backup was taken with `credentials=true`.
    pub credentials: Option<BackupCredentials>,
}

/// The hashes and privileges of API keys and SQL logins, and the body of
/// `POST /v1/admin/backup/credentials`. Clients pass the records on unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupCredentials {
    /// The record of each API key, by ID.
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    pub api_keys: serde_json::Value,
    /// The record of each SQL login, by name.
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    pub sql_logins: serde_json::Value,
}

/// Response of `POST /v1/admin/backup/credentials`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestoreCredentialsResponse {
    /// Describes each key or login that was not restored, with the reason.
    pub skipped: Vec<String>,
}

/// The definition of a collection in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupCollection {
    /// The collection's name.
    pub name: CollectionName,
    /// The collection's settings.
    pub settings: CollectionSettings,
}

/// The last line of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupTrailer {
    /// The total number of entries in the backup.
    pub entries: u64,
}

/// An entry line of a backup, and the input of `POST /v1/collections/{c}/restore`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct BackupEntry {
    /// The entry's content.
    pub entry: NewEntry,
    /// The entry's version and timestamps.
    pub written: EntrySystemFields,
}

/// The fields of an entry that Atoll maintains: its version and timestamps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct EntrySystemFields {
    /// The entry's version.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub version: i64,
    /// The time of the first write (RFC 3339, UTC).
    pub created_at: String,
    /// The time of the last change (RFC 3339, UTC).
    pub updated_at: String,
    /// The expiry time (RFC 3339, UTC). Null if the entry never expires.
    #[serde(default)]
    pub expires_at: Option<String>,
}

crate::types::object::only_objects!(BackupEntry, EntrySystemFields);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn control_lines_and_entry_lines_are_distinguished() {
        let lines = [
            r#"{"backup":{"format":1,"cluster":"c","catalog_version":7,"taken_at":"2026-01-02T03:04:05Z","within_ms":3}}"#,
            r#"{"end":{"entries":2}}"#,
        ];
        for line in lines {
            let control_line: BackupControlLine = serde_json::from_str(line).unwrap();
            assert_eq!(serde_json::to_string(&control_line).unwrap(), line);
        }
        let extended = r#"{"end":{"entries":2,"seconds":1}}"#;
        assert_eq!(
            serde_json::from_str::<BackupControlLine>(extended).unwrap(),
            BackupControlLine::End(BackupTrailer { entries: 2 })
        );
        let entry =
            r#"{"entry":{"namespace":"n","key":"k"},"written":{"version":3,"created_at":"a","updated_at":"b"}}"#;
        assert!(serde_json::from_str::<BackupControlLine>(entry).is_err());
        assert_eq!(serde_json::from_str::<BackupEntry>(entry).unwrap().written.version, 3);
    }
}
