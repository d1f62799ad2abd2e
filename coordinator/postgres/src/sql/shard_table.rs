//! Table names, and the SQL fragments that depend on a collection's settings. Identifiers come only
//! from validated names and are quoted here.

use crate::pool::lock_wait::TableAccess;
use atoll_core::routing::ShardRoute;
use atoll_proto::internal::agent::{IDEMPOTENCY_TABLE, REFERENCE_SCHEMA};
use atoll_proto::{CollectionId, CollectionName, CollectionSettings, Distribution, Metric, VectorType};
use postgres_protocol::escape::escape_identifier;
use std::sync::Arc;

/// A collection's table in one shard's schema, or in the reference schema.
#[derive(Debug, Clone)]
pub struct ShardTable {
    schema: Arc<str>,
    table: CollectionName,
    pub settings: CollectionSettings,
    /// The ID in the keys of the idempotency records, if re-embedding has given the table another.
    pub original_id: Option<CollectionId>,
}

impl ShardTable {
    /// Returns the collection's table for `route`. A reference collection, which is copied to every
    /// group and not sharded, uses the reference schema.
    pub fn new(route: &ShardRoute, table: &CollectionName, settings: &CollectionSettings) -> Self {
        let schema = match settings.distribution {
            Distribution::Hash => route.schema.clone(),
            Distribution::Reference => REFERENCE_SCHEMA.into(),
        };
        Self { schema, table: table.clone(), settings: settings.clone(), original_id: None }
    }

    /// Returns the collection's table in the given schema.
    pub fn in_schema(schema: &str, table: &CollectionName, settings: &CollectionSettings) -> Self {
        Self { schema: schema.into(), table: table.clone(), settings: settings.clone(), original_id: None }
    }

    pub fn schema(&self) -> &str {
        &self.schema
    }

    pub fn collection(&self) -> &CollectionName {
        &self.table
    }

    /// Returns `"schema"."table"`.
    pub fn quoted(&self) -> String {
        qualified(&self.schema, self.table.as_str())
    }

    /// Describes a request that reads this table.
    pub(crate) fn read_access(&self) -> TableAccess {
        TableAccess { tables: vec![self.quoted()], is_write: false }
    }

    /// Describes a request that writes this table.
    pub(crate) fn write_access(&self) -> TableAccess {
        TableAccess { tables: vec![self.quoted()], is_write: true }
    }

    /// Returns the quoted name of the idempotency table in the same schema.
    pub fn idempotency_table(&self) -> String {
        qualified(&self.schema, IDEMPOTENCY_TABLE)
    }

    /// Returns true if the table has an `embedding` column.
    pub fn has_vectors(&self) -> bool {
        self.settings.dimensions.is_some()
    }

    /// Returns true if writes maintain the column `embedding_digest`. Only an embedder has a use for it.
    pub(crate) fn has_digests(&self) -> bool {
        self.has_vectors() && self.settings.embedder.is_some()
    }

    /// Returns the SQL type of the `embedding` column.
    pub fn vector_type(&self) -> &'static str {
        match self.settings.vector_type {
            VectorType::Float32 => "vector",
            VectorType::Float16 => "halfvec",
        }
    }

    /// Returns the SQL for a row's distance from the vector `$1`. Lower is nearer.
    ///
    /// The text differs by vector type, because prepared statements are cached by text and a
    /// collection may be recreated with another type.
    pub fn distance_sql(&self) -> String {
        let operator = match self.settings.metric {
            Metric::Cosine => "<=>",
            Metric::L2 => "<->",
            Metric::Dot => "<#>",
        };
        let vector = match self.settings.vector_type {
            VectorType::Float32 => " $1",
            VectorType::Float16 => " $1::halfvec",
        };

        ["embedding ", operator, vector].concat()
    }
}

/// Returns the quoted name of a shard's idempotency table.
pub fn idempotency_table(route: &ShardRoute) -> String {
    qualified(&route.schema, IDEMPOTENCY_TABLE)
}

/// Returns `"schema"."table"`.
fn qualified(schema: &str, table: &str) -> String {
    format!("{}.{}", escape_identifier(schema), escape_identifier(table))
}
