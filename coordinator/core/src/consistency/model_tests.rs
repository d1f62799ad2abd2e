//! Randomized model test of cache validity.
//!
//! The model interleaves a primary that flushes commits before they become visible, its agent, two
//! coordinators with a cache each, writers and searchers. A cache hit must include every visible
//! write that its coordinator sent, acknowledged or not, and every write in the search's token.
#![allow(clippy::unwrap_used)]

use super::*;
use atoll_proto::{CatalogVersion, CollectionName, Generation, GroupId, Lsn, Namespace};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

const COORDINATORS: usize = 2;
const NAMESPACES: [&str; 2] = ["a", "b"];
const GROUP: GroupId = GroupId(1);
/// The time for which an abandoned write can still take effect.
const LATE_WRITE_WINDOW_MS: u64 = 150_000;

/// One atomic event in the model.
#[derive(Debug, Clone, Copy)]
enum ModelStep {
    BeginWrite,
    Flush,
    MakeVisible,
    Acknowledge,
    Abandon,
    BeginSearch,
    /// A search reads its shards, and observes the writes that are visible now.
    FanOut,
    FinishSearch,
    Poll,
    /// A coordinator receives the result of an agent's poll.
    Deliver,
    /// A write outside the modelled collection advances the LSN.
    UnrelatedWrite,
    Wait,
}

/// Generates a step and two random numbers that select the coordinator, write or search that it
/// acts on. Searches and polls outweigh writes, because the bugs of interest occur between two
/// writes.
fn any_step() -> impl Strategy<Value = (ModelStep, u8, u8)> {
    let kind = prop_oneof![
        2 => Just(ModelStep::BeginWrite),
        3 => Just(ModelStep::Flush),
        1 => Just(ModelStep::MakeVisible),
        3 => Just(ModelStep::Acknowledge),
        1 => Just(ModelStep::Abandon),
        6 => Just(ModelStep::BeginSearch),
        6 => Just(ModelStep::FanOut),
        6 => Just(ModelStep::FinishSearch),
        6 => Just(ModelStep::Poll),
        6 => Just(ModelStep::Deliver),
        1 => Just(ModelStep::UnrelatedWrite),
        1 => Just(ModelStep::Wait),
    ];
    (kind, any::<u8>(), any::<u8>())
}

/// The stages of a write on the server, in order. The coordinator may abandon it at any stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WriteStage {
    Sent,
    Flushed,
    Visible,
}

struct ModelWrite {
    coordinator: usize,
    namespace: usize,
    stage: WriteStage,
    /// The time at which the coordinator stopped waiting for the write.
    abandoned_ms: Option<u64>,
    /// The session token returned with the acknowledgement.
    acknowledged: Option<SessionToken>,
}

/// The index of the searched namespace, or `None` for all namespaces.
type SearchScope = Option<usize>;

struct ModelSearch {
    coordinator: usize,
    scope: SearchScope,
    /// `None` if a write in scope was in progress or in doubt, so the result must not be cached.
    validator: Option<CacheValidator>,
    /// The writes that were visible to the fan-out. `None` before the fan-out.
    observed_writes: Option<BTreeSet<usize>>,
}

/// An agent's poll of its server. A poll takes two steps, and is then ready for delivery.
enum AgentPoll {
    LsnRead(u64),
    /// An exclusive bound: every write whose token has a lower LSN is visible.
    Complete(Lsn),
}

struct ModelCoordinator {
    counters: WriteCounters,
    lsn_tracker: VisibleLsnTracker,
    /// Each cached result: its validator, and the indexes of the writes that it includes.
    cache: BTreeMap<SearchScope, (CacheValidator, BTreeSet<usize>)>,
}

#[derive(Default)]
struct Model {
    now_ms: u64,
    flushed_lsn: u64,
    writes: Vec<ModelWrite>,
    searches: Vec<ModelSearch>,
    polls: Vec<AgentPoll>,
    coordinators: Vec<ModelCoordinator>,
    hits: usize,
}

fn collection() -> CollectionName {
    CollectionName::parse("c").unwrap()
}

fn counter_set(scope: SearchScope) -> CounterSet {
    match scope {
        Some(i) => CounterSet::for_namespaces(&collection(), &[Namespace::parse(NAMESPACES[i]).unwrap()]),
        None => CounterSet::for_collection(&collection()),
    }
}

