//! Per-key rate limits, by the generic cell rate algorithm (a token bucket). Each coordinator
//! counts only its own requests.

use atoll_core::catalog::Catalog;
use atoll_proto::api::api_key::{KeyId, RateLimit};
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use parking_lot::Mutex;
use std::collections::HashMap;

/// The token buckets of the keys that have a rate limit. A key's limit never changes.
pub struct RateLimiters {
    /// The limit of non-admin keys that have none of their own.
    default_limit: Option<RateLimit>,
    buckets: Mutex<HashMap<KeyId, DefaultDirectRateLimiter>>,
}

impl RateLimiters {
    pub fn new(default_limit: Option<RateLimit>) -> Self {
        Self { default_limit, buckets: Mutex::default() }
    }

    /// Counts one request of a key.
    ///
    /// # Errors
    ///
    /// Returns the key's limit if the request exceeds it. The rejected request does not count. The
    /// lowest rate is 1 per second, so the key can send a request again within 1 s.
    pub fn check(&self, catalog: &Catalog, id: KeyId) -> Result<(), RateLimit> {
        let key = catalog.keys.get(&id).filter(|key| !key.is_cluster_admin());
        let Some(limit) = key.and_then(|key| key.rate_limit.or(self.default_limit)) else { return Ok(()) };

        let mut buckets = self.buckets.lock();
        if buckets.len() > catalog.keys.len() {
            buckets.retain(|id, _| catalog.keys.contains_key(id));
        }

        let quota = Quota::per_second(limit.requests_per_second).allow_burst(limit.effective_burst());
        let bucket = buckets.entry(id).or_insert_with(|| RateLimiter::direct(quota));
        bucket.check().map_err(|_| limit)
    }
}
