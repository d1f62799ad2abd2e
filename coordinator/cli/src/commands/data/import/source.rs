//! Opens the source of an import, and returns its rows as import lines.

use super::files::format::{self, Format};
use super::files::vector_file::VectorReader;
use super::files::{csv_file, parquet_file};
use super::mapping::{Mapping, MappingOptions};
use super::reader::{ImportInputError, ImportReader, explain_early_end, open_maybe_gzipped};
use super::table::{self, Cells, Record, Records, TabularInput};
use super::upload::explain_input_error;
use super::{ImportArgs, postgres};
use crate::commands::postgres::is_postgres_scheme;
use crate::output::error::CommandError;
use std::fs::File;
use std::io::{self, BufRead};
use std::path::Path;

/// The rows to import. Reading blocks, so it must not run on the async runtime's thread.
pub(super) struct ImportSource {
    reader: RowReader,
    /// Rows to skip before the next one is returned.
    skip: u64,
    /// Rows left before the limit is reached.
    remaining: u64,
    pub(super) info: SourceInfo,
}

/// The properties of a [`ImportSource`] that are known before its rows are read.
#[derive(Clone)]
pub(super) struct SourceInfo {
    /// The number of rows after `--skip` and `--limit`, if it is known.
    pub(super) rows: Option<u64>,
    /// The unit of a row's position: `line` or `row`.
    pub(super) unit: &'static str,
    /// The source of each field. Empty for JSON Lines without a mapping.
    pub(super) mapping: Vec<String>,
    /// The dimensions of the vector file, if there is one.
    pub(super) dimensions: Option<u32>,
}

/// One row of a [`ImportSource`].
pub(super) struct Row {
    /// The line or row number in the source, starting at 1.
    pub(super) position: u64,
    /// The import line, without a newline.
    pub(super) line: Vec<u8>,
    /// The reason why the row is malformed, in which case it must not be sent.
    pub(super) error: Option<String>,
    /// Whether the vector is null, which stores the entry without one.
    pub(super) has_null_vector: bool,
}

impl Row {
    fn new(position: u64, line: Vec<u8>, error: Option<String>) -> Self {
        debug_assert!(!line.contains(&b'\n'), "a row is one line, so that a failure's line number identifies its row");

        // The text search is much faster than parsing, but also matches within the metadata.
        let has_null_vector = str::from_utf8(&line).is_ok_and(|text| text.contains("\"vector\":null"))
            && serde_json::from_slice::<Cells>(&line)
                .is_ok_and(|entry| entry.get("vector").is_some_and(|vector| vector.get() == "null"));
        Self { position, line, error, has_null_vector }
    }
}

enum RowReader {
    /// JSON Lines that have an entry's fields. Any other field is an error.
    Native(ImportReader),
    Mapped(Box<MappedReader>),
}

struct MappedReader {
    records: Records,
    mapping: Mapping,
    vectors: Option<VectorReader>,
    rows_read: u64,
}

/// An opened source, before its columns are mapped.
enum Input {
    Native(ImportReader),
    Tabular(TabularInput),
    Vectors(VectorReader),
}

/// Returns whether `path` can be read more than once.
pub(super) fn is_regular_file(path: &Path) -> bool {
    path != Path::new("-") && path.is_file()
}

fn read_error(path: &Path) -> impl Fn(io::Error) -> CommandError {
    move |source| CommandError::File { operation: "read", path: path.to_owned(), source }
}

impl ImportSource {
    /// Opens the source and resolves its mapping. Fails if a vector file has too few or too many
    /// rows, because one missing row would pair all later entries with the wrong vectors.
    pub(super) async fn open(args: &ImportArgs) -> Result<Self, CommandError> {
        let input = open_input(args).await?;
        let mut vectors = open_vectors(args)?;
        let mut options = args.mapping.clone();

        let mut table = match input {
            Input::Native(reader) => return Self::from_native(reader, vectors, args),
            Input::Tabular(table) => table,
            Input::Vectors(_) if vectors.is_some() => {
                return Err(CommandError::Usage("the source is a vector file already; omit --vectors".to_owned()));
            }
            Input::Vectors(file) => {
                options.row_keys = true;
                table::without_columns(vectors.insert(file).rows())
            }
        };

        if let Some(vectors) = &vectors {
            if table.rows.is_none()
                && is_regular_file(&args.source)
                && let Input::Tabular(mut again) = open_file(args)?
            {
                table.rows = Some(again.records.try_fold(0_u64, |rows, record| record.map(|_| rows + 1))?);
            }
            if table.rows.is_some_and(|rows| rows != vectors.rows()) {
                return Err(ImportInputError::CountMismatch { vectors: vectors.rows(), entries: table.rows }.into());
            }
        }

        let TabularInput { schema, rows, records } = table;
        let mapping = Mapping::resolve(&options, &schema).map_err(CommandError::Usage)?;
        let vector_file = vectors.as_ref().map(|_| args.vector_path().display().to_string());
        let info = SourceInfo {
            rows,
            unit: if schema.is_open { "line" } else { "row" },
            mapping: mapping.describe(&schema, vector_file.as_deref()),
            dimensions: vectors.as_ref().map(VectorReader::dimensions),
        };

        let reader = MappedReader { records, mapping, vectors, rows_read: 0 };
        Ok(Self::new(RowReader::Mapped(Box::new(reader)), info, args))
    }

