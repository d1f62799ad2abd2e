//! The index of one table.

use super::segment::IndexSize;
use super::{FileId, IdSet, NewRow, Row, RowId, Segment, StorageError, Store};
use crate::codes::Quantizer;
use crate::selection::Selection;
use parking_lot::Mutex;
use std::convert::Infallible;
use std::ops::Add;
use std::sync::Arc;

/// A segment costs milliseconds to write, however small it is. Searches test each buffered row, which
/// costs microseconds.
const MAX_BUFFERED_ROWS: usize = 256;
const MAX_BUFFERED_BYTES: usize = 256 << 10;

/// The rows of one table. Each ID has at most 1 live row.
///
/// A clone is a snapshot that later writes do not affect. It copies no rows, so a writer can publish
/// a clone after each batch, and readers can scan it without a lock.
#[derive(Debug, Clone)]
pub struct TableIndex {
    /// `None` if the index has no vectors.
    pub(crate) quantizer: Option<Arc<Quantizer>>,
    pub(crate) segments: Vec<Segment>,
    /// The newest rows, in ID order.
    pub(super) buffer: Vec<Arc<Row>>,
    /// The file that holds this state of the index. The clones of the same state share it.
    pub(super) saved_as: Arc<Mutex<Option<FileId>>>,
}

impl TableIndex {
    /// Creates an empty index. Without a quantizer, it ignores vectors.
    pub fn new(quantizer: Option<Quantizer>) -> Self {
        Self { quantizer: quantizer.map(Arc::new), segments: Vec::new(), buffer: Vec::new(), saved_as: Arc::default() }
    }

    pub fn quantizer(&self) -> Option<&Quantizer> {
        self.quantizer.as_deref()
    }

    /// Adds a row to the buffer, and deletes the previous row with its ID. A vector that the
    /// quantizer rejects is not indexed, and a row with neither a vector nor text is only deleted.
    ///
    /// # Errors
    ///
    /// Fails if a segment is damaged.
    pub fn upsert(&mut self, row: NewRow<'_>) -> Result<(), StorageError> {
        let NewRow { namespace, key, vector, document, attributes } = row;
        let id = RowId::new(namespace, key);
        self.delete_id(&id)?;

        let vector = self.quantizer.as_ref().zip(vector).and_then(|(quantizer, vector)| quantizer.encode(vector).ok());
        if vector.is_some() || document.length() > 0 {
            let position = self.buffer.partition_point(|row| row.id < id);
            self.buffer.insert(position, Arc::new(Row { id, vector, document, attributes }));
            self.saved_as = Arc::default();
        }

        Ok(())
    }

    /// Deletes the row with this ID, if there is one.
    ///
    /// # Errors
    ///
    /// Fails if a segment is damaged.
    pub fn delete(&mut self, namespace: &str, key: &str) -> Result<(), StorageError> {
        self.delete_id(&RowId::new(namespace, key))
    }

    /// Deletes all rows whose IDs are not in `ids`. This reads the ID of every row.
    ///
    /// # Errors
    ///
    /// Fails if a segment is damaged.
    pub fn retain(&mut self, ids: &IdSet) -> Result<(), StorageError> {
        self.saved_as = Arc::default();
        self.buffer.retain(|row| ids.contains(&row.id));

        for segment in &mut self.segments {
            segment.check_readable()?;

            let contents = Arc::clone(&segment.contents);
            let mut reader = contents.id_reader();
            for row in segment.all_rows() {
                if segment.is_live(row) && !ids.contains(&RowId(reader.first_of(row..contents.rows())?.to_vec())) {
                    segment.delete_row(row);
                }
            }
        }

        Ok(())
    }

    /// Returns the memory that the buffer uses.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.iter().map(|row| row.bytes()).sum()
    }

    /// Returns true if the buffer should be flushed before searches use the index.
    pub fn is_buffer_full(&self) -> bool {
        self.buffer.len() > MAX_BUFFERED_ROWS || self.buffered_bytes() > MAX_BUFFERED_BYTES
    }

    /// Writes the buffer as a new segment.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written. The index is then unchanged.
    pub fn flush(&mut self, store: &Store) -> Result<(), StorageError> {
        if self.buffer.is_empty() {
            return Ok(());
        }

        let code_bytes = self.quantizer().map_or(0, Quantizer::code_bytes);
        self.segments.push(Segment::create(store, code_bytes, &self.buffer)?);

        self.buffer = Vec::new();
        self.saved_as = Arc::default();
        Ok(())
    }

    /// Checks the size and the modification time of each segment's file.
    ///
    /// # Errors
    ///
    /// Fails if a file was modified or has failed a read, or else if one is missing or inaccessible.
    pub fn check_files(&self) -> Result<(), StorageError> {
        self.segments.iter().try_for_each(Segment::check_readable)?;

        self.segments.iter().try_for_each(|segment| segment.contents.file.check_unchanged())
    }

    /// Returns the size. This function does not read the files.
    pub fn size(&self) -> IndexSize {
        let buffered = self.buffer.iter().map(|row| IndexSize {
            rows: 1,
            vector_rows: u64::from(row.vector.is_some()),
            text_rows: u64::from(row.document.length() > 0),
            bytes: row.bytes() as u64,
            vector_bytes: row.code_bytes() as u64,
        });

        self.segments.iter().map(|segment| segment.size).chain(buffered).fold(IndexSize::default(), Add::add)
    }

    /// Iterates over the buffered rows in the selected namespaces, whether or not they pass the filter.
    pub(crate) fn buffered_rows<'a>(&'a self, selection: &Selection<'_>) -> impl Iterator<Item = &'a Row> + use<'a> {
        let rows_before = |bound: &[u8]| Ok::<_, Infallible>(self.buffer.partition_point(|row| *row.id.0 < *bound));
        let Ok(ranges) = selection.row_ranges(rows_before);

        ranges.into_iter().flat_map(|rows| &self.buffer[rows]).map(|row| &**row)
    }

    fn delete_id(&mut self, id: &RowId) -> Result<(), StorageError> {
        if let Ok(position) = self.buffer.binary_search_by(|row| row.id.cmp(id)) {
            self.buffer.remove(position);
            self.saved_as = Arc::default();
            return Ok(());
        }

        for segment in &mut self.segments {
            if segment.delete(id)? {
                self.saved_as = Arc::default();
                break;
            }
        }
        Ok(())
    }
}
