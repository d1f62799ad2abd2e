//! Handlers for backup and restore, which stream NDJSON of any size.

use super::import_export::{
    ExportedEntry, finish_stream, idle_timeout, send_while_authorized, start_import, to_exported, unless_disconnected,
};
use crate::http::extract::request_options::{caller, default_timeout};
use crate::http::extract::uri::{PathParams, QueryParams};
use crate::http::ndjson::{NdjsonSender, encode_line, ndjson_channel};
use crate::http::problem::ApiResult;
use crate::http::response_body::OverBudget;
use crate::http::spool::{CHUNK_BYTES, SpoolReader, SpoolWriter, spool};
use crate::http::state::AppState;
use crate::read::{BackupItem, ReadStream};
use crate::routing::error::RequestError;
use crate::write::ImportFormat;
use atoll_proto::api::backup::{BackupControlLine, BackupEntry, EntrySystemFields};
use atoll_proto::api::entry::{Entry, ImportProgress};
use atoll_proto::{CollectionName, Vector};
use axum::body::Body;
use axum::extract::State;
use axum::http::{Extensions, HeaderMap};
use axum::response::Response;
use futures::future::try_join;
use serde::{Deserialize, Serialize};
use std::mem;
use tokio::time::Instant;
use tracing::{Instrument, Span};

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct BackupQuery {
    /// Include the hashes of the API keys and of the SQL logins' passwords.
    #[serde(default)]
    credentials: bool,
}

/// Back up all collections.
///
/// Each server is read from a single snapshot, and the snapshots are usually taken within
/// milliseconds of each other. The response is NDJSON: a header, then each collection followed by
/// its entries, then an `end` line. A backup without the `end` line is truncated, and a last line
/// with `"problem"` gives the reason.
#[utoipa::path(get, path = "/v1/admin/backup", tag = "backup", params(BackupQuery),
    responses((status = 200, description = "Control lines and entries, one per line", body = BackupControlLine,
        content_type = "application/x-ndjson")))]
pub(crate) async fn backup(
    State(app): State<AppState>,
    QueryParams(query): QueryParams<BackupQuery>,
    extensions: Extensions,
) -> ApiResult<Response> {
    let caller = caller(&extensions)?.clone();
    let permit = app.admission.stream_permit()?;
    // A stale catalog could silently omit a recently created collection.
    app.node.catch_up(Instant::now() + default_timeout(&app)).await?;

    let (writer, reader) = spool(&app.spool_dir).await?;
    let stream = app.reader.backup(&caller.grant, query.credentials).await?;
    // A backup must complete however much memory the tenants hold.
    let (sender, response) = ndjson_channel(idle_timeout(&app), OverBudget::Overdraw);
    let task = async move {
        let send = async { try_join(fill_spool(stream, writer), drain_spool(&app, reader, &sender)).await.map(drop) };
        let result = send_while_authorized(&app, &caller, &sender, send).await;
        finish_stream(sender, permit, result);
    };

    tokio::spawn(task.instrument(Span::current()));
    Ok(response)
}

/// Writes the backup's lines to the spool, in chunks of complete lines.
async fn fill_spool(
    ReadStream { mut items, producer }: ReadStream<BackupItem>,
    mut spool: SpoolWriter,
) -> Result<(), RequestError> {
    let mut chunk = Vec::new();
    let mut model = None;
    while let Some(item) = items.recv().await {
        let line = to_backup_line(item?, model.as_ref());
        if let BackupLine::Control(BackupControlLine::Collection(collection)) = &line {
            model.clone_from(&collection.settings.model);
        }
        chunk.extend_from_slice(&encode_line(&line));

        // The header is sent at once, and the trailer ends the last chunk.
        if chunk.len() >= CHUNK_BYTES || matches!(line, BackupLine::Control(_)) {
            spool.write(mem::take(&mut chunk)).await?;
        }
    }

    producer.await.map_err(RequestError::TaskPanicked)
}

