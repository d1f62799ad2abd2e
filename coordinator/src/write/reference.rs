//! Writes to a reference collection: to the copy that is read first, then to every other group's copy. Those that do not take a write are
//! noted as behind, and the leader brings them up (`upkeep`). `core/catalog/copies.rs` is the protocol.

mod upkeep;

use super::Writer;
use crate::error::RequestError;
use crate::targets::{Place, Target, read_at};
use crate::workers::ShardError;
use crate::workers::delete;
use crate::workers::read;
use crate::workers::reference::{self, Turn};
use atoll_core::catalog::{Command, Outcome};
use atoll_core::filter::Expr;
use atoll_proto::entry::EntryId;
use atoll_proto::problem::ShardFailure;
use atoll_proto::{CatalogVersion, CollectionId, Distribution, GroupId, Namespace};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

/// Longest that a write waits for another copy: nobody else has the turn meanwhile.
const PATIENCE: Duration = Duration::from_secs(20);
/// Longest that it waits for one that is behind already, unless the first copy took its time: one that hangs must not hold up every write.
const BEHIND_PATIENCE: Duration = Duration::from_millis(250);
/// For so long one that is behind is not asked again after it failed.
const LEFT_ALONE: Duration = Duration::from_secs(5);
/// What further copies get at least, once the first one has a write: a client's haste must not become everybody's missing copy.
const SPREAD_WITHIN: Duration = Duration::from_secs(1);

/// What a write to a reference collection needs; a write to any other one needs nothing.
pub(super) struct Copies<'a> {
    writer: &'a Writer,
    collection: CollectionId,
    first: Place,
    /// The other copies, but for those that missed something.
    others: Vec<Place>,
    /// Those, and why the first of them did.
    missed: Vec<(GroupId, ShardFailure)>,
    cause: Option<ShardError>,
    turn: Turn,
    /// When that was got.
    began: Instant,
    _place: OwnedMutexGuard<()>,
}

/// Ids of entries that match.
pub(super) struct Matching {
    /// In the copy that is read.
    pub(super) first: Vec<EntryId>,
    /// In any copy: where a delete did not come to its end, another one holds what is gone from the first.
    pub(super) all: Vec<EntryId>,
}

/// When groups last failed to do what a writer asked of their copies.
#[derive(Debug, Default)]
pub(super) struct Failed(Mutex<BTreeMap<GroupId, Instant>>);

impl Failed {
    fn note(&self, group: GroupId) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(group, Instant::now());
    }

    fn is_left_alone(&self, group: GroupId) -> bool {
        let failed = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        failed.get(&group).is_some_and(|at| at.elapsed() < LEFT_ALONE)
    }
}

impl Writer {
    /// Takes the turn for a write that is refused where it would wait in vain: before others are held up by its turn.
    pub(super) async fn copies(
        &self,
        target: &mut Target,
        deadline: Instant,
    ) -> Result<Option<Copies<'_>>, RequestError> {
        if target.collection.settings.distribution == Distribution::Reference
            && let Some(first) = target.view.reference()
        {
            self.refuse_in_vain(&target.place(&self.workers, first))?;
        }
        self.take_turn(target, deadline).await
    }

    /// Waits for the turn to write, if the collection is a reference collection. The target is by a new view then: groups may have come, gone,
    /// or got other primaries while others had the turn.
    pub(super) async fn take_turn(
        &self,
        target: &mut Target,
        deadline: Instant,
    ) -> Result<Option<Copies<'_>>, RequestError> {
        if target.collection.settings.distribution == Distribution::Hash {
            return Ok(None);
        }
        let waiting = timeout_at(deadline, self.reference_writers.clone().lock_owned());
        let Ok(place) = waiting.await else { return Err(RequestError::Deadline) };
        let before = target.id();
        target.view = self.views.borrow().clone();
        let known = target.view.catalog.collection(&target.name);
        let (Some((collection, _)), Some(first)) = (known, target.view.reference()) else { return Ok(None) };
        if Some(collection) != before {
            // Dropped and made anew meanwhile: what is to be written was checked for the one that is gone.
            return Err(RequestError::CollectionNotFound(target.name.clone()));
        }
        let first = target.place(&self.workers, first);
        // As what only a primary may answer: a standby gives the lock too. Boxed, for most writes need none.
        let lock = |place: Place| async move { Turn::wait(&place.pool, collection.0, deadline).await };
        let (first, turn) = Box::pin(self.next_primary.read_at(&first, deadline, &Default::default(), lock)).await;
        let turn = turn.map_err(|error| first.read_error(error))?;
        // Of now: a group that came while others had the turn gets this write too.
        let copies = self.views.borrow().copies();
        let others = copies.iter().filter(|copy| copy.group != first.route.group);
        let others = others.map(|copy| target.place(&self.workers, copy)).collect();
        let (missed, cause, began) = (Vec::new(), None, Instant::now());
        Ok(Some(Copies { writer: self, collection, first, others, missed, cause, turn, began, _place: place }))
    }

    /// Has the catalog note that copies may lack something; gives the entry that did.
    async fn note_behind(
        &self,
        collection: CollectionId,
        groups: BTreeSet<GroupId>,
        deadline: Instant,
    ) -> Result<CatalogVersion, Box<dyn Error + Send + Sync>> {
        let proposed = self.node.propose(Command::CopiesBehind { collection, groups }, deadline).await?;
        if let Outcome::Refused(refusal) = proposed.outcome {
            return Err(refusal.into());
        }
        Ok(CatalogVersion(self.node.view().catalog.number_of(proposed.index)))
    }
}

