//! Maps a source's columns to the fields of an entry.

pub(super) mod literal;
mod member_path;
pub(super) mod numbered_columns;
#[cfg(test)]
mod tests;

use super::field::{EntryField, infer_type, to_cell, to_text};
use super::reader::SERVER_ASSIGNED_FIELDS;
use super::table::{Cells, Defect, Record, Schema};
use crate::output::to_single_line;
use atoll_proto::Namespace;
use atoll_proto::types::exact_number;
use atoll_proto::types::json::PlainJson;
use member_path::MemberPath;
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::{BTreeMap, BTreeSet};

/// The field that holds a defective row's original form. An import rejects it as unknown, so the
/// incomplete entry cannot be imported from the file of rejected rows by accident.
const REJECTED_ROW_FIELD: &str = "rejected_row";
/// The namespace if the source has none. The LangChain adapter has the same default.
const DEFAULT_NAMESPACE: &str = "default";
/// The names under which pandas stores a data frame's unnamed index.
const INDEX_COLUMNS: [&str; 2] = ["Unnamed: 0", "__index_level_0__"];
/// The layout of the tables of LlamaIndex's `PGVectorStore`, whose `id` is only a serial number.
const LLAMA_INDEX_LAYOUT: Layout = &[
    (EntryField::Key, "node_id"),
    (EntryField::Value, "text"),
    (EntryField::Vector, "embedding"),
    (EntryField::Metadata, "metadata_"),
];
/// An error abbreviates a longer list of columns.
const MAX_COLUMN_LIST_CHARS: usize = 500;

/// The column of each field in a framework's table.
type Layout = &'static [(EntryField, &'static str)];

/// The options that map columns. An empty column name turns off the detection for that field. A
/// name such as `payload.user_id` selects a member of a JSON column.
#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
#[command(next_help_heading = "Column mapping")]
pub(super) struct MappingOptions {
    /// Put all entries in this namespace (default: the `namespace` column, or `default`).
    #[arg(short, long, value_name = "NAMESPACE", conflicts_with = "namespace_column")]
    pub(super) namespace: Option<Namespace>,
    /// Column with the namespace.
    #[arg(long, value_name = "COLUMN")]
    namespace_column: Option<String>,
    /// Column with the key (default: the primary key, `key`, `id` or `_id`). The values of several
    /// columns are joined with colons.
    #[arg(long, value_name = "COLUMN,…", value_delimiter = ',')]
    key_column: Vec<String>,
    /// Use row numbers as keys, starting at 0 and continuing through all files.
    #[arg(long, conflicts_with = "key_column")]
    pub(super) row_keys: bool,
    /// Column with the text (default: `value`, `text`, `content`, `document` or `page_content`).
    #[arg(long, value_name = "COLUMN")]
    value_column: Option<String>,
    /// Column with the vector (default: the only column of a vector type, `vector`, `embedding`,
    /// `embeddings` or `emb`, or else numbered columns such as 0,1,2).
    #[arg(long, value_name = "COLUMN", conflicts_with = "vectors")]
    vector_column: Option<String>,
    /// Column with the tags, as a list or separated by commas (default: `tags`).
    #[arg(long, value_name = "COLUMN")]
    tags_column: Option<String>,
    /// Column with a JSON object, to which unmapped columns are added (default: `metadata`).
    #[arg(long, value_name = "COLUMN")]
    metadata_column: Option<String>,
    /// Column with the creation time, in UTC unless it has an offset (default: `created_at`).
    #[arg(long, value_name = "COLUMN")]
    created_at_column: Option<String>,
    /// Do not import these columns.
    #[arg(long, value_name = "COLUMN,…", value_delimiter = ',')]
    exclude_columns: Vec<String>,
    /// Store these columns as text in the metadata. Otherwise a CSV cell such as 12, 1.5 or true
    /// becomes a number or a boolean, whereas 007, 1.10 and 12E3 stay text.
    #[arg(long, value_name = "COLUMN,…", value_delimiter = ',')]
    text_columns: Vec<String>,
}

impl MappingOptions {
    /// Returns the namespace of the rows that have no namespace column.
    pub(super) fn fixed_namespace(&self) -> &str {
        self.namespace.as_ref().map_or(DEFAULT_NAMESPACE, |namespace| namespace.as_str())
    }

