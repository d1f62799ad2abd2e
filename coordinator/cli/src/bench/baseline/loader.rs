//! Loads the table of the baseline (the pgvector or Citus server that Atoll is compared with) with
//! binary COPY, and decides whether an existing table can be reused.
//!
//! The table's comment marks it as the benchmark's own, and records whether loading finished.

use super::{Baseline, sql_error};
use crate::bench::target::Target;
use crate::bench::workload::SCRATCH_PREFIX;
use crate::commands::data::import::ImportReader;
use crate::output::error::CommandError;
use crate::output::print_stderr;
use atoll_client::{Method, StreamingResponse};
use atoll_proto::Vector;
use atoll_proto::api::entry::CountResponse;
use bytes::Bytes;
use postgres_protocol::escape::escape_literal;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio_postgres::Client;
use tokio_postgres::binary_copy::BinaryCopyInWriter;
use tokio_postgres::types::{Json, ToSql, Type};

const COMMENT_PREFIX: &str = "atoll bench: ";
const COLUMNS: &str = "namespace, key, value, metadata, tags, embedding";
/// Binary COPY does not transmit column types, so the vector's is a placeholder.
const COLUMN_TYPES: [Type; 6] = [Type::TEXT, Type::TEXT, Type::TEXT, Type::JSONB, Type::TEXT_ARRAY, Type::BYTEA];
/// Maximum number of namespaces whose size and first entry are compared before a table is reused.
const COMPARED_NAMESPACES: usize = 100;

/// A stream of entries as NDJSON.
pub(in crate::bench) enum Source {
    File(ImportReader),
    Export(StreamingResponse),
}

/// The size and duration of a load.
pub(in crate::bench) struct LoadStats {
    pub(in crate::bench) rows: u64,
    pub(in crate::bench) copy_time: Duration,
    /// Includes the index builds and ANALYZE.
    pub(in crate::bench) total_time: Duration,
}

#[derive(Deserialize)]
struct Entry {
    namespace: String,
    key: String,
    value: Option<String>,
    #[serde(default)]
    metadata: Map<String, Value>,
    #[serde(default)]
    tags: Vec<String>,
    vector: Option<Vector>,
}

#[derive(Deserialize)]
struct EntryPage {
    entries: Vec<Entry>,
}

impl Baseline {
    /// Loads the collection's export unless the table already matches. Returns the row count.
    pub(in crate::bench) async fn synchronize(
        &self,
        target: &Target<'_>,
        namespaces: &[String],
        force_reload: bool,
    ) -> Result<u64, CommandError> {
        let (session, name) = (self.session().await?, &self.table.name);
        if self.comment(&session).await? == Some(self.loaded_comment()) && !force_reload {
            let sizes = self.namespace_sizes(&session).await?;
            match self.find_difference(&session, target, namespaces, &sizes).await? {
                Some(difference) => {
                    print_stderr(format_args!("baseline: {name} differs from the collection in {difference}"))
                }
                None => {
                    print_stderr(format_args!("baseline: reusing {name}"));
                    return Ok(sizes.values().sum());
                }
            }
        }
        print_stderr(format_args!("baseline: loading {name}"));
        let export = target.client.request(Method::GET, &target.path("/export")).stream().await?;
        Ok(self.load(Source::Export(export)).await?.rows)
    }

    /// Recreates the table, copies `source` into it and builds the indexes.
    ///
    /// # Errors
    /// Fails without changes if a table of that name exists and the benchmark did not create it.
    pub(in crate::bench) async fn load(&self, source: Source) -> Result<LoadStats, CommandError> {
        let (session, name) = (self.session().await?, &self.table.name);
        let execute = async |sql: &str| session.batch_execute(sql).await.map_err(sql_error);
        if self.comment(&session).await?.is_some() {
            execute(&format!("drop table {name}")).await?;
        }
        // One transaction, so that the table never exists without its comment.
        execute(&format!("{}; comment on table {name} is '{COMMENT_PREFIX}loading'", self.table.create_sql())).await?;
        if let Some(shards) = self.shard_count {
            execute(&format!("select create_distributed_table('{name}', 'namespace', shard_count => {shards})"))
                .await?;
        }
        let started = Instant::now();
        let rows = self.copy(&session, source).await?;
        let copy_time = started.elapsed();
        print_stderr(format_args!(
            "baseline: copied {rows} rows in {:.1} s; building indexes",
            copy_time.as_secs_f64()
        ));
        for sql in self.table.index_sql() {
            execute(&sql).await?;
        }
        let total_time = started.elapsed();
        execute(&format!("comment on table {name} is {}", escape_literal(&self.loaded_comment()))).await?;
        Ok(LoadStats { rows, copy_time, total_time })
    }

