//! Tests that a search for all rows returns exactly the rows that its filter matches.
//!
//! A segment evaluates a range from postings or from the attribute column, and a substring from the
//! dictionary or from the rows. It chooses by the size of the scope, so the scopes differ in size.

use crate::brute_force::{certain_params, search_vectors};
use crate::random::{Rng, Workload, condition, name_contains, number_range};
use crate::table::{Id, Layout, Row, Subset, Table, TestStore, document};
use atoll_index::{Scope, TextSearch};
use atoll_proto::internal::index::attribute::Field;
use atoll_proto::internal::index::{Condition, KeywordQuery, WeightedTerm};
use rand::SeedableRng;

const ROWS: usize = 1_500;
const TINY_NAMESPACE_ROWS: usize = 6;
const WORKLOAD: Workload = Workload::DEFAULT;
const SCOPES: [Scope<'_>; 4] =
    [Scope::All, Scope::Namespaces(&["a:1", "é"]), Scope::Namespaces(&["b"]), Scope::Namespaces(&["tiny"])];

/// Returns rows that all have a vector and the word `tea`.
fn rows(rng: &mut Rng) -> Vec<Row> {
    let mut rows = WORKLOAD.rows(rng, ROWS);
    rows[..TINY_NAMESPACE_ROWS].iter_mut().for_each(|row| row.id.namespace = "tiny".to_owned());
    rows.iter_mut().for_each(|row| row.document = document("tea"));

    rows
}

fn vector_hits(table: &Table, query: &[f32], subset: Subset<'_>) -> Vec<Id> {
    let candidates = search_vectors(table, query, subset, certain_params(ROWS)).candidates;

    let mut ids: Vec<Id> = candidates.iter().map(|candidate| Id::new(&candidate.namespace, &candidate.key)).collect();
    ids.sort_unstable();
    ids
}

/// All scores are equal, so the hits are in ID order.
fn keyword_hits(table: &Table, subset: Subset<'_>) -> Vec<Id> {
    let terms = vec![WeightedTerm { term: "tea".to_owned(), idf: 1.0 }];
    let query = KeywordQuery { terms, required: Vec::new(), average_length: 1.0 };

    let mut search = TextSearch::new(&query, ROWS);
    search.scan(&table.index, &subset.selection()).unwrap();
    search.finish().iter().map(|hit| Id::new(&hit.namespace, &hit.key)).collect()
}

/// Checks each condition in each scope and layout. Returns the number of conditions that pass some
/// but not all of the rows.
fn verify_conditions(rng: &mut Rng, conditions: &[Condition]) -> usize {
    let disk = TestStore::new();
    let rows = rows(rng);
    let tables = [Layout::Buffer, Layout::Flushed, Layout::Merged].map(|layout| {
        let mut table = Table::build(WORKLOAD.quantizer(rng), &rows, layout, &disk.store);
        rows.iter().step_by(11).for_each(|row| table.delete(&row.id));
        (layout, table)
    });
    let (_, model) = &tables[0];

    let mut selective_conditions = 0;
    for condition in conditions {
        for scope in SCOPES {
            let subset = Subset { filter: Some(condition), ..Subset::of(scope) };
            let passing = model.rows_in(subset).filter(|row| condition.matches(&row.attributes));
            let expected: Vec<Id> = passing.map(|row| row.id.clone()).collect();

            let query = WORKLOAD.vector(rng);
            for (layout, table) in &tables {
                assert_eq!(vector_hits(table, &query, subset), expected, "vector search, {layout:?}, {subset:?}");
                assert_eq!(keyword_hits(table, subset), expected, "keyword search, {layout:?}, {subset:?}");
            }

            let is_selective = (1..model.rows_in(subset).count()).contains(&expected.len());
            selective_conditions += usize::from(is_selective && matches!(scope, Scope::All));
        }
    }

    selective_conditions
}

#[test]
fn random_conditions_select_exactly_the_matching_rows() {
    let mut rng = Rng::seed_from_u64(1);
    let conditions: Vec<Condition> = (0..60).map(|_| condition(&mut rng, 3)).collect();

    let selective_conditions = verify_conditions(&mut rng, &conditions);
    assert!(selective_conditions >= 15, "{selective_conditions}");
}

/// Bitmaps give a bound for a block before the column is read, and negation must invert that bound.
#[test]
fn postings_and_column_tests_combine_under_negation() {
    let not = |condition: &Condition| Condition::Not(Box::new(condition.clone()));
    let few_terms = number_range(100, 5);
    let many_terms = number_range(102, 200);
    let substring = name_contains("42");
    let stored = Condition::StoredSubstring(Field::VALUE, "4".to_owned());

    let both = Condition::All(vec![few_terms.clone(), not(&many_terms)]);
    let either = Condition::Any(vec![few_terms.clone(), substring.clone(), many_terms.clone()]);
    let mut conditions = vec![few_terms, many_terms, substring, stored, both, either];
    conditions.extend(conditions.iter().map(not).collect::<Vec<_>>());

    let selective_conditions = verify_conditions(&mut Rng::seed_from_u64(2), &conditions);
    assert!(selective_conditions >= 10, "{selective_conditions}");
}
