//! The follower's loop on one pair of connections. Any error ends the session, and the next one
//! starts from the slot and the saved state.

use super::Follower;
use crate::commands::data::follow::Job;
use crate::commands::data::follow::changes::ChangeBatch;
use crate::commands::data::follow::error::FollowError;
use crate::commands::data::follow::pgoutput;
use crate::commands::data::follow::progress::{Stage, Status};
use crate::commands::data::follow::row::{RowName, SourceRow};
use crate::commands::data::follow::source::{Connection, Pager, Slot, SourceTable, WalPosition};
use crate::commands::data::follow::state::{Decision, Repair, Setup, State, decide};
use crate::commands::data::follow::sweep::Sweep;
use crate::commands::data::follow::target::Target;
use crate::output::print_stderr;
use atoll_common::failpoint;
use atoll_proto::Lsn;
use atoll_proto::api::entry::EntryId;
use std::convert::Infallible;
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

/// A peek ends with the transaction in which it reaches this many messages.
const BATCH_MESSAGES: usize = 10_000;
/// The number of changed rows that are read and written at once.
const CHUNK_ROWS: usize = 1_000;
/// The shortest time from one peek to the next, which lets changes accumulate into batches.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time from a peek that found nothing to the next.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The background work between 2 batches of changes.
const BACKGROUND_TURN: Duration = Duration::from_millis(500);
const SCHEMA_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The interval at which the copy saves its position.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The connections of a follower that holds the slot's lock, and its work in progress.
pub(super) struct Session {
    /// Holds the lock, and performs every change of the slot and the state.
    decoder: Connection,
    /// Reads rows while `decoder` is streaming changes.
    reader: Connection,
    slot: Slot,
    table: SourceTable,
    target: Target,
    state: State,
    confirmed: Lsn,
    sweep: Option<Sweep>,
    copy: Option<Pager>,
    schema_checked_at: Instant,
    saved_at: Instant,
}

impl Session {
    /// Connects, checks the table, and creates the slot if necessary.
    pub(super) async fn open(follower: &mut Follower<'_>) -> Result<Self, FollowError> {
        let job = follower.job;
        let decoder = Connection::open(job.import.address).await?;
        let slot = Slot::locate(&decoder, job).await?;
        slot.lock(&decoder).await?;

        let status = slot.status(&decoder).await?;
        follower.retained_bytes = status.retained_bytes;
        follower.slot_name = status.state.is_some().then(|| slot.name.clone());

        decoder.prepare_for_decoding().await?;
        let reader = Connection::open(job.import.address).await?;
        let target = Target::open(job, &slot.source_name).await?;
        let table = SourceTable::load(&reader, &job.import, &target).await?;
        table.check_followable()?;

        if !follower.has_connected {
            follower.has_connected = true;
            table.print_mapping(job.output);
            slot.warn_about_unused_slots(&reader).await?;
        }

        let state = State::new(describe_setup(job, &slot, &table));
        let now = Instant::now();
        let mut session = Self {
            decoder,
            reader,
            slot,
            table,
            target,
            state,
            confirmed: status.confirmed,
            sweep: None,
            copy: None,
            schema_checked_at: now,
            saved_at: now,
        };

        if let Some(saved) = status.state {
            session.state = saved;
        }
        if session.state.has_unchecked_writes && follower.late_writes.is_empty() {
            follower.late_writes.record_unknown_rows();
        }

        session.reconcile(follower).await?;
        session.check_first_rows().await?;

        follower.late_writes.reopen(Instant::now());
        Ok(session)
    }

