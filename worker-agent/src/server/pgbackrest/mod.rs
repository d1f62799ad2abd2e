//! Runs pgBackRest with a configuration that is private to one worker.
//!
//! Secrets are only in the configuration file, never on a command line. A *stanza* is pgBackRest's
//! name for the backups and WAL of one group.

mod conf;
mod damage;
mod error;
mod files;
mod info;
mod overlap;
mod verify;

pub use damage::DamageRecord;
pub use error::{PgBackRestError, error_message};
pub use info::{RESTORE_POINT_ANNOTATION_PREFIX, StanzaInfo};
pub use verify::DamagedFiles;

use crate::config::archive::ArchiveSection;
use crate::server::account::ServerAccount;
use crate::server::install::environment::clean_environment;
use crate::server::layout::ServerLayout;
use atoll_common::fs::write_atomically_with;
use atoll_proto::Lsn;
use atoll_proto::internal::archive::{Stanza, StanzaListing};
use damage::DAMAGE_ANNOTATION;
use files::StanzaFiles;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// The timeout for a command that transfers at most one WAL segment.
const SHORT_COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// pgBackRest, configured for one repository and one PostgreSQL data directory.
#[derive(Debug, Clone)]
pub struct PgBackRest {
    binary: PathBuf,
    /// Holds the configuration file, the locks and the spool.
    directory: PathBuf,
    data_dir: PathBuf,
    account: Option<ServerAccount>,
}

impl PgBackRest {
    /// Writes the configuration file to [`ServerLayout::pgbackrest_dir`]. This function blocks.
    ///
    /// `data_dir` is the directory that commands back up or restore, and need not exist yet. The
    /// file does not depend on it, so several values can share one `layout`.
    ///
    /// # Errors
    ///
    /// Fails if a secret is unreadable or a file cannot be written.
    pub fn new(
        section: &ArchiveSection,
        layout: &ServerLayout,
        account: Option<&ServerAccount>,
        data_dir: &Path,
    ) -> Result<Self, PgBackRestError> {
        let directory = layout.pgbackrest_dir();
        let text = conf::render(section, &directory)?;

        let set_owner = |path: &Path| account.map_or(Ok(()), |account| account.chown(path));
        std::fs::create_dir_all(&directory)
            .and_then(|()| std::fs::set_permissions(&directory, Permissions::from_mode(0o700)))
            .and_then(|()| set_owner(&directory))
            .and_then(|()| write_atomically_with(&directory.join(conf::FILE_NAME), text.as_bytes(), 0o600, set_owner))
            .map_err(|source| PgBackRestError::File { path: directory.clone(), source })?;

        Ok(Self { binary: section.binary.clone(), directory, data_dir: data_dir.to_owned(), account: account.cloned() })
    }

    /// Returns a command that runs as PostgreSQL's user and is killed on drop. The caller adds
    /// pgBackRest's subcommand and its options. Warnings and errors go to standard error.
    pub fn command(&self, stanza: Option<&Stanza>) -> Command {
        let mut command = self.bare_command();
        command.args(self.base_arguments(stanza));
        command
    }

    fn bare_command(&self) -> Command {
        let mut command = std::process::Command::new(&self.binary);
        clean_environment(&mut command);
        // pgBackRest ignores an option in the environment if the subcommand does not take it. On the
        // command line, it would be an error.
        command.env("PGBACKREST_PG1_PATH", &self.data_dir).env("HOME", &self.directory).stdin(Stdio::null());
        if let Some(account) = &self.account {
            account.apply_to(&mut command);
        }

        let mut command = Command::from(command);
        command.kill_on_drop(true);
        command
    }

    /// Runs a subcommand and returns its standard output. There is no overall timeout, but
    /// pgBackRest fails if I/O stalls for 1 minute. Cancelling kills the process.
    ///
    /// # Errors
    ///
    /// Fails with pgBackRest's own message unless it exits successfully.
    pub async fn run(&self, stanza: Option<&Stanza>, args: &[&str]) -> Result<String, PgBackRestError> {
        self.output(self.command(stanza).args(args)).await
    }

    /// Like [`Self::run`], but fails after 1 minute. pgBackRest does not detect a hung file system.
    pub async fn run_with_timeout(&self, stanza: Option<&Stanza>, args: &[&str]) -> Result<String, PgBackRestError> {
        let output = tokio::time::timeout(SHORT_COMMAND_TIMEOUT, self.run(stanza, args)).await;
        output.map_err(|_| PgBackRestError::Timeout(SHORT_COMMAND_TIMEOUT))?
    }

    /// Like [`Self::run`], for a command from [`Self::command`].
    pub async fn output(&self, command: &mut Command) -> Result<String, PgBackRestError> {
        let spawn_error = |source| PgBackRestError::Spawn { binary: self.binary.clone(), source };
        let output = command.output().await.map_err(spawn_error)?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }

        let message = error_message(&String::from_utf8_lossy(&output.stderr));
        let message = if message.is_empty() { output.status.to_string() } else { message };
        Err(PgBackRestError::Failed { code: output.status.code(), message })
    }

    /// Returns the output of `pgbackrest version`, which accepts none of the usual options.
    pub async fn version(&self) -> Result<String, PgBackRestError> {
        self.output(self.bare_command().arg("version")).await
    }

    /// Lists the stanzas of all Atoll clusters in the repository. Takes at most 1 minute.
    ///
    /// # Errors
    ///
    /// Fails if the repository is unreadable. A missing directory is an empty repository.
    pub async fn list(&self) -> Result<Vec<StanzaListing>, PgBackRestError> {
        Ok(self.info(None).await?.into_iter().map(|info| info.listing).collect())
    }

    /// Like [`Self::list`], with more detail, and optionally for only one stanza.
    pub async fn info(&self, stanza: Option<&Stanza>) -> Result<Vec<StanzaInfo>, PgBackRestError> {
        let json = self.run_with_timeout(stanza, &["info", "--output=json"]).await?;
        info::parse(&json)
    }

    /// Like [`Self::info`], but checks that the files of the stanza's backups and WAL exist. A missing
    /// stanza is empty. The WAL before `archived` must have been archived already.
    pub async fn inspect(&self, stanza: &Stanza, archived: Option<Lsn>) -> Result<StanzaInfo, PgBackRestError> {
        let info = self.inspect_once(stanza, archived).await?;
        if info.listing.status.lost_backups.is_empty() {
            return Ok(info);
        }

        // A concurrent expiry removes a backup's record before its files.
        self.inspect_once(stanza, archived).await
    }

    async fn inspect_once(&self, stanza: &Stanza, archived: Option<Lsn>) -> Result<StanzaInfo, PgBackRestError> {
        let mut info = self.info(Some(stanza)).await?.pop().unwrap_or_else(|| StanzaInfo::empty(stanza.clone()));
        if info.extents.is_empty() {
            return Ok(info);
        }

        let backup_listing = self.list_files(stanza, "backup").await?;
        let archive_listing = self.list_files(stanza, "archive").await?;
        StanzaFiles::parse(&backup_listing, &archive_listing)?.apply_to(&mut info, archived);
        Ok(info)
    }

    /// Reads all of the stanza's files and compares their checksums. Returns `None` if all are valid.
    /// Missing WAL is not noticed, and a concurrent expiry looks like damage. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the repository or the stanza's records are unreadable.
    pub async fn verify(&self, stanza: &Stanza) -> Result<Option<DamagedFiles>, PgBackRestError> {
        let info = self.info(Some(stanza)).await?.pop().unwrap_or_else(|| StanzaInfo::empty(stanza.clone()));
        let output =
            self.run(Some(stanza), &["verify", "--output=text", "--verbose", "--log-level-console=info"]).await?;
        verify::parse(&output, &info)
    }

    /// Stores a verification's result in the stanza that `info` describes. Returns false if it is unchanged.
    ///
    /// # Errors
    ///
    /// Fails if the repository is not writable, and during a base backup.
    pub async fn record_damage(&self, info: &StanzaInfo, damage: &DamageRecord) -> Result<bool, PgBackRestError> {
        let Some(newest) = info.extents.last().filter(|_| info.damage != *damage) else { return Ok(false) };

        let set = format!("--set={}", newest.label);
        let annotation = format!("--annotation={DAMAGE_ANNOTATION}={}", damage.to_annotation());
        self.run_with_timeout(Some(&info.listing.stanza), &["annotate", &set, &annotation]).await?;
        Ok(true)
    }

    async fn list_files(&self, stanza: &Stanza, directory: &str) -> Result<String, PgBackRestError> {
        let path = format!("{directory}/{stanza}");
        self.run_with_timeout(Some(stanza), &["repo-ls", "--recurse", "--output=json", &path]).await
    }

    /// Returns the start of an `archive_command` or `restore_command`, quoted for the shell and with
    /// `%` doubled. The caller appends, for example, ` archive-get %f "%p"`.
    pub fn shell_prefix(&self, stanza: &Stanza) -> String {
        let mut words = vec![self.binary.display().to_string()];
        words.extend(self.base_arguments(Some(stanza)));
        words.push(format!("--pg1-path={}", self.data_dir.display()));
        words.iter().map(|word| shell_word(word)).collect::<Vec<_>>().join(" ")
    }

    /// `--config-path` also keeps pgBackRest from reading `/etc/pgbackrest/conf.d`.
    fn base_arguments(&self, stanza: Option<&Stanza>) -> Vec<String> {
        let mut arguments = vec![
            format!("--config={}", self.directory.join(conf::FILE_NAME).display()),
            format!("--config-path={}", self.directory.display()),
        ];
        if let Some(stanza) = stanza {
            arguments.push(format!("--stanza={stanza}"));
        }
        arguments
    }
}

/// Quotes one word of a command that PostgreSQL expands and passes to the shell.
pub fn shell_word(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''").replace('%', "%%"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn error_message_keeps_the_error_and_its_hint() {
        let stderr = "P00  ERROR: [037]: backup command requires option: pg1-path\n      HINT: does it exist?\n";
        assert_eq!(
            error_message(stderr),
            "ERROR: [037]: backup command requires option: pg1-path HINT: does it exist?"
        );
    }

    #[test]
    fn shell_word_survives_postgresql_and_the_shell() {
        assert_eq!(shell_word("/it's 100%"), r"'/it'\''s 100%%'");
    }

    #[tokio::test]
    async fn configuration_is_private_and_a_missing_binary_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let layout = ServerLayout::new(&directory.path().join("w1"));
        let section: ArchiveSection = toml::from_str("path = '/repo'\nbinary = '/missing/pgbackrest'").unwrap();
        let pgbackrest = PgBackRest::new(&section, &layout, None, layout.data_dir()).unwrap();
        let metadata = std::fs::metadata(layout.pgbackrest_dir().join(conf::FILE_NAME)).unwrap();
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
        assert!(pgbackrest.list().await.unwrap_err().to_string().contains("/missing/pgbackrest"));
    }
}
