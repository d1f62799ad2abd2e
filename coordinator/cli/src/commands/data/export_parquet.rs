//! Converts the NDJSON of an export to a Parquet file.

use jiff::Timestamp;
use parquet::basic::Compression;
use parquet::data_type::{ByteArray, ByteArrayType, DataType, FloatType, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::parser::parse_message_type;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::io::{self, Write};
use std::sync::Arc;

/// The metadata is JSON text, because entries need not share a structure.
const SCHEMA: &str = "message entry {
    optional binary namespace (STRING);
    optional binary key (STRING);
    optional binary value (STRING);
    optional group vector (LIST) { repeated group list { required float element; } }
    optional binary metadata (STRING);
    optional group tags (LIST) { repeated group list { required binary element (STRING); } }
    optional int64 ttl_seconds;
    optional int64 created_at (TIMESTAMP(MICROS,true));
    optional binary vector_model (STRING);
}";
/// A row group is written once its NDJSON has this size.
const ROW_GROUP_BYTES: usize = 64 * 1024 * 1024;

/// Receives NDJSON through [`Write`], and writes Parquet. The output is valid only after
/// [`Self::finish`].
pub(super) struct ParquetEncoder<W: Write + Send> {
    writer: SerializedFileWriter<W>,
    /// The NDJSON of the next row group.
    pending: Vec<u8>,
}

/// One line of an export.
#[derive(Deserialize)]
struct ExportedEntry {
    namespace: String,
    key: String,
    value: Option<String>,
    vector: Option<Vec<f32>>,
    metadata: Option<Box<RawValue>>,
    tags: Option<Vec<String>>,
    ttl_seconds: Option<i64>,
    created_at: String,
    vector_model: Option<String>,
}

impl<W: Write + Send> ParquetEncoder<W> {
    /// Starts a Parquet file in `output`.
    pub(super) fn new(output: W) -> io::Result<Self> {
        let schema = Arc::new(parse_message_type(SCHEMA).expect("the export schema is valid"));
        let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
        let writer = SerializedFileWriter::new(output, schema, Arc::new(properties)).map_err(io::Error::other)?;
        Ok(Self { writer, pending: Vec::new() })
    }

    /// Writes the remaining entries and the footer.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        self.write_pending()?;
        self.writer.finish().map_err(io::Error::other)?;
        Ok(())
    }

    fn write_pending(&mut self) -> io::Result<()> {
        let lines = serde_json::Deserializer::from_slice(&self.pending).into_iter::<ExportedEntry>();
        let entries = lines.collect::<Result<Vec<_>, _>>()?;
        self.pending.clear();

        if entries.is_empty() { Ok(()) } else { self.write_row_group(&entries).map_err(io::Error::other) }
    }

    fn write_row_group(&mut self, entries: &[ExportedEntry]) -> Result<(), ParquetError> {
        let mut created_at = Vec::new();
        for entry in entries {
            let time =
                entry.created_at.parse::<Timestamp>().map_err(|error| ParquetError::General(error.to_string()))?;
            created_at.push(Some(time.as_microsecond()));
        }

        let text = |text: &str| ByteArray::from(text);
        let rows = || entries.iter();
        let metadata = rows().map(|row| row.metadata.as_ref().map(|json| text(json.get())));
        let tags = rows().map(|row| row.tags.as_ref().map(|tags| tags.iter().map(|tag| text(tag)).collect::<Vec<_>>()));

        let mut group = self.writer.next_row_group()?;
        write_scalars::<ByteArrayType, W>(&mut group, rows().map(|row| Some(text(&row.namespace))))?;
        write_scalars::<ByteArrayType, W>(&mut group, rows().map(|row| Some(text(&row.key))))?;
        write_scalars::<ByteArrayType, W>(&mut group, rows().map(|row| row.value.as_deref().map(text)))?;
        write_lists::<FloatType, W>(&mut group, rows().map(|row| row.vector.clone()))?;
        write_scalars::<ByteArrayType, W>(&mut group, metadata)?;
        write_lists::<ByteArrayType, W>(&mut group, tags)?;
        write_scalars::<Int64Type, W>(&mut group, rows().map(|row| row.ttl_seconds))?;
        write_scalars::<Int64Type, W>(&mut group, created_at.into_iter())?;
        write_scalars::<ByteArrayType, W>(&mut group, rows().map(|row| row.vector_model.as_deref().map(text)))?;
        group.close().map(drop)
    }
}

impl<W: Write + Send> Write for ParquetEncoder<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pending.extend_from_slice(bytes);
        if self.pending.len() >= ROW_GROUP_BYTES && self.pending.ends_with(b"\n") {
            self.write_pending()?;
        }
        Ok(bytes.len())
    }

    /// Does nothing, because a Parquet file is unreadable until it is finished.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_scalars<T: DataType, W: Write + Send>(
    group: &mut SerializedRowGroupWriter<'_, W>,
    cells: impl Iterator<Item = Option<T::T>>,
) -> Result<(), ParquetError> {
    let mut values = Vec::new();
    let mut definitions = Vec::new();
    for cell in cells {
        definitions.push(i16::from(cell.is_some()));
        values.extend(cell);
    }

    write_column::<T, W>(group, &values, &definitions, None)
}

/// The definition level is 0 for a null, 1 for an empty list and 2 for an element. The repetition
/// level is 0 at the start of a row.
fn write_lists<T: DataType, W: Write + Send>(
    group: &mut SerializedRowGroupWriter<'_, W>,
    cells: impl Iterator<Item = Option<Vec<T::T>>>,
) -> Result<(), ParquetError> {
    let mut values = Vec::new();
    let mut definitions = Vec::<i16>::new();
    let mut repetitions = Vec::<i16>::new();
    for cell in cells {
        repetitions.push(0);
        match cell {
            None => definitions.push(0),
            Some(list) if list.is_empty() => definitions.push(1),
            Some(list) => {
                definitions.resize(definitions.len() + list.len(), 2);
                repetitions.resize(definitions.len(), 1);
                values.extend(list);
            }
        }
    }

    write_column::<T, W>(group, &values, &definitions, Some(repetitions.as_slice()))
}

fn write_column<T: DataType, W: Write + Send>(
    group: &mut SerializedRowGroupWriter<'_, W>,
    values: &[T::T],
    definitions: &[i16],
    repetitions: Option<&[i16]>,
) -> Result<(), ParquetError> {
    debug_assert!(
        repetitions.is_none_or(|levels| levels.len() == definitions.len()),
        "each definition level has a repetition level"
    );

    let mut column = group.next_column()?.expect("the export schema has a column for each field");
    column.typed::<T>().write_batch(values, Some(definitions), repetitions)?;
    column.close()
}
