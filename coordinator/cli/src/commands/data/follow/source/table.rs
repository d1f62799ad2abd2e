//! Reads a table's rows, and converts them with the import's column mapping.

use super::Connection;
use crate::commands::data::follow::changes::IdValues;
use crate::commands::data::follow::error::FollowError;
use crate::commands::data::follow::layout::{Column, IdColumns, TableLayout};
use crate::commands::data::follow::row::{RowKey, RowName, SourceRow, parse_id};
use crate::commands::data::follow::target::Target;
use crate::commands::data::import::{SelectedColumn, TableImport, TableMapping, plan_table};
use crate::output::{CliOutput, print_stderr, to_single_line};
use atoll_proto::CollectionSettings;
use postgres_protocol::escape::escape_identifier;
use std::collections::BTreeSet;
use tokio_postgres::types::ToSql;

const DESCRIBE_TABLE: &str = include_str!("describe_table.sql");

/// A table or view with its mapping, as of one read of the catalog.
pub(crate) struct SourceTable {
    mapping: TableMapping,
    layout: TableLayout,
    id: IdColumns,
    /// The columns of the unique index by which rows are read. Empty if there is none.
    row_key: Vec<Column>,
    settings: CollectionSettings,
    tag: String,
}

/// The columns that a query returns.
#[derive(Clone, Copy)]
pub(super) enum Projection {
    AllColumns,
    IdColumns,
}

/// A row before its columns are mapped.
pub(super) struct SelectedRow {
    pub(super) key: RowKey,
    /// An object with one member per column.
    pub(super) json: String,
}

impl SourceTable {
    /// Fails if the mapping is ambiguous, or if the collection would reject every row.
    pub(crate) async fn load(
        connection: &Connection,
        import: &TableImport<'_>,
        target: &Target,
    ) -> Result<Self, FollowError> {
        let client = &connection.client;
        let plan = plan_table(client, import.table).await?.ok_or_else(|| import.missing_table())?;

        let description: String = client.query_one(DESCRIBE_TABLE, &[&plan.oid]).await?.get(0);
        let unreadable = |error| FollowError::fatal(format!("failed to read the source's catalog: {error}"));
        let layout: TableLayout = serde_json::from_str(&description).map_err(unreadable)?;

        let mapping = import.map(plan)?;
        let id = find_id_columns(&mapping, &layout);
        let row_key = layout.find_row_key(&id).unwrap_or_default();

        let table = Self {
            mapping,
            layout,
            id,
            row_key,
            settings: target.collection.settings.clone(),
            tag: target.tag.clone(),
        };
        if table.has_vectors() {
            import.stated_model.check(&target.collection)?;
        }

        table.check_vectors(import)?;
        Ok(table)
    }

    /// Fails with the statements that make the table followable.
    pub(crate) fn check_followable(&self) -> Result<(), FollowError> {
        let key_columns = whole_inputs(self.mapping.key_columns());
        self.layout.check_followable(&self.id, &key_columns).map_err(FollowError::fatal)
    }

    pub(crate) fn print_mapping(&self, output: &CliOutput) {
        if output.json {
            return;
        }

        for line in self.mapping.describe() {
            print_stderr(to_single_line(&line, None));
        }
        print_stderr(to_single_line(&format!("added to tags: {}", self.tag), None));
    }

    /// Returns the quoted name.
    pub(crate) fn name(&self) -> &str {
        &self.layout.name
    }

    pub(crate) fn oid(&self) -> u32 {
        self.mapping.plan.oid
    }

    pub(crate) fn describe_fields(&self) -> Vec<String> {
        self.mapping.describe_fields()
    }

    /// Includes the row key's columns, because a copy saves its position as a row key.
    pub(crate) fn schema_hash(&self) -> String {
        let row_key: Vec<&str> = self.row_key.iter().map(|column| column.name.as_str()).collect();
        format!("{:.16} {}", self.layout.schema_hash, row_key.join(","))
    }

    pub(crate) fn estimated_rows(&self) -> Option<u64> {
        Some(self.layout.estimated_rows).filter(|rows| *rows > 0)
    }

