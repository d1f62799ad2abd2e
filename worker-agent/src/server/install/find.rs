//! Finds a PostgreSQL installation with a supported pgvector. The order of preference is the
//! configured directory, the newest system installation, the cached bundle, and a newly downloaded
//! bundle.
//!
//! The *bundle* is a prebuilt PostgreSQL with pgvector (see `fetch.rs`).

use crate::server::account::ServerAccount;
use crate::server::install::fetch::{BUNDLE_MAJOR, FetchError, PostgresBundle, cache_dir};
use crate::server::install::version::PgvectorVersion;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The oldest supported PostgreSQL major version.
pub const MIN_POSTGRES_MAJOR: u32 = 15;

/// Standard installation locations, as (parent directory, name prefix of each version's directory,
/// subdirectory with the binaries).
const SYSTEM_INSTALL_DIRS: [(&str, &str, &str); 6] = [
    ("/usr/lib/postgresql", "", "bin"),
    ("/usr", "pgsql-", "bin"),
    ("/opt/homebrew/opt", "postgresql@", "bin"),
    ("/usr/local/opt", "postgresql@", "bin"),
    ("/usr/local", "pgsql", "bin"),
    ("/Applications/Postgres.app/Contents/Versions", "", "bin"),
];

pub(crate) const STATEMENT_STATISTICS_LIBRARY: &str = "pg_stat_statements";

/// A PostgreSQL installation that includes pgvector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PostgresInstall {
    /// The directory that contains `postgres` and `initdb`.
    pub bin: PathBuf,
    /// PostgreSQL's major version.
    pub major: u32,
    pub pgvector: PgvectorVersion,
}

impl PostgresInstall {
    /// Returns true if the installation includes VectorChord, which a server must preload. Blocks.
    pub fn has_vectorchord(&self) -> bool {
        self.has_extension("vchord")
    }

    /// Returns the libraries that a server preloads: those of VectorChord and `pg_stat_statements`, if the
    /// installation has them. Blocks.
    pub fn preload_libraries(&self) -> Vec<&'static str> {
        ["vchord", STATEMENT_STATISTICS_LIBRARY].into_iter().filter(|name| self.has_extension(name)).collect()
    }

    fn has_extension(&self, name: &str) -> bool {
        share_dirs(&self.bin).iter().any(|share| share.join(format!("extension/{name}.control")).is_file())
    }
}

/// The requirements that an installation must meet.
#[derive(Debug, Clone)]
pub struct InstallCriteria {
    /// The configured `bin` directory. If this or `ATOLL_PG_BIN` is set, no other location is
    /// searched.
    pub bin: Option<PathBuf>,
    pub min_pgvector: PgvectorVersion,
    /// The major version of an existing data directory, which the installation must match.
    pub major: Option<u32>,
    /// The user that runs the server, if it is not the agent's user.
    pub account: Option<ServerAccount>,
    /// Whether to download the bundle if nothing else is found.
    pub allow_download: bool,
}

/// No suitable installation was found. `attempts` has one line per rejected location.
#[derive(Debug, thiserror::Error)]
pub enum FindInstallError {
    #[error("the configured PostgreSQL in {} is not usable: {reason}", bin.display())]
    ConfiguredUnusable { bin: PathBuf, reason: String },
    /// No installation matches the major version of the existing data directory.
    #[error(
        "the data directory requires PostgreSQL {major}, but no such installation with pgvector {} or newer \
         was found.\ntried:\n{attempts}install it (Debian, Ubuntu: postgresql-{major}-pgvector from \
         apt.postgresql.org; Fedora, RHEL: pgvector_{major} from yum.postgresql.org), or set ATOLL_PG_BIN to \
         its bin directory",
        PgvectorVersion::MIN_SAFE
    )]
    NoMatchingMajor { major: u32, attempts: String },
    #[error(
        "no PostgreSQL {MIN_POSTGRES_MAJOR} or newer with pgvector {} or newer was \
         found.\ntried:\n{attempts}install one (Debian, Ubuntu: postgresql-18-pgvector from \
         apt.postgresql.org; Fedora, RHEL: pgvector_18 from yum.postgresql.org; macOS: brew install \
         postgresql@18 pgvector), or set ATOLL_PG_BIN to its bin directory",
        PgvectorVersion::MIN_SAFE
    )]
    NotFound {
        attempts: String,
        /// Set if fetching the bundle was attempted and failed.
        source: Option<FetchError>,
    },
}

