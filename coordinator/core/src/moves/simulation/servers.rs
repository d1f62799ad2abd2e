//! A model of a move's source and target servers, and of the effect of each command on them. It
//! follows `docs/explanation/moves.md`.
//!
//! A *marker* is a numbered write on the source, whose arrival on the target shows that all earlier
//! changes have arrived. A schema's name includes the *generation* (version number) of the shard's
//! placement.

#![allow(clippy::wildcard_enum_match_arm)]

use super::world::MoveBug;
use atoll_proto::internal::moves::{MoveOperation, MoveResponse, TableChecksum};
use std::collections::BTreeMap;

/// Maps each key to the number of the write that last set it.
pub(super) type Rows = BTreeMap<u8, u64>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogicalChange {
    Put(u8, u64),
    Delete(u8),
    Marker(u64),
}

/// The names that a shard's schema can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SchemaName {
    /// The name for the source's generation. The copy has it too, until the cutover.
    Source,
    /// The name for the target's generation.
    Target,
    /// A name that no coordinator routes to.
    Retired,
}

#[derive(Debug, Clone)]
pub(super) struct SourceServer {
    /// `None` once the retired schema has been dropped.
    pub(super) shard: Option<(SchemaName, Rows)>,
    /// A schema that was wrongly created under the retired schema's original name.
    pub(super) recreated: Option<Rows>,
    pub(super) wal: Vec<LogicalChange>,
    pub(super) has_publication: bool,
    /// The write lock, if it is held: the phase version of its command, and the marker written
    /// under it.
    pub(super) fence: Option<(u64, u64)>,
    /// The marker of the fence under which the schema was retired. `None` if it is not retired.
    retired_marker: Option<u64>,
    /// The fencing token: the highest phase version of any command so far.
    newest_version: u64,
    marker: u64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct TargetServer {
    pub(super) memory: TargetState,
    /// The state that survives a crash.
    disk: TargetState,
    newest_version: u64,
    pause_requested: bool,
    /// The last marker applied before the pause, and the checksum at that point.
    paused_at: Option<(u64, TableChecksum)>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct TargetState {
    pub(super) copy: Option<(SchemaName, Rows)>,
    pub(super) subscribed: bool,
    /// The number of the source's WAL records that the copy reflects. `None` before the initial
    /// copy.
    pub(super) applied: Option<usize>,
    indexed: bool,
    marker: u64,
}

type CommandResult = Result<MoveResponse, String>;

fn stale_command() -> CommandResult {
    Err("stale phase version".to_owned())
}

fn checksum(rows: &Rows) -> TableChecksum {
    let mix = |key: u8, value: u64| (u64::from(key) + 1).wrapping_mul(0x9e37_79b9).wrapping_add(value).rotate_left(17);
    let hash_sum = rows.iter().fold(0_u64, |hash_sum, (key, value)| hash_sum.wrapping_add(mix(*key, *value)));
    TableChecksum { table: "t".to_owned(), rows: rows.len() as u64, hash_sum: hash_sum.to_string() }
}

impl SourceServer {
    pub(super) fn new() -> Self {
        Self {
            shard: Some((SchemaName::Source, Rows::new())),
            recreated: None,
            wal: Vec::new(),
            has_publication: false,
            fence: None,
            retired_marker: None,
            newest_version: 0,
            marker: 0,
        }
    }

    /// Crashes the agent or the server. The lock is released, and committed changes survive.
    pub(super) fn crash(&mut self) {
        self.fence = None;
    }

    fn write_marker(&mut self) -> u64 {
        self.marker += 1;
        self.wal.push(LogicalChange::Marker(self.marker));
        self.marker
    }

    pub(super) fn execute(
        &mut self,
        operation: MoveOperation,
        phase_version: u64,
        bug: Option<MoveBug>,
    ) -> CommandResult {
        if phase_version < self.newest_version && bug != Some(MoveBug::StaleCommandsAccepted) {
            return stale_command();
        }
        self.newest_version = self.newest_version.max(phase_version);
        match operation {
            MoveOperation::CreatePublication => self.has_publication = true,
            MoveOperation::WriteMarker => {
                return Ok(MoveResponse { marker: Some(self.write_marker()), ..MoveResponse::done() });
            }
            MoveOperation::Checksum { .. } => {
                let marker = self.write_marker();
                let Some((_, rows)) = &self.shard else { return Err("no shard".to_owned()) };
                return Ok(MoveResponse {
                    marker: Some(marker),
                    checksums: Some(vec![checksum(rows)]),
                    ..MoveResponse::done()
                });
            }
            MoveOperation::Fence { .. } => {
                if self.retired_marker.is_none()
                    && self.fence.is_none_or(|(fence_version, _)| fence_version != phase_version)
                {
                    self.fence = Some((phase_version, self.write_marker()));
                }
                let marker = self.retired_marker.or(self.fence.map(|(_, marker)| marker));
                return Ok(MoveResponse { marker, ..MoveResponse::done() });
            }
            MoveOperation::RetireSchema => {
                if self.retired_marker.is_none() {
                    let Some((_, marker)) =
                        self.fence.take().filter(|(fence_version, _)| *fence_version == phase_version)
                    else {
                        return Err("the lock was released".to_owned());
                    };
                    self.retired_marker = Some(marker);
                    self.rename(SchemaName::Retired);
                }
            }
            MoveOperation::UndoRetire => {
                (self.fence, self.retired_marker) = (None, None);
                self.rename(SchemaName::Source);
            }
            MoveOperation::DropPublication => self.has_publication = false,
            MoveOperation::DropRetiredSchema => {
                if self.shard.as_ref().is_some_and(|(name, _)| *name == SchemaName::Retired) {
                    self.shard = None;
                }
            }
            other => return Err(format!("not a source operation: {other:?}")),
        }
        Ok(MoveResponse::done())
    }

    fn rename(&mut self, to: SchemaName) {
        if let Some((name, _)) = &mut self.shard {
            *name = to;
        }
    }
}

impl TargetServer {
    pub(super) fn crash(&mut self) {
        self.memory = self.disk.clone();
        (self.pause_requested, self.paused_at) = (false, None);
    }

    pub(super) fn flush(&mut self) {
        self.disk = self.memory.clone();
    }

    /// Advances the subscription: performs the initial copy, or applies one change.
    pub(super) fn replicate(&mut self, source: &SourceServer) {
        let TargetState { copy, subscribed, applied, marker, .. } = &mut self.memory;
        let (true, true, Some((name, rows))) = (*subscribed, source.has_publication, copy) else { return };
        let Some(position) = applied else {
            let Some((_, source_rows)) = &source.shard else { return };
            *rows = source_rows.clone();
            *applied = Some(source.wal.len());
            return;
        };
        let Some(change) = source.wal.get(*position) else { return };
        if *name == SchemaName::Target && !matches!(change, LogicalChange::Marker(_)) {
            // Logical replication maps tables by name, so it stalls while the copy has the target's
            // name.
            return;
        }
        match change {
            LogicalChange::Marker(number) => {
                if std::mem::take(&mut self.pause_requested) {
                    self.paused_at = Some((*marker, checksum(rows)));
                }
                *marker = *number;
            }
            LogicalChange::Put(key, value) => {
                rows.insert(*key, *value);
            }
            LogicalChange::Delete(key) => {
                rows.remove(key);
            }
        }
        *applied = Some(*position + 1);
    }

    pub(super) fn execute(
        &mut self,
        operation: MoveOperation,
        phase_version: u64,
        bug: Option<MoveBug>,
    ) -> CommandResult {
        if phase_version < self.newest_version && bug != Some(MoveBug::StaleCommandsAccepted) {
            return stale_command();
        }
        self.newest_version = self.newest_version.max(phase_version);
        match operation {
            MoveOperation::CreateSubscription => {
                if self.memory.copy.is_none() {
                    self.memory.copy = Some((SchemaName::Source, Rows::new()));
                }
                self.memory.subscribed = true;
            }
            MoveOperation::WaitForCopy if self.memory.applied.is_none() => return Ok(MoveResponse::pending(None)),
            MoveOperation::WaitForCopy => return Ok(MoveResponse::done()),
            MoveOperation::BuildIndexes => self.memory.indexed = true,
            MoveOperation::WaitForMarker { marker } => {
                let arrived = self.memory.marker >= marker || bug == Some(MoveBug::LastMarkerNotAwaited);
                return Ok(if arrived { MoveResponse::done() } else { MoveResponse::pending(None) });
            }
            MoveOperation::PauseAtMarker => {
                (self.pause_requested, self.paused_at) = (true, None);
                return Ok(MoveResponse::done());
            }
            MoveOperation::ChecksumAt { marker } => {
                let Some((previous_marker, table_checksum)) = self.paused_at.clone() else {
                    // If the pause was requested again after the marker had passed, the wait for
                    // another marker times out.
                    let is_past = self.memory.marker >= marker;
                    return if is_past {
                        Err("timed out waiting for the marker".to_owned())
                    } else {
                        Ok(MoveResponse::pending(None))
                    };
                };
                if previous_marker + 1 != marker {
                    return Err("paused at the wrong marker".to_owned());
                }
                return Ok(MoveResponse { checksums: Some(vec![table_checksum]), ..MoveResponse::done() });
            }
            MoveOperation::TakeOver { marker, max_pause_ms: _ } => {
                if self.memory.marker < marker && bug != Some(MoveBug::LastMarkerNotAwaited) {
                    return Ok(MoveResponse::pending(None));
                }
                self.rename(SchemaName::Target);
                if bug == Some(MoveBug::TargetNotFlushed) {
                    // Only the rename is flushed, not the changes before it.
                    if let (Some((name, _)), Some((current, _))) = (&mut self.disk.copy, &self.memory.copy) {
                        *name = *current;
                    }
                    return Ok(MoveResponse::done());
                }
            }
            MoveOperation::UndoTakeOver => self.rename(SchemaName::Source),
            MoveOperation::DropSubscription => self.memory.subscribed = false,
            MoveOperation::DropCopy => self.memory.copy = None,
            other => return Err(format!("not a target operation: {other:?}")),
        }
        // Each remaining operation commits synchronously, which also flushes all earlier changes.
        self.flush();
        Ok(MoveResponse::done())
    }

    fn rename(&mut self, to: SchemaName) {
        if let Some((name, _)) = &mut self.memory.copy {
            *name = to;
        }
    }
}
