//! From the recall that is wanted to the ef that gives it, by measurement.
//!
//! What ef finds depends on the data, on how large a graph is, and on how many graphs a search walks. A [`Tier`] is a kind of
//! search by the latter two. Now and then a stored vector is searched for in a tier with every ef of [`LADDER`], and exactly;
//! what each found of the true hits is counted here. Once a tier has enough searches, a search in it takes the least ef of which
//! recall is *at least* as wanted, as far as one can be sure; before that, the constants of the planner. Stored vectors are found more
//! easily than queries that lie between them, so of what may be missed only half may be missed of them, and a small ef is never taken on their word.
//! Where live searches by a profile find less than it promises all the same, what was measured may from then on only raise its ef above
//! those constants, never lower it ([`MeasuredEf`](super::plan::MeasuredEf)).
//!
//! A larger ef finds no less, so a bound that holds for one ef holds for all above it: the answer falls with no target.
//!
//! Kept in memory by each coordinator for itself. A crash leaves nothing, and the next start begins with the constants. A
//! measurement that comes late, of a tier that was begun anew meanwhile, is one more of many: a tier fades as it is refreshed.

use super::tally::Tally;
use atoll_proto::search::Profile;
use std::collections::BTreeMap;

/// Values of ef that are measured. With less a walk finds hardly more rows than are wanted: where a few of them have been replaced it is
/// short, and says nothing.
pub const LADDER: [u32; 6] = [24, 40, 64, 100, 160, 400];
/// Hits of a search that measures: what it says holds for as many, and with care for more.
pub const MEASURED_K: u32 = 10;
/// So many times as much is missed by queries that are not stored themselves: about that was seen of one corpus in walks of many graphs, and
/// of a single one from ef 64 on. Where it is more, live searches tell.
const QUERIES_MISS: f64 = 2.0;
/// Searches from which on a tier is believed: a flawless tier then vouches for 0.99.
const BELIEVED_FROM: f64 = 100.0;
/// Searches after which a tier is known well enough.
const ENOUGH: f64 = 200.0;
/// The same while a smaller ef seems to do for the usual profile, but is not sure to: each of its searches would pay for that doubt.
const ENOUGH_IN_DOUBT: f64 = 600.0;
/// What a tier's searches are worth when it is measured anew: it stays believed meanwhile, and its new ones count as much at least.
const LEFT_AFTER_REFRESH: f64 = BELIEVED_FROM;
/// After so many seconds a tier is measured anew.
const REFRESH_AFTER_SECONDS: u64 = 3_600;
/// So does growth of the rows behind graphs by this factor.
const REFRESH_AFTER_GROWTH: f64 = 1.25;
/// For so long something is put off at first, and at most: what stood in its way may have gone.
const PUT_OFF_SECONDS: (u64, u64) = (1, 3_600);

const ROWS_FROM: [u64; 6] = [0, 3_000, 10_000, 30_000, 100_000, 1_000_000];
const WALKS_FROM: [u32; 5] = [1, 2, 5, 13, 40];

/// What recall a profile promises.
pub fn promise(profile: Profile) -> f64 {
    match profile {
        Profile::Accuracy => 0.99,
        Profile::Balanced | Profile::Auto => 0.98,
        Profile::Speed => 0.95,
    }
}

/// The least ef that is taken for a recall, whatever was measured. A stored vector is linked to its nearest, so that any walk that comes to it
/// finds them: with ef 24 such searches missed 0.4 % in graphs where other queries missed 2.6 %, with 40 0.2 % for 1.6 %.
fn least_ef(recall: f64) -> u32 {
    match recall {
        ..=0.96 => 0,
        ..=0.98 => 40,
        ..=0.99 => 64,
        _ => 100,
    }
}

/// What searches for stored vectors have to find, so that others find this much.
fn of_stored(recall: f64) -> f64 {
    1.0 - (1.0 - recall) / QUERIES_MISS
}

/// A kind of search: rows of a graph, and graphs that are walked, each from one bound to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tier {
    rows: usize,
    walks: usize,
}

impl Tier {
    /// The tier of searches that walk so many graphs of so many rows on average.
    pub fn of(rows: u64, walks: u32) -> Self {
        let rows = ROWS_FROM.iter().rposition(|from| rows >= *from).unwrap_or_default();
        let walks = WALKS_FROM.iter().rposition(|from| walks >= *from).unwrap_or_default();
        Self { rows, walks }
    }

    /// Rows of a graph: from, and up to but without; none for no end.
    pub fn rows(self) -> (u64, Option<u64>) {
        (ROWS_FROM[self.rows], ROWS_FROM.get(self.rows + 1).copied())
    }

    /// Graphs walked: from, and up to but without; none for no end.
    pub fn walks(self) -> (u32, Option<u32>) {
        (WALKS_FROM[self.walks], WALKS_FROM.get(self.walks + 1).copied())
    }
}

/// What was measured of one collection.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Calibration {
    tiers: BTreeMap<Tier, Measured>,
    /// Tiers of which the last search measured nothing, or is under way.
    put_off: BTreeMap<Tier, PutOff>,
}

