//! Removes overrides of required settings from PostgreSQL's configuration files.
//!
//! PostgreSQL reads `postgresql.conf` with its includes, then `postgresql.auto.conf`, and the last
//! assignment wins. The agent therefore keeps an include of `atoll.replica.conf` as the last line
//! of the first file, and deletes assignments from the second. It never edits files that an
//! administrator has included.

use super::required::RequiredSetting;
use super::{SettingsEnforcer, conf};
use crate::server::data_files;
use crate::server::data_files::InitError;
use atoll_common::fs::StagedFile;
use atoll_proto::internal::server_issue::{IssueKind, RESTORING_STANDBYS_SETTING};
use rustix::fs::{Mode, OFlags};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

const INCLUDE_REPLICA_CONF: &str = "include_if_exists 'atoll.replica.conf'";
const STANDBY_NAMES: &str = "synchronous_standby_names";
const MAX_REWRITE_ATTEMPTS: usize = 5;

/// The state of the server that will read the corrected files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReloadMode {
    /// The server reads the files when it starts.
    NotRunning,
    /// The server reloads the files.
    Running {
        /// True if the effective `synchronous_standby_names` is not the agent's.
        standbys_overridden: bool,
    },
}

/// The result of [`SettingsEnforcer::correct_files`].
#[derive(Debug, Default)]
pub(crate) struct FileCorrections {
    /// The overrides that were deleted from `postgresql.auto.conf`.
    pub(crate) removed: Vec<IssueKind>,
    /// True if a file changed, so that a running server needs a reload.
    pub(crate) changed: bool,
}

impl SettingsEnforcer {
    /// Corrects both files. The function is idempotent, and each file changes atomically.
    pub(crate) fn correct_files(
        &self,
        required: &[RequiredSetting],
        reload: ReloadMode,
    ) -> Result<FileCorrections, InitError> {
        let path = self.layout.data_dir().join("postgresql.auto.conf");
        let set_owner = |path: &Path| self.account.as_ref().map_or(Ok(()), |account| account.chown(path));
        let rewritten = remove_overrides(&path, required, reload, set_owner).map_err(data_files::file_error(&path))?;

        let mut changed = rewritten.is_some();
        let names = rewritten.unwrap_or_default();
        let source = path.display().to_string();
        let removed = names.into_iter().map(|name| IssueKind::SettingOverride { name, source: source.clone() });

        match self.include_agent_settings_last() {
            Ok(appended) => changed |= appended,
            // An override that this leaves in effect is reported as uncorrected.
            Err(error) => tracing::debug!(%error, "failed to correct postgresql.conf"),
        }

        Ok(FileCorrections { removed: removed.collect(), changed })
    }

    /// Returns true if `postgresql.conf` had to change.
    fn include_agent_settings_last(&self) -> io::Result<bool> {
        let path = self.layout.data_dir().join("postgresql.conf");
        if !self.layout.replica_settings_file().exists() || agent_settings_are_last(&read(&path)?) {
            return Ok(false);
        }

        data_files::append_line(&path, INCLUDE_REPLICA_CONF)?;
        Ok(true)
    }
}

/// Rewrites `postgresql.auto.conf` at `path` and returns the names of the removed settings, or
/// `None` if the file needs no change.
///
/// `ALTER SYSTEM` also replaces this file, under a lock that the agent cannot take. The file is
/// therefore read again after the slow flush, so that a concurrent assignment is not overwritten.
/// Only the moment between that read and the rename remains unprotected.
fn remove_overrides(
    path: &Path,
    required: &[RequiredSetting],
    reload: ReloadMode,
    set_owner: impl Fn(&Path) -> io::Result<()>,
) -> io::Result<Option<Vec<String>>> {
    for _ in 0..MAX_REWRITE_ATTEMPTS {
        let before = read(path)?;
        let (after, removed) = without_overrides(&before, required, reload);
        if after == before {
            return Ok(None);
        }

        let staged = StagedFile::create(path, &after, 0o600, &set_owner)?;
        if read(path)? == before {
            staged.commit()?;
            return Ok(Some(removed));
        }
    }

    Err(io::Error::other("another process keeps changing the file"))
}

/// Reads a file without following a symbolic link, because the agent may run as root. A missing
/// file is empty.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    match rustix::fs::open(path, OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
        Ok(file) => File::from(file).read_to_end(&mut text).map(|_| text),
        Err(rustix::io::Errno::NOENT) => Ok(text),
        Err(error) => Err(error.into()),
    }
}

