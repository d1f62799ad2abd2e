//! Streams a PostgreSQL table or view from one read-only snapshot.
//!
//! No message contains the URL, because it may hold a password.

use super::field::EntryField;
use super::reader::ImportInputError;
use super::table::{Record, Schema, TabularInput};
use crate::commands::postgres::connect;
use crate::output::error::CommandError;
use atoll_proto::error_chain;
use futures::StreamExt;
use postgres_protocol::escape::escape_identifier;
use std::io;
use tokio::runtime::Handle;
use tokio_postgres::Client;

/// The types that are read as text. An array becomes a JSON array without a cast.
const EXTENSION_VECTOR_TYPES: [&str; 3] = ["vector", "halfvec", "ruvector"];
const ARRAY_VECTOR_TYPES: [&str; 2] = ["_float4", "_float8"];

const BEGIN: &str = "begin isolation level repeatable read read only;
    set local statement_timeout = 0;
    set local extra_float_digits = 3;
    set local timezone = 'UTC'";
/// PostgreSQL may choose a RuVector index to count a table's rows, and that scan returns none.
const AVOID_RUVECTOR_INDEXES: &str = "select set_config(name, 'off', true)
    from pg_extension, unnest(array['enable_indexscan', 'enable_indexonlyscan', 'enable_bitmapscan']) as name
    where extname = 'ruvector'";
const FIND_TABLE: &str = "select oid, oid::regclass::text, relname::text, relnamespace::regnamespace::text
    from pg_class where oid = to_regclass($1::text)";
/// Omits `tsvector` columns, which are derived from the text.
const LIST_COLUMNS: &str = "select a.attname::text, t.typname::text,
        exists (select from pg_constraint c
            where c.conrelid = a.attrelid and c.contype = 'p' and a.attnum = any (c.conkey))
    from pg_attribute a join pg_type t on t.oid = a.atttypid
    where a.attrelid = $1 and a.attnum > 0 and not a.attisdropped and t.typname <> 'tsvector'
    order by a.attnum";

/// The layout of langchain-postgres's `PGVector`, with the name from its collection table.
const PGVECTOR_LAYOUT: &[(EntryField, &str)] = &[
    (EntryField::Namespace, "collection"),
    (EntryField::Key, "id"),
    (EntryField::Value, "document"),
    (EntryField::Vector, "embedding"),
    (EntryField::Metadata, "cmetadata"),
];
/// The layout of langchain-postgres's `PGVectorStore`.
const PGVECTOR_STORE_LAYOUT: &[(EntryField, &str)] = &[
    (EntryField::Key, "langchain_id"),
    (EntryField::Value, "content"),
    (EntryField::Vector, "embedding"),
    (EntryField::Metadata, "langchain_metadata"),
];

/// The columns to select from a table or view, which has the alias `e`.
pub(crate) struct TablePlan {
    pub(crate) oid: u32,
    quoted_name: String,
    pub(crate) columns: Vec<SelectedColumn>,
    pub(super) schema: Schema,
}

/// One column of a [`TablePlan`].
pub(crate) struct SelectedColumn {
    pub(super) name: String,
    expression: String,
    /// The table's columns that the expression reads.
    pub(crate) inputs: Vec<String>,
    /// Whether the value is anything but the only input.
    pub(crate) is_computed: bool,
}

impl SelectedColumn {
    /// Selects a column of the table. `cast` is empty, or converts it to text.
    fn plain(name: &str, cast: &str) -> Self {
        let expression = format!("e.{}{cast}", escape_identifier(name));
        Self { name: name.to_owned(), expression, inputs: vec![name.to_owned()], is_computed: false }
    }

    fn computed(name: &str, expression: String, inputs: &[&str]) -> Self {
        let inputs = inputs.iter().map(|input| (*input).to_owned()).collect();
        Self { name: name.to_owned(), expression, inputs, is_computed: true }
    }

    /// Returns the item of the select list.
    pub(crate) fn to_sql(&self) -> String {
        format!("{} as {}", self.expression, escape_identifier(&self.name))
    }
}

