//! Measures recall on demand, by comparing each profile's results with those of an exact search. A
//! profile, such as `speed` or `accuracy`, is a preset recall target.

use super::RecallMonitor;
use super::probe::ProbeResult;
use crate::routing::error::RequestError;
use crate::routing::layout::read_in_one_layout;
use crate::routing::scope::CollectionScope;
use crate::routing::search_request::ValidatedSearch;
use crate::telemetry::millis_since;
use atoll_core::routing::grants::{AccessScope, NamespaceGrant};
use atoll_fairness::memory::Reservation;
use atoll_postgres::sql::knn::SearchScope;
use atoll_proto::api::entry::EntryId;
use atoll_proto::api::problem::FieldError;
use atoll_proto::api::recall::{ProfileRecall, RecallRequest, RecallResponse, RecallScope};
use atoll_proto::api::search::SearchProfile;
use atoll_proto::types::limits;
use atoll_proto::{CollectionName, Vector};
use futures::{StreamExt, stream};
use tokio::time::{Instant, timeout_at};

/// The number of queries that one request measures concurrently.
const MAX_CONCURRENT_QUERIES: usize = 2;

/// A recent real query, or the vector of a stored entry.
struct RecallQuery {
    vector: Vector,
    search_scope: SearchScope,
    /// The stored entry that the vector came from, which is excluded from the hits. `None` for a
    /// real query.
    entry: Option<EntryId>,
}

/// The results of one query.
struct QueryMeasurement {
    is_recent_query: bool,
    exact: ProbeResult,
    /// One result per profile, in request order.
    profiles: Vec<ProbeResult>,
}

impl RecallMonitor {
    /// Measures the recall of the requested profiles. Stops after 90 % of the available time and
    /// reports the queries that have finished by then.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid or not authorized, if a shard fails, or if no query finishes
    /// in time.
    pub async fn measure(
        &self,
        collection: &CollectionName,
        request: &RecallRequest,
        grant: &NamespaceGrant,
        deadline: Instant,
    ) -> Result<RecallResponse, RequestError> {
        let started = Instant::now();
        let scope = CollectionScope::resolve(&self.routing_watch, collection, grant)?;
        validate_request(request, &scope)?;
        authorize_request(request, &scope)?;

        let _memory = Reservation::new(measurement_bytes(request, &scope))?;
        let select = |scope: CollectionScope| async move { self.select_queries(&scope, request, deadline).await };
        let queries = read_in_one_layout(&self.routing_watch, &scope, deadline, select).await?;
        let has_no_queries = queries.is_empty();

        let stop_at = started + deadline.saturating_duration_since(started) * 9 / 10;
        let measure = |query| self.measure_query(&scope, request, query, deadline);
        let mut in_flight = stream::iter(queries).map(measure).buffer_unordered(MAX_CONCURRENT_QUERIES);
        let mut measurements = Vec::new();
        while let Ok(Some(measurement)) = timeout_at(stop_at, in_flight.next()).await {
            measurements.push(measurement?);
        }

        if measurements.is_empty() && !has_no_queries {
            return Err(RequestError::DeadlineExceeded);
        }

        let profiles = request.profiles.iter().enumerate();
        Ok(RecallResponse {
            sampled: measurements.len() as u32,
            recent_queries: measurements.iter().filter(|measurement| measurement.is_recent_query).count() as u32,
            k: request.k,
            profiles: profiles.map(|(i, profile)| summarize_profile(*profile, i, &measurements)).collect(),
            took_ms: millis_since(started),
        })
    }

    /// Returns recent real queries, topped up with stored vectors to the requested sample size.
    async fn select_queries(
        &self,
        scope: &CollectionScope,
        request: &RecallRequest,
        deadline: Instant,
    ) -> Result<Vec<RecallQuery>, RequestError> {
        let is_requested = |search_scope: &SearchScope| match (&request.namespaces, search_scope) {
            (None, _) => true,
            (Some(requested), SearchScope::Namespaces(names)) => names.iter().all(|name| requested.contains(name)),
            (Some(_), SearchScope::Prefix(_) | SearchScope::All) => false,
        };
        let recent = self.recent_queries.newest(scope, request.sample as usize, is_requested);
        let missing = request.sample - recent.len() as u32;
        let stored = self.sample_entries(scope, request.namespaces.as_deref(), missing, deadline).await?;

        let recent = recent.into_iter().map(|query| RecallQuery {
            vector: query.vector,
            search_scope: query.search_scope,
            entry: None,
        });
        let stored = stored.into_iter().map(|entry| RecallQuery {
            vector: entry.vector,
            search_scope: SearchScope::Namespaces(vec![entry.id.namespace.clone()]),
            entry: Some(entry.id),
        });

        Ok(recent.chain(stored).collect())
    }