/// Returns the new content of `postgresql.auto.conf` and the names of the removed settings.
///
/// After a reload, commits do not wait for standbys until the checkpointer has processed the new
/// `synchronous_standby_names`. A marker line therefore replaces an override of that setting. While
/// the marker is set, coordinators count no `quorum` commit as replicated. A later call removes it.
fn without_overrides(text: &[u8], required: &[RequiredSetting], reload: ReloadMode) -> (Vec<u8>, Vec<String>) {
    debug_assert!(
        required.iter().all(|setting| setting_name(setting.name.as_bytes()) == setting.name),
        "required settings have lowercase names"
    );

    let mut output = Vec::new();
    let mut removed = Vec::new();
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        let name = setting_name(line);
        let is_override = name.starts_with("atoll.") || required.iter().any(|setting| setting.name == name);
        if !is_override {
            output.extend(line);
        } else if name != RESTORING_STANDBYS_SETTING {
            removed.push(name);
        }
    }

    if let ReloadMode::Running { standbys_overridden } = reload
        && (standbys_overridden || removed.iter().any(|name| name == STANDBY_NAMES))
    {
        if output.last().is_some_and(|byte| *byte != b'\n') {
            output.push(b'\n');
        }
        output.extend(format!("{RESTORING_STANDBYS_SETTING} = 'on'\n").bytes());
    }

    (output, removed)
}

/// Returns the lowercase name that a line assigns. It is empty for a comment or a blank line.
pub(crate) fn setting_name(line: &[u8]) -> String {
    let name = line.trim_ascii_start().iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"_.".contains(byte));
    name.map(|byte| char::from(byte.to_ascii_lowercase())).collect()
}

/// `atoll.conf` ends by including `atoll.replica.conf`, so either include may be the last line.
fn agent_settings_are_last(text: &[u8]) -> bool {
    let last = text.rsplit(|byte| *byte == b'\n').find(|line| !setting_name(line).is_empty());
    last.is_some_and(|line| {
        [conf::INCLUDE_ATOLL_CONF, INCLUDE_REPLICA_CONF].map(str::as_bytes).contains(&line.trim_ascii())
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::server::settings::required;

    const RUNNING: ReloadMode = ReloadMode::Running { standbys_overridden: false };

    #[test]
    fn only_required_settings_are_removed() {
        let text = b"# fsync = off\nwork_mem = '8MB'\n  FSync off\natoll.synchronous_set = ''\nrestore_command='cp'\n\
            x.y = '\xe9'";
        let (output, removed) = without_overrides(text, &required::list(true, true, 18), RUNNING);
        assert_eq!(output, b"# fsync = off\nwork_mem = '8MB'\nx.y = '\xe9'");
        assert_eq!(removed, ["fsync", "atoll.synchronous_set", "restore_command"]);
        let (_, removed) = without_overrides(text, &required::list(true, false, 18), RUNNING);
        assert_eq!(removed, ["fsync", "atoll.synchronous_set"], "a server without standbys may replay an archive");
    }

    #[test]
    fn a_marker_replaces_overridden_standbys_for_one_round() {
        let required = required::list(true, true, 18);
        let text = b"synchronous_standby_names = ''\njit = on";
        let (marked, _) = without_overrides(text, &required, RUNNING);
        assert_eq!(marked, b"jit = on\natoll.restoring_standby_names = 'on'\n");
        assert_eq!(without_overrides(&marked, &required, RUNNING), (b"jit = on\n".to_vec(), Vec::new()));
        assert_eq!(without_overrides(text, &required, ReloadMode::NotRunning).0, b"jit = on");
    }

    #[test]
    fn alter_system_during_the_rewrite_is_not_lost() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("postgresql.auto.conf");
        std::fs::write(&path, "fsync = off\n").unwrap();
        let alter_system = |_: &Path| std::fs::write(&path, "fsync = off\nwork_mem = '9MB'\nhot_standby = off\n");
        let removed = remove_overrides(&path, &required::list(true, true, 18), RUNNING, alter_system).unwrap();
        assert_eq!(removed.unwrap(), ["fsync", "hot_standby"]);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "work_mem = '9MB'\n");
    }

    #[test]
    fn an_assignment_after_the_include_is_detected() {
        assert!(agent_settings_are_last(b"jit = on\ninclude 'atoll.conf'\n\n# comment\n"));
        assert!(!agent_settings_are_last(b"include 'atoll.conf'\ninclude_dir 'conf.d'\n"));
    }
}
