//! Work on the server that goes on beside requests: vector indexes built anew after their profile changed, expired rows
//! deleted. It takes as long as it takes, so it is no part of applying a desired state, and is looked at again and again.

use crate::desired::apply::Applier;
use crate::desired::plan::{Rebuild, RebuildWork, rebuilds};
use crate::desired::queue::{Attempt, Failures};
use crate::pg::connect::{PgError, chain};
use crate::pg::ddl::next_vector_index;
use crate::pg::existing::Existing;
use crate::pg::spare::Spare;
use crate::pg::{index, sweep};
use crate::stop::Stop;
use crate::worker::Worker;
use atoll_proto::agent::{DesiredState, REFERENCE_SCHEMA, shard_schema};
use std::sync::Arc;
use std::time::{Duration, Instant};

const ROUND_EVERY: Duration = Duration::from_secs(60);
/// How soon it is looked again if somebody else is at work on a table.
const TURN_EVERY: Duration = Duration::from_secs(5);
const SWEEP_STATEMENT_LIMIT: Duration = Duration::from_secs(30);

/// The schemas that a desired state speaks of. Others, such as those of shards that moved away, are left alone.
pub fn schemas_of(desired: &DesiredState) -> Vec<String> {
    let shards = desired.shards.iter().map(|shard| shard_schema(shard.shard, shard.generation));
    shards.chain([REFERENCE_SCHEMA.to_owned()]).collect()
}

/// Rebuilds vector indexes, each minute and after each state that was applied, or tried, until `stop`.
pub async fn rebuild_indexes(worker: Arc<Worker>, applier: Arc<Applier>, mut stop: Stop) {
    let mut current = applier.current();
    let (mut failures, mut spare) = (Failures::default(), Spare::default());
    loop {
        let desired = current.borrow_and_update().clone();
        let mut pause = ROUND_EVERY;
        if let Some(desired) = desired
            && worker.server.ready().is_ok()
        {
            let round = tokio::select! {
                round = rebuild_round(&worker, &desired, &mut failures, &mut spare) => round,
                () = stop.told() => return,
            };
            match round {
                Ok(next_look) => pause = next_look,
                Err(error) => {
                    tracing::warn!(error = chain(&error), "vector indexes not rebuilt, trying again later");
                }
            }
        }
        tokio::select! {
            _ = tokio::time::sleep(pause) => {}
            changed = current.changed() => if changed.is_err() { return },
            () = stop.told() => return,
        }
    }
}

/// Deletes expired rows each minute, until `stop`.
pub async fn sweep_expired(worker: Arc<Worker>, applier: Arc<Applier>, mut stop: Stop) {
    let current = applier.current();
    loop {
        tokio::select! {
            _ = tokio::time::sleep(ROUND_EVERY) => {}
            () = stop.told() => return,
        }
        let desired = current.borrow().clone();
        let Some(desired) = desired else {
            continue;
        };
        if worker.server.ready().is_err() {
            continue;
        }
        match sweep_round(&worker, &desired).await {
            Ok(0) => {}
            Ok(rows) => tracing::debug!(rows, "expired rows deleted"),
            Err(error) if error.is_gone() => tracing::debug!(error = chain(&error), "dropped in the meantime"),
            Err(error) => tracing::warn!(error = chain(&error), "expired rows not deleted, trying again later"),
        }
    }
}

