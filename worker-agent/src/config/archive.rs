//! The `[archive]` section: WAL archiving and base backups with pgBackRest.

use super::{ConfigError, reject};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

const HOUR_SECONDS: u64 = 60 * 60;

/// The `[archive]` section. All workers of a group need the same repository.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ArchiveSection {
    /// Absolute path of the pgBackRest repository: a directory that all workers share and that
    /// PostgreSQL's user can write to, or the prefix in the S3 bucket.
    pub path: PathBuf,
    /// File with a passphrase that encrypts the repository. It cannot be changed later, and a
    /// restore needs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cipher_pass_file: Option<PathBuf>,
    /// Longest time in seconds that a write waits before its WAL is sent to the archive.
    #[serde(default = "default_timeout_seconds")]
    pub timeout_seconds: u32,
    /// Interval in hours between base backups. They are incremental unless a full one is due.
    #[serde(default = "default_backup_interval_hours")]
    pub backup_interval_hours: u32,
    /// Interval in days between full base backups.
    #[serde(default = "default_full_backup_interval_days")]
    pub full_backup_interval_days: u32,
    /// Number of days that stay restorable. Older base backups and their WAL are deleted.
    #[serde(default = "default_retention_days")]
    pub retention_days: u32,
    /// Name or path of the pgBackRest binary.
    #[serde(default = "default_binary")]
    pub binary: PathBuf,
    /// The S3 bucket that holds the repository. Without this section, `path` is a directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3Section>,
    /// Additional pgBackRest options, such as `process-max = "4"`. They override the agent's. A `_`
    /// in a name stands for `-`. Booleans are `"y"` or `"n"`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
}

/// The `[archive.s3]` section.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct S3Section {
    /// Name of the bucket, which must exist.
    pub bucket: String,
    /// Host of the S3 service with an optional port, such as `s3.eu-west-1.amazonaws.com`. The
    /// prefix `http://` disables TLS.
    pub endpoint: String,
    /// Region of the bucket.
    pub region: String,
    /// File with the access key ID. Without it and `secret_file`, the instance role is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
    /// File with the secret access key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_file: Option<PathBuf>,
    /// `host` puts the bucket in the host name. `path` puts it in the path, which most self-hosted
    /// services need.
    #[schemars(with = "String")]
    #[serde(default)]
    pub uri_style: S3UriStyle,
    /// File with the CAs that sign the service's certificate. PostgreSQL's user must be able to read
    /// it. Defaults to the system's CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
}

/// The position of the bucket's name in an S3 URL.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum S3UriStyle {
    #[default]
    Host,
    Path,
}

impl ArchiveSection {
    /// Returns the longest time that WAL stays unarchived.
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout_seconds.into())
    }

    /// Returns the interval between base backups.
    pub fn backup_interval(&self) -> Duration {
        Duration::from_secs(u64::from(self.backup_interval_hours) * HOUR_SECONDS)
    }

    /// Returns the interval between full base backups.
    pub fn full_backup_interval(&self) -> Duration {
        Duration::from_secs(u64::from(self.full_backup_interval_days) * 24 * HOUR_SECONDS)
    }

    /// Returns the paths that are relative to the agent's working directory. A binary's bare name is
    /// not one of them, because it is looked up in `PATH`.
    pub(super) fn local_paths(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let binary = (self.binary.components().count() > 1).then_some(&mut self.binary);
        let s3_files = self.s3.iter_mut().flat_map(|s3| [&mut s3.key_file, &mut s3.secret_file, &mut s3.ca_file]);
        s3_files.flatten().chain(&mut self.cipher_pass_file).chain(binary)
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        if !self.path.is_absolute() {
            return reject("archive.path", "must start with `/`, also in an S3 bucket");
        }

        let amounts = [
            ("archive.timeout_seconds", self.timeout_seconds),
            ("archive.backup_interval_hours", self.backup_interval_hours),
            ("archive.full_backup_interval_days", self.full_backup_interval_days),
            ("archive.retention_days", self.retention_days),
        ];
        if let Some((key, _)) = amounts.into_iter().find(|(_, amount)| *amount == 0) {
            return reject(key, "must be at least 1");
        }

        if self.s3.as_ref().is_some_and(|s3| s3.key_file.is_some() != s3.secret_file.is_some()) {
            return reject("archive.s3.key_file", "requires both `key_file` and `secret_file`, or neither");
        }

        // With this option, pgBackRest reports success for WAL that it discards.
        if self.options.keys().any(|name| name.replace('_', "-") == "archive-push-queue-max") {
            return reject("archive.options", "remove `archive-push-queue-max`, which leaves gaps in the archive");
        }

        Ok(())
    }
}

fn default_timeout_seconds() -> u32 {
    60
}

fn default_backup_interval_hours() -> u32 {
    24
}

fn default_full_backup_interval_days() -> u32 {
    7
}

fn default_retention_days() -> u32 {
    14
}

fn default_binary() -> PathBuf {
    PathBuf::from("pgbackrest")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn invalid_key(text: &str) -> Option<&'static str> {
        match toml::from_str::<ArchiveSection>(text).unwrap().validate() {
            Err(ConfigError::Setting { key, .. }) => Some(key),
            Ok(()) | Err(ConfigError::Load { .. }) => None,
        }
    }

    #[test]
    fn invalid_archive_settings_are_named() {
        assert_eq!(invalid_key("path = '/repo'"), None);
        assert_eq!(invalid_key("path = 'repo'"), Some("archive.path"));
        assert_eq!(invalid_key("path = '/repo'\nretention_days = 0"), Some("archive.retention_days"));
        assert_eq!(invalid_key("path = '/repo'\noptions.archive_push_queue_max = '1GB'"), Some("archive.options"));
        let one_key = "path = '/repo'\n[s3]\nbucket = 'b'\nendpoint = 'e'\nregion = 'r'\nkey_file = 'k'";
        assert_eq!(invalid_key(one_key), Some("archive.s3.key_file"));
    }
}
