//! Removes overrides of required settings from PostgreSQL's configuration files.
//!
//! PostgreSQL reads `postgresql.conf` with its includes, then `postgresql.auto.conf`, and the last
//! assignment wins. The agent therefore keeps `atoll.replica.conf` as the last line of the first
//! file, and deletes assignments from the second. It never edits an administrator's own files.

use super::Enforcer;
use super::required::Required;
use crate::files::write_whole_of;
use crate::pg::init::{self, InitError};
use atoll_proto::issue::{IssueKind, RESTORING_STANDBYS_SETTING};
use rustix::fs::{Mode, OFlags};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

const INCLUDE_REPLICA_CONF: &str = "include_if_exists 'atoll.replica.conf'";
const STANDBY_NAMES: &str = "synchronous_standby_names";

/// The state of the server that will read the corrected files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reload {
    /// The server reads the files when it starts.
    NotRunning,
    /// The server reloads the files.
    Running {
        /// True if the effective `synchronous_standby_names` is not the agent's.
        standbys_overridden: bool,
    },
}

/// The result of [`Enforcer::correct_files`].
#[derive(Debug, Default)]
pub(super) struct Corrections {
    /// The overrides that were deleted from `postgresql.auto.conf`.
    pub(super) removed: Vec<IssueKind>,
    /// True if a file changed, so that a running server needs a reload.
    pub(super) changed: bool,
}

impl Enforcer {
    /// Corrects both files. The function is idempotent, and each file changes atomically.
    pub(super) fn correct_files(&self, required: &[Required], reload: Reload) -> Result<Corrections, InitError> {
        let path = self.layout.data_dir().join("postgresql.auto.conf");
        let before = read(&path).map_err(init::at(&path))?;
        let (after, names) = without_overrides(&before, required, reload);
        let mut changed = after != before;
        if changed {
            let set_owner = |path: &Path| self.account.as_ref().map_or(Ok(()), |account| account.own(path));
            write_whole_of(&path, &after, set_owner).map_err(init::at(&path))?;
        }
        let source = path.display().to_string();
        let removed = names.into_iter().map(|name| IssueKind::SettingOverride { name, source: source.clone() });

        match self.include_agent_settings_last() {
            Ok(appended) => changed |= appended,
            // An override that this leaves in effect is reported as uncorrected.
            Err(error) => tracing::debug!(%error, "failed to correct postgresql.conf"),
        }
        Ok(Corrections { removed: removed.collect(), changed })
    }

    /// Returns true if `postgresql.conf` had to change.
    fn include_agent_settings_last(&self) -> io::Result<bool> {
        let path = self.layout.data_dir().join("postgresql.conf");
        if !self.layout.replica_settings().exists() || agent_settings_are_last(&read(&path)?) {
            return Ok(false);
        }
        init::append_line(&path, INCLUDE_REPLICA_CONF).map(|()| true)
    }
}

/// Reads a file without following a symbolic link, because the agent may run as root. A missing
/// file is empty.
fn read(path: &Path) -> io::Result<Vec<u8>> {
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
/// `synchronous_standby_names`. A marker line therefore replaces an override of that setting. The
/// marker makes the coordinators' commit check fail, and the next call removes it.
fn without_overrides(text: &[u8], required: &[Required], reload: Reload) -> (Vec<u8>, Vec<String>) {
    let (mut output, mut removed) = (Vec::new(), Vec::new());
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        let name = setting_name(line);
        if name.starts_with("atoll.") || required.iter().any(|setting| setting.name == name) {
            removed.extend((name != RESTORING_STANDBYS_SETTING).then_some(name));
        } else {
            output.extend(line);
        }
    }
    if let Reload::Running { standbys_overridden } = reload
        && (standbys_overridden || removed.iter().any(|name| name == STANDBY_NAMES))
    {
        output.extend(output.last().is_some_and(|byte| *byte != b'\n').then_some(b'\n'));
        output.extend(format!("{RESTORING_STANDBYS_SETTING} = 'on'\n").bytes());
    }
    (output, removed)
}

/// Returns the lowercase name that a line assigns. It is empty for a comment or a blank line.
fn setting_name(line: &[u8]) -> String {
    let name = line.trim_ascii_start().iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"_.".contains(byte));
    name.map(|byte| char::from(byte.to_ascii_lowercase())).collect()
}

/// `atoll.conf` ends by including `atoll.replica.conf`, so either include may be the last line.
fn agent_settings_are_last(text: &[u8]) -> bool {
    let last = text.rsplit(|byte| *byte == b'\n').find(|line| !setting_name(line).is_empty());
    last.is_some_and(|line| [init::INCLUDE, INCLUDE_REPLICA_CONF].map(str::as_bytes).contains(&line.trim_ascii()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pg::settings::required;

    const RUNNING: Reload = Reload::Running { standbys_overridden: false };

    #[test]
    fn only_required_settings_are_removed() {
        let text =
            b"# fsync = off\nwork_mem = '8MB'\n  FSync off\natoll.listed = ''\nrestore_command='cp'\nx.y = '\xe9'";
        let (output, removed) = without_overrides(text, &required::list(true, true, 18), RUNNING);
        assert_eq!(output, b"# fsync = off\nwork_mem = '8MB'\nx.y = '\xe9'");
        assert_eq!(removed, ["fsync", "atoll.listed", "restore_command"]);
        let (_, removed) = without_overrides(text, &required::list(true, false, 18), RUNNING);
        assert_eq!(removed, ["fsync", "atoll.listed"], "a server without standbys may replay an archive");
    }

    #[test]
    fn a_marker_replaces_overridden_standbys_for_one_round() {
        let (required, text) = (required::list(true, true, 18), b"synchronous_standby_names = ''\njit = on");
        let (marked, _) = without_overrides(text, &required, RUNNING);
        assert_eq!(marked, b"jit = on\natoll.restoring_standby_names = 'on'\n");
        assert_eq!(without_overrides(&marked, &required, RUNNING), (b"jit = on\n".to_vec(), Vec::new()));
        assert_eq!(without_overrides(text, &required, Reload::NotRunning).0, b"jit = on");
    }

    #[test]
    fn an_assignment_after_the_include_is_detected() {
        assert!(agent_settings_are_last(b"jit = on\ninclude 'atoll.conf'\n\n# comment\n"));
        assert!(!agent_settings_are_last(b"include 'atoll.conf'\ninclude_dir 'conf.d'\n"));
    }
}
