//! Returns PostgreSQL's plan for a k-NN statement. The plan reveals table, index and namespace
//! names and the search's values, so it is meant for operators only.
//!
//! To get the real plan, generic or custom, this runs `EXPLAIN EXECUTE` under the statement's own
//! settings. `EXECUTE` takes literals, so the server first quotes the bound values itself. As a
//! further guard against SQL injection, the `EXPLAIN` is sent with the extended protocol, which
//! cannot carry a second statement. The prepared statement never leaks: it is deallocated before
//! the commit, and any failure closes the connection.

use super::{KnnBatch, statements};
use crate::pool::statement::SqlBuilder;
use crate::pool::{ShardError, WorkerPool, WorkerSession};
use postgres_protocol::escape::escape_identifier;
use serde_json::Value;
use tokio::time::Instant;
use tokio_postgres::Error;
use tokio_postgres::types::Type;

/// Returns the plan of the statement that searches the first table of `batch`, so pass one table at
/// a time. With `analyze`, the statement is executed.
pub async fn pg_plan(
    pool: &WorkerPool,
    batch: &KnnBatch<'_>,
    analyze: bool,
    deadline: Instant,
) -> Result<Value, ShardError> {
    let explain = async |session: &WorkerSession| {
        let first = statements::for_batch(batch, session.major_version, deadline).swap_remove(0);
        // Only `statement_timeout` limits a lock wait.
        let begin = format!("{}; set local lock_timeout = 0", first.settings.begin_sql());
        explain_statement(session, &begin, &first.sql, analyze).await
    };
    let mut plans = pool.run(deadline, explain).await?;

    // `EXPLAIN` returns an array with one plan.
    let plan = plans.get_mut(0).map(Value::take);
    Ok(plan.unwrap_or(plans))
}

async fn explain_statement(
    session: &WorkerSession,
    begin: &str,
    statement: &SqlBuilder,
    analyze: bool,
) -> Result<Value, Error> {
    session.batch_execute(&session.opening_sql(begin)).await?;

    let types = session.prepare_uncached(&statement.text).await?.params().to_vec();
    let literals_row = session.query_one(&quote_params_sql(&types), &statement.params()).await?;
    let literals: &str = literals_row.try_get(0)?;

    session.batch_execute(&format!("prepare atoll_explained as {}", statement.text)).await?;
    let explain = format!("explain ({}) execute atoll_explained ({literals})", explain_options(analyze));
    let plan = session.query_one(&explain, &[]).await?.try_get(0)?;

    session.batch_execute("deallocate atoll_explained; commit").await?;
    Ok(plan)
}

fn explain_options(analyze: bool) -> &'static str {
    if analyze { "analyze, buffers, settings, format json" } else { "settings, format json" }
}

/// Returns a statement that selects its parameters as comma-separated SQL literals. It uses an
/// array, because a function takes at most 100 arguments.
fn quote_params_sql(types: &[Type]) -> String {
    let quoted = |(i, param_type): (usize, &Type)| {
        let schema = escape_identifier(param_type.schema());
        let name = escape_identifier(param_type.name());
        format!("quote_nullable(${}::{schema}.{name})", i + 1)
    };

    let quoted: Vec<String> = types.iter().enumerate().map(quoted).collect();
    format!("select array_to_string(array[{}], ', ')", quoted.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_parameter_is_quoted_by_the_server_with_its_type() {
        let text = quote_params_sql(&[Type::TEXT, Type::TEXT_ARRAY, Type::INT8]);
        assert_eq!(
            text,
            "select array_to_string(array[quote_nullable($1::\"pg_catalog\".\"text\"), \
             quote_nullable($2::\"pg_catalog\".\"_text\"), quote_nullable($3::\"pg_catalog\".\"int8\")], ', ')"
        );
    }
}