    /// Applies changes until an error occurs.
    pub(super) async fn run(mut self, follower: &mut Follower<'_>) -> Result<Infallible, FollowError> {
        loop {
            let started = Instant::now();
            if self.schema_checked_at.elapsed() >= SCHEMA_CHECK_INTERVAL {
                self.table = SourceTable::load(&self.reader, &follower.job.import, &self.target).await?;
                self.table.check_followable()?;
                self.reconcile(follower).await?;
            }

            let had_changes = self.apply_changes(follower).await?;

            let turn_started = Instant::now();
            let mut has_more_work = true;
            while has_more_work && turn_started.elapsed() < BACKGROUND_TURN {
                has_more_work = self.step_background(follower).await?;
            }

            self.target.check_claims().await?;
            self.save_unchecked_writes(follower).await?;
            follower.backoff.reset();
            self.report(follower).await?;

            if !has_more_work {
                let interval = if had_changes { BUSY_POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
                tokio::time::sleep(interval.saturating_sub(started.elapsed())).await;
            }
        }
    }

    /// Adapts the slot and the state to the table as it was last loaded.
    async fn reconcile(&mut self, follower: &mut Follower<'_>) -> Result<(), FollowError> {
        let setup = describe_setup(follower.job, &self.slot, &self.table);
        let status = self.slot.status(&self.decoder).await?;
        let health = status.health(self.table.oid());

        match decide(status.state.as_ref(), health, &setup, follower.must_restart) {
            Decision::Resume => {}
            Decision::Stop { message } => return Err(FollowError::fatal(message)),
            Decision::Compare { reason } => {
                print_stderr(format_args!("comparing all rows, because {reason}"));
                self.state.setup = setup;
                self.schedule(Repair::SweepAndCopy).await?;
            }
            Decision::CreateSlot { reason } => {
                print_stderr(format_args!("creating the replication slot {}, because {reason}", self.slot.name));
                self.state = State::new(setup);
                let created = self.slot.create(&self.decoder, self.table.name(), &self.state).await;

                // A first start that fails leaves no publication. The creation's error is the one to report.
                if created.is_err() && status.state.is_none() {
                    let _ = self.slot.remove(&self.decoder).await;
                }
                self.confirmed = created?;
                follower.slot_name = Some(self.slot.name.clone());

                // The slot omits a commit from before its creation, even if that is not visible yet.
                self.reader.wait_for_running_transactions().await?;
                self.state.has_slot = true;
                self.schedule(Repair::SweepAndCopy).await?;
            }
        }

        debug_assert!(self.state.has_slot, "rows are read only after the slot is complete");
        follower.must_restart = false;
        follower.retained_bytes = status.retained_bytes;
        self.schema_checked_at = Instant::now();
        Ok(())
    }

    /// Schedules a copy if the collection lacks all of the table's first rows. It was then probably
    /// dropped and created again.
    async fn check_first_rows(&mut self) -> Result<(), FollowError> {
        if self.state.needs_copy && self.state.copied_to.is_none() {
            return Ok(());
        }

        let rows = Pager::new(None).next_rows(&self.reader, &self.table).await?;
        let ids: Vec<EntryId> = rows.iter().filter_map(SourceRow::valid_id).cloned().collect();
        if ids.is_empty() || !self.target.find_owned(&ids).await?.is_empty() {
            return Ok(());
        }

        print_stderr("comparing all rows, because the collection lacks the table's first rows");
        self.schedule(Repair::SweepAndCopy).await
    }

    /// Applies one batch of changes, and advances the slot. Returns whether there were any.
    async fn apply_changes(&mut self, follower: &mut Follower<'_>) -> Result<bool, FollowError> {
        let position = self.decoder.wal_position().await?;
        if position.flushed <= self.confirmed {
            return Ok(false);
        }

        let mut batch = ChangeBatch::new(self.table.id_columns().to_vec());
        let mut changes = self.slot.peek(&self.decoder, position.flushed, BATCH_MESSAGES).await?;
        while let Some(data) = changes.next().await? {
            let unknown = || FollowError::fatal("the source sent a logical replication message of an unknown format");
            batch.push(pgoutput::parse(&data).ok_or_else(unknown)?);

            if batch.pending_rows() >= CHUNK_ROWS {
                self.apply_chunk(&mut batch, &position, follower).await?;
                self.target.check_claims().await?;
                self.report(follower).await?;
            }
        }
        self.apply_chunk(&mut batch, &position, follower).await?;

        if let Some(repair) = batch.repair {
            self.schedule(repair).await?;
        }
        self.save_unchecked_writes(follower).await?;

        let confirmable = batch.confirmable_lsn(position.flushed, BATCH_MESSAGES);
        debug_assert!(confirmable > self.confirmed, "a batch ends after the slot's position");
        let had_changes = batch.first_commit_us.is_some();
        self.slot.advance(&self.decoder, confirmable, had_changes).await?;
        self.confirmed = confirmable;

        Ok(had_changes)
    }

    async fn apply_chunk(
        &mut self,
        batch: &mut ChangeBatch,
        position: &WalPosition,
        follower: &mut Follower<'_>,
    ) -> Result<(), FollowError> {
        let chunk = batch.take_chunk();
        self.reader.wait_until_visible(&chunk.xids).await?;
        if chunk.rows.is_empty() {
            return Ok(());
        }

        let changed = self.table.name_rows(&self.reader, &chunk.rows).await?;
        if self.table.looks_up_ids() && changed.iter().any(|name| name.id.is_none()) {
            batch.require(Repair::Sweep);
        }

        follower.late_writes.record_rows(&changed, Instant::now());
        let rows = self.reread(&changed).await?;

        failpoint::pause_at(|| "follow-before-write".to_owned()).await;
        follower.progress.record(&self.target.apply(rows, &changed).await?)?;

        let lag = batch.first_commit_us.map(|committed_at_us| position.time_since(committed_at_us));
        follower.lag = follower.lag.max(lag.unwrap_or_default());
        Ok(())
    }

    /// Returns the current, durable rows of `changed`, which the caller is about to write.
    async fn reread(&mut self, changed: &[RowName]) -> Result<Vec<SourceRow>, FollowError> {
        let rows = self.table.read_rows(&self.reader, changed).await?;
        self.reader.flush_wal().await?;
        self.check_model().await?;

        if let Some(sweep) = &mut self.sweep {
            sweep.keep(rows.iter().filter_map(SourceRow::valid_id));
        }
        Ok(rows)
    }

    /// Ends the session if the table's vectors may no longer be from the collection's model.
    async fn check_model(&self) -> Result<(), FollowError> {
        if !self.table.has_vectors() {
            return Ok(());
        }

        self.target.check_not_reembedded().await
    }

    /// Performs one step of the most urgent background work. Returns false if there is none.
    async fn step_background(&mut self, follower: &mut Follower<'_>) -> Result<bool, FollowError> {
        let now = Instant::now();
        let due_rows = follower.late_writes.due_rows(CHUNK_ROWS, now);

        if !due_rows.is_empty() {
            let rows = self.reread(&due_rows).await?;
            let mut applied = self.target.apply_differences(rows, &due_rows).await?;

            // These rows were reported when they changed.
            applied.rejected.clear();
            follower.progress.record(&applied)?;
            follower.late_writes.forget_rows(&due_rows);
        } else if self.state.needs_sweep {
            self.step_sweep(follower).await?;
        } else if self.state.needs_copy {
            self.step_copy(follower).await?;
        } else if let Some(repair) = follower.late_writes.due_repair(now) {
            self.schedule(repair).await?;
            follower.late_writes.forget_repair();
        } else {
            return Ok(false);
        }

        Ok(true)
    }

    async fn step_sweep(&mut self, follower: &mut Follower<'_>) -> Result<(), FollowError> {
        let sweep = self.sweep.get_or_insert_with(Sweep::reading_table);
        let orphans = sweep.step(&self.reader, &self.table, &self.target).await?;

        if !orphans.is_empty() {
            self.reader.flush_wal().await?;
            follower.late_writes.record_sweep(Instant::now());
            self.save_unchecked_writes(follower).await?;
            follower.progress.counts.deleted += self.target.delete(&orphans).await?;
        }

        if self.sweep.take_if(|sweep| sweep.is_done).is_some() {
            self.state.needs_sweep = false;
            self.save().await?;
        }

        Ok(())
    }

    async fn step_copy(&mut self, follower: &mut Follower<'_>) -> Result<(), FollowError> {
        debug_assert!(self.sweep.is_none(), "a running sweep would delete the rows that the copy adds");
        if self.copy.is_none() {
            follower.progress.counts.copied = 0;
        }

        self.check_model().await?;

        let is_first_page = self.state.copied_to.is_none();
        let pager = self.copy.get_or_insert_with(|| Pager::new(self.state.copied_to.clone()));
        let rows = pager.next_rows(&self.reader, &self.table).await?;
        self.reader.flush_wal().await?;

        follower.progress.counts.copied += rows.len() as u64;
        follower.progress.record(&self.target.apply_differences(rows, &[]).await?)?;

        self.state.needs_copy = !pager.is_done;
        self.state.copied_to = pager.after.clone().filter(|_| !pager.is_done);
        self.copy.take_if(|pager| pager.is_done);

        if is_first_page || !self.state.needs_copy || self.saved_at.elapsed() >= SAVE_INTERVAL {
            self.save().await?;
        }

        failpoint::pause_at(|| "follow-after-page".to_owned()).await;
        Ok(())
    }

    /// Starts `repair` from the beginning, and saves that it is pending.
    async fn schedule(&mut self, repair: Repair) -> Result<(), FollowError> {
        self.state.schedule(repair);
        self.sweep = None;
        self.copy.take_if(|_| repair == Repair::SweepAndCopy);
        self.save().await
    }

    /// Saves whether the next process must compare all rows, because this one's lists are only in memory.
    async fn save_unchecked_writes(&mut self, follower: &Follower<'_>) -> Result<(), FollowError> {
        let has_unchecked_writes = !follower.late_writes.is_empty() || self.target.has_unchecked_claims();
        if self.state.has_unchecked_writes == has_unchecked_writes {
            return Ok(());
        }

        self.state.has_unchecked_writes = has_unchecked_writes;
        self.save().await
    }

    async fn save(&mut self) -> Result<(), FollowError> {
        self.slot.save_state(&self.decoder, &self.state).await?;
        self.saved_at = Instant::now();
        Ok(())
    }

    /// Prints a status line if one is due.
    async fn report(&self, follower: &mut Follower<'_>) -> Result<(), FollowError> {
        let stage = match (self.state.needs_sweep, self.state.needs_copy) {
            (true, _) => Stage::Sweeping,
            (false, true) => Stage::Copying,
            (false, false) => Stage::Following,
        };
        if !follower.is_status_due(stage) {
            return Ok(());
        }

        let slot = self.slot.status(&self.reader).await?;
        let status = Status {
            stage,
            counts: follower.progress.counts,
            estimated_rows: self.table.estimated_rows().unwrap_or(0),
            lag_seconds: follower.lag.as_secs_f64(),
            lag_bytes: slot.lag_bytes,
            retained_wal_bytes: slot.retained_bytes,
        };
        follower.print_status(&status)
    }
}

/// The URL is a part of the options, because another cluster may have a collection of the same name.
fn describe_setup(job: &Job<'_>, slot: &Slot, table: &SourceTable) -> Setup {
    let options = format!("{} {} {}", job.client.url(), job.options.exclusive, job.import.describe_options());

    Setup {
        source_name: slot.source_name.clone(),
        fields: table.describe_fields(),
        schema_hash: table.schema_hash(),
        options_hash: format!("{:016x}", xxh3_64(options.as_bytes())),
    }
}
