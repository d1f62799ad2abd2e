//! Creates a managed server's data directory and writes its configuration files.
//!
//! `initdb` runs in a staging directory that is renamed into place when it is complete, so a crash
//! never leaves a partially initialized cluster.

use crate::config::secret::{Secret, random_hex};
use crate::server::account::ServerAccount;
use crate::server::data_files::{
    InitError, append_line, create_dir_with_mode, file_error, remove_file, remove_tree, set_owner,
};
use crate::server::install::environment::clean_environment;
use crate::server::install::find::PostgresInstall;
use crate::server::layout::{ServerLayout, UNUSED_MARKER_NAME};
use crate::server::roles::OWNER_ROLE;
use crate::server::settings::conf::{INCLUDE_ATOLL_CONF, ServerSettings};
use crate::state::lock_file::try_lock_file;
use atoll_common::fs::{rename_durably, write_atomically};
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Locks the data directory until the returned file is dropped. Without the lock, two agents would
/// start and stop the same server against each other.
pub fn lock_data_dir(layout: &ServerLayout) -> Result<File, InitError> {
    let path = layout.lock_file();
    let lock = try_lock_file(&path).map_err(file_error(&path))?;
    lock.ok_or_else(|| InitError::Locked { path: layout.data_dir().to_owned() })
}

/// Removes the access that a volume manager may have given to the group, as Kubernetes does for `fsGroup`.
/// PostgreSQL rejects a data directory that its group can write to, and libpq ignores a passfile that its
/// group can read.
///
/// # Errors
///
/// Fails if permissions that are too wide cannot be changed.
pub fn restrict_permissions(layout: &ServerLayout) -> Result<(), InitError> {
    restrict_mode(layout.data_dir(), 0o027, 0o700)?;
    restrict_mode(&layout.passfile(), 0o077, 0o600)?;
    restrict_mode(&layout.owner_password_file(), 0o077, 0o600)
}

/// Sets `mode` if `path` exists and has one of the `forbidden` permission bits.
fn restrict_mode(path: &Path, forbidden: u32, mode: u32) -> Result<(), InitError> {
    if !path.metadata().is_ok_and(|metadata| metadata.mode() & forbidden != 0) {
        return Ok(());
    }

    std::fs::set_permissions(path, Permissions::from_mode(mode)).map_err(file_error(path))
}

/// Creates the data directory if necessary, writes the configuration files, and returns the
/// superuser's password. Blocks for several seconds.
///
/// A new data directory is a new worker, so an existing `identity_file` is archived.
///
/// # Errors
///
/// Fails if the data is from another major version, if the path is unsuitable, or if `initdb` or a
/// file operation fails.
pub fn prepare_data_dir(
    layout: &ServerLayout,
    identity_file: &Path,
    install: &PostgresInstall,
    account: Option<&ServerAccount>,
    settings: &ServerSettings,
) -> Result<Secret, InitError> {
    let data_dir = layout.data_dir();
    if let Some(account) = account {
        account.check_path_access(data_dir)?;
    }

    match data_major(layout)? {
        Some(major) if major == install.major => {}
        Some(major) => {
            return Err(InitError::VersionMismatch {
                path: data_dir.to_owned(),
                data_version: major,
                binary_version: install.major,
            });
        }
        None => create_data_dir(layout, identity_file, install, account)?,
    }

    write_settings(layout, account, settings)?;
    Ok(Secret::read(&layout.owner_password_file())?)
}

/// Returns the PostgreSQL major version of the data directory, or `None` if it is not initialized.
pub fn data_major(layout: &ServerLayout) -> Result<Option<u32>, InitError> {
    layout.data_major().map_err(file_error(&layout.version_file()))
}

/// Checks that a staged data directory can be renamed to the data directory's path.
pub(crate) fn check_vacant(layout: &ServerLayout) -> Result<(), InitError> {
    let data_dir = layout.data_dir();
    if data_dir.is_symlink() {
        return Err(InitError::SymlinkWithoutData { path: data_dir.to_owned() });
    }

    let device = |path: &Path| path.metadata().map(|metadata| metadata.dev()).ok();
    if data_dir.exists() && data_dir.parent().is_some_and(|parent| device(parent) != device(data_dir)) {
        return Err(InitError::MountPoint { path: data_dir.to_owned() });
    }

    match std::fs::read_dir(data_dir).map(|mut entries| entries.next().is_some()) {
        Ok(true) => Err(InitError::NotEmpty { path: data_dir.to_owned() }),
        Ok(false) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(file_error(data_dir)(error)),
    }
}

