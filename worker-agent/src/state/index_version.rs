//! The contents of one table's index at one point in the server's history.

use atoll_index::TableIndex;
use atoll_proto::internal::index::{AnalyzerId, IndexPosition};
use atoll_proto::{CollectionSettings, IndexKind, Metric};
use atoll_text::Analyzer;
use serde::{Deserialize, Serialize};
use std::time::SystemTime;

/// A part of a table's index that serves one kind of search. Both parts share the attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexPart {
    /// The codes of the vectors.
    Quantized,
    /// The terms of the text.
    Text,
}

/// The collection settings that determine an index's contents.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexDefinition {
    /// `None` if the index has no vectors.
    pub(crate) vectors: Option<VectorDefinition>,
    /// `None` if the index has no text.
    pub(crate) analyzer: Option<AnalyzerId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VectorDefinition {
    pub(crate) metric: Metric,
    pub(crate) dimensions: usize,
}

/// An index with the state of its change tracking. A clone is a snapshot that copies no rows.
#[derive(Debug, Clone)]
pub(crate) struct IndexVersion {
    pub(crate) index: TableIndex,
    pub(crate) tracking: Tracking,
}

/// The relation between an index and its table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tracking {
    /// A random number that all versions from one build share.
    pub(crate) build_id: u64,
    /// The parts that the index keeps current.
    pub(crate) definition: IndexDefinition,
    /// The index contains all writes up to this position.
    pub(crate) position: IndexPosition,
    /// The table's file node when the index last read all IDs.
    pub(crate) filenode: u32,
    /// The version of the table's change-tracking trigger when the build started.
    pub(crate) trigger_version: String,
    /// The rows that were written or deleted since the quantizer was last compared with a sample.
    pub(crate) changed_rows: u64,
    /// No indexed row expires before this time on the server's clock. `None` if no row can expire.
    pub(crate) next_expiry: Option<SystemTime>,
    /// True if the index still finds every hit, but should be rebuilt.
    pub(crate) is_outdated: bool,
}

impl Tracking {
    /// Returns true if a row may have expired by `time`, which changes the table without a transaction.
    pub(crate) fn has_expiry_by(&self, time: SystemTime) -> bool {
        self.next_expiry.is_some_and(|expiry| expiry <= time)
    }
}

impl IndexPart {
    /// All parts.
    pub const ALL: [Self; 2] = [Self::Quantized, Self::Text];
}

impl IndexDefinition {
    /// Returns the definition of a collection's indexes. It is empty if the agent keeps none.
    pub(crate) fn of(settings: &CollectionSettings) -> Self {
        let dimensions = settings.dimensions.filter(|_| settings.index_kind() == IndexKind::Quantized);

        Self {
            vectors: dimensions.map(|count| VectorDefinition { metric: settings.metric, dimensions: count as usize }),
            analyzer: settings.text_index.as_ref().map(Analyzer::id_for),
        }
    }

    pub(crate) fn is_empty(self) -> bool {
        self == Self::default()
    }

    pub(crate) fn has(self, part: IndexPart) -> bool {
        match part {
            IndexPart::Quantized => self.vectors.is_some(),
            IndexPart::Text => self.analyzer.is_some(),
        }
    }

    /// Returns the parts that are equal in both definitions.
    pub(crate) fn intersection(self, other: Self) -> Self {
        Self {
            vectors: self.vectors.filter(|_| self.vectors == other.vectors),
            analyzer: self.analyzer.filter(|_| self.analyzer == other.analyzer),
        }
    }
}