fn position(lsn: u64) -> GroupPosition {
    GroupPosition { generation: Generation(1), lsn: Lsn(lsn) }
}

impl Model {
    fn new() -> Self {
        let coordinator = || ModelCoordinator {
            counters: WriteCounters::new(LATE_WRITE_WINDOW_MS),
            lsn_tracker: VisibleLsnTracker::default(),
            cache: BTreeMap::new(),
        };
        Self { coordinators: (0..COORDINATORS).map(|_| coordinator()).collect(), ..Self::default() }
    }

    fn step(&mut self, (kind, choice, detail): (ModelStep, u8, u8)) {
        let (choice, detail) = (usize::from(choice), usize::from(detail));
        let coordinator = choice % COORDINATORS;
        match kind {
            ModelStep::BeginWrite => self.begin_write(coordinator, detail % NAMESPACES.len()),
            ModelStep::Flush => self.advance(choice, WriteStage::Sent, WriteStage::Flushed),
            ModelStep::MakeVisible => self.advance(choice, WriteStage::Flushed, WriteStage::Visible),
            ModelStep::Acknowledge => self.acknowledge(choice),
            ModelStep::Abandon => self.abandon(choice),
            ModelStep::BeginSearch => self.begin_search(coordinator, detail),
            ModelStep::FanOut => self.fan_out(choice),
            ModelStep::FinishSearch => self.finish(choice),
            ModelStep::Poll => self.poll(choice),
            ModelStep::Deliver => self.deliver(choice, detail % COORDINATORS),
            ModelStep::UnrelatedWrite => self.flushed_lsn += 1,
            ModelStep::Wait => self.wait([10, 1_000, LATE_WRITE_WINDOW_MS - 1, LATE_WRITE_WINDOW_MS + 1][choice % 4]),
        }
    }

    fn begin_write(&mut self, coordinator: usize, namespace: usize) {
        self.coordinators[coordinator].counters.begin(&CounterSet::for_write(&collection(), [NAMESPACES[namespace]]));
        let (abandoned_ms, acknowledged) = (None, None);
        self.writes.push(ModelWrite { coordinator, namespace, stage: WriteStage::Sent, abandoned_ms, acknowledged });
    }

    /// Advances one write on the server. An abandoned write can advance only for a limited time.
    fn advance(&mut self, choice: usize, from: WriteStage, to: WriteStage) {
        let now_ms = self.now_ms;
        let can_execute = |write: &ModelWrite| write.abandoned_ms.is_none_or(|at| now_ms < at + LATE_WRITE_WINDOW_MS);
        let ready = |write: &ModelWrite| write.stage == from && can_execute(write);
        let ready: Vec<usize> = (0..self.writes.len()).filter(|i| ready(&self.writes[*i])).collect();
        let Some(write) = choice.checked_rem(ready.len()).map(|index| &mut self.writes[ready[index]]) else { return };
        write.stage = to;
        self.flushed_lsn += u64::from(to == WriteStage::Flushed);
    }

    /// Advances the clock. A flushed write becomes visible during a long wait, or at the latest
    /// when its time limit after being abandoned expires.
    fn wait(&mut self, ms: u64) {
        self.now_ms += ms;
        let now_ms = self.now_ms;
        let is_expired = |write: &ModelWrite| write.abandoned_ms.is_some_and(|at| now_ms >= at + LATE_WRITE_WINDOW_MS);
        let flushed = self.writes.iter_mut().filter(|write| write.stage == WriteStage::Flushed);
        let now_visible = flushed.filter(|write| ms > LATE_WRITE_WINDOW_MS / 2 || is_expired(write));
        now_visible.for_each(|write| write.stage = WriteStage::Visible);
    }

    fn acknowledge(&mut self, choice: usize) {
        let pending = |write: &ModelWrite| {
            write.stage == WriteStage::Visible && write.acknowledged.is_none() && write.abandoned_ms.is_none()
        };
        let pending: Vec<usize> = (0..self.writes.len()).filter(|i| pending(&self.writes[*i])).collect();
        let Some(write) = choice.checked_rem(pending.len()).map(|index| &mut self.writes[pending[index]]) else {
            return;
        };
        let mut token = SessionToken::default();
        token.add(GROUP, position(self.flushed_lsn), CatalogVersion(1));
        write.acknowledged = Some(token);
        let ModelCoordinator { counters, lsn_tracker, .. } = &mut self.coordinators[write.coordinator];
        lsn_tracker.advance(GROUP, position(self.flushed_lsn));
        let touched = CounterSet::for_write(&collection(), [NAMESPACES[write.namespace]]);
        counters.end(&touched, WriteOutcome::Known, self.now_ms);
    }

