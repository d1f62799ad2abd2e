//! A few live searches are run again exactly after they were answered: what they missed tells whether a profile keeps its promise.
//!
//! What is written between the two counts as missed, which makes an estimate no better than the truth. That is little: where the exact
//! search takes long, the two are only compared if this coordinator wrote nothing meanwhile.

use super::super::request::CheckedSearch;
use super::super::{Round, Searcher};
use super::{Kind, RECHECK_EVERY, REST, UNPOISONED};
use crate::targets::Target;
use atoll_core::search::estimate::Shown;
use atoll_core::search::tally::Distances;
use atoll_proto::{Vector, chain};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Nobody waits for it, and it has one connection to each worker.
const WITHIN: Duration = Duration::from_secs(30);

impl Searcher {
    /// Runs a search again in the background, if it is one to learn from and its turn has come.
    pub(in crate::search) fn recheck_sometimes(
        &self,
        target: &Target,
        search: &CheckedSearch,
        vector: &Vector,
        round: &Round,
    ) {
        let Some(profile) = round.fan_out.wish.profile_used() else { return };
        let kind = Kind { profile, filtered: search.filter.is_some() };
        let whole = round.failures.is_empty() && !round.outdated;
        if !whole || !round.fan_out.walks() || !self.is_their_turn() || !self.recall.may_recheck(target, kind) {
            return;
        }
        let Ok(place) = self.recall.rechecking.clone().try_acquire_owned() else { return };
        let (searcher, target, search, vector) = (self.clone(), target.clone(), search.clone(), vector.clone());
        let (found, ms) = (Distances::of(round.hits.iter().map(|hit| hit.distance)), round.fanout_ms);
        tokio::spawn(async move {
            let _place = place;
            if searcher.workers.have_waiters() {
                return;
            }
            let started = Instant::now();
            match searcher.truth(&target, &search, &vector, started + WITHIN).await {
                Ok(Some(truth)) => searcher.learn(&target, kind, found.found_of(&truth), truth.count() as u32, ms),
                Ok(None) => searcher.recall.not_rechecked(&target, kind),
                Err(error) => {
                    searcher.recall.not_rechecked(&target, kind);
                    tracing::debug!(error = chain(&error), "a search was not run again");
                }
            }
            sleep(started.elapsed() * REST).await;
        });
    }

    fn is_their_turn(&self) -> bool {
        let share = self.recall.settings.recheck_share;
        if share <= 0.0 || !rand::random_bool(share.min(1.0)) {
            return false;
        }
        let mut last = self.recall.last_recheck.lock().expect(UNPOISONED);
        let now = Instant::now();
        if last.is_some_and(|last| now < last + RECHECK_EVERY) {
            return false;
        }
        *last = Some(now);
        true
    }

    fn learn(&self, target: &Target, kind: Kind, found: u32, wanted: u32, ms: f64) {
        if wanted == 0 {
            return;
        }
        let (shown, estimate) = self.recall.rechecked(target, kind, found, wanted, ms);
        let Kind { profile, filtered } = kind;
        let name = profile.word();
        let recall = estimate.recall().unwrap_or_default();
        if !filtered {
            self.metrics.recall_samples.with_label_values(&[target.name.as_str(), name]).inc();
        }
        let (collection, promise) = (&target.name, estimate.promise());
        match shown {
            Shown::Nothing => {}
            Shown::Broken => {
                tracing::warn!(%collection, profile = name, filtered, recall, promise, "searches find less than promised");
            }
            Shown::Kept => {
                tracing::info!(%collection, profile = name, filtered, recall, promise, "searches find what is promised again")
            }
        }
    }
}