/// Rebuilds what is to be rebuilt, one after the other; one that fails does not keep the others back. Tells when to look again.
async fn rebuild_round(
    worker: &Worker,
    desired: &DesiredState,
    failures: &mut Failures,
    spare: &mut Spare,
) -> Result<Duration, PgError> {
    let session = spare.take(worker, Duration::ZERO).await?;
    let rebuilds = rebuilds(desired, &Existing::read(&session).await?);
    // One that built is not kept: it waits for locks without a limit.
    if rebuilds.is_empty() {
        spare.keep(session);
        return Ok(ROUND_EVERY);
    }
    let mut next_look = ROUND_EVERY;
    for rebuild in rebuilds {
        let begun = Instant::now();
        let rebuild = due(rebuild, failures, begun);
        let (schema, collection) = (&rebuild.schema, &rebuild.collection.name);
        if !index::take_turn(&session, schema, collection).await? {
            next_look = TURN_EVERY;
            continue;
        }
        match index::rebuild(&session, &rebuild).await {
            Ok(()) if rebuild.work == RebuildWork::DropLeftover => {}
            Ok(()) => {
                failures.forget(&attempt(&rebuild));
                let took_ms = begun.elapsed().as_millis();
                tracing::info!(schema, %collection, took_ms, "vector index rebuilt");
            }
            // The build may be why the server went down: it must not be begun again each time the server is back.
            Err(error) if error.is_lost() => {
                note(failures, &rebuild);
                return Err(error);
            }
            // A desired state dropped or changed the table, and had the build sent away.
            Err(error) if error.is_gone() || error.is_cancelled() => {
                tracing::debug!(schema, %collection, error = chain(&error), "vector index not rebuilt");
            }
            Err(error) => {
                note(failures, &rebuild);
                let error = chain(&error);
                tracing::warn!(schema, %collection, error, "vector index not rebuilt, trying again later");
            }
        }
        index::end_turn(&session).await?;
    }
    Ok(next_look)
}

/// What is to be done of a rebuild now.
fn due(rebuild: Rebuild, failures: &Failures, now: Instant) -> Rebuild {
    match rebuild.work {
        // One that failed lately waits, and what it left does not keep the disk full meanwhile.
        RebuildWork::BuildAndSwap if failures.holds_back(&attempt(&rebuild), now) => {
            Rebuild { work: RebuildWork::DropLeftover, ..rebuild }
        }
        RebuildWork::BuildAndSwap | RebuildWork::Swap | RebuildWork::DropLeftover => rebuild,
    }
}

/// Remembers that a build failed. What else there is to do costs little.
fn note(failures: &mut Failures, rebuild: &Rebuild) {
    if rebuild.work == RebuildWork::BuildAndSwap {
        failures.note(attempt(rebuild), Instant::now());
    }
}

fn attempt(rebuild: &Rebuild) -> Attempt {
    (rebuild.schema.clone(), next_vector_index(&rebuild.collection.name), true)
}

async fn sweep_round(worker: &Worker, desired: &DesiredState) -> Result<u64, PgError> {
    let session = worker.target().connect(SWEEP_STATEMENT_LIMIT).await?;
    sweep::sweep(&session, &schemas_of(desired)).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::agent::DesiredCollection;
    use atoll_proto::{CollectionId, CollectionSettings};

    #[test]
    fn a_build_that_failed_waits_and_what_it_left_goes() {
        let (id, settings) = (CollectionId(7), CollectionSettings::memory_entries());
        let collection = DesiredCollection { id, name: "c".parse().unwrap(), settings };
        let rebuild = |work| Rebuild { schema: "s0003_g1".to_owned(), collection: collection.clone(), work };
        let mut failures = Failures::default();
        let due = |failures: &Failures, work, now| super::due(rebuild(work), failures, now).work;
        let build = RebuildWork::BuildAndSwap;
        assert_eq!(due(&failures, build, Instant::now()), build);
        note(&mut failures, &rebuild(RebuildWork::Swap));
        assert_eq!(due(&failures, build, Instant::now()), build, "nothing was built");
        note(&mut failures, &rebuild(build));
        assert_eq!(due(&failures, build, Instant::now()), RebuildWork::DropLeftover);
        assert_eq!(due(&failures, RebuildWork::Swap, Instant::now()), RebuildWork::Swap, "it is built");
        assert_eq!(due(&failures, build, Instant::now() + ROUND_EVERY), build);
    }
}
