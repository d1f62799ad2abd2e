//! A model of each group's server, and of the effect of a source's commands on it. It follows
//! `docs/explanation/moves.md` and `docs/explanation/resharding.md`.
//!
//! A *marker* is a numbered write on a source, whose arrival on a target shows that all earlier
//! changes have arrived.

use super::bugs::MoveBug;
use super::target::TargetModel;
use crate::catalog::Catalog;
use crate::moves::MoveSide;
use crate::routing::ShardRoute;
use atoll_proto::internal::moves::{MoveCommand, MoveOperation, MoveResponse, TableChecksum};
use atoll_proto::{Generation, GroupId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_64;

/// Maps each row number to the number of the write that last set the row.
pub(super) type Rows = BTreeMap<u8, u64>;
pub(super) type SchemaName = (ShardId, Generation);
pub(super) type CommandResult = Result<MoveResponse, String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    /// A row's new value, or `None` for a delete.
    Write(u8, Option<u64>),
    Marker(u64),
}

/// All groups' servers. Each has an entry in both maps, because it can be on both sides of a job.
pub(super) struct Servers {
    pub(super) hosts: BTreeMap<GroupId, Host>,
    pub(super) targets: BTreeMap<GroupId, TargetModel>,
}

/// A server's shards and its state as a source. A crash loses only `fence` and `snapshot`.
#[derive(Debug, Default)]
pub(super) struct Host {
    pub(super) is_down: bool,
    shards: BTreeMap<SchemaName, Rows>,
    retired: BTreeMap<SchemaName, Rows>,
    /// The fencing token: the highest phase version of any command so far.
    newest_version: u64,
    /// The job's sources on this server. Empty without a marker table.
    tracked: Vec<SchemaName>,
    /// The changes of the tracked schemas.
    changes: Vec<Change>,
    last_marker: u64,
    /// The write lock, if it is held: the phase version of its command, and the marker written
    /// under it.
    pub(super) fence: Option<(u64, u64)>,
    /// The marker of the fence under which the schemas were retired. `None` if they are not retired.
    retired_marker: Option<u64>,
    /// The marker and the rows of the snapshot that the last `ChecksumSource` exported.
    pub(super) snapshot: Option<(u64, Rows)>,
}

pub(super) fn checksum<'a>(rows: impl IntoIterator<Item = (&'a u8, &'a u64)>) -> TableChecksum {
    let hash = |(row, value): (&u8, &u64)| i128::from(xxh3_64(&((*value << 8) | u64::from(*row)).to_le_bytes()));
    let hashes: Vec<i128> = rows.into_iter().map(hash).collect();
    let hash_sum = hashes.iter().sum::<i128>().to_string();

    TableChecksum { table: "t".to_owned(), rows: hashes.len() as u64, hash_sum }
}

/// Sets a row, or deletes it if `value` is `None`.
pub(super) fn set_row(rows: &mut Rows, row: u8, value: Option<u64>) {
    match value {
        Some(value) => rows.insert(row, value),
        None => rows.remove(&row),
    };
}

impl Servers {
    /// Returns servers with the catalog's shards, all empty.
    pub(super) fn new(catalog: &Catalog) -> Self {
        let mut hosts: BTreeMap<GroupId, Host> = catalog.groups.keys().map(|id| (*id, Host::default())).collect();
        for (shard, placement) in &catalog.placements {
            hosts.get_mut(&placement.group).unwrap().shards.insert((*shard, placement.generation), Rows::new());
        }

        let targets = catalog.groups.keys().map(|id| (*id, TargetModel::default())).collect();
        Self { hosts, targets }
    }

    pub(super) fn host(&mut self, group: GroupId) -> &mut Host {
        self.hosts.get_mut(&group).unwrap()
    }

    pub(super) fn target(&mut self, group: GroupId) -> &mut TargetModel {
        self.targets.get_mut(&group).unwrap()
    }

    pub(super) fn crash(&mut self, group: GroupId) {
        let host = self.host(group);
        host.fence = None;
        host.snapshot = None;
        self.target(group).crash();
    }

    /// Returns the table that a route names, or `None` if it is missing or its server is down.
    pub(super) fn table(&self, route: &ShardRoute) -> Option<&Rows> {
        let host = &self.hosts[&route.group];
        let name = (route.shard, route.generation);
        host.shards.get(&name).or_else(|| self.targets[&route.group].table(name)).filter(|_| !host.is_down)
    }

    pub(super) fn is_writable(&self, route: &ShardRoute, bug: Option<MoveBug>) -> bool {
        let host = &self.hosts[&route.group];
        let is_locked = host.fence.is_some() && host.tracked.contains(&(route.shard, route.generation));
        self.table(route).is_some() && (!is_locked || bug == Some(MoveBug::FenceAdmitsWrites))
    }

    /// Commits a client's write synchronously. The route's table must be writable.
    pub(super) fn write(&mut self, route: &ShardRoute, row: u8, value: Option<u64>) {
        let host = self.host(route.group);
        let name = (route.shard, route.generation);

        if let Some(rows) = host.shards.get_mut(&name) {
            set_row(rows, row, value);
            if host.tracked.contains(&name) {
                host.changes.push(Change::Write(row, value));
            }
        } else {
            self.target(route.group).write(route.shard, row, value);
        }
    }

