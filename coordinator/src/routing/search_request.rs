//! Validates and authorizes a search request against its collection.

use crate::routing::error::RequestError;
use crate::routing::replicas::ReadPolicy;
use crate::routing::scope::CollectionScope;
use crate::routing::{namespace_selection, vectors};
use atoll_core::filter::{self, Expr};
use atoll_core::search::bm25::KeywordSearch;
use atoll_core::search::grouping::GroupBy;
use atoll_core::search::merge::MergeLimits;
use atoll_core::search::params::{SearchParams, resolve_profile};
use atoll_core::search::rescore::recency::RecencyDecay;
use atoll_postgres::sql::knn::SearchScope;
use atoll_proto::api::entry::{EntryId, IncludeField};
use atoll_proto::api::problem::FieldError;
use atoll_proto::api::search::{CachePolicy, PartialResultPolicy, SearchProfile, SearchRequest};
use atoll_proto::api::text::{Fusion, MatchMode, SearchMode};
use atoll_proto::internal::index::Phrase;
use atoll_proto::types::limits;
use atoll_proto::{CollectionSettings, IndexKind, Metric, Namespace, Vector};
use std::sync::Arc;

/// A search request that is valid for its collection and authorized.
#[derive(Debug, Clone)]
pub(crate) struct ValidatedSearch {
    pub(crate) mode: SearchMode,
    pub(crate) text: Option<String>,
    /// The query of the keyword ranking. `None` in the mode `vector`.
    pub(crate) keyword: Option<Arc<KeywordSearch>>,
    /// The query whose words are highlighted. `None` unless the request includes `highlight`.
    pub(crate) highlight: Option<Arc<KeywordSearch>>,
    pub(crate) fusion: Fusion,
    pub(crate) recency: Option<RecencyDecay>,
    /// The vector in the request. Recall measurement supplies its vector separately.
    pub(crate) vector: Option<Vector>,
    /// The stored entry whose vector is the query. It is excluded from the hits.
    pub(crate) like: Option<EntryId>,
    pub(crate) k: usize,
    /// The number of hits to skip before the `k` that are returned.
    pub(crate) offset: usize,
    pub(crate) scope: SearchScope,
    /// The namespaces to skip, sorted and without duplicates.
    pub(crate) exclude: Arc<[Namespace]>,
    pub(crate) filter: Option<Arc<Expr>>,
    pub(crate) min_score: Option<f64>,
    pub(crate) profile: SearchProfile,
    pub(crate) target_recall: Option<f64>,
    pub(crate) ef: Option<u32>,
    pub(crate) exact: bool,
    pub(crate) overfetch: f64,
    /// The fields to fetch, which include those that the search needs for itself.
    pub(crate) include: Vec<IncludeField>,
    /// The fields to return.
    pub(crate) requested_fields: Vec<IncludeField>,
    pub(crate) group_by: Option<GroupBy>,
    /// The maximum number of hits per group, if `group_by` is set.
    pub(crate) group_size: u32,
    pub(crate) read_policy: ReadPolicy,
    pub(crate) partial: PartialResultPolicy,
    pub(crate) cache: CachePolicy,
    pub(crate) explain: bool,
    /// Whether no client is waiting for the search. A background search batches its exact scans to
    /// use fewer connections, and is left out of latency statistics.
    pub(crate) is_background: bool,
}

