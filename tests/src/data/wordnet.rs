//! Loads WordNet test data: the sample that ships with `atoll dev`, and the full data set if it is
//! available.

use flate2::read::GzDecoder;
use half::f16;
use serde_json::{Map, Value, json};
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

/// The environment variable that names the directory with `base.jsonl.gz` and `base.f16bin`.
const FULL_DATASET_ENV: &str = "ATOLL_WORDNET_DIR";

/// One entry of a test data set.
#[derive(Debug, Clone, PartialEq)]
pub struct SampleEntry {
    pub namespace: String,
    pub key: String,
    pub value: String,
    pub metadata: Map<String, Value>,
    pub tags: Vec<String>,
    pub vector: Vec<f32>,
}

impl SampleEntry {
    /// Returns the entry in the JSON format of batch writes and imports.
    pub fn to_json(&self) -> Value {
        json!({
            "namespace": self.namespace, "key": self.key, "value": self.value, "metadata": self.metadata,
            "tags": self.tags,
            "vector": self.vector,
        })
    }
}

/// Loads the 5,000 entries of the bundled sample.
pub fn sample() -> Vec<SampleEntry> {
    let directory = sample_dir();
    read(&directory.join("wordnet.jsonl.gz"), &directory.join("wordnet.f16bin"))
}

/// Returns the directory of the bundled sample.
pub fn sample_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../coordinator/cli/src/dev/sample")
}

/// Loads the full data set. Returns `None` if `ATOLL_WORDNET_DIR` is not set.
pub fn full_dataset() -> Option<Vec<SampleEntry>> {
    let directory = PathBuf::from(std::env::var_os(FULL_DATASET_ENV)?);
    Some(read(&directory.join("base.jsonl.gz"), &directory.join("base.f16bin")))
}

/// Serializes entries as NDJSON.
pub fn ndjson(entries: &[SampleEntry]) -> String {
    entries.iter().map(|entry| format!("{}\n", entry.to_json())).collect()
}

/// Reads an `.f16bin` file: the count and the dimensions as `u32`, then the `f16` components, all
/// little-endian.
pub fn read_vectors(path: &Path) -> Vec<Vec<f32>> {
    let bytes = std::fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let dimensions = u32::from_le_bytes(bytes[4..8].try_into().expect("the slice has 4 bytes")) as usize;
    let rows = bytes[8..].chunks_exact(dimensions * 2);
    rows.map(|row| row.as_chunks().0.iter().map(|pair| f16::from_le_bytes(*pair).to_f32()).collect()).collect()
}

/// Reads entries from a plain or gzipped JSON Lines file, and their vectors, in the same order,
/// from an `.f16bin` file.
pub fn read(entries: &Path, vectors: &Path) -> Vec<SampleEntry> {
    let mut rows = read_vectors(vectors).into_iter();
    let count = rows.len();
    let file = std::fs::File::open(entries).unwrap_or_else(|error| panic!("{}: {error}", entries.display()));
    let reader: Box<dyn Read> = if entries.extension().is_some_and(|extension| extension == "gz") {
        Box::new(GzDecoder::new(file))
    } else {
        Box::new(file)
    };
    let parsed: Vec<SampleEntry> = BufReader::new(reader)
        .lines()
        .map(|line| {
            let line: Value =
                serde_json::from_str(&line.expect("failed to read a line")).expect("every line is valid JSON");
            let text = |field: &str| line[field].as_str().expect("the field is a string").to_owned();
            SampleEntry {
                namespace: text("namespace"),
                key: text("key"),
                value: text("text"),
                metadata: line["metadata"].as_object().expect("metadata is an object").clone(),
                tags: vec![line["metadata"]["pos"].as_str().expect("the metadata has a part of speech").to_owned()],
                vector: rows.next().expect("there are fewer vectors than entries"),
            }
        })
        .collect();
    assert_eq!(parsed.len(), count, "the numbers of entries and vectors differ");
    parsed
}
