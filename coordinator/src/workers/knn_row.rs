//! A shard's candidates, read as they arrive: a worker sends its rows in several packets, and what is done for the first ones while it
//! writes the others costs a search no time.

use super::knn::{Bring, KnnQuery};
use super::{ShardError, ShardTable, row};
use atoll_core::search::distance;
use atoll_proto::entry::Include;
use atoll_proto::{StoredMetadata, Vector, VectorType};
use std::time::SystemTime;
use tokio_postgres::Row;

/// Position of the embedding among the columns, or of the distance in its place.
const EMBEDDING: usize = 4;

/// A candidate.
#[derive(Debug)]
pub struct KnnRow {
    /// Its namespace.
    pub namespace: String,
    /// Its key.
    pub key: String,
    /// Its version.
    pub version: i64,
    /// When it expires, if it does.
    pub expires_at: Option<SystemTime>,
    /// Its distance: exact if it came with its vector, else the worker's until its vector is fetched.
    pub distance: f64,
    /// What only winners need.
    pub wide: Wide,
}

/// What only winners need of a candidate. Most of a fan-out don't win.
#[derive(Debug)]
pub enum Wide {
    /// As the worker sent it.
    Sent(Sent),
    /// Read, or fetched after it.
    Read(WideColumns),
}

/// A row, and what it brought along.
#[derive(Debug)]
pub struct Sent {
    row: Row,
    vector_type: VectorType,
    brought: Bring,
}

/// Wide columns of a winner, and its vector; what was not asked for is none.
#[derive(Debug, Default)]
pub struct WideColumns {
    /// Text.
    pub value: Option<String>,
    /// Metadata.
    pub metadata: Option<StoredMetadata>,
    /// Tags.
    pub tags: Option<Vec<String>>,
    /// Its vector.
    pub vector: Option<Vector>,
}

impl Wide {
    /// The columns, with the vector if that is wanted.
    pub fn columns(self, worker: &str, with_vector: bool) -> Result<WideColumns, ShardError> {
        match self {
            Self::Sent(sent) => sent.columns(worker, with_vector),
            Self::Read(columns) => Ok(WideColumns { vector: columns.vector.filter(|_| with_vector), ..columns }),
        }
    }
}

impl Sent {
    fn columns(&self, worker: &str, with_vector: bool) -> Result<WideColumns, ShardError> {
        let Self { row, vector_type, brought } = self;
        let failed = |error| ShardError::of(worker, error);
        let mut columns = WideColumns::default();
        // After the embedding, as the statement names them.
        let wide = brought.wide().iter().filter(|include| **include != Include::Vector);
        for (column, include) in (EMBEDDING + 1..).zip(wide) {
            match include {
                Include::Value => columns.value = row.try_get(column).map_err(failed)?,
                Include::Metadata => columns.metadata = row::metadata(worker, row, column)?,
                Include::Tags => columns.tags = row.try_get(column).map_err(failed)?,
                Include::Vector => {}
            }
        }
        if with_vector {
            columns.vector = row::embedding(worker, *vector_type, row, EMBEDDING)?;
        }
        Ok(columns)
    }
}

/// Makes candidates of the rows that answer one query, in their order.
pub(super) struct Reader<'a> {
    worker: &'a str,
    query: &'a KnnQuery,
    vector_type: VectorType,
    wanted: distance::Query<'a>,
    /// Room for the vector of one row after the other.
    numbers: Vec<f32>,
    likely_hits_left: usize,
}

impl<'a> Reader<'a> {
    /// For a query of this worker's table.
    pub(super) fn new(worker: &'a str, table: &ShardTable, query: &'a KnnQuery) -> Self {
        let (vector_type, likely_hits_left) = (table.settings.vector_type, query.likely_hits);
        let wanted = distance::Query::new(table.settings.metric, query.vector.as_slice());
        Self { worker, query, vector_type, wanted, numbers: Vec::new(), likely_hits_left }
    }

    /// The next one.
    pub(super) fn read(&mut self, row: Row) -> Result<KnnRow, ShardError> {
        let failed = |error| ShardError::of(self.worker, error);
        let (namespace, key) = (row.try_get(0).map_err(failed)?, row.try_get(1).map_err(failed)?);
        let (version, expires_at) = (row.try_get(2).map_err(failed)?, row.try_get(3).map_err(failed)?);
        let distance = match self.query.bring {
            Bring::Distance => row.try_get(EMBEDDING).map_err(failed)?,
            Bring::Columns(_) => {
                row::read_numbers(self.worker, self.vector_type, &row, EMBEDDING, &mut self.numbers)?;
                self.wanted.distance(&self.numbers)
            }
        };
        let sent = Sent { row, vector_type: self.vector_type, brought: self.query.bring.clone() };
        let wide = match self.likely_hits_left.checked_sub(1) {
            Some(left) => {
                self.likely_hits_left = left;
                Wide::Read(sent.columns(self.worker, false)?)
            }
            None => Wide::Sent(sent),
        };
        Ok(KnnRow { namespace, key, version, expires_at, distance, wide })
    }
}
