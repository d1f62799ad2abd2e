#![allow(clippy::unwrap_used)]
use super::*;
use crate::sql::testing::{assert_sql_snapshot, table_in, table_with_vectors};
use atoll_core::search::bm25::KeywordSearch;
use atoll_proto::CollectionSettings;
use atoll_proto::api::text::{MatchMode, TextIndexSettings};
use atoll_proto::internal::index::Epoch;
use serde_json::json;

const POSTGRES_VERSION: u32 = 17;

fn vector() -> Vector {
    Vector::new(vec![1.0, 0.0]).unwrap()
}

fn query(ranking: Ranking<'_>) -> KnnQuery<'_> {
    KnnQuery {
        ranking,
        exclude: &[],
        filter: None,
        exclude_entry: None,
        include: &[],
        limit: 10,
        group_by: None,
        limit_per_group: None,
    }
}

fn one_namespace() -> SearchScope {
    SearchScope::Namespaces(vec!["n".parse().unwrap()])
}

/// Returns a cursor whose tail is read as one range.
fn recent_cursor() -> Cursor {
    Cursor { xmax: 1_000, in_progress: vec![999] }
}

fn batch<'a>(query: KnnQuery<'a>, tables: Vec<TableRead<'a>>) -> KnnBatch<'a> {
    KnnBatch { query, tables, epoch: Epoch::default(), tail_cutoff: f64::INFINITY, count_tails: false }
}

fn render(batch: &KnnBatch<'_>, major_version: u32) -> String {
    let mut statements = for_batch(batch, major_version, Instant::now());
    assert_eq!(statements.len(), 1);
    statements.remove(0).sql.text
}

/// Renders the search of one namespace in one table.
fn render_read(query: KnnQuery<'_>, access: KnnAccess<'_>, major_version: u32) -> String {
    let table = table_with_vectors();
    let scope = one_namespace();
    let read = TableRead { table: &table, scope: &scope, access };

    render(&batch(query, vec![read]), major_version)
}

#[test]
fn candidate_fetches_match_their_snapshots() {
    let vector = vector();
    let query = query(Ranking::Vector(&vector));
    let recent = recent_cursor();
    let long_transaction = Cursor { xmax: 1_000, in_progress: vec![1] };
    let fetch = |cursor: &Cursor, version| render_read(query, KnnAccess::Candidates(Vec::new(), cursor), version);

    assert_sql_snapshot("knn_candidates", &fetch(&recent, POSTGRES_VERSION));
    assert_sql_snapshot("knn_candidates_before_17", &fetch(&recent, 16));
    assert_sql_snapshot("knn_candidates_long_transaction", &fetch(&long_transaction, POSTGRES_VERSION));
}

#[test]
fn prefix_search_of_two_tables_matches_its_snapshots() {
    let vector = vector();
    let cursor = recent_cursor();
    let scope = SearchScope::Prefix("n".to_owned());
    let tables = ["s0003_g1", "s0004_g1"].map(|schema| table_in(schema, &CollectionSettings::memory_entries()));

    let read = |table| TableRead { table, scope: &scope, access: KnnAccess::Candidates(Vec::new(), &cursor) };
    let batch = batch(query(Ranking::Vector(&vector)), tables.iter().map(read).collect());

    assert_sql_snapshot("knn_candidates_two_tables", &render(&batch, POSTGRES_VERSION));
    assert_sql_snapshot("knn_tail_sizes", &tail_sizes(&batch).unwrap().text);
}

#[test]
fn scans_match_their_snapshots() {
    let vector = vector();
    let filter = json!({"must": [{"field": "metadata.kind", "eq": "note"}]});
    let filter = atoll_core::filter::check(&serde_json::from_value(filter).unwrap(), "").unwrap();
    let group_by = GroupBy::Metadata(vec!["document".to_owned()]);

    let plain = query(Ranking::Vector(&vector));
    let filtered = KnnQuery { filter: Some(&filter), include: &[IncludeField::Value, IncludeField::Metadata], ..plain };
    let grouped = KnnQuery { group_by: Some(&group_by), limit_per_group: Some(2), ..plain };
    let exact = |query: KnnQuery<'_>, path| render_read(query, KnnAccess::Exact(path), POSTGRES_VERSION);

    assert_sql_snapshot("knn_exact", &exact(plain, RowPath::Namespaces));
    assert_sql_snapshot("knn_exact_by_filter", &exact(filtered, RowPath::Filter));
    assert_sql_snapshot("knn_exact_by_namespace_and_filter", &exact(filtered, RowPath::Both));
    assert_sql_snapshot("knn_exact_grouped", &exact(grouped, RowPath::Namespaces));
    assert_sql_snapshot("knn_index_scan", &render_read(filtered, KnnAccess::Hnsw(40), POSTGRES_VERSION));
}

#[test]
fn keyword_searches_match_their_snapshots() {
    let search = KeywordSearch::new(&TextIndexSettings::default(), "tea", MatchMode::Any);
    let terms = search.weighted(&search.empty_statistics());
    let query = query(Ranking::Keyword(&search.analyzer, &terms));
    let cursor = recent_cursor();

    let candidates = render_read(query, KnnAccess::Candidates(Vec::new(), &cursor), POSTGRES_VERSION);
    assert_sql_snapshot("keyword_candidates", &candidates);

    let exact = render_read(query, KnnAccess::Exact(RowPath::Namespaces), POSTGRES_VERSION);
    assert_sql_snapshot("keyword_exact", &exact);
}
