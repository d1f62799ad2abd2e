//! One row of an index.

use crate::codes::EncodedVector;
use atoll_proto::internal::index::Attributes;
use atoll_text::Document;
use serde::{Deserialize, Serialize};

/// The input of [`TableIndex::upsert`](super::TableIndex::upsert).
#[derive(Debug, Clone, Default)]
pub struct NewRow<'a> {
    pub namespace: &'a str,
    pub key: &'a str,
    pub vector: Option<&'a [f32]>,
    pub document: Document,
    pub attributes: Attributes,
}

/// A row in the buffer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) id: RowId,
    pub(crate) vector: Option<EncodedVector>,
    pub(crate) document: Document,
    pub(crate) attributes: Attributes,
}

/// A namespace, a NUL and a key. IDs are ordered like these pairs in PostgreSQL's "C" collation,
/// because PostgreSQL's text has no NUL.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct RowId(pub(crate) Vec<u8>);

impl Row {
    /// Returns the approximate memory use.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>()
            + self.id.0.len()
            + self.code_bytes()
            + self.document.encoded().len()
            + self.attributes.bytes()
    }

    pub(super) fn code_bytes(&self) -> usize {
        self.vector.as_ref().map_or(0, |vector| vector.code.len())
    }
}

impl RowId {
    pub(crate) fn new(namespace: &str, key: &str) -> Self {
        Self([namespace.as_bytes(), &[0], key.as_bytes()].concat())
    }

    /// Returns the namespace and the key.
    pub(crate) fn split(&self) -> (String, String) {
        let text = String::from_utf8_lossy(&self.0);
        let (namespace, key) = text.split_once('\0').unwrap_or_default();

        (namespace.to_owned(), key.to_owned())
    }
}
