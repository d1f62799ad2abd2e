//! The rows that every system stores, and the queries.
//!
//! A corpus is a directory with `base.jsonl`, `base.f16bin`, `queries.jsonl` and `queries.f16bin`. A
//! JSONL file may be gzipped. Texts and vectors are read as a stream, so a corpus can exceed the memory.

pub(crate) mod attributes;
mod make;
mod vector_file;

pub(crate) use make::find_or_make;

use anyhow::{Context, Result, ensure};
use attributes::{Attributes, TOPICS};
use flate2::read::MultiGzDecoder;
use ndarray::Array1;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use vector_file::VectorFile;
use xxhash_rust::xxh3::Xxh3;

/// Part of the fingerprint. Raise it when the rows or the tables change, so that no old copy is reused.
const LAYOUT_VERSION: u8 = 1;

/// A corpus, with everything in memory that filters need.
pub(crate) struct Corpus {
    pub(crate) name: String,
    pub(crate) rows: Vec<Row>,
    /// In the order of their first rows.
    pub(crate) namespaces: Vec<Namespace>,
    /// Only the queries whose namespaces have rows. Never empty.
    pub(crate) queries: Vec<Query>,
    pub(crate) vectors: VectorFile,
    /// A hash of the rows.
    pub(crate) fingerprint: u64,
    directory: PathBuf,
}

/// A row without its text and vector. Its key is its position in the corpus.
pub(crate) struct Row {
    /// The position in [`Corpus::namespaces`].
    namespace: usize,
    pub(crate) attributes: Attributes,
}

pub(crate) struct Namespace {
    pub(crate) name: String,
    pub(crate) rows: usize,
}

pub(crate) struct Query {
    pub(crate) namespace: String,
    /// The words of the text, without the punctuation that a system could read as an operator.
    pub(crate) words: Vec<String>,
    /// Has unit length.
    pub(crate) vector: Array1<f32>,
}

/// A row as a system stores it.
pub(crate) struct Entry {
    pub(crate) namespace: String,
    pub(crate) key: String,
    pub(crate) text: String,
    pub(crate) attributes: Attributes,
    /// Has unit length.
    pub(crate) vector: Vec<f32>,
}

/// A line of a JSONL file.
#[derive(Deserialize)]
struct Line {
    namespace: String,
    #[serde(default, alias = "value")]
    text: String,
    #[serde(default)]
    metadata: LineMetadata,
}

#[derive(Default, Deserialize)]
struct LineMetadata {
    #[serde(default)]
    doc: Value,
}

impl Corpus {
    /// Reads a corpus once in full, and validates it.
    pub(crate) fn open(directory: &Path) -> Result<Self> {
        let name = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let vectors = VectorFile::open(&directory.join("base.f16bin"))?;

        let mut hash = Xxh3::with_seed(LAYOUT_VERSION.into());
        let topics = assign_topics(&vectors, &mut hash)?;

        let mut rows = Vec::with_capacity(vectors.rows);
        let mut namespaces = Vec::new();
        let mut positions = BTreeMap::new();
        for (number, line) in read_lines(directory, "base")?.enumerate() {
            let line = line?;
            let topic = *topics.get(number).context("base.jsonl has more rows than base.f16bin")?;
            let doc = line.metadata.doc.as_i64().and_then(|doc| i32::try_from(doc).ok()).unwrap_or(number as i32);
            hash.update(format!("{}\0{doc}\0{}\0", line.namespace, line.text).as_bytes());

            let namespace = *positions.entry(line.namespace).or_insert_with_key(|name| {
                namespaces.push(Namespace { name: name.clone(), rows: 0 });
                namespaces.len() - 1
            });
            namespaces[namespace].rows += 1;
            rows.push(Row { namespace, attributes: Attributes::generate(number, doc, topic) });
        }
        ensure!(rows.len() == vectors.rows, "base.jsonl has fewer rows than base.f16bin");

        let mut queries = read_queries(directory, vectors.dimensions)?;
        queries.retain(|query| positions.contains_key(&query.namespace));
        ensure!(!queries.is_empty(), "no query in queries.jsonl names a namespace of base.jsonl");

        Ok(Self { name, rows, namespaces, queries, vectors, fingerprint: hash.digest(), directory: directory.into() })
    }