/// What was measured of one tier.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Measured {
    /// By ef.
    rungs: BTreeMap<u32, Tally>,
    /// The same at the end of the round before, which searches go by until this one is done; empty from then on.
    before: BTreeMap<u32, Tally>,
    /// When this round of measuring began, and how many rows were behind graphs then.
    begun_s: u64,
    begun_rows: u64,
    last_s: u64,
}

/// Until when something costly that came to nothing is not tried again: twice as long each time.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PutOff {
    seconds: u64,
    until_s: u64,
}

impl Calibration {
    /// The least ef that is known to reach the recall, or the largest that was measured if none is; none while too little was
    /// measured.
    pub fn ef(&self, tier: Tier, recall: f64) -> Option<u32> {
        let measured = self.tiers.get(&tier).filter(|measured| measured.is_believed())?;
        let rungs = if measured.before.is_empty() { &measured.rungs } else { &measured.before };
        let reaching = rungs.range(least_ef(recall)..).find(|(_, tally)| tally.least() >= of_stored(recall));
        reaching.or(rungs.last_key_value()).map(|(ef, _)| *ef)
    }

    /// Whether a tier should be measured (further) now. Begins its next round where the last is old, or where there are many more
    /// rows behind graphs than there were. `now_s` are seconds since any fixed moment.
    pub fn wants(&mut self, tier: Tier, now_s: u64, rows: u64) -> bool {
        if !self.put_off.entry(tier).or_default().is_over(now_s) {
            return false;
        }
        let Some(measured) = self.tiers.get_mut(&tier) else { return true };
        let old = now_s.saturating_sub(measured.begun_s) >= REFRESH_AFTER_SECONDS;
        let grown = rows as f64 > measured.begun_rows as f64 * REFRESH_AFTER_GROWTH;
        if measured.is_known() && (old || grown) {
            measured.before = measured.rungs.clone();
            let left = LEFT_AFTER_REFRESH / measured.searches();
            measured.rungs.values_mut().for_each(|tally| tally.fade(left));
            (measured.begun_s, measured.begun_rows) = (now_s, rows);
        }
        !measured.is_known()
    }

    /// Begins a search that is to measure a tier, which is put off until something of it is taken in. So what never comes that far,
    /// or turns out to be of another tier, is tried ever more rarely. Gives how it was put off before.
    pub fn begin(&mut self, tier: Tier, now_s: u64) -> PutOff {
        let put_off = self.put_off.entry(tier).or_default();
        let before = *put_off;
        put_off.prolong(now_s);
        before
    }

    /// Ends a search that made way for others. That says nothing of its tier, which is put off as it was before.
    pub fn make_way(&mut self, tier: Tier, before: PutOff) {
        self.put_off.insert(tier, before);
    }

    /// Takes in one search: what each ef found of `wanted` true hits, and in how many milliseconds.
    pub fn add(&mut self, tier: Tier, found: &[(u32, u32, f64)], wanted: u32, now_s: u64, rows: u64) {
        self.put_off.remove(&tier);
        let new = || Measured { begun_s: now_s, begun_rows: rows, ..Measured::default() };
        let measured = self.tiers.entry(tier).or_insert_with(new);
        measured.last_s = now_s;
        for (ef, found, ms) in found {
            measured.rungs.entry(*ef).or_default().add(*found, wanted, *ms);
        }
        if measured.is_known() {
            measured.before.clear();
        }
    }

    /// Every tier that was measured.
    pub fn tiers(&self) -> impl Iterator<Item = (Tier, &Measured)> {
        self.tiers.iter().map(|(tier, measured)| (*tier, measured))
    }
}

impl Measured {
    /// Whether searches go by it.
    pub fn is_believed(&self) -> bool {
        self.searches() >= BELIEVED_FROM || !self.before.is_empty()
    }

    /// Whether this round of measuring is done.
    fn is_known(&self) -> bool {
        let recall = promise(Profile::Balanced);
        let mut tallies = self.rungs.range(least_ef(recall)..).map(|(_, tally)| tally);
        let seems_to_do = tallies.find(|tally| tally.recall() >= Some(of_stored(recall)));
        let is_in_doubt = seems_to_do.is_some_and(|tally| tally.least() < of_stored(recall));
        self.searches() >= if is_in_doubt { ENOUGH_IN_DOUBT } else { ENOUGH }
    }

    /// Searches that every ef had.
    pub fn searches(&self) -> f64 {
        let fewest = self.rungs.values().map(Tally::searches).min_by(f64::total_cmp);
        fewest.unwrap_or_default()
    }

    /// Each ef, and what it found.
    pub fn rungs(&self) -> impl Iterator<Item = (u32, &Tally)> {
        self.rungs.iter().map(|(ef, tally)| (*ef, tally))
    }

    /// Seconds since the last measurement.
    pub fn age_seconds(&self, now_s: u64) -> u64 {
        now_s.saturating_sub(self.last_s)
    }
}

impl PutOff {
    /// Puts it off once more.
    pub fn prolong(&mut self, now_s: u64) {
        let (least, most) = PUT_OFF_SECONDS;
        self.seconds = (self.seconds * 2).clamp(least, most);
        self.until_s = now_s + self.seconds;
    }

    /// Whether it may be tried.
    pub fn is_over(self, now_s: u64) -> bool {
        now_s >= self.until_s
    }
}

#[cfg(test)]
#[path = "calibration_tests.rs"]
mod tests;