    /// Returns the options that apply to a source without columns.
    pub(super) fn without_columns(&self) -> Self {
        Self { namespace: self.namespace.clone(), ..Self::default() }
    }

    /// Returns the columns and paths that the options assign to a field or exclude.
    fn named_columns(&self) -> Vec<&str> {
        let stated = self.stated_columns().into_iter().filter_map(|(_, column)| column);
        let excluded = self.exclude_columns.iter().map(String::as_str);
        stated.chain(excluded).filter(|column| !column.is_empty()).collect()
    }

    /// Returns the column that the options state for each field. `None` leaves the field to
    /// detection, and an empty name means that it has no column.
    fn stated_columns(&self) -> [(EntryField, Option<&str>); 9] {
        let namespace = if self.namespace.is_some() { Some("") } else { self.namespace_column.as_deref() };
        let has_no_single_key = self.row_keys || self.key_column.len() > 1;
        let key = if has_no_single_key { Some("") } else { self.key_column.first().map(String::as_str) };

        [
            (EntryField::Namespace, namespace),
            (EntryField::Key, key),
            (EntryField::Value, self.value_column.as_deref()),
            (EntryField::Vector, self.vector_column.as_deref()),
            (EntryField::Tags, self.tags_column.as_deref()),
            (EntryField::Metadata, self.metadata_column.as_deref()),
            (EntryField::CreatedAt, self.created_at_column.as_deref()),
            (EntryField::TtlSeconds, None),
            (EntryField::VectorModel, None),
        ]
    }
}

/// The column of each field. All other columns become metadata.
#[derive(Debug)]
pub(super) struct Mapping {
    columns: BTreeMap<EntryField, String>,
    /// The columns of a key that has several, or else empty. They also become metadata.
    key_parts: Vec<String>,
    /// The members of JSON columns that are used like columns.
    paths: Vec<MemberPath>,
    /// The columns that are omitted although no option excludes them.
    ignored_columns: Vec<String>,
    /// The fields that are detected again in a row that lacks their column.
    detected_per_row: BTreeSet<EntryField>,
    options: MappingOptions,
    infers_types: bool,
    /// LangChain returns a null metadata column as `None`, so its nulls are stored.
    keeps_nulls: bool,
}

impl Mapping {
    /// Applies the options, and detects the columns of the other fields. The error states which
    /// option is needed.
    pub(super) fn resolve(options: &MappingOptions, schema: &Schema) -> Result<Self, String> {
        let named = options.named_columns();
        let mut key_parts = if options.key_column.len() > 1 { options.key_column.clone() } else { Vec::new() };
        let paths = find_paths(named.iter().copied().chain(key_parts.iter().map(String::as_str)), schema)?;
        if let Some(name) = options.text_columns.iter().find(|name| !schema.columns.contains(name)) {
            return Err(unknown_column(name, schema));
        }

        let layout = find_layout(schema);
        let mut unused: Vec<&str> = schema.columns.iter().map(String::as_str).collect();
        unused.retain(|column| !named.contains(column));

        let mut columns = BTreeMap::new();
        let mut detected_per_row = BTreeSet::new();
        for (field, column) in options.stated_columns() {
            // Keys from different columns could collide, so a row without the key's is rejected.
            if schema.is_open && column.is_none() && field != EntryField::Key {
                detected_per_row.insert(field);
            }

            let found = match column {
                Some("") => Vec::new(),
                Some(column) => vec![column],
                None => detect(field, schema, layout, &unused, columns.get(&EntryField::Namespace))?,
            };
            match found.as_slice() {
                [] => {}
                [column] => {
                    unused.retain(|other| other != column);
                    columns.insert(field, (*column).to_owned());
                }
                several => key_parts = several.iter().map(|column| (*column).to_owned()).collect(),
            }
        }

        let key_sources = [options.row_keys, columns.contains_key(&EntryField::Key), !key_parts.is_empty()];
        if !key_sources.contains(&true) {
            let all_columns = list_columns(schema);
            return Err(format!("no key column found; pass --row-keys, or --key-column with one of: {all_columns}"));
        }
        debug_assert_eq!(key_sources.iter().filter(|is_used| **is_used).count(), 1, "keys have exactly one source");

        Ok(Self {
            columns,
            key_parts,
            paths,
            ignored_columns: find_ignored(schema, layout, &unused),
            detected_per_row,
            options: options.clone(),
            infers_types: schema.is_untyped,
            keeps_nulls: !schema.langchain_layout.is_empty(),
        })
    }

