//! `atoll import --mirror`: makes a collection equal to one snapshot of a table or view.

use super::Job;
use super::error::FollowError;
use super::progress::{Counts, Progress, to_json};
use super::source::{Connection, Pager, Slot, SourceTable};
use super::sweep::Sweep;
use super::target::Target;
use crate::commands::data::import::progress_bar;
use crate::commands::data::index_status;
use crate::output::{pluralize, print_stderr};

/// Writes the rows that differ, and then deletes the entries without a row. Nothing is swept unless
/// the entire table was read.
pub(super) async fn run(job: &Job<'_>) -> Result<(), FollowError> {
    let connection = Connection::open(job.import.address).await?;
    let slot = Slot::locate(&connection, job).await?;
    slot.lock(&connection).await?;

    let target = Target::open(job, &slot.source_name).await?;
    connection.begin_snapshot().await?;
    let table = SourceTable::load(&connection, &job.import, &target).await?;
    table.print_mapping(job.output);

    let mut progress = Progress::new(job.import.rejects, false)?;
    let mut pager = Pager::new(None);
    let mut sweep = Sweep::for_known_rows();
    let bar = progress_bar(table.estimated_rows());
    while !pager.is_done {
        if table.has_vectors() {
            target.check_not_reembedded().await?;
        }

        let mut rows = pager.next_rows(&connection, &table).await?;
        sweep.keep_distinct(&mut rows);
        progress.counts.copied += rows.len() as u64;

        let applied = target.apply_differences(rows, &[]).await?;
        target.check_claims().await?;
        bar.suspend(|| progress.record(&applied))?;
        bar.set_position(progress.counts.copied);
    }
    connection.end_snapshot().await?;

    while !sweep.is_done {
        let orphans = sweep.step(&connection, &table, &target).await?;
        progress.counts.deleted += target.delete(&orphans).await?;
        bar.tick();
    }
    bar.finish_and_clear();

    report(job, progress.counts, sweep.foreign_entries)?;
    if job.import.wait_for_index {
        index_status::wait(job.client, job.import.collection).await?;
    }

    Ok(())
}

/// Prints the result, and fails if a row was rejected.
fn report(job: &Job<'_>, counts: Counts, foreign_entries: u64) -> Result<(), FollowError> {
    let Counts { copied, written, deleted, rejected } = counts;
    let unchanged = copied - written - rejected;

    if job.output.json {
        job.output.print_line(to_json(&counts))?;
    } else {
        let rows = pluralize(copied, "row");
        job.output
            .print_line(format!("source: {rows}, {written} written, {unchanged} unchanged, {rejected} rejected"))?;
        job.output.print_line(format!("collection: {deleted} deleted"))?;
    }

    if foreign_entries > 0 {
        print_stderr(format_args!(
            "entries that this table's mirror did not write: {foreign_entries}; to delete them, pass --exclusive"
        ));
    }
    if rejected == 0 {
        return Ok(());
    }

    let hint = match job.import.rejects {
        Some(path) => format!("see {}", path.display()),
        None => "to save all rejected rows, pass --rejects FILE".to_owned(),
    };
    Err(FollowError::fatal(format!("{} failed; {hint}", pluralize(rejected, "row"))))
}
