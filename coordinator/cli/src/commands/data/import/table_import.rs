//! The parts of a table's import that `follow` reuses: its arguments and its column mapping.

use super::field::EntryField;
use super::mapping::{Mapping, MappingOptions};
use super::postgres::{SelectedColumn, TablePlan, missing_table};
use super::table::{Record, Schema};
use super::{ImportArgs, StatedModel, prepare};
use crate::commands::data::follow;
use crate::commands::postgres::is_postgres_scheme;
use crate::output::CliOutput;
use crate::output::error::CommandError;
use atoll_client::Client;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::{CollectionName, Namespace};
use std::path::Path;

/// The number of rows from which `--create` derives the collection's settings.
const SAMPLE_ROWS: u64 = 1_000;

/// The arguments of an import from PostgreSQL.
pub(crate) struct TableImport<'a> {
    /// The URL after `://`. It may hold a password.
    pub(crate) address: &'a str,
    pub(crate) table: &'a str,
    pub(crate) collection: &'a CollectionName,
    /// The value of `--namespace`.
    pub(crate) namespace: Option<&'a Namespace>,
    /// The value of `--source-name`.
    pub(crate) source_name: Option<&'a str>,
    pub(crate) stated_model: StatedModel<'a>,
    pub(crate) rejects: Option<&'a Path>,
    pub(crate) restart: bool,
    pub(crate) wait_for_index: bool,
    options: &'a MappingOptions,
}

/// A table's columns, and their assignment to an entry's fields.
pub(crate) struct TableMapping {
    pub(crate) plan: TablePlan,
    mapping: Mapping,
}

/// Creates the collection for `--create`, and then mirrors, follows or verifies the table.
pub(super) async fn run(mut args: ImportArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    args.limit = Some(SAMPLE_ROWS);

    let url = args.source.to_str().and_then(|url| url.split_once("://"));
    let address = url.filter(|(scheme, _)| is_postgres_scheme(scheme) && args.more_sources.is_empty());
    let (Some((_, address)), Some(table)) = (address, &args.table) else {
        return Err(CommandError::Usage("the source must be one URL: postgres://USER@HOST/DATABASE".to_owned()));
    };

    let collection = &args.collection.collection;
    if args.create
        && client.get_collection(collection).await.is_err_and(|error| error.is(ProblemCode::CollectionNotFound))
    {
        // The mapping is printed later, together with the source's tag.
        let without_mapping = CliOutput::detect(true);
        Box::pin(prepare(&args, client, &without_mapping)).await?;
    }

    let import = TableImport {
        address,
        table,
        collection,
        namespace: args.mapping.namespace.as_ref(),
        source_name: args.source_name.as_deref(),
        stated_model: args.stated_model(),
        rejects: args.rejects.as_deref(),
        restart: args.restart,
        wait_for_index: args.wait_for_index,
        options: &args.mapping,
    };
    follow::run(import, &args.follow, client, output).await
}

impl TableImport<'_> {
    /// Applies the mapping options to a table.
    pub(crate) fn map(&self, plan: TablePlan) -> Result<TableMapping, CommandError> {
        let mapping = Mapping::resolve(self.options, &plan.schema).map_err(CommandError::Usage)?;
        Ok(TableMapping { plan, mapping })
    }

    /// Returns a text that differs whenever the mapping options differ.
    pub(crate) fn describe_options(&self) -> String {
        format!("{:?} {:?}", self.options, self.stated_model.model)
    }

    pub(crate) fn missing_table(&self) -> CommandError {
        missing_table(self.table)
    }
}

impl TableMapping {
    /// Returns the import line of a row that is a JSON object, and the reason to reject it, if any.
    /// The line has the entry's ID even if the row has only the [`Self::id_columns`].
    pub(crate) fn to_line(&self, row: &str) -> (Vec<u8>, Option<String>) {
        self.mapping.to_line(0, Record::from_json(1, row.as_bytes()), None)
    }

    /// Returns the lines that an import prints about its mapping.
    pub(crate) fn describe(&self) -> Vec<String> {
        self.mapping.describe(&self.plan.schema, None)
    }

    /// Like [`Self::describe`], without the columns that become metadata.
    pub(crate) fn describe_fields(&self) -> Vec<String> {
        self.mapping.describe(&Schema::default(), None)
    }

    pub(crate) fn vector_column(&self) -> Option<&str> {
        self.columns_of(EntryField::Vector).next().map(|(column, _)| column.name.as_str())
    }

    /// Returns the columns of the key, and for each whether the key has its entire value.
    pub(crate) fn key_columns(&self) -> impl Iterator<Item = (&SelectedColumn, bool)> {
        self.columns_of(EntryField::Key)
    }

    /// Like [`Self::key_columns`], for the namespace and the key.
    pub(crate) fn id_columns(&self) -> impl Iterator<Item = (&SelectedColumn, bool)> {
        self.columns_of(EntryField::Namespace).chain(self.key_columns())
    }

    fn columns_of(&self, field: EntryField) -> impl Iterator<Item = (&SelectedColumn, bool)> {
        let find = |name: &str| self.plan.columns.iter().find(|column| column.name == name);
        self.mapping.source_columns(field).into_iter().filter_map(move |(name, is_whole)| Some((find(name)?, is_whole)))
    }
}
