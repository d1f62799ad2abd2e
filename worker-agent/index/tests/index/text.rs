//! Tests the text index. Searches and statistics after random writes are compared with brute force.
//! The vocabulary and the rows are small, so that many scores are equal.

use crate::brute_force::Rng;
use crate::operations::{NAMESPACES, SCOPES, contains};
use atoll_index::{Scope, TextHit, TextIndex, TextSearch};
use atoll_proto::api::text::TextLanguage;
use atoll_proto::internal::index::{KeywordQuery, RowFilter, Signature, TermStatistics, WeightedTerm};
use proptest::prelude::*;
use proptest::sample::select;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

/// The number of different keys in a namespace.
const KEYS: usize = 600;

#[derive(Debug, Clone, Default)]
struct Table {
    index: TextIndex,
    model: BTreeMap<(&'static str, String), Document>,
}

#[derive(Debug, Clone)]
struct Document {
    terms: BTreeMap<String, u32>,
    signature: Signature,
}

/// Returns up to `max_count` terms with their frequencies. Low numbers are the most common terms.
fn random_terms(rng: &mut Rng, vocabulary: u32, max_count: usize) -> BTreeMap<String, u32> {
    let mut terms = BTreeMap::new();
    for _ in 0..rng.random_range(0..=max_count) {
        let limit = rng.random_range(1..=vocabulary);
        *terms.entry(format!("é{}", rng.random_range(0..limit))).or_default() += 1;
    }
    terms
}

fn random_id(rng: &mut Rng) -> (&'static str, String) {
    (NAMESPACES[rng.random_range(0..NAMESPACES.len())], rng.random_range(0..KEYS).to_string())
}

fn write_batch(rng: &mut Rng, table: &mut Table, size: usize, vocabulary: u32) {
    let mut writer = table.index.writer();
    for _ in 0..size {
        let (namespace, key) = random_id(rng);
        table.model.remove(&(namespace, key.clone()));
        if rng.random_bool(0.2) {
            writer.delete(namespace, &key);
            continue;
        }
        let terms = random_terms(rng, vocabulary, 6);
        let signature = Signature::of_tag(if rng.random_bool(0.3) { "wanted" } else { "other" });
        let borrowed: Vec<_> = terms.iter().map(|(term, frequency)| (term.as_str(), *frequency)).collect();
        writer.upsert(namespace, &key, &borrowed, signature);
        if !terms.is_empty() {
            table.model.insert((namespace, key), Document { terms, signature });
        }
    }
    writer.commit();
    assert_eq!(table.index.len(), table.model.len());
}

fn verify_search(rng: &mut Rng, tables: &[Table], query: &KeywordQuery, scope: Scope<'_>, excluded: &[&str]) {
    let k = [1, 3, 11, 200][rng.random_range(0..4_usize)];
    let filter = rng.random_bool(0.3).then(|| RowFilter::Contains(Signature::of_tag("wanted")));
    let mut search = TextSearch::new(query, k, excluded, filter.as_ref());
    let (mut expected, mut postings) = (Vec::new(), 0);
    for (scan, table) in tables.iter().enumerate() {
        search.scan(&table.index, scope);
        for ((namespace, key), document) in &table.model {
            if !contains(scope, namespace) || excluded.contains(namespace) {
                continue;
            }
            let (length, mut score) = (document.terms.values().sum(), 0.0);
            for WeightedTerm { term, idf } in &query.terms {
                if let Some(frequency) = document.terms.get(term) {
                    score += query.term_score(*idf, *frequency, length);
                    postings += 1;
                }
            }
            if score > 0.0 && filter.as_ref().is_none_or(|filter| filter.passes(&document.signature)) {
                expected.push(TextHit { scan, namespace, key, score });
            }
        }
    }
    expected.sort_by(|a, b| b.score.total_cmp(&a.score).then((a.namespace, a.key).cmp(&(b.namespace, b.key))));
    expected.truncate(k);
    assert_eq!(search.stats().scanned, postings);
    assert_eq!(search.finish(), expected);
}

fn verify_statistics(rng: &mut Rng, table: &Table, query: &KeywordQuery, scope: Scope<'_>, excluded: &[&str]) {
    let changed: Vec<_> = (0..rng.random_range(0..20)).map(|_| random_id(rng)).collect();
    let skipped: Vec<_> = changed.iter().chain(changed.first()).map(|(namespace, key)| (*namespace, &**key)).collect();
    let document_frequencies = query.terms.iter().map(|term| (term.term.clone(), 0)).collect();
    let mut expected = TermStatistics { document_frequencies, ..TermStatistics::default() };
    let mut counted = expected.clone();
    table.index.count(scope, excluded, &skipped, &mut counted);
    for (id, document) in &table.model {
        if contains(scope, id.0) && !excluded.contains(&id.0) && !changed.contains(id) {
            expected.documents += 1;
            expected.total_length += u64::from(document.terms.values().sum::<u32>());
            for (term, documents) in &mut expected.document_frequencies {
                *documents += u64::from(document.terms.contains_key(term));
            }
        }
    }
    assert_eq!(counted, expected);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn searches_and_statistics_agree_with_brute_force_after_random_writes(
        vocabulary in select(&[1_u32, 4, 40]),
        batch_sizes in prop::collection::vec(prop_oneof![0_usize..4, 0_usize..150, 1_000_usize..4_000], 1..8),
        seed in any::<u64>(),
    ) {
        let mut rng = Rng::seed_from_u64(seed);
        let (mut tables, mut snapshots) = ([Table::default(), Table::default()], Vec::new());
        for size in batch_sizes {
            let table = rng.random_range(0..tables.len());
            write_batch(&mut rng, &mut tables[table], size, vocabulary);
            snapshots.push(tables.clone());
        }
        // Later writes must not have changed the earlier snapshots.
        for tables in &snapshots {
            for scope in [Scope::All, Scope::All, SCOPES[rng.random_range(0..SCOPES.len())]] {
                let max_terms = if rng.random_bool(0.2) { 60 } else { 5 };
                let terms = random_terms(&mut rng, vocabulary + 1, max_terms).into_keys();
                let terms = terms.map(|term| WeightedTerm { term, idf: [0.01, 0.7, 0.7, 5.3][rng.random_range(0..4_usize)] });
                let query = KeywordQuery { language: TextLanguage::Simple, terms: terms.collect(), average_length: 3.3 };
                let excluded: &[&str] = if rng.random_bool(0.3) { &["a:1", "b"] } else { &[] };
                verify_search(&mut rng, tables, &query, scope, excluded);
                verify_statistics(&mut rng, &tables[0], &query, scope, excluded);
            }
        }
    }
}

#[test]
fn rows_with_only_a_weak_term_are_not_scored() {
    let mut index = TextIndex::default();
    let mut writer = index.writer();
    for row in 0..20_000 {
        let terms = [("common", 1), (if row % 100 == 0 { "rare" } else { "other" }, 1)];
        writer.upsert("n", &format!("{row:05}"), &terms, Signature::FULL);
    }
    writer.commit();
    let terms = [("common", 0.1), ("rare", 4.6)].map(|(term, idf)| WeightedTerm { term: term.to_owned(), idf });
    let query = KeywordQuery { language: TextLanguage::Simple, terms: terms.into(), average_length: 2.0 };
    let mut search = TextSearch::new(&query, 3, &[], None);
    search.scan(&index, Scope::All);
    assert!(search.stats().refined < 2_000, "{:?}", search.stats());
    assert_eq!(search.finish().iter().map(|hit| hit.key).collect::<Vec<_>>(), ["00000", "00100", "00200"]);
}
