//! Writes the rows of several requests to one shard with one statement and one commit.

use super::ShardTable;
use super::idempotency::{IdempotentPart, begin_with_new_records, commit_with_new_records};
use super::write::{RowOutcome, RowWrite, WritePlan};
use crate::pool::{Checkout, ShardError, WorkerPool, WorkerSession, WriteOutput, pipeline};
use std::collections::HashSet;
use tokio::time::Instant;
use tokio_postgres::Error;

/// The outcomes of each request's rows. `None` for a request that was not executed, because its idempotency key
/// already has a record.
pub type CombinedOutcomes = Vec<Option<Vec<RowOutcome>>>;

/// Writes the requests in one transaction, which fails instead of waiting for a lock for longer than 100 ms.
///
/// The requests must have the same rule, and must not share an entry ID or an idempotency key.
pub async fn write(
    pool: &WorkerPool,
    checkout: Box<Checkout>,
    table: &ShardTable,
    requests: &[RowWrite<'_>],
    deadline: Instant,
) -> Result<WriteOutput<CombinedOutcomes>, ShardError> {
    debug_assert!(requests.iter().all(|request| request.rule == requests[0].rule), "one statement has one rule");
    debug_assert!(are_disjoint(requests), "one statement cannot change an entry or an idempotency record twice");

    let write = async |session: &WorkerSession| {
        if requests.iter().all(|request| request.idempotency.is_none()) {
            write_without_records(session, table, requests, deadline).await
        } else {
            write_with_records(session, table, requests, deadline).await
        }
    };
    pool.run_once(checkout, table.write_access(), deadline, write).await
}

async fn write_without_records(
    session: &WorkerSession,
    table: &ShardTable,
    requests: &[RowWrite<'_>],
    deadline: Instant,
) -> Result<WriteOutput<CombinedOutcomes>, Error> {
    let plan = plan_except(table, requests, &[]);
    let transaction = plan.transaction(table, deadline);

    let WriteOutput { value: rows, lsn } = pipeline::run_transaction(session, &transaction, &plan.statements()).await?;
    Ok(WriteOutput { value: split_outcomes(plan.outcomes(&rows)?, requests, &[]), lsn })
}

async fn write_with_records(
    session: &WorkerSession,
    table: &ShardTable,
    requests: &[RowWrite<'_>],
    deadline: Instant,
) -> Result<WriteOutput<CombinedOutcomes>, Error> {
    let mut plan = plan_except(table, requests, &[]);
    let transaction = plan.transaction(table, deadline);

    let keyed: Vec<_> = requests.iter().filter_map(|request| Some(request.idempotency?.request)).collect();
    let used_keys = begin_with_new_records(session, &transaction, table, &keyed).await?;
    if !used_keys.is_empty() {
        plan = plan_except(table, requests, &used_keys);
    }

    let rows = pipeline::run_sequentially(session, &plan.statements()).await?;
    let outcomes = split_outcomes(plan.outcomes(&rows)?, requests, &used_keys);

    let mut records: Vec<(IdempotentPart<'_>, &[RowOutcome])> = Vec::new();
    for (request, outcomes) in requests.iter().zip(&outcomes) {
        records.extend(request.idempotency.zip(outcomes.as_deref()));
    }
    let lsn = commit_with_new_records(session, &transaction, table, &records).await?;

    Ok(WriteOutput { value: outcomes, lsn })
}

/// Plans the write of all requests, except those whose idempotency key is in `used_keys`.
fn plan_except(table: &ShardTable, requests: &[RowWrite<'_>], used_keys: &[String]) -> WritePlan {
    let mut rows = Vec::new();
    for request in requests.iter().filter(|request| !has_used_key(request, used_keys)) {
        rows.extend_from_slice(&request.rows);
    }

    WritePlan::new(table, rows, requests[0].rule)
}

/// Divides the outcomes of a plan from [`plan_except`] among the requests.
fn split_outcomes(outcomes: Vec<RowOutcome>, requests: &[RowWrite<'_>], used_keys: &[String]) -> CombinedOutcomes {
    let mut outcomes = outcomes.into_iter();
    let own_outcomes = |request: &RowWrite<'_>| {
        (!has_used_key(request, used_keys)).then(|| outcomes.by_ref().take(request.rows.len()).collect())
    };

    requests.iter().map(own_outcomes).collect()
}

/// Returns true if no entry ID and no idempotency key occurs twice.
fn are_disjoint(requests: &[RowWrite<'_>]) -> bool {
    let mut ids = HashSet::new();
    let mut keys = HashSet::new();

    requests.iter().flat_map(|request| &request.rows).all(|row| ids.insert((&row.namespace, &row.key)))
        && requests.iter().filter_map(|request| request.idempotency).all(|part| keys.insert(&part.request.key))
}

fn has_used_key(request: &RowWrite<'_>, used_keys: &[String]) -> bool {
    request.idempotency.is_some_and(|part| used_keys.contains(&part.request.key))
}