fn create_data_dir(
    layout: &ServerLayout,
    identity_file: &Path,
    install: &PostgresInstall,
    account: Option<&ServerAccount>,
) -> Result<(), InitError> {
    check_vacant(layout)?;
    tracing::info!(data_dir = %layout.data_dir().display(), postgres = install.major, "creating the data directory");

    // An initdb that outlived a killed agent may still be writing. Remove its directory, and use a
    // new random name.
    let parent = layout.staging_dir();
    remove_tree(&parent)?;
    create_dir_with_mode(&parent, 0o755)?;
    let staging_dir = parent.join(random_hex::<8>());
    create_dir_with_mode(&staging_dir, 0o700)?;
    set_owner(account, &staging_dir)?;

    let password = Secret::random();
    let password_file = layout.initdb_password_file();
    write_atomically(&password_file, password.expose().as_bytes(), 0o600).map_err(file_error(&password_file))?;
    set_owner(account, &password_file)?;

    let result = run_initdb(&staging_dir, &password_file, install, account);
    remove_file(&password_file)?;
    result?;

    let postgresql_conf = staging_dir.join("postgresql.conf");
    append_line(&postgresql_conf, INCLUDE_ATOLL_CONF).map_err(file_error(&postgresql_conf))?;
    for name in ["atoll.conf", UNUSED_MARKER_NAME] {
        let path = staging_dir.join(name);
        write_atomically(&path, b"", 0o600).map_err(file_error(&path))?;
        set_owner(account, &path)?;
    }

    // Archive the previous files only after the steps that are likely to fail.
    install_data_dir(layout, identity_file, &staging_dir, &password)?;
    remove_tree(&parent)
}

/// Makes `staged` the data directory of a new worker whose superuser has `password`. The rename is
/// the last step, so an interrupted call can be repeated.
pub(crate) fn install_data_dir(
    layout: &ServerLayout,
    identity_file: &Path,
    staged: &Path,
    password: &Secret,
) -> Result<(), InitError> {
    // The file names the previous worker's stanza, which would accept the WAL of a restored server.
    remove_file(&layout.archive_settings_file())?;
    archive_previous_identity(layout, identity_file)?;

    let password_file = layout.owner_password_file();
    write_atomically(&password_file, password.expose().as_bytes(), 0o600).map_err(file_error(&password_file))?;
    rename_durably(staged, layout.data_dir()).map_err(file_error(layout.data_dir()))
}

