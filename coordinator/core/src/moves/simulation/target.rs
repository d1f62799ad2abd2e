//! A model of a server's copies, and of the effect of a target's commands on them.

use super::bugs::MoveBug;
use super::scenario::{INITIAL_SHARDS, ROW_COUNT, row_name};
use super::servers::{CommandResult, Host, Rows, SchemaName, checksum, set_row};
use atoll_proto::internal::moves::{MoveCommand, MoveOperation, MoveResponse, MoveSpec};
use atoll_proto::types::ring::ShardRing;
use atoll_proto::types::shard_map::ShardMap;
use atoll_proto::{Generation, GroupId, ShardId};
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

/// The number of rows that the target reads per `CopyRows`.
const BATCH_ROWS: u8 = 8;
/// The marker that `PrepareSource` writes first.
const FIRST_MARKER: u64 = 1;
/// The row that corrupts a copy. Clients never write it.
const CORRUPT_ROW: u8 = 200;

static RING: LazyLock<Arc<ShardRing>> = LazyLock::new(|| Arc::new(ShardRing::new(INITIAL_SHARDS)));

type Hosts = BTreeMap<GroupId, Host>;

#[derive(Debug, Default)]
pub(super) struct TargetModel {
    memory: CopyState,
    /// The state that survives a crash.
    disk: CopyState,
    /// True once the target has returned its checksum.
    is_checksummed: bool,
}

#[derive(Debug, Clone, Default)]
struct CopyState {
    copies: BTreeMap<ShardId, Rows>,
    /// The generation that the take-over gave to the copies. No route names them without one.
    generation: Option<Generation>,
    /// True while the progress table exists.
    has_progress: bool,
    /// The last marker that arrived from each source group.
    arrived: BTreeMap<GroupId, u64>,
    /// The position of the initial copy.
    next_row: u8,
}

impl TargetModel {
    pub(super) fn crash(&mut self) {
        self.memory = self.disk.clone();
    }

    pub(super) fn flush(&mut self) {
        self.disk = self.memory.clone();
    }

    pub(super) fn table(&self, (shard, generation): SchemaName) -> Option<&Rows> {
        self.memory.copies.get(&shard).filter(|_| self.memory.generation == Some(generation))
    }

    /// Commits a write to a copy synchronously.
    pub(super) fn write(&mut self, shard: ShardId, row: u8, value: Option<u64>) {
        set_row(self.memory.copies.get_mut(&shard).unwrap(), row, value);
        self.flush();
    }

    /// Inserts a stray row into a copy. Returns false if there is no copy.
    pub(super) fn corrupt(&mut self) -> bool {
        let Some(shard) = self.memory.copies.keys().next().copied() else { return false };
        self.write(shard, CORRUPT_ROW, Some(0));
        true
    }

    pub(super) fn undo_take_over(&mut self) {
        self.memory.generation = None;
        self.flush();
    }

    /// Returns the copies of an ended job, which have become shards. Fails if anything else remains.
    pub(super) fn into_shards(self) -> Result<Vec<(SchemaName, Rows)>, String> {
        let CopyState { copies, generation, has_progress, .. } = self.memory;
        if has_progress || (generation.is_none() && !copies.is_empty()) {
            return Err("an orphaned progress table or copy remains".to_owned());
        }

        Ok(copies.into_iter().map(|(shard, rows)| ((shard, generation.unwrap()), rows)).collect())
    }

