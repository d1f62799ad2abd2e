//! A backup out, and back in: NDJSON of any size.

use super::ndjson::lines;
use super::problem::Answer;
use super::state::App;
use super::streams::{Exported, exported, idle, send_all, take_in, take_place};
use super::terms::{caller, usual_timeout};
use super::uri::InPath;
use crate::read::Saved;
use crate::write::LinesOf;
use atoll_proto::backup::{BackupMark, SavedEntry, Written};
use atoll_proto::entry::{Entry, ImportProgress};
use atoll_proto::{CollectionName, Vector};
use axum::body::Body;
use axum::extract::State;
use axum::http::{Extensions, HeaderMap};
use axum::response::Response;
use serde::Serialize;
use tokio::time::Instant;
use tracing::{Instrument, Span};

/// Read all collections: each server as of one moment, all of them within milliseconds. NDJSON: what it is, then each collection and its
/// entries, then `end`. Without that line it is not whole, and a last line with `"problem"` says why.
#[utoipa::path(get, path = "/v1/admin/backup", tag = "backup",
    responses((status = 200, description = "Marks and entries, one a line", body = BackupMark, content_type = "application/x-ndjson")))]
pub(super) async fn backup(State(app): State<App>, extensions: Extensions) -> Answer<Response> {
    let caller = caller(&extensions)?.clone();
    let place = take_place(&app)?;
    // A collection that this coordinator has not heard of yet would be missing, and nobody would know.
    app.node.catch_up(Instant::now() + usual_timeout(&app)).await?;
    let saved = app.reader.backup(&caller.grant).await?;
    let (lines, answer) = lines(idle(&app));
    tokio::spawn(send_all(app, caller, saved, line, lines, place).instrument(Span::current()));
    Ok(answer)
}

/// Put entries of a backup back as they were, with their versions and times: those lines of it that are this collection's entries. What
/// is there stays. The answer is that of an import.
#[utoipa::path(post, path = "/v1/collections/{c}/restore", tag = "backup", params(("c" = CollectionName, Path)),
    request_body(content = SavedEntry, content_type = "application/x-ndjson"),
    responses((status = 200, description = "Progress, a line at a time", body = ImportProgress, content_type = "application/x-ndjson")))]
pub(super) async fn restore(
    State(app): State<App>,
    InPath(collection): InPath<CollectionName>,
    headers: HeaderMap,
    extensions: Extensions,
    body: Body,
) -> Answer<Response> {
    // It may have been made a moment ago, through another coordinator.
    app.node.catch_up(Instant::now() + usual_timeout(&app)).await?;
    take_in(app, collection, &headers, &extensions, LinesOf::ABackup, body)
}

/// A line as it is sent: a [`BackupMark`] or a [`SavedEntry`].
#[derive(Serialize)]
#[serde(untagged)]
enum Line {
    Mark(BackupMark),
    Entry { entry: Exported<Packed>, written: Written },
}

/// A vector in a third of the space.
#[derive(Serialize)]
struct Packed {
    b64: String,
}

fn line(saved: Saved) -> Line {
    match saved {
        Saved::Mark(mark) => Line::Mark(mark),
        Saved::Entry(entry, expires_at) => {
            let Entry { version, ref created_at, ref updated_at, .. } = *entry;
            let (created_at, updated_at) = (created_at.clone(), updated_at.clone());
            let written = Written { version, created_at, updated_at, expires_at };
            Line::Entry { entry: exported(*entry, |vector: Vector| Packed { b64: vector.to_b64() }), written }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::StoredMetadata;

    #[test]
    fn what_is_sent_can_be_restored() {
        let entry = Entry {
            namespace: "n".to_owned(),
            key: "k".to_owned(),
            value: None,
            metadata: Some(StoredMetadata::new("{\"a\": 1}".to_owned()).unwrap()),
            tags: Some(vec!["t".to_owned()]),
            vector: Some(Vector::new(vec![0.5, -1.0]).unwrap()),
            version: 7,
            etag: "7-a".parse().unwrap(),
            created_at: "2026-01-02T03:04:05.000006Z".to_owned(),
            updated_at: "2026-01-02T03:04:06Z".to_owned(),
        };
        let sent = serde_json::to_string(&line(Saved::Entry(Box::new(entry), None))).unwrap();
        let SavedEntry { entry, written } = serde_json::from_str(&sent).unwrap();
        assert_eq!((entry.vector.unwrap().as_slice(), entry.metadata["a"].as_i64()), (&[0.5, -1.0][..], Some(1)));
        assert_eq!((written.version, written.created_at.as_str()), (7, "2026-01-02T03:04:05.000006Z"));
    }
}
