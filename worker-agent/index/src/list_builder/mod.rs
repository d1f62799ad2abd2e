//! Trains, updates and calibrates inverted lists.
//!
//! Both a training and an update write a whole new file. An update keeps the centroids and copies the
//! remaining entries, so it computes distances only for the rows of new segments.

mod clustering;
mod rows;

use crate::codes::{EncodedVector, Quantizer, rows_of};
use crate::lists::{Header, InvertedLists, ListBacklog, Observation};
use crate::search::{Search, SearchError};
use crate::storage::{ListFile, ListReader, ListWriter, StorageError, Store, TableIndex};
use clustering::{Centroids, Round};
use ndarray::Array2;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::{IndexedRandom, SliceRandom};
use rows::{Purpose, Rows, Source};
use std::io;

/// There are this many lists per square root of the rows. On a million text embeddings, half as many
/// need 60 % more entries for the same recall.
const LISTS_PER_ROOT_OF_ROWS: f64 = 8.0;
/// These two limits bound the time that a row takes to assign, and the memory of the centroids.
const MAX_LISTS: usize = 8_192;
const MAX_CENTROID_VALUES: usize = 8 << 20;
/// A shorter list would leave most of its block empty.
const MIN_ROWS_PER_LIST: u64 = 24;
const TRAINING_ROWS_PER_LIST: usize = 24;
const TRAINING_ROUNDS: usize = 5;
/// The rows of one matrix product.
const BATCH_ROWS: usize = 256;
/// The number of stored rows that calibrate the probes. At a recall of 0.99, they have 100 missed neighbours.
const ROW_OBSERVATIONS: usize = 1_000;
/// An update replaces at least this many of them.
const MIN_NEW_OBSERVATIONS: usize = 100;
/// Unlisted neighbours need no probe, so a query would seem too easy if more than one row in this many were unlisted.
const MIN_ROWS_PER_UNLISTED: u64 = 8;
/// If a row's squared residual is this many times longer for its table's quantizer than for that of the lists,
/// its 4-bit code is too coarse to derive a bound from.
const MAX_RESIDUAL_RATIO: f32 = 2.0;
/// With this error, an entry passes every threshold, and the arithmetic yields no NaN.
const UNBOUNDED_ERROR: f32 = 1e30;

/// Builds the inverted lists of tables that have the same metric and dimensions.
///
/// The work can take minutes, on one thread. Its memory is about 3 copies of the centroids, which have at most
/// 32 MiB, and 16 bytes for each new row.
pub struct ListBuilder<'a> {
    pub store: &'a Store,
    pub tables: &'a [TableIndex],
    /// The builder calls this several times a second.
    pub is_cancelled: &'a dyn Fn() -> bool,
}

/// Inverted lists were not built. [`Store::remove_unused_lists`] removes a file that is left.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error("the build was cancelled")]
    Cancelled,
    #[error("the segments have too few vectors")]
    TooFewRows,
    /// The file could not be written, or a segment or the previous lists are damaged.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The entries of the previous lists that an update keeps.
struct RetainedEntries<'a> {
    lists: &'a InvertedLists,
    reader: ListReader<'a>,
    /// For each segment of those lists, its present source.
    sources: Vec<Option<&'a Source<'a>>>,
}

