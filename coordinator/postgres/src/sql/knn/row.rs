//! Decodes the rows of k-NN statements. A row keeps its embedding only if the client has requested it,
//! because an exact search holds about k rows of every shard.

use super::keyword::{self, KeywordScorer};
use super::{KnnBatch, Ranking};
use crate::pool::ShardError;
use crate::sql::row;
use atoll_core::search::distance::{QueryVector, score};
use atoll_core::search::grouping::group_key;
use atoll_fairness::MemorySize;
use atoll_proto::api::entry::IncludeField;
use atoll_proto::api::search::Hit;
use atoll_proto::{CollectionSettings, Vector, VectorType};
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
    payload: RowPayload,
}

/// The columns that only a hit needs. A field that the client has not requested is `None`.
#[derive(Debug)]
struct RowPayload {
    version: i64,
    created_at: SystemTime,
    updated_at: SystemTime,
    expires_at: Option<SystemTime>,
    value: Option<String>,
    /// JSON text, which is parsed only if the row becomes a hit.
    metadata: Option<String>,
    tags: Option<Vec<String>>,
    vector: Option<Vector>,
}

/// A row of any statement in a batch.
pub(super) enum DecodedRow {
    Row(Box<KnnRow>),
    /// A row of a keyword search that cannot be a hit.
    Skipped,
    /// The result of counting one table's tail rows. Such a row has only 2 columns.
    TailSize {
        table: usize,
        rows: u64,
    },
}

impl MemorySize for DecodedRow {
    fn memory_bytes(&self) -> usize {
        let Self::Row(row) = self else { return size_of::<Self>() };
        let KnnRow { namespace, key, group, payload, .. } = &**row;
        let RowPayload { value, metadata, tags, vector, .. } = payload;

        let text_bytes: usize = [group, value, metadata].into_iter().flatten().map(String::len).sum();
        let tag_bytes = tags.as_deref().map_or(0, <[String]>::memory_bytes);
        let vector_bytes = vector.as_ref().map_or(0, |vector| size_of_val(vector.as_slice()));
        size_of::<KnnRow>() + namespace.len() + key.len() + text_bytes + tag_bytes + vector_bytes
    }
}

/// Decodes the rows of one statement.
pub(super) struct KnnRowDecoder<'a> {
    worker: &'a str,
    scorer: Scorer<'a>,
    vector_type: VectorType,
    /// True if the hits have vectors.
    keeps_vectors: bool,
    first_table: usize,
    /// Reused for each row's vector.
    components: Vec<f32>,
}

