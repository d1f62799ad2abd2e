//! Reserves the memory of an import's lines.

use atoll_fairness::memory::{self, MemoryError, Reservation};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Beyond this size, an import leaves half of its key's share to the key's other requests.
const MIN_IMPORT_BYTES: usize = 4 * 1024 * 1024;
/// An import fails if other requests leave no memory for one line for this long.
const IMPORT_MEMORY_TIMEOUT: Duration = Duration::from_secs(30);
const IMPORT_MEMORY_RETRY_DELAY: Duration = Duration::from_millis(50);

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
