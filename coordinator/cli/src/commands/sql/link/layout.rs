//! The cluster's shards and collections, and the foreign servers and tables that expose them.

use crate::output::error::CommandError;
use atoll_client::Client;
use atoll_proto::api::collection::{CollectionList, CollectionState};
use atoll_proto::api::sql::{SqlShard, SqlShardList};
use atoll_proto::internal::sql_access::{ISOLATED_WATCHDOG_APPLICATION_NAME, WATCHDOG_APPLICATION_NAME};
use atoll_proto::{CollectionName, Distribution, SqlLoginName, VectorType};
use serde::Serialize;
use std::collections::BTreeMap;

/// The cluster state that a link depends on. A link needs a refresh when this changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Layout {
    /// The shards of one catalog version, which hold every row exactly once.
    pub(super) shards: Vec<SqlShard>,
    /// The copy of the reference collections that serves reads.
    reference: SqlShard,
    pub(super) collections: Vec<LinkedCollection>,
}

/// An active collection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LinkedCollection {
    pub(super) name: CollectionName,
    /// The name of its tables on the workers.
    table: CollectionName,
    distribution: Distribution,
    /// The name of the pgvector type, or `None` if the collection has no vectors.
    vector_type: Option<&'static str>,
}

/// The objects to create. The SQL scripts read this as JSON.
#[derive(Debug, Serialize)]
pub(super) struct LinkPlan<'a> {
    /// The schema of the foreign tables, which is new for every refresh.
    pub(super) table_schema: String,
    pub(super) login: &'a SqlLoginName,
    role: String,
    pub(super) ca_file: Option<&'a str>,
    /// The `application_name` of the session that shows that a server's agent is running.
    watchdog: &'static str,
    /// The name of that session while the agent's group may have been removed.
    isolated_watchdog: &'static str,
    servers: Vec<ForeignServer<'a>>,
    tables: Vec<ForeignTable<'a>>,
}

/// A group's primary.
#[derive(Debug, Serialize)]
struct ForeignServer<'a> {
    /// Also the name of the foreign table that lists the server's sessions.
    name: String,
    group: &'a str,
    host: &'a str,
    port: u16,
    database: &'a str,
    tls: bool,
}

/// A collection's table in one shard, or a reference collection's table.
#[derive(Debug, Serialize)]
struct ForeignTable<'a> {
    name: String,
    server: String,
    group: &'a str,
    schema: &'a str,
    collection: &'a CollectionName,
    remote_table: &'a CollectionName,
    is_reference: bool,
    vector_type: Option<&'static str>,
}

impl Layout {
    pub(super) async fn fetch(client: &Client) -> Result<Self, CommandError> {
        let SqlShardList { shards } = client.get("/v1/sql/shards").await?.json()?;
        let reference = client.get("/v1/sql/reference").await?.json()?;
        let list: CollectionList = client.get("/v1/collections").await?.json()?;

        let active = list.collections.into_iter().filter(|collection| collection.state == CollectionState::Active);
        let collections = active.map(|collection| LinkedCollection {
            table: collection.table.unwrap_or_else(|| collection.name.clone()),
            name: collection.name,
            distribution: collection.settings.distribution,
            vector_type: collection.settings.dimensions.map(|_| type_name(collection.settings.vector_type)),
        });

        Ok(Self { shards, reference, collections: collections.collect() })
    }

    /// Returns the extensions that the linked database needs.
    pub(super) fn extensions(&self) -> &'static [&'static str] {
        let has_vectors = self.collections.iter().any(|collection| collection.vector_type.is_some());
        if has_vectors { &["postgres_fdw", "vector"] } else { &["postgres_fdw"] }
    }

    /// Returns the objects of a link whose foreign tables are in `table_schema`.
    pub(super) fn plan<'a>(
        &'a self,
        table_schema: String,
        login: &'a SqlLoginName,
        ca_file: Option<&'a str>,
    ) -> LinkPlan<'a> {
        // Servers are numbered, because a group's name can be as long as an identifier.
        let mut servers = BTreeMap::new();
        for SqlShard { group, host, port, database, tls, .. } in self.shards.iter().chain([&self.reference]) {
            let name = format!("{table_schema}_{}", servers.len() + 1);
            servers.entry(group).or_insert(ForeignServer { name, group, host, port: *port, database, tls: *tls });
        }

        let mut tables = Vec::new();
        for LinkedCollection { name: collection, table, distribution, vector_type } in &self.collections {
            let sources: Vec<(String, &SqlShard)> = match distribution {
                Distribution::Hash => self.shards.iter().map(|shard| (format!("s{}", shard.shard), shard)).collect(),
                Distribution::Reference => vec![("reference".to_owned(), &self.reference)],
            };

            tables.extend(sources.into_iter().map(|(prefix, source)| ForeignTable {
                name: format!("{prefix}_{collection}"),
                server: servers[&source.group].name.clone(),
                group: &source.group,
                schema: &source.schema,
                collection,
                remote_table: table,
                is_reference: *distribution == Distribution::Reference,
                vector_type: *vector_type,
            }));
        }

        let servers = servers.into_values().collect();
        LinkPlan {
            table_schema,
            login,
            role: login.role(),
            ca_file,
            watchdog: WATCHDOG_APPLICATION_NAME,
            isolated_watchdog: ISOLATED_WATCHDOG_APPLICATION_NAME,
            servers,
            tables,
        }
    }
}

fn type_name(vector_type: VectorType) -> &'static str {
    match vector_type {
        VectorType::Float32 => "vector",
        VectorType::Float16 => "halfvec",
    }
}