    /// Returns whether the value has a column, or an option says that it has none. A path does not
    /// count, because no row may have its member.
    pub(super) fn is_value_settled(&self) -> bool {
        let has_column = self.columns.get(&EntryField::Value).is_some_and(|column| !self.is_path(column));
        has_column || self.options.value_column.as_deref() == Some("")
    }

    /// Returns the source's columns from which `field` is taken. The flag is false if the field has
    /// only a member of the column.
    pub(super) fn source_columns(&self, field: EntryField) -> Vec<(&str, bool)> {
        let key_parts = self.key_parts.iter().filter(|_| field == EntryField::Key);
        let names = self.columns.get(&field).into_iter().chain(key_parts);

        let mut columns = Vec::new();
        for name in names {
            let path = self.paths.iter().find(|path| path.name == *name);
            columns.push(path.map_or((name.as_str(), true), |path| (path.column.as_str(), false)));
        }

        columns
    }

    /// Returns one line per field that names its source. `vector_file` replaces the vector column.
    pub(super) fn describe(&self, schema: &Schema, vector_file: Option<&str>) -> Vec<String> {
        let mut sources = BTreeMap::from([
            (EntryField::Namespace, format!("\"{}\"", self.options.fixed_namespace())),
            (EntryField::Key, "the row number".to_owned()),
        ]);
        for (field, column) in &self.columns {
            sources.insert(*field, format!("column `{column}`"));
        }
        if !self.key_parts.is_empty() {
            sources.insert(EntryField::Key, format!("columns `{}`, joined with colons", self.key_parts.join("`, `")));
        }
        if let Some(file) = vector_file {
            sources.insert(EntryField::Vector, file.to_owned());
        }
        let mut lines: Vec<String> =
            sources.iter().map(|(field, source)| format!("{}: {source}", field.name())).collect();

        let others: Vec<&str> =
            schema.columns.iter().map(String::as_str).filter(|name| self.is_unmapped(name)).collect();
        if !others.is_empty() {
            lines.push(format!("added to metadata: {}", others.join(", ")));
        }
        if !self.ignored_columns.is_empty() {
            lines.push(format!("ignored: {}", self.ignored_columns.join(", ")));
        }

        lines
    }

    /// Returns the import line of the row with the 0-based `index`, without a newline, and the
    /// reason to reject the row, if any. `vector_base64` replaces the vector column.
    pub(super) fn to_line(
        &self,
        index: u64,
        record: Record,
        vector_base64: Option<String>,
    ) -> (Vec<u8>, Option<String>) {
        let Record { mut cells, mut defect, .. } = record;
        if let Some(original) = cells.remove(REJECTED_ROW_FIELD) {
            let reason = format!("the entry is incomplete; correct it, and remove `{REJECTED_ROW_FIELD}`");
            defect = Some(Defect { reason, original });
        }
        for path in &self.paths {
            path.extract(&mut cells, self.key_parts.contains(&path.name));
        }

        let mut columns = self.columns_of_row(&cells);
        let others =
            cells.iter().filter(|(name, _)| self.is_unmapped(name) && !columns.values().any(|used| used == name));
        let others: Vec<(&str, &RawValue)> = others.map(|(name, cell)| (name.as_str(), &**cell)).collect();

        let mut entry: BTreeMap<&str, Box<RawValue>> = BTreeMap::new();
        if !columns.contains_key(&EntryField::Namespace) {
            entry.insert("namespace", to_cell(self.options.fixed_namespace()));
        }
        if self.options.row_keys {
            entry.insert("key", to_cell(&index.to_string()));
        }
        if let Some(base64) = vector_base64 {
            columns.remove(&EntryField::Vector);
            entry.insert("vector", to_cell(&BTreeMap::from([("b64", base64)])));
        }

        let mut reasons = Vec::new();
        match self.join_key_parts(&cells) {
            Ok(key) => entry.extend(key.map(|key| ("key", to_cell(&key)))),
            Err(reason) => reasons.push(reason),
        }

        for (field, column) in columns {
            let cell = match cells.get(column) {
                Some(cell) => cell,
                // Unlike a null vector, a missing one is computed by the embedder.
                None if field == EntryField::Vector => continue,
                None => RawValue::NULL,
            };
            match field.convert(cell) {
                Ok(value) => entry.extend(value.map(|value| (field.name(), value))),
                Err(reason) => reasons.push(format!("column `{column}` {reason}")),
            }
        }

        match self.merge_metadata(entry.get("metadata").map(|json| &**json), &others) {
            Ok(metadata) => entry.extend(metadata.map(|metadata| ("metadata", metadata))),
            Err(reason) => reasons.push(reason),
        }

        let mut rejection = None;
        let defect =
            defect.or_else(|| reasons.into_iter().next().map(|reason| Defect { reason, original: to_cell(&cells) }));
        if let Some(Defect { reason, original }) = defect {
            entry.insert(REJECTED_ROW_FIELD, original);
            rejection = Some(reason);
        }

        // A cell may hold indented JSON, in which a newline can only be white space.
        let line = to_cell(&entry).get().replace('\n', " ");
        (line.into_bytes(), rejection)
    }

