use super::*;
use atoll_proto::api::search::SearchProfile;

const PARAMS: SearchParams = SearchParams::DEFAULT;
const LARGE: ShardInput = ShardInput {
    index: UsableIndex::Quantized,
    scope: ScopeKind::Range,
    rows: Some(100_000),
    table_rows: 100_000,
    filter: None,
    shard_count: 12,
};

fn strategy(input: ShardInput) -> SearchStrategy {
    plan_shard(&PARAMS, &input).strategy
}

/// Returns `LARGE` with a filter that keeps the share `matching` of the rows. Only an equality is
/// supported by GIN indexes.
fn filtered(matching: f64, is_equality: bool) -> ShardInput {
    let selectivity = Some(Selectivity { matching, indexed: is_equality.then_some(matching) });
    ShardInput { filter: Some(FilterInput { selectivity }), ..LARGE }
}

#[test]
fn only_small_counted_namespace_is_scanned_exactly() {
    let one_namespace = |rows| strategy(ShardInput { scope: ScopeKind::One, rows, shard_count: 1, ..LARGE });
    assert_eq!(one_namespace(Some(500)), SearchStrategy::Exact);
    assert_eq!([one_namespace(Some(2_000)), one_namespace(None)], [SearchStrategy::AgentIndex { neighbours: 11 }; 2]);
    assert_eq!(strategy(ShardInput { rows: Some(0), ..LARGE }), SearchStrategy::AgentIndex { neighbours: 11 });
}

#[test]
fn uncounted_table_uses_its_hnsw_index() {
    for scope in [ScopeKind::One, ScopeKind::Range] {
        let input = ShardInput { index: UsableIndex::Hnsw, scope, rows: None, table_rows: 0, ..LARGE };
        assert!(matches!(strategy(input), SearchStrategy::Hnsw { .. }), "{scope:?}");
    }
}

#[test]
fn agent_index_serves_a_filter_of_any_selectivity() {
    for input in [filtered(0.05, true), filtered(0.001, true), filtered(0.001, false)] {
        assert_eq!(strategy(input), SearchStrategy::AgentIndex { neighbours: 11 });
    }

    let unsampled = Some(FilterInput { selectivity: None });
    assert_eq!(strategy(ShardInput { filter: unsampled, ..LARGE }), SearchStrategy::AgentIndex { neighbours: 11 });
}

#[test]
fn rare_equality_uses_the_gin_index_instead_of_hnsw() {
    let plan = |input| plan_shard(&PARAMS, &ShardInput { index: UsableIndex::Hnsw, ..input });

    let rare = plan(filtered(0.001, true));
    assert_eq!((rare.strategy, rare.row_path), (SearchStrategy::Exact, RowPath::Filter));

    let rare_range = plan(filtered(0.001, false));
    assert_eq!((rare_range.strategy, rare_range.row_path), (SearchStrategy::Exact, RowPath::Namespaces));
}

#[test]
fn single_namespace_intersects_keys_with_gin_index() {
    let input = ShardInput { scope: ScopeKind::One, rows: Some(2_000), ..filtered(0.02, true) };
    assert_eq!(plan_shard(&PARAMS, &input).row_path, RowPath::Both);
}

#[test]
fn exact_requests_and_tables_without_an_index_are_scanned() {
    assert_eq!(plan_shard(&SearchParams { exact: true, ..PARAMS }, &LARGE).strategy, SearchStrategy::Exact);
    assert_eq!(strategy(ShardInput { index: UsableIndex::None, ..LARGE }), SearchStrategy::Exact);
}

#[test]
fn grouping_by_metadata_uses_either_index_with_more_candidates() {
    let params = SearchParams { per_group: Some(1), ..PARAMS };
    let listed = plan_shard(&params, &ShardInput { scope: ScopeKind::List, ..LARGE }).strategy;
    assert!(matches!(listed, SearchStrategy::AgentIndex { neighbours: 40.. }));
    let hnsw = plan_shard(&params, &ShardInput { index: UsableIndex::Hnsw, ..LARGE }).strategy;
    assert_eq!((hnsw, params.row_limit(hnsw)), (SearchStrategy::Hnsw { ef: 250 }, 125));
}

#[test]
fn grouping_by_namespace_uses_the_quantized_index_only_for_a_range_of_namespaces() {
    let params = SearchParams { per_group: Some(1), groups_by_namespace: true, ..PARAMS };
    let grouped = |input| plan_shard(&params, &input).strategy;
    assert!(matches!(grouped(LARGE), SearchStrategy::AgentIndex { neighbours: 40.. }));
    assert_eq!(grouped(ShardInput { scope: ScopeKind::List, ..LARGE }), SearchStrategy::Exact);
    assert_eq!(grouped(ShardInput { index: UsableIndex::Hnsw, ..LARGE }), SearchStrategy::Exact);
}

#[test]
fn vchordrq_is_used_unless_few_rows_are_in_scope_or_match() {
    let with_index = |input| strategy(ShardInput { index: UsableIndex::Vchordrq, ..input });
    assert_eq!([LARGE, filtered(0.01, false)].map(with_index), [SearchStrategy::Vchordrq; 2]);
    let small_namespace = ShardInput { scope: ScopeKind::One, rows: Some(2_000), ..LARGE };
    let few_rows = [small_namespace, filtered(0.01, true), filtered(0.001, false)];
    assert_eq!(few_rows.map(with_index), [SearchStrategy::Exact; 3]);
}

#[test]
fn ef_follows_the_profile_and_the_share_of_the_table_in_scope() {
    let hnsw = ShardInput { index: UsableIndex::Hnsw, ..LARGE };
    assert_eq!(strategy(hnsw), SearchStrategy::Hnsw { ef: 125 });
    assert_eq!(
        plan_shard(&SearchParams { profile: SearchProfile::Speed, ..PARAMS }, &hnsw).strategy,
        SearchStrategy::Hnsw { ef: 64 }
    );
    assert_eq!(strategy(ShardInput { rows: Some(20_000), ..hnsw }), SearchStrategy::Hnsw { ef: 250 });
    let tiny_share = ShardInput { rows: Some(100), ..hnsw };
    assert_eq!(strategy(tiny_share), SearchStrategy::Exact);
    assert_eq!(
        plan_shard(&SearchParams { ef: Some(33), ..PARAMS }, &tiny_share).strategy,
        SearchStrategy::Hnsw { ef: 33 }
    );
}
