//! Reads files and directories as one table.
//!
//! `listing` finds the files, and `format` detects their formats. Text and Markdown are split into
//! passages by `documents`. Each other format has a reader that returns a table, to which
//! `partition` adds the columns of the file's path.

mod csv_file;
mod data_frame;
pub(super) mod documents;
pub(super) mod format;
mod json_file;
mod listing;
mod parquet_file;
mod partition;
pub(super) mod vector_file;

use super::ImportArgs;
use super::reader::{ImportInputError, ImportReader, explain_early_end, is_compressed, open_decompressed};
use super::table::{Record, Records, Schema, TabularInput};
use crate::output::error::CommandError;
use crate::output::{pluralize, print_stderr};
use documents::DocumentLog;
use format::Format;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use listing::{ListOptions, SourceFile};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::iter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use vector_file::VectorReader;

/// The files of one import, which all have the same kind of format. Only documents may be none.
pub(super) struct FileSet {
    files: Vec<SourceFile>,
    /// Present if the files are documents.
    pub(super) documents: Option<DocumentLog>,
    passage_chars: usize,
}

impl FileSet {
    /// Finds the files, and verifies the checksums of the compressed ones.
    pub(super) fn find(args: &ImportArgs) -> Result<Self, CommandError> {
        let arguments: Vec<&Path> = iter::once(&args.source).chain(&args.more_sources).map(PathBuf::as_path).collect();
        let source_name = args.source_name.as_deref();
        let options = ListOptions { format: args.format, source_name, allows_no_documents: args.prune };
        let listing = listing::list(&arguments, options)?;
        if listing.skipped_files > 0 {
            print_stderr(format_args!(
                "reading {}, and skipping {} of other formats; --format selects the format",
                pluralize(listing.files.len() as u64, "file"),
                listing.skipped_files
            ));
        }

        verify_checksums(&listing.files)?;

        let documents = listing.has_documents().then(|| DocumentLog::new(listing.arguments));
        Ok(Self { files: listing.files, documents, passage_chars: args.passage_chars as usize })
    }

    pub(super) fn paths(&self) -> Vec<PathBuf> {
        self.files.iter().map(|file| file.path.clone()).collect()
    }

    /// Returns whether the files have vectors and no other columns.
    pub(super) fn has_only_vectors(&self) -> bool {
        self.documents.is_none() && self.files.iter().all(|file| file.format.is_some_and(Format::is_vector_file))
    }

    /// Returns the rows of all files in order. Fails if their columns differ.
    pub(super) fn open(&self) -> Result<TabularInput, ImportInputError> {
        if let Some(log) = &self.documents {
            return Ok(documents::open(self.files.clone(), self.passage_chars, log.clone()));
        }
        if let [only] = self.files.as_slice() {
            return open_table(only);
        }

        // Each file is closed after its header is read, because there may be thousands.
        let TabularInput { mut schema, mut rows, .. } = open_part(&self.files[0])?;
        for file in &self.files[1..] {
            let part = open_part(file)?;
            merge_schemas(&mut schema, part.schema).map_err(|reason| open_error(&file.path, reason))?;
            rows = rows.zip(part.rows).map(|(before, added)| before.saturating_add(added));
        }

        let records = self.files.clone().into_iter().flat_map(|file| -> Records {
            match open_part(&file) {
                Ok(part) => part.records,
                Err(error) => Box::new(iter::once(Err(error))),
            }
        });
        Ok(TabularInput { schema, rows, records: Box::new(records) })
    }
}

/// Decompresses each compressed file once. Its checksum comes last, so an import would otherwise
/// write damaged rows before it detects the damage.
fn verify_checksums(files: &[SourceFile]) -> Result<(), CommandError> {
    for file in files.iter().filter(|file| is_regular_file(&file.path)) {
        let failed = |source| CommandError::File { operation: "read", path: file.path.clone(), source };
        let mut input = BufReader::new(File::open(&file.path).map_err(failed)?);
        if file.format.is_some_and(Format::is_vector_file) || !is_compressed(input.fill_buf().map_err(failed)?) {
            continue;
        }

        let style = ProgressStyle::with_template("verifying {msg} {bar:40} {eta} left").expect("the template is valid");
        let bar = ProgressBar::new(input.get_ref().metadata().map_err(failed)?.len())
            .with_style(style)
            .with_message(file.name.to_string())
            .with_finish(ProgressFinish::AndClear);

        let mut decompressed = open_decompressed(bar.wrap_read(input)).map_err(failed)?;
        io::copy(&mut decompressed, &mut io::sink()).map_err(explain_damage).map_err(failed)?;
    }

    Ok(())
}