/// Validates a request, then authorizes it.
///
/// # Errors
/// Returns [`RequestError::Invalid`] with every invalid field, or
/// [`RequestError::NamespaceForbidden`].
pub(crate) fn validate(
    request: &SearchRequest,
    collection_scope: &CollectionScope,
) -> Result<ValidatedSearch, RequestError> {
    let settings = &collection_scope.collection.settings;
    let mode = choose_mode(request, settings)?;
    if settings.dimensions.is_none() && mode != SearchMode::Keyword {
        let detail = "this collection has no vectors to search; send only text, for a keyword search";
        return Err(RequestError::invalid("", detail));
    }

    let mut errors = Vec::new();
    let mut add_error = |pointer: &str, detail: String| errors.push(FieldError { pointer: pointer.to_owned(), detail });

    check_vector_query(&mut add_error, request, mode, settings);
    check_text_query(&mut add_error, request, mode, settings);
    check_result_size(&mut add_error, request);
    let group_by = parse_grouping(&mut add_error, request);
    check_search_options(&mut add_error, request);
    let scope = parse_scope(&mut add_error, request);
    let filter = match request.filter.as_ref().map(|filter| filter::check(filter, "/filter")) {
        None => None,
        Some(Ok(expr)) => Some(Arc::new(expr)),
        Some(Err(filter_errors)) => {
            errors.extend(filter_errors);
            None
        }
    };

    let recency = request.recency.as_ref().map(RecencyDecay::new).transpose();
    let recency = recency.map_err(|error| errors.push(error)).unwrap_or_default();

    let read_policy = ReadPolicy::new(collection_scope, request.consistency, request.max_staleness_ms);
    let read_policy = read_policy.map_err(|error| errors.push(error)).unwrap_or_default();

    if !errors.is_empty() {
        return Err(RequestError::Invalid(errors));
    }

    collection_scope.authorize_search(&scope)?;
    let other_namespaces = request.like.iter().map(|entry| &entry.namespace).chain(request.exclude.iter().flatten());
    collection_scope.authorize_namespaces(other_namespaces)?;

    let keyword = keyword_search(request, mode, settings)?;
    let highlight = highlight_query(request, settings);
    let is_cacheable = mode == SearchMode::Vector && recency.is_none();

    let mut include = request.include.clone();
    if highlight.is_some() {
        include.push(IncludeField::Value);
    }
    if highlight.as_ref().is_some_and(|query| query.analyzer.reads_metadata())
        || recency.as_ref().is_some_and(RecencyDecay::reads_metadata)
    {
        include.push(IncludeField::Metadata);
    }

    Ok(ValidatedSearch {
        mode,
        text: request.text.clone(),
        keyword,
        highlight,
        fusion: request.fusion.unwrap_or_default(),
        recency,
        vector: request.vector.clone(),
        like: request.like.clone(),
        k: request.k as usize,
        offset: request.offset as usize,
        scope,
        exclude: request.exclude.as_deref().map(sorted_unique).unwrap_or_default().into(),
        filter,
        min_score: request.min_score,
        profile: request.profile,
        target_recall: request.target_recall,
        ef: request.ef.filter(|_| settings.index.kind == IndexKind::Hnsw),
        exact: request.exact,
        overfetch: request.overfetch,
        include: sorted_unique(&include),
        requested_fields: sorted_unique(&request.include),
        group_by,
        group_size: request.group_size.unwrap_or(1),
        read_policy: ReadPolicy { allows_partial: request.partial.allows_missing_shards(), ..read_policy },
        partial: request.partial,
        cache: if is_cacheable { request.cache } else { CachePolicy::Bypass },
        explain: request.explain,
        is_background: false,
    })
}

/// Returns the request's mode. The default uses every ranking that the query and the collection allow.
fn choose_mode(request: &SearchRequest, settings: &CollectionSettings) -> Result<SearchMode, RequestError> {
    if let Some(mode) = request.mode {
        return Ok(mode);
    }
    if request.text.is_none() {
        return Ok(SearchMode::Vector);
    }
    if request.vector.is_some() || request.like.is_some() {
        return Ok(SearchMode::Hybrid);
    }

    match (&settings.embedder, &settings.text_index) {
        (Some(_), Some(_)) => Ok(SearchMode::Hybrid),
        (Some(_), None) => Ok(SearchMode::Vector),
        (None, Some(_)) => Ok(SearchMode::Keyword),
        (None, None) => Err(RequestError::invalid(
            "/text",
            "the collection has no embedder and no text index, so it cannot be searched by text; search by vector, \
             or add an embedder or a text_index to its settings",
        )),
    }
}

/// Analyzes the text of a request whose fields are valid. Returns `None` in the mode `vector`.
fn keyword_search(
    request: &SearchRequest,
    mode: SearchMode,
    settings: &CollectionSettings,
) -> Result<Option<Arc<KeywordSearch>>, RequestError> {
    let text_index = settings.text_index.as_ref().filter(|_| mode != SearchMode::Vector);
    let Some((text_index, text)) = text_index.zip(request.text.as_deref()) else { return Ok(None) };
    let keyword = KeywordSearch::new(text_index, text, request.match_mode.unwrap_or_default());

    let required_words: usize = keyword.query.required.iter().map(Phrase::length).sum();
    if required_words > limits::MAX_REQUIRED_WORDS {
        let limit = limits::MAX_REQUIRED_WORDS;
        let detail = format!("at most {limit} words can be required; shorten the quoted phrases, or use the match any");
        return Err(RequestError::invalid("/text", detail));
    }

    Ok(Some(Arc::new(keyword)))
}

