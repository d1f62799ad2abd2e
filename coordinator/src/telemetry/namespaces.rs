//! Counts the requests of each namespace, and records the latency of the busy ones.

use super::{HistogramVec, retain_series};
use atoll_core::routing::request_history::Operation;
use atoll_core::routing::traffic::{BusyNamespaces, RequestCounter};
use atoll_proto::Namespace;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;

/// The requests that name exactly one namespace. Clones share all state.
#[derive(Clone)]
pub struct NamespaceTraffic {
    busy: Arc<Mutex<BusyNamespaces>>,
    /// The latency by `namespace` and `operation`.
    seconds: HistogramVec,
}

impl NamespaceTraffic {
    pub(super) fn new(seconds: HistogramVec) -> Self {
        Self { busy: Arc::default(), seconds }
    }

    /// Counts a request. Returns its timer if the namespace is busy.
    pub fn begin_request(&self, namespace: &Namespace, operation: Operation) -> Option<RequestTimer<'_>> {
        let is_busy = self.busy.lock().count(namespace);
        is_busy.then(|| RequestTimer {
            traffic: self,
            namespace: namespace.clone(),
            operation,
            started: Instant::now(),
        })
    }

    /// Removes the series of the namespaces that are no longer busy, and returns the counts since the
    /// previous call.
    pub fn end_window(&self) -> RequestCounter {
        let mut busy = self.busy.lock();
        let window = busy.end_window();

        retain_series(&self.seconds, "namespace", |name| busy.contains(name));
        window
    }
}

/// Records a request's latency when it is dropped, so that failed and cancelled requests count too.
pub struct RequestTimer<'a> {
    traffic: &'a NamespaceTraffic,
    namespace: Namespace,
    operation: Operation,
    started: Instant,
}

impl Drop for RequestTimer<'_> {
    fn drop(&mut self) {
        // This can recreate a series that was just removed. The next window's end removes it again.
        let labels = [self.namespace.as_str(), self.operation.as_str()];
        self.traffic.seconds.with_label_values(&labels).observe(self.started.elapsed().as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::telemetry::Metrics;

    #[test]
    fn series_of_an_idle_namespace_are_removed() {
        let metrics = Metrics::new();
        let namespace = "acme".parse().unwrap();
        for _ in 0..100 {
            drop(metrics.namespaces.begin_request(&namespace, Operation::Read));
        }

        metrics.namespaces.end_window();
        assert!(metrics.render(true).contains("acme") && !metrics.render(false).contains("acme"));

        metrics.namespaces.end_window();
        assert!(!metrics.render(true).contains("acme"));
    }
}
