//! Answers a request from the versions that its tables' indexes had when it arrived.

use super::scanner::ScanError;
use crate::state::index_registry::{IndexRegistry, TableHandle};
use crate::state::index_version::IndexVersion;
use atoll_index::{
    ScanStats, Scope, Search, SearchError, SearchParams, Selection, StorageError, TableIndex, TextSearch, count_terms,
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

    pub(super) fn candidates(&self, request: &CandidateRequest) -> Result<CandidateResponse, ScanError> {
        match &request.query {
            CandidateQuery::Vector { vector, confidence, max_candidates } => {
                let max_candidates = *max_candidates as usize;
                self.nearest(
                    request,
                    vector,
                    SearchParams { k: request.k as usize, confidence: *confidence, max_candidates },
                )
            }
            CandidateQuery::Keyword(_, query) => self.best_matches(request, query),
        }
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

    fn nearest(
        &self,
        request: &CandidateRequest,
        vector: &[f32],
        params: SearchParams,
    ) -> Result<CandidateResponse, ScanError> {
        let Some(quantizer) = self.tables.iter().flatten().find_map(|table| table.version.index.quantizer()) else {
            return self.scan_tables(request, |_, _| Ok(ScanStats::default()));
        };

        let mut search = Search::new(quantizer.metric(), vector, params)?;
        let mut response = self.scan_tables(request, |index, selection| {
            search.scan(index, selection)?;
            Ok(search.stats())
        })?;
        let result = search.finish().map_err(|_| ScanError::Damaged)?;

        let positions = scanned_positions(&response);
        response.omitted_bound = result.omitted_bound;
        response.candidates.extend(result.candidates.into_iter().map(|candidate| Candidate {
            table: positions[candidate.scan],
            namespace: candidate.namespace,
            key: candidate.key,
            lower_bound: candidate.lower_bound,
            upper_bound: candidate.upper_bound,
        }));
        Ok(response)
    }

    fn best_matches(&self, request: &CandidateRequest, query: &KeywordQuery) -> Result<CandidateResponse, ScanError> {
        let k = request.k as usize;
        let mut search = TextSearch::new(query, k);
        let mut response = self.scan_tables(request, |index, selection| {
            search.scan(index, selection)?;
            Ok(search.stats())
        })?;
        let hits = search.finish();

        let positions = scanned_positions(&response);
        response.omitted_bound = hits.last().filter(|_| hits.len() >= k).map_or(f64::INFINITY, |last| -last.score);
        response.candidates.extend(hits.into_iter().map(|hit| Candidate {
            table: positions[hit.scan],
            namespace: hit.namespace,
            key: hit.key,
            lower_bound: -hit.score,
            upper_bound: -hit.score,
        }));
        Ok(response)
    }

    /// Calls `scan` for each table that has an index, and returns a response without candidates.
    /// `scan` returns the work of all its calls so far.
    fn scan_tables<'a>(
        &'a self,
        request: &CandidateRequest,
        mut scan: impl FnMut(&'a TableIndex, &Selection<'_>) -> Result<ScanStats, SearchError>,
    ) -> Result<CandidateResponse, ScanError> {
        let mut tables = Vec::new();
        let mut before = ScanStats::default();

        for (table, scope) in self.tables.iter().zip(&request.tables) {
            let table = match table {
                Ok(table) => table,
                Err(state) => {
                    tables.push(Err(*state));
                    continue;
                }
            };

            self.check_deadline()?;
            let after = match scan(&table.version.index, &select(scope, &request.exclude, request.filter.as_ref())) {
                Ok(stats) => stats,
                Err(SearchError::Query(error)) => return Err(error.into()),
                Err(SearchError::Storage(error)) => return Err(table.damaged(error)),
            };

            tables.push(Ok(ScannedTable {
                cursor: table.version.tracking.position.cursor.clone(),
                scanned: (after.scanned - before.scanned) as u64,
                refined: (after.refined - before.refined) as u64,
            }));
            before = after;
        }

        Ok(CandidateResponse { epoch: self.epoch, tables, candidates: Vec::new(), omitted_bound: f64::INFINITY })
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

/// Returns the position in the request of each scanned table.
fn scanned_positions(response: &CandidateResponse) -> Vec<u32> {
    (0..).zip(&response.tables).filter(|(_, table)| table.is_ok()).map(|(position, _)| position).collect()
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
