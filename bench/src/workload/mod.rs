//! The operations to measure, independent of the system that executes them.

mod filter;
mod search;
mod upsert;

pub(crate) use filter::Filter;
pub(crate) use search::{PLAIN, Ranking, Scope, ScopeKind, Search, SearchKind, Searches, prefix_of};
pub(crate) use upsert::{SEED_ROWS, UpsertKind, Upserts};

use crate::corpus::Corpus;
use anyhow::{Result, ensure};
use search::SEARCH_KINDS;
use std::fmt;

/// One kind of operation. Its name is `SCOPE/SEARCH` or `upsert/KIND`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scenario {
    Search(ScopeKind, SearchKind),
    Upsert(UpsertKind),
}

impl Scenario {
    /// Returns the scenarios that match any pattern. Upserts come last, because they leave dead rows.
    ///
    /// A pattern is a name, `SCOPE/*` or `upsert/*`. A bare `SCOPE` or `upsert` is its first scenario.
    pub(crate) fn select(patterns: &[String]) -> Result<Vec<Self>> {
        for pattern in patterns {
            let is_known = Self::all().any(|scenario| scenario.matches(pattern));
            ensure!(is_known, "there is no scenario {pattern}; see --help for their names");
        }

        Ok(Self::all().filter(|scenario| patterns.iter().any(|pattern| scenario.matches(pattern))).collect())
    }

    /// Returns the searches of this scenario, or `None` for upserts.
    pub(crate) fn searches(self, corpus: &Corpus) -> Option<Searches<'_>> {
        match self {
            Self::Search(scope, kind) => Some(Searches::new(corpus, scope, kind)),
            Self::Upsert(_) => None,
        }
    }

    /// Returns true if the scenario is measured at several settings, for a plot of recall against throughput.
    pub(crate) fn is_swept(self) -> bool {
        matches!(self, Self::Search(ScopeKind::One | ScopeKind::All, PLAIN))
    }

    pub(crate) fn uses_text(self) -> bool {
        matches!(self, Self::Search(_, SearchKind { ranking: Ranking::Keyword | Ranking::Hybrid, .. }))
    }

    fn all() -> impl Iterator<Item = Self> {
        let searches = ScopeKind::ALL.into_iter().flat_map(|scope| SEARCH_KINDS.map(|kind| Self::Search(scope, kind)));

        searches.chain(UpsertKind::ALL.map(Self::Upsert))
    }

    fn matches(self, pattern: &str) -> bool {
        let (group, kind) = self.name_parts();

        match pattern.split_once('/') {
            Some((pattern_group, pattern_kind)) => pattern_group == group && [kind, "*"].contains(&pattern_kind),
            None => pattern == group && matches!(self, Self::Search(_, PLAIN) | Self::Upsert(UpsertKind::Insert)),
        }
    }

    fn name_parts(self) -> (&'static str, &'static str) {
        match self {
            Self::Search(scope, kind) => (scope.name(), kind.name),
            Self::Upsert(kind) => ("upsert", kind.name()),
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (group, kind) = self.name_parts();

        write!(formatter, "{group}/{kind}")
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn select(patterns: &str) -> Result<Vec<String>> {
        let patterns: Vec<String> = patterns.split(' ').map(str::to_owned).collect();

        Ok(Scenario::select(&patterns)?.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn upserts_run_last_and_each_scenario_once() {
        assert_eq!(select("upsert all/keyword all all/plain").unwrap(), ["all/plain", "all/keyword", "upsert/insert"]);
        assert_eq!(select("largest/* all/*").unwrap().len(), 32);
    }

    #[test]
    fn unknown_scenario_is_rejected() {
        for pattern in ["al", "all/", "upsert/plain", "*"] {
            assert!(select(&format!("one {pattern}")).is_err(), "{pattern}");
        }
    }

    #[test]
    fn help_names_every_scenario() {
        for (group, kind) in Scenario::all().map(Scenario::name_parts) {
            assert!(
                crate::args::AFTER_HELP.contains(group) && crate::args::AFTER_HELP.contains(kind),
                "{group}/{kind}"
            );
        }
    }
}
