//! Executes the steps of a schema plan.

use crate::postgres::error::PgError;
use crate::postgres::lock_retry;
use crate::postgres::lock_retry::CancelPolicy;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::blocked::TableFailure;
use crate::schema::plan::{SchemaPlan, SchemaStep};
use crate::schema::sql::{ddl, mirror, orphans};
use atoll_proto::error_chain;

/// The most creation steps in one transaction. The limit balances the number of commits against the
/// number of locks held at once. A table and its indexes are always created in the same
/// transaction.
const MAX_CREATIONS_PER_TRANSACTION: usize = 16;
/// The first key of the advisory lock that every running step holds in shared mode. The second key
/// is 0. Index builds and coordinators use different first keys.
const STEP_LOCK_CLASS: i32 = 0x6174_6f73;

/// Terminates the backends that still run steps of an earlier attempt, and waits for them to exit.
///
/// PostgreSQL runs and commits a statement even if its client has died. A table could otherwise
/// become unlogged after the next agent process has seen it as logged.
pub async fn terminate_orphaned_steps(session: &PgSession) -> Result<(), PgError> {
    let statements = format!(
        "select pg_terminate_backend(pid) from pg_locks
          where locktype = 'advisory' and classid = {STEP_LOCK_CLASS} and objid = 0 and pid <> pg_backend_pid()
            and database = (select oid from pg_database where datname = current_database());
         select pg_advisory_xact_lock({STEP_LOCK_CLASS}, 0)"
    );
    session.run("terminate unfinished schema changes of an earlier attempt", &statements).await
}

/// Executes the plan's steps in order, and returns the collections' tables whose step failed.
///
/// Creations are batched, and every other step runs in its own transaction.
///
/// # Errors
///
/// Fails if the connection is lost, or if a step fails that concerns the whole schema.
pub async fn execute_plan(session: &PgSession, plan: &SchemaPlan) -> Result<Vec<TableFailure>, PgError> {
    let batches = plan.steps.chunk_by(|step, next| cancel_policy(step).is_none() && cancel_policy(next).is_none());
    let batches = batches.flat_map(|batch| batch.chunks(MAX_CREATIONS_PER_TRANSACTION));
    let mut pending: Vec<&[SchemaStep]> = batches.collect();
    pending.reverse();

    let mut failures = Vec::new();
    while let Some(steps) = pending.pop() {
        let marks_emptied = steps.contains(&SchemaStep::MarkEmptied);
        let concerns_schema = marks_emptied || steps.contains(&SchemaStep::CreateSchema);

        match execute_steps(session, &plan.schema, steps).await {
            Ok(()) if marks_emptied => {
                tracing::error!(schema = plan.schema, "a shard's tables were missing and were recreated empty");
            }
            Ok(()) => {}
            Err(error) if concerns_schema || error.is_connection_unusable() => return Err(error),
            // One table must not keep the others of its batch from being created.
            Err(_) if steps.len() > 1 => pending.extend(steps.chunks(1).rev()),
            Err(error) => {
                failures.push(TableFailure { table: steps[0].table().to_owned(), reason: error_chain(&error) });
            }
        }
    }
    Ok(failures)
}

/// Executes one or more steps in one transaction.
async fn execute_steps(session: &PgSession, schema: &str, steps: &[SchemaStep]) -> Result<(), PgError> {
    debug_assert!(
        steps.len() == 1 || steps.iter().all(|step| cancel_policy(step).is_none()),
        "only creations share a transaction"
    );

    let first = &steps[0];
    let name = first.table();
    let operation = match first {
        SchemaStep::CreateSchema | SchemaStep::MarkEmptied => format!("provision the schema `{schema}`"),
        SchemaStep::CreateTable(_) => format!("create the table {schema}.{name}"),
        SchemaStep::SetDurability { .. } => format!("change the durability of the table {schema}.{name}"),
        SchemaStep::CreateMirror { .. } => format!("start to mirror the table {schema}.{name}"),
        SchemaStep::StopMirror(_) => format!("stop mirroring the table {schema}.{name}"),
        SchemaStep::ReplaceTable(_) | SchemaStep::DropTable(_) | SchemaStep::DropSupersededTable(_) => {
            format!("drop the table {schema}.{name}")
        }
    };

    let mut statements = format!("select pg_advisory_xact_lock_shared({STEP_LOCK_CLASS}, 0);\n");
    statements.extend(steps.iter().map(|step| step_sql(schema, step)));

    let policy = cancel_policy(first).unwrap_or(CancelPolicy::Never);
    lock_retry::run(session, &operation, &statements, &qualified(schema, name), policy).await
}

/// Returns the sessions that a step may cancel to lock its table, or `None` if it only creates
/// objects.
fn cancel_policy(step: &SchemaStep) -> Option<CancelPolicy> {
    match step {
        SchemaStep::CreateSchema | SchemaStep::MarkEmptied | SchemaStep::CreateTable(_) => None,
        SchemaStep::SetDurability { .. } | SchemaStep::CreateMirror { .. } | SchemaStep::StopMirror(_) => {
            Some(CancelPolicy::Agent)
        }
        SchemaStep::ReplaceTable(_) | SchemaStep::DropTable(_) => Some(CancelPolicy::AgentAndCoordinators),
        SchemaStep::DropSupersededTable(_) => Some(CancelPolicy::Everyone),
    }
}

fn step_sql(schema: &str, step: &SchemaStep) -> String {
    match step {
        SchemaStep::CreateSchema => ddl::create_schema(schema),
        SchemaStep::MarkEmptied => orphans::mark_emptied(schema),
        SchemaStep::CreateTable(collection) => ddl::create_table(schema, collection),
        SchemaStep::ReplaceTable(collection) => {
            ddl::drop_table(schema, &collection.name) + &ddl::create_table(schema, collection)
        }
        SchemaStep::SetDurability { collection, logged } => ddl::set_durability(schema, collection, *logged),
        SchemaStep::CreateMirror { source, target } => mirror::create(schema, source, target),
        SchemaStep::StopMirror(source) => mirror::stop(schema, source),
        SchemaStep::DropTable(collection) | SchemaStep::DropSupersededTable(collection) => {
            ddl::drop_table(schema, collection)
        }
    }
}