    /// Returns the name of the table or collection that holds this corpus, and nothing else.
    pub(crate) fn table_name(&self) -> String {
        format!("atoll_bench_{:016x}", self.fingerprint)
    }

    pub(crate) fn namespace_of(&self, row: &Row) -> &str {
        &self.namespaces[row.namespace].name
    }

    /// Reads all rows, in batches of a few thousand.
    pub(crate) fn batches(&self) -> Result<impl Iterator<Item = Result<Vec<Entry>>>> {
        let mut lines = read_lines(&self.directory, "base")?;

        Ok(self.vectors.blocks().map(move |block| {
            let vectors = self.vectors.read(block.clone())?;

            let mut entries = Vec::with_capacity(block.len());
            for (number, vector) in block.zip(vectors.rows()) {
                let Line { namespace, text, .. } = lines.next().context("base.jsonl has changed")??;
                let attributes = self.rows[number].attributes;
                entries.push(Entry { namespace, key: number.to_string(), text, attributes, vector: vector.to_vec() });
            }

            Ok(entries)
        }))
    }
}

/// Returns each row's topic, and adds the vectors to `hash`.
fn assign_topics(vectors: &VectorFile, hash: &mut Xxh3) -> Result<Vec<i32>> {
    let centers = vectors.read(0..TOPICS.min(vectors.rows))?;

    let mut topics = Vec::with_capacity(vectors.rows);
    for block in vectors.blocks() {
        let block = vectors.read(block)?;
        let bytes: Vec<u8> = block.iter().flat_map(|value| value.to_le_bytes()).collect();
        hash.update(&bytes);

        for similarities in block.dot(&centers.t()).rows() {
            let nearest = (0..).zip(similarities).max_by(|(_, a), (_, b)| a.total_cmp(b));
            topics.push(nearest.map_or(0, |(topic, _)| topic));
        }
    }

    Ok(topics)
}

fn read_queries(directory: &Path, dimensions: usize) -> Result<Vec<Query>> {
    let file = VectorFile::open(&directory.join("queries.f16bin"))?;
    ensure!(
        file.dimensions == dimensions,
        "the queries have {} dimensions, and the rows {dimensions}",
        file.dimensions
    );

    let lines = read_lines(directory, "queries")?.collect::<Result<Vec<_>>>()?;
    ensure!(lines.len() == file.rows, "queries.jsonl has {} rows, and queries.f16bin {}", lines.len(), file.rows);

    let vectors = file.read(0..file.rows)?;
    let queries = lines.into_iter().zip(vectors.rows()).map(|(line, vector)| {
        let words = line.text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty());
        Query { words: words.map(str::to_owned).collect(), namespace: line.namespace, vector: vector.to_owned() }
    });

    Ok(queries.collect())
}

/// Reads `STEM.jsonl.gz`, or else `STEM.jsonl`.
fn read_lines(directory: &Path, stem: &str) -> Result<impl Iterator<Item = Result<Line>> + use<>> {
    let gzipped = directory.join(format!("{stem}.jsonl.gz"));
    let is_gzipped = gzipped.exists();
    let path = if is_gzipped { gzipped } else { directory.join(format!("{stem}.jsonl")) };

    let file = File::open(&path).with_context(|| format!("failed to read {}", path.display()))?;
    let reader: Box<dyn Read> = if is_gzipped { Box::new(MultiGzDecoder::new(file)) } else { Box::new(file) };

    Ok(BufReader::new(reader).lines().enumerate().map(move |(index, line)| {
        let parsed = line.map_err(anyhow::Error::from).and_then(|line| Ok(serde_json::from_str(&line)?));
        parsed.with_context(|| format!("failed to read line {} of {}", index + 1, path.display()))
    }))
}
