//! A shared memory budget for the bodies of in-flight requests, except streaming imports. A write
//! keeps its reservation while it waits for a cutover (the write pause that ends a shard move), so
//! the budget also bounds the memory of queued writes.

use crate::write::json_size::estimate_parsed_bytes;
use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The budget is counted in units of this size, because a semaphore's permit count is limited.
const BYTES_PER_PERMIT: usize = 1024;
/// Bodies below this size, which are the majority, are charged at their raw size. Parsed, they take
/// at most about 2 MB.
const SMALL_BODY_BYTES: usize = 16 * 1024;

/// The memory budget for request bodies. Clones share the same budget.
#[derive(Debug, Clone)]
pub struct BodyBudget {
    permits: Arc<Semaphore>,
    total_permits: usize,
}

/// A share of the budget, released on drop.
#[derive(Debug, Default)]
pub(crate) struct BodyReservation(Option<OwnedSemaphorePermit>);

/// The reason that a request body could not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyReadError {
    /// The body exceeds the size limit, or would exceed the entire budget once parsed.
    TooLarge,
    /// Other requests hold too much of the budget.
    Overloaded,
    /// The client disconnected, or the body cannot be decompressed.
    Interrupted,
}

impl BodyBudget {
    pub fn new(max_bytes: usize) -> Self {
        let total_permits = max_bytes.div_ceil(BYTES_PER_PERMIT).min(Semaphore::MAX_PERMITS);
        Self { permits: Arc::new(Semaphore::new(total_permits)), total_permits }
    }

    /// Reads a JSON body of at most `max_bytes`. Reserves memory as the bytes arrive, regardless of
    /// `Content-Length`, and finally grows the reservation to the estimated parsed size.
    pub(crate) async fn read(&self, body: Body, max_bytes: usize) -> Result<(Bytes, BodyReservation), BodyReadError> {
        let (mut chunks, mut reservation, mut bytes) = (Vec::new(), BodyReservation::default(), 0);
        let mut stream = body.into_data_stream();
        while let Some(chunk) = stream.next().await {
            let chunk = chunk.map_err(|_| BodyReadError::Interrupted)?;
            bytes += chunk.len();
            if bytes > max_bytes {
                return Err(BodyReadError::TooLarge);
            }
            self.reserve(&mut reservation, bytes)?;
            chunks.push(chunk);
        }
        let data = match chunks.len() {
            0 | 1 => chunks.pop().unwrap_or_default(),
            _ => Bytes::from(chunks.concat()),
        };
        if bytes >= SMALL_BODY_BYTES {
            self.reserve(&mut reservation, estimate_parsed_bytes(&data))?;
        }
        Ok((data, reservation))
    }

    /// Grows `reservation` to cover `bytes`. Fails instead of waiting if the budget is exhausted.
    fn reserve(&self, reservation: &mut BodyReservation, bytes: usize) -> Result<(), BodyReadError> {
        let current = reservation.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let needed = bytes.div_ceil(BYTES_PER_PERMIT);
        if needed > self.total_permits {
            return Err(BodyReadError::TooLarge);
        }
        let additional = u32::try_from(needed.saturating_sub(current)).unwrap_or(u32::MAX);
        if additional == 0 {
            return Ok(());
        }
        let acquired =
            Arc::clone(&self.permits).try_acquire_many_owned(additional).map_err(|_| BodyReadError::Overloaded)?;
        match &mut reservation.0 {
            Some(permit) => permit.merge(acquired),
            none => *none = Some(acquired),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn reservation_grows_and_is_released_on_drop() {
        let budget = BodyBudget::new(10 * BYTES_PER_PERMIT);
        let (mut first, mut second) = (BodyReservation::default(), BodyReservation::default());
        budget.reserve(&mut first, 6 * BYTES_PER_PERMIT - 1).unwrap();
        budget.reserve(&mut first, 6 * BYTES_PER_PERMIT).unwrap();
        assert!(budget.reserve(&mut second, 4 * BYTES_PER_PERMIT + 1).is_err(), "6 of 10 permits are taken");
        budget.reserve(&mut second, 4 * BYTES_PER_PERMIT).unwrap();
        assert!(budget.reserve(&mut first, 6 * BYTES_PER_PERMIT + 1).is_err(), "the budget is exhausted");
        drop(first);
        budget.reserve(&mut second, 10 * BYTES_PER_PERMIT).unwrap();
        BodyBudget::new(1_500).reserve(&mut BodyReservation::default(), 1_500).unwrap();
    }

    #[tokio::test]
    async fn body_is_charged_at_its_parsed_size() {
        let budget = BodyBudget::new(3 * 1024 * 1024);
        let read = |objects: usize| budget.read(Body::from(r#"{"":0},"#.repeat(objects)), usize::MAX);
        let (_, reservation) = read(3_000).await.unwrap();
        assert_eq!(read(3_000).await.err(), Some(BodyReadError::Overloaded));
        assert_eq!(read(6_000).await.err(), Some(BodyReadError::TooLarge));
        drop(reservation);
        assert!(read(3_000).await.is_ok());
    }
}