    fn abandon(&mut self, choice: usize) {
        let pending = |write: &ModelWrite| write.acknowledged.is_none() && write.abandoned_ms.is_none();
        let pending: Vec<usize> = (0..self.writes.len()).filter(|i| pending(&self.writes[*i])).collect();
        let Some(write) = choice.checked_rem(pending.len()).map(|index| &mut self.writes[pending[index]]) else {
            return;
        };
        write.abandoned_ms = Some(self.now_ms);
        let touched = CounterSet::for_write(&collection(), [NAMESPACES[write.namespace]]);
        self.coordinators[write.coordinator].counters.end(&touched, WriteOutcome::Unknown, self.now_ms);
    }

    fn begin_search(&mut self, coordinator: usize, detail: usize) {
        let scope = [Some(0), Some(1), None, None][detail % 4];
        let in_scope = |write: &ModelWrite| scope.is_none_or(|namespace| write.namespace == namespace);
        let acknowledged: Vec<&ModelWrite> = self.writes.iter().filter(|write| write.acknowledged.is_some()).collect();
        // Use the token of a random acknowledged write, or no token.
        let token_write =
            (detail / 4).checked_rem(acknowledged.len() + 1).and_then(|index| acknowledged.get(index).copied());
        let token = token_write.and_then(|write| write.acknowledged.clone()).unwrap_or_default();
        let ModelCoordinator { counters, lsn_tracker, cache } = &self.coordinators[coordinator];
        if let Some((validator, observed_writes)) =
            cache.get(&scope).filter(|(validator, _)| validator.is_valid(counters, &token))
        {
            self.hits += 1;
            for (write_index, write) in self.writes.iter().enumerate() {
                let is_local = write.stage == WriteStage::Visible && write.coordinator == coordinator;
                let in_token = token_write.is_some_and(|in_token| std::ptr::eq(in_token, write));
                if in_scope(write) && (is_local || in_token) {
                    assert!(
                        observed_writes.contains(&write_index),
                        "write {write_index} is missing (local: {is_local}, in token: {in_token}): {validator:?}"
                    );
                }
            }
            return;
        }
        let visible_lsns = lsn_tracker.snapshot(CatalogVersion(1), [GROUP]);
        let validator = counters
            .snapshot_if_idle(&counter_set(scope), self.now_ms)
            .map(|snapshot| CacheValidator { counters: snapshot, visible_lsns });
        self.searches.push(ModelSearch { coordinator, scope, validator, observed_writes: None });
    }

    fn fan_out(&mut self, choice: usize) {
        let waiting: Vec<usize> =
            (0..self.searches.len()).filter(|i| self.searches[*i].observed_writes.is_none()).collect();
        let Some(index) = choice.checked_rem(waiting.len()) else { return };
        let visible = (0..self.writes.len()).filter(|i| self.writes[*i].stage == WriteStage::Visible);
        self.searches[waiting[index]].observed_writes = Some(visible.collect());
    }

    fn finish(&mut self, choice: usize) {
        let completed: Vec<usize> =
            (0..self.searches.len()).filter(|i| self.searches[*i].observed_writes.is_some()).collect();
        let Some(index) = choice.checked_rem(completed.len()) else { return };
        let ModelSearch { coordinator, scope, validator, observed_writes } =
            self.searches.swap_remove(completed[index]);
        let ModelCoordinator { counters, cache, .. } = &mut self.coordinators[coordinator];
        if let Some(validator) = validator.filter(|validator| counters.is_unchanged(&validator.counters)) {
            cache.insert(scope, (validator, observed_writes.unwrap()));
        }
    }

