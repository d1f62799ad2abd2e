//! The sample: 5,000 embedded WordNet synsets, compiled in so that the binary shows something wherever it is.

use super::folder::{Folder, write_whole};
use crate::cli::{Answer, Client, CommandError, F16Rows, Output, Rows, hits_table, progress_bar, say, summary, upload};
use atoll_proto::collection::{CollectionInfo, CollectionState};
use atoll_proto::entry::{Entry, EntryList};
use atoll_proto::search::SearchAnswer;
use atoll_proto::{CollectionName, limits};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::io::Cursor;
use std::time::Duration;
use tokio::time::Instant;

static ENTRIES: &[u8] = include_bytes!("../../../sample/wordnet.jsonl.gz");
static VECTORS: &[u8] = include_bytes!("../../../sample/wordnet.f16bin");

const COLLECTION: &str = "memory_entries";
/// The entry of the example search: a whisker, whose neighbours are of several namespaces.
const EXAMPLE: (&str, &str) = ("noun.animal", "n-01901828");
/// Hits of the example search.
const EXAMPLE_HITS: usize = 5;
/// How long the collection's tables may take.
const TABLES_PATIENCE: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// What names an entry, of all that a line of it has.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Id {
    namespace: String,
    key: String,
}

/// The example search as a command.
pub(super) fn example_command() -> String {
    format!("search --like {}:{} -k {EXAMPLE_HITS}", EXAMPLE.0, EXAMPLE.1)
}

/// For `dev`: loads the sample and searches it once; says whether that search can be done. A cluster that takes none of it is one all the
/// same: its user may have keys, dropped the collection, or made another under its name.
pub(super) async fn bring(folder: &Folder, client: &Client, atoll: &str) -> bool {
    if let Err(error) = load_once(folder, client, atoll).await {
        say(format_args!("sample: {}", CommandError::failed(&error)));
    }
    let found: Result<SearchAnswer, CommandError> = search_example(client).await.and_then(|answer| answer.parse());
    if let Ok(answer) = &found {
        say(format_args!("\n{}", shown(answer, atoll)));
    }
    found.is_ok()
}

/// Once in the folder's life: what is deleted afterwards stays deleted. What `atoll sample` loaded before is completed that once.
async fn load_once(folder: &Folder, client: &Client, atoll: &str) -> Result<(), CommandError> {
    let loaded = folder.sample_file();
    if loaded.exists() {
        say(format_args!("sample: was loaded before; what is gone of it comes back with: {atoll} sample"));
        return Ok(());
    }
    load(client).await?;
    write_whole(&loaded, "by atoll dev --sample, which does not load it again", 0o644)
}

/// Loads what is missing of the sample. What is there stays as it is: it may have been changed.
async fn load(client: &Client) -> Result<(), CommandError> {
    let collection = CollectionName::parse(COLLECTION).expect("the name above is one");
    wait_for_tables(client).await?;
    let missing = missing(client).await?;
    if missing.is_empty() {
        say("sample: is there already");
        return Ok(());
    }
    say(format_args!("sample: loading {} entries into {COLLECTION}", missing.len()));
    let rows = Rows::new(Cursor::new(missing.concat())).map_err(broken)?.with_limit(missing.len() as u64);
    let bar = progress_bar(rows.expected());
    let outcome = upload(client, &collection, rows, |line| bar.set_position(line.written + line.failed)).await;
    bar.finish_and_clear();
    let last = outcome?;
    if let Some(problem) = last.problem {
        return Err(CommandError::Failed(format!("the sample was loaded in part: {problem}")));
    }
    if let Some(failure) = last.first_failures.unwrap_or_default().first() {
        return Err(CommandError::Failed(format!(
            "{} entries of the sample were refused, the first one: {}",
            last.failed, failure.problem
        )));
    }
    say(format_args!("sample: {} entries written", last.written));
    Ok(())
}

/// `atoll sample`: loads it into a cluster that is there, and prints the example search.
pub(crate) async fn run(client: &Client, output: &Output) -> Result<(), CommandError> {
    load(client).await?;
    output.show(&search_example(client).await?, |answer: SearchAnswer| shown(&answer, "atoll"))
}

async fn search_example(client: &Client) -> Result<Answer, CommandError> {
    let query = json!({
        "like": {"namespace": EXAMPLE.0, "key": EXAMPLE.1}, "k": EXAMPLE_HITS, "all": true, "include": ["value"],
    });
    client.post(&format!("/v1/collections/{COLLECTION}/search"), &query).await
}