/// The source of the rows' distances.
enum Scorer<'a> {
    Vector(QueryVector<'a>),
    Keyword(KeywordScorer<'a>),
}

/// The positions of the columns that `statements::columns` selects.
mod column {
    pub(super) const TABLE: usize = 0;
    pub(super) const IS_TAIL: usize = 1;
    pub(super) const NAMESPACE: usize = 2;
    pub(super) const KEY: usize = 3;
    pub(super) const VERSION: usize = 4;
    pub(super) const CREATED_AT: usize = 5;
    pub(super) const UPDATED_AT: usize = 6;
    pub(super) const EXPIRES_AT: usize = 7;
    pub(super) const EMBEDDING: usize = 8;
    pub(super) const VALUE: usize = 9;
    pub(super) const METADATA: usize = 10;
    pub(super) const TAGS: usize = 11;
    /// Selected only by a grouped search.
    pub(super) const GROUP: usize = 12;
}

impl KnnRow {
    /// Returns the row as a hit, with its expiry time. `is_keyword` is true if BM25 ranked the row.
    ///
    /// # Errors
    ///
    /// Fails if the metadata or a time is malformed.
    pub fn to_hit(
        &self,
        worker: &str,
        settings: &CollectionSettings,
        is_keyword: bool,
    ) -> Result<(Hit, Option<SystemTime>), ShardError> {
        let RowPayload { version, created_at, updated_at, expires_at, value, metadata, tags, vector } = &self.payload;

        let hit = Hit {
            namespace: self.namespace.clone(),
            key: self.key.clone(),
            score: if is_keyword { -self.distance } else { score(settings.metric, self.distance) },
            score_parts: None,
            distance: (!is_keyword).then_some(self.distance),
            version: *version,
            created_at: row::format_time(worker, *created_at)?,
            updated_at: row::format_time(worker, *updated_at)?,
            value: value.clone(),
            metadata: metadata.clone().map(|text| row::parse_metadata(worker, text)).transpose()?,
            tags: tags.clone(),
            vector: vector.clone(),
            highlight: None,
        };
        Ok((hit, *expires_at))
    }
}

impl<'a> KnnRowDecoder<'a> {
    /// `first_table` is the position in the batch of the statement's table 0.
    pub(super) fn new(worker: &'a str, batch: &KnnBatch<'a>, first_table: usize) -> Self {
        let settings = &batch.tables[0].table.settings;
        let scorer = match batch.query.ranking {
            Ranking::Vector(vector) => Scorer::Vector(QueryVector::new(settings.metric, vector.as_slice())),
            Ranking::Keyword(analyzer, query) => Scorer::Keyword(KeywordScorer::new(batch, analyzer, query)),
        };
        let keeps_vectors = batch.query.include.contains(&IncludeField::Vector) && settings.dimensions.is_some();

        Self { worker, scorer, vector_type: settings.vector_type, keeps_vectors, first_table, components: Vec::new() }
    }

    pub(super) fn decode(&mut self, row: Row) -> Result<DecodedRow, ShardError> {
        let classify = |error| ShardError::from_postgres(self.worker, error);
        let table = self.first_table + row.try_get::<_, i32>(column::TABLE).map_err(classify)? as usize;
        if row.len() == 2 {
            let rows: i64 = row.try_get(1).map_err(classify)?;
            return Ok(DecodedRow::TailSize { table, rows: rows.unsigned_abs() });
        }

        let namespace: &str = row.try_get(column::NAMESPACE).map_err(classify)?;
        let key: &str = row.try_get(column::KEY).map_err(classify)?;
        let extra_columns = if matches!(self.scorer, Scorer::Keyword(_)) { keyword::EXTRA_COLUMNS } else { 0 };
        let has_group = row.len() - extra_columns > column::GROUP;
        let group: Option<&str> = if has_group { row.try_get(column::GROUP).map_err(classify)? } else { None };
        let group = group.map(group_key);

        let distance = match &mut self.scorer {
            Scorer::Vector(query) => {
                row::read_components(self.worker, self.vector_type, &row, column::EMBEDDING, &mut self.components)?;
                Some(query.distance(&self.components))
            }
            Scorer::Keyword(scorer) => scorer.distance(&row, (namespace, key), group.as_deref()).map_err(classify)?,
        };
        let Some(distance) = distance else { return Ok(DecodedRow::Skipped) };

        Ok(DecodedRow::Row(Box::new(KnnRow {
            table,
            is_tail: row.try_get(column::IS_TAIL).map_err(classify)?,
            namespace: namespace.to_owned(),
            key: key.to_owned(),
            distance,
            group,
            payload: self.decode_payload(&row)?,
        })))
    }

    fn decode_payload(&self, row: &Row) -> Result<RowPayload, ShardError> {
        let classify = |error| ShardError::from_postgres(self.worker, error);

        Ok(RowPayload {
            version: row.try_get(column::VERSION).map_err(classify)?,
            created_at: row.try_get(column::CREATED_AT).map_err(classify)?,
            updated_at: row.try_get(column::UPDATED_AT).map_err(classify)?,
            expires_at: row.try_get(column::EXPIRES_AT).map_err(classify)?,
            value: row.try_get(column::VALUE).map_err(classify)?,
            metadata: row::metadata_text(self.worker, row, column::METADATA)?,
            tags: row.try_get(column::TAGS).map_err(classify)?,
            vector: if self.keeps_vectors {
                row::embedding(self.worker, self.vector_type, row, column::EMBEDDING)?
            } else {
                None
            },
        })
    }
}
