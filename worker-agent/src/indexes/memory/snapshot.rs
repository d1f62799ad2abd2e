//! Answers a request from the versions that its tables' indexes had when it arrived.

use super::scanner::ScanError;
use crate::state::index_registry::{IndexRegistry, IndexVersion};
use crate::state::memory_index::{IndexDefinition, MemoryIndex, MemoryIndexKind};
use atoll_index::{ScanStats, Scope, Search, SearchParams, TextSearch};
use atoll_proto::CollectionId;
use atoll_proto::api::text::TextLanguage;
use atoll_proto::internal::index::{
    AgentIndexState, Candidate, CandidateQuery, CandidateRequest, CandidateResponse, Epoch, KeywordQuery,
    NamespaceScope, ScannedTable, StatisticsRequest, StatisticsResponse, TableScope, TermStatistics,
};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// The versions of a request's tables at one moment.
pub(super) struct IndexSnapshot {
    epoch: Epoch,
    tables: Vec<Result<Arc<IndexVersion>, AgentIndexState>>,
}

impl IndexSnapshot {
    /// Takes the text indexes of `language`, or the quantized indexes if it is `None`.
    pub(super) fn take(
        registry: &IndexRegistry,
        collection: CollectionId,
        language: Option<TextLanguage>,
        tables: &[TableScope],
    ) -> Self {
        let indexes = registry.of_kind(language.map_or(MemoryIndexKind::Quantized, |_| MemoryIndexKind::Text));
        let published = indexes.read();
        let tables = tables.iter().map(|scope| {
            let Some(table) = published.table(collection, &scope.schema) else {
                indexes.request_refresh();
                return Err(published.state_of_unknown_table());
            };
            if language.is_some_and(|language| table.definition != IndexDefinition::Text(language)) {
                return Err(AgentIndexState::Building);
            }
            table.searched.store(true, Ordering::Relaxed);
            table.version.clone()
        });
        Self { epoch: published.epoch, tables: tables.collect() }
    }

    /// Returns the number of indexed rows in the request's scopes.
    pub(super) fn rows_in(&self, tables: &[TableScope]) -> usize {
        let rows = self.tables.iter().zip(tables).filter_map(|(version, table)| {
            let index = &version.as_ref().ok()?.index;
            Some(with_scope(&table.namespaces, |scope| index.rows_in(scope)))
        });
        rows.sum()
    }

    pub(super) fn candidates(
        &self,
        request: &CandidateRequest,
        deadline: Instant,
    ) -> Result<CandidateResponse, ScanError> {
        match &request.query {
            CandidateQuery::Vector { vector, confidence, max_candidates } => {
                let (k, max_candidates) = (request.k as usize, *max_candidates as usize);
                self.nearest(request, vector, SearchParams { k, confidence: *confidence, max_candidates }, deadline)
            }
            CandidateQuery::Keyword(query) => self.best_matches(request, query, deadline),
        }
    }

    pub(super) fn statistics(
        &self,
        request: &StatisticsRequest,
        deadline: Instant,
    ) -> Result<StatisticsResponse, ScanError> {
        let mut totals = TermStatistics::default();
        if let Some(terms) = &request.terms {
            totals.document_frequencies.extend(terms.iter().map(|term| (term.clone(), 0)));
            let excluded = as_strs(&request.exclude);
            let mut changed = vec![Vec::new(); self.tables.len()];
            for row in &request.changed_rows {
                if let Some(rows) = changed.get_mut(row.table as usize) {
                    rows.push((row.namespace.as_str(), row.key.as_str()));
                }
            }
            for ((version, table), changed) in self.tables.iter().zip(&request.tables).zip(&changed) {
                let Some(index) = version.as_ref().ok().and_then(|version| version.index.as_text()) else { continue };
                check_deadline(deadline)?;
                with_scope(&table.namespaces, |scope| index.count(scope, &excluded, changed, &mut totals));
            }
        }
        let positions = self.tables.iter().map(|version| version.clone().map(|version| version.position.clone()));
        Ok(StatisticsResponse { epoch: self.epoch, tables: positions.collect(), totals })
    }