    pub(crate) fn id_columns(&self) -> &[Column] {
        &self.id.all
    }

    pub(crate) fn has_vectors(&self) -> bool {
        self.mapping.vector_column().is_some()
    }

    pub(crate) fn has_row_key(&self) -> bool {
        !self.row_key.is_empty()
    }

    /// Returns whether an ID depends on another table, whose row may be gone when a delete is decoded.
    pub(crate) fn looks_up_ids(&self) -> bool {
        self.mapping.id_columns().any(|(column, _)| column.is_computed)
    }

    /// Converts the values that changes have recorded. It reads no row of the table.
    pub(crate) async fn name_rows(
        &self,
        connection: &Connection,
        rows: &BTreeSet<IdValues>,
    ) -> Result<Vec<RowName>, FollowError> {
        let columns = &self.id.all;
        let arrays: Vec<Vec<Option<&str>>> =
            (0..columns.len()).map(|index| rows.iter().map(|row| row[index].as_deref()).collect()).collect();

        let query = format!("{} from ({}) e", self.select(Projection::IdColumns), select_parameters(columns));
        let rows = run(connection, &query, &arrays).await?;
        Ok(rows.into_iter().map(|row| self.to_row_name(row)).collect())
    }

    /// Returns the rows that now have the keys of `names`.
    pub(crate) async fn read_rows(
        &self,
        connection: &Connection,
        names: &[RowName],
    ) -> Result<Vec<SourceRow>, FollowError> {
        debug_assert!(self.has_row_key(), "rows are read by a unique index");

        // A name from before a schema change may have another key. The copy covers its row.
        let names = names.iter().filter(|name| name.key.len() == self.row_key.len());
        let arrays: Vec<Vec<Option<&str>>> = (0..self.row_key.len())
            .map(|index| names.clone().map(|name| Some(name.key[index].as_str())).collect())
            .collect();

        let select = self.select(Projection::AllColumns);
        let query = format!(
            "{select} from {} e where ({}) in ({})",
            self.name(),
            self.key_list(""),
            select_parameters(&self.row_key)
        );
        let rows = run(connection, &query, &arrays).await?;
        Ok(rows.into_iter().map(|row| self.to_source_row(row)).collect())
    }

    /// Returns up to `limit` rows whose keys follow `after`, in key order.
    pub(super) async fn read_after(
        &self,
        connection: &Connection,
        projection: Projection,
        after: Option<&RowKey>,
        limit: usize,
    ) -> Result<Vec<SelectedRow>, FollowError> {
        let key = self.key_list("");
        let mut condition = String::new();
        let mut arrays = Vec::new();

        if let Some(after) = after {
            let cast = |(number, column): (usize, &Column)| format!("($1::text[])[{number}]::{}", column.type_name);
            let bounds: Vec<String> = (1..).zip(&self.row_key).map(cast).collect();
            condition = format!("where ({key}) > ({})", bounds.join(", "));
            arrays.push(after.iter().map(|value| Some(value.as_str())).collect());
        }

        let query =
            format!("{} from {} e {condition} order by {key} limit {limit}", self.select(projection), self.name());
        run(connection, &query, &arrays).await
    }

    pub(super) async fn open_cursor(&self, connection: &Connection, projection: Projection) -> Result<(), FollowError> {
        let statement =
            format!("declare source_rows no scroll cursor for {} from {} e", self.select(projection), self.name());
        Ok(connection.client.batch_execute(&statement).await?)
    }

    /// Returns up to `limit` rows from the cursor.
    pub(super) async fn fetch(connection: &Connection, limit: usize) -> Result<Vec<SelectedRow>, FollowError> {
        run(connection, &format!("fetch {limit} from source_rows"), &[]).await
    }

    pub(super) fn to_source_row(&self, row: SelectedRow) -> SourceRow {
        let (line, defect) = self.mapping.to_line(&row.json);
        SourceRow::new(row.key, line, defect, &self.tag, &self.settings)
    }

    pub(super) fn to_row_name(&self, row: SelectedRow) -> RowName {
        let (line, _) = self.mapping.to_line(&row.json);
        RowName { key: row.key, id: parse_id(&line) }
    }

