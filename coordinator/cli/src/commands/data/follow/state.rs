//! The follower's saved progress, and the decision of how to continue from it.

use super::row::RowKey;
use serde::{Deserialize, Serialize};

/// The progress that is saved as JSON in the publication's comment.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) setup: Setup,
    /// Whether the slot exists, and all transactions from before its creation are visible.
    pub(super) has_slot: bool,
    pub(super) needs_sweep: bool,
    pub(super) needs_copy: bool,
    /// The key of the last row that the pending copy has written. `None` at the table's start.
    pub(super) copied_to: Option<RowKey>,
    /// Whether the follower has written entries that a late request or another source could overwrite, and has
    /// not compared them again.
    pub(super) has_unchecked_writes: bool,
}

/// The inputs that determine the entries, apart from the rows.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) source_name: String,
    /// The source of each field, such as ``key: column `id` ``.
    pub(super) fields: Vec<String>,
    /// A hash of the table's columns and partitions, and of the server's timeline.
    pub(super) schema_hash: String,
    /// A hash of the command's options.
    pub(super) options_hash: String,
}

/// Background work that makes the collection equal to the table. The later variant includes the
/// earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Repair {
    /// Deletes the entries that have no row.
    Sweep,
    /// Also writes the rows whose entries differ.
    SweepAndCopy,
}

/// The condition of the replication slot.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum SlotHealth {
    Usable,
    Missing,
    /// PostgreSQL has removed WAL that the slot needs.
    Invalidated,
    /// The publication is missing, or does not publish exactly the table's changes.
    WrongPublication,
}

/// The way to continue. A reason is a clause for the log.
#[derive(Debug, PartialEq)]
pub(super) enum Decision {
    Resume,
    /// Keep the slot, and sweep and copy the table.
    Compare {
        reason: &'static str,
    },
    /// Replace the slot and the publication, and sweep and copy the table.
    CreateSlot {
        reason: &'static str,
    },
    /// Continuing could delete or overwrite all entries by accident.
    Stop {
        message: String,
    },
}

impl State {
    /// Returns the state before the slot is created.
    pub(super) fn new(setup: Setup) -> Self {
        Self {
            setup,
            has_slot: false,
            needs_sweep: true,
            needs_copy: true,
            copied_to: None,
            has_unchecked_writes: false,
        }
    }

    /// Schedules `repair` from the table's start.
    pub(super) fn schedule(&mut self, repair: Repair) {
        self.needs_sweep = true;

        if repair == Repair::SweepAndCopy {
            self.needs_copy = true;
            self.copied_to = None;
        }
    }
}

/// Decides how to continue from the `saved` state. `restart` is the flag `--restart`.
pub(super) fn decide(saved: Option<&State>, slot: SlotHealth, setup: &Setup, restart: bool) -> Decision {
    let Some(saved) = saved else {
        return Decision::CreateSlot { reason: "the table is not followed yet" };
    };
    if saved.setup.fields != setup.fields && !restart {
        return Decision::Stop { message: explain_changed_fields(&saved.setup.fields, &setup.fields) };
    }

    match slot {
        _ if !saved.has_slot => Decision::CreateSlot { reason: "the slot's creation was interrupted" },
        SlotHealth::Missing => Decision::CreateSlot { reason: "the slot was dropped, or lost in a failover" },
        SlotHealth::Invalidated => {
            Decision::CreateSlot { reason: "PostgreSQL invalidated the slot (see max_slot_wal_keep_size)" }
        }
        SlotHealth::WrongPublication => Decision::CreateSlot { reason: "the table or its publication was replaced" },
        SlotHealth::Usable if restart => Decision::Compare { reason: "--restart is set" },
        SlotHealth::Usable if saved.setup.schema_hash != setup.schema_hash => {
            Decision::Compare { reason: "the table's columns or partitions changed, or the source failed over" }
        }
        SlotHealth::Usable if saved.setup != *setup => Decision::Compare { reason: "the options changed" },
        SlotHealth::Usable => Decision::Resume,
    }
}

fn explain_changed_fields(before: &[String], now: &[String]) -> String {
    let list = |fields: &[String], others: &[String]| {
        let changed: Vec<&str> = fields.iter().filter(|field| !others.contains(field)).map(String::as_str).collect();
        if changed.is_empty() { "no column".to_owned() } else { changed.join(", ") }
    };

    format!(
        "the column mapping changed from ({}) to ({}); restore the columns and options, or pass --restart to \
         rewrite all entries with the new mapping",
        list(before, now),
        list(now, before)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setup() -> Setup {
        let fields = vec!["key: column `id`".to_owned(), "vector: column `embedding`".to_owned()];
        Setup { source_name: "docs".to_owned(), fields, schema_hash: "1".to_owned(), options_hash: "2".to_owned() }
    }

    fn following() -> State {
        State { has_slot: true, ..State::new(setup()) }
    }

    #[test]
    fn only_a_complete_and_usable_slot_is_kept() {
        let creates_slot = |saved, slot| matches!(decide(saved, slot, &setup(), false), Decision::CreateSlot { .. });
        let interrupted = State::new(setup());
        let following = following();

        assert!(creates_slot(None, SlotHealth::Usable));
        assert!(creates_slot(Some(&interrupted), SlotHealth::Usable));
        for slot in [SlotHealth::Missing, SlotHealth::Invalidated, SlotHealth::WrongPublication] {
            assert!(creates_slot(Some(&following), slot), "{slot:?}");
        }
        assert_eq!(decide(Some(&following), SlotHealth::Usable, &setup(), false), Decision::Resume);
    }

    #[test]
    fn changed_schema_or_options_cause_a_comparison() {
        let other_schema = Setup { schema_hash: "3".to_owned(), ..setup() };
        let other_options = Setup { options_hash: "3".to_owned(), ..setup() };

        for (setup, restart) in [(other_schema, false), (other_options, false), (setup(), true)] {
            let decision = decide(Some(&following()), SlotHealth::Usable, &setup, restart);
            assert!(matches!(decision, Decision::Compare { .. }), "{decision:?}");
        }
    }

    #[test]
    fn lost_field_needs_a_restart_even_if_the_slot_is_lost_too() {
        let mut without_vector = setup();
        without_vector.fields.pop();

        let decision = decide(Some(&following()), SlotHealth::Missing, &without_vector, false);
        assert!(matches!(decision, Decision::Stop { message } if message.contains("`embedding`) to (no column)")));
        let decision = decide(Some(&following()), SlotHealth::Usable, &without_vector, true);
        assert!(matches!(decision, Decision::Compare { .. }));
    }

    #[test]
    fn sweep_keeps_the_position_of_the_copy() {
        let mut state = State { copied_to: Some(vec!["7".to_owned()]), ..following() };

        state.schedule(Repair::Sweep);
        assert!(state.copied_to.is_some());
        state.schedule(Repair::SweepAndCopy);
        assert!(state.copied_to.is_none());
    }
}
