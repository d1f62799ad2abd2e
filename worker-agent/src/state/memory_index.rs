//! The kinds of index that the agent keeps in memory.

use atoll_index::{Index, Scope, TextIndex};
use atoll_proto::api::text::TextLanguage;
use atoll_proto::internal::agent::DesiredCollection;
use atoll_proto::{IndexKind, Metric};

/// A kind of in-memory index. A table can have one index of each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryIndexKind {
    /// The index of vectors.
    Quantized,
    /// The inverted index of values.
    Text,
}

/// The collection settings that determine an index's contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexDefinition {
    /// A quantized index.
    Quantized { metric: Metric, dimensions: usize },
    /// A text index.
    Text(TextLanguage),
}

/// One table's index. A clone is a snapshot that copies no rows.
#[derive(Debug, Clone)]
pub(crate) enum MemoryIndex {
    Quantized(Index),
    Text(TextIndex),
}

impl MemoryIndexKind {
    /// All kinds.
    pub const ALL: [Self; 2] = [Self::Quantized, Self::Text];

    /// Returns the definition of the collection's index of this kind, or `None` if it has none.
    pub(crate) fn definition(self, DesiredCollection { settings, .. }: &DesiredCollection) -> Option<IndexDefinition> {
        match self {
            Self::Quantized => (settings.index_kind() == IndexKind::Quantized).then(|| IndexDefinition::Quantized {
                metric: settings.metric,
                dimensions: settings.dimensions.unwrap_or(1) as usize,
            }),
            Self::Text => settings.text_index.map(|text_index| IndexDefinition::Text(text_index.language)),
        }
    }

    /// Returns the kind's name in log messages.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Quantized => "quantized",
            Self::Text => "text",
        }
    }
}

impl IndexDefinition {
    pub(crate) fn kind(self) -> MemoryIndexKind {
        match self {
            Self::Quantized { .. } => MemoryIndexKind::Quantized,
            Self::Text(_) => MemoryIndexKind::Text,
        }
    }

    /// Estimates an index's size from the table's row count.
    pub(crate) fn estimated_bytes(self, rows: u64) -> u64 {
        match self {
            // A row has 5 bits per dimension, the factors, the signature and a short key.
            Self::Quantized { dimensions, .. } => rows * (dimensions.next_multiple_of(64) as u64 * 5 / 8 + 70),
            // The size depends on the values, which may all be null.
            Self::Text(_) => 0,
        }
    }
}

impl MemoryIndex {
    pub(crate) fn as_quantized(&self) -> Option<&Index> {
        match self {
            Self::Quantized(index) => Some(index),
            Self::Text(_) => None,
        }
    }

    pub(crate) fn as_text(&self) -> Option<&TextIndex> {
        match self {
            Self::Quantized(_) => None,
            Self::Text(index) => Some(index),
        }
    }

    pub(crate) fn rows(&self) -> usize {
        match self {
            Self::Quantized(index) => index.len(),
            Self::Text(index) => index.len(),
        }
    }

    /// Returns the number of rows in `scope`, including deleted rows that await a merge.
    pub(crate) fn rows_in(&self, scope: Scope<'_>) -> usize {
        match self {
            Self::Quantized(index) => index.rows_in(scope),
            Self::Text(index) => index.rows_in(scope),
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        match self {
            Self::Quantized(index) => index.memory_bytes(),
            Self::Text(index) => index.memory_bytes(),
        }
    }
}
