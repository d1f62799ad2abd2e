//! Inverted lists (IVF), with which a search of many rows skips most of them.
//!
//! Each row is in the lists of 2 centroids. A search *probes* the lists of the centroids that are nearest
//! to its query. An entry holds only a 1-bit code and a reference to a row of a segment, so the segments
//! remain the authority on deletes, filters and 4-bit codes.
//!
//! Segments are immutable, so the lists are valid for whichever of their segments an index still has. A
//! search scans the other segments in full. It also scans a segment in which a deleted row is live again,
//! which happens when an index returns to an older checkpoint.

mod calibration;

pub(crate) use calibration::{DEEP_NEIGHBOURS, Fit, Observation};

use crate::codes::{EncodedVector, Estimator, Quantizer, SavedQuantizer, VectorError};
use crate::storage::{FileId, ListFile, Segment, StorageError, Store, TableIndex};
use atoll_proto::Metric;
use calibration::Calibration;
use fearless_simd::{Level, Simd, dispatch};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};

/// The lists over the segments of several tables that have the same metric and dimensions.
#[derive(Debug)]
pub struct InvertedLists {
    pub(crate) file: ListFile,
    /// Encodes the entries and the centroids. The tables have their own quantizers.
    pub(crate) quantizer: Quantizer,
    pub(crate) header: Header,
    /// The position of each segment in the header.
    positions: HashMap<FileId, usize>,
    calibration: Mutex<Calibration>,
}

/// The data that [`InvertedLists::load`] needs beside the file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SavedLists {
    file: FileId,
    observations: Vec<Observation>,
}

/// The difference between inverted lists and the tables' segments, in rows that have a vector.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ListBacklog {
    /// The live rows of all segments.
    pub rows: u64,
    /// The live rows that the lists lack.
    pub unlisted_rows: u64,
    /// The rows of the lists that were deleted, or merged into another segment.
    pub stale_rows: u64,
    /// The rows on which the centroids were trained.
    pub trained_rows: u64,
    /// The rows that updates have added or removed since then.
    pub updated_rows: u64,
}

/// The part of the file that stays in memory.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) quantizer: SavedQuantizer,
    pub(crate) centroids: Vec<EncodedVector>,
    /// Entries number the rows of all these segments consecutively.
    pub(crate) segments: Vec<ListedSegment>,
    /// The rows that have entries.
    pub(crate) rows: u64,
    pub(crate) trained_rows: u64,
    pub(crate) updated_rows: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListedSegment {
    pub(crate) file: FileId,
    /// The number that entries use for the segment's row 0.
    pub(crate) first_row: u32,
    /// The rows that were deleted already, and have no entries.
    pub(crate) deleted_masks: Vec<(u32, u32)>,
}

/// Yields the lists by the ascending distance of their centroids from one query.
#[derive(Debug)]
pub(crate) struct ListRanking {
    pub(crate) fit: Fit,
    /// Each number has a distance's sortable bits in its high half, and the list in its low half.
    remaining: BinaryHeap<Reverse<u64>>,
}

impl InvertedLists {
    /// Opens saved lists, and verifies their checksum. Returns `None` if another version of the quantizer
    /// wrote them.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing, unreadable or damaged.
    pub fn load(store: &Store, saved: SavedLists) -> Result<Option<Self>, StorageError> {
        Self::new(ListFile::open(store, saved.file)?, saved.observations)
    }

    pub(crate) fn new(file: ListFile, observations: Vec<Observation>) -> Result<Option<Self>, StorageError> {
        let header: Header = postcard::from_bytes(&file.header()?)?;
        let Some(quantizer) = Quantizer::restore(header.quantizer.clone()) else { return Ok(None) };

        let positions = header.segments.iter().enumerate().map(|(position, segment)| (segment.file, position));
        let calibration = Mutex::new(Calibration::new(observations));
        Ok(Some(Self { file, quantizer, positions: positions.collect(), header, calibration }))
    }

    pub fn to_saved(&self) -> SavedLists {
        SavedLists { file: self.file.id(), observations: self.calibration().row_observations() }
    }

    pub fn file_id(&self) -> FileId {
        self.file.id()
    }

