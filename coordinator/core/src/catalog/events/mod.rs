//! The catalog's record of recent events. See `docs/explanation/adr/0039-events-in-the-catalog.md`.
//!
//! The state machine derives events from its own changes, so an event is committed together with its
//! change, exactly once. No decision depends on them.

mod changes;
mod liveness;

pub(super) use changes::Baseline;
pub use liveness::{Liveness, OutageTracker};

use atoll_proto::WorkerId;
use atoll_proto::api::admin::events::{Event, EventKind};
use atoll_proto::api::finding::Severity;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Each kind has its own limit, so that a long rebalance cannot displace a failover.
const MAX_EVENTS_PER_KIND: usize = 50;

/// The recent events, and the state that is needed to describe further ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventLog {
    /// The events, oldest first.
    recent: Vec<Event>,
    /// The leader's last recorded observation.
    pub liveness: Liveness,
    /// The workers that were the primary when a failover started, and have not recovered since.
    pub lost_primaries: BTreeSet<WorkerId>,
}

impl EventLog {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the events in reverse commit order. Their times may disagree with it after a leader change.
    pub fn newest_first(&self) -> impl Iterator<Item = &Event> {
        self.recent.iter().rev()
    }

    fn push(&mut self, event: Event) {
        let kind = event.kind;
        self.recent.push(event);

        let is_same_kind = |other: &Event| other.kind == kind;
        if self.recent.iter().filter(|other| is_same_kind(other)).count() > MAX_EVENTS_PER_KIND {
            let oldest = self.recent.iter().position(is_same_kind).expect("an event of this kind was just added");
            self.recent.remove(oldest);
        }
    }
}

/// Adds the events of one Raft log entry to a log.
struct Recorder {
    log: EventLog,
    time: Timestamp,
}

impl Recorder {
    fn add(&mut self, kind: EventKind, severity: Severity, detail: String) {
        self.log.push(Event { time: self.time.to_string(), kind, severity, detail });
    }

    fn info(&mut self, kind: EventKind, detail: String) {
        self.add(kind, Severity::Info, detail);
    }

    fn warn(&mut self, kind: EventKind, detail: String) {
        self.add(kind, Severity::Warning, detail);
    }
}

#[cfg(test)]
mod tests;
