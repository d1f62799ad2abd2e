//! Records how many rows of a file are committed, so that a later run can skip them.
//!
//! A checkpoint is only an optimization, because an import overwrites entries. It is ignored unless
//! the files and options are unchanged and the last committed entry still has the same revision,
//! which rules out a recreated collection. A pipe or a table has no checkpoint, because it may
//! return other rows the next time.

use super::ImportArgs;
use super::files::is_regular_file;
use super::report::Totals;
use super::upload::with_session;
use atoll_client::{Client, Method, path};
use atoll_common::fs::write_atomically;
use atoll_proto::api::entry::EntryList;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{env, fs};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

/// The checkpoint file of one source and one collection.
pub(super) struct CheckpointFile {
    path: PathBuf,
    /// Identifies the files' contents and the options.
    fingerprint: String,
    /// The request path that fetches the collection's entries.
    get_path: String,
}

/// The state of an import after a request in which every row was committed or rejected.
#[derive(Serialize, Deserialize)]
pub(super) struct Checkpoint {
    fingerprint: String,
    last_entry: EntryName,
    last_revision: String,
    pub(super) totals: Totals,
    /// The length of the `--rejects` file.
    pub(super) rejects_bytes: u64,
}

#[derive(Serialize, Deserialize)]
struct EntryName {
    namespace: String,
    key: String,
}

impl CheckpointFile {
    /// Returns `None` if the source is a pipe or a table, or if there is no state directory.
    pub(super) fn locate(args: &ImportArgs, files: &[PathBuf], client: &Client) -> Option<Self> {
        if files.is_empty() {
            return None;
        }

        let ImportArgs { collection, source, format, skip, limit, rejects, mapping, .. } = args;
        let options =
            (format, skip, limit, rejects, mapping, args.passage_chars, args.allow_duplicates, &args.source_name);
        let mut fingerprint = format!("{options:?}{files:?}");
        for file in files {
            let metadata = fs::metadata(file).ok().filter(|_| is_regular_file(file))?;
            let identity = (metadata.ino(), metadata.len(), metadata.mtime(), metadata.ctime(), metadata.ctime_nsec());
            fingerprint.push_str(&format!("{identity:?}"));
        }
        let fingerprint = format!("{:032x}", xxh3_128(fingerprint.as_bytes()));

        let state = env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|directory| directory.is_absolute());
        let state = state.or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(".local/state")))?;

        let get_path = path::collection(&collection.collection, "/entries/get");
        let name = format!("{}{get_path} {}", client.url(), fs::canonicalize(source).ok()?.display());
        let path = state.join(format!("atoll/import-{:016x}.json", xxh3_64(name.as_bytes())));

        Some(Self { path, fingerprint, get_path })
    }

    /// Returns the checkpoint if it is safe to resume from it.
    pub(super) async fn load(&self, client: &Client, rejects: Option<&Path>) -> Option<Checkpoint> {
        let saved: Checkpoint = serde_json::from_slice(&fs::read(&self.path).ok()?).ok()?;
        let rejects_bytes = rejects.and_then(|path| fs::metadata(path).ok()).map_or(0, |file| file.len());

        let is_valid = saved.fingerprint == self.fingerprint
            && rejects_bytes >= saved.rejects_bytes
            && self.fetch_revision(client, &saved.last_entry, None).await? == saved.last_revision;
        is_valid.then_some(saved)
    }

    /// Saves a checkpoint whose last entry is `last_line`. Returns `None` on failure, after which
    /// a later run merely repeats more rows.
    pub(super) async fn save(
        &self,
        client: &Client,
        session: Option<&str>,
        last_line: &[u8],
        totals: Totals,
        rejects_bytes: u64,
    ) -> Option<()> {
        let last_entry: EntryName = serde_json::from_slice(last_line).ok()?;
        let last_revision = self.fetch_revision(client, &last_entry, session).await?;
        let checkpoint =
            Checkpoint { fingerprint: self.fingerprint.clone(), last_entry, last_revision, totals, rejects_bytes };

        fs::create_dir_all(self.path.parent()?).ok()?;
        write_atomically(&self.path, &serde_json::to_vec(&checkpoint).ok()?, 0o600).ok()
    }

    /// Removes the checkpoint, if there is one.
    pub(super) fn remove(&self) {
        let _ = fs::remove_file(&self.path);
    }

    async fn fetch_revision(&self, client: &Client, entry: &EntryName, session: Option<&str>) -> Option<String> {
        let body = json!({ "ids": [entry], "include": ["tags"] });
        let request = client.request(Method::POST, &self.get_path).json(&body);
        let found: EntryList = with_session(request, session).send().await.ok()?.json().ok()?;

        found.entries.first().map(|entry| format!("{} {} {}", entry.version, entry.created_at, entry.updated_at))
    }
}