impl Copies<'_> {
    /// The copy that is written first, and read.
    pub(super) fn first(&self) -> &Place {
        &self.first
    }

    /// Lets the next writer in.
    async fn end(self) {
        let Self { turn, _place, .. } = self;
        turn.end().await;
    }

    /// Ids of a namespace's entries that match.
    pub(super) async fn matching(
        &mut self,
        namespace: &Namespace,
        filter: Option<&Expr>,
        limit: Option<u32>,
        deadline: Instant,
    ) -> Result<Matching, RequestError> {
        let ids = |place: Place, until: Instant| async move {
            read::ids(&place.pool, &place.table, namespace, filter, limit, until).await
        };
        let of_first = |place: Place| ids(place, deadline);
        let (place, found) = read_at(&self.writer.views, &self.writer.workers, &self.first, deadline, of_first).await;
        let first = found.map_err(|error| place.read_error(error))?;
        let others = self.ask_others(deadline, ids).await;
        let all: BTreeSet<EntryId> = others.into_iter().flatten().chain(first.iter().cloned()).collect();
        Ok(Matching { first, all: all.into_iter().collect() })
    }

    /// Brings every other copy to what the first one has of these ids, or has it noted as behind, and ends the turn.
    pub(super) async fn spread(mut self, ids: &[EntryId], deadline: Instant) -> Result<(), RequestError> {
        let deadline = deadline.max(Instant::now() + SPREAD_WITHIN);
        if !self.others.is_empty() {
            self.take_over(ids, deadline).await;
        }
        self.conclude(deadline).await
    }

    /// The same where the first copy has just lost a whole namespace: the others lose it too, and nobody needs to know its ids.
    pub(super) async fn spread_loss(mut self, namespace: &Namespace, deadline: Instant) -> Result<(), RequestError> {
        let deadline = deadline.max(Instant::now() + SPREAD_WITHIN);
        if !self.others.is_empty() && self.keeps_turn() {
            let lose = |other: Place, until: Instant| async move {
                delete::by_filter(&other.pool, &other.table, namespace, None, None, None, until).await
            };
            self.ask_others(deadline, lose).await;
        }
        self.conclude(deadline).await
    }

    /// Has those noted that missed something, and ends the turn.
    async fn conclude(mut self, deadline: Instant) -> Result<(), RequestError> {
        let done = match self.cause.take() {
            None => Ok(()),
            // Boxed, for it is rare: else every write would be as large as a change of the catalog.
            Some(cause) => Box::pin(self.note_missed(cause, deadline)).await,
        };
        self.end().await;
        done
    }

    /// Whether this is still the one who writes; else the other copies have missed something. The turn goes with its server: the write may have
    /// waited for the next one, where others have the turn by now.
    fn keeps_turn(&mut self) -> bool {
        // By its group alone: the shard in a copy's route stands for nothing, and may move.
        let route = &self.first.route;
        let generation = self.writer.views.borrow().catalog.groups.get(&route.group).map(|group| group.generation);
        let is_lost = self.turn.is_lost() || generation != Some(route.group_generation);
        if is_lost {
            self.miss_others(ShardError::Superseded { worker: self.first.pool.worker().to_owned() });
        }
        !is_lost
    }

    /// Has every other copy take over what the first one has of these ids.
    async fn take_over(&mut self, ids: &[EntryId], deadline: Instant) {
        if !self.keeps_turn() {
            return;
        }
        match reference::stored(&self.first.pool, &self.first.table, ids, deadline).await {
            Ok(rows) => {
                let rows = &rows;
                let take = |other: Place, until: Instant| async move {
                    reference::take_over(&other.pool, &other.table, ids, rows, until).await
                };
                self.ask_others(deadline, take).await;
            }
            // The first copy has the write: no failure from here on may say that nothing happened.
            Err(error) => self.miss_others(error),
        }
    }

    /// Asks something of every other copy. One that fails, or is left alone, has missed something.
    async fn ask_others<T, F: Future<Output = Result<T, ShardError>>>(
        &mut self,
        deadline: Instant,
        ask: impl Fn(Place, Instant) -> F,
    ) -> Vec<T> {
        let (now, failed) = (Instant::now(), &self.writer.failed_copies);
        let catalog = self.writer.views.borrow().catalog.clone();
        let asked = self.others.iter().map(|other| {
            let group = other.route.group;
            let is_behind = catalog.copy_is_behind(self.collection, group);
            let left = deadline.saturating_duration_since(now);
            let until = now + patience(left, now - self.began, is_behind, failed.is_left_alone(group));
            // It may have got another primary since.
            let answer = ask(self.writer.latest(other.clone()), until);
            async move {
                if until == now {
                    return Err(ShardError::Deadline { worker: other.pool.worker().to_owned() });
                }
                answer.await.inspect_err(|_| failed.note(group))
            }
        });
        let answers = join_all(asked).await;
        let mut given = Vec::with_capacity(answers.len());
        for (other, answer) in std::mem::take(&mut self.others).into_iter().zip(answers) {
            match answer {
                Ok(answer) => {
                    given.push(answer);
                    self.others.push(other);
                }
                Err(error) => self.miss(&[other], error),
            }
        }
        given
    }

    fn miss_others(&mut self, error: ShardError) {
        let others = std::mem::take(&mut self.others);
        self.miss(&others, error);
    }

    fn miss(&mut self, copies: &[Place], error: ShardError) {
        self.missed.extend(copies.iter().map(|copy| (copy.route.group, copy.failure(&error))));
        self.cause = self.cause.take().or(Some(error));
    }

    /// Has the catalog note which copies are behind; where it does not, the client has to send the write again.
    async fn note_missed(&mut self, cause: ShardError, deadline: Instant) -> Result<(), RequestError> {
        let total = self.others.len() + self.missed.len();
        let (groups, failures) = std::mem::take(&mut self.missed).into_iter().unzip();
        let Err(error) = self.writer.note_behind(self.collection, groups, deadline).await else { return Ok(()) };
        tracing::warn!(collection = %self.collection, %error, "copies could not be noted as behind");
        Err(RequestError::CopiesBehind { failures, total, cause: Box::new(cause) })
    }
}

