//! The sample data set: 5,000 WordNet synsets with embeddings, compiled into the binary. It is used
//! by `atoll sample` and `atoll dev --sample`. See `README.md` in this directory.

mod question;

pub(super) use question::{TextSearchSetup, question_command};

use super::directory::{ClusterDirectory, write_file};
use crate::commands::data::import::{ImportReader, VectorReader, progress_bar, upload};
use crate::commands::data::search::{format_hits, format_summary};
use crate::output::error::CommandError;
use crate::output::{CliOutput, print_stderr};
use atoll_client::Client;
use atoll_proto::CollectionName;
use atoll_proto::api::collection::CollectionState;
use atoll_proto::api::entry::{Entry, EntryList};
use atoll_proto::api::search::SearchResponse;
use atoll_proto::types::limits;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::io::Cursor;
use std::time::Duration;
use tokio::time::Instant;

static ENTRIES: &[u8] = include_bytes!("wordnet.jsonl.gz");
static VECTORS: &[u8] = include_bytes!("wordnet.f16bin");

const COLLECTION: &str = "memory_entries";
/// Namespace and key of the example search's query entry ("whisker"). Its nearest neighbors span
/// several namespaces.
const EXAMPLE_ENTRY: (&str, &str) = ("noun.animal", "n-01901828");
const EXAMPLE_HITS: usize = 5;
/// Time allowed for the collection's tables to be created.
const COLLECTION_READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The identifying fields of an NDJSON line. Other fields are ignored.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct SampleEntryId {
    namespace: String,
    key: String,
}

fn collection_name() -> CollectionName {
    CollectionName::parse(COLLECTION).expect("the collection name is valid")
}

/// Loads the sample for `atoll dev --sample`.
///
/// Failures are not fatal, because the cluster is usable without the sample. The user may have
/// created API keys, or dropped or replaced the collection.
pub(super) async fn load(directory: &ClusterDirectory, client: &Client, command_prefix: &str) {
    if let Err(error) = load_once(directory, client, command_prefix).await {
        print_stderr(format_args!("sample: {}", CommandError::from_chain(&error)));
    }
}

/// Loads the sample once per cluster directory, so that entries deleted later stay deleted. A
/// marker file records the load. The first load also completes a partial load by `atoll sample`.
async fn load_once(directory: &ClusterDirectory, client: &Client, command_prefix: &str) -> Result<(), CommandError> {
    let marker = directory.sample_marker_file();
    if marker.exists() {
        print_stderr(format_args!(
            "sample: loaded by an earlier run; to restore deleted entries, run: {command_prefix} sample"
        ));
        return Ok(());
    }

    load_missing(client).await?;
    write_file(&marker, "`atoll dev --sample` does not load the sample again while this file exists", 0o644)
}

/// Imports the sample entries that are not stored. Existing entries are not overwritten, because
/// the user may have changed them.
async fn load_missing(client: &Client) -> Result<(), CommandError> {
    let collection = collection_name();
    wait_until_active(client, &collection).await?;

    let missing = missing_entries(client).await?;
    if missing.is_empty() {
        print_stderr("sample: nothing to load, every entry is there already");
        return Ok(());
    }

    print_stderr(format_args!("sample: loading {} entries into {COLLECTION}", missing.len()));
    let reader = ImportReader::new(Cursor::new(missing.concat())).map_err(corrupt_sample_error)?;
    let rows = reader.with_limit(missing.len() as u64);
    let bar = progress_bar(rows.expected_entries());
    let outcome = upload(client, &collection, rows, |line| bar.set_position(line.written + line.failed)).await;
    bar.finish_and_clear();

    let report = outcome?;
    if let Some(problem) = report.problem {
        return Err(CommandError::Failed(format!("the sample was only partially loaded: {problem}")));
    }
    if let Some(failure) = report.first_failures.unwrap_or_default().first() {
        return Err(CommandError::Failed(format!(
            "{} sample entries were rejected; first error: {}",
            report.failed, failure.problem
        )));
    }

    print_stderr(format_args!("sample: {} entries written", report.written));
    Ok(())
}

/// Implements `atoll sample`: loads the sample into a running cluster and prints the example
/// search.
pub(crate) async fn run(client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    load_missing(client).await?;

    let (namespace, key) = EXAMPLE_ENTRY;
    let query =
        json!({"like": {"namespace": namespace, "key": key}, "k": EXAMPLE_HITS, "all": true, "include": ["value"]});
    let response = client.post(&format!("/v1/collections/{COLLECTION}/search"), &query).await?;

    let command = format!("atoll search --like {namespace}:{key} -k {EXAMPLE_HITS}");
    output.print_response(&response, |response: SearchResponse| format_example(&command, &response))
}

