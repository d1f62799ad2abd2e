//! The number, errors and latency of the last minutes' requests.

use crate::CoordinatorId;
use serde::{Deserialize, Serialize};

/// Response of `GET /v1/admin/traffic`: the requests for entries that all coordinators have served in the
/// last 10 minutes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TrafficReport {
    /// The start of the first interval (RFC 3339).
    pub started_at: String,
    /// The length of each interval.
    pub interval_seconds: u32,
    /// Searches. A batch counts once.
    pub search: TrafficSeries,
    /// Gets, lists, counts and exports.
    pub read: TrafficSeries,
    /// Writes, updates, deletes and imports.
    pub write: TrafficSeries,
    /// The coordinators that did not respond. Their requests are missing.
    pub unresponsive_coordinators: Vec<CoordinatorId>,
}

/// The requests of one kind over time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TrafficSeries {
    /// The figures of all intervals together.
    pub total: TrafficFigures,
    /// The figures of each interval, oldest first. The last interval has not ended yet.
    pub intervals: Vec<TrafficFigures>,
}

/// The requests that ended in a period.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TrafficFigures {
    /// The number of requests, including the failed ones.
    pub requests: u64,
    /// The requests that the cluster failed to serve, with status 429 or 5xx.
    pub errors: u64,
    /// The requests with any other status 4xx.
    pub client_errors: u64,
    /// The median latency, accurate to 5 %. Null without requests.
    pub p50_ms: Option<f64>,
    /// The 99th percentile of the latency, accurate to 5 %. Null without requests.
    pub p99_ms: Option<f64>,
}
