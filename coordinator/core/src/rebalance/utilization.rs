//! A group's utilization as an exact fraction.

use std::cmp::Ordering;

/// Load divided by capacity. Compared by cross-multiplication, so that decisions need only
/// integers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Utilization {
    pub(super) load: u64,
    /// The group's relative capacity, at least 1.
    pub(super) capacity: u32,
}

impl Utilization {
    /// Returns the utilization after adding `load`.
    pub(super) fn with(self, load: u64) -> Self {
        Self { load: self.load.saturating_add(load), ..self }
    }

    /// Returns the utilization after removing `load`.
    pub(super) fn without(self, load: u64) -> Self {
        Self { load: self.load.saturating_sub(load), ..self }
    }
}

impl Ord for Utilization {
    fn cmp(&self, other: &Self) -> Ordering {
        // a/b < c/d if a*d < c*b.
        let scaled = u128::from(self.load) * u128::from(other.capacity);
        scaled.cmp(&(u128::from(other.load) * u128::from(self.capacity)))
    }
}

impl PartialOrd for Utilization {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Utilization {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Utilization {}