impl ListBuilder<'_> {
    /// Trains new centroids on the tables' segments, and returns their calibrated lists.
    ///
    /// # Errors
    ///
    /// See [`BuildError`].
    pub fn train(&self) -> Result<InvertedLists, BuildError> {
        let rows = Rows::new(self.tables)?;
        let table_quantizer = rows.sources.first().ok_or(BuildError::TooFewRows)?.quantizer;
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(rows.count);

        let count = list_count(rows.count, table_quantizer.dimensions());
        let sample = rows.sample(Purpose::Training, count * TRAINING_ROWS_PER_LIST, &mut rng)?;
        if count == 0 || sample.len() < count {
            return Err(BuildError::TooFewRows);
        }

        let seeds = rows.matrix(&sample.sample(&mut rng, count).copied().collect::<Vec<_>>())?;
        let quantizer = Quantizer::train(table_quantizer.metric(), seeds.ncols(), vectors_of(&seeds))
            .expect("the tables have valid dimensions");

        let mut centroids = Centroids::new(seeds);
        for _ in 0..TRAINING_ROUNDS {
            let mut round = Round::new(centroids);
            for batch in sample.chunks(BATCH_ROWS) {
                self.check_cancelled()?;
                round.add(rows.matrix(batch)?);
            }
            centroids = round.finish();
        }

        let lists = self.write(&rows, &quantizer, centroids, None)?;
        let observations = self.observe_rows(&lists, &rows, ROW_OBSERVATIONS)?;
        lists.calibration().set_rows(observations);
        Ok(lists)
    }

    /// Returns lists that have the centroids of `previous`, and the tables' present segments.
    ///
    /// # Errors
    ///
    /// See [`BuildError`].
    pub fn update(&self, previous: &InvertedLists) -> Result<InvertedLists, BuildError> {
        let rows = Rows::new(self.tables)?;
        let table_quantizer = rows.sources.first().ok_or(BuildError::TooFewRows)?.quantizer;
        if !previous.quantizer.has_space_of(table_quantizer) {
            return self.train();
        }

        let shape = (previous.count(), previous.quantizer.dimensions());
        let centroids = Array2::from_shape_vec(shape, previous.file.centroids()?);
        let centroids = Centroids::new(centroids.map_err(|error| StorageError::Damaged(error.to_string()))?);
        let lists = self.write(&rows, &previous.quantizer, centroids, Some(previous))?;

        // The observations are replaced at the rate of the rows.
        let changed_share = (lists.header.updated_rows - previous.header.updated_rows) as f64 / rows.count as f64;
        let count = ((ROW_OBSERVATIONS as f64 * changed_share) as usize).clamp(MIN_NEW_OBSERVATIONS, ROW_OBSERVATIONS);

        let mut observations = previous.calibration().row_observations();
        observations.extend(self.observe_rows(&lists, &rows, count)?);
        observations.drain(..observations.len().saturating_sub(ROW_OBSERVATIONS));

        lists.calibration().set_rows(observations);
        lists.calibration().inherit_queries(&previous.calibration());
        Ok(lists)
    }

    /// Measures how many probes a real query needs, and lets later searches of `lists` probe more if such
    /// queries are harder than stored rows. This costs about 3 scans of all rows. It does nothing while
    /// the lists lack many rows.
    ///
    /// # Errors
    ///
    /// Fails if the query is invalid, or a segment is damaged.
    pub fn calibrate(lists: &InvertedLists, tables: &[TableIndex], query: &[f32]) -> Result<(), SearchError> {
        let backlog = ListBacklog::of(Some(lists), tables);
        if backlog.unlisted_rows * MIN_ROWS_PER_UNLISTED > backlog.rows {
            return Ok(());
        }

        if let Some(observation) = Search::observe(lists, tables, query, 0)? {
            lists.calibration().add_query(observation);
        }

        Ok(())
    }

    /// Writes and opens uncalibrated lists. They take over the entries of `previous`, which has the same
    /// quantizer and centroids.
    fn write(
        &self,
        rows: &Rows<'_>,
        quantizer: &Quantizer,
        centroids: Centroids,
        previous: Option<&InvertedLists>,
    ) -> Result<InvertedLists, BuildError> {
        let is_new = |source: &&Source<'_>| previous.and_then(|lists| lists.position(source.segment)).is_none();
        let new_rows = self.assign(rows, rows.sources.iter().filter(is_new), &centroids)?;

        let centroids = centroids.into_matrix();
        let encode = |vector| quantizer.encode(vector).unwrap_or_else(|_| EncodedVector::zero(quantizer.code_bytes()));
        let mut header = Header {
            quantizer: quantizer.to_saved(),
            centroids: vectors_of(&centroids).map(encode).collect(),
            segments: rows.listed_segments(),
            rows: rows.count,
            trained_rows: rows.count,
            updated_rows: 0,
        };
        if previous.is_some() {
            let backlog = ListBacklog::of(previous, self.tables);
            header.trained_rows = backlog.trained_rows;
            header.updated_rows = backlog.updated_rows + backlog.unlisted_rows + backlog.stale_rows;
        }

        let mut retained = previous.map(|lists| RetainedEntries::new(lists, rows)).transpose()?;
        let write_lists = |writer: &mut ListWriter<'_>| {
            for (list, new_rows) in new_rows.iter().enumerate() {
                self.check_cancelled().map_err(io::Error::other)?;

                retained.iter_mut().try_for_each(|retained| retained.copy(list, writer))?;
                new_rows.iter().try_for_each(|row| write_entry(rows, *row, quantizer, writer))?;
                writer.end_list()?;
            }
            Ok(())
        };

        let header = postcard::to_vec(&header).map_err(StorageError::from)?;
        let centroids = centroids.as_slice().expect("the matrix is contiguous");
        let file = ListFile::create(self.store, quantizer.code_bytes(), &header, centroids, write_lists);
        self.check_cancelled()?;

        Ok(InvertedLists::new(file?, Vec::new())?.expect("this version wrote the quantizer"))
    }

    /// Returns the live rows of `sources` for each list.
    fn assign<'a>(
        &self,
        rows: &Rows<'_>,
        sources: impl Iterator<Item = &'a Source<'a>>,
        centroids: &Centroids,
    ) -> Result<Vec<Vec<u32>>, BuildError> {
        let mut members = vec![Vec::new(); centroids.count()];

        for source in sources {
            let live: Vec<u32> = source.segment.live_vector_rows().map(|row| source.first_row + row as u32).collect();

            for batch in live.chunks(BATCH_ROWS) {
                self.check_cancelled()?;

                for (row, [first, second]) in batch.iter().zip(centroids.assign(rows.matrix(batch)?)) {
                    members[first].push(*row);
                    if second != first {
                        members[second].push(*row);
                    }
                }
            }
        }

        Ok(members)
    }

    /// Observes about `count` stored rows as queries, in random order.
    fn observe_rows(
        &self,
        lists: &InvertedLists,
        rows: &Rows<'_>,
        count: usize,
    ) -> Result<Vec<Observation>, BuildError> {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(lists.header.updated_rows);
        let mut sample = rows.sample(Purpose::Calibration, count, &mut rng)?;
        sample.shuffle(&mut rng);

        let mut observations = Vec::new();
        let mut query = vec![0.0; lists.quantizer.dimensions()];
        for row in sample {
            self.check_cancelled()?;
            rows.decode(row, &mut query)?;

            // The nearest row is the query itself.
            match Search::observe(lists, self.tables, &query, 1) {
                Ok(observation) => observations.extend(observation),
                Err(SearchError::Query(_)) => {}
                Err(SearchError::Storage(error)) => return Err(error.into()),
            }
        }

        Ok(observations)
    }

    fn check_cancelled(&self) -> Result<(), BuildError> {
        if (self.is_cancelled)() { Err(BuildError::Cancelled) } else { Ok(()) }
    }
}

