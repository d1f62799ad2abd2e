//! Reserves the memory that a write needs in addition to its body.

use crate::fairness::MemorySize;
use crate::fairness::memory::{self, MemoryError, Reservation};
use atoll_core::search::sample::map_bytes;
use atoll_proto::CollectionSettings;
use atoll_proto::api::entry::Metadata;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A write holds an entry in its parsed form, in the statement's parameters and in their encoding.
const ENTRY_COPIES: usize = 3;
/// Beyond this size, an import leaves half of its key's share to the key's other requests.
const MIN_IMPORT_BYTES: usize = 4 * 1024 * 1024;
/// An import fails if other requests leave no memory for one line for this long.
const IMPORT_MEMORY_TIMEOUT: Duration = Duration::from_secs(30);
const IMPORT_MEMORY_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Returns the memory that writing one entry takes.
pub(super) fn entry_bytes(
    value: Option<&str>,
    metadata: Option<&Metadata>,
    tags: &[String],
    settings: &CollectionSettings,
) -> usize {
    let payload_bytes = value.map_or(0, str::len) + metadata.map_or(0, map_bytes) + tags.memory_bytes();
    ENTRY_COPIES * (payload_bytes + vector_bytes(settings))
}

/// Returns the size of one vector, which a body does not contain if an embedder computes it.
pub(super) fn vector_bytes(settings: &CollectionSettings) -> usize {
    settings.dimensions.unwrap_or(0) as usize * size_of::<f32>()
}

/// Reserves the memory for one more line of an import that holds `held_bytes` in its batches.
/// Returns `None` if the import must first commit some of them, which pauses its client.
///
/// An import waits for other requests only if it holds no batch, so imports cannot deadlock.
///
/// # Errors
///
/// Fails if the line alone exceeds the key's share, or if the wait times out.
pub(super) async fn reserve_line(line_bytes: usize, held_bytes: usize) -> Result<Option<Reservation>, MemoryError> {
    if held_bytes >= MIN_IMPORT_BYTES && memory::is_scarce() {
        return Ok(None);
    }

    let mut deadline = None;
    loop {
        let error = match Reservation::new(line_bytes) {
            Ok(reservation) => return Ok(Some(reservation)),
            Err(_) if held_bytes > 0 => return Ok(None),
            Err(error) => error,
        };

        let deadline = *deadline.get_or_insert_with(|| Instant::now() + IMPORT_MEMORY_TIMEOUT);
        if error != MemoryError::Overloaded || Instant::now() >= deadline {
            return Err(error);
        }
        sleep(IMPORT_MEMORY_RETRY_DELAY).await;
    }
}