    /// Returns the `select` clause of a [`SelectedRow`], for a table with the alias `e`.
    fn select(&self, projection: Projection) -> String {
        let columns: BTreeSet<String> = match projection {
            Projection::AllColumns => self.mapping.plan.columns.iter().map(SelectedColumn::to_sql).collect(),
            Projection::IdColumns => self.mapping.id_columns().map(|(column, _)| column.to_sql()).collect(),
        };

        format!(
            "select array[{}]::text[], (select to_json(source_row.*)::text from (select {}) source_row)",
            self.key_list("::text"),
            Vec::from_iter(columns).join(", ")
        )
    }

    fn key_list(&self, cast: &str) -> String {
        let columns: Vec<String> =
            self.row_key.iter().map(|column| format!("e.{}{cast}", escape_identifier(&column.name))).collect();
        columns.join(", ")
    }

    /// A rejected row loses its entry, so a mismatch of all rows must stop the command instead.
    fn check_vectors(&self, import: &TableImport<'_>) -> Result<(), FollowError> {
        let table = self.name();
        let collection = import.collection;
        let column = self.mapping.vector_column();
        let declared = column.and_then(|name| self.layout.column(name)?.dimensions);

        let message = match (column, self.settings.dimensions) {
            (None, Some(_)) if self.settings.embedder.is_none() => {
                format!(
                    "{table} has no vector column, and collection {collection} has no embedder; pass --vector-column"
                )
            }
            (Some(column), None) => {
                format!("collection {collection} does not store vectors; pass --exclude-columns {column}")
            }
            (Some(column), Some(expected)) if declared.is_some_and(|declared| declared != expected) => format!(
                "column `{column}` has {} dimensions, but collection {collection} expects {expected}; create another \
                 collection for it, or pass --exclude-columns {column} if an embedder computes the vectors",
                declared.unwrap_or_default()
            ),
            _ => return Ok(()),
        };
        Err(FollowError::fatal(message))
    }
}

fn find_id_columns(mapping: &TableMapping, layout: &TableLayout) -> IdColumns {
    let inputs: BTreeSet<&String> = mapping.id_columns().flat_map(|(column, _)| &column.inputs).collect();
    let all = layout.columns.iter().filter(|column| inputs.contains(&column.name)).cloned().collect();

    IdColumns { all, whole: whole_inputs(mapping.id_columns()) }
}

/// Returns the table's columns whose entire value is in one of the selected `columns`.
fn whole_inputs<'a>(columns: impl Iterator<Item = (&'a SelectedColumn, bool)>) -> Vec<String> {
    let whole = columns.filter(|(column, is_whole)| *is_whole && !column.is_computed);
    let names: BTreeSet<&String> = whole.flat_map(|(column, _)| &column.inputs).collect();
    names.into_iter().cloned().collect()
}

/// Returns a query for rows with `columns`. Each column's values are one text array parameter.
fn select_parameters(columns: &[Column]) -> String {
    let mut casts = Vec::new();
    let mut arrays = Vec::new();
    let mut aliases = Vec::new();
    for (number, column) in (1..).zip(columns) {
        casts.push(format!("c{number}::{} as {}", column.type_name, escape_identifier(&column.name)));
        arrays.push(format!("${number}::text[]"));
        aliases.push(format!("c{number}"));
    }

    format!("select {} from unnest({}) as given ({})", casts.join(", "), arrays.join(", "), aliases.join(", "))
}

async fn run(
    connection: &Connection,
    query: &str,
    arrays: &[Vec<Option<&str>>],
) -> Result<Vec<SelectedRow>, FollowError> {
    let parameters: Vec<&(dyn ToSql + Sync)> = arrays.iter().map(|array| array as &(dyn ToSql + Sync)).collect();
    let rows = connection.client.query(query, &parameters).await?;

    // A key has a null only in a change from before its column became NOT NULL.
    let mut selected = Vec::new();
    for row in rows {
        let key: Vec<Option<String>> = row.try_get(0)?;
        selected.push(SelectedRow { key: key.into_iter().flatten().collect(), json: row.try_get(1)? });
    }

    Ok(selected)
}
