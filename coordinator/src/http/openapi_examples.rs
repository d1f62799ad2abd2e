//! The examples with which the API page prefills its requests. They work on the sample data, with
//! or without an embedder. No example deletes a part of the sample.

use serde_json::{Value, json};
use utoipa::openapi::RefOr;
use utoipa::openapi::path::{Operation, ParameterBuilder};

const SAMPLE_COLLECTION: &str = "memory_entries";
/// The namespace and the key of the sample's entry for "lynx".
const SAMPLE_NAMESPACE: &str = "noun.animal";
const SAMPLE_KEY: &str = "n-02127052";

/// The collection, namespace and key that the examples create and delete.
const NEW_COLLECTION: &str = "articles";
const NEW_NAMESPACE: &str = "ada";
const NEW_KEY: &str = "tea";

/// Adds the examples of an operation's parameters and body. The operation must have its final ID.
pub(super) fn add_examples(operation: &mut Operation) {
    let id = operation.operation_id.as_deref().unwrap_or_default();

    for parameter in operation.parameters.iter_mut().flatten() {
        if let RefOr::T(parameter) = parameter
            && let Some(example) = parameter_example(id, &parameter.name)
        {
            *parameter = ParameterBuilder::from(parameter.clone()).example(Some(example)).build();
        }
    }

    let Some(RefOr::T(body)) = &mut operation.request_body else { return };
    for content in body.content.values_mut() {
        if let RefOr::T(content) = content {
            content.example = body_example(id);
        }
    }
}

fn parameter_example(operation_id: &str, name: &str) -> Option<Value> {
    let uses_new_entry = matches!(operation_id, "entries_put" | "entries_delete_one" | "namespaces_delete");

    Some(match name {
        "c" if matches!(operation_id, "collections_put" | "collections_delete") => json!(NEW_COLLECTION),
        "c" => json!(SAMPLE_COLLECTION),
        "ns" if uses_new_entry => json!(NEW_NAMESPACE),
        "key" if uses_new_entry => json!(NEW_KEY),
        "ns" | "namespace" => json!(SAMPLE_NAMESPACE),
        "key" => json!(SAMPLE_KEY),
        "name" if operation_id.starts_with("aliases_") => json!("words"),
        "group" => json!("g1"),
        "shard" => json!(1),
        _ => return None,
    })
}

fn body_example(operation_id: &str) -> Option<Value> {
    data_example(operation_id).or_else(|| admin_example(operation_id))
}

fn data_example(operation_id: &str) -> Option<Value> {
    let question = json!({"text": "a wild cat with a short tail", "k": 5, "all": true});
    let lynx = json!({"namespace": SAMPLE_NAMESPACE, "key": SAMPLE_KEY});
    let is_lynx = json!({"must": [{"field": "metadata.lemmas", "eq": "lynx"}]});
    // The null vector lets the entry be stored without an embedder.
    let entry = json!({"namespace": NEW_NAMESPACE, "key": "train", "value": "The train is at six", "vector": null});
    let time = "2026-03-01T16:00:00Z";

    Some(match operation_id {
        "search_search" => question,
        "search_batch" => json!({"searches": [question, {"like": lynx, "k": 3, "namespaces": [SAMPLE_NAMESPACE]}]}),
        "search_explain" => json!({"like": lynx, "k": 5, "all": true, "analyze": true, "pg_plan": false}),
        "entries_write" => json!({"entries": [entry]}),
        "entries_append" => json!({"namespace": NEW_NAMESPACE, "entries": [{"value": "Bob called", "vector": null}]}),
        "entries_put" => {
            json!({"value": "Tea is at four", "vector": null, "metadata": {"lang": "en"}, "tags": ["home"]})
        }
        "entries_patch" => json!({"metadata": {"favorite": true}}),
        "entries_get_many" => json!({"ids": [lynx]}),
        "entries_list" => json!({"namespace": SAMPLE_NAMESPACE, "limit": 5}),
        "entries_count" => json!({"all": true, "group_by": "metadata.pos"}),
        "entries_update_many" => {
            json!({"namespace": SAMPLE_NAMESPACE, "filter": is_lynx, "patch": {"metadata": {"family": "cats"}}})
        }
        "entries_delete_many" => json!({"ids": [{"namespace": NEW_NAMESPACE, "key": NEW_KEY}]}),
        // An NDJSON body is a text.
        "entries_import" => json!(format!("{entry}\n")),
        "backup_restore" => {
            let line = json!({"entry": entry, "written": {"version": 1, "created_at": time, "updated_at": time}});
            json!(format!("{line}\n"))
        }
        "collections_put" => json!({"dimensions": 384, "text_index": {"language": "english"}}),
        "collections_patch" => json!({"text_index": {"fold_accents": true}}),
        "collections_start_reembed" => json!({"embedder": "minilm"}),
        "aliases_put" => json!({"collection": SAMPLE_COLLECTION}),
        "recall_measure" => json!({"sample": 5, "k": 10, "namespaces": [SAMPLE_NAMESPACE]}),
        _ => return None,
    })
}

fn admin_example(operation_id: &str) -> Option<Value> {
    Some(match operation_id {
        "keys_create" => json!({"name": "operator", "access": "admin"}),
        "sql_create" => json!({"name": "analyst", "all_namespaces": true, "expires_in_seconds": 3600}),
        "backup_restore_credentials" => json!({"api_keys": {}, "sql_logins": {}}),
        "archive_start_backups" => json!({"full": false}),
        "archive_create_restore_point" => json!({"name": "before-upgrade"}),
        "moves_start" => json!({"shard": 0, "to": "g2"}),
        "moves_split" | "moves_isolate" => json!({"to": "g2"}),
        "moves_compact" => json!({"max_write_pause_ms": 500}),
        "moves_spread" => json!({"shards": 2}),
        "admin_add_coordinator" => json!({"id": 2}),
        "admin_resize" => json!({"replicas": 1}),
        "admin_failover" => json!({"to": "w2"}),
        "admin_accept_loss" => json!({"survivor": "w2"}),
        "admin_plan" => json!({"by": "count", "threshold": 0.2}),
        "admin_apply" => json!({"plan_id": "the ID of a plan", "max_parallel_moves": 1}),
        "admin_put_policy" => json!({
            "enabled": false, "by": "bytes", "threshold": 0.2, "schedule": "0 3 * * *", "max_parallel_moves": 1,
            "window_minutes": 120, "max_shard_bytes": 53_687_091_200_u64,
        }),
        _ => return None,
    })
}