/// Renames the password, group state and identity files of a previous data directory, which the new
/// worker must not inherit. They are not deleted, because the previous data may be on a volume that
/// is not mounted yet.
///
/// The identity file, which holds the worker's ID and cluster membership, is renamed last. If it is
/// absent, the other files are treated as leftovers of an interrupted attempt and are not archived:
/// the group state file is deleted, and the caller overwrites the password file.
fn archive_previous_identity(layout: &ServerLayout, identity_file: &Path) -> Result<(), InitError> {
    if !identity_file.exists() {
        return remove_file(&layout.group_file());
    }

    for path in [layout.owner_password_file(), layout.group_file(), identity_file.to_owned()] {
        let archived = unused_archive_path(&path);
        match std::fs::rename(&path, &archived) {
            // An operator who recovers the previous data needs these paths.
            Ok(()) => {
                tracing::info!(
                    path = %path.display(),
                    archived_as = %archived.display(),
                    "archived a file of the previous data directory"
                );
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(file_error(&path)(error)),
        }
    }

    Ok(())
}

/// Returns the first unused name of `PATH.before`, `PATH.before.2` and so on. Earlier archives are
/// never overwritten, because the oldest may be the one that is needed.
fn unused_archive_path(path: &Path) -> PathBuf {
    let with_suffix = |suffix: String| PathBuf::from(format!("{}.before{suffix}", path.display()));
    let mut names = std::iter::once(String::new()).chain((2..).map(|number| format!(".{number}"))).map(with_suffix);
    names.find(|name| !name.exists()).expect("the sequence of names is infinite")
}

/// Runs `initdb` with the collation C and, if the system has it, the character classes of C.UTF-8.
/// Under plain C, text search neither lowercases nor separates words outside ASCII.
fn run_initdb(
    data_dir: &Path,
    password_file: &Path,
    install: &PostgresInstall,
    account: Option<&ServerAccount>,
) -> Result<(), InitError> {
    match run_initdb_with_ctype("C.UTF-8", data_dir, password_file, install, account) {
        // `initdb` checks the locale before it creates any file.
        Err(InitError::Initdb { details }) if details.contains("invalid locale name") => {
            tracing::info!("the system lacks the locale C.UTF-8: keyword search ignores case only in ASCII letters");
            run_initdb_with_ctype("C", data_dir, password_file, install, account)
        }
        result => result,
    }
}

fn run_initdb_with_ctype(
    ctype: &str,
    data_dir: &Path,
    password_file: &Path,
    install: &PostgresInstall,
    account: Option<&ServerAccount>,
) -> Result<(), InitError> {
    let binary = install.bin.join("initdb");
    let mut command = Command::new(&binary);
    command.args(["--encoding=UTF8", "--locale=C", "--auth=scram-sha-256", "--data-checksums", "--no-instructions"]);
    command.arg(format!("--lc-ctype={ctype}"));
    command.arg(format!("--username={OWNER_ROLE}"));
    command.arg("--pwfile").arg(password_file).arg("--pgdata").arg(data_dir);

    clean_environment(&mut command);
    if let Some(account) = account {
        account.apply_to(&mut command);
    }

    let output = command.stdin(Stdio::null()).output().map_err(file_error(&binary))?;
    if output.status.success() {
        return Ok(());
    }

    let details = format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    Err(InitError::Initdb { details })
}

/// Writes `atoll.conf`, `pg_hba.conf` and `pg_ident.conf`, and creates the log and socket
/// directories. The replication settings are written separately.
pub(crate) fn write_settings(
    layout: &ServerLayout,
    account: Option<&ServerAccount>,
    settings: &ServerSettings,
) -> Result<(), InitError> {
    let logs = layout.log_dir();
    std::fs::create_dir_all(&logs).map_err(file_error(&logs))?;
    set_owner(account, &logs)?;

    let sockets = layout.socket_dir();
    if let Some(directory) = &sockets {
        std::fs::create_dir_all(directory).map_err(file_error(directory))?;
        std::fs::set_permissions(directory, Permissions::from_mode(0o700)).map_err(file_error(directory))?;
        set_owner(account, directory)?;
    }

    let in_data_dir = |name| layout.data_dir().join(name);
    let files = [
        (layout.settings_file(), settings.atoll_conf(&logs, sockets.as_deref())),
        (in_data_dir("pg_hba.conf"), settings.pg_hba_conf()),
        (in_data_dir("pg_ident.conf"), settings.pg_ident_conf(ServerAccount::current_user_name().as_deref())),
    ];
    for (path, text) in files {
        write_atomically(&path, text.as_bytes(), 0o600).map_err(file_error(&path))?;
        set_owner(account, &path)?;
    }

    // If archiving is enabled again later, it must start with a new base backup.
    if settings.archive_file.is_none() {
        remove_file(&layout.archive_settings_file())?;
    }

    // Only standbys have a passfile. The data directory's owner may have changed since the file was
    // written.
    let passfile = layout.passfile();
    if passfile.exists() { set_owner(account, &passfile) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::config::machine::MachineResources;
    use crate::server::install::version::PgvectorVersion;

    #[test]
    fn failed_initdb_leaves_password_and_identity_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let layout = ServerLayout::new(&directory.path().join("w1"));
        let identity_file = directory.path().join("elsewhere.identity");
        std::fs::write(layout.owner_password_file(), "old").unwrap();
        std::fs::write(&identity_file, "old").unwrap();
        // The directory contains no `initdb`.
        let install =
            PostgresInstall { bin: directory.path().join("bin"), major: 18, pgvector: PgvectorVersion::MIN_SAFE };
        let host = "127.0.0.1".parse().unwrap();
        let settings = ServerSettings::for_machine(host, 1, 16, true, MachineResources::default());
        assert!(prepare_data_dir(&layout, &identity_file, &install, None, &settings).is_err());
        for path in [layout.owner_password_file(), identity_file] {
            assert_eq!(std::fs::read_to_string(&path).unwrap(), "old", "{}", path.display());
        }
    }

    #[test]
    fn archived_files_survive_an_interrupted_attempt() {
        let directory = tempfile::tempdir().unwrap();
        let layout = ServerLayout::new(&directory.path().join("w1"));
        for path in [layout.owner_password_file(), layout.group_file(), layout.identity_file()] {
            std::fs::write(path, "old").unwrap();
        }
        archive_previous_identity(&layout, &layout.identity_file()).unwrap();
        assert!(!layout.group_file().exists() && !layout.identity_file().exists());
        std::fs::write(layout.owner_password_file(), "from an interrupted attempt").unwrap();
        archive_previous_identity(&layout, &layout.identity_file()).unwrap();
        for name in ["w1.secret.before", "w1.group.before", "w1.identity.before"] {
            assert_eq!(std::fs::read_to_string(directory.path().join(name)).unwrap(), "old", "{name}");
        }
    }

    #[test]
    fn append_line_does_not_follow_symlinks() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("file");
        let link = directory.path().join("link");
        std::fs::write(&file, "# settings").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert!(append_line(&link, INCLUDE_ATOLL_CONF).is_err());
        append_line(&file, INCLUDE_ATOLL_CONF).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "# settings\ninclude 'atoll.conf'\n");
    }

    #[test]
    fn dangling_symlink_is_rejected_as_data_directory() {
        let directory = tempfile::tempdir().unwrap();
        let layout = ServerLayout::new(&directory.path().join("w1"));
        std::os::unix::fs::symlink(directory.path().join("disk/w1"), layout.data_dir()).unwrap();
        let install =
            PostgresInstall { bin: directory.path().join("bin"), major: 18, pgvector: PgvectorVersion::MIN_SAFE };
        let result = create_data_dir(&layout, &layout.identity_file(), &install, None);
        assert!(matches!(result, Err(InitError::SymlinkWithoutData { .. })), "{result:?}");
    }
}
