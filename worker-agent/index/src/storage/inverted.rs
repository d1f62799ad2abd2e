//! The part of a segment that Tantivy stores: the text and the attributes.
//!
//! Each segment is a Tantivy index with exactly one segment, so there is no `IndexWriter` and no
//! thread. The index is built in memory, and its files become sections of our file.

use super::column::{Column, ColumnReader, SHORT_VALUE_PAGE_BYTES};
use super::directory::SectionDirectory;
use super::sections::{MAX_READ_AHEAD_BYTES, SectionWriter, Sections};
use super::{Row, StorageError};
use atoll_text::Tokens;
use std::fmt;
use std::io::{self, Write};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use tantivy::directory::{OwnedBytes, RamDirectory};
use tantivy::fastfield::{AliveBitSet, write_alive_bitset};
use tantivy::indexer::merge_filtered_segments;
use tantivy::postings::BlockSegmentPostings;
use tantivy::schema::{BytesOptions, Field, IndexRecordOption, Schema, TextFieldIndexing, TextOptions};
use tantivy::tokenizer::{Token, TokenStream, Tokenizer, TokenizerManager};
use tantivy::{
    BitSet, Directory, Index, IndexSettings, IndexSortByField, InvertedIndexReader, Order, SegmentReader,
    TantivyDocument,
};

/// Only merges read this field, to sort the rows.
const ID: Field = Field::from_field_id(0);
const ATTRIBUTES: Field = Field::from_field_id(1);
const TEXT: Field = Field::from_field_id(2);
const ID_NAME: &str = "id";
const TOKENIZER_NAME: &str = "analyzed";
/// The column that has, for each row, the ordinals of its attribute terms as 32-bit numbers.
const ATTRIBUTE_ORDINALS: &str = "attribute_ordinals";
/// Only sizes the writer's initial hash table, which grows as needed.
const WRITER_BUDGET_BYTES: usize = 2 << 20;
/// The page size of Tantivy's files. Most postings lists are shorter.
const PAGE_BYTES: usize = 1 << 10;

/// The open Tantivy index of one segment.
pub(crate) struct InvertedIndex {
    sections: Sections,
    pub(crate) attributes: Arc<InvertedIndexReader>,
    attribute_ordinals: Column,
    pub(crate) text: Arc<InvertedIndexReader>,
}

/// Reads the ordinals that the rows' attribute terms have in their dictionary.
pub(crate) struct OrdinalReader<'a>(ColumnReader<'a>);

/// An index that has been built in memory.
pub(super) struct NewInvertedIndex {
    /// The names and contents of Tantivy's files.
    files: Vec<(String, OwnedBytes)>,
    attribute_ordinals: Vec<Vec<u32>>,
}

/// Passes the terms of an [`atoll_text::Document`] to Tantivy.
#[derive(Clone)]
struct AnalyzedTokenizer;

struct AnalyzedStream<'a> {
    tokens: Tokens<'a>,
    token: Token,
}

impl InvertedIndex {
    /// Builds the index of rows in ID order.
    pub(super) fn build(rows: &[Arc<Row>]) -> Result<NewInvertedIndex, StorageError> {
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

        NewInvertedIndex::new(&writer.finalize()?, &directory)
    }

    /// Builds the index of the listed rows of several indexes, in ID order.
    pub(super) fn merge<'a>(
        parts: impl Iterator<Item = (&'a Self, impl Iterator<Item = usize>)>,
    ) -> Result<NewInvertedIndex, StorageError> {
        let mut segments = Vec::new();
        let mut live_sets = Vec::new();
        for (part, live_rows) in parts {
            let mut live = BitSet::with_max_value(part.rows() as u32);
            for row in live_rows {
                live.insert(row as u32);
            }

            let mut serialized = Vec::new();
            write_alive_bitset(&live, &mut serialized)?;
            live_sets.push(Some(AliveBitSet::open(OwnedBytes::new(serialized))));
            segments.push(open_segment(&part.sections, MAX_READ_AHEAD_BYTES)?);
        }

        let directory = RamDirectory::create();
        let sort_by_field = Some(IndexSortByField { field: ID_NAME.to_owned(), order: Order::Asc });
        let settings = IndexSettings { sort_by_field, ..settings() };
        let merged = merge_filtered_segments(&segments, settings, live_sets, directory.clone())?;

        NewInvertedIndex::new(&merged, &directory)
    }