    /// Runs one query as an exact search, and then once with each requested profile.
    async fn measure_query(
        &self,
        scope: &CollectionScope,
        request: &RecallRequest,
        RecallQuery { vector, search_scope, entry }: RecallQuery,
        deadline: Instant,
    ) -> Result<QueryMeasurement, RequestError> {
        // The permits are shared by all clients, so that measurements cannot starve live searches.
        let _permit = self.measurement_permits.acquire().await;

        // With outdated routes, a restart would count toward the measured latency of every search.
        let scope = &scope.refresh(&self.routing_watch)?;
        let search_scope = match request.scope {
            RecallScope::Own => search_scope,
            RecallScope::All => SearchScope::All,
        };
        let search = ValidatedSearch::for_recall_measurement(entry, search_scope, request.k as usize);

        let exact = ValidatedSearch { exact: true, ..search.clone() };
        let exact = self.probe(scope, &exact, &vector, deadline).await?;

        let mut profiles = Vec::with_capacity(request.profiles.len());
        for profile in &request.profiles {
            let search = ValidatedSearch { profile: *profile, ..search.clone() };
            profiles.push(self.probe(scope, &search, &vector, deadline).await?);
        }

        Ok(QueryMeasurement { is_recent_query: search.like.is_none(), exact, profiles })
    }
}

/// Returns the approximate memory for a measurement's queries and the distances of their hits.
fn measurement_bytes(request: &RecallRequest, scope: &CollectionScope) -> usize {
    // A sampled vector is held as a row and in its decoded form.
    let query_bytes = 2 * scope.collection.settings.dimensions.unwrap_or(0) as usize * size_of::<f32>();
    let distance_bytes = (request.profiles.len() + 1) * request.k as usize * size_of::<f64>();
    request.sample as usize * (query_bytes + distance_bytes)
}

/// Checks that the grant covers both the namespaces that are sampled and those that are searched.
fn authorize_request(request: &RecallRequest, scope: &CollectionScope) -> Result<(), RequestError> {
    match (&request.namespaces, request.scope) {
        (Some(namespaces), RecallScope::Own) => scope.authorize_namespaces(namespaces.iter()),
        (None, _) | (_, RecallScope::All) => scope.authorize(AccessScope::All),
    }
}

/// Validates the request and reports all invalid fields at once.
fn validate_request(request: &RecallRequest, scope: &CollectionScope) -> Result<(), RequestError> {
    let RecallRequest { sample, k, namespaces, profiles, scope: _ } = request;
    if scope.collection.settings.dimensions.is_none() {
        return Err(RequestError::invalid("", "this collection has no vectors to search"));
    }

    let mut errors = Vec::new();
    let mut add_error = |pointer: &str, detail: String| errors.push(FieldError { pointer: pointer.to_owned(), detail });

    if !(1..=limits::MAX_RECALL_SAMPLE).contains(sample) {
        add_error("/sample", format!("sample must be 1 to {}, got {sample}", limits::MAX_RECALL_SAMPLE));
    }
    if !(1..=limits::MAX_K).contains(k) {
        add_error("/k", format!("k must be 1 to {}, got {k}", limits::MAX_K));
    }
    if let Some(count) = namespaces.as_ref().map(Vec::len)
        && !(1..=limits::MAX_SEARCH_NAMESPACES).contains(&count)
    {
        add_error("/namespaces", format!("expected 1 to {} namespaces, got {count}", limits::MAX_SEARCH_NAMESPACES));
    }

    let distinct: std::collections::BTreeSet<&SearchProfile> = profiles.iter().collect();
    if profiles.is_empty() || distinct.len() < profiles.len() {
        add_error("/profiles", "specify at least one profile, without duplicates".to_owned());
    }

    if errors.is_empty() { Ok(()) } else { Err(RequestError::Invalid(errors)) }
}

fn summarize_profile(profile: SearchProfile, profile_index: usize, measurements: &[QueryMeasurement]) -> ProfileRecall {
    let recall_of = |measurement: &QueryMeasurement| {
        let expected = measurement.exact.hits.count();
        // A query with no true neighbours cannot miss any.
        if expected == 0 {
            return 1.0;
        }

        let found = measurement.profiles[profile_index].hits.count_found(&measurement.exact.hits);
        f64::from(found) / expected as f64
    };
    let recalls: Vec<f64> = measurements.iter().map(recall_of).collect();
    let latencies_ms = || measurements.iter().map(|measurement| measurement.profiles[profile_index].duration_ms);

    ProfileRecall {
        profile,
        recall: (!recalls.is_empty()).then(|| recalls.iter().sum::<f64>() / recalls.len() as f64),
        worst: recalls.iter().copied().min_by(f64::total_cmp),
        p50_ms: percentile(latencies_ms(), 0.5),
        p95_ms: percentile(latencies_ms(), 0.95),
        exact_p50_ms: percentile(measurements.iter().map(|measurement| measurement.exact.duration_ms), 0.5),
        ef: measurements.iter().filter_map(|measurement| measurement.profiles[profile_index].ef).max(),
    }
}

/// Returns the nearest-rank percentile for a `quantile` from 0 to 1, or `None` if there are no
/// values.
fn percentile(values: impl Iterator<Item = f64>, quantile: f64) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);

    let rank = (values.len() as f64 * quantile).ceil() as usize;
    values.get(rank.saturating_sub(1)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_uses_nearest_rank() {
        let hundred = || (1..=100).map(f64::from);
        assert_eq!(percentile(hundred(), 0.5), Some(50.0));
        assert_eq!(percentile(hundred(), 0.95), Some(95.0));
        assert_eq!(percentile([7.0].into_iter(), 0.5), Some(7.0));
        assert_eq!(percentile([].into_iter(), 0.5), None);
    }
}