    fn nearest(
        &self,
        request: &CandidateRequest,
        vector: &[f32],
        params: SearchParams,
        deadline: Instant,
    ) -> Result<CandidateResponse, ScanError> {
        let Some(first) = self.tables.iter().flatten().find_map(|version| version.index.as_quantized()) else {
            return self.scan_tables(request, deadline, MemoryIndex::as_quantized, |_, _| Ok(ScanStats::default()));
        };
        let excluded = as_strs(&request.exclude);
        let mut search = Search::new(first.metric(), vector, params)?.restricted(&excluded, request.filter.as_ref());
        let mut response = self.scan_tables(request, deadline, MemoryIndex::as_quantized, |index, scope| {
            search.scan(index, scope)?;
            Ok(search.stats())
        })?;
        let (result, positions) = (search.finish(), scanned_positions(&response));
        response.omitted_bound = result.omitted_bound;
        response.candidates.extend(result.candidates.into_iter().map(|candidate| Candidate {
            table: positions[candidate.scan],
            namespace: candidate.namespace.to_owned(),
            key: candidate.key.to_owned(),
            lower_bound: candidate.lower_bound,
            upper_bound: candidate.upper_bound,
        }));
        Ok(response)
    }

    fn best_matches(
        &self,
        request: &CandidateRequest,
        query: &KeywordQuery,
        deadline: Instant,
    ) -> Result<CandidateResponse, ScanError> {
        let (k, excluded) = (request.k as usize, as_strs(&request.exclude));
        let mut search = TextSearch::new(query, k, &excluded, request.filter.as_ref());
        let mut response = self.scan_tables(request, deadline, MemoryIndex::as_text, |index, scope| {
            search.scan(index, scope);
            Ok(search.stats())
        })?;
        let (hits, positions) = (search.finish(), scanned_positions(&response));
        response.omitted_bound = hits.last().filter(|_| hits.len() >= k).map_or(f64::INFINITY, |last| -last.score);
        response.candidates.extend(hits.into_iter().map(|hit| Candidate {
            table: positions[hit.scan],
            namespace: hit.namespace.to_owned(),
            key: hit.key.to_owned(),
            lower_bound: -hit.score,
            upper_bound: -hit.score,
        }));
        Ok(response)
    }

    /// Calls `scan` for each table that has an index, and returns a response without candidates.
    /// `scan` returns the work of all its calls so far.
    fn scan_tables<'a, I: 'a>(
        &'a self,
        request: &CandidateRequest,
        deadline: Instant,
        select: fn(&MemoryIndex) -> Option<&I>,
        mut scan: impl FnMut(&'a I, Scope<'_>) -> Result<ScanStats, ScanError>,
    ) -> Result<CandidateResponse, ScanError> {
        let (mut tables, mut before) = (Vec::new(), ScanStats::default());
        for (version, table) in self.tables.iter().zip(&request.tables) {
            let version = match version {
                Ok(version) => version,
                Err(state) => {
                    tables.push(Err(*state));
                    continue;
                }
            };
            check_deadline(deadline)?;
            let index = select(&version.index).expect("the snapshot has the kind of index that the query selects");
            let after = with_scope(&table.namespaces, |scope| scan(index, scope))?;
            tables.push(Ok(ScannedTable {
                cursor: version.position.cursor.clone(),
                scanned: (after.scanned - before.scanned) as u64,
                refined: (after.refined - before.refined) as u64,
            }));
            before = after;
        }
        Ok(CandidateResponse { epoch: self.epoch, tables, candidates: Vec::new(), omitted_bound: f64::INFINITY })
    }
}

/// Returns the position in the request of each scanned table.
fn scanned_positions(response: &CandidateResponse) -> Vec<u32> {
    (0..).zip(&response.tables).filter(|(_, table)| table.is_ok()).map(|(position, _)| position).collect()
}

fn check_deadline(deadline: Instant) -> Result<(), ScanError> {
    if Instant::now() < deadline { Ok(()) } else { Err(ScanError::Timeout) }
}

fn as_strs(names: &[String]) -> Vec<&str> {
    names.iter().map(String::as_str).collect()
}

fn with_scope<T>(namespaces: &NamespaceScope, use_scope: impl FnOnce(Scope<'_>) -> T) -> T {
    match namespaces {
        NamespaceScope::All => use_scope(Scope::All),
        NamespaceScope::Prefix(prefix) => use_scope(Scope::Prefix(prefix)),
        NamespaceScope::List(names) => use_scope(Scope::Namespaces(&as_strs(names))),
    }
}