    /// Runs one step of an agent's poll. The first step reads the LSN, and the second checks for
    /// write transactions in progress. If there are none, every commit up to and including that LSN
    /// is visible, so the exclusive bound is the LSN plus 1.
    fn poll(&mut self, choice: usize) {
        let in_progress = self.writes.iter().any(|write| write.stage == WriteStage::Flushed);
        let started: Vec<usize> =
            (0..self.polls.len()).filter(|i| matches!(self.polls[*i], AgentPoll::LsnRead(_))).collect();
        match choice.checked_rem(started.len() + 1).and_then(|index| started.get(index)) {
            Some(index) => {
                let AgentPoll::LsnRead(lsn) = self.polls[*index] else { return };
                self.polls[*index] = AgentPoll::Complete(if in_progress { Lsn(lsn) } else { Lsn(lsn).next() });
            }
            None => self.polls.push(AgentPoll::LsnRead(self.flushed_lsn)),
        }
    }

    /// Delivers a completed poll to a coordinator, with any delay and possibly more than once.
    fn deliver(&mut self, choice: usize, coordinator: usize) {
        let Some(AgentPoll::Complete(lsn)) = choice.checked_rem(self.polls.len()).map(|index| &self.polls[index])
        else {
            return;
        };
        let position = GroupPosition { generation: Generation(1), lsn: *lsn };
        self.coordinators[coordinator].lsn_tracker.advance(GROUP, position);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_500, ..ProptestConfig::default() })]
    #[test]
    fn cache_hit_is_never_stale(steps in proptest::collection::vec(any_step(), 0..300)) {
        let mut model = Model::new();
        steps.into_iter().for_each(|step| model.step(step));
    }
}

fn hits_after(steps: &[(ModelStep, u8, u8)]) -> usize {
    let mut model = Model::new();
    steps.iter().for_each(|step| model.step(*step));
    model.hits
}

#[test]
fn model_produces_cache_hits() {
    use ModelStep::{Acknowledge, BeginSearch, BeginWrite, Deliver, FanOut, FinishSearch, Flush, MakeVisible, Poll};
    let write = [(BeginWrite, 0, 0), (Flush, 0, 0), (MakeVisible, 0, 0), (Acknowledge, 0, 0)];
    // In `repeat`, 4 selects the same namespace as 0, but no token (see `begin_search`).
    let (search, repeat) = ([(BeginSearch, 0, 0), (FanOut, 0, 0), (FinishSearch, 0, 0)], (BeginSearch, 0, 4));
    assert_eq!(hits_after(&[&search[..], &[repeat, repeat]].concat()), 2);
    assert_eq!(hits_after(&[&search[..], &write, &[repeat]].concat()), 0, "the write invalidated the result");
    assert_eq!(hits_after(&[&write[..], &search, &[repeat]].concat()), 1);

    // With a token, the other coordinator gets a hit only after an agent reported the write as
    // visible.
    let remote_search = [(BeginSearch, 1, 0), (FanOut, 0, 0), (FinishSearch, 0, 0), (BeginSearch, 1, 0)];
    assert_eq!(hits_after(&[&write[..], &remote_search].concat()), 0);
    let polled = [(Poll, 0, 0), (Poll, 0, 0), (Deliver, 0, 1)];
    assert_eq!(hits_after(&[&write[..], &polled, &remote_search].concat()), 1);
}

/// PostgreSQL flushes a commit before making it visible. An LSN read in between already equals the
/// LSN that the write's token will carry.
#[test]
fn flushed_but_invisible_write_is_not_assumed_visible() {
    use ModelStep::{Acknowledge, BeginSearch, BeginWrite, Deliver, FanOut, FinishSearch, Flush, MakeVisible, Poll};
    let write = [(BeginWrite, 0, 0), (Flush, 0, 0)];
    let polled = [(Poll, 0, 0), (Poll, 0, 0), (Deliver, 0, 1)];
    let search = [(BeginSearch, 1, 0), (FanOut, 0, 0), (FinishSearch, 0, 0)];
    let acknowledged = [(MakeVisible, 0, 0), (Acknowledge, 0, 0)];
    assert_eq!(hits_after(&[&write[..], &polled, &search, &acknowledged, &[(BeginSearch, 1, 0)]].concat()), 0);
    // A result computed after the write became visible is valid.
    let all = [&write[..], &acknowledged, &polled, &search, &[(BeginSearch, 1, 0)]].concat();
    assert_eq!(hits_after(&all), 1);
}
