//! Opens the source of an import, and returns its rows as import lines.

use super::files::documents::DocumentLog;
use super::files::vector_file::VectorReader;
use super::files::{FileSet, is_regular_file};
use super::mapping::{Mapping, MappingOptions, numbered_columns};
use super::reader::ImportInputError;
use super::table::{Cells, Record, Records, TabularInput};
use super::upload::explain_input_error;
use super::{ImportArgs, postgres};
use crate::commands::postgres::is_postgres_scheme;
use crate::output::error::CommandError;
use atoll_proto::CollectionSettings;
use atoll_proto::api::entry::NewEntry;
use serde::Deserialize;
use std::collections::{HashSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_128;

/// The number of rows that are inspected before anything is written.
const SAMPLE_ROWS: usize = 100;

const DUPLICATE_REASON: &str = "an earlier row has the same namespace and key; pass --key-column with columns that are \
    unique together, or --allow-duplicates to keep the last row";

/// The rows to import. Reading blocks, so it must not run on the async runtime's thread.
pub(super) struct ImportSource {
    records: Records,
    mapping: Mapping,
    vectors: Option<VectorReader>,
    /// Rows read so far, including skipped ones.
    rows_read: u64,
    /// Rows of `--skip` that have not been read yet.
    skip: u64,
    /// Rows that an earlier run has imported, and that have not been read yet.
    resumed: u64,
    /// Rows left before the limit is reached.
    remaining: u64,
    /// The sampled rows that have not been returned yet.
    lookahead: VecDeque<Row>,
    /// The hashes of the namespaces and keys so far. `None` if duplicates are allowed or impossible.
    seen_ids: Option<HashSet<u128>>,
    pub(super) info: SourceInfo,
}

/// The properties of a [`ImportSource`] that are known before its rows are read.
#[derive(Clone)]
pub(super) struct SourceInfo {
    /// The number of rows after `--skip` and `--limit`, if it is known.
    pub(super) rows: Option<u64>,
    /// The unit of a row's position: `line` or `row`.
    pub(super) unit: &'static str,
    /// The source of each field.
    pub(super) mapping: Vec<String>,
    /// Whether the value has a column, or an option says that it has none.
    pub(super) is_value_settled: bool,
    /// The dimensions of all vectors, if the source states them.
    pub(super) dimensions: Option<u32>,
    /// The files that are read, including that of `--vectors`. Empty for a PostgreSQL table.
    pub(super) files: Vec<PathBuf>,
    /// Present if the source is documents.
    pub(super) documents: Option<DocumentLog>,
}

/// One row of a [`ImportSource`].
pub(super) struct Row {
    /// The row's index among those of all files, starting at 0.
    pub(super) index: u64,
    /// The row's file, if the source has several or is documents.
    pub(super) file: Option<Arc<str>>,
    /// The line or row number in the file or table, starting at 1.
    pub(super) position: u64,
    /// The import line, without a newline.
    pub(super) line: Vec<u8>,
    /// The reason why the row is malformed, in which case it must not be sent.
    pub(super) error: Option<String>,
    /// Whether the vector is null, which stores the entry without one.
    pub(super) has_null_vector: bool,
}

impl ImportSource {
    /// Opens the source and resolves its mapping. `settings` is `None` if the collection does not
    /// exist yet.
    pub(super) async fn open(args: &ImportArgs, settings: Option<&CollectionSettings>) -> Result<Self, CommandError> {
        let (table, files) = open_input(args).await?;
        let files = files.as_ref();
        let vectors = open_vectors(args, &table, files)?;
        let options = choose_options(args, &table, files)?;

        let stores_vectors = settings.is_none_or(|settings| settings.dimensions.is_some());
        let TabularInput { schema, rows, records } = if stores_vectors && vectors.is_none() {
            numbered_columns::join(table, &options, settings.and_then(|settings| settings.dimensions))
        } else {
            table
        };

        let mapping = Mapping::resolve(&options, &schema).map_err(CommandError::Usage)?;
        let documents = files.and_then(|files| files.documents.clone());
        let vector_file = args.vectors.as_ref().map(|path| path.display().to_string());
        let description = match &documents {
            Some(log) => describe_passages(args, log),
            None => mapping.describe(&schema, vector_file.as_deref()),
        };

        let remaining = args.limit.unwrap_or(u64::MAX);
        let rows = rows.or(vectors.as_ref().map(VectorReader::rows));
        let info = SourceInfo {
            rows: rows.map(|rows| rows.saturating_sub(args.skip).min(remaining)),
            unit: if schema.has_line_numbers { "line" } else { "row" },
            mapping: description,
            is_value_settled: mapping.is_value_settled(),
            dimensions: vectors.as_ref().map(VectorReader::dimensions).or(schema.dimensions),
            files: files.into_iter().flat_map(FileSet::paths).chain(args.vectors.clone()).collect(),
            documents,
        };

        Ok(Self {
            records: Box::new(records.fuse()),
            mapping,
            vectors,
            rows_read: 0,
            skip: args.skip,
            resumed: 0,
            remaining,
            lookahead: VecDeque::new(),
            seen_ids: (!args.allow_duplicates && !options.row_keys).then(HashSet::new),
            info,
        })
    }

    /// Returns the valid entries among the first rows, without consuming them.
    pub(super) fn sample(&mut self) -> Result<Vec<NewEntry>, ImportInputError> {
        self.seek()?;
        while self.lookahead.len() < SAMPLE_ROWS
            && let Some(row) = self.read_row()?
        {
            self.lookahead.push_back(row);
        }

        Ok(self.lookahead.iter().filter_map(|row| serde_json::from_slice(&row.line).ok()).collect())
    }

    /// Skips the rows that an earlier run has imported. They count towards the limit.
    pub(super) fn resume_after(&mut self, rows: u64) {
        self.resumed = rows;
    }

    /// Reads past the rows to skip, which may take long.
    pub(super) fn seek(&mut self) -> Result<(), ImportInputError> {
        let skip = std::mem::take(&mut self.skip);
        while self.rows_read < skip && self.next_record()?.is_some() {}

        // These rows are mapped, so that a later duplicate of one of them is still detected.
        for _ in 0..std::mem::take(&mut self.resumed) {
            self.next_row()?;
        }

        Ok(())
    }

    /// Returns the next row, or `None` at the end. Call [`Self::seek`] first.
    pub(super) fn next_row(&mut self) -> Result<Option<Row>, ImportInputError> {
        match self.lookahead.pop_front() {
            Some(row) => Ok(Some(row)),
            None => self.read_row(),
        }
    }

    fn read_row(&mut self) -> Result<Option<Row>, ImportInputError> {
        if self.remaining == 0 {
            return Ok(None);
        }
        let Some((record, vector)) = self.next_record()? else {
            self.remaining = 0;
            return Ok(None);
        };
        self.remaining -= 1;

        let index = self.rows_read - 1;
        let file = record.file.clone();
        let position = record.position;
        let (line, error) = self.mapping.to_line(index, record, vector);
        debug_assert!(!line.contains(&b'\n'), "a row is one line, so that a failure's line number identifies its row");

        let error = error.or_else(|| self.is_duplicate(&line).then(|| DUPLICATE_REASON.to_owned()));
        Ok(Some(Row { index, file, position, has_null_vector: has_null_vector(&line), line, error }))
    }

    /// Returns the next record, with its vector in base64 if there is a vector file.
    fn next_record(&mut self) -> Result<Option<(Record, Option<String>)>, ImportInputError> {
        let record = self.records.next().transpose()?;
        self.rows_read += u64::from(record.is_some());
        let row = self.rows_read;

        let mut vector = None;
        if let Some(vectors) = &mut self.vectors {
            vector = vectors.next_base64().map_err(|source| ImportInputError::ReadRow { row, source })?;
            if vector.is_some() != record.is_some() {
                let entries = record.is_none().then_some(row);
                return Err(ImportInputError::CountMismatch { vectors: vectors.rows(), entries });
            }
        }

        Ok(record.map(|record| (record, vector)))
    }

    /// Records the line's namespace and key, and returns whether an earlier line had them.
    fn is_duplicate(&mut self, line: &[u8]) -> bool {
        #[derive(Deserialize)]
        struct Id {
            namespace: String,
            key: String,
        }

        let Some(seen_ids) = &mut self.seen_ids else { return false };
        let Ok(Id { namespace, key }) = serde_json::from_slice(line) else { return false };
        !seen_ids.insert(xxh3_128(format!("{namespace}\0{key}").as_bytes()))
    }
}

fn has_null_vector(line: &[u8]) -> bool {
    // The text search is much faster than parsing, but also matches within the metadata.
    str::from_utf8(line).is_ok_and(|text| text.contains("\"vector\":null"))
        && serde_json::from_slice::<Cells>(line)
            .is_ok_and(|entry| entry.get("vector").is_some_and(|vector| vector.get() == "null"))
}

/// Returns the source's rows, and its files unless it is a PostgreSQL table.
async fn open_input(args: &ImportArgs) -> Result<(TabularInput, Option<FileSet>), CommandError> {
    let usage = |message: &str| Err(CommandError::Usage(message.to_owned()));
    let name = args.source.to_string_lossy();
    if args.more_sources.iter().any(|source| name.contains("://") || source.to_string_lossy().contains("://")) {
        return usage("a URL must be the only source");
    }

    match (name.split_once("://"), args.table.as_deref()) {
        (Some((scheme, _)), _) if !is_postgres_scheme(scheme) => {
            usage("only postgres:// URLs are supported; download the file first")
        }
        (Some(_), None) => usage("pass --table with the table to copy, such as langchain_pg_embedding"),
        (Some(_), Some(_)) if args.skip > 0 || args.vectors.is_some() || args.mapping.row_keys => {
            usage("a table's rows have no fixed order, so --skip, --vectors and --row-keys do not apply")
        }
        (Some((_, address)), Some(table)) => Ok((Box::pin(postgres::open(address, table, args.limit)).await?, None)),
        (None, table) if table.is_some() || name.contains("password=") => {
            usage("a PostgreSQL source must be a URL: postgres://USER@HOST/DATABASE")
        }
        (None, _) => {
            let files = FileSet::find(args)?;
            let table = files.open().map_err(|error| explain_input_error(&error, None))?;
            Ok((table, Some(files)))
        }
    }
}

/// Opens the file of `--vectors`, if the option is set. Fails if it has too few or too many rows,
/// because one missing row would pair all later entries with the wrong vectors.
fn open_vectors(
    args: &ImportArgs,
    table: &TabularInput,
    files: Option<&FileSet>,
) -> Result<Option<VectorReader>, CommandError> {
    let (Some(path), Some(files)) = (&args.vectors, files) else { return Ok(None) };
    if files.has_only_vectors() || files.documents.is_some() {
        return Err(CommandError::Usage("--vectors does not apply to vector files and documents".to_owned()));
    }

    let vectors = VectorReader::open(path).map_err(|source| ImportInputError::Open { path: path.clone(), source })?;

    // A pipe can be read only once, so its mismatch is detected at the end.
    let mut rows = table.rows;
    if rows.is_none() && files.paths().iter().all(|path| is_regular_file(path)) {
        rows = Some(files.open()?.records.try_fold(0_u64, |rows, record| record.map(|_| rows + 1))?);
    }
    if rows.is_some_and(|rows| rows != vectors.rows()) {
        return Err(ImportInputError::CountMismatch { vectors: vectors.rows(), entries: rows }.into());
    }

    Ok(Some(vectors))
}

/// Adapts the mapping options to the kind of source, and rejects the options that do not apply.
fn choose_options(
    args: &ImportArgs,
    table: &TabularInput,
    files: Option<&FileSet>,
) -> Result<MappingOptions, CommandError> {
    let has_documents = files.is_some_and(|files| files.documents.is_some());
    if has_documents && args.mapping != args.mapping.without_columns() {
        let message = "documents have no columns, so only --namespace applies; if this is a table, pass --format";
        return Err(CommandError::Usage(message.to_owned()));
    }
    if args.prune && !has_documents {
        return Err(CommandError::Usage("--prune applies only to text and Markdown files".to_owned()));
    }
    if args.source_name.is_some() && !has_documents && !args.follow.is_set() {
        return Err(CommandError::Usage("--source-name applies only to documents and mirrored tables".to_owned()));
    }

    let is_empty = table.rows == Some(0) && table.schema.columns.is_empty();
    let mut options = if is_empty { args.mapping.without_columns() } else { args.mapping.clone() };
    options.row_keys |= is_empty || files.is_some_and(FileSet::has_only_vectors);
    Ok(options)
}

fn describe_passages(args: &ImportArgs, log: &DocumentLog) -> Vec<String> {
    let prefixes = log.key_prefixes().join("…, ");
    vec![
        format!("namespace: \"{}\"", args.mapping.fixed_namespace()),
        format!("key: the document's path, # and the passage's number ({prefixes}…)"),
        format!("value: a passage of up to {} characters", args.passage_chars),
        "metadata: source, passage, line, heading".to_owned(),
    ]
}
