//! Answers a request from the versions that its tables' indexes had when it arrived.

use super::lists;
use super::scan_error::ScanError;
use crate::state::index_registry::{IndexRegistry, TableHandle};
use crate::state::index_version::IndexVersion;
use crate::state::list_registry::ListRegistry;
use atoll_index::{
    ScanStats, Scope, Search, SearchError, SearchParams, SearchResult, Selection, StorageError, TableIndex, TextSearch,
    count_terms,
};
use atoll_proto::CollectionId;
use atoll_proto::internal::index::{
    AgentIndexState, AnalyzerId, Candidate, CandidateQuery, CandidateRequest, CandidateResponse, Condition, Epoch,
    KeywordQuery, NamespaceScope, ScannedTable, StatisticsRequest, StatisticsResponse, TableScope, TermStatistics,
};
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

/// The versions of a request's tables at one moment.
pub(super) struct IndexSnapshot {
    epoch: Epoch,
    tables: Vec<Result<TableSnapshot, AgentIndexState>>,
    deadline: Instant,
}

struct TableSnapshot {
    handle: Arc<TableHandle>,
    version: Arc<IndexVersion>,
}

impl IndexSnapshot {
    /// Takes the indexes that have text from `analyzer`, or that have vectors if it is `None`. Waits for
    /// saved indexes that are being opened, for half of the time until `deadline`.
    pub(super) async fn take(
        registry: &IndexRegistry,
        collection: CollectionId,
        analyzer: Option<AnalyzerId>,
        scopes: &[TableScope],
        deadline: Instant,
    ) -> Self {
        let (epoch, unknown_state, handles) = {
            let published = registry.read();
            let handles: Vec<_> =
                scopes.iter().map(|scope| published.table(collection, &scope.schema).cloned()).collect();
            let state = if published.disconnected { AgentIndexState::Unavailable } else { AgentIndexState::Building };
            (published.epoch, state, handles)
        };

        let loading_deadline = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        let mut tables = Vec::with_capacity(handles.len());
        for handle in handles {
            let Some(handle) = handle else {
                registry.request_refresh();
                tables.push(Err(unknown_state));
                continue;
            };

            if handle.published.borrow().is_loading {
                let mut published = handle.published.subscribe();
                drop(timeout_at(loading_deadline, published.wait_for(|table| !table.is_loading)).await);
            }
            tables.push(TableSnapshot::take(handle, analyzer));
        }

        Self { epoch, tables, deadline }
    }

    pub(super) fn candidates(
        &self,
        request: &CandidateRequest,
        lists: &ListRegistry,
    ) -> Result<CandidateResponse, ScanError> {
        let (vector, confidence, list_recall, max_candidates) = match &request.query {
            CandidateQuery::Vector { vector, confidence, list_recall, max_candidates } => {
                (vector, *confidence, *list_recall, *max_candidates as usize)
            }
            CandidateQuery::Keyword(_, query) => return self.best_matches(request, query),
        };
        let Some(quantizer) = self.tables.iter().flatten().find_map(|table| table.version.index.quantizer()) else {
            return Ok(self.response(&[]));
        };

        let collection_lists = lists.get(request.collection);
        let params = SearchParams { k: request.k as usize, confidence, max_candidates };
        let mut search = Search::new(quantizer.metric(), vector, params)?;
        if let Some(collection_lists) = &collection_lists {
            search.use_lists(collection_lists, list_recall);
        }

        let result = self.run_search(request, search)?;
        if list_recall < 1.0 && result.scope_rows as u64 >= lists::MIN_ROWS {
            lists.record_search(request.collection, vector);
        }

        let positions = self.scanned_positions();
        let candidates = result.candidates.into_iter().map(|candidate| Candidate {
            table: positions[candidate.scan],
            namespace: candidate.namespace,
            key: candidate.key,
            lower_bound: candidate.lower_bound,
            upper_bound: candidate.upper_bound,
        });
        let omitted_bound = result.omitted_bound;
        Ok(CandidateResponse { candidates: candidates.collect(), omitted_bound, ..self.response(&result.stats) })
    }

    pub(super) fn statistics(&self, request: &StatisticsRequest) -> Result<StatisticsResponse, ScanError> {
        let totals = match &request.terms {
            Some(terms) => self.count_terms(request, terms)?,
            None => TermStatistics::default(),
        };

        let position = |table: &TableSnapshot| table.version.tracking.position.clone();
        let tables = self.tables.iter().map(|table| table.as_ref().map(position).map_err(|state| *state));
        Ok(StatisticsResponse { epoch: self.epoch, tables: tables.collect(), totals })
    }

    fn count_terms(&self, request: &StatisticsRequest, terms: &[String]) -> Result<TermStatistics, ScanError> {
        let mut changed = vec![Vec::new(); self.tables.len()];
        for row in &request.changed_rows {
            if let Some(rows) = changed.get_mut(row.table as usize) {
                rows.push((row.namespace.as_str(), row.key.as_str()));
            }
        }

        let mut totals = TermStatistics::zero(terms.len());
        for ((table, scope), changed) in self.tables.iter().zip(&request.tables).zip(&changed) {
            let Ok(table) = table else { continue };
            self.check_deadline()?;

            let counted = count_terms(&table.version.index, &select(scope, &request.exclude, None), terms, changed);
            totals.add(&counted.map_err(|error| table.damaged(error))?);
        }

        Ok(totals)
    }