/// Sends the spool's chunks until it ends or the client has disconnected.
async fn drain_spool(app: &AppState, mut spool: SpoolReader, sender: &NdjsonSender) -> Result<(), RequestError> {
    while let Some(chunk) = spool.read().await? {
        if let Err(error) = sender.send_encoded(chunk.into()).await {
            return unless_disconnected(app, error);
        }
    }

    Ok(())
}

/// Restore entries from a backup.
///
/// Send the backup's entry lines for this collection. Entries keep their original versions and
/// timestamps, and existing entries are not overwritten. If the collection has another model by now,
/// the texts are embedded again. The response has the same format as for an import.
#[utoipa::path(post, path = "/v1/collections/{c}/restore", tag = "backup", params(("c" = CollectionName, Path)),
    request_body(content = BackupEntry, content_type = "application/x-ndjson"),
    responses((status = 200, description = "Progress reports, one per line", body = ImportProgress,
        content_type = "application/x-ndjson")))]
pub(crate) async fn restore(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    headers: HeaderMap,
    extensions: Extensions,
    body: Body,
) -> ApiResult<Response> {
    // The collection may have just been created through another coordinator.
    app.node.catch_up(Instant::now() + default_timeout(&app)).await?;
    start_import(app, collection, &headers, &extensions, ImportFormat::Backup, body)
}

/// One line of a backup. `Entry` must serialize in the format of a [`BackupEntry`].
#[derive(Serialize)]
#[serde(untagged)]
enum BackupLine {
    Control(BackupControlLine),
    Entry { entry: ExportedEntry<Base64Vector>, written: EntrySystemFields },
}

/// A base64-encoded vector, about a third of the size of a JSON array.
#[derive(Serialize)]
struct Base64Vector {
    b64: String,
}

/// Each entry states its collection's `model`, because a restore receives only the entries' lines.
fn to_backup_line(item: BackupItem, model: Option<&String>) -> BackupLine {
    match item {
        BackupItem::Control(control) => BackupLine::Control(control),
        BackupItem::Entry(entry) => {
            let Entry { version, ref created_at, ref updated_at, ref expires_at, .. } = *entry;
            let written = EntrySystemFields {
                version,
                created_at: created_at.clone(),
                updated_at: updated_at.clone(),
                expires_at: expires_at.clone(),
            };

            let mut entry = to_exported(*entry, |vector: Vector| Base64Vector { b64: vector.to_b64() });
            entry.created_at = None;
            entry.vector_model = model.cloned();
            BackupLine::Entry { entry, written }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::StoredMetadata;

    #[test]
    fn backup_line_parses_as_a_restorable_entry() {
        let entry = Entry {
            namespace: "n".to_owned(),
            key: "k".to_owned(),
            value: None,
            metadata: Some(StoredMetadata::new("{\"a\": 1}".to_owned()).unwrap()),
            tags: Some(vec!["t".to_owned()]),
            vector: Some(Some(Vector::new(vec![0.5, -1.0]).unwrap())),
            version: 7,
            etag: "7-a".parse().unwrap(),
            created_at: "2026-01-02T03:04:05.000006Z".to_owned(),
            updated_at: "2026-01-02T03:04:06Z".to_owned(),
            expires_at: Some("2026-01-02T03:05:06Z".to_owned()),
            ttl_seconds: std::num::NonZeroU32::new(60),
        };
        let json = serde_json::to_string(&to_backup_line(BackupItem::Entry(Box::new(entry)), None)).unwrap();
        let BackupEntry { entry, written } = serde_json::from_str(&json).unwrap();
        assert_eq!(entry.ttl_seconds.unwrap().get(), 60);
        assert_eq!(written.expires_at.as_deref(), Some("2026-01-02T03:05:06Z"));
        assert_eq!(
            (entry.vector.flatten().unwrap().as_slice(), entry.metadata["a"].as_i64()),
            (&[0.5, -1.0][..], Some(1))
        );
        assert_eq!((written.version, written.created_at.as_str()), (7, "2026-01-02T03:04:05.000006Z"));
    }
}