impl InstallCriteria {
    /// Returns the default criteria: any supported major version with a safe pgvector, downloaded
    /// if necessary.
    pub fn new(account: Option<ServerAccount>) -> Self {
        Self { bin: None, min_pgvector: PgvectorVersion::MIN_SAFE, major: None, account, allow_download: true }
    }

    /// Returns the preferred installation that meets the criteria. Blocks, for minutes if a
    /// download is needed.
    ///
    /// # Errors
    ///
    /// Fails if no installation qualifies. The error lists the locations that were checked.
    pub fn find(&self) -> Result<PostgresInstall, FindInstallError> {
        let from_environment = || std::env::var_os("ATOLL_PG_BIN").filter(|value| !value.is_empty()).map(PathBuf::from);
        if let Some(bin) = self.bin.clone().or_else(from_environment) {
            return self.inspect(&bin).map_err(|reason| FindInstallError::ConfiguredUnusable { bin, reason });
        }

        let mut attempts = String::new();
        let mut found = Vec::new();
        for bin in system_bin_dirs() {
            match self.inspect(&bin) {
                Ok(install) => found.push(install),
                Err(reason) => attempts.push_str(&format!("  {}: {reason}\n", bin.display())),
            }
        }
        if let Some(newest) = found.into_iter().max_by_key(|install| (install.major, install.pgvector)) {
            return Ok(newest);
        }

        if let Some(major) = self.major.filter(|major| *major != BUNDLE_MAJOR) {
            attempts.push_str(&format!("  the bundle: contains PostgreSQL {BUNDLE_MAJOR}\n"));
            return Err(FindInstallError::NoMatchingMajor { major, attempts });
        }

        match self.bundle_bin_dir() {
            Ok(Some(bin)) => match self.inspect(&bin) {
                Ok(install) => return Ok(install),
                Err(reason) => attempts.push_str(&format!("  {}: {reason}\n", bin.display())),
            },
            Ok(None) => attempts.push_str(&format!("  {}: no cached bundle\n", cache_dir().display())),
            Err(error) => {
                // The cause is the error's source, which callers print too.
                attempts.push_str("  the bundle: download failed\n");
                return Err(FindInstallError::NotFound { attempts, source: Some(error) });
            }
        }

        Err(FindInstallError::NotFound { attempts, source: None })
    }

    /// Returns `None` if the bundle is not cached and may not be downloaded.
    fn bundle_bin_dir(&self) -> Result<Option<PathBuf>, FetchError> {
        let bundle = PostgresBundle::for_this_machine()?;
        let cache = cache_dir();
        match bundle.cached_bin_dir(&cache) {
            Some(bin) => Ok(Some(bin)),
            None if self.allow_download => bundle.fetch(&cache).map(Some),
            None => Ok(None),
        }
    }

    /// Returns the installation in `bin`, or the reason that it does not meet the criteria.
    fn inspect(&self, bin: &Path) -> Result<PostgresInstall, String> {
        // The binaries run in a different working directory.
        let bin = &std::path::absolute(bin).map_err(|error| error.to_string())?;
        for binary in ["postgres", "initdb"] {
            if !bin.join(binary).is_file() {
                return Err(format!("`{binary}` not found"));
            }
        }

        let version_output =
            command_output(&bin.join("postgres"), "--version").ok_or("failed to run `postgres --version`")?;
        let major =
            parse_major(&version_output).ok_or_else(|| format!("{version_output:?} is not a PostgreSQL version"))?;
        if major < MIN_POSTGRES_MAJOR {
            return Err(format!("PostgreSQL {major} is older than {MIN_POSTGRES_MAJOR}"));
        }
        if let Some(data_major) = self.major
            && data_major != major
        {
            return Err(format!("PostgreSQL {major} cannot read data initialized by {data_major}"));
        }

        let control_files = share_dirs(bin).into_iter().map(|share| share.join("extension/vector.control"));
        let text = control_files.filter_map(|path| std::fs::read_to_string(path).ok()).next();
        let text = text.ok_or("pgvector is not installed (extension/vector.control is missing)")?;
        let pgvector = PgvectorVersion::from_control_file(&text).map_err(|error| error.to_string())?;
        if pgvector < self.min_pgvector {
            return Err(format!("pgvector {pgvector} is older than {}", self.min_pgvector));
        }

        if let Some(account) = &self.account {
            let canonical = bin.canonicalize().unwrap_or_else(|_| bin.to_owned());
            account.check_path_access(&canonical.join("postgres")).map_err(|error| error.to_string())?;
        }

        Ok(PostgresInstall { bin: bin.clone(), major, pgvector })
    }
}

