//! Executes the steps of a provisioning plan.

use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use crate::schema::blocked::TableFailure;
use crate::schema::plan::SchemaPlan;
use crate::schema::sql::provision;
use atoll_proto::CatalogVersion;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The number of schemas that are provisioned concurrently, each over its own connection.
const MAX_CONNECTIONS: usize = 2;
pub(super) const STATEMENT_TIMEOUT: Duration = Duration::from_mins(10);

/// The result of executing a list of plans.
#[derive(Debug)]
pub(super) struct ExecutionOutcome {
    /// True if plans were skipped because a newer version was requested. Those plans might rewrite
    /// tables that the newer version leaves unchanged.
    pub(super) is_superseded: bool,
    pub(super) failures: Vec<TableFailure>,
}

/// Executes the plans, up to `MAX_CONNECTIONS` at a time. A failed plan does not stop the others,
/// and the first error is returned. A failed step of one collection is not an error.
pub(super) async fn execute_plans(
    connect_options: &ConnectOptions,
    plans: Vec<SchemaPlan>,
    version: CatalogVersion,
    requested_version: &AtomicU64,
) -> Result<ExecutionOutcome, PgError> {
    let queue = parking_lot::Mutex::new(plans.into_iter());
    let next = || {
        let is_newest = version.0 >= requested_version.load(Ordering::Relaxed);
        if is_newest { queue.lock().next() } else { None }
    };

    let tasks = (0..MAX_CONNECTIONS).map(|_| async {
        let mut failures = Vec::new();
        let mut first_error = None;
        let Some(mut plan) = next() else {
            return Ok(failures);
        };

        let session = connect_options.connect(STATEMENT_TIMEOUT).await?;
        loop {
            match provision::execute_plan(&session, &plan).await {
                Ok(failed) => failures.extend(failed),
                Err(error) if error.is_connection_unusable() => return Err(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }

            match next() {
                Some(next_plan) => plan = next_plan,
                None => return first_error.map_or(Ok(failures), Err),
            }
        }
    });

    let results = futures::future::join_all(tasks).await;
    let failures = results.into_iter().collect::<Result<Vec<Vec<TableFailure>>, PgError>>()?.concat();
    let is_superseded = queue.into_inner().next().is_some();
    Ok(ExecutionOutcome { is_superseded, failures })
}
