//! Derives a move's schemas and tables from its specification.

use crate::postgres::quoting::qualified;
use atoll_proto::internal::agent::IDEMPOTENCY_TABLE;
use atoll_proto::internal::moves::{MoveSource, MoveSpec};

/// Returns the schema names of this group's sources before the cutover.
pub(super) fn source_schemas(spec: &MoveSpec) -> Vec<String> {
    spec.local_sources().map(MoveSource::schema).collect()
}

/// Returns the quoted, qualified names of the idempotency table and the collections' tables in each
/// of this group's sources. A schema's idempotency table comes first, as in the lock order of write
/// transactions.
pub(super) fn source_tables(spec: &MoveSpec) -> Vec<String> {
    let names = spec.collections.iter().map(|collection| collection.name.as_str());
    let names: Vec<&str> = [IDEMPOTENCY_TABLE].into_iter().chain(names).collect();

    let mut tables = Vec::new();
    for schema in source_schemas(spec) {
        tables.extend(names.iter().map(|name| qualified(&schema, name)));
    }
    tables
}
