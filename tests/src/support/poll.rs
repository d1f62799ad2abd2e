//! Polls a condition until it holds or a timeout expires.

use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Calls `check` until it returns `Ok`, and returns the value. `description` completes the phrase
/// "waited for ...".
///
/// # Panics
///
/// Panics after `timeout`, with the last status that `check` returned as its error. The timeout is
/// only checked between calls, so it does not interrupt a call that hangs.
pub async fn until<T>(description: &str, timeout: Duration, check: impl AsyncFnMut() -> Result<T, String>) -> T {
    try_until(description, timeout, check).await.unwrap_or_else(|message| panic!("{message}"))
}

/// Like [`until`], but does not panic.
///
/// # Errors
///
/// On timeout, returns a message with `description` and the last status from `check`.
pub async fn try_until<T>(
    description: &str,
    timeout: Duration,
    mut check: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T, String> {
    let deadline = Instant::now() + timeout;
    loop {
        match check().await {
            Ok(value) => return Ok(value),
            Err(status) if Instant::now() >= deadline => {
                return Err(format!("waited {} s for {description}; last status: {status}", timeout.as_secs_f32()));
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