/// Hits, under the command that gives them.
fn shown(answer: &SearchAnswer, atoll: &str) -> String {
    format!("$ {atoll} {}\n{}\n{}", example_command(), hits_table(answer, Some(100)), summary(answer))
}

async fn wait_for_tables(client: &Client) -> Result<(), CommandError> {
    let deadline = Instant::now() + TABLES_PATIENCE;
    loop {
        let info: CollectionInfo = client.get(&format!("/v1/collections/{COLLECTION}")).await?.parse()?;
        if info.state == CollectionState::Active {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(CommandError::Failed(format!(
                "the tables of {COLLECTION} are not there after {} s: see the agents' logs",
                TABLES_PATIENCE.as_secs()
            )));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// The entries that are not stored, a line each.
async fn missing(client: &Client) -> Result<Vec<Vec<u8>>, CommandError> {
    let mut rows = rows()?;
    let mut text = Vec::new();
    while let Some(chunk) = rows.next_chunk().map_err(broken)? {
        text.extend_from_slice(&chunk);
    }
    let lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();
    let mut missing = Vec::new();
    for lines in lines.chunks(limits::BATCH_ENTRIES) {
        let ids: Result<Vec<Id>, _> = lines.iter().map(|line| serde_json::from_slice(line)).collect();
        let ids = ids.map_err(broken)?;
        let body = json!({ "ids": ids, "include": [] });
        let path = format!("/v1/collections/{COLLECTION}/entries/get");
        let stored: EntryList = client.post(&path, &body).await?.parse()?;
        let stored = stored.entries.into_iter().map(|Entry { namespace, key, .. }| Id { namespace, key });
        let stored: BTreeSet<Id> = stored.collect();
        missing.extend(lines.iter().zip(&ids).filter(|(_, id)| !stored.contains(*id)).map(|(line, _)| line.to_vec()));
    }
    Ok(missing)
}

/// Its entries, as an import has them.
pub(crate) fn rows() -> Result<Rows, CommandError> {
    let vectors = F16Rows::new(Box::new(Cursor::new(VECTORS)), VECTORS.len() as u64).map_err(broken)?;
    let rows = Rows::new(Cursor::new(ENTRIES)).map_err(broken)?;
    Ok(rows.with_vectors(vectors).with_edit(tag_with_part_of_speech))
}

fn tag_with_part_of_speech(entry: &mut Map<String, Value>) {
    if let Some(part_of_speech) = entry.get("metadata").and_then(|metadata| metadata.get("pos")) {
        let tags = json!([part_of_speech]);
        entry.insert("tags".to_owned(), tags);
    }
}

fn broken(error: impl std::fmt::Display) -> CommandError {
    CommandError::Failed(format!("the sample in this program is broken: {error}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::cli::testing::FakeCoordinator;
    use atoll_proto::entry::NewEntry;

    #[test]
    fn the_sample_is_5000_entries_that_the_api_takes() {
        let mut rows = rows().unwrap();
        assert_eq!(rows.expected(), Some(5_000));
        let mut ids = BTreeSet::new();
        while let Some(chunk) = rows.next_chunk().unwrap() {
            for line in chunk.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
                let entry: NewEntry = serde_json::from_slice(line).unwrap();
                assert!(entry.value.is_some());
                assert_eq!(entry.vector.unwrap().dimensions(), 384);
                assert_eq!(entry.tags, [entry.metadata["pos"].as_str().unwrap()]);
                ids.insert((entry.namespace.to_string(), entry.key.to_string()));
            }
        }
        assert_eq!(ids.len(), 5_000);
        assert!(ids.contains(&(EXAMPLE.0.to_owned(), EXAMPLE.1.to_owned())));
    }

    #[tokio::test]
    async fn what_is_stored_is_not_loaded_again() {
        let (namespace, key) = EXAMPLE;
        let stored = json!({"namespace": namespace, "key": key, "version": 2, "etag": "2-0", "created_at": "", "updated_at": ""});
        let fake = FakeCoordinator::answering(200, &json!({ "entries": [stored] }).to_string()).await;
        let missing = missing(&fake.client()).await.unwrap();
        let ids: BTreeSet<Id> = missing.iter().map(|line| serde_json::from_slice(line).unwrap()).collect();
        assert_eq!(ids.len(), 4_999);
        assert!(!ids.contains(&Id { namespace: namespace.to_owned(), key: key.to_owned() }));
    }
}