    pub(super) fn execute(&mut self, command: &MoveCommand, hosts: &Hosts, bug: Option<MoveBug>) -> CommandResult {
        let spec = &command.spec;
        let mut done = true;

        match command.operation {
            MoveOperation::CreateCopy => {
                for target in spec.local_targets() {
                    self.memory.copies.entry(target.shard).or_default();
                }
                self.memory.has_progress = true;
            }
            MoveOperation::CopyRows => done = self.copy_batch(spec, hosts)?,
            MoveOperation::BuildIndexes => {}
            MoveOperation::CatchUp => {
                for (group, marker) in &command.markers {
                    if self.arrived(*group) < *marker {
                        let host = &hosts[group];
                        self.catch_up(spec, (*group, *marker), host, &host.source_rows()?, bug);
                    }
                }
                return Ok(MoveResponse { done: self.has_arrived(command), ..MoveResponse::default() });
            }
            MoveOperation::FreezeCopy => return Ok(MoveResponse::done()),
            MoveOperation::ChecksumCopy => return self.checksum_in_snapshots(command, hosts, bug),
            MoveOperation::TakeOver { .. } if !self.has_arrived(command) => return Ok(MoveResponse::pending(None)),
            MoveOperation::TakeOver { .. } => {
                self.memory.generation = Some(spec.target_generation);
                if bug == Some(MoveBug::TargetNotFlushed) {
                    // Only the rename is flushed, not the changes before it.
                    self.disk.generation = self.memory.generation;
                    return Ok(MoveResponse::done());
                }
            }
            MoveOperation::DropProgress => self.memory.has_progress = false,
            MoveOperation::DropCopy => self.memory.copies.clear(),
            other => panic!("not a target operation: {other:?}"),
        }

        // Each remaining operation commits synchronously, which also flushes all earlier changes.
        self.flush();
        Ok(MoveResponse { done, ..MoveResponse::default() })
    }

    fn arrived(&self, group: GroupId) -> u64 {
        self.memory.arrived.get(&group).copied().unwrap_or(FIRST_MARKER)
    }

    fn has_arrived(&self, command: &MoveCommand) -> bool {
        command.markers.iter().all(|(group, marker)| self.arrived(*group) >= *marker)
    }

    /// Copies the next batch of rows from every source. Returns true once all rows are copied.
    fn copy_batch(&mut self, spec: &MoveSpec, hosts: &Hosts) -> Result<bool, String> {
        let start = self.memory.next_row;
        if start < ROW_COUNT {
            let mut rows = Rows::new();
            for group in spec.source_addresses.keys() {
                rows.extend(hosts[group].source_rows()?);
            }
            self.copy_rows(spec, start..start + BATCH_ROWS, &rows, None);
            self.memory.next_row += BATCH_ROWS;
        }
        Ok(self.memory.next_row >= ROW_COUNT)
    }

    /// Copies the rows that changed up to a source group's marker, with their values in `rows`.
    fn catch_up(
        &mut self,
        spec: &MoveSpec,
        (group, marker): (GroupId, u64),
        host: &Host,
        rows: &Rows,
        bug: Option<MoveBug>,
    ) {
        let changed = host.changed_rows(self.arrived(group), marker);
        let bug = bug.filter(|_| self.is_checksummed);
        self.copy_rows(spec, changed, rows, bug);
        self.memory.arrived.insert(group, marker);
    }

    /// Gives the selected rows their values in `rows`, each in the copy whose range has the row.
    fn copy_rows(
        &mut self,
        spec: &MoveSpec,
        selected: impl IntoIterator<Item = u8>,
        rows: &Rows,
        bug: Option<MoveBug>,
    ) {
        let ranges = spec.targets.iter().map(|target| (target.shard, target.range.clone()));
        let shard_map = ShardMap::new(Arc::clone(&RING), ranges);

        for row in selected {
            let (namespace, key) = row_name(row);
            let owner = shard_map.shard_of(namespace.as_str(), key);
            let value = rows.get(&row).copied();

            for (shard, copy) in &mut self.memory.copies {
                let is_in_range = owner == Some(*shard) || bug == Some(MoveBug::CopyIgnoresRange);
                if is_in_range && (value.is_some() || bug != Some(MoveBug::CopySkipsDeletes)) {
                    set_row(copy, row, value);
                }
            }
        }
    }

    fn checksum_in_snapshots(&mut self, command: &MoveCommand, hosts: &Hosts, bug: Option<MoveBug>) -> CommandResult {
        for (group, marker) in &command.markers {
            let host = &hosts[group];
            let snapshot = host.snapshot.as_ref().filter(|(exported_at, _)| exported_at == marker);
            let (_, rows) = snapshot.ok_or("the snapshot no longer exists")?;
            self.catch_up(&command.spec, (*group, *marker), host, rows, bug);
        }

        self.is_checksummed = true;
        let checksums = Some(vec![checksum(self.memory.copies.values().flatten())]);
        Ok(MoveResponse { checksums, ..MoveResponse::done() })
    }
}
