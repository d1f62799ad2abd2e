//! The limited resources that requests share, and the reasons for rejecting a request with status 429.

use super::problem::{ApiError, ApiResult};
use crate::config::RequestLimits;
use crate::telemetry::Metrics;
use atoll_fairness::memory::MemoryBudget;
use atoll_fairness::{QuotaPermit, RateLimiters, SharedQuota};
use atoll_proto::api::api_key::RateLimit;
use atoll_proto::api::problem::{Problem, ProblemCode};
use std::sync::Arc;

/// The limited resources that requests to the public API share.
pub struct Admission {
    pub(super) rate_limiters: RateLimiters,
    /// The concurrent non-streaming requests.
    pub(super) requests: SharedQuota,
    /// The concurrent imports, exports, backups and restores.
    streams: SharedQuota,
    pub(super) memory: MemoryBudget,
}

impl Admission {
    pub fn new(limits: &RequestLimits) -> Self {
        Self {
            rate_limiters: RateLimiters::new(limits.default_rate_limit()),
            requests: SharedQuota::new(limits.concurrency),
            streams: SharedQuota::new(limits.streams),
            memory: MemoryBudget::new(limits.memory_bytes.max(limits.body_bytes.saturating_mul(2))),
        }
    }

    /// Reserves a slot for an import, export, backup or restore. Fails at once if the current
    /// request's key has used up its share.
    pub(crate) fn stream_permit(&self) -> ApiResult<QuotaPermit> {
        self.streams.try_acquire().ok_or_else(|| Rejection::Streams.into())
    }
}

/// The limit because of which a request was rejected or a connection was closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("the API key has exceeded its rate limit of {0}; retry in 1 s, and send fewer requests")]
    RateLimit(RateLimit),
    #[error("too many requests are in progress, in total or with this API key; retry shortly")]
    Requests,
    #[error("too many imports and exports are in progress, in total or with this API key; retry when one has finished")]
    Streams,
    #[error("requests hold too much memory")]
    Memory,
    #[error("too many connections are open")]
    Connections,
    #[error("too many requests are queued for the workers")]
    Workers,
}

impl Rejection {
    pub(crate) fn to_problem(self) -> Problem {
        let is_rate_limit = matches!(self, Self::RateLimit(_));
        let code = if is_rate_limit { ProblemCode::RateLimited } else { ProblemCode::Overloaded };
        Problem::new(code, self.to_string())
    }

    pub(crate) fn count(self, metrics: &Metrics) {
        let reason = match self {
            Self::RateLimit(_) => "rate_limit",
            Self::Requests => "requests",
            Self::Streams => "streams",
            Self::Memory => "memory",
            Self::Connections => "connections",
            Self::Workers => "workers",
        };
        metrics.rejections.with_label_values(&[reason]).inc();
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        Self { problem: Box::new(rejection.to_problem()), cause: Some(Arc::new(rejection)) }
    }
}
