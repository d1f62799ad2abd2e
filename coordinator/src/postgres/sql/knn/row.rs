//! Decodes the rows of k-NN statements. The value, metadata and tags are decoded only for the rows
//! that become hits.

use crate::fairness::MemorySize;
use crate::postgres::pool::ShardError;
use crate::postgres::sql::row;
use atoll_core::search::distance::{QueryVector, score};
use atoll_core::search::grouping::group_key;
use atoll_proto::api::entry::IncludeField;
use atoll_proto::api::search::Hit;
use atoll_proto::{CollectionSettings, VectorType};
use std::time::SystemTime;
use tokio_postgres::Row;

/// A row with its exact distance.
#[derive(Debug)]
pub struct KnnRow {
    /// The index of the row's table in the batch.
    pub table: usize,
    /// True if the row came from the scan of recent writes that the agent's index lacks (the tail).
    pub is_tail: bool,
    pub namespace: String,
    pub key: String,
    /// The distance from the query, computed in 64 bits from the stored vector, or the negated BM25
    /// score.
    pub distance: f64,
    /// The key of the row's group. `None` if the row is its own group, or without `group_by`.
    pub group: Option<String>,
    row: Row,
}

/// A row of any statement in a batch.
pub(super) enum DecodedRow {
    Row(KnnRow),
    /// The result of counting one table's tail rows. Such a row has only 2 columns.
    TailSize {
        table: usize,
        rows: u64,
    },
}

impl MemorySize for DecodedRow {
    fn memory_bytes(&self) -> usize {
        let Self::Row(KnnRow { namespace, key, group, row, .. }) = self else { return size_of::<Self>() };
        size_of::<Self>() + namespace.len() + key.len() + group.as_ref().map_or(0, String::len) + row.memory_bytes()
    }
}

/// Decodes the rows of one statement.
pub(super) struct KnnRowDecoder<'a> {
    worker: &'a str,
    /// `None` in a keyword search, whose rows end with their distance.
    query: Option<&'a QueryVector<'a>>,
    vector_type: VectorType,
    first_table: usize,
    /// Reused for each row's vector.
    components: Vec<f32>,
}

/// The positions of the columns that `statements::columns` selects.
mod column {
    pub(super) const TABLE: usize = 0;
    pub(super) const IS_TAIL: usize = 1;
    pub(super) const NAMESPACE: usize = 2;
    pub(super) const KEY: usize = 3;
    pub(super) const VERSION: usize = 4;
    pub(super) const EXPIRES_AT: usize = 5;
    pub(super) const EMBEDDING: usize = 6;
    pub(super) const VALUE: usize = 7;
    pub(super) const METADATA: usize = 8;
    pub(super) const TAGS: usize = 9;
    /// Selected only by a grouped search.
    pub(super) const GROUP: usize = 10;
}

impl KnnRow {
    /// Returns the row as a hit, with its expiry time. `is_keyword` is true if BM25 ranked the row.
    ///
    /// # Errors
    ///
    /// Fails if a column has an unexpected type or content.
    pub fn to_hit(
        &self,
        worker: &str,
        settings: &CollectionSettings,
        include: &[IncludeField],
        is_keyword: bool,
    ) -> Result<(Hit, Option<SystemTime>), ShardError> {
        let (row, classify) = (&self.row, |error| ShardError::from_postgres(worker, error));
        let hit = Hit {
            namespace: self.namespace.clone(),
            key: self.key.clone(),
            score: if is_keyword { -self.distance } else { score(settings.metric, self.distance) },
            distance: (!is_keyword).then_some(self.distance),
            version: row.try_get(column::VERSION).map_err(classify)?,
            value: row.try_get(column::VALUE).map_err(classify)?,
            metadata: row::metadata(worker, row, column::METADATA)?,
            tags: row.try_get(column::TAGS).map_err(classify)?,
            vector: match include.contains(&IncludeField::Vector) && settings.dimensions.is_some() {
                true => row::embedding(worker, settings.vector_type, row, column::EMBEDDING)?,
                false => None,
            },
        };
        Ok((hit, row.try_get(column::EXPIRES_AT).map_err(classify)?))
    }
}

impl<'a> KnnRowDecoder<'a> {
    /// `first_table` is the position in the batch of the statement's table 0.
    pub(super) fn new(
        worker: &'a str,
        query: Option<&'a QueryVector<'a>>,
        vector_type: VectorType,
        first_table: usize,
    ) -> Self {
        Self { worker, query, vector_type, first_table, components: Vec::new() }
    }

    pub(super) fn decode(&mut self, row: Row) -> Result<DecodedRow, ShardError> {
        let classify = |error| ShardError::from_postgres(self.worker, error);
        let table = self.first_table + row.try_get::<_, i32>(column::TABLE).map_err(classify)? as usize;
        if row.len() == 2 {
            return Ok(DecodedRow::TailSize {
                table,
                rows: row.try_get::<_, i64>(1).map_err(classify)?.unsigned_abs(),
            });
        }
        let (distance, shared_columns) = match self.query {
            Some(query) => {
                row::read_components(self.worker, self.vector_type, &row, column::EMBEDDING, &mut self.components)?;
                (query.distance(&self.components), row.len())
            }
            None => (row.try_get(row.len() - 1).map_err(classify)?, row.len() - 1),
        };
        Ok(DecodedRow::Row(KnnRow {
            table,
            is_tail: row.try_get(column::IS_TAIL).map_err(classify)?,
            namespace: row.try_get(column::NAMESPACE).map_err(classify)?,
            key: row.try_get(column::KEY).map_err(classify)?,
            distance,
            group: match shared_columns > column::GROUP {
                true => row.try_get::<_, Option<&str>>(column::GROUP).map_err(classify)?.map(group_key),
                false => None,
            },
            row,
        }))
    }
}
