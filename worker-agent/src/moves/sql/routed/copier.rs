//! Fills the copies of a routed copy's target, and advances them from marker to marker.

use super::batch::{BatchCopier, RowKey, SourceTable};
use super::readers::SourceReaders;
use super::{blocked, failed, markers, progress};
use crate::moves::sql::copies;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::state::worker::WorkerContext;
use atoll_common::failpoint;
use atoll_proto::GroupId;
use atoll_proto::internal::moves::{MoveCommand, MoveSpec};
use atoll_proto::types::ring::ShardRing;
use atoll_proto::types::shard_map::ShardMap;
use futures::try_join;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The in-memory state of one job's routed copy. Losing it is safe.
///
/// # Cancel safety
///
/// If a method fails or is cancelled, the caller must discard `writer`, its session on this server.
/// That rolls back the unfinished work.
#[derive(Debug, Default)]
pub struct RoutedCopier {
    readers: SourceReaders,
    /// The targets' ranges. Cached, because building a large ring would prolong the write pause.
    targets: Option<Arc<ShardMap>>,
    /// The time at which the rate limit allows the next batch of the initial copy.
    throttled_until: Option<Instant>,
}

impl RoutedCopier {
    /// Creates the empty copies, and records each source group's first marker as the point from
    /// which changes are followed. Does nothing that was already done.
    pub async fn prepare(
        &mut self,
        worker: &WorkerContext,
        writer: &PgSession,
        spec: &MoveSpec,
    ) -> Result<(), PgError> {
        copies::create(writer, spec).await?;

        for group in source_groups(spec) {
            let reader = self.readers.take(worker, spec, group).await?;
            let first = markers::read(&reader, spec, markers::FIRST_MARKER).await?.ok_or_else(|| lost_marker(group))?;
            self.readers.store(spec, group, reader);

            let tables: Vec<String> = SourceTable::list(spec, group).into_iter().map(|table| table.name).collect();
            progress::create(writer, spec, group, &first.marker, &tables).await?;
        }
        Ok(())
    }

