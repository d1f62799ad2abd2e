//! How often the same vector is among the rows of a graph.

use crate::desired::crowds::{SAMPLE_ROWS, ServingGraph};
use crate::pg::connect::PgError;
use crate::pg::ddl::{qualified, type_name};
use crate::pg::session::Session;
use atoll_proto::Metric;

/// How often each vector is in a sample of a graph's rows. The sample is drawn from the primary key alone, by a hash of keys: the same rows
/// give the same one.
pub async fn in_sample(session: &Session, graph: &ServingGraph) -> Result<Vec<u64>, PgError> {
    let (table, vector) = (qualified(&graph.schema, graph.table.1.as_str()), type_name(graph.vector_type));
    // As the graph holds it: for cosine, vectors that differ in length alone are one.
    let held = if graph.metric == Metric::Cosine { "l2_normalize(embedding)" } else { "embedding" };
    // Planned for the value at hand, so the primary key leads to the namespace.
    let statement = format!(
        "select count(*)
           from (select namespace, key from {table} where $1 is null or namespace = $1
                  order by hashtextextended(key, hashtextextended(namespace, 0)) limit {SAMPLE_ROWS}) as chosen
           join {table} using (namespace, key)
          group by sha256({vector}_send({held}))"
    );
    let rows = session.query("look for copies in a graph", &statement, &[&graph.namespace.as_deref()]).await?;
    Ok(rows.iter().map(|row| row.get::<_, i64>(0).unsigned_abs()).collect())
}
