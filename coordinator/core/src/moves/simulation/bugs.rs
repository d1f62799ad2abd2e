//! The protocol bugs that the mutation test injects.

/// A deliberate protocol bug, which the simulation's checks must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MoveBug {
    /// The catalog accepts transitions that were decided in an earlier phase.
    NoVersionCheck,
    /// Servers ignore the fencing token.
    StaleCommandsAccepted,
    /// The cutover proceeds before the target has received the last marker.
    LastMarkerNotAwaited,
    /// The cutover waits for the last marker of only the first source group.
    OneSourceAwaited,
    /// A source retires its schema under a later lock than the one whose marker the leader awaited.
    RetireIgnoresMarker,
    /// The target becomes the owner before it has flushed the last changes.
    TargetNotFlushed,
    /// The source's rename is undone before the catalog has left `Fencing`.
    UndoBeforeCommit,
    /// Cleanup items are not recorded.
    NoCleanupItems,
    /// A cancelled move leaves the source's schema retired.
    CancelSkipsUndo,
    /// The reconciler recreates the schema that the source has retired.
    RetiredSchemaRecreated,
    /// A source whose shard ID is also a target on its group is not retired.
    KeptSourceNotRetired,
    /// The source accepts writes while it is fenced.
    FenceAdmitsWrites,
    /// Verification passes although the checksums differ.
    MismatchIgnored,
    /// Ownership switches before the target's schema is renamed.
    SwitchBeforeTakeOver,
    /// A routed copy stores changed rows outside its range. This starts after verification, which
    /// would otherwise abort the job.
    CopyIgnoresRange,
    /// A routed copy skips deletes. This also starts after verification.
    CopySkipsDeletes,
    /// A request follows a shard ID to its new schema although the shard's range has changed.
    RequestIgnoresRange,
    /// An agent executes a command before it has stored the catalog change that started its phase.
    CommandBeforeCopy,
    /// A target does not record its takeover, so a recovered catalog can roll back a switch.
    TakeoverNotRecorded,
    /// Coordinators and agents accept a catalog that has gone back in time.
    OutdatedCatalogAccepted,
}

impl MoveBug {
    pub(super) const ALL: [Self; 20] = [
        Self::NoVersionCheck,
        Self::StaleCommandsAccepted,
        Self::LastMarkerNotAwaited,
        Self::OneSourceAwaited,
        Self::RetireIgnoresMarker,
        Self::TargetNotFlushed,
        Self::UndoBeforeCommit,
        Self::NoCleanupItems,
        Self::CancelSkipsUndo,
        Self::RetiredSchemaRecreated,
        Self::KeptSourceNotRetired,
        Self::FenceAdmitsWrites,
        Self::MismatchIgnored,
        Self::SwitchBeforeTakeOver,
        Self::CopyIgnoresRange,
        Self::CopySkipsDeletes,
        Self::RequestIgnoresRange,
        Self::CommandBeforeCopy,
        Self::TakeoverNotRecorded,
        Self::OutdatedCatalogAccepted,
    ];
}