    /// Continues the initial copy for about `duration`, within `moves.copy_mb_per_second`. Returns
    /// true if it is complete.
    pub async fn copy_for(
        &mut self,
        worker: &WorkerContext,
        writer: &PgSession,
        spec: &MoveSpec,
        duration: Duration,
    ) -> Result<bool, PgError> {
        let deadline = Instant::now() + duration;
        let bytes_per_second = worker.config.moves.copy_bytes_per_second();

        for group in source_groups(spec) {
            loop {
                if let Some(throttled_until) = self.throttled_until {
                    sleep_until(throttled_until.min(deadline)).await;
                    if throttled_until > deadline {
                        return Ok(false);
                    }
                }

                let started_at = Instant::now();
                let Some(bytes) = self.copy_batch(worker, writer, spec, group).await? else { break };
                self.throttled_until = (bytes_per_second > 0).then(|| {
                    let batch_duration = Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
                    started_at + batch_duration
                });
                failpoint::pause_at(|| "copied-batch".to_owned()).await;

                // The deadline applies only after a batch, so that each command makes progress.
                if Instant::now() >= deadline {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Commits the next batch of a source group's initial copy. Returns its size in bytes, or `None`
    /// if that copy was already complete.
    async fn copy_batch(
        &mut self,
        worker: &WorkerContext,
        writer: &PgSession,
        spec: &MoveSpec,
        group: GroupId,
    ) -> Result<Option<u64>, PgError> {
        let mut position = progress::begin(writer, spec, group).await?;
        let Some(name) = position.pending_tables.first() else {
            return progress::unlock(writer).await.map(|()| None);
        };
        let Some(table) = SourceTable::list(spec, group).into_iter().find(|table| table.name == *name) else {
            return Err(failed(format!("table {name} is no longer part of the job: start the job again")));
        };

        let targets = self.targets(spec);
        let reader = self.readers.take(worker, spec, group).await?;
        let copier = BatchCopier { spec, targets: &targets, reader: &reader, writer };
        let batch = copier.copy_after(&table, &position.last_key).await?;
        self.readers.store(spec, group, reader);

        if let Some(key) = batch.resume_after {
            position.last_key = key;
        } else {
            position.pending_tables.remove(0);
            position.last_key = RowKey::default();
        }

        if position.pending_tables.is_empty() {
            // The leader leaves the phase `copying` now, so a crash must not undo a batch any more.
            progress::make_durable(writer).await?;
        }
        progress::commit(writer, spec, group, &position).await?;
        Ok(Some(batch.bytes))
    }

    /// Makes the command's marker of every source group arrive. Returns true if all of these markers
    /// have exported snapshots, and the copies are at exactly those snapshots.
    ///
    /// # Errors
    ///
    /// Fails if the initial copy is incomplete, or if a source has lost a marker.
    pub async fn catch_up(
        &mut self,
        worker: &WorkerContext,
        writer: &PgSession,
        command: &MoveCommand,
    ) -> Result<bool, PgError> {
        let mut is_exact = true;
        for group in source_groups(&command.spec) {
            let Some(&number) = command.markers.get(&group) else {
                return Err(blocked(format!("the command names no marker of source group {group}")));
            };
            is_exact &= Box::pin(self.catch_up_with(worker, writer, &command.spec, group, number)).await?;
        }
        Ok(is_exact)
    }

    /// Makes one source group's marker `number` arrive, in one transaction on each server. Returns
    /// true if the copies are at exactly that marker's exported snapshot.
    async fn catch_up_with(
        &mut self,
        worker: &WorkerContext,
        writer: &PgSession,
        spec: &MoveSpec,
        group: GroupId,
        number: u64,
    ) -> Result<bool, PgError> {
        let targets = self.targets(spec);
        let (reader, mut position) =
            try_join!(self.readers.take(worker, spec, group), progress::begin(writer, spec, group))?;
        if !position.pending_tables.is_empty() {
            return Err(failed("the target has lost a part of its initial copy: start the job again".to_owned()));
        }

        let (previous, next) =
            try_join!(markers::read(&reader, spec, position.arrived.number), markers::read(&reader, spec, number))?;

        // This check also precedes the shortcut below, because a source that has lost markers reuses
        // their numbers.
        let previous = previous.filter(|row| row.marker == position.arrived).ok_or_else(|| lost_marker(group))?;

        if position.arrived.number >= number {
            // A repeated or delayed command changes nothing. It does not read the source's tables
            // either, which may be retired by now.
            self.readers.store(spec, group, reader);
            progress::unlock(writer).await?;
            return Ok(position.arrived.number == number && previous.exported_as.is_some());
        }

        let next = next.ok_or_else(|| lost_marker(group))?;
        markers::begin_snapshot(&reader, &next).await?;

        let tables = SourceTable::list(spec, group);
        let copier = BatchCopier { spec, targets: &targets, reader: &reader, writer };
        copier.copy_changes(&tables, &position.arrived).await?;

        debug_assert!(next.marker.number > position.arrived.number, "markers arrive in ascending order");
        position.arrived = next.marker;
        try_join!(reader.run("release a snapshot", "rollback"), progress::commit(writer, spec, group, &position))?;

        self.readers.store(spec, group, reader);
        Ok(next.exported_as.is_some())
    }

    /// Returns the map of all targets. Those on other groups matter too: a dedicated shard there
    /// takes its namespace out of a shared shard here.
    fn targets(&mut self, spec: &MoveSpec) -> Arc<ShardMap> {
        let targets = self.targets.get_or_insert_with(|| {
            let ranges = spec.targets.iter().map(|target| (target.shard, target.range.clone()));
            Arc::new(ShardMap::new(Arc::new(ShardRing::new(spec.ring_shards)), ranges))
        });
        Arc::clone(targets)
    }
}

fn source_groups(spec: &MoveSpec) -> BTreeSet<GroupId> {
    spec.sources.iter().map(|source| source.group).collect()
}

fn lost_marker(group: GroupId) -> PgError {
    failed(format!("source group {group} has lost a marker in a failover or a restore: start the job again"))
}