fn system_bin_dirs() -> Vec<PathBuf> {
    let mut directories = Vec::new();
    if let Some(bin) = command_output(Path::new("pg_config"), "--bindir") {
        directories.push(PathBuf::from(bin));
    }

    for (parent, prefix, bin_name) in SYSTEM_INSTALL_DIRS {
        let Ok(entries) = std::fs::read_dir(parent) else {
            continue;
        };
        for entry in entries.flatten() {
            let bin = entry.path().join(bin_name);
            if entry.file_name().to_string_lossy().starts_with(prefix) && bin.join("postgres").is_file() {
                directories.push(bin);
            }
        }
    }

    directories.sort();
    directories.dedup();
    directories
}

/// Returns the candidates for an installation's `share` directory: the one from `pg_config`, then
/// those of common layouts.
fn share_dirs(bin: &Path) -> Vec<PathBuf> {
    let mut directories = Vec::new();
    if let Some(share) = command_output(&bin.join("pg_config"), "--sharedir") {
        directories.push(PathBuf::from(share));
    }

    if let Some(root) = bin.parent() {
        directories.push(root.join("share/postgresql"));
        directories.push(root.join("share"));
        // Debian has binaries in /usr/lib/postgresql/18/bin and shared files in
        // /usr/share/postgresql/18.
        if let Some(version) = root.file_name() {
            directories.push(Path::new("/usr/share/postgresql").join(version));
        }
    }

    directories
}

fn command_output(binary: &Path, argument: &str) -> Option<String> {
    let output = Command::new(binary).arg(argument).stdin(Stdio::null()).stderr(Stdio::null()).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    (output.status.success() && !text.is_empty()).then_some(text)
}

/// Extracts 18 from `postgres (PostgreSQL) 18.4 (Debian …)`.
fn parse_major(version_output: &str) -> Option<u32> {
    let (_, version) = version_output.split_once("(PostgreSQL) ")?;
    let digits: String = version.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn fake_install(directory: &Path, version: &str, pgvector: &str) -> PathBuf {
        let bin = directory.join("bin");
        let extension = directory.join("share/extension");
        std::fs::create_dir_all(&bin).unwrap();
        std::fs::create_dir_all(&extension).unwrap();
        for binary in ["postgres", "initdb"] {
            let path = bin.join(binary);
            std::fs::write(&path, format!("#!/bin/sh\necho 'postgres (PostgreSQL) {version}'\n")).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        }
        std::fs::write(extension.join("vector.control"), format!("default_version = '{pgvector}'\n")).unwrap();
        bin
    }

    #[test]
    fn major_version_is_parsed_from_version_output() {
        assert_eq!(parse_major("postgres (PostgreSQL) 18.4"), Some(18));
        assert_eq!(parse_major("postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)"), Some(15));
        assert_eq!(parse_major("postgres (PostgreSQL) 19beta1"), Some(19));
        assert_eq!(parse_major("something else"), None);
    }

    #[test]
    fn relative_bin_directory_becomes_absolute() {
        let working_dir = std::env::current_dir().unwrap();
        let directory = tempfile::tempdir_in(&working_dir).unwrap();
        let bin = fake_install(directory.path(), "18.4", "0.8.5");
        let relative = bin.strip_prefix(&working_dir).unwrap();
        assert_eq!(InstallCriteria::new(None).inspect(relative).unwrap().bin, bin);
    }

    #[test]
    fn unsuitable_installation_is_rejected_with_its_reason() {
        let directory = tempfile::tempdir().unwrap();
        let criteria = InstallCriteria::new(None);
        let good = fake_install(&directory.path().join("good"), "18.4", "0.8.5");
        assert_eq!(criteria.inspect(&good).unwrap().major, 18);
        let old = fake_install(&directory.path().join("old"), "18.4", "0.8.3");
        assert!(criteria.inspect(&old).unwrap_err().contains("0.8.3 is older than 0.8.4"));
        let ancient = fake_install(&directory.path().join("ancient"), "14.9", "0.8.5");
        assert!(criteria.inspect(&ancient).unwrap_err().contains("14 is older"));
        let other_data = InstallCriteria { major: Some(16), ..criteria };
        assert!(other_data.inspect(&good).unwrap_err().contains("data initialized by 16"));
    }
}
