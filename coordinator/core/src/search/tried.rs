//! What came of trying a filter on a [sample](super::sample), counted by namespace: it serves searches of any of them.

use std::sync::Arc;

/// Below this many sampled rows of what is asked for, those of the whole table have a say as well.
const FEW: u32 = 32;
/// How many rows that say is worth.
const TABLE_WEIGHT: f64 = 4.0;

/// How many rows of a sample a filter lets through.
#[derive(Debug, Clone)]
pub struct Tried {
    /// Each with how many of its rows were drawn, tried or not.
    namespaces: Arc<[(String, u32)]>,
    /// Rows that match, of each of them.
    matching: Vec<Count>,
    /// The same of all together.
    of_table: Count,
    /// Rows that the part of the filter which indexes answer lets through; of none if there is no such part.
    indexed: Count,
}

/// So many rows of so many.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Count {
    yes: u32,
    all: u32,
}

impl Tried {
    /// Before the first row.
    pub(super) fn on_none_of(namespaces: Arc<[(String, u32)]>) -> Self {
        let none = Count::default();
        Self { matching: vec![none; namespaces.len()], namespaces, of_table: none, indexed: none }
    }

    /// Counts a row of the namespace at this `place`.
    pub(super) fn note(&mut self, place: usize, matches: bool, indexed: Option<bool>) {
        self.matching[place] = self.matching[place].and(Count::of(1, matches));
        self.of_table = self.of_table.and(Count::of(1, matches));
        if let Some(indexed) = indexed {
            self.indexed = self.indexed.and(Count::of(1, indexed));
        }
    }

    /// Whether there are no rows at all to judge by.
    pub fn is_empty(&self) -> bool {
        self.namespaces.is_empty()
    }

    /// How many rows it was tried on. Of none nothing is known of what matches.
    pub fn rows(&self) -> u32 {
        self.of_table.all
    }

    /// Share of the table's rows that are of these namespaces.
    pub fn asked(&self, asked: impl Fn(&str) -> bool) -> f64 {
        let counts = self.namespaces.iter().map(|(name, drawn)| Count::of(*drawn, asked(name)));
        counts.fold(Count::default(), Count::and).share()
    }

    /// Share of the rows of these namespaces that match; of one with few sampled rows, the whole table has a say as well.
    pub fn matching(&self, asked: impl Fn(&str) -> bool) -> f64 {
        let counts = self.namespaces.iter().zip(&self.matching).filter(|((name, _), _)| asked(name));
        let here = counts.map(|(_, count)| *count).fold(Count::default(), Count::and);
        if here.all >= FEW {
            return here.share();
        }
        (f64::from(here.yes) + self.of_table.share() * TABLE_WEIGHT) / (f64::from(here.all) + TABLE_WEIGHT)
    }

    /// Share of the table's rows that indexes lead to; none if they answer no part of the filter.
    pub fn indexed(&self) -> Option<f64> {
        (self.indexed.all > 0).then(|| self.indexed.share())
    }
}

impl Count {
    fn of(rows: u32, yes: bool) -> Self {
        Self { yes: if yes { rows } else { 0 }, all: rows }
    }

    fn and(self, other: Self) -> Self {
        Self { yes: self.yes + other.yes, all: self.all + other.all }
    }

    /// Above 0 and below 1: none of a few hundred does not mean none at all.
    fn share(self) -> f64 {
        (f64::from(self.yes) + 0.5) / (f64::from(self.all) + 1.0)
    }
}