    fn run_search<'a>(&'a self, request: &CandidateRequest, mut search: Search<'a>) -> Result<SearchResult, ScanError> {
        self.scan_tables(request, |index, selection| search.scan(index, selection))?;

        while search.step().map_err(|_| self.report_damaged_tables())? {
            self.check_deadline()?;
        }
        search.finish().map_err(|_| self.report_damaged_tables())
    }

    fn best_matches(&self, request: &CandidateRequest, query: &KeywordQuery) -> Result<CandidateResponse, ScanError> {
        let k = request.k as usize;
        let mut search = TextSearch::new(query, k);
        let mut stats = Vec::new();
        self.scan_tables(request, |index, selection| {
            stats.push(search.scan(index, selection)?);
            Ok(())
        })?;

        let hits = search.finish();
        let omitted_bound = hits.last().filter(|_| hits.len() >= k).map_or(f64::INFINITY, |last| -last.score);

        let positions = self.scanned_positions();
        let candidates = hits.into_iter().map(|hit| Candidate {
            table: positions[hit.scan],
            namespace: hit.namespace,
            key: hit.key,
            lower_bound: -hit.score,
            upper_bound: -hit.score,
        });
        Ok(CandidateResponse { candidates: candidates.collect(), omitted_bound, ..self.response(&stats) })
    }

    /// Calls `scan` for each table that has an index.
    fn scan_tables<'a>(
        &'a self,
        request: &CandidateRequest,
        mut scan: impl FnMut(&'a TableIndex, &Selection<'_>) -> Result<(), SearchError>,
    ) -> Result<(), ScanError> {
        debug_assert_eq!(self.tables.len(), request.tables.len(), "the snapshot was taken for this request");

        for (table, scope) in self.tables.iter().zip(&request.tables) {
            let Ok(table) = table else { continue };
            self.check_deadline()?;

            let selection = select(scope, &request.exclude, request.filter.as_ref());
            scan(&table.version.index, &selection).map_err(|error| match error {
                SearchError::Query(error) => error.into(),
                SearchError::Storage(error) => table.damaged(error),
            })?;
        }

        Ok(())
    }

    /// Returns a response without candidates. `stats` has an item for each table that has an index.
    fn response(&self, stats: &[ScanStats]) -> CandidateResponse {
        let mut stats = stats.iter();
        let mut scanned_table = |table: &TableSnapshot| {
            let stats = stats.next().copied().unwrap_or_default();
            ScannedTable {
                cursor: table.version.tracking.position.cursor.clone(),
                scanned: stats.scanned as u64,
                refined: stats.refined as u64,
                probed_lists: stats.probed_lists as u32,
            }
        };

        let tables = self.tables.iter().map(|table| table.as_ref().map(&mut scanned_table).map_err(|state| *state));
        let tables = tables.collect();
        CandidateResponse { epoch: self.epoch, tables, candidates: Vec::new(), omitted_bound: f64::INFINITY }
    }

    /// Returns the position in the request of each table that has an index.
    fn scanned_positions(&self) -> Vec<u32> {
        (0..).zip(&self.tables).filter(|(_, table)| table.is_ok()).map(|(position, _)| position).collect()
    }

    /// Handles a failure that does not name its table. A damaged file remembers its failed read.
    fn report_damaged_tables(&self) -> ScanError {
        for table in self.tables.iter().flatten() {
            if let Err(error @ StorageError::Damaged(_)) = table.version.index.check_files() {
                table.damaged(error);
            }
        }
        ScanError::Damaged
    }

    fn check_deadline(&self) -> Result<(), ScanError> {
        if Instant::now() < self.deadline { Ok(()) } else { Err(ScanError::Timeout) }
    }
}

impl TableSnapshot {
    fn take(handle: Arc<TableHandle>, analyzer: Option<AnalyzerId>) -> Result<Self, AgentIndexState> {
        handle.request_poll();

        let published = handle.published.borrow().clone();
        let has_part = |version: &Arc<IndexVersion>| match analyzer {
            Some(_) => version.tracking.definition.analyzer == analyzer,
            None => version.tracking.definition.vectors.is_some(),
        };

        let version = published.version.clone().filter(has_part).ok_or(published.missing_state())?;
        Ok(Self { handle, version })
    }

    /// Makes the table's task rebuild the index.
    fn damaged(&self, error: StorageError) -> ScanError {
        self.handle.report(&self.version, error);

        ScanError::Damaged
    }
}

fn select<'a>(table: &TableScope, excluded: &[String], filter: Option<&'a Condition>) -> Selection<'a> {
    let excluded = as_strs(excluded);

    match &table.namespaces {
        NamespaceScope::All => Selection::new(Scope::All, &excluded, filter),
        NamespaceScope::Prefix(prefix) => Selection::new(Scope::Prefix(prefix), &excluded, filter),
        NamespaceScope::List(names) => Selection::new(Scope::Namespaces(&as_strs(names)), &excluded, filter),
    }
}

fn as_strs(names: &[String]) -> Vec<&str> {
    names.iter().map(String::as_str).collect()
}
