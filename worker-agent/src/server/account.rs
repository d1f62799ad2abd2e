//! Selects the operating system user that runs a managed PostgreSQL server. PostgreSQL does not run
//! as root, so an agent that runs as root starts it as an unprivileged user.

use crate::server::layout::ServerLayout;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The unprivileged operating system user that runs PostgreSQL when the agent is root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerAccount {
    /// Used in messages only. Holds the numeric ID if the user was derived from the data
    /// directory's owner.
    pub name: String,
    pub uid: u32,
    pub gid: u32,
}

/// No suitable user exists, or the user cannot access a required path.
#[derive(Debug, thiserror::Error)]
pub enum AccountError {
    #[error("failed to read /etc/passwd")]
    PasswdUnreadable { source: io::Error },
    #[error("PostgreSQL cannot run as root, and neither the user `postgres` nor `nobody` exists")]
    NoUnprivilegedUser,
    /// The user lacks search (execute) permission on an ancestor directory.
    #[error(
        "PostgreSQL runs as user `{user}`, which cannot access {}: run `chmod o+x` on it, or choose another path",
        directory.display()
    )]
    DirectoryInaccessible { user: String, directory: PathBuf },
}

impl ServerAccount {
    /// Returns `postgres`, or else `nobody`, if the agent is root. Otherwise returns `None`, and
    /// PostgreSQL runs as the agent's own user.
    ///
    /// # Errors
    ///
    /// Fails if `/etc/passwd` is unreadable or contains neither user.
    pub fn default_for_server() -> Result<Option<Self>, AccountError> {
        if !rustix::process::geteuid().is_root() {
            return Ok(None);
        }

        let passwd =
            std::fs::read_to_string("/etc/passwd").map_err(|source| AccountError::PasswdUnreadable { source })?;
        let account = ["postgres", "nobody"].iter().find_map(|name| Self::from_passwd(&passwd, name));
        account.map(Some).ok_or(AccountError::NoUnprivilegedUser)
    }

    /// Like [`Self::default_for_server`], but prefers the owner of an existing data directory. A
    /// `postgres` user that was created after the data would not be able to read it.
    pub fn for_data_dir(layout: &ServerLayout) -> Result<Option<Self>, AccountError> {
        let Some(default) = Self::default_for_server()? else { return Ok(None) };
        let owner = Self::data_owner(layout).filter(|owner| owner.uid != default.uid);
        Ok(Some(owner.unwrap_or(default)))
    }

    /// Returns the name of the agent's own user, if it has one. Runs `id`, which consults all of
    /// the system's user databases, as PostgreSQL does.
    pub fn current_user_name() -> Option<String> {
        let output = Command::new("id").arg("-un").output().ok()?;
        let name = String::from_utf8(output.stdout).ok()?;
        output.status.success().then(|| name.trim().to_owned())
    }

    /// Makes `command` run as this user.
    pub fn apply_to(&self, command: &mut Command) {
        command.uid(self.uid).gid(self.gid);
    }

    /// Makes this user the owner of a file or directory. A symbolic link is followed only if root
    /// owns it, because this user could have planted any other link.
    pub fn chown(&self, path: &Path) -> io::Result<()> {
        let metadata = path.symlink_metadata()?;
        if metadata.is_symlink() && metadata.uid() == 0 {
            std::os::unix::fs::chown(path, Some(self.uid), Some(self.gid))
        } else {
            std::os::unix::fs::lchown(path, Some(self.uid), Some(self.gid))
        }
    }

    /// Checks that this user has search permission on every existing ancestor of `path`.
    pub fn check_path_access(&self, path: &Path) -> Result<(), AccountError> {
        for directory in path.ancestors().skip(1) {
            let Ok(metadata) = std::fs::metadata(directory) else {
                continue;
            };

            let search_bit = if metadata.uid() == self.uid {
                0o100
            } else if metadata.gid() == self.gid {
                0o010
            } else {
                0o001
            };
            if metadata.mode() & search_bit == 0 {
                return Err(AccountError::DirectoryInaccessible {
                    user: self.name.clone(),
                    directory: directory.to_owned(),
                });
            }
        }

        Ok(())
    }

    /// Returns the owner of an initialized data directory. Ownership by root is ignored: PostgreSQL
    /// cannot run as root, so such data was copied there manually.
    fn data_owner(layout: &ServerLayout) -> Option<Self> {
        let metadata = std::fs::metadata(layout.data_dir()).ok()?;
        let uid = metadata.uid();
        let gid = metadata.gid();
        (uid != 0 && layout.version_file().exists()).then(|| Self { name: uid.to_string(), uid, gid })
    }

    fn from_passwd(passwd: &str, name: &str) -> Option<Self> {
        passwd.lines().find_map(|line| {
            let mut fields = line.split(':');
            if fields.next() != Some(name) {
                return None;
            }

            let uid = fields.nth(1)?.parse().ok()?;
            let gid = fields.next()?.parse().ok()?;
            Some(Self { name: name.to_owned(), uid, gid })
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/bash\npostgres:x:101:104:PostgreSQL,,,:/var/lib/pg:/bin/bash\n";

    #[test]
    fn user_is_parsed_from_passwd_by_name() {
        let account = ServerAccount::from_passwd(PASSWD, "postgres").unwrap();
        assert_eq!((account.uid, account.gid), (101, 104));
        assert_eq!(ServerAccount::from_passwd(PASSWD, "nobody"), None);
    }

    #[test]
    fn existing_data_directory_determines_the_owner() {
        let directory = tempfile::tempdir().unwrap();
        let layout = ServerLayout::new(directory.path());
        // Only root can change the owner. Any other user already is a non-root owner.
        let _ = std::os::unix::fs::chown(directory.path(), Some(4_000_001), Some(4_000_002));
        assert_eq!(ServerAccount::data_owner(&layout), None, "the data directory is not initialized yet");
        std::fs::write(layout.version_file(), "18\n").unwrap();
        let owner = ServerAccount::data_owner(&layout).unwrap();
        let metadata = std::fs::metadata(directory.path()).unwrap();
        assert_eq!((owner.uid, owner.gid), (metadata.uid(), metadata.gid()));
    }

    #[test]
    fn inaccessible_ancestor_is_named_in_the_error() {
        let directory = tempfile::tempdir().unwrap();
        let private = directory.path().join("private");
        std::fs::create_dir(&private).unwrap();
        std::fs::set_permissions(&private, std::fs::Permissions::from_mode(0o700)).unwrap();
        let other_user = ServerAccount { name: "other".to_owned(), uid: 4_000_001, gid: 4_000_001 };
        let error = other_user.check_path_access(&private.join("data")).unwrap_err();
        assert!(matches!(error, AccountError::DirectoryInaccessible { directory, .. } if directory == private));
    }
}