impl<'a> RetainedEntries<'a> {
    fn new(lists: &'a InvertedLists, rows: &'a Rows<'a>) -> Result<Self, StorageError> {
        let mut sources = vec![None; lists.header.segments.len()];
        for source in &rows.sources {
            if let Some(position) = lists.position(source.segment) {
                sources[position] = Some(source);
            }
        }

        Ok(Self { lists, reader: lists.file.reader()?, sources })
    }

    /// Copies the entries of a list whose rows are still live.
    fn copy(&mut self, list: usize, writer: &mut ListWriter<'_>) -> io::Result<()> {
        for number in 0..self.reader.blocks(list) {
            let block = self.reader.block(list, number)?;

            for old_lane in rows_of(0, block.lanes) {
                let (position, row) = self.lists.locate(block.row(old_lane));
                let Some(source) = self.sources[position].filter(|source| source.segment.is_live(row)) else {
                    continue;
                };

                writer.push(source.first_row + row as u32, |codes, lane| codes.copy(lane, &block.codes, old_lane))?;
            }
        }

        Ok(())
    }
}

/// Encodes a row's decoded vector with the lists' quantizer. The error bound covers both encodings.
fn write_entry(rows: &Rows<'_>, row: u32, quantizer: &Quantizer, writer: &mut ListWriter<'_>) -> io::Result<()> {
    let mut vector = vec![0.0; quantizer.dimensions()];
    let source = rows.decode(row, &mut vector)?;

    let mut entry = quantizer.encode(&vector).unwrap_or_else(|_| EncodedVector::zero(quantizer.code_bytes()));
    let factors = &mut entry.factors;
    factors.coarse.error = if source.squared_norm / MAX_RESIDUAL_RATIO <= factors.squared_norm {
        factors.coarse.error.hypot(source.fine.error)
    } else {
        UNBOUNDED_ERROR
    };

    writer.push(row, |codes, lane| codes.set(lane, &entry))
}

fn list_count(rows: u64, dimensions: usize) -> usize {
    let count = (LISTS_PER_ROOT_OF_ROWS * (rows as f64).sqrt()) as usize;

    count.min((rows / MIN_ROWS_PER_LIST) as usize).min(MAX_LISTS).min(MAX_CENTROID_VALUES / dimensions)
}

fn vectors_of(matrix: &Array2<f32>) -> impl Iterator<Item = &[f32]> {
    matrix.as_slice().expect("the matrix is contiguous").chunks_exact(matrix.ncols())
}
