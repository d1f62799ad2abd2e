//! Shows the state of vector and text indexes, and waits for a collection's indexes.

use crate::commands::poll::get_with_retry;
use crate::output::error::CommandError;
use crate::output::{format_bytes, pluralize, print_stderr};
use atoll_client::{Client, path};
use atoll_proto::api::collection::{CollectionInfo, IndexState, IndexStatus};
use atoll_proto::api::index_build::{HnswBuild, HnswBuildState};
use atoll_proto::{CollectionName, IndexKind};
use indicatif::{ProgressBar, ProgressStyle};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long an index may be unavailable before a wait fails. An agent restarts within this time.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits with a progress bar until the collection's indexes are ready. Cancel safe.
///
/// # Errors
/// Fails if the index stays unavailable, or the collection cannot be read.
pub(crate) async fn wait(client: &Client, collection: &CollectionName) -> Result<(), CommandError> {
    let bar = ProgressBar::no_length();
    if let Ok(style) = ProgressStyle::with_template("{bar:40} {human_pos}/{human_len} entries indexed, {elapsed}") {
        bar.set_style(style);
    }

    let result = poll_until_ready(client, collection, &bar, UNAVAILABLE_TIMEOUT).await;
    bar.finish_and_clear();
    result
}

async fn poll_until_ready(
    client: &Client,
    collection: &CollectionName,
    bar: &ProgressBar,
    unavailable_timeout: Duration,
) -> Result<(), CommandError> {
    let mut available_at = Instant::now();
    loop {
        let info: CollectionInfo = get_with_retry(client, &path::collection(collection, "")).await?.json()?;
        let status = worst_status(&info);

        match status.state {
            IndexState::Ready => return Ok(()),
            IndexState::Building => available_at = Instant::now(),
            IndexState::Unavailable if available_at.elapsed() < unavailable_timeout => {}
            IndexState::Unavailable => {
                let message = format!("the index of collection {collection} is unavailable; run atoll doctor");
                return Err(CommandError::Failed(message));
            }
        }

        if let Some((indexed, entries)) = status.indexed_entries.zip(info.entries) {
            bar.set_length(entries);
            bar.set_position(indexed.min(entries));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the status of the vector index, or that of the text index if its state is worse.
fn worst_status(info: &CollectionInfo) -> IndexStatus {
    info.text_index_status.filter(|text| text.state > info.index_status.state).unwrap_or(info.index_status)
}

/// Prints a note if an index is not ready after an import. Errors are ignored, because the import
/// itself succeeded.
pub(super) async fn note_if_not_ready(client: &Client, collection: &CollectionName) {
    if let Ok(info) = client.get_collection(collection).await
        && worst_status(&info).state != IndexState::Ready
    {
        print_stderr(format_args!(
            "index: {}; searches are slower until it is ready. Run atoll status to see the progress",
            describe(&info)
        ));
    }
}

/// Describes a collection's index status, such as `building (40 %)`. The text index is mentioned
/// only if it is not ready.
pub(crate) fn describe(info: &CollectionInfo) -> String {
    let vector = describe_status(info.index_status, info.entries);
    match info.text_index_status.filter(|text| text.state != IndexState::Ready) {
        Some(text) if info.index_status.state == IndexState::Ready => {
            format!("text index {}", describe_status(text, info.entries))
        }
        Some(text) => format!("{vector}, text index {}", describe_status(text, info.entries)),
        None => vector,
    }
}

fn describe_status(status: IndexStatus, entries: Option<u64>) -> String {
    let percent = match (status.indexed_entries, entries) {
        (Some(indexed), Some(entries)) if indexed < entries => Some(100 * indexed / entries),
        _ => None,
    };

    match (status.state, percent) {
        (IndexState::Ready, _) => "ready".to_owned(),
        (IndexState::Building, Some(percent)) => format!("building ({percent} %)"),
        (IndexState::Building, None) => "building".to_owned(),
        (IndexState::Unavailable, _) => "unavailable".to_owned(),
    }
}

/// Returns the lines for `atoll status`: a summary, each index that is not ready, and each HNSW
/// build that is running or has failed.
pub(crate) fn status_lines(collections: &[CollectionInfo], builds: &[HnswBuild]) -> Vec<String> {
    let with_vector_index = collections.iter().filter(|info| info.settings.index_kind() != IndexKind::None);
    let text_indexes = collections.iter().filter_map(|info| info.text_index_status);
    let indexed: Vec<_> = with_vector_index.map(|info| info.index_status).chain(text_indexes).collect();

    // A row that is in both indexes of its collection counts once.
    let rows = |info: &CollectionInfo| {
        info.index_status.indexed_entries.max(info.text_index_status.and_then(|text| text.indexed_entries))
    };
    let entries: u64 = collections.iter().filter_map(rows).sum();
    let size: u64 = indexed.iter().filter_map(|status| status.bytes).sum();
    let ready = indexed.iter().filter(|status| status.state == IndexState::Ready).count();

    let mut lines =
        vec![format!("{ready} of {} ready, {}, {}", indexed.len(), pluralize(entries, "row"), format_bytes(size))];
    for info in collections {
        if worst_status(info).state != IndexState::Ready {
            lines.push(format!("{}: {}", info.name, describe(info)));
        }
    }
    lines.extend(builds.iter().filter_map(describe_build));

    lines
}

fn describe_build(build: &HnswBuild) -> Option<String> {
    let table =
        build.shard.map_or_else(|| build.collection.to_string(), |shard| format!("{} shard {shard}", build.collection));
    let phase = build.phase.as_deref().unwrap_or("starting");
    let state = match (build.state, &build.waits_for) {
        (HnswBuildState::Waiting, _) => return None,
        (HnswBuildState::Failed, _) => "failed, will be retried".to_owned(),
        (HnswBuildState::Building, None) => format!("{phase}, {:.0} %", 100.0 * build.progress.unwrap_or(0.0)),
        (HnswBuildState::Building, Some(blocker)) => {
            let age = blocker.seconds.map_or_else(|| "unknown age".to_owned(), |seconds| format!("{seconds} s old"));
            format!("{phase} (pid {}, {age}, application {:?})", blocker.pid, blocker.application)
        }
    };

    Some(format!("index build of {table}: {state}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::testing::FakeCoordinator;
    use serde_json::json;

    fn collection(state: &str) -> String {
        let index_status = json!({"state": state, "indexed_entries": 40, "bytes": 0});
        json!({"name": "c", "state": "active", "dimensions": 3, "entries": 100, "index_status": index_status})
            .to_string()
    }

    #[tokio::test]
    async fn wait_polls_until_ready() {
        let responses = ["building", "unavailable", "ready"].map(collection);
        let fake = FakeCoordinator::with_responses(responses.iter().map(|body| (200, body.as_str())).collect()).await;
        wait(&fake.client(), &"c".parse().unwrap()).await.unwrap();
        for _ in &responses {
            assert!(fake.next_request().await.starts_with("GET /v1/collections/c "));
        }
    }

    #[tokio::test]
    async fn wait_fails_if_the_index_stays_unavailable() {
        let fake = FakeCoordinator::with_response(200, &collection("unavailable")).await;
        let result =
            poll_until_ready(&fake.client(), &"c".parse().unwrap(), &ProgressBar::hidden(), Duration::ZERO).await;
        assert!(result.unwrap_err().to_string().ends_with("is unavailable; run atoll doctor"));
    }

    #[test]
    fn text_index_counts_as_a_second_index() {
        let mut info: CollectionInfo = serde_json::from_str(&collection("ready")).unwrap();
        info.text_index_status = Some(IndexStatus { state: IndexState::Building, ..info.index_status });
        assert_eq!(worst_status(&info).state, IndexState::Building);
        let lines = status_lines(&[info], &[]);
        assert!(lines[0].starts_with("1 of 2 ready, 40 rows, "), "{lines:?}");
        assert_eq!(lines[1], "c: text index building (40 %)");
    }

    #[test]
    fn status_names_pending_indexes_and_blocking_transactions() {
        let build = json!({"shard": 3, "collection": "c", "rows": 1, "state": "building",
                           "phase": "waiting for old snapshots",
                           "waits_for": {"pid": 7, "seconds": 45, "application": "pg_dump"}});
        let collections = ["ready", "building"].map(|state| serde_json::from_str(&collection(state)).unwrap());
        let lines = status_lines(&collections, &[serde_json::from_value(build).unwrap()]);
        assert!(lines[0].starts_with("1 of 2 ready, 80 rows, "), "{lines:?}");
        assert_eq!(lines[1], "c: building (40 %)");
        assert_eq!(
            lines[2],
            "index build of c shard 3: waiting for old snapshots (pid 7, 45 s old, application \"pg_dump\")"
        );
    }
}