/// Formats an example search's command line, followed by its hits and a summary.
fn format_example(command: &str, response: &SearchResponse) -> String {
    format!("$ {command}\n{}\n{}", format_hits(response, Some(100)), format_summary(response))
}

async fn wait_until_active(client: &Client, collection: &CollectionName) -> Result<(), CommandError> {
    let deadline = Instant::now() + COLLECTION_READY_TIMEOUT;
    loop {
        if client.get_collection(collection).await?.state == CollectionState::Active {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(CommandError::Failed(format!(
                "the tables of collection {COLLECTION} were not created within {} s; check the agents' logs",
                COLLECTION_READY_TIMEOUT.as_secs()
            )));
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns one NDJSON line for each sample entry that is not in the collection.
async fn missing_entries(client: &Client) -> Result<Vec<Vec<u8>>, CommandError> {
    let mut rows = rows()?;
    let mut text = Vec::new();
    while let Some(chunk) = rows.next_chunk().map_err(corrupt_sample_error)? {
        text.extend_from_slice(&chunk);
    }

    let lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();
    let mut missing = Vec::new();
    for lines in lines.chunks(limits::MAX_BATCH_ENTRIES) {
        let ids: Result<Vec<SampleEntryId>, _> = lines.iter().map(|line| serde_json::from_slice(line)).collect();
        let ids = ids.map_err(corrupt_sample_error)?;

        let body = json!({ "ids": ids, "include": [] });
        let path = format!("/v1/collections/{COLLECTION}/entries/get");
        let stored: EntryList = client.post(&path, &body).await?.json()?;
        let stored = stored.entries.into_iter().map(|Entry { namespace, key, .. }| SampleEntryId { namespace, key });
        let stored: BTreeSet<SampleEntryId> = stored.collect();

        for (line, id) in lines.iter().zip(&ids) {
            if !stored.contains(id) {
                missing.push(line.to_vec());
            }
        }
    }

    Ok(missing)
}

/// Returns the sample as import rows, with vectors and a part-of-speech tag.
fn rows() -> Result<ImportReader, CommandError> {
    let vectors = VectorReader::from_f16bin(Box::new(Cursor::new(VECTORS)), VECTORS.len() as u64)
        .map_err(corrupt_sample_error)?;
    let rows = ImportReader::new(Cursor::new(ENTRIES)).map_err(corrupt_sample_error)?;
    Ok(rows.with_vectors(vectors).with_transform(tag_with_part_of_speech))
}

fn tag_with_part_of_speech(entry: &mut Map<String, Value>) {
    if let Some(part_of_speech) = entry.get("metadata").and_then(|metadata| metadata.get("pos")) {
        let tags = json!([part_of_speech]);
        entry.insert("tags".to_owned(), tags);
    }
}

fn corrupt_sample_error(error: impl std::fmt::Display) -> CommandError {
    CommandError::Failed(format!("the built-in sample is corrupt: {error}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::testing::FakeCoordinator;
    use atoll_proto::api::entry::NewEntry;

    #[test]
    fn sample_has_5000_distinct_valid_entries() {
        let mut rows = rows().unwrap();
        assert_eq!(rows.expected_entries(), Some(5_000));
        let mut ids = BTreeSet::new();
        while let Some(chunk) = rows.next_chunk().unwrap() {
            for line in chunk.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
                let entry: NewEntry = serde_json::from_slice(line).unwrap();
                assert!(entry.value.is_some());
                assert_eq!(entry.vector.flatten().unwrap().dimensions(), 384);
                assert_eq!(entry.tags, [entry.metadata["pos"].as_str().unwrap()]);
                ids.insert((entry.namespace.to_string(), entry.key.to_string()));
            }
        }
        assert_eq!(ids.len(), 5_000);
        assert!(ids.contains(&(EXAMPLE_ENTRY.0.to_owned(), EXAMPLE_ENTRY.1.to_owned())));
    }

    #[tokio::test]
    async fn stored_entries_are_not_loaded_again() {
        let (namespace, key) = EXAMPLE_ENTRY;
        let stored = json!({
            "namespace": namespace, "key": key, "version": 2, "etag": "2-0", "created_at": "", "updated_at": ""
        });
        let fake = FakeCoordinator::with_response(200, &json!({ "entries": [stored] }).to_string()).await;
        let missing = missing_entries(&fake.client()).await.unwrap();
        let ids: BTreeSet<SampleEntryId> = missing.iter().map(|line| serde_json::from_slice(line).unwrap()).collect();
        assert_eq!(ids.len(), 4_999);
        assert!(!ids.contains(&SampleEntryId { namespace: namespace.to_owned(), key: key.to_owned() }));
    }
}
