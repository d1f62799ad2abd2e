//! Deterministic searches and upserts, independent of the system that executes them.

use super::scenario::Scenario;
use crate::commands::data::import::{ImportReader, VectorReader};
use crate::dev::sample_rows;
use crate::output::error::CommandError;
use atoll_proto::Vector;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use serde::Deserialize;
use serde_json::{Value, json};
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

/// Prefix of all namespaces that benchmarks write to.
pub(super) const SCRATCH_PREFIX: &str = "bench:";

const UPSERT_KEYS: usize = 4_096;
/// Must be even; see [`upsert_indexes`].
const PAYLOADS_PER_QUERY: usize = 8;
/// The number of words in the text of a keyword or hybrid search.
const QUERY_WORDS: usize = 4;
/// Shorter words are left out of that text, because most of them are stop words.
const MIN_WORD_CHARS: usize = 4;

/// A query vector, the namespace that it belongs to, and the text that it was computed from.
#[derive(Debug, Deserialize)]
pub(super) struct Query {
    pub(super) namespace: String,
    pub(super) vector: Vector,
    pub(super) value: Option<String>,
}

/// The namespaces that a search covers.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Scope {
    One(String),
    List(Vec<String>),
    Prefix(String),
    All,
}

/// One search of a scenario.
pub(super) struct Search<'a> {
    pub(super) vector: &'a Vector,
    /// A few words of the query's value. Empty if the query has no value.
    pub(super) text: String,
    pub(super) scope: Scope,
    /// True if the search applies the benchmark's filter.
    pub(super) is_filtered: bool,
}

/// Upserts that cycle through a fixed set of keys, so that the table does not keep growing.
pub(super) struct Upserts {
    pub(super) ids: Vec<UpsertId>,
    pub(super) payloads: Vec<UpsertPayload>,
}

/// The primary key of an upserted entry.
pub(super) struct UpsertId {
    pub(super) namespace: String,
    pub(super) key: String,
}

/// The content of an upserted entry.
pub(super) struct UpsertPayload {
    pub(super) value: String,
    pub(super) metadata: Value,
    pub(super) vector: Vector,
}

/// Opens an entry file with its vector file, or the built-in sample if either is `None`.
pub(super) fn open_entries(entries: Option<&Path>, vectors: Option<&Path>) -> Result<ImportReader, CommandError> {
    let Some((entries, vectors)) = entries.zip(vectors) else { return sample_rows() };
    let read_error = |path: &Path, source| CommandError::File { operation: "read", path: path.to_owned(), source };
    let rows = ImportReader::open(entries).map_err(|source| read_error(entries, source))?;
    Ok(rows.with_vectors(VectorReader::open(vectors).map_err(|source| read_error(vectors, source))?))
}

/// Reads a pseudo-random sample of at most `limit` queries. Every run selects the same ones.
pub(super) fn read_queries(mut rows: ImportReader, limit: usize) -> Result<Vec<Query>, CommandError> {
    let mut lines = Vec::new();
    while let Some(chunk) = rows.next_chunk()? {
        let non_empty = chunk.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        lines.extend(non_empty.map(|line| chunk.slice_ref(line)));
    }
    lines.sort_by_cached_key(|line| xxh3_64(line));
    let queries: Result<_, _> = lines.iter().take(limit).map(|line| serde_json::from_slice(line)).collect();
    queries.map_err(|error| CommandError::Failed(format!("invalid query: {error}")))
}

/// Returns one search per query, or none for a scenario that does not search.
pub(super) fn searches<'a>(scenario: Scenario, queries: &'a [Query], namespaces: &[String]) -> Vec<Search<'a>> {
    let search = |query: &'a Query| {
        let scope = scope(scenario, &query.namespace, namespaces)?;
        let text = middle_words(query.value.as_deref().unwrap_or_default());
        Some(Search { vector: &query.vector, text, scope, is_filtered: scenario.is_filtered() })
    };
    queries.iter().filter_map(search).collect()
}

/// Returns words from the middle of `value`. Its start is often a title, whose words are rare.
fn middle_words(value: &str) -> String {
    let words = value.split(|c: char| !c.is_alphanumeric()).filter(|word| word.chars().count() >= MIN_WORD_CHARS);
    let skipped = words.clone().count().saturating_sub(QUERY_WORDS) / 2;
    words.skip(skipped).take(QUERY_WORDS).collect::<Vec<_>>().join(" ")
}