/// Analyzes the text of a request that includes `highlight`. A collection without a text index uses the
/// default settings.
fn highlight_query(request: &SearchRequest, settings: &CollectionSettings) -> Option<Arc<KeywordSearch>> {
    if !request.include.contains(&IncludeField::Highlight) {
        return None;
    }

    let text_index = settings.text_index.clone().unwrap_or_default();
    let text = request.text.as_deref().unwrap_or_default();
    Some(Arc::new(KeywordSearch::new(&text_index, text, MatchMode::Any)))
}

/// Checks that the request has one source for its query vector, or none in a keyword search.
fn check_vector_query(
    add_error: &mut impl FnMut(&str, String),
    request: &SearchRequest,
    mode: SearchMode,
    settings: &CollectionSettings,
) {
    let (pointer, detail) = match (mode, &request.vector, &request.like, &request.text) {
        (SearchMode::Keyword, None, None, _) => return,
        (SearchMode::Keyword, Some(_), _, _) => ("/vector", "a keyword search takes no vector; use the mode hybrid"),
        (SearchMode::Keyword, None, Some(_), _) => ("/like", "a keyword search takes no like; use the mode hybrid"),
        (_, Some(_), Some(_), _) => ("/like", "specify either vector or like, not both"),
        (SearchMode::Vector, Some(_), None, Some(_)) | (SearchMode::Vector, None, Some(_), Some(_)) => {
            ("/text", "a vector search takes only one of vector, like and text; use the mode hybrid to combine them")
        }
        (_, Some(vector), None, _) => {
            if let Err(detail) = vectors::validate(vector, settings.dimensions.unwrap_or_default(), settings) {
                add_error("/vector", detail);
            }
            return;
        }
        (SearchMode::Vector, None, None, None) => ("/vector", "one of vector, like and text is required"),
        (_, None, None, Some(_)) if settings.embedder.is_none() => (
            "/text",
            "the collection has no embedder to compute a vector from text; add a vector, use the mode keyword, or \
             set the collection's embedder",
        ),
        (_, None, None, Some(text)) if text.trim().is_empty() => ("/text", "an empty text cannot be embedded"),
        (_, None, _, _) => return,
    };

    add_error(pointer, detail.to_owned());
}

fn check_text_query(
    add_error: &mut impl FnMut(&str, String),
    request: &SearchRequest,
    mode: SearchMode,
    settings: &CollectionSettings,
) {
    match &request.text {
        Some(text) if text.len() > limits::MAX_SEARCH_TEXT_BYTES => {
            add_error("/text", format!("text must be at most {} bytes", limits::MAX_SEARCH_TEXT_BYTES));
        }
        Some(text) if text.contains('\0') => add_error("/text", "text must not contain U+0000".to_owned()),
        None if mode != SearchMode::Vector => {
            add_error("/text", "the modes keyword and hybrid require text".to_owned());
        }
        Some(_) | None => {}
    }

    if mode != SearchMode::Vector && settings.text_index.is_none() {
        let advice = r#"add "text_index": {"language": "english"} to its settings"#;
        add_error("/mode", format!("the collection has no text index; {advice}"));
    }
    if mode == SearchMode::Vector && request.match_mode.is_some() {
        add_error("/match", "match requires the mode keyword or hybrid".to_owned());
    }

    match request.fusion {
        Some(_) if mode != SearchMode::Hybrid => add_error("/fusion", "fusion requires the mode hybrid".to_owned()),
        Some(fusion) if !(0.0..=1.0).contains(&fusion.vector_weight) => {
            add_error("/fusion/vector_weight", "vector_weight must be 0 to 1".to_owned());
        }
        Some(_) | None => {}
    }
}

fn check_result_size(add_error: &mut impl FnMut(&str, String), request: &SearchRequest) {
    check_range(add_error, "/k", request.k, 1, limits::MAX_K);
    if let Some(ef) = request.ef {
        check_range(add_error, "/ef", ef, 1, limits::MAX_EF);
    }
    if request.k <= limits::MAX_K && request.offset > limits::MAX_K - request.k {
        add_error("/offset", format!("offset + k must be at most {}", limits::MAX_K));
    }
}

/// Checks `group_by` and `group_size`. Returns `None` if `group_by` is absent or invalid.
fn parse_grouping(add_error: &mut impl FnMut(&str, String), request: &SearchRequest) -> Option<GroupBy> {
    let group_by = request.group_by.as_deref().map(GroupBy::parse).transpose().unwrap_or_else(|detail| {
        add_error("/group_by", detail);
        None
    });

    match (request.group_size, &request.group_by) {
        (Some(size), Some(_)) => check_range(add_error, "/group_size", size, 1, limits::MAX_K),
        (Some(_), None) => add_error("/group_size", "group_size requires group_by".to_owned()),
        (None, _) => {}
    }

    group_by
}