/// Starts to read up to `limit` rows of `table`. `address` is the URL after `://`.
///
/// The rows must be consumed on a blocking thread, while the runtime drives the connection.
pub(super) async fn open(address: &str, table: &str, limit: Option<u64>) -> Result<TabularInput, CommandError> {
    let client = connect(address, "the source database").await?;
    let failed = |error: tokio_postgres::Error| {
        CommandError::Failed(format!("failed to read table {table}: {}", error_chain(&error)))
    };

    client.batch_execute(BEGIN).await.map_err(failed)?;
    client.batch_execute(AVOID_RUVECTOR_INDEXES).await.map_err(failed)?;
    let plan = plan_table(&client, table).await.map_err(failed)?;
    let TablePlan { quoted_name, columns, schema, .. } = plan.ok_or_else(|| missing_table(table))?;

    let columns: Vec<String> = columns.iter().map(SelectedColumn::to_sql).collect();
    let limit =
        limit.and_then(|rows| i64::try_from(rows).ok()).map_or_else(String::new, |rows| format!("limit {rows}"));
    let query = format!("select {} from {quoted_name} e {limit}", columns.join(", "));

    let count_query = format!("select count(*) from ({query}) source_row");
    let count: i64 = client.query_one(count_query.as_str(), &[]).await.map_err(failed)?.get(0);

    let row_query = format!("select to_json(source_row.*)::text from ({query}) source_row");
    let mut rows = Box::pin(client.query_raw(row_query.as_str(), Vec::<String>::new()).await.map_err(failed)?);
    let runtime = Handle::current();
    let records = (1_u64..).map_while(move |position| {
        // The connection stays open for as long as its client exists.
        let _client = &client;
        let record = match runtime.block_on(rows.next())? {
            Ok(row) => Ok(Record::from_json(position, row.get::<_, &str>(0).as_bytes())),
            Err(error) => {
                Err(ImportInputError::ReadRow { row: position, source: io::Error::other(error_chain(&error)) })
            }
        };
        Some(record)
    });

    Ok(TabularInput { schema, rows: u64::try_from(count).ok(), records: Box::new(records) })
}

pub(super) fn missing_table(table: &str) -> CommandError {
    CommandError::Failed(format!(
        "the source database has no table {table}; pass --table as SCHEMA.TABLE, with double quotes around names \
         that have capital letters or hyphens"
    ))
}

/// Returns `None` if the table does not exist.
pub(crate) async fn plan_table(client: &Client, table: &str) -> Result<Option<TablePlan>, tokio_postgres::Error> {
    let Some(found) = client.query_opt(FIND_TABLE, &[&table]).await? else {
        return Ok(None);
    };
    let oid: u32 = found.get(0);
    let quoted_name: String = found.get(1);
    let table_name: &str = found.get(2);
    let quoted_schema: &str = found.get(3);

    let mut schema = Schema::default();
    let mut columns = Vec::new();
    for column in client.query(LIST_COLUMNS, &[&oid]).await? {
        let name: String = column.get(0);
        let type_name: &str = column.get(1);
        let is_key: bool = column.get(2);

        let is_extension_type = EXTENSION_VECTOR_TYPES.contains(&type_name);
        columns.push(SelectedColumn::plain(&name, if is_extension_type { "::text" } else { "" }));
        if is_extension_type || ARRAY_VECTOR_TYPES.contains(&type_name) {
            schema.vector_columns.push(name.clone());
        }
        if is_key {
            schema.primary_key.push(name.clone());
        }
        schema.columns.push(name);
    }

    let has = |name: &str| schema.columns.iter().any(|column| column == name);
    if table_name == "langchain_pg_embedding" && has("collection_id") {
        // Tables from before langchain-postgres have `custom_id` and `uuid` instead of `id`.
        let id = if has("id") {
            SelectedColumn::plain("id", "")
        } else {
            SelectedColumn::computed("id", "coalesce(e.custom_id, e.uuid::text)".to_owned(), &["custom_id", "uuid"])
        };
        let lookup =
            format!("(select c.name from {quoted_schema}.langchain_pg_collection c where c.uuid = e.collection_id)");
        let columns = vec![
            SelectedColumn::computed("collection", lookup, &["collection_id"]),
            id,
            SelectedColumn::plain("document", ""),
            SelectedColumn::plain("embedding", "::text"),
            SelectedColumn::plain("cmetadata", ""),
        ];

        let names = columns.iter().map(|column| column.name.clone()).collect();
        let schema = Schema { columns: names, langchain_layout: PGVECTOR_LAYOUT, ..Schema::default() };
        return Ok(Some(TablePlan { oid, quoted_name, columns, schema }));
    }

    if has("langchain_id") && has("content") && has("embedding") {
        schema.langchain_layout = PGVECTOR_STORE_LAYOUT;
    }

    Ok(Some(TablePlan { oid, quoted_name, columns, schema }))
}
