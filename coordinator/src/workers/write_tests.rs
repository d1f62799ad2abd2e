#![allow(clippy::unwrap_used)]
use super::*;
use atoll_proto::{CollectionName, CollectionSettings, Vector};

fn table() -> ShardTable {
    ShardTable::in_schema("s0003_g1", &CollectionName::parse("c").unwrap(), &CollectionSettings::memory_entries())
}

fn row(key: &str, vector: Option<Vector>) -> WriteRow {
    let (namespace, key) = ("n".to_owned(), key.to_owned());
    WriteRow { namespace, key, value: None, metadata: Metadata::new(), tags: Vec::new(), vector, past: None }
}

#[test]
fn only_a_batch_of_two_parts_locks_its_rows_ahead() {
    let vector = Vector::new(vec![1.0, 0.0]).unwrap();
    let (whole, partial) = (row("b", Some(vector)), row("a", None));
    let both = Parts::new(&table(), &[whole.clone(), partial.clone()], WriteRule::Upsert);
    let statements = both.statements();
    assert_eq!(statements.len(), 3);
    assert_eq!(
        statements[0].text,
        "select 1 from \"s0003_g1\".\"c\" where (namespace, key) in \
         (select * from unnest($1::text[] || $2::text[], $3::text[] || $4::text[])) order by namespace, key for update"
    );
    assert_eq!(statements[0].params.len(), 4);
    for row in [&whole, &partial] {
        assert_eq!(Parts::new(&table(), std::slice::from_ref(row), WriteRule::Upsert).statements().len(), 1);
    }
    assert_eq!(Parts::new(&table(), &[whole, partial], WriteRule::UpdateOnly).statements().len(), 1);
}

#[test]
fn rows_are_merged_in_the_order_of_ids_and_written_if_another_writer_came_between() {
    let text = merge(&table(), "known", MayReplace::AnyOfThoseSeen);
    assert!(text.contains(", coalesce(seen, 0) + 1, now(), now(), expires_at from known order by namespace collate \"C\", key collate \"C\" on conflict "), "{text}");
    assert!(text.ends_with(" or e.version + 1 <> excluded.version"), "{text}");
    assert!(merge(&table(), "input", MayReplace::Expired).ends_with(" where e.expires_at <= now()"));
}

#[test]
fn an_update_tells_of_rows_as_they_were_locked() {
    let rules = [
        (WriteRule::Upsert, " or e.version <> found.version)"),
        (WriteRule::UpdateOnly, " or e.version <> found.version)"),
        (WriteRule::InsertOnly, " and false"),
        (WriteRule::IfMatch(ETag::UNMATCHABLE), " = $9::int8)"),
    ];
    for (rule, may) in rules {
        let text = update_statement(&table(), rule);
        assert!(text.contains(&format!("{may} returning ")), "{text}");
        assert!(
            text.ends_with(" join found as e using (namespace, key) left join written as w using (namespace, key)"),
            "{text}"
        );
    }
}

#[test]
fn only_a_few_rows_that_may_all_be_inserted_go_by_a_kept_plan() {
    let whole = row("b", Some(Vector::new(vec![1.0, 0.0]).unwrap()));
    let plans = |rows: Vec<WriteRow>, rule| Parts::new(&table(), &rows, rule).plans;
    assert_eq!(plans(vec![whole.clone()], WriteRule::InsertOnly), Plans::Kept);
    assert_eq!(plans(vec![whole.clone(); KEPT_PLAN_ROWS_MAX], WriteRule::Upsert), Plans::Kept);
    assert_eq!(plans(vec![whole.clone(); KEPT_PLAN_ROWS_MAX + 1], WriteRule::Upsert), Plans::Fresh);
    assert_eq!(plans(vec![whole.clone(), row("a", None)], WriteRule::Upsert), Plans::Fresh);
    assert_eq!(plans(vec![whole], WriteRule::IfMatch(ETag::UNMATCHABLE)), Plans::Fresh);
}