fn check_search_options(add_error: &mut impl FnMut(&str, String), request: &SearchRequest) {
    if !(1.0..=10.0).contains(&request.overfetch) {
        add_error("/overfetch", "overfetch must be 1 to 10".to_owned());
    }
    if request.target_recall.is_some_and(|recall| !(0.0..=1.0).contains(&recall)) {
        add_error("/target_recall", "target_recall must be 0 to 1".to_owned());
    }
    if request.partial.min_coverage.is_some_and(|coverage| !(0.0..=1.0).contains(&coverage)) {
        add_error("/partial/min_coverage", "min_coverage must be 0 to 1".to_owned());
    }
}

/// Checks the selected and the excluded namespaces. After an error, the result is a placeholder.
fn parse_scope(add_error: &mut impl FnMut(&str, String), request: &SearchRequest) -> SearchScope {
    let selection = namespace_selection::parse(request.namespaces.as_deref(), request.prefix.as_deref(), request.all);
    let scope = selection.unwrap_or_else(|error| {
        add_error(&error.pointer, error.detail);
        SearchScope::All
    });

    if request.exclude.is_some() && request.namespaces.is_some() {
        add_error("/exclude", "exclude requires prefix or all; remove the namespaces from the list instead".to_owned());
    }
    if request.exclude.as_ref().is_some_and(|exclude| exclude.len() > limits::MAX_SEARCH_NAMESPACES) {
        add_error("/exclude", format!("at most {} namespaces can be excluded", limits::MAX_SEARCH_NAMESPACES));
    }

    scope
}

fn sorted_unique<T: Ord + Clone>(items: &[T]) -> Vec<T> {
    let mut unique = items.to_vec();
    unique.sort_unstable();
    unique.dedup();
    unique
}

fn check_range(add_error: &mut impl FnMut(&str, String), pointer: &str, value: u32, min: u32, max: u32) {
    if !(min..=max).contains(&value) {
        let name = pointer.trim_start_matches('/');
        add_error(pointer, format!("{name} must be {min} to {max}, got {value}"));
    }
}

impl ValidatedSearch {
    /// Returns a search with default settings for measuring recall. Its results exclude the entry
    /// `like`.
    pub(crate) fn for_recall_measurement(like: Option<EntryId>, scope: SearchScope, k: usize) -> Self {
        Self {
            mode: SearchMode::Vector,
            text: None,
            keyword: None,
            highlight: None,
            fusion: Fusion::default(),
            recency: None,
            vector: None,
            like,
            k,
            offset: 0,
            scope,
            exclude: Arc::default(),
            filter: None,
            min_score: None,
            profile: SearchProfile::default(),
            target_recall: None,
            ef: None,
            exact: false,
            overfetch: 2.0,
            include: Vec::new(),
            requested_fields: Vec::new(),
            group_by: None,
            group_size: 1,
            read_policy: ReadPolicy::default(),
            partial: PartialResultPolicy::default(),
            cache: CachePolicy::Bypass,
            explain: false,
            is_background: false,
        }
    }

    /// Returns whether the order of the hits differs from that of a single ranking.
    pub(crate) fn is_rescored(&self) -> bool {
        self.mode == SearchMode::Hybrid || self.recency.is_some()
    }

    /// Returns whether the search covers all namespaces, with no exclusions.
    pub(crate) fn is_all_namespaces(&self) -> bool {
        matches!(self.scope, SearchScope::All) && self.exclude.is_empty()
    }

    /// Returns the planner's parameters. `is_overloaded` resolves the profile `auto`.
    pub(crate) fn params(&self, is_overloaded: bool) -> SearchParams {
        // A group limit of at least the number of hits has no effect.
        let group_by = self.group_by.as_ref().filter(|_| (self.group_size as usize) < self.offset + self.k);

        SearchParams {
            k: (self.offset + self.k) as u32,
            overfetch: self.overfetch,
            profile: resolve_profile(self.profile, is_overloaded),
            target_recall: self.target_recall,
            ef: self.ef,
            exact: self.exact,
            per_group: group_by.map(|_| self.group_size),
            groups_by_namespace: group_by == Some(&GroupBy::Namespace),
        }
    }

    pub(crate) fn merge_limits(&self, metric: Metric) -> MergeLimits {
        let per_group = self.group_by.as_ref().map(|_| self.group_size as usize);
        MergeLimits { k: self.offset + self.k, metric, min_score: self.min_score, per_group }
    }
}