    /// Pairs JSON Lines that need no mapping with their vector file, if there is one.
    fn from_native(
        mut reader: ImportReader,
        vectors: Option<VectorReader>,
        args: &ImportArgs,
    ) -> Result<Self, CommandError> {
        // A pipe can be read only once, so its mismatch is detected at the end.
        if is_regular_file(&args.source)
            && let Some(vectors) = open_vectors(args)?
        {
            let lines = ImportReader::open(&args.source).map_err(read_error(&args.source))?;
            lines.with_vectors(vectors).check_vector_count()?;
        }

        let info = SourceInfo {
            rows: vectors.as_ref().map(VectorReader::rows),
            unit: "line",
            mapping: Vec::new(),
            dimensions: vectors.as_ref().map(VectorReader::dimensions),
        };
        if let Some(vectors) = vectors {
            reader = reader.with_vectors(vectors);
        }

        Ok(Self::new(RowReader::Native(reader), info, args))
    }

    fn new(reader: RowReader, mut info: SourceInfo, args: &ImportArgs) -> Self {
        let remaining = args.limit.unwrap_or(u64::MAX);
        info.rows = info.rows.map(|rows| rows.saturating_sub(args.skip).min(remaining));
        Self { reader, skip: args.skip, remaining, info }
    }

    /// Skips the rows that an earlier run has imported. They count towards the limit.
    pub(super) fn resume_after(&mut self, rows: u64) {
        self.skip = self.skip.saturating_add(rows);
        self.remaining = self.remaining.saturating_sub(rows);
    }

    /// Reads past the rows to skip, which may take long.
    pub(super) fn seek(&mut self) -> Result<(), ImportInputError> {
        let rows = std::mem::take(&mut self.skip);
        match &mut self.reader {
            RowReader::Native(reader) => reader.skip(rows).map(drop),
            RowReader::Mapped(reader) => {
                while reader.rows_read < rows && reader.next_record()?.is_some() {}
                Ok(())
            }
        }
    }

    /// Returns the next row, or `None` at the end. Call [`Self::seek`] first.
    pub(super) fn next_row(&mut self) -> Result<Option<Row>, ImportInputError> {
        if self.remaining == 0 {
            return Ok(None);
        }

        let row = match &mut self.reader {
            RowReader::Native(reader) => reader.next_entry()?.map(|(position, line)| Row::new(position, line, None)),
            RowReader::Mapped(reader) => reader.next_record()?.map(|(record, vector)| {
                let position = record.position;
                let (line, error) = reader.mapping.to_line(reader.rows_read - 1, record, vector);
                Row::new(position, line, error)
            }),
        };

        self.remaining = if row.is_some() { self.remaining - 1 } else { 0 };
        Ok(row)
    }
}

impl MappedReader {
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
}

/// Opens the file of `--vectors`, if the option is set.
fn open_vectors(args: &ImportArgs) -> Result<Option<VectorReader>, CommandError> {
    let Some(path) = args.vectors.as_deref() else { return Ok(None) };
    VectorReader::open(path).map(Some).map_err(read_error(path))
}

async fn open_input(args: &ImportArgs) -> Result<Input, CommandError> {
    let usage = |message: &str| Err(CommandError::Usage(message.to_owned()));
    let name = args.source.to_string_lossy();

    match (name.split_once("://"), args.table.as_deref()) {
        (Some((scheme, _)), _) if !is_postgres_scheme(scheme) => {
            usage("only postgres:// URLs are supported; download the file first")
        }
        (Some(_), None) => usage("pass --table with the table to copy, such as langchain_pg_embedding"),
        (Some(_), Some(_)) if args.skip > 0 || args.vectors.is_some() || args.mapping.row_keys => {
            usage("a table's rows have no fixed order, so --skip, --vectors and --row-keys do not apply")
        }
        (Some((_, address)), Some(table)) => Ok(Input::Tabular(Box::pin(postgres::open(address, table)).await?)),
        (None, table) if table.is_some() || name.contains("password=") => {
            usage("a PostgreSQL source must be a URL: postgres://USER@HOST/DATABASE")
        }
        (None, _) => open_file(args),
    }
}

fn open_file(args: &ImportArgs) -> Result<Input, CommandError> {
    let path = args.source.as_path();
    let failed = read_error(path);
    let input = if path == Path::new("-") {
        open_maybe_gzipped(io::stdin())
    } else {
        File::open(path).and_then(open_maybe_gzipped)
    };
    let mut input = input.map_err(&failed)?;

    let head =
        input.fill_buf().map_err(explain_early_end).map_err(|source| ImportInputError::Read { line: 1, source })?;
    let format = args.format.map_or_else(|| format::detect(path, head), Ok);
    let format = format.map_err(|message| failed(io::Error::other(message)))?;

    let is_seekable = is_regular_file(path) && path.extension().is_none_or(|extension| extension != "gz");
    Ok(match format {
        Format::Jsonl if args.mapping == MappingOptions::default() => {
            Input::Native(ImportReader::new(input).map_err(&failed)?)
        }
        Format::Jsonl => {
            let table = table::from_json_lines(ImportReader::new(input).map_err(&failed)?);
            Input::Tabular(table.map_err(|error| explain_input_error(&error, None))?)
        }
        Format::Csv => Input::Tabular(csv_file::open(input, b',')?),
        Format::Tsv => Input::Tabular(csv_file::open(input, b'\t')?),
        Format::Parquet | Format::Npy | Format::Fvecs | Format::F16bin if !is_seekable => {
            let message = "this format cannot be read from a pipe or through gzip; save it as an uncompressed file";
            return Err(failed(io::Error::other(message)));
        }
        Format::Parquet => Input::Tabular(parquet_file::open(path).map_err(&failed)?),
        Format::Npy | Format::Fvecs | Format::F16bin => {
            Input::Vectors(VectorReader::open_as(path, format).map_err(&failed)?)
        }
    })
}
