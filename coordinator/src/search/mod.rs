//! The search path: fans a vector or keyword query out to the shards and merges their results.
//!
//! [`Searcher`] validates the request and consults the result cache. `execute` runs the phases,
//! `rescore` fuses two rankings and applies `recency`, `finish` derives the returned fields, and
//! `samples` estimates filter selectivity for the planner. See `docs/explanation/search.md`.

mod embed;
mod execute;
mod explain;
mod finish;
mod like;
mod rescore;
mod sample_cache;
mod samples;
mod statistics;

pub use embed::SearchDeadline;
pub use statistics::PlannerStatistics;

use crate::agents::AgentClient;
use crate::cache::results::ResultCache;
use crate::embedding::Embedders;
use crate::routing::error::RequestError;
use crate::routing::layout::read_in_one_layout;
use crate::routing::replicas::{ReplicaReader, ReplicaRouter};
use crate::routing::scope::{CollectionScope, RoutingWatch};
use crate::routing::search_request::{self, ValidatedSearch};
use crate::routing::vectors;
use crate::telemetry::Metrics;
use crate::traces;
use atoll_core::consistency::SessionToken;
use atoll_core::routing::grants::NamespaceGrant;
use atoll_fairness::ImportThrottle;
use atoll_postgres::pool::WorkerPools;
use atoll_postgres::sql::knn::SearchScope;
use atoll_proto::api::search::{SearchRequest, SearchResponse};
use atoll_proto::api::text::SearchMode;
use atoll_proto::{CollectionName, Vector};
use embed::PreparedQuery;
use execute::{SearchContext, SearchQuery};
use samples::TableSamples;
use std::sync::Arc;
use tokio::time::Instant;
use tracing::Instrument;

/// Runs searches.
#[derive(Clone)]
pub struct Searcher {
    routing_watch: RoutingWatch,
    workers: Arc<WorkerPools>,
    agents: AgentClient,
    embedders: Arc<Embedders>,
    statistics: Arc<dyn PlannerStatistics>,
    samples: Arc<TableSamples>,
    metrics: Metrics,
    cache: Arc<ResultCache>,
    replicas: ReplicaRouter,
    import_throttle: Arc<ImportThrottle>,
}

/// The components that a [`Searcher`] uses.
pub struct SearcherDeps {
    pub routing_watch: RoutingWatch,
    pub workers: Arc<WorkerPools>,
    /// The client for candidate requests.
    pub agents: AgentClient,
    pub embedders: Arc<Embedders>,
    pub statistics: Arc<dyn PlannerStatistics>,
    pub metrics: Metrics,
    pub cache: ResultCache,
    pub replicas: ReplicaRouter,
    /// Receives the latency of each search.
    pub import_throttle: Arc<ImportThrottle>,
}

/// The result of [`Searcher::search`].
pub(crate) struct SearchOutput {
    pub(crate) response: SearchResponse,
    /// `None` if the result came from the cache, or if it is not a plain vector ranking.
    pub(crate) executed: Option<ExecutedSearch>,
}

/// The inputs of a search that ran on the workers, which suffice to run it again.
pub(crate) struct ExecutedSearch {
    pub(crate) scope: CollectionScope,
    pub(crate) search: ValidatedSearch,
    pub(crate) vector: Vector,
}

impl Searcher {
    pub fn new(deps: SearcherDeps) -> Self {
        Self {
            routing_watch: deps.routing_watch,
            workers: deps.workers,
            agents: deps.agents,
            embedders: deps.embedders,
            statistics: deps.statistics,
            samples: TableSamples::new(),
            metrics: deps.metrics,
            cache: Arc::new(deps.cache),
            replicas: deps.replicas,
            import_throttle: deps.import_throttle,
        }
    }

