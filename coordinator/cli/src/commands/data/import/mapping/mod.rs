//! Maps a source's columns to the fields of an entry.

use super::field::{EntryField, infer_type, to_cell, to_text};
use super::table::{Cells, Defect, Record, Schema};
use atoll_proto::Namespace;
use atoll_proto::types::exact_number;
use atoll_proto::types::json::PlainJson;
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::{BTreeMap, BTreeSet};

/// The field that holds a defective row's original form. An import rejects it as unknown, so the
/// incomplete entry cannot be imported from the file of rejected rows by accident.
const REJECTED_ROW_FIELD: &str = "rejected_row";
/// The namespace if the source has none. The LangChain adapter has the same default.
const DEFAULT_NAMESPACE: &str = "default";

/// The options that map columns. An empty column name turns off the detection for that field.
#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
#[command(next_help_heading = "Column mapping")]
pub(super) struct MappingOptions {
    /// Put all entries in this namespace (default: the `namespace` column, or `default`).
    #[arg(long, value_name = "NAMESPACE", conflicts_with = "namespace_column")]
    pub(super) namespace: Option<Namespace>,
    /// Column with the namespace.
    #[arg(long, value_name = "COLUMN")]
    namespace_column: Option<String>,
    /// Column with the key (default: the primary key, `key`, `id` or `_id`).
    #[arg(long, value_name = "COLUMN")]
    key_column: Option<String>,
    /// Use row numbers as keys, starting at 0.
    #[arg(long, conflicts_with = "key_column")]
    pub(super) row_keys: bool,
    /// Column with the text (default: `value`, `text`, `content`, `document` or `page_content`).
    #[arg(long, value_name = "COLUMN")]
    value_column: Option<String>,
    /// Column with the vector (default: the only column of a vector type, `vector`, `embedding`,
    /// `embeddings` or `emb`).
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
    /// Returns the column that the options state for each field. `None` leaves the field to
    /// detection, and an empty name means that it has no column.
    fn stated_columns(&self) -> [(EntryField, Option<&str>); 8] {
        let namespace = if self.namespace.is_some() { Some("") } else { self.namespace_column.as_deref() };
        let key = if self.row_keys { Some("") } else { self.key_column.as_deref() };

        [
            (EntryField::Namespace, namespace),
            (EntryField::Key, key),
            (EntryField::Value, self.value_column.as_deref()),
            (EntryField::Vector, self.vector_column.as_deref()),
            (EntryField::Tags, self.tags_column.as_deref()),
            (EntryField::Metadata, self.metadata_column.as_deref()),
            (EntryField::CreatedAt, self.created_at_column.as_deref()),
            (EntryField::TtlSeconds, None),
        ]
    }
}

/// The column of each field. All other columns become metadata.
#[derive(Debug)]
pub(super) struct Mapping {
    columns: BTreeMap<EntryField, String>,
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
        let stated = options.stated_columns();
        let all_columns = schema.columns.join(", ");
        let mut unused: Vec<&str> = schema.columns.iter().map(String::as_str).collect();

        let named = stated.iter().filter_map(|(_, column)| *column).filter(|column| !column.is_empty());
        let named: Vec<&str> = named.chain(options.exclude_columns.iter().map(String::as_str)).collect();
        let text_columns = options.text_columns.iter().map(String::as_str);
        if let Some(name) = named.iter().copied().chain(text_columns).find(|name| !unused.contains(name)) {
            return Err(format!("the source has no column `{name}`; its columns are: {all_columns}"));
        }
        unused.retain(|column| !named.contains(column));

        let mut columns = BTreeMap::new();
        let mut detected_per_row = BTreeSet::new();
        for (field, column) in stated {
            // Keys from different columns could collide, so a row without the key's is rejected.
            if schema.is_open && column.is_none() && field != EntryField::Key {
                detected_per_row.insert(field);
            }

            let column = match column {
                Some(column) => Some(column).filter(|column| !column.is_empty()),
                None => detect(field, schema, &unused, columns.get(&EntryField::Namespace))?,
            };
            if let Some(column) = column {
                unused.retain(|other| *other != column);
                columns.insert(field, column.to_owned());
            }
        }

        if !options.row_keys && !columns.contains_key(&EntryField::Key) {
            return Err(format!("no key column found; pass --row-keys, or --key-column with one of: {all_columns}"));
        }

