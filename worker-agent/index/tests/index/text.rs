//! Tests the pruning and the tie-breaking of keyword searches.

use crate::table::{Id, Layout, Row, Subset, Table, TestStore, document};
use atoll_index::TextSearch;
use atoll_proto::internal::index::{KeywordQuery, WeightedTerm};

#[test]
fn rows_with_only_a_weak_term_are_not_scored() {
    let row = |number: usize| Row {
        id: Id::new("n", format!("{number:05}")),
        document: document(if number.is_multiple_of(100) { "common rare" } else { "common other" }),
        ..Row::default()
    };
    let rows: Vec<Row> = (0..20_000).map(row).collect();

    let disk = TestStore::new();
    let table = Table::build(None, &rows, Layout::Merged, &disk.store);

    let terms = [("common", 0.1), ("rare", 4.6)].map(|(term, idf)| WeightedTerm { term: term.to_owned(), idf });
    let query = KeywordQuery { terms: terms.into(), required: Vec::new(), average_length: 2.0 };
    let mut search = TextSearch::new(&query, 3);
    let stats = search.scan(&table.index, &Subset::all().selection()).unwrap();

    // The first window of 2,048 rows is scored in full, because there is no threshold yet.
    assert!(stats.refined < 2_500, "{stats:?}");
    assert_eq!(search.finish().into_iter().map(|hit| hit.key).collect::<Vec<_>>(), ["00000", "00100", "00200"]);
}

#[test]
fn equal_scores_are_ordered_by_id_across_segments_and_buffer() {
    // The smallest keys are written last, so they are scanned last.
    let row = |number| Row { id: Id::new("n", format!("{number:03}")), document: document("tea"), ..Row::default() };
    let rows: Vec<Row> = (0..100_usize).rev().map(row).collect();

    let disk = TestStore::new();
    let table = Table::build(None, &rows, Layout::Spread, &disk.store);

    let terms = vec![WeightedTerm { term: "tea".to_owned(), idf: 0.7 }];
    let query = KeywordQuery { terms, required: Vec::new(), average_length: 3.3 };
    let mut search = TextSearch::new(&query, 30);
    search.scan(&table.index, &Subset::all().selection()).unwrap();

    let keys: Vec<usize> = search.finish().iter().map(|hit| hit.key.parse().unwrap()).collect();
    assert_eq!(keys, (0..30).collect::<Vec<usize>>());
}
