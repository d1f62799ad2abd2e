//! Compares the results of an index with a brute-force evaluation of its model.

use crate::random::{Rng, SCOPES, Workload, condition, pick};
use crate::table::{Id, Row, Subset, Table};
use atoll_index::{Scope, Search, SearchParams, SearchResult, TextHit, TextSearch, count_terms};
use atoll_proto::Metric;
use atoll_proto::internal::index::{KeywordQuery, TermStatistics};
use rand::RngExt;
use std::collections::BTreeMap;

/// The width of the distance bounds, in standard deviations. Bounds this wide fail with a
/// negligible probability, so tests can treat them as certain.
const HIGH_CONFIDENCE: f32 = 7.0;

/// Checks the size, and random searches and statistics in every scope.
pub(crate) fn verify_table(rng: &mut Rng, table: &Table, workload: &Workload) {
    table.verify_size();

    for scope in SCOPES.into_iter().chain([Scope::All]) {
        let filter = rng.random_bool(0.3).then(|| condition(rng, 2));
        let excluded: &[&str] = if rng.random_bool(0.3) { &["b", "a:1"] } else { &[] };
        let subset = Subset { scope, excluded, filter: filter.as_ref() };

        if table.index.quantizer().is_some() {
            let k = rng.random_range(1..20_usize);
            let params = SearchParams { max_candidates: k * rng.random_range(1..20_usize), ..certain_params(k) };
            verify_vector_search(table, &workload.vector(rng), subset, params);
        }

        let query = workload.keyword_query(rng);
        verify_keyword_search(&[table], &query, subset, pick(rng, &[1, 3, 11, 200]));

        let mut skipped: Vec<Id> = (0..rng.random_range(0..20)).map(|_| workload.id(rng)).collect();
        skipped.extend(skipped.first().cloned());
        verify_statistics(table, &query, subset, &skipped);
    }
}

/// Runs a vector search, checks every guarantee of its result, and returns the result.
pub(crate) fn verify_vector_search(
    table: &Table,
    query: &[f32],
    subset: Subset<'_>,
    params: SearchParams,
) -> SearchResult {
    let result = search_vectors(table, query, subset, params);
    let mut omitted = exact_distances(table, query, subset);
    let tolerance = 1e-9 * omitted.values().fold(1e-3, |largest, value| value.abs().max(largest));

    assert_eq!(result.total_stats().scanned, table.rows_in(subset).filter(|row| row.vector.is_some()).count());
    assert!((params.k.min(omitted.len())..=params.max_candidates).contains(&result.candidates.len()));
    assert!(result.candidates.is_sorted_by(|a, b| a.distance <= b.distance));

    let mut found = Vec::new();
    for candidate in &result.candidates {
        let id = Id::new(&candidate.namespace, &candidate.key);
        let exact = omitted.remove(&id).expect("a live and selected row, returned once");
        let bounds = candidate.lower_bound - tolerance..=candidate.upper_bound + tolerance;

        assert!(bounds.contains(&exact), "{exact}: {candidate:?}");
        found.push(exact);
    }

    // A search does not test its filter on pruned rows, so it may not know that it omitted none.
    assert!(result.omitted_bound.is_infinite() || !omitted.is_empty() || subset.filter.is_some());
    assert!(omitted.values().all(|exact| *exact >= result.omitted_bound - tolerance));

    if result.candidates.len() < params.max_candidates && !omitted.is_empty() {
        found.sort_by(f64::total_cmp);
        assert!(found[params.k - 1] <= result.omitted_bound + tolerance, "the top k are not proven");
    }
    result
}

/// Checks the hits of one keyword search over several tables, with their exact scores and order.
pub(crate) fn verify_keyword_search(tables: &[&Table], query: &KeywordQuery, subset: Subset<'_>, k: usize) {
    let mut search = TextSearch::new(query, k);
    let mut expected = Vec::new();

    for (scan, table) in tables.iter().enumerate() {
        let stats = search.scan(&table.index, &subset.selection()).unwrap();

        let mut postings = 0;
        for row in table.rows_in(subset) {
            postings += row.document.frequencies(&query.terms).into_iter().filter(|count| *count > 0).count();
            if let Some(score) = row.document.score(query).filter(|_| subset.passes_filter(row)) {
                expected.push(TextHit { scan, namespace: row.id.namespace.clone(), key: row.id.key.clone(), score });
            }
        }
        assert_eq!(stats.scanned, postings, "{query:?}, {subset:?}");
    }

    // The sort is stable, so a row that is in several tables is ordered by its scan.
    expected.sort_by(|a, b| b.score.total_cmp(&a.score).then((&a.namespace, &a.key).cmp(&(&b.namespace, &b.key))));
    expected.truncate(k);

    assert_eq!(search.finish(), expected, "{query:?}, {subset:?}");
}

pub(crate) fn search_vectors(table: &Table, query: &[f32], subset: Subset<'_>, params: SearchParams) -> SearchResult {
    let mut search = Search::new(table.metric(), query, params).unwrap();
    search.scan(&table.index, &subset.selection()).unwrap();

    search.finish().unwrap()
}

/// Returns the distance of each selected row that has a vector.
pub(crate) fn exact_distances<'a>(table: &'a Table, query: &[f32], subset: Subset<'_>) -> BTreeMap<&'a Id, f64> {
    let mut distances = BTreeMap::new();
    for Row { id, vector, .. } in table.rows_in(subset).filter(|row| subset.passes_filter(row)) {
        if let Some(vector) = vector {
            distances.insert(id, distance(table.metric(), query, vector));
        }
    }

    distances
}

/// Returns parameters with which the distance bounds practically never fail.
pub(crate) fn certain_params(k: usize) -> SearchParams {
    SearchParams { confidence: HIGH_CONFIDENCE, ..SearchParams::new(k) }
}

fn verify_statistics(table: &Table, query: &KeywordQuery, subset: Subset<'_>, skipped: &[Id]) {
    let terms: Vec<String> = query.terms.iter().map(|term| term.term.clone()).collect();

    let mut expected = TermStatistics::zero(terms.len());
    for row in table.rows_in(subset).filter(|row| !skipped.contains(&row.id)) {
        row.document.count(&terms, &mut expected);
    }

    let pairs: Vec<_> = skipped.iter().map(|id| (id.namespace.as_str(), id.key.as_str())).collect();
    let counted = count_terms(&table.index, &subset.selection(), &terms, &pairs).unwrap();
    assert_eq!(counted, expected, "{terms:?}, {subset:?}");
}

/// Returns the value of pgvector's operator for the metric.
fn distance(metric: Metric, a: &[f32], b: &[f32]) -> f64 {
    let sum = |term: fn(f64, f64) -> f64| a.iter().zip(b).map(|(a, b)| term(f64::from(*a), f64::from(*b))).sum::<f64>();

    match metric {
        Metric::Cosine => 1.0 - sum(|a, b| a * b) / (sum(|a, _| a * a) * sum(|_, b| b * b)).sqrt(),
        Metric::L2 => sum(|a, b| (a - b) * (a - b)).sqrt(),
        Metric::Dot => -sum(|a, b| a * b),
    }
}