    /// Runs a search, or returns a cached result that includes the session's writes.
    ///
    /// Cancel safe: dropping the future cancels its requests and statements.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid or not permitted, or if shards fail and the request does not
    /// accept a partial result.
    pub(crate) async fn search(
        &self,
        collection: &CollectionName,
        request: &SearchRequest,
        session: &SessionToken,
        grant: &NamespaceGrant,
        deadline: SearchDeadline,
    ) -> Result<SearchOutput, RequestError> {
        let started = Instant::now();
        let scope = CollectionScope::resolve(&self.routing_watch, collection, grant)?;
        let mut search = search_request::validate(request, &scope)?;
        let reader = ReplicaReader::new(&self.replicas, search.read_policy, scope.routing.version, session.clone());
        let PreparedQuery { vector, deadline, embedding } =
            self.prepare_query(&scope, &mut search, &reader, started, deadline).await?;

        // The embedder's latency does not depend on imports, so the timer starts after it.
        let _timer = self.import_throttle.time_search(deadline);

        let (query, second_query) = queries(&search, vector.as_ref());
        let context =
            SearchContext { searcher: self, scope: &scope, search: &search, reader: &reader, query, started, deadline };

        let (SearchQuery::Vector(query_vector), false) = (query, search.is_rescored()) else {
            // These results are not cached, because they also depend on entries other than their hits.
            let response = if search.is_rescored() {
                Box::pin(rescore::search(&context, second_query)).await?
            } else {
                Box::pin(execute::search_with_restart(&context)).await?.response
            };

            let mut response = finish::finish(&context, response).await?;
            embedding.add_to_response(&mut response);
            return Ok(SearchOutput { response, executed: None });
        };

        let mut lookup = self.cache.prepare_lookup(&scope, &search, query_vector);
        if let Some(lookup) = &mut lookup
            && let Some(response) =
                self.cache.get(lookup, session, started, deadline).instrument(traces::phase("cache")).await
        {
            let response = finish::finish(&context, response).await?;
            return Ok(SearchOutput { response, executed: None });
        }

        let cache_entry = match lookup {
            Some(lookup) => self.cache.begin_search(&lookup, &scope, &search)?,
            None => None,
        };

        let outcome = execute::search_with_restart(&context).await?;

        // The cache key and the validator describe the routing snapshot of the first attempt.
        let was_restarted = outcome.response.catalog_version != scope.routing.version;
        if let Some(entry) = cache_entry.filter(|_| outcome.response.complete && !was_restarted) {
            self.cache.insert(entry, &outcome.response, outcome.expires_at);
        }

        let mut response = finish::finish(&context, outcome.response).await?;
        embedding.add_to_response(&mut response);

        let executed = vector.map(|vector| ExecutedSearch { scope, search, vector });
        Ok(SearchOutput { response, executed })
    }

    /// Runs a validated search for `vector`, without the cache and without a session.
    ///
    /// Cancel safe: dropping the future cancels its requests and statements.
    pub(crate) async fn search_uncached(
        &self,
        scope: &CollectionScope,
        search: &ValidatedSearch,
        vector: &Vector,
        deadline: Instant,
    ) -> Result<SearchResponse, RequestError> {
        let reader =
            &ReplicaReader::new(&self.replicas, search.read_policy, scope.routing.version, SessionToken::default());
        let query = SearchQuery::Vector(vector);
        let started = Instant::now();
        let context = SearchContext { searcher: self, scope, search, reader, query, started, deadline };

        Ok(execute::search_with_restart(&context).await?.response)
    }

    /// Returns a closure that reports whether the collection has remained unmodified by this
    /// coordinator since this call.
    pub(crate) fn watch_unmodified(&self, scope: &CollectionScope) -> impl Fn() -> bool {
        self.cache.watch_unmodified(scope)
    }

    /// Returns the approximate size of the result cache in bytes.
    pub fn cache_bytes(&self) -> u64 {
        self.cache.bytes()
    }

    /// Returns the query vector at storage precision: the request's vector, that of the entry that
    /// `like` refers to, or the embedded text. Returns `None` for a keyword search.
    async fn query_vector(
        &self,
        scope: &CollectionScope,
        search: &ValidatedSearch,
        reader: &ReplicaReader<'_>,
        deadline: Instant,
    ) -> Result<Option<Vector>, RequestError> {
        let round = |vector: &Vector| vectors::round_to_storage(vector, scope.collection.settings.vector_type);
        let has_no_namespaces = matches!(&search.scope, SearchScope::Namespaces(names) if names.is_empty());

        // The futures are boxed, so that the future of the common case stays small.
        Ok(match (&search.vector, &search.like, &search.text) {
            (Some(vector), _, _) => Some(round(vector)),
            (None, Some(id), _) => {
                let look_up = |scope: CollectionScope| async move {
                    like::fetch_entry_vector(reader, &self.workers, &scope, id, deadline).await
                };
                Some(Box::pin(read_in_one_layout(&self.routing_watch, scope, deadline, look_up)).await?)
            }
            (None, None, None) => None,
            (None, None, Some(_)) if search.mode == SearchMode::Keyword => None,
            (None, None, Some(_)) if has_no_namespaces => Some(placeholder_vector(scope)),
            (None, None, Some(text)) => {
                let embedded = Box::pin(self.embedders.embed_query(scope, text, deadline)).await?;
                Some(round(&embedded))
            }
        })
    }
}

/// Returns a vector for a search that reads no row, and so needs no call to the embedder.
fn placeholder_vector(scope: &CollectionScope) -> Vector {
    let dimensions = scope.collection.settings.dimensions.unwrap_or(1);
    Vector::new(vec![1.0; dimensions as usize]).expect("a collection's dimensions are valid for a vector")
}

/// Returns a search's query, and the keyword query that follows it in a hybrid search.
fn queries<'a>(search: &'a ValidatedSearch, vector: Option<&'a Vector>) -> (SearchQuery<'a>, Option<SearchQuery<'a>>) {
    let keyword = search.keyword.as_deref().map(SearchQuery::Keyword);

    match vector {
        Some(vector) => (SearchQuery::Vector(vector), keyword),
        None => (keyword.expect("a validated search has a vector or a keyword query"), None),
    }
}