    pub(super) fn open(sections: Sections) -> Result<Self, StorageError> {
        let attribute_ordinals = Column::open(&sections, ATTRIBUTE_ORDINALS)?;
        let reader = SegmentReader::open(&open_segment(&sections, 0)?)?;

        Ok(Self {
            sections,
            attributes: reader.inverted_index(ATTRIBUTES)?,
            attribute_ordinals,
            text: reader.inverted_index(TEXT)?,
        })
    }

    pub(super) fn rows(&self) -> usize {
        self.attribute_ordinals.rows()
    }

    pub(crate) fn ordinal_reader(&self) -> OrdinalReader<'_> {
        OrdinalReader(self.attribute_ordinals.reader())
    }
}

impl OrdinalReader<'_> {
    /// Iterates over the ordinals of the first of `rows`, and reads ahead for the others.
    #[inline]
    pub(crate) fn first_of(&mut self, rows: Range<usize>) -> Result<impl Iterator<Item = usize>, StorageError> {
        let (ordinals, _) = self.0.first_of(rows)?.as_chunks();

        Ok(ordinals.iter().map(|ordinal| u32::from_ne_bytes(*ordinal) as usize))
    }
}

impl NewInvertedIndex {
    /// Collects an index that was written to `directory`.
    fn new(index: &Index, directory: &RamDirectory) -> Result<Self, StorageError> {
        let mut paths = index.directory().list_managed_files();
        paths.insert(PathBuf::from("meta.json"));

        let mut files = Vec::new();
        for path in paths {
            // The list includes temporary files that no longer exist.
            if let Ok(file) = directory.open_read(&path) {
                files.push((path.to_string_lossy().into_owned(), file.read_bytes()?));
            }
        }

        let reader = SegmentReader::open(&only_segment(index)?)?;
        Ok(Self { files, attribute_ordinals: attribute_ordinals_by_row(&reader)? })
    }

    pub(super) fn write(&self, sections: &mut SectionWriter<impl Write>) -> io::Result<()> {
        for (name, bytes) in &self.files {
            sections.begin(name, PAGE_BYTES);
            sections.append(bytes)?;
        }

        let ordinals = self.attribute_ordinals.iter().map(|ordinals| Ok(bytemuck::cast_slice::<u32, u8>(ordinals)));
        Column::write(sections, ATTRIBUTE_ORDINALS, SHORT_VALUE_PAGE_BYTES, ordinals)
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
    let indexing = TextFieldIndexing::default()
        .set_tokenizer(TOKENIZER_NAME)
        .set_fieldnorms(false)
        .set_index_option(IndexRecordOption::WithFreqsAndPositions);

    let mut schema = Schema::builder();
    let fields = [
        schema.add_bytes_field(ID_NAME, BytesOptions::default().set_fast()),
        schema.add_bytes_field("attributes", BytesOptions::default().set_indexed()),
        schema.add_text_field("text", TextOptions::default().set_indexing_options(indexing)),
    ];

    assert_eq!(fields, [ID, ATTRIBUTES, TEXT]);
    schema.build()
}

fn settings() -> IndexSettings {
    IndexSettings { docstore_compress_dedicated_thread: false, ..IndexSettings::default() }
}

fn open_segment(sections: &Sections, read_ahead_bytes: usize) -> Result<tantivy::Segment, StorageError> {
    only_segment(&Index::open(SectionDirectory { sections: sections.clone(), read_ahead_bytes })?)
}

fn only_segment(index: &Index) -> Result<tantivy::Segment, StorageError> {
    let segment = index.searchable_segments()?.pop();

    segment.ok_or_else(|| StorageError::Damaged("the inverted index is empty".to_owned()))
}

/// Inverts the postings of the attribute terms.
fn attribute_ordinals_by_row(reader: &SegmentReader) -> Result<Vec<Vec<u32>>, StorageError> {
    let attributes = reader.inverted_index(ATTRIBUTES)?;
    let mut by_row = vec![Vec::new(); reader.max_doc() as usize];

    let mut postings = BlockSegmentPostings::empty();
    let mut terms = attributes.terms().stream()?;
    while terms.advance() {
        attributes.reset_block_postings_from_terminfo(terms.value(), &mut postings)?;

        while !postings.docs().is_empty() {
            postings.docs().iter().for_each(|row| by_row[*row as usize].push(terms.term_ord() as u32));
            postings.advance();
        }
    }

    Ok(by_row)
}