    /// Returns the size of the file.
    pub fn bytes(&self) -> u64 {
        self.file.bytes()
    }

    /// Returns the number of lists.
    pub fn count(&self) -> usize {
        self.header.centroids.len()
    }

    /// Returns the number of rows that the lists had when they were written.
    pub fn rows(&self) -> u64 {
        self.header.rows
    }

    /// Checks the size and the modification time of the file.
    ///
    /// # Errors
    ///
    /// Fails if the file was deleted or modified, or has failed a read.
    pub fn check_file(&self) -> Result<(), StorageError> {
        self.file.check_unchanged()
    }

    /// Returns the position of a segment in the header, or `None` if the lists lack one of its live rows.
    pub(crate) fn position(&self, segment: &Segment) -> Option<usize> {
        let position = *self.positions.get(&segment.contents.file_id())?;

        segment.has_deleted(&self.header.segments[position].deleted_masks).then_some(position)
    }

    /// Returns the position of an entry's segment, and the row's number in that segment.
    #[inline(always)]
    pub(crate) fn locate(&self, row: u32) -> (usize, usize) {
        let segments = &self.header.segments;
        let position = segments.partition_point(|segment| segment.first_row <= row) - 1;

        (position, (row - segments[position].first_row) as usize)
    }

    /// Prepares a query for the entries and the centroids. The arguments are those of [`Estimator::new`].
    pub(crate) fn estimator(&self, metric: Metric, query: &[f64], confidence: f32) -> Result<Estimator, VectorError> {
        Estimator::new(&self.quantizer, metric, query, confidence)
    }

    pub(crate) fn rank(&self, estimator: &Estimator) -> ListRanking {
        let distances = dispatch!(Level::new(), simd => self.centroid_distances(simd, estimator));

        ListRanking::new(&distances, estimator.distance_unit())
    }

    pub(crate) fn calibration(&self) -> MutexGuard<'_, Calibration> {
        self.calibration.lock()
    }

    #[inline(always)]
    fn centroid_distances<S: Simd>(&self, simd: S, estimator: &Estimator) -> Vec<f64> {
        let mut distances = Vec::with_capacity(self.count());
        for centroid in &self.header.centroids {
            distances.push(estimator.refine(simd, &centroid.code, &centroid.factors).distance);
        }

        distances
    }
}

impl ListBacklog {
    /// Compares `lists` with the segments of `tables`. This function does not read the files.
    pub fn of(lists: Option<&InvertedLists>, tables: &[TableIndex]) -> Self {
        let mut backlog = Self::default();
        for segment in tables.iter().flat_map(|table| &table.segments) {
            backlog.rows += segment.size.vector_rows;
            if lists.and_then(|lists| lists.position(segment)).is_none() {
                backlog.unlisted_rows += segment.size.vector_rows;
            }
        }

        let Some(InvertedLists { header, .. }) = lists else { return backlog };
        Self {
            stale_rows: header.rows.saturating_sub(backlog.rows - backlog.unlisted_rows),
            trained_rows: header.trained_rows,
            updated_rows: header.updated_rows,
            ..backlog
        }
    }
}

impl ListRanking {
    fn new(distances: &[f64], distance_unit: f64) -> Self {
        let count = distances.len() as f64;
        let nearest = distances.iter().copied().fold(f64::INFINITY, f64::min);
        let mean = distances.iter().sum::<f64>() / count;
        let variance = distances.iter().map(|distance| (distance - mean).powi(2)).sum::<f64>() / count;
        let deviation = variance.sqrt().max(f64::MIN_POSITIVE);

        // Non-negative numbers have the same order as their bits.
        let sort_key = |(list, distance): (usize, &f64)| {
            let lead = ((distance - nearest) / deviation) as f32;
            Reverse(u64::from(lead.to_bits()) << 32 | list as u64)
        };
        Self {
            fit: Fit { lead: ((mean - nearest) / deviation) as f32, distance: (nearest / distance_unit) as f32 },
            remaining: distances.iter().enumerate().map(sort_key).collect(),
        }
    }
}

impl Iterator for ListRanking {
    type Item = usize;

    fn next(&mut self) -> Option<usize> {
        self.remaining.pop().map(|Reverse(key)| key as u32 as usize)
    }
}