    /// Returns the key if it has several columns. Colons in all parts but the first are escaped, so
    /// that different rows cannot get the same key.
    fn join_key_parts(&self, cells: &Cells) -> Result<Option<String>, String> {
        let mut key: Option<String> = None;
        for column in &self.key_parts {
            let cell = cells.get(column).map_or(RawValue::NULL, |cell| &**cell);
            let part = EntryField::Key.convert(cell).map_err(|reason| format!("column `{column}` {reason}"))?;
            let part = part.and_then(|part| serde_json::from_str::<String>(part.get()).ok());
            let part = part.ok_or_else(|| format!("column `{column}` is not valid Unicode"))?;

            key = Some(match key {
                Some(start) => format!("{start}:{}", part.replace('%', "%25").replace(':', "%3A")),
                None => part,
            });
        }

        Ok(key)
    }

    /// Returns the column of each field in one row.
    fn columns_of_row<'a>(&'a self, cells: &'a Cells) -> BTreeMap<EntryField, &'a str> {
        let mut columns: BTreeMap<_, _> = self.columns.iter().map(|(field, name)| (*field, name.as_str())).collect();
        let find =
            |name: &&str| cells.keys().find(|column| column.eq_ignore_ascii_case(name) && self.is_unmapped(column));

        for field in &self.detected_per_row {
            let is_present = columns.get(field).is_some_and(|column| cells.contains_key(*column));
            if !is_present && let Some(column) = field.column_names().iter().find_map(find) {
                columns.insert(*field, column.as_str());
            }
        }

        columns
    }

    /// Adds the `others` cells to the metadata column's object. Returns `None` if there is nothing
    /// to add, and fails if a value would be lost.
    fn merge_metadata(
        &self,
        object: Option<&RawValue>,
        others: &[(&str, &RawValue)],
    ) -> Result<Option<Box<RawValue>>, String> {
        let mut others = others.iter().filter(|(_, cell)| self.keeps_nulls || cell.get() != "null").peekable();
        if others.peek().is_none() {
            return Ok(None);
        }

        let mut metadata = serde_json::from_str::<Option<Cells>>(object.unwrap_or(RawValue::NULL).get())
            .map_err(|_| "the metadata column is not a JSON object; pass --metadata-column '' to store it as a member")?
            .unwrap_or_default();

        let parse = |cell: &RawValue| serde_json::from_str::<PlainJson<Value>>(cell.get()).ok();
        for &(name, cell) in others {
            let is_text_column = self.options.text_columns.iter().any(|column| column == name);
            let value = if is_text_column && cell.get() != "null" {
                to_text(cell.get())
            } else if self.infers_types {
                infer_type(cell)
            } else {
                cell.to_owned()
            };

            if value.get() == "null" && !self.keeps_nulls {
                continue;
            }
            if !exact_number::is_exact_object(format!("{{\"\":{value}}}").as_bytes()) {
                return Err(format!(
                    "column `{name}` has a number with more digits than a 64-bit integer or a double can store; \
                     round it, or pass it in --text-columns"
                ));
            }
            if metadata.get(name).is_some_and(|member| parse(member) != parse(&value)) {
                return Err(format!(
                    "column `{name}` differs from the member `{name}` of the metadata column; rename the column, \
                     or pass it in --exclude-columns"
                ));
            }

            metadata.entry(name.to_owned()).or_insert(value);
        }

        Ok(Some(to_cell(&metadata)))
    }

