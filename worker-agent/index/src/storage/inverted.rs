//! The part of a segment that Tantivy stores: the IDs, the text and the attributes.
//!
//! Each segment is a Tantivy index with exactly one segment, so there is no `IndexWriter` and no
//! thread. The index is built in memory, and its files become sections of our file.

use super::sections::Sections;
use super::{Row, RowId, StorageError};
use atoll_proto::internal::index::attribute::TermRange;
use atoll_text::Tokens;
use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use tantivy::columnar::{BytesColumn, TermOrdHit};
use tantivy::directory::{OwnedBytes, RamDirectory};
use tantivy::fastfield::{AliveBitSet, write_alive_bitset};
use tantivy::indexer::merge_filtered_segments;
use tantivy::schema::{BytesOptions, Field, IndexRecordOption, Schema, TextFieldIndexing, TextOptions};
use tantivy::tokenizer::{Token, TokenStream, Tokenizer, TokenizerManager};
use tantivy::{
    BitSet, Directory, Index, IndexSettings, IndexSortByField, InvertedIndexReader, Order, SegmentReader,
    TantivyDocument,
};

const ID: Field = Field::from_field_id(0);
const ATTRIBUTES: Field = Field::from_field_id(1);
const TEXT: Field = Field::from_field_id(2);
const ID_NAME: &str = "id";
const ATTRIBUTES_NAME: &str = "attributes";
const TOKENIZER_NAME: &str = "analyzed";
/// Only sizes the writer's initial hash table, which grows as needed.
const WRITER_BUDGET_BYTES: usize = 2 << 20;

/// The open Tantivy index of one segment.
pub(crate) struct InvertedIndex {
    segment: tantivy::Segment,
    reader: SegmentReader,
    /// IDs are unique and sorted, so an ID's ordinal in either dictionary is its row number.
    ids: Arc<InvertedIndexReader>,
    id_column: BytesColumn,
    pub(crate) attributes: Arc<InvertedIndexReader>,
    pub(crate) attribute_column: BytesColumn,
    pub(crate) text: Arc<InvertedIndexReader>,
}

/// The names and contents of a new Tantivy index's files.
pub(super) type InvertedFiles = Vec<(String, OwnedBytes)>;

/// Passes the terms of an [`atoll_text::Document`] to Tantivy.
#[derive(Clone)]
struct AnalyzedTokenizer;

struct AnalyzedStream<'a> {
    tokens: Tokens<'a>,
    token: Token,
}

impl InvertedIndex {
    /// Builds the index of rows in ID order.
    pub(super) fn build(rows: &[Arc<Row>]) -> Result<InvertedFiles, StorageError> {
        let tokenizers = TokenizerManager::default();
        tokenizers.register(TOKENIZER_NAME, AnalyzedTokenizer);

        let directory = RamDirectory::create();
        let builder = Index::builder().schema(schema()).settings(settings()).tokenizers(tokenizers);
        let mut writer = builder.single_segment_index_writer(directory.clone(), WRITER_BUDGET_BYTES)?;
        for row in rows {
            let mut document = TantivyDocument::new();
            document.add_bytes(ID, &row.id.0);
            row.attributes.terms().for_each(|term| document.add_bytes(ATTRIBUTES, term));
            document.add_text(TEXT, row.document.encoded());
            writer.add_document(document)?;
        }

        files_of(&writer.finalize()?, &directory)
    }

    /// Builds the index of the listed rows of several indexes, in ID order.
    pub(super) fn merge<'a>(
        parts: impl Iterator<Item = (&'a Self, impl Iterator<Item = usize>)>,
    ) -> Result<InvertedFiles, StorageError> {
        let mut segments = Vec::new();
        let mut live_sets = Vec::new();
        for (part, live_rows) in parts {
            let mut live = BitSet::with_max_value(part.reader.max_doc());
            for row in live_rows {
                live.insert(row as u32);
            }

            let mut serialized = Vec::new();
            write_alive_bitset(&live, &mut serialized)?;
            live_sets.push(Some(AliveBitSet::open(OwnedBytes::new(serialized))));
            segments.push(part.segment.clone());
        }

        let directory = RamDirectory::create();
        let sort_by_field = Some(IndexSortByField { field: ID_NAME.to_owned(), order: Order::Asc });
        let settings = IndexSettings { sort_by_field, ..settings() };
        files_of(&merge_filtered_segments(&segments, settings, live_sets, directory.clone())?, &directory)
    }

