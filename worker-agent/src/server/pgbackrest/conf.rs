//! Renders pgBackRest's configuration file from the `[archive]` section.

use super::error::PgBackRestError;
use crate::config::archive::{ArchiveSection, S3UriStyle};
use crate::config::secret::Secret;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub(super) const FILE_NAME: &str = "pgbackrest.conf";

/// Returns the file's contents, which include secrets. `directory` is private to the worker, so that
/// several workers can share a machine.
pub(super) fn render(section: &ArchiveSection, directory: &Path) -> Result<String, PgBackRestError> {
    let mut options = BTreeMap::new();
    let mut set = |name: &str, value: &str| drop(options.insert(name.replace('_', "-"), value.to_owned()));

    // pgBackRest rejects a path with `//`.
    set("repo1-path", &section.path.components().collect::<PathBuf>().to_string_lossy());
    set("repo1-retention-full-type", "time");
    set("repo1-retention-full", &section.retention_days.to_string());
    // Every shard has many small files, and an incremental backup stores only changed blocks.
    set("repo1-bundle", "y");
    set("repo1-block", "y");
    set("compress-type", "zst");
    set("start-fast", "y");
    // A former primary may still be writing the backup that a new one would resume.
    set("resume", "n");

    set("lock-path", &directory.join("lock").to_string_lossy());
    set("spool-path", &directory.join("spool").to_string_lossy());
    set("log-path", &directory.to_string_lossy());
    set("log-level-file", "off");
    set("log-level-console", "off");
    set("log-level-stderr", "warn");
    set("log-timestamp", "n");

    if let Some(file) = &section.cipher_pass_file {
        set("repo1-cipher-type", "aes-256-cbc");
        set("repo1-cipher-pass", Secret::read(file)?.expose());
    }

    if let Some(s3) = &section.s3 {
        set("repo1-type", "s3");
        set("repo1-s3-bucket", &s3.bucket);
        set("repo1-s3-endpoint", &s3.endpoint);
        set("repo1-s3-region", &s3.region);
        match s3.uri_style {
            S3UriStyle::Host => set("repo1-s3-uri-style", "host"),
            S3UriStyle::Path => set("repo1-s3-uri-style", "path"),
        }
        if let (Some(key_file), Some(secret_file)) = (&s3.key_file, &s3.secret_file) {
            set("repo1-s3-key", Secret::read(key_file)?.expose());
            set("repo1-s3-key-secret", Secret::read(secret_file)?.expose());
        } else {
            set("repo1-s3-key-type", "auto");
        }
        if let Some(file) = &s3.ca_file {
            set("repo1-storage-ca-file", &file.to_string_lossy());
        }
    }

    for (name, value) in &section.options {
        set(name, value);
    }

    let mut text = "# Written by atoll-agent at each start; changes here are lost.\n[global]\n".to_owned();
    for (name, value) in options {
        if name.contains('\n') || value.contains('\n') {
            return Err(PgBackRestError::LineBreak { name });
        }
        text.push_str(&format!("{name}={value}\n"));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn rendered(section: &str) -> Result<String, PgBackRestError> {
        render(&toml::from_str(section).unwrap(), Path::new("/x/w1.pgbackrest"))
    }

    #[test]
    fn raw_options_replace_the_agents() {
        let text = rendered("path = '/repo/'\noptions.compress_type = 'lz4'").unwrap();
        assert!(text.contains("\nrepo1-path=/repo\n") && text.contains("\nlock-path=/x/w1.pgbackrest/lock\n"));
        assert!(text.contains("\ncompress-type=lz4\n") && !text.contains("zst"), "{text}");
        assert!(rendered("path = '/repo'\noptions.a = \"b\\nc=d\"").is_err());
    }

    #[test]
    fn s3_without_keys_uses_the_instance_role() {
        let text = rendered("path = '/p'\n[s3]\nbucket = 'b'\nendpoint = 'e'\nregion = 'r'").unwrap();
        assert!(text.contains("\nrepo1-type=s3\n") && text.contains("\nrepo1-s3-key-type=auto\n"), "{text}");
    }
}
