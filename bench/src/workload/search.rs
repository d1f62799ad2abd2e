//! The kinds of search that a retrieval application sends, and their scopes.

use super::filter::{Filter, NumberField};
use crate::corpus::attributes::DAYS;
use crate::corpus::{Corpus, Query};
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use xxhash_rust::xxh3::xxh3_64;

/// A vector search for 10 hits without a filter.
pub(crate) const PLAIN: SearchKind = SearchKind { name: "plain", ranking: Ranking::Vector, k: 10, filter: None };

const LAST_10_DAYS: Filter = Filter::PublishedSince { day: DAYS - 10 };

/// A percentage is the share of the rows that match. The topic correlates with the vector.
pub(super) const SEARCH_KINDS: [SearchKind; 16] = [
    PLAIN,
    SearchKind { name: "k-100", k: 100, ..PLAIN },
    filtered("equality-5%", Filter::Equals(NumberField::Tier, 3)),
    filtered("topic", Filter::Equals(NumberField::Topic, 7)),
    filtered("date-10%", Filter::PublishedSince { day: DAYS - 100 }),
    filtered("date-1%", LAST_10_DAYS),
    filtered("price-1%", Filter::Between(NumberField::Price, 0, 99)),
    filtered("price-0.05%", Filter::Between(NumberField::Price, 0, 4)),
    filtered("topic-range", Filter::Between(NumberField::Topic, 7, 8)),
    filtered("negation-5%", Filter::NotArchived),
    filtered("path-1%", Filter::InTeam(42)),
    filtered("access-list-5%", Filter::ReadableBy { groups: 200 }),
    SearchKind { name: "group-by", ranking: Ranking::BestPerDocument, ..PLAIN },
    SearchKind { name: "keyword", ranking: Ranking::Keyword, ..PLAIN },
    SearchKind { name: "hybrid", ranking: Ranking::Hybrid, ..PLAIN },
    SearchKind { name: "hybrid-date-1%", ranking: Ranking::Hybrid, filter: Some(LAST_10_DAYS), ..PLAIN },
];

const fn filtered(name: &'static str, filter: Filter) -> SearchKind {
    SearchKind { name, filter: Some(filter), ..PLAIN }
}

/// Everything about a search except its query and its scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SearchKind {
    pub(crate) name: &'static str,
    pub(crate) ranking: Ranking,
    pub(crate) k: usize,
    pub(crate) filter: Option<Filter>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ranking {
    /// By cosine similarity. Only this ranking has a recall.
    Vector,
    /// Like `Vector`, with at most one hit per document.
    BestPerDocument,
    /// By each system's own score, among the rows that have any word of the query.
    Keyword,
    /// By reciprocal rank fusion of the 100 best rows of `Vector` and `Keyword`.
    Hybrid,
}

/// The rule that gives each query its [`Scope`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScopeKind {
    /// The query's namespace.
    One,
    /// The query's namespace and 4 others.
    Five,
    /// The namespaces that match the query's up to its first `:` or `.`.
    Prefix,
    /// The namespace with the most rows.
    Largest,
    All,
}

/// The namespaces that a search covers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Scope<'a> {
    One(&'a str),
    List(Vec<&'a str>),
    Prefix(&'a str),
    All,
}

/// A scenario's searches. Operation number `n` is search `n` modulo their count.
pub(crate) struct Searches<'a> {
    pub(crate) kind: SearchKind,
    /// Never empty. All scopes are of the same variant.
    pub(crate) searches: Vec<Search<'a>>,
}

pub(crate) struct Search<'a> {
    pub(crate) query: &'a Query,
    pub(crate) scope: Scope<'a>,
}

impl<'a> Searches<'a> {
    /// Returns one search per query, in the corpus's order.
    pub(super) fn new(corpus: &'a Corpus, scope: ScopeKind, kind: SearchKind) -> Self {
        let names: Vec<&str> = corpus.namespaces.iter().map(|namespace| &*namespace.name).collect();
        let largest = corpus.namespaces.iter().max_by_key(|namespace| namespace.rows).expect("a corpus has rows");

        let searches = corpus.queries.iter().map(|query| {
            let scope = match scope {
                ScopeKind::One => Scope::One(&query.namespace),
                ScopeKind::Five => Scope::List(five_namespaces(&query.namespace, &names)),
                ScopeKind::Prefix => Scope::Prefix(prefix_of(&query.namespace)),
                ScopeKind::Largest => Scope::One(&largest.name),
                ScopeKind::All => Scope::All,
            };
            Search { query, scope }
        });

        Self { kind, searches: searches.collect() }
    }
}

impl ScopeKind {
    pub(super) const ALL: [Self; 5] = [Self::One, Self::Five, Self::Prefix, Self::Largest, Self::All];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::One => "one",
            Self::Five => "five",
            Self::Prefix => "prefix",
            Self::Largest => "largest",
            Self::All => "all",
        }
    }
}

impl Scope<'_> {
    pub(crate) fn contains(&self, namespace: &str) -> bool {
        match self {
            Self::One(name) => *name == namespace,
            Self::List(names) => names.contains(&namespace),
            Self::Prefix(prefix) => namespace.starts_with(prefix),
            Self::All => true,
        }
    }
}

/// Returns a namespace up to its first `:` or `.`.
pub(crate) fn prefix_of(namespace: &str) -> &str {
    namespace.split_inclusive([':', '.']).next().unwrap_or(namespace)
}

/// Returns `first` and up to 4 others, chosen uniformly with `first` as the seed.
fn five_namespaces<'a>(first: &'a str, namespaces: &[&'a str]) -> Vec<&'a str> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(xxh3_64(first.as_bytes()));
    let others = namespaces.sample(&mut rng, 5).copied().filter(|namespace| *namespace != first).take(4);

    std::iter::once(first).chain(others).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::corpus::attributes::Attributes;
    use std::collections::BTreeSet;

    #[test]
    fn five_namespaces_are_distinct_and_limited_by_the_corpus() {
        let names: Vec<String> = (0..45).map(|number| format!("n{number}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();

        for name in &names {
            assert_eq!(BTreeSet::from_iter(five_namespaces(name, &names)).len(), 5);
        }
        assert_eq!(five_namespaces("n0", &names[..2]), ["n0", "n1"]);
    }

    #[test]
    fn prefix_ends_at_the_first_separator() {
        assert_eq!(["org3:u13", "noun.animal", "plain"].map(prefix_of), ["org3:", "noun.", "plain"]);
    }

    #[test]
    fn filters_match_the_share_that_their_names_state() {
        let rows: Vec<_> = (0..400_000).map(|row| Attributes::generate(row, row as i32 / 8, 0)).collect();

        for kind in SEARCH_KINDS {
            let Some(name) = kind.name.strip_suffix('%') else { continue };
            let stated: f64 = name.rsplit('-').next().expect("split has a part").parse().expect("a percentage");
            let filter = kind.filter.expect("a name with a percentage has a filter");

            let matching = rows.iter().filter(|row| filter.matches(row)).count();
            let actual = 100.0 * matching as f64 / rows.len() as f64;
            assert!((0.8..1.2).contains(&(actual / stated)), "{}: {actual}", kind.name);
        }
    }
}
