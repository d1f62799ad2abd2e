//! Deletes the passages that an earlier import of the same documents has left behind.
//!
//! This runs after all new passages are written, so a document is never missing from searches. If
//! it is interrupted, the next import deletes the rest.

use super::ImportArgs;
use super::files::documents::{DocumentLog, DocumentOutcome, PassageMetadata};
use crate::output::error::CommandError;
use crate::output::{pluralize, print_stderr};
use atoll_client::{Client, path};
use atoll_proto::api::entry::{DeleteResponse, Entry, EntryPage};
use atoll_proto::types::limits::{MAX_BATCH_ENTRIES, MAX_PAGE_ENTRIES};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Deletes the passages beyond each document's end, and with `--prune` those of removed documents.
/// Returns their number. `log` must cover all documents.
pub(super) async fn delete(args: &ImportArgs, client: &Client, log: &DocumentLog) -> Result<u64, CommandError> {
    let delete_path = path::collection(&args.collection.collection, "/entries/delete");
    let namespace = args.mapping.fixed_namespace();

    let mut deleted = 0;
    for keys in find(args, client, log).await?.chunks(MAX_BATCH_ENTRIES) {
        let ids: Vec<Value> = keys.iter().map(|key| json!({"namespace": namespace, "key": key})).collect();
        let response = client.post(&delete_path, &json!({ "ids": ids })).await?;
        deleted += response.json::<DeleteResponse>()?.deleted;
    }

    Ok(deleted)
}

/// Returns the keys that [`delete`] would delete, and reports the removed documents that it would keep.
pub(super) async fn find(args: &ImportArgs, client: &Client, log: &DocumentLog) -> Result<Vec<String>, CommandError> {
    let collection = &args.collection.collection;
    let namespace = args.mapping.fixed_namespace();

    let mut stale_keys = Vec::new();
    let mut removed_documents = BTreeSet::new();
    for prefix in log.key_prefixes() {
        let filter = json!({"must": [{"field": "key", "prefix": prefix}]});
        let mut request =
            json!({"namespace": namespace, "filter": filter, "include": ["metadata"], "limit": MAX_PAGE_ENTRIES});

        loop {
            let page: EntryPage =
                client.post(&path::collection(collection, "/entries/list"), &request).await?.json()?;
            for passage in page.entries.iter().filter_map(parse_passage) {
                match log.outcome(&passage.source) {
                    Some(DocumentOutcome::Split { passages }) if passage.passage >= passages => {
                        stale_keys.push(passage.key());
                    }
                    Some(DocumentOutcome::Split { .. } | DocumentOutcome::Unreadable) => {}
                    None if !log.is_removed(&passage.source) => {}
                    None if args.prune => stale_keys.push(passage.key()),
                    None => {
                        removed_documents.insert(passage.source);
                    }
                }
            }

            let Some(cursor) = page.next_cursor else { break };
            request["cursor"] = cursor.into();
        }
    }

    // The arguments may overlap.
    stale_keys.sort_unstable();
    stale_keys.dedup();

    if let Some(example) = removed_documents.first() {
        let documents = pluralize(removed_documents.len() as u64, "removed document");
        print_stderr(format_args!(
            "the collection still has the passages of {documents}, such as {example:?}; to delete them, pass --prune"
        ));
    }

    Ok(stale_keys)
}

/// Returns `None` for an entry that is not a passage, although its key has a passage's prefix.
fn parse_passage(entry: &Entry) -> Option<PassageMetadata> {
    let passage: PassageMetadata = serde_json::from_str(entry.metadata.as_ref()?.as_str()).ok()?;
    (passage.key() == entry.key).then_some(passage)
}
