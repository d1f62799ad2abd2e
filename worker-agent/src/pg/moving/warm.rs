//! Brings a copy's graphs into the server's memory before searches come to it.
//!
//! A walk of a graph reads pages here and there, so on a cold server the first hundreds of searches wait for the disk at each step.
//! `pg_prewarm` would need an extension that not every server has. So the graphs are walked beforehand, from rows all over them: that
//! reads just what searches will read. Rows of namespaces without a graph are read whole soon after, for the sums.

use super::indexes::{Graph, Indexes};
use crate::pg::connect::PgError;
use crate::pg::ddl;
use crate::pg::session::Session;
use atoll_proto::agent::DesiredCollection;
use atoll_proto::moves::MoveSubject;
use atoll_proto::{Metric, chain};
use std::time::{Duration, Instant};

/// For all graphs of a copy together; one alone may take half of what is left. Those that are not reached stay cold, as after any start of
/// a server.
const WARM_WITHIN: Duration = Duration::from_secs(60);
/// One walk for so many rows: it looks at some hundreds, and others' overlap.
const ROWS_OF_A_WALK: f64 = 200.0;
/// Fewest and most walks of one graph, about.
const WALKS: (f64, f64) = (10.0, 2_000.0);

/// Walks every graph of the copy; afterwards the session's settings are of no other use. That there is not enough time, or that a graph cannot
/// be walked, is no failure: a cold copy is as good, and only slower at first.
pub async fn warm(session: &Session, subject: &MoveSubject, indexes: &Indexes) {
    if let Err(error) = walk_all(session, subject, indexes).await {
        tracing::info!(id = %subject.id, error = chain(&error), "graphs of the copy stay cold");
    }
}

async fn walk_all(session: &Session, subject: &MoveSubject, indexes: &Indexes) -> Result<(), PgError> {
    let began = Instant::now();
    // Without a sort, only a walk gives rows in order of distance.
    let settings = "set enable_sort = off; set hnsw.ef_search = 100; set max_parallel_workers_per_gather = 0";
    session.run("prepare to walk graphs", settings).await?;
    for collection in subject.copied() {
        let (schema, graphs) = indexes.graphs(&collection.name);
        for graph in graphs {
            let left = WARM_WITHIN.saturating_sub(began.elapsed());
            if left.is_zero() {
                tracing::info!(id = %subject.id, "not all graphs of the copy were brought into memory: they are large");
                return Ok(());
            }
            let limit = format!("set statement_timeout = {}", (left / 2).as_millis().max(1));
            session.run("bound its walks", &limit).await?;
            match session.run("walk a graph", &walks(schema, collection, graph)).await {
                Err(error) if error.is_gone() || error.is_lost() => return Err(error),
                Err(error) => tracing::info!(id = %subject.id, error = chain(&error), "a graph stays cold"),
                Ok(()) => {}
            }
        }
    }
    Ok(())
}

/// Walks one graph from rows all over it.
fn walks(schema: &str, collection: &DesiredCollection, graph: &Graph) -> String {
    let table = ddl::qualified(schema, collection.name.as_str());
    let operator = match collection.settings.metric {
        Metric::Cosine => "<=>",
        Metric::L2 => "<->",
        Metric::Dot => "<#>",
    };
    // As the predicate of the index has it; a parameter would not match that. A namespace has no quotes in it.
    let within =
        graph.namespace.as_ref().map_or_else(|| "true".to_owned(), |namespace| format!("namespace = '{namespace}'"));
    let rows = graph.rows as f64;
    let walks = (rows / ROWS_OF_A_WALK).clamp(WALKS.0, WALKS.1);
    let percent = (100.0 * walks / rows.max(1.0)).min(100.0);
    format!(
        "select count(found.key)
           from (select embedding from {table} tablesample system ({percent}) repeatable (1) where {within}) as chosen
          cross join lateral (select key from {table} where {within} order by embedding {operator} chosen.embedding limit 10) as found"
    )
}