    pub(super) fn open(sections: Sections) -> Result<Self, StorageError> {
        let segment = Index::open(sections)?.searchable_segments()?.pop();
        let segment = segment.ok_or_else(|| StorageError::Damaged("the inverted index is empty".to_owned()))?;
        let reader = SegmentReader::open(&segment)?;

        let column = |name| -> Result<BytesColumn, StorageError> {
            Ok(reader.fast_fields().bytes(name)?.unwrap_or_else(|| BytesColumn::empty(reader.max_doc())))
        };
        let index = Self {
            ids: reader.inverted_index(ID)?,
            id_column: column(ID_NAME)?,
            attributes: reader.inverted_index(ATTRIBUTES)?,
            attribute_column: column(ATTRIBUTES_NAME)?,
            text: reader.inverted_index(TEXT)?,
            segment,
            reader,
        };

        if index.ids.terms().num_terms() != index.rows() || index.id_column.num_terms() != index.rows() {
            return Err(StorageError::Damaged("the rows do not have one ID each".to_owned()));
        }
        Ok(index)
    }

    pub(super) fn rows(&self) -> usize {
        self.reader.max_doc() as usize
    }

    /// Returns the number of the row with this ID.
    pub(crate) fn find(&self, id: &RowId) -> Result<Option<usize>, StorageError> {
        Ok(self.ids.terms().term_ord(&id.0)?.map(|ordinal| ordinal as usize))
    }

    pub(crate) fn id(&self, row: usize) -> Result<RowId, StorageError> {
        let mut id = Vec::new();
        match self.ids.terms().ord_to_term(row as u64, &mut id)? {
            true => Ok(RowId(id)),
            false => Err(StorageError::Damaged(format!("row {row} has no ID"))),
        }
    }

    /// Iterates over the IDs in row order.
    pub(super) fn ids(&self) -> Result<impl Iterator<Item = RowId>, StorageError> {
        let mut stream = self.ids.terms().stream()?;

        Ok(std::iter::from_fn(move || stream.advance().then(|| RowId(stream.key().to_vec()))))
    }

    /// Returns the number of rows whose encoded ID is less than `bound`.
    pub(super) fn rows_before(&self, bound: &[u8]) -> Result<usize, StorageError> {
        Ok(terms_before(&self.id_column, bound)? as usize)
    }

    /// Returns the ordinals that a range of attribute terms has in the attribute column.
    pub(crate) fn attribute_ordinals(&self, terms: &TermRange) -> Result<Range<u64>, StorageError> {
        Ok(terms_before(&self.attribute_column, &terms.start)?..terms_before(&self.attribute_column, &terms.end)?)
    }
}

impl fmt::Debug for InvertedIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InvertedIndex").field("rows", &self.rows()).finish_non_exhaustive()
    }
}

impl Tokenizer for AnalyzedTokenizer {
    type TokenStream<'a> = AnalyzedStream<'a>;

    fn token_stream<'a>(&'a mut self, encoded: &'a str) -> AnalyzedStream<'a> {
        AnalyzedStream { tokens: Tokens::new(encoded), token: Token::default() }
    }
}

impl TokenStream for AnalyzedStream<'_> {
    fn advance(&mut self) -> bool {
        let Some((position, term)) = self.tokens.next() else { return false };

        self.token.position = position as usize;
        term.clone_into(&mut self.token.text);
        true
    }

    fn token(&self) -> &Token {
        &self.token
    }

    fn token_mut(&mut self) -> &mut Token {
        &mut self.token
    }
}

/// All attributes share one field. Tantivy's JSON field would have a column for each path, and
/// tenants choose the paths. The text has no field norms, because segments store exact lengths.
fn schema() -> Schema {
    let bytes = BytesOptions::default().set_indexed().set_fast();
    let indexing = TextFieldIndexing::default()
        .set_tokenizer(TOKENIZER_NAME)
        .set_fieldnorms(false)
        .set_index_option(IndexRecordOption::WithFreqsAndPositions);

    let mut schema = Schema::builder();
    let fields = [
        schema.add_bytes_field(ID_NAME, bytes.clone()),
        schema.add_bytes_field(ATTRIBUTES_NAME, bytes),
        schema.add_text_field("text", TextOptions::default().set_indexing_options(indexing)),
    ];

    assert_eq!(fields, [ID, ATTRIBUTES, TEXT]);
    schema.build()
}

fn settings() -> IndexSettings {
    IndexSettings { docstore_compress_dedicated_thread: false, ..IndexSettings::default() }
}

/// Returns the files of an index that was written to `directory`.
fn files_of(index: &Index, directory: &RamDirectory) -> Result<InvertedFiles, StorageError> {
    let mut paths = index.directory().list_managed_files();
    paths.insert(PathBuf::from("meta.json"));

    let mut files = Vec::new();
    for path in paths {
        // The list includes temporary files that no longer exist.
        if let Ok(file) = directory.open_read(&path) {
            files.push((path.to_string_lossy().into_owned(), file.read_bytes()?));
        }
    }

    Ok(files)
}

fn terms_before(column: &BytesColumn, bound: &[u8]) -> Result<u64, StorageError> {
    if column.num_terms() == 0 {
        return Ok(0);
    }

    let (TermOrdHit::Exact(ordinal) | TermOrdHit::Next(ordinal)) = column.dictionary().term_ord_or_next(bound)?;
    Ok(ordinal.min(column.num_terms() as u64))
}
