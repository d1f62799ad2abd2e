//! The matrix of move cases: a kind of job, a moment of the job, and the action taken at that moment.
//!
//! A *marker* is a numbered row that the source writes. Its arrival on the target proves that all
//! earlier changes have arrived.
//!
//! In the cutover, the source blocks writes and *retires* the shard's schema: it renames the
//! schema, so that later writes fail there. The target then gives its copy the final name.

use crate::faults::injectors::processes::ProcessFault;
use clap::ValueEnum;
use std::fmt;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MoveCase {
    pub(super) kind: JobKind,
    pub(super) moment: Moment,
    pub(super) action: Action,
}

/// The job that a case disturbs. All kinds use the move protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum JobKind {
    /// Moves the workload's shard to the next group
    Move,
    /// Splits the workload's shard, with the new shard on the next group
    Split,
    /// Spreads the workload's namespace over 2 and 3 shards in turn
    Spread,
    /// Returns the workload's namespace from 2 dedicated shards to its shared shard
    Merge,
}

/// A point in the move protocol (`docs/explanation/moves.md`) at which the harness pauses the move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Moment {
    /// The move is in the catalog, and the leader is about to start it
    Planned,
    /// The source has written its first marker, and the target has nothing yet
    Preparing,
    /// Some rows are copied
    Copying,
    /// The target has built its first index, but not the others
    Indexing,
    /// The target is about to catch up to a marker
    CatchingUp,
    /// The source is about to write the marker at which both sides compute checksums
    Verifying,
    /// The source holds its write lock, and has not reported that
    Locked,
    /// The source has received the command to rename its schema, and has not executed it
    Retiring,
    /// The source has renamed its schema, and has not reported that
    Retired,
    /// The target has given its schema the final name, and has not reported that
    TakenOver,
    /// The leader is about to make the target the shard's owner
    BeforeSwitch,
    /// The target owns the shard, and the cleanup has not started
    Switched,
    /// The marker table is about to be dropped
    Cleaning,
    /// The harness has cancelled the move during catch-up, and the marker table is about to be
    /// dropped
    Cancelling,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Inject(Victim, ProcessFault),
    /// Cancels the move through the API.
    Cancel,
    /// Changes a row of the target's copy with SQL.
    CorruptCopy,
}

/// A process that a move depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Victim {
    /// The leading coordinator
    Leader,
    /// PostgreSQL on a worker that has a source
    SourcePostgres,
    /// The agent on a worker that has a source
    SourceAgent,
    /// PostgreSQL on a worker that has a target, if possible without a source
    TargetPostgres,
    /// The agent on a worker that has a target, if possible without a source
    TargetAgent,
}

impl MoveCase {
    pub(super) fn all(kind: JobKind) -> Vec<Self> {
        let mut all = Vec::new();
        for &moment in Moment::value_variants() {
            for &victim in Victim::value_variants() {
                for &fault in ProcessFault::value_variants() {
                    all.push(Self { kind, moment, action: Action::Inject(victim, fault) });
                }
            }
            if moment != Moment::Cancelling {
                all.push(Self { kind, moment, action: Action::Cancel });
            }
        }
        all.push(Self { kind, moment: Moment::CatchingUp, action: Action::CorruptCopy });
        all
    }
}

impl Moment {
    /// Returns the failpoint that pauses a job at this moment. For a move, the failpoint of
    /// `Copying` precedes the copy, which the harness then throttles.
    pub(super) fn failpoint(self, kind: JobKind) -> &'static str {
        match self {
            Self::Planned => "record-preparing",
            Self::Preparing => "before-create_copy",
            Self::Copying if kind == JobKind::Move => "after-create_copy",
            Self::Copying => "after-copy_rows",
            Self::Indexing => "index",
            Self::CatchingUp => "before-catch_up",
            Self::Verifying => "before-checksum_source",
            Self::Locked => "after-fence",
            Self::Retiring => "before-retire_schema",
            Self::Retired => "after-retire_schema",
            Self::TakenOver => "after-take_over",
            Self::BeforeSwitch => "record-switching",
            Self::Switched => "record-cleaning",
            Self::Cleaning | Self::Cancelling => "before-drop_markers",
        }
    }

    /// Returns true if the target owns the shard.
    pub(super) fn is_past_switch(self) -> bool {
        matches!(self, Self::Switched | Self::Cleaning)
    }

    /// Returns true if writes are blocked: from the lock until the target owns the shard.
    pub(super) fn is_in_cutover(self) -> bool {
        matches!(self, Self::Locked | Self::Retiring | Self::Retired | Self::TakenOver | Self::BeforeSwitch)
    }
}

impl fmt::Display for MoveCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<7}", name(self.kind))?;
        let moment = name(self.moment);
        match self.action {
            Action::Inject(victim, fault) => write!(f, "{moment:<14}{:<6}{:<16}", name(fault), name(victim)),
            Action::Cancel => write!(f, "{moment:<14}{:<22}", "cancel"),
            Action::CorruptCopy => write!(f, "{moment:<14}{:<22}", "corrupt-copy"),
        }
    }
}

fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().expect("no variant is skipped").get_name().to_owned()
}