    fn is_path(&self, name: &str) -> bool {
        self.paths.iter().any(|path| path.name == name)
    }

    fn is_unmapped(&self, name: &str) -> bool {
        let mut used = self.columns.values().chain(&self.options.exclude_columns).chain(&self.ignored_columns);
        !used.any(|column| column == name) && !self.is_path(name)
    }
}

/// Parses the `names` that are not columns as paths.
fn find_paths<'a>(names: impl Iterator<Item = &'a str>, schema: &Schema) -> Result<Vec<MemberPath>, String> {
    let names: BTreeSet<&str> = names.filter(|name| !schema.columns.iter().any(|column| column == name)).collect();
    let parse = |name| MemberPath::parse(name, &schema.columns).ok_or_else(|| unknown_column(name, schema));
    names.into_iter().map(parse).collect()
}

fn unknown_column(name: &str, schema: &Schema) -> String {
    format!("the source has no column `{name}`; its columns are: {}", list_columns(schema))
}

fn list_columns(schema: &Schema) -> String {
    to_single_line(&schema.columns.join(", "), Some(MAX_COLUMN_LIST_CHARS))
}

/// Returns the column of each field if a framework has created the table, and otherwise nothing.
fn find_layout(schema: &Schema) -> Layout {
    let has = |name: &str| schema.columns.iter().any(|column| column == name);
    if LLAMA_INDEX_LAYOUT.iter().all(|(_, name)| has(name)) { LLAMA_INDEX_LAYOUT } else { schema.langchain_layout }
}

/// Returns the `unused` columns that only describe how the source stored its rows.
fn find_ignored(schema: &Schema, layout: Layout, unused: &[&str]) -> Vec<String> {
    let has = |name: &str| schema.columns.iter().any(|column| column == name);
    let has_api_entries = schema.is_open && has("namespace") && has("key");

    let is_ignored = |column: &str| {
        INDEX_COLUMNS.contains(&column)
            || schema.ignored_columns.iter().any(|ignored| ignored == column)
            || (has_api_entries && SERVER_ASSIGNED_FIELDS.contains(&column))
            || (layout == LLAMA_INDEX_LAYOUT && column == "id")
    };
    unused.iter().copied().filter(|column| is_ignored(column)).map(str::to_owned).collect()
}

/// Finds a field's column among the `unused` ones. Only a key may have several. Fails if a guess
/// could lose data.
fn detect<'a>(
    field: EntryField,
    schema: &'a Schema,
    layout: Layout,
    unused: &[&'a str],
    namespace_column: Option<&String>,
) -> Result<Vec<&'a str>, String> {
    let find = |name: &str| unused.iter().copied().find(|column| column.eq_ignore_ascii_case(name));
    if !layout.is_empty() {
        let mapped = layout.iter().find(|(mapped, _)| *mapped == field);
        return Ok(mapped.and_then(|(_, name)| find(name)).into_iter().collect());
    }

    let candidates: Vec<&'a str> = if field == EntryField::Key {
        schema.primary_key.iter().filter(|name| Some(*name) != namespace_column).map(String::as_str).collect()
    } else if field == EntryField::Vector {
        schema.vector_columns.iter().map(String::as_str).filter(|name| unused.contains(name)).collect()
    } else {
        Vec::new()
    };

    if candidates.is_empty() {
        return Ok(field.column_names().iter().find_map(|name| find(name)).into_iter().collect());
    }
    if field == EntryField::Vector && candidates.len() > 1 {
        let candidates = candidates.join(", ");
        return Err(format!("several columns hold vectors; pass --vector-column with one of: {candidates}"));
    }

    Ok(candidates)
}