    async fn copy(&self, session: &Client, mut source: Source) -> Result<u64, CommandError> {
        let sql = format!("copy {} ({COLUMNS}) from stdin (format binary)", self.table.name);
        let sink = session.copy_in(&sql).await.map_err(sql_error)?;
        let mut writer = pin!(BinaryCopyInWriter::new(sink, &COLUMN_TYPES));
        let mut buffer = Vec::new();
        while let Some(chunk) = source.next_chunk().await? {
            buffer.extend_from_slice(&chunk);
            let complete = memchr::memrchr(b'\n', &buffer).map_or(0, |position| position + 1);
            for entry in serde_json::Deserializer::from_slice(&buffer[..complete]).into_iter::<Entry>() {
                let entry = entry.map_err(|error| CommandError::Failed(format!("baseline: invalid entry: {error}")))?;
                let vector = entry.vector.as_ref().map(|vector| self.table.encode(vector));
                let row: [&(dyn ToSql + Sync); 6] =
                    [&entry.namespace, &entry.key, &entry.value, &Json(&entry.metadata), &entry.tags, &vector];
                writer.as_mut().write(&row).await.map_err(sql_error)?;
            }
            buffer.drain(..complete);
        }
        if !buffer.is_empty() {
            return Err(CommandError::Failed("baseline: the export was truncated".to_owned()));
        }
        writer.finish().await.map_err(sql_error)
    }

    /// Returns the table's comment, or `None` if there is no table. Fails if the benchmark did not
    /// create the table.
    async fn comment(&self, session: &Client) -> Result<Option<String>, CommandError> {
        let name = &self.table.name;
        let sql = "select coalesce(obj_description(oid, 'pg_class'), '') from pg_class where oid = to_regclass($1)";
        let comment: Option<String> = session.query_opt(sql, &[name]).await.map_err(sql_error)?.map(|row| row.get(0));
        if comment.as_ref().is_some_and(|comment| !comment.starts_with(COMMENT_PREFIX)) {
            let message = format!("baseline: {name} was not created by atoll bench; rename it or use another database");
            return Err(CommandError::Failed(message));
        }
        Ok(comment)
    }

    /// Returns the comment of a fully loaded table. It includes the definition and the shard count,
    /// so a change to either forces a reload.
    fn loaded_comment(&self) -> String {
        format!("{COMMENT_PREFIX}loaded, {}, {} shards", self.table.definition(), self.shard_count.unwrap_or(0))
    }

    /// Counts the rows of each namespace, except those written by benchmarks.
    async fn namespace_sizes(&self, session: &Client) -> Result<BTreeMap<String, u64>, CommandError> {
        let name = &self.table.name;
        let sql = format!("select namespace, count(*) from {name} where not starts_with(namespace, $1) group by 1");
        let rows = session.query(&sql, &[&SCRATCH_PREFIX]).await.map_err(sql_error)?;
        Ok(rows.iter().map(|row| (row.get(0), row.get::<_, i64>(1).unsigned_abs())).collect())
    }

    /// Compares the list of namespaces, and the size and first entry of a sample of them.
    ///
    /// Describes the first difference, or returns `None` if none is found. A full comparison would
    /// need an export, which can take longer than the benchmark.
    async fn find_difference(
        &self,
        session: &Client,
        target: &Target<'_>,
        namespaces: &[String],
        sizes: &BTreeMap<String, u64>,
    ) -> Result<Option<String>, CommandError> {
        if !sizes.keys().eq(namespaces) {
            return Ok(Some("its namespaces".to_owned()));
        }
        let sql = format!(
            "select from {} where namespace = $1 and key = $2 and value is not distinct from $3 \
             and metadata = $4 and tags = $5 and embedding is not distinct from $6",
            self.table.name
        );
        for (namespace, size) in sizes.iter().step_by(sizes.len().div_ceil(COMPARED_NAMESPACES).max(1)) {
            let count: CountResponse =
                target.post_slow("/entries/count", &json!({"namespace": namespace})).await?.json()?;
            if count.count != *size {
                return Ok(Some(format!("the size of namespace {namespace}")));
            }
            let list = json!({"namespace": namespace, "limit": 1, "include": ["value", "metadata", "tags", "vector"]});
            for entry in target.post_slow("/entries/list", &list).await?.json::<EntryPage>()?.entries {
                let vector = entry.vector.as_ref().map(|vector| self.table.encode(vector));
                let row: [&(dyn ToSql + Sync); 6] =
                    [namespace, &entry.key, &entry.value, &Json(&entry.metadata), &entry.tags, &vector];
                if session.query(&sql, &row).await.map_err(sql_error)?.is_empty() {
                    return Ok(Some(format!("entry {} of namespace {namespace}", entry.key)));
                }
            }
        }
        Ok(None)
    }
}

impl Source {
    /// Returns the next bytes, which may end in the middle of a line.
    async fn next_chunk(&mut self) -> Result<Option<Bytes>, CommandError> {
        match self {
            Self::File(rows) => Ok(rows.next_chunk()?),
            Self::Export(response) => Ok(response.chunk().await?),
        }
    }
}