    pub(super) fn execute(&mut self, side: MoveSide, command: &MoveCommand, bug: Option<MoveBug>) -> CommandResult {
        let host = self.hosts.get_mut(&command.spec.group).unwrap();
        let target = self.targets.get_mut(&command.spec.group).unwrap();

        if host.is_down {
            return Err("unreachable".to_owned());
        }
        if command.phase_version.0 < host.newest_version && bug != Some(MoveBug::StaleCommandsAccepted) {
            return Err("stale phase version".to_owned());
        }
        host.newest_version = host.newest_version.max(command.phase_version.0);

        match (command.operation, side) {
            // An agent undoes both kinds of rename for either command.
            (MoveOperation::UndoRetire | MoveOperation::UndoTakeOver, _) => {
                host.fence = None;
                host.retired_marker = None;
                host.shards.append(&mut host.retired);
                target.undo_take_over();
                Ok(MoveResponse::done())
            }
            (_, MoveSide::Source) => host.execute(command, bug),
            (_, MoveSide::Target) => target.execute(command, &self.hosts, bug),
        }
    }

    /// Checks that an ended job has left exactly the catalog's shards, and resets the job's state.
    pub(super) fn finish_job(&mut self, catalog: &Catalog) -> Result<(), String> {
        for (group, host) in &mut self.hosts {
            if !host.tracked.is_empty() || !host.retired.is_empty() || host.fence.is_some() {
                return Err(format!("group {group} still has a marker table, a retired schema or a lock"));
            }

            let mut shards = std::mem::take(&mut host.shards);
            let target = std::mem::take(self.targets.get_mut(group).unwrap());
            shards.extend(target.into_shards()?);

            let placed = catalog.placements.iter().filter(|(_, placement)| placement.group == *group);
            let placed: BTreeSet<SchemaName> = placed.map(|(id, placement)| (*id, placement.generation)).collect();
            if !shards.keys().eq(&placed) {
                return Err(format!("group {group} has the schemas {:?} instead of {placed:?}", shards.keys()));
            }

            *host = Host { shards, ..Host::default() };
        }
        Ok(())
    }
}

impl Host {
    /// Returns the current rows of all tracked schemas.
    pub(super) fn source_rows(&self) -> Result<Rows, String> {
        if self.is_down || self.tracked.is_empty() {
            return Err("the source is unavailable".to_owned());
        }

        let mut rows = Rows::new();
        for name in &self.tracked {
            rows.extend(self.shards.get(name).ok_or("the source's schema is missing")?);
        }
        Ok(rows)
    }

    /// Returns the rows that were written or deleted between 2 markers.
    pub(super) fn changed_rows(&self, after: u64, until: u64) -> Vec<u8> {
        let changes = self.changes.iter().skip_while(|change| **change != Change::Marker(after));
        let changes = changes.take_while(|change| **change != Change::Marker(until));
        changes.filter_map(|change| if let Change::Write(row, _) = change { Some(*row) } else { None }).collect()
    }

    fn write_marker(&mut self) -> u64 {
        self.last_marker += 1;
        self.changes.push(Change::Marker(self.last_marker));
        self.last_marker
    }

    fn execute(&mut self, command: &MoveCommand, bug: Option<MoveBug>) -> CommandResult {
        let mut response = MoveResponse::done();
        let version = command.phase_version.0;

        match command.operation {
            MoveOperation::PrepareSource => {
                self.tracked = command.spec.local_sources().map(|source| (source.shard, source.generation)).collect();
                self.write_marker();
            }
            MoveOperation::WriteMarker => response.marker = Some(self.write_marker()),
            MoveOperation::ChecksumSource => {
                let rows = self.source_rows()?;
                let marker = self.write_marker();
                response.marker = Some(marker);
                response.checksums = Some(vec![checksum(&rows)]);
                self.snapshot = Some((marker, rows));
            }
            MoveOperation::Fence { .. } => {
                if self.retired_marker.is_none() && self.fence.is_none_or(|(locked_in, _)| locked_in != version) {
                    self.fence = Some((version, self.write_marker()));
                }
                response.marker = self.retired_marker.or(self.fence.map(|(_, marker)| marker));
            }
            MoveOperation::RetireSchema => self.retire(command, bug)?,
            MoveOperation::DropMarkers => {
                self.tracked.clear();
                self.fence = None;
            }
            MoveOperation::DropRetiredSchema => self.retired.clear(),
            other => panic!("not a source operation: {other:?}"),
        }

        Ok(response)
    }

    fn retire(&mut self, command: &MoveCommand, bug: Option<MoveBug>) -> Result<(), String> {
        let fence = self.fence.filter(|(locked_in, _)| *locked_in == command.phase_version.0);
        let marker = self.retired_marker.or(fence.map(|(_, marker)| marker)).ok_or("the lock was released")?;

        // A lock can be lost and taken again within a phase. The targets have received only the
        // changes up to the marker that the leader knows.
        if command.markers.get(&command.spec.group) != Some(&marker) && bug != Some(MoveBug::RetireIgnoresMarker) {
            return Err("the lock was released and taken again".to_owned());
        }

        if self.retired_marker.replace(marker).is_some() {
            return Ok(());
        }

        self.fence = None;
        for name in &self.tracked {
            let is_kept = command.spec.local_targets().any(|target| target.shard == name.0);
            if is_kept && bug == Some(MoveBug::KeptSourceNotRetired) {
                continue;
            }

            self.retired.extend(self.shards.remove_entry(name));
            if bug == Some(MoveBug::RetiredSchemaRecreated) {
                self.shards.insert(*name, Rows::new());
            }
        }
        Ok(())
    }
}
