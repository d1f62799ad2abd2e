//! The statements that create an HNSW index.

use crate::indexes::hnsw::{HnswParams, IndexDefinition};
use crate::postgres::quoting::qualified;
use crate::schema::sql::ddl::type_name;
use atoll_proto::Metric;
use atoll_proto::internal::agent::DesiredCollection;
use postgres_protocol::escape::escape_identifier;

/// Returns a `CREATE INDEX` statement, which blocks writes.
pub fn create(schema: &str, collection: &DesiredCollection, index: &IndexDefinition) -> String {
    format!("create index {}", body(schema, collection, index))
}

/// Returns a `CREATE INDEX CONCURRENTLY` statement.
pub fn create_concurrently(schema: &str, collection: &DesiredCollection, index: &IndexDefinition) -> String {
    format!("create index concurrently {}", body(schema, collection, index))
}

fn body(schema: &str, collection: &DesiredCollection, index: &IndexDefinition) -> String {
    let (name, table) = (escape_identifier(&index.name.to_string()), qualified(schema, collection.name.as_str()));
    let vector = type_name(collection.settings.vector_type);
    let distance = match collection.settings.metric {
        Metric::Cosine => "cosine",
        Metric::L2 => "l2",
        Metric::Dot => "ip",
    };
    let HnswParams { m, ef_construction } = index.params;
    format!(
        "{name} on {table} using hnsw (embedding {vector}_{distance}_ops) \
         with (m = {m}, ef_construction = {ef_construction})"
    )
}