/// Rewords a decompressor's error.
fn explain_damage(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::UnexpectedEof || error.raw_os_error().is_some() {
        return explain_early_end(error);
    }

    io::Error::other(format!("the compressed data is corrupt ({error}); copy the file again"))
}

/// Adds another file's columns to `schema`. Only JSON files may differ in their columns.
fn merge_schemas(schema: &mut Schema, other: Schema) -> Result<(), String> {
    if schema.dimensions != other.dimensions {
        return Err("its vectors and those of the first file differ in their dimensions".to_owned());
    }

    let known: BTreeSet<String> = schema.columns.iter().cloned().collect();
    let found: BTreeSet<String> = other.columns.into_iter().collect();
    if !schema.is_open
        && let Some(column) = known.symmetric_difference(&found).next()
    {
        return Err(format!(
            "it differs from the first file in the column `{column}`; import files with different columns separately"
        ));
    }

    schema.columns.extend(found.difference(&known).cloned());
    Ok(())
}

/// Opens one of several files. Its rows and errors name it.
fn open_part(file: &SourceFile) -> Result<TabularInput, ImportInputError> {
    let name = Arc::clone(&file.name);
    let table = open_table(file).map_err(|error| error.in_file(&name))?;

    let records = table.records.map(move |record| match record {
        Ok(record) => Ok(Record { file: Some(Arc::clone(&name)), ..record }),
        Err(error) => Err(error.in_file(&name)),
    });
    Ok(TabularInput { schema: table.schema, rows: table.rows, records: Box::new(records) })
}

fn open_table(file: &SourceFile) -> Result<TabularInput, ImportInputError> {
    let path = file.path.as_path();
    let failed = |source| ImportInputError::Open { path: path.to_owned(), source };
    let mut input = open_input(path).map_err(failed)?;
    let format = file.format.map_or_else(|| detect_format(path, &mut input), Ok).map_err(failed)?;

    let is_seekable = is_regular_file(path) && !format::has_compressed_name(path);
    let table = match format {
        Format::Jsonl => json_file::open_lines(path, ImportReader::new(input).map_err(failed)?)?,
        Format::Json => json_file::open_values(path, input)?,
        Format::Csv => csv_file::open(input, None)?,
        Format::Tsv => csv_file::open(input, Some(b'\t'))?,
        Format::Text => return Err(open_error(path, "a document needs a name; save it as a file")),
        Format::Parquet | Format::Npy | Format::Fvecs | Format::F16bin if !is_seekable => {
            let reason = "this format cannot be read from a pipe or decompressed; save it as an uncompressed file";
            return Err(open_error(path, reason));
        }
        Format::Parquet => parquet_file::open(path).map_err(failed)?,
        Format::Npy | Format::Fvecs | Format::F16bin => {
            VectorReader::open_as(path, format).map_err(failed)?.into_table()
        }
    };

    Ok(partition::add_columns(table, path))
}

/// Opens and decompresses a file. The path `-` means standard input.
fn open_input(path: &Path) -> io::Result<Box<dyn BufRead + Send>> {
    if path == Path::new("-") { open_decompressed(io::stdin()) } else { open_decompressed(File::open(path)?) }
}

fn detect_format(path: &Path, input: &mut impl BufRead) -> io::Result<Format> {
    let head = input.fill_buf().map_err(explain_damage)?;
    format::detect(path, head).map_err(io::Error::other)
}

fn open_error(path: &Path, reason: impl Into<String>) -> ImportInputError {
    ImportInputError::Open { path: path.to_owned(), source: io::Error::other(reason.into()) }
}

/// Returns whether `path` can be read more than once.
pub(super) fn is_regular_file(path: &Path) -> bool {
    path != Path::new("-") && path.is_file()
}
