//! A shared memory budget for the bodies of in-flight requests, except streaming imports. A write
//! keeps its reservation while it waits for a cutover (the write pause that ends a shard move), so
//! the budget also bounds the memory of queued writes. Each API key gets a share of the budget.

use crate::fairness::{QuotaPermit, SharedQuota};
use crate::write::json_size::estimate_parsed_bytes;
use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;

/// The budget is counted in units of this size.
const BYTES_PER_PERMIT: usize = 1024;
/// Bodies below this size, which are the majority, are charged at their raw size. Parsed, they take
/// at most about 2 MB.
const SMALL_BODY_BYTES: usize = 16 * 1024;

/// The memory budget for request bodies.
#[derive(Debug)]
pub(crate) struct BodyBudget(SharedQuota);

/// A part of the budget, released on drop.
#[derive(Debug)]
pub(crate) struct BodyReservation(QuotaPermit);

/// The reason that a request body could not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyReadError {
    /// The body exceeds the size limit, or would exceed its key's entire share once parsed.
    TooLarge,
    /// Other requests hold too much of the budget.
    Overloaded,
    /// The client disconnected, or the body cannot be decompressed.
    Interrupted,
}

impl BodyBudget {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self(SharedQuota::new(max_bytes.div_ceil(BYTES_PER_PERMIT)))
    }

    fn empty_reservation(&self) -> BodyReservation {
        BodyReservation(self.0.empty_permit())
    }

    /// Reads a JSON body of at most `max_bytes`. Reserves memory as the bytes arrive, regardless of
    /// `Content-Length`, and finally grows the reservation to the estimated parsed size.
    pub(crate) async fn read(&self, body: Body, max_bytes: usize) -> Result<(Bytes, BodyReservation), BodyReadError> {
        let (mut chunks, mut reservation, mut bytes) = (Vec::new(), self.empty_reservation(), 0);
        let mut stream = body.into_data_stream();
        while let Some(chunk) = stream.next().await {
            let chunk = chunk.map_err(|_| BodyReadError::Interrupted)?;
            bytes += chunk.len();
            if bytes > max_bytes {
                return Err(BodyReadError::TooLarge);
            }
            reservation.grow_to(bytes)?;
            chunks.push(chunk);
        }
        let data = match chunks.len() {
            0 | 1 => chunks.pop().unwrap_or_default(),
            _ => Bytes::from(chunks.concat()),
        };
        if bytes >= SMALL_BODY_BYTES {
            reservation.grow_to(estimate_parsed_bytes(&data))?;
        }
        Ok((data, reservation))
    }
}

impl BodyReservation {
    /// Grows the reservation to cover `bytes`. Fails instead of waiting if the share is exhausted.
    fn grow_to(&mut self, bytes: usize) -> Result<(), BodyReadError> {
        let needed = bytes.div_ceil(BYTES_PER_PERMIT);
        if self.0.try_grow_to(needed) {
            return Ok(());
        }
        Err(if needed > self.0.max_units() { BodyReadError::TooLarge } else { BodyReadError::Overloaded })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn reservation_grows_and_is_released_on_drop() {
        let budget = BodyBudget::new(10 * BYTES_PER_PERMIT);
        let (mut first, mut second) = (budget.empty_reservation(), budget.empty_reservation());
        first.grow_to(6 * BYTES_PER_PERMIT - 1).unwrap();
        first.grow_to(6 * BYTES_PER_PERMIT).unwrap();
        assert!(second.grow_to(4 * BYTES_PER_PERMIT + 1).is_err(), "6 of 10 permits are taken");
        second.grow_to(4 * BYTES_PER_PERMIT).unwrap();
        assert!(first.grow_to(6 * BYTES_PER_PERMIT + 1).is_err(), "the budget is exhausted");
        drop(first);
        second.grow_to(10 * BYTES_PER_PERMIT).unwrap();
        BodyBudget::new(1_500).empty_reservation().grow_to(1_500).unwrap();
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
