//! Lists the shard and reference schemas that exist on the server, with their tables and vector
//! indexes.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::schema::sql::table_spec::parse_collection_id;
use atoll_proto::CollectionId;
use serde::Deserialize;
use std::collections::BTreeMap;

/// A snapshot of Atoll's schemas on the server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExistingSchemas {
    /// The tables, by schema name and then by table name.
    pub schemas: BTreeMap<String, BTreeMap<String, ExistingTable>>,
}

/// A table in one of Atoll's schemas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExistingTable {
    /// The collection ID from the table's comment. `None` if the comment is missing or not Atoll's.
    pub collection: Option<CollectionId>,
    /// False for an `UNLOGGED` table.
    pub logged: bool,
    /// The vector indexes by name.
    pub vector_indexes: BTreeMap<String, ExistingVectorIndex>,
}

/// An `hnsw` or `vchordrq` index. The storage parameters apply only to `hnsw`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExistingVectorIndex {
    /// False while a concurrent build runs, and after one failed.
    pub valid: bool,
    /// True if a session is building the index now.
    pub building: bool,
    /// The storage parameter `m`.
    pub m: u32,
    /// The storage parameter `ef_construction`.
    pub ef_construction: u32,
}

#[derive(Debug, Deserialize)]
struct IndexRow {
    name: String,
    valid: bool,
    #[serde(default)]
    building: bool,
    options: Option<Vec<String>>,
}

impl ExistingSchemas {
    /// Reads the snapshot from PostgreSQL's system catalogs.
    pub async fn read(session: &PgSession) -> Result<Self, PgError> {
        let mut existing = Self::default();
        for row in session.query("list the existing schemas", include_str!("existing.sql"), &[]).await? {
            let tables = existing.schemas.entry(row.get("schema")).or_default();
            // An empty schema yields one row with a NULL table name.
            let Some(name) = row.get::<_, Option<String>>("table_name") else {
                continue;
            };

            let comment: Option<String> = row.get("comment");
            let indexes: Option<String> = row.get("vector_indexes");
            let table = ExistingTable {
                collection: comment.as_deref().and_then(parse_collection_id),
                logged: row.get("logged"),
                vector_indexes: indexes.map(|json| parse_indexes(&json)).unwrap_or_default(),
            };
            tables.insert(name, table);
        }
        Ok(existing)
    }
}

fn parse_indexes(json: &str) -> BTreeMap<String, ExistingVectorIndex> {
    let rows: Vec<IndexRow> = serde_json::from_str(json).unwrap_or_default();

    let mut indexes = BTreeMap::new();
    for row in rows {
        let options = row.options.unwrap_or_default();
        let option = |name: &str, default: u32| {
            let value = options.iter().find_map(|option| option.strip_prefix(name)?.strip_prefix('='));
            value.and_then(|value| value.parse().ok()).unwrap_or(default)
        };

        // The fallbacks are pgvector's defaults.
        let m = option("m", 16);
        let ef_construction = option("ef_construction", 64);
        indexes.insert(row.name, ExistingVectorIndex { valid: row.valid, building: row.building, m, ef_construction });
    }
    indexes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_options_are_parsed_with_defaults() {
        let json = r#"[{"name":"_c_hnsw","valid":true,"options":["m=32","ef_construction=128"]},
                       {"name":"_c_hnsw_new","valid":false,"building":true,"options":null}]"#;
        let indexes = parse_indexes(json);
        assert_eq!(
            indexes["_c_hnsw"],
            ExistingVectorIndex { valid: true, building: false, m: 32, ef_construction: 128 }
        );
        let unfinished = ExistingVectorIndex { valid: false, building: true, m: 16, ef_construction: 64 };
        assert_eq!(indexes["_c_hnsw_new"], unfinished);
    }
}
