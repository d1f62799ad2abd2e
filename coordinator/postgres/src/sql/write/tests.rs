#![allow(clippy::unwrap_used)]
use super::*;
use crate::sql::testing::{assert_sql_snapshot, one_line, table_with_vectors, table_without_vectors};
use atoll_proto::{CollectionName, CollectionSettings, Vector};

fn table() -> ShardTable {
    ShardTable::in_schema("s0003_g1", &CollectionName::parse("c").unwrap(), &CollectionSettings::memory_entries())
}

fn row(key: &str, vector: Option<Vector>) -> WriteRow {
    let (namespace, key) = ("n".to_owned(), key.to_owned());
    WriteRow {
        namespace,
        key,
        value: None,
        metadata: Metadata::new(),
        tags: Vec::new(),
        vector: vector.map(Some),
        ttl_seconds: None,
        created_at: None,
        restored: None,
        reached_limit: None,
        embedding_digest: None,
    }
}

#[test]
fn only_a_mixed_batch_locks_its_rows_up_front() {
    let vector = Vector::new(vec![1.0, 0.0]).unwrap();
    let (with_vector, without_vector) = (row("b", Some(vector)), row("a", None));
    let both = WritePlan::new(&table(), &[with_vector.clone(), without_vector.clone()], WriteRule::Upsert);
    let statements = both.statements();
    assert_eq!(statements.len(), 3);
    assert_eq!(
        statements[0].text,
        "select 1 from \"s0003_g1\".\"c\" where (namespace, key) in \
         (select * from unnest($1::text[] || $2::text[], $3::text[] || $4::text[])) order by namespace, key for update"
    );
    assert_eq!(statements[0].params.len(), 4);
    for row in [&with_vector, &without_vector] {
        assert_eq!(WritePlan::new(&table(), std::slice::from_ref(row), WriteRule::Upsert).statements().len(), 1);
    }
    assert_eq!(WritePlan::new(&table(), &[with_vector, without_vector], WriteRule::UpdateOnly).statements().len(), 1);
}

#[test]
fn row_with_a_null_vector_is_inserted() {
    let plan = WritePlan::new(&table(), &[WriteRow { vector: Some(None), ..row("a", None) }], WriteRule::Upsert);
    assert_eq!(plan.steps[0].text, insert_statement(&table(), WriteRule::Upsert));
    assert_eq!(plan.steps[0].columns.keeps_vector, [false]);
}

#[test]
fn merge_orders_by_id_and_rewrites_concurrently_changed_rows() {
    let text = one_line(&merge(&table(), "known", ReplacePolicy::AnyWithSeenVersion));
    assert!(
        text.contains(
            ", coalesce(seen, 0) + 1, created_at, now(), expires_at, ttl_seconds from known \
             order by namespace collate \"C\", key collate \"C\" on conflict "
        ),
        "{text}"
    );
    assert!(text.ends_with(" or e.version + 1 <> excluded.version"), "{text}");
    assert!(one_line(&merge(&table(), "input", ReplacePolicy::Expired)).ends_with(" where e.expires_at <= now()"));
}

#[test]
fn update_reports_rows_as_of_their_lock() {
    let rules = [
        (WriteRule::Upsert, " or e.version <> found.version)"),
        (WriteRule::UpdateOnly, " or e.version <> found.version)"),
        (WriteRule::InsertOnly, " and false"),
        (WriteRule::IfMatch(ETag::UNMATCHABLE), " = $11::int8)"),
    ];
    for (rule, condition) in rules {
        let text = one_line(&update_statement(&table(), rule));
        assert!(text.contains(&format!("{condition} returning ")), "{text}");
        assert!(
            text.ends_with(" join found as e using (namespace, key) left join written as w using (namespace, key)"),
            "{text}"
        );
    }
}

#[test]
fn only_small_insertable_batches_use_a_generic_plan() {
    let with_vector = row("b", Some(Vector::new(vec![1.0, 0.0]).unwrap()));
    let plan_mode = |rows: Vec<WriteRow>, rule| WritePlan::new(&table(), &rows, rule).plan_mode;
    assert_eq!(plan_mode(vec![with_vector.clone()], WriteRule::InsertOnly), PlanMode::Generic);
    assert_eq!(plan_mode(vec![with_vector.clone(); MAX_GENERIC_PLAN_ROWS], WriteRule::Upsert), PlanMode::Generic);
    assert_eq!(plan_mode(vec![with_vector.clone(); MAX_GENERIC_PLAN_ROWS + 1], WriteRule::Upsert), PlanMode::Custom);
    assert_eq!(plan_mode(vec![with_vector.clone(), row("a", None)], WriteRule::Upsert), PlanMode::Custom);
    assert_eq!(plan_mode(vec![with_vector], WriteRule::IfMatch(ETag::UNMATCHABLE)), PlanMode::Custom);
}

/// A combined write sends the same statements, with the rows of several requests.
#[test]
fn upserts_match_their_snapshots() {
    let table = table_with_vectors();

    assert_sql_snapshot("write_upsert", &insert_statement(&table, WriteRule::Upsert));
    assert_sql_snapshot("write_insert_only", &insert_statement(&table, WriteRule::InsertOnly));
    assert_sql_snapshot("write_upsert_without_vectors", &insert_statement(&table_without_vectors(), WriteRule::Upsert));
    assert_sql_snapshot("write_lock_rows", &lock_statement(&table));
}

#[test]
fn updates_match_their_snapshots() {
    let table = table_with_vectors();
    let if_match = WriteRule::IfMatch(ETag::UNMATCHABLE);

    assert_sql_snapshot("write_update", &update_statement(&table, WriteRule::UpdateOnly));
    assert_sql_snapshot("write_update_if_match", &update_statement(&table, if_match));
    assert_sql_snapshot("write_update_if_match_without_vectors", &update_statement(&table_without_vectors(), if_match));
    assert_sql_snapshot("write_insert_only_keeping_vector", &update_statement(&table, WriteRule::InsertOnly));
}