        debug_assert_ne!(options.row_keys, columns.contains_key(&EntryField::Key), "keys have exactly one source");
        let infers_types = schema.is_untyped;
        let keeps_nulls = !schema.langchain_layout.is_empty();
        Ok(Self { columns, detected_per_row, options: options.clone(), infers_types, keeps_nulls })
    }

    /// Returns one line per field that names its source. `vector_file` replaces the vector column.
    pub(super) fn describe(&self, schema: &Schema, vector_file: Option<&str>) -> Vec<String> {
        let mut sources = BTreeMap::from([
            (EntryField::Namespace, format!("\"{}\"", self.fixed_namespace())),
            (EntryField::Key, "the row number".to_owned()),
        ]);
        for (field, column) in &self.columns {
            sources.insert(*field, format!("column `{column}`"));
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
        let Record { cells, defect, .. } = record;
        let mut columns = self.columns_of_row(&cells);
        let others =
            cells.iter().filter(|(name, _)| self.is_unmapped(name) && !columns.values().any(|used| used == name));
        let others: Vec<(&str, &RawValue)> = others.map(|(name, cell)| (name.as_str(), &**cell)).collect();

        let mut entry: BTreeMap<&str, Box<RawValue>> = BTreeMap::new();
        if !columns.contains_key(&EntryField::Namespace) {
            entry.insert("namespace", to_cell(self.fixed_namespace()));
        }
        if self.options.row_keys {
            entry.insert("key", to_cell(&index.to_string()));
        }
        if let Some(base64) = vector_base64 {
            columns.remove(&EntryField::Vector);
            entry.insert("vector", to_cell(&BTreeMap::from([("b64", base64)])));
        }

        let mut reasons = Vec::new();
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

    fn fixed_namespace(&self) -> &str {
        self.options.namespace.as_ref().map_or(DEFAULT_NAMESPACE, |namespace| namespace.as_str())
    }

    fn is_unmapped(&self, name: &str) -> bool {
        !self.columns.values().chain(&self.options.exclude_columns).any(|column| column == name)
    }
}

/// Finds a field's column among the `unused` ones. Fails if a guess could lose data.
fn detect<'a>(
    field: EntryField,
    schema: &'a Schema,
    unused: &[&'a str],
    namespace_column: Option<&String>,
) -> Result<Option<&'a str>, String> {
    let find = |name: &str| unused.iter().copied().find(|column| column.eq_ignore_ascii_case(name));
    if !schema.langchain_layout.is_empty() {
        let mapped = schema.langchain_layout.iter().find(|(mapped, _)| *mapped == field);
        return Ok(mapped.and_then(|(_, name)| find(name)));
    }

    let candidates: Vec<&'a str> = if field == EntryField::Key {
        schema.primary_key.iter().filter(|name| Some(*name) != namespace_column).map(String::as_str).collect()
    } else if field == EntryField::Vector {
        schema.vector_columns.iter().map(String::as_str).filter(|name| unused.contains(name)).collect()
    } else {
        Vec::new()
    };

    match candidates.as_slice() {
        [only] => Ok(Some(*only)),
        [] => Ok(field.column_names().iter().find_map(|name| find(name))),
        several if field == EntryField::Key => Err(format!(
            "the primary key has the columns {}; pass --namespace-column and --key-column, which must be unique together",
            several.join(", ")
        )),
        several => {
            Err(format!("several columns hold vectors; pass --vector-column with one of: {}", several.join(", ")))
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn names(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    /// Maps `row` of JSON Lines whose sample is the line `sampled`.
    fn map_after(options: &MappingOptions, sampled: &str, row: &str) -> Result<String, String> {
        let columns = Record::from_json(1, sampled.as_bytes()).cells.into_keys().collect();
        let mapping = Mapping::resolve(options, &Schema { columns, is_open: true, ..Schema::default() }).unwrap();
        let (line, reason) = mapping.to_line(4, Record::from_json(5, row.as_bytes()), None);
        reason.map_or_else(|| Ok(String::from_utf8(line).unwrap()), Err)
    }

    fn map(options: &MappingOptions, row: &str) -> String {
        map_after(options, row, row).unwrap()
    }

    #[test]
    fn common_names_apply_after_the_sample_unless_an_option_overrides_them() {
        let sampled = r#"{"id":0}"#;
        let row = r#"{"id":1,"namespace":"z","Text":"t","emb":[1]}"#;
        assert_eq!(
            map_after(&MappingOptions::default(), sampled, row).unwrap(),
            r#"{"key":"1","namespace":"z","value":"t","vector":[1]}"#
        );
        let options = MappingOptions { value_column: Some(String::new()), ..MappingOptions::default() };
        assert!(map_after(&options, sampled, row).unwrap().contains(r#""metadata":{"Text":"t"}"#));
    }

    #[test]
    fn column_may_repeat_but_not_replace_a_metadata_member() {
        let options = MappingOptions::default();
        assert!(map(&options, r#"{"id":1,"metadata":{"a":[1, 2]},"a":[1,2]}"#).contains(r#"{"a":[1, 2]}"#));
        let row = r#"{"id":1,"metadata":{"a":"inner"},"a":"outer"}"#;
        let reason = map_after(&options, row, row).unwrap_err();
        assert!(reason.contains("column `a`") && reason.contains("--exclude-columns"), "{reason}");
    }

    #[test]
    fn common_names_are_detected_and_other_columns_become_metadata() {
        assert_eq!(
            map(&MappingOptions::default(), r#"{"id":17,"n":1.10,"none":null,"text":"t","emb":[1,0]}"#),
            r#"{"key":"17","metadata":{"n":1.10},"namespace":"default","value":"t","vector":[1,0]}"#
        );
    }

    #[test]
    fn text_cells_are_converted() {
        let options = MappingOptions { row_keys: true, exclude_columns: names("x"), ..MappingOptions::default() };
        let row =
            r#"{"vector":"[1. 2.]","tags":"a, b","metadata":"{\"a\":[\n1]}","created_at":"2024-05-06 07:08:09","x":1}"#;
        let expected = concat!(
            r#"{"created_at":"2024-05-06T07:08:09Z","key":"4","metadata":{"a":[ 1]},"namespace":"default","#,
            r#""tags":["a","b"],"vector":"[1.,2.]"}"#
        );
        assert_eq!(map(&options, row), expected);
    }

    #[test]
    fn ambiguous_or_unknown_columns_are_errors() {
        let schema = Schema {
            columns: names("tenant id a b"),
            vector_columns: names("a b"),
            primary_key: names("tenant id"),
            ..Schema::default()
        };
        let mut options = MappingOptions::default();
        assert!(Mapping::resolve(&options, &schema).unwrap_err().contains("--key-column"));
        options.namespace_column = Some("tenant".to_owned());
        assert!(Mapping::resolve(&options, &schema).unwrap_err().contains("--vector-column"));
        options.vector_column = Some("c".to_owned());
        assert!(Mapping::resolve(&options, &schema).unwrap_err().contains("no column `c`"));
        options.vector_column = Some("b".to_owned());
        assert_eq!(Mapping::resolve(&options, &schema).unwrap().columns[&EntryField::Key], "id");
    }
}