/// How long a write that has `taken` so long waits for another copy, of the time that is left: there is to be some to note it as behind if it
/// hangs. One that is behind gets as long as a large batch needs, or it would miss each of them and never catch up.
fn patience(left: Duration, taken: Duration, is_behind: bool, is_left_alone: bool) -> Duration {
    let most = match (is_behind, is_left_alone) {
        (false, _) => PATIENCE,
        (true, false) => BEHIND_PATIENCE.max(taken * 2).min(PATIENCE),
        (true, true) => Duration::ZERO,
    };
    most.min(left * 3 / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_hangs_holds_nobody_up_for_long() {
        let patience = |seconds, is_behind, is_left_alone| {
            patience(Duration::from_secs(seconds), Duration::from_millis(9), is_behind, is_left_alone).as_millis()
        };
        assert_eq!((patience(2, false, false), patience(2, false, true)), (1_500, 1_500), "time is left to note it");
        assert_eq!(patience(300, false, false), 20_000, "nor does an import wait longer");
        assert_eq!((patience(2, true, false), patience(0, true, false)), (250, 0));
        assert_eq!(patience(2, true, true), 0, "it failed a moment ago");
    }

    #[test]
    fn a_copy_that_is_behind_keeps_up_with_large_batches() {
        let after = |taken| patience(Duration::from_secs(300), Duration::from_secs(taken), true, false).as_secs();
        assert_eq!((after(3), after(30)), (6, 20));
    }
}
