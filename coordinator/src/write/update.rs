//! Updates by filter. An update is one transaction on each of the namespace's shards.

use super::parts::{PartResult, WriteItems, total_count};
use super::reference::MatchingIds;
use super::single::merge_patch;
use super::validate::{self, EntryFields};
use super::{WriteOptions, Writer};
use crate::routing::error::RequestError;
use crate::routing::scope::ShardTarget;
use atoll_core::filter;
use atoll_core::routing::grants::AccessScope;
use atoll_core::routing::outcome_record::Unit;
use atoll_postgres::sql::update::{self, FilterUpdate, MergeMetadata};
use atoll_proto::api::entry::Metadata;
use atoll_proto::api::problem::FieldError;
use atoll_proto::api::update::{UpdateEntriesRequest, UpdatePatch};
use atoll_proto::types::limits::MAX_UPDATE_ENTRIES;
use atoll_proto::{CollectionName, CollectionSettings, StoredMetadata};
use std::sync::Arc;

impl Writer {
    /// Patches all of a namespace's entries that match a filter, and returns how many changed.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid or not authorized, or if a shard fails. Also fails if too
    /// many of a shard's entries match, or the patch would make one of them invalid. That shard then
    /// changes nothing, but the other shards of a spread namespace keep their changes.
    pub async fn update_entries(
        &self,
        collection: &CollectionName,
        request: &UpdateEntriesRequest,
        options: &WriteOptions,
    ) -> Result<u64, RequestError> {
        let UpdateEntriesRequest { namespace, filter, patch } = request;
        let mut scope = self.resolve(collection, options)?;
        scope.authorize_namespaces(std::iter::once(namespace))?;

        let collection = scope.collection.clone();
        let settings = &collection.settings;
        let filter = &filter::check(filter, "/filter").map_err(RequestError::Invalid)?;
        if filter::is_vacuous(filter) {
            let detail = "an update requires a filter with at least one condition; to update all entries in the \
                 namespace, use {\"must\":[{\"field\":\"created_at\",\"range\":{\"lt\":\"9999-01-01T00:00:00Z\"}}]}";
            return Err(RequestError::invalid("/filter", detail));
        }
        check_patch(patch, settings)?;

        let routes = scope.routes(AccessScope::Namespace(namespace))?;
        let capacity = self.capacity.check_room_for_update(&scope, namespace, routes);
        self.admit_retry(capacity, &scope, WriteItems::Namespace(namespace), options).await?;

        // Every copy of a reference collection must get the same rows, so list them first.
        // `any_copy` adds the matches that an interrupted update left in the other copies.
        let mut copies = self.references.begin_write(&mut scope, options.deadline).await?;
        let max_matches = MAX_UPDATE_ENTRIES + 1;
        let matches = match &mut copies {
            Some(copies) => Some(copies.matching_ids(namespace, Some(filter), max_matches, options.deadline).await?),
            None => None,
        };

        let merge = patch.metadata.as_ref().map(|changes| {
            move |key: &str, stored: Metadata| {
                merge_metadata(key, stored, changes, settings).map(|merged| StoredMetadata::from_object(&merged))
            }
        });
        let added_bytes =
            patch.metadata.as_ref().map_or(0, |changes| StoredMetadata::from_object(changes).as_str().len());
        let update = &FilterUpdate {
            namespace,
            filter,
            candidates: matches.as_ref().map(|matches| matches.authoritative.as_slice()),
            max_entries: MAX_UPDATE_ENTRIES,
            merge: merge.as_ref().map(|apply| MergeMetadata { apply, added_bytes }),
            tags: patch.tags.as_deref(),
        };

        let write = |target: ShardTarget, buckets: Arc<[Unit]>| async move {
            let idempotency = options.idempotent_part(&buckets);
            update::by_filter(&target.pool, &target.table, update, &buckets, idempotency, options.deadline).await
        };
        let parts = self.shards.write_parts(&scope, WriteItems::Namespace(namespace), options, write).await?;
        let updated = total_updated(parts)?;

        if let (Some(copies), Some(MatchingIds { any_copy, .. })) = (copies, &matches) {
            copies.propagate(any_copy, options.deadline).await?;
        }
        Ok(updated)
    }
}

fn check_patch(patch: &UpdatePatch, settings: &CollectionSettings) -> Result<(), RequestError> {
    if patch.metadata.is_none() && patch.tags.is_none() {
        return Err(RequestError::invalid("/patch", "the patch must have metadata, tags or both"));
    }

    let mut errors = Vec::new();
    let fields =
        EntryFields { value: None, metadata: patch.metadata.as_ref(), tags: patch.tags.as_deref(), vector: None };
    validate::check_fields(&fields, settings, "/patch", &mut errors);
    if errors.is_empty() { Ok(()) } else { Err(RequestError::Invalid(errors)) }
}

/// Applies the merge patch `changes` to one entry's metadata, and validates the result.
fn merge_metadata(
    key: &str,
    mut metadata: Metadata,
    changes: &Metadata,
    settings: &CollectionSettings,
) -> Result<Metadata, Vec<FieldError>> {
    merge_patch(&mut metadata, changes);

    let mut errors = Vec::new();
    let fields = EntryFields { value: None, metadata: Some(&metadata), tags: None, vector: None };
    validate::check_fields(&fields, settings, "/patch", &mut errors);
    for error in &mut errors {
        error.detail = format!("after patching entry {key:?}, {}", error.detail);
    }

    if errors.is_empty() { Ok(metadata) } else { Err(errors) }
}

/// Adds up the shards' counts. If a shard rejected the update, the error states whether other shards
/// applied it.
fn total_updated(parts: Vec<PartResult<u64>>) -> Result<u64, RequestError> {
    let applied = parts.iter().filter(|part| part.values.is_ok()).count();
    let total = parts.len();

    let mut result = total_count(parts, "update");
    if let Err(RequestError::Invalid(errors)) = &mut result {
        let effect = match applied {
            0 => "no entry was updated".to_owned(),
            _ => format!("the update was applied on only {applied} of the namespace's {total} shards"),
        };
        for error in errors {
            error.detail = format!("{effect}, because {}", error.detail);
        }
    }

    result
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::types::limits::MAX_METADATA_BYTES;
    use serde_json::{Value, json};

    #[test]
    fn rejection_states_whether_other_shards_were_updated() {
        let part = |values| PartResult { units: Vec::new().into(), values };
        let rejected = || part(Err(RequestError::invalid("/filter", "it is too broad")));
        let detail = |parts| total_updated(parts).unwrap_err().to_problem().detail;
        assert_eq!(detail(vec![rejected(), rejected()]), "no entry was updated, because it is too broad");
        assert_eq!(
            detail(vec![part(Ok(vec![3])), rejected()]),
            "the update was applied on only 1 of the namespace's 2 shards, because it is too broad"
        );
    }

    #[test]
    fn size_limit_applies_to_the_merged_metadata() {
        let half = "x".repeat(MAX_METADATA_BYTES / 2);
        let merge = |changes: Value| {
            let stored = json!({"a": half}).as_object().unwrap().clone();
            merge_metadata("k", stored, changes.as_object().unwrap(), &CollectionSettings::memory_entries())
        };
        assert_eq!(Value::Object(merge(json!({"a": null, "b": half})).unwrap()), json!({"b": half}));
        let errors = merge(json!({"b": half})).unwrap_err();
        assert_eq!(errors[0].pointer, "/patch/metadata");
        assert!(errors[0].detail.contains("entry \"k\""), "{errors:?}");
    }
}
