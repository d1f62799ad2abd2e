//! The fields that every row gets, so that filters of a known selectivity exist in any corpus.

use jiff::{SignedDuration, Timestamp};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

/// The number of topics. A row's topic is the nearest of the corpus's first vectors.
pub(super) const TOPICS: usize = 50;
/// The number of days over which the rows were published.
pub(crate) const DAYS: i32 = 1_000;

/// 2023-01-01T00:00:00Z.
const FIRST_DAY: Timestamp = Timestamp::constant(1_672_531_200, 0);
const SECONDS_PER_DAY: i32 = 86_400;
const TIERS: i32 = 20;
const PRICES: i32 = 10_000;
const GROUPS: i32 = 20_000;
const TEAMS: i32 = 100;

/// A row's fields. All but `doc` and `topic` are uniformly distributed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attributes {
    /// The document that the row is a part of.
    pub(crate) doc: i32,
    pub(crate) tier: i32,
    pub(crate) topic: i32,
    pub(crate) price: i32,
    /// The groups that may read the row.
    pub(crate) reader_groups: [i32; 5],
    published_s: i32,
}

impl Attributes {
    /// Returns the same fields for the same arguments in every run.
    pub(crate) fn generate(row: usize, doc: i32, topic: i32) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(row as u64);

        Self {
            doc,
            topic,
            tier: rng.random_range(0..TIERS),
            price: rng.random_range(0..PRICES),
            reader_groups: std::array::from_fn(|_| rng.random_range(0..GROUPS)),
            published_s: rng.random_range(0..DAYS * SECONDS_PER_DAY),
        }
    }

    pub(crate) fn published(&self) -> Timestamp {
        FIRST_DAY + SignedDuration::from_secs(self.published_s.into())
    }

    pub(crate) fn team(&self) -> i32 {
        self.doc.rem_euclid(TEAMS)
    }

    pub(crate) fn path(&self) -> String {
        format!("{}{}.md", team_directory(self.team()), self.doc)
    }

    pub(crate) fn readers(&self) -> Vec<String> {
        self.reader_groups.into_iter().map(group_name).collect()
    }

    pub(crate) fn is_archived(&self) -> bool {
        self.tier != 0
    }

    pub(crate) fn to_json(self) -> Value {
        json!({
            "doc": self.doc,
            "tier": self.tier,
            "topic": self.topic,
            "price": self.price,
            "published": self.published().to_string(),
            "path": self.path(),
            "readers": self.readers(),
            "archived": self.is_archived(),
        })
    }
}

/// Returns the start of a day, counted from 0.
pub(crate) fn start_of_day(day: i32) -> Timestamp {
    FIRST_DAY + SignedDuration::from_secs((day * SECONDS_PER_DAY).into())
}

/// Returns the prefix of the paths of a team's documents.
pub(crate) fn team_directory(team: i32) -> String {
    format!("/teams/{team:02}/")
}

/// Returns the name under which a group is stored in `readers`.
pub(crate) fn group_name(group: i32) -> String {
    format!("g{group}")
}
