//! The statements that create an `hnsw` or `vchordrq` index.

use crate::indexes::hnsw::{HnswParams, IndexDefinition, IndexMethod};
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::table_spec::type_name;
use atoll_proto::Metric;
use atoll_proto::internal::agent::DesiredCollection;
use postgres_protocol::escape::escape_identifier;

/// `if not exists` fails if another session is creating the extension too, so a lock orders them.
const CREATE_VECTORCHORD: &str =
    "select pg_advisory_xact_lock(hashtext('create extension vchord')); create extension if not exists vchord";

/// Creates the extension that provides `method`, if it is missing.
pub async fn ensure_extension(session: &PgSession, method: IndexMethod) -> Result<(), PgError> {
    match method {
        // Every worker's database has pgvector.
        IndexMethod::Hnsw => Ok(()),
        IndexMethod::Vchordrq => session.run("create the extension vchord", CREATE_VECTORCHORD).await,
    }
}

/// Returns a `CREATE INDEX` statement, which blocks writes.
pub fn create(schema: &str, collection: &DesiredCollection, index: &IndexDefinition) -> String {
    format!("create index {}", body(schema, collection, index))
}

/// Returns a `CREATE INDEX CONCURRENTLY` statement.
pub fn create_concurrently(schema: &str, collection: &DesiredCollection, index: &IndexDefinition) -> String {
    format!("create index concurrently {}", body(schema, collection, index))
}

fn body(schema: &str, collection: &DesiredCollection, index: &IndexDefinition) -> String {
    let name = escape_identifier(&index.name.to_string());
    let table = qualified(schema, collection.name.as_str());
    let vector = type_name(collection.settings.vector_type);
    let distance = match collection.settings.metric {
        Metric::Cosine => "cosine",
        Metric::L2 => "l2",
        Metric::Dot => "ip",
    };

    let HnswParams { m, ef_construction } = index.params;
    let options = match index.name.method {
        IndexMethod::Hnsw => format!(" with (m = {m}, ef_construction = {ef_construction})"),
        // Without lists, the index needs no training and no number of probes (ADR 0029).
        IndexMethod::Vchordrq => String::new(),
    };

    format!("{name} on {table} using {} (embedding {vector}_{distance}_ops){options}", index.name.method.as_str())
}