fn scope(scenario: Scenario, namespace: &str, namespaces: &[String]) -> Option<Scope> {
    Some(match scenario {
        Scenario::One | Scenario::OneFiltered => Scope::One(namespace.to_owned()),
        Scenario::Five | Scenario::FiveFiltered => Scope::List(five_namespaces(namespace, namespaces)),
        Scenario::Prefix | Scenario::PrefixFiltered => {
            Scope::Prefix(namespace.split_inclusive([':', '.']).next().unwrap_or(namespace).to_owned())
        }
        Scenario::All | Scenario::AllFiltered => Scope::All,
        Scenario::Upsert => return None,
    })
}

/// Returns `first` and up to four others, chosen uniformly with `first` as the seed.
/// `namespaces` must be distinct.
fn five_namespaces(first: &str, namespaces: &[String]) -> Vec<String> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(xxh3_64(first.as_bytes()));
    let others = namespaces.sample(&mut rng, 5).filter(|namespace| *namespace != first).take(4);
    std::iter::once(first.to_owned()).chain(others.cloned()).collect()
}

impl Upserts {
    /// Generates upserts into `namespaces` namespaces that start with `prefix`.
    ///
    /// Each payload's vector blends a different pair of queries, because pgvector's HNSW index adds
    /// a duplicate vector to an existing graph node, which is cheaper than a normal insert. Pairs
    /// repeat if there are fewer than `PAYLOADS_PER_QUERY` queries.
    pub(super) fn generate(prefix: &str, namespaces: u32, queries: &[Query]) -> Result<Self, CommandError> {
        let id =
            |n: usize| UpsertId { namespace: format!("{prefix}{}", n % namespaces as usize), key: format!("k{n}") };
        let mut payloads = Vec::new();
        for n in 0..queries.len() * PAYLOADS_PER_QUERY {
            let first = queries[n % queries.len()].vector.as_slice();
            let second = queries[(n + 1 + n / queries.len()) % queries.len()].vector.as_slice();
            let blend = first.iter().zip(second).map(|(a, b)| 0.6 * a + 0.4 * b).collect();
            payloads.push(UpsertPayload {
                value: format!("benchmark entry {n}"),
                metadata: json!({"number": n, "mod20": n % 20}),
                vector: Vector::new(blend).map_err(|error| CommandError::from_chain(&error))?,
            });
        }
        Ok(Self { ids: (0..UPSERT_KEYS).map(id).collect(), payloads })
    }
}

/// Returns the indexes of the ID and the payload of an upsert.
///
/// Atoll skips a write that changes nothing, so consecutive writes to a key must differ. The payload
/// index advances by an odd number between them, and the number of payloads is even.
pub(super) fn upsert_indexes(sequence: usize, payloads: usize) -> (usize, usize) {
    (sequence % UPSERT_KEYS, (sequence + sequence / UPSERT_KEYS) % payloads)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn five_namespaces_are_distinct_and_limited_by_the_collection() {
        let names: Vec<String> = (0..45).map(|n| format!("n{n}")).collect();
        for name in &names {
            assert_eq!(BTreeSet::from_iter(five_namespaces(name, &names)).len(), 5);
        }
        assert_eq!(five_namespaces("n0", &names[..2]), ["n0", "n1"]);
    }

    #[test]
    fn prefix_ends_at_the_first_separator() {
        for (namespace, prefix) in [("org3:u13", "org3:"), ("noun.animal", "noun."), ("plain", "plain")] {
            assert_eq!(scope(Scenario::Prefix, namespace, &[]), Some(Scope::Prefix(prefix.to_owned())));
        }
    }

    #[test]
    fn consecutive_writes_to_a_key_have_different_payloads() {
        for queries in [1, 17, 512, 1_000] {
            let indexes = |sequence| upsert_indexes(sequence, queries * PAYLOADS_PER_QUERY);
            let (first, second) = (indexes(5), indexes(5 + UPSERT_KEYS));
            assert!(first.0 == second.0 && first.1 != second.1, "{queries} queries");
        }
    }
}
