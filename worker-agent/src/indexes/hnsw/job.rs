//! Runs one planned `CREATE INDEX` or `DROP INDEX` statement on a dedicated connection.

use super::planner::{HnswPlan, HnswStep};
use crate::indexes::hnsw::sql::hnsw_ddl;
use crate::indexes::hnsw::sql::progress::CreateIndexProgress;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::schema::sql::{build_session, ddl};
use crate::state::worker::WorkerContext;
use atoll_proto::internal::agent::DesiredCollection;
use atoll_proto::{CollectionId, ShardId};
use futures::future::BoxFuture;
use std::time::{Duration, Instant};

/// A table's schema and collection.
pub(super) type TableId = (String, CollectionId);

/// A table with its plan.
#[derive(Debug, Clone)]
pub(super) struct PlannedTable {
    /// `None` for a reference collection, which every group stores in full.
    pub(super) shard: Option<ShardId>,
    pub(super) schema: String,
    pub(super) collection: DesiredCollection,
    pub(super) rows: u64,
    pub(super) plan: HnswPlan,
}

impl PlannedTable {
    pub(super) fn id(&self) -> TableId {
        (self.schema.clone(), self.collection.id)
    }
}

/// A running step. Dropping it closes the connection, but PostgreSQL may finish the statement.
pub(super) struct HnswJob {
    pub(super) table: PlannedTable,
    pub(super) step: HnswStep,
    pub(super) started_at: Instant,
    /// The backend that runs the statement.
    pub(super) pid: i32,
    pub(super) progress: CreateIndexProgress,
    /// Whether the reconciler cancelled the statement.
    pub(super) cancelled: bool,
    /// Sends the statement when it is first polled.
    pub(super) result: BoxFuture<'static, Result<(), PgError>>,
}

impl HnswJob {
    /// Prepares `step`. Returns `None` if another session holds the table's index lock, such as one
    /// that a killed agent left behind.
    pub(super) async fn start(
        worker: &WorkerContext,
        table: &PlannedTable,
        step: HnswStep,
        parallel_workers: u32,
    ) -> Result<Option<Self>, PgError> {
        let PlannedTable { schema, collection, rows, .. } = table;
        let session = worker.connect_options().connect(Duration::ZERO).await?;
        if !build_session::try_acquire_build_lock(&session, schema, collection.name.as_str()).await? {
            return Ok(None);
        }

        let pid = build_session::prepare(&session, parallel_workers).await?;
        let statement = match step {
            HnswStep::Build(definition) => {
                let min_memory_kb = build_session::MIN_PARALLEL_BUILD_MEMORY_KB;
                build_session::set_build_memory(&session, schema, collection.name.as_str(), *rows, min_memory_kb)
                    .await?;
                hnsw_ddl::create_concurrently(schema, collection, &definition)
            }
            HnswStep::Drop(name) => ddl::drop_index(schema, &name.to_string()),
        };

        Ok(Some(Self {
            table: table.clone(),
            step,
            started_at: Instant::now(),
            pid,
            progress: CreateIndexProgress::default(),
            cancelled: false,
            result: Box::pin(execute(session, step, statement)),
        }))
    }

    pub(super) fn is_build(&self) -> bool {
        matches!(self.step, HnswStep::Build(_))
    }
}

async fn execute(session: PgSession, step: HnswStep, statement: String) -> Result<(), PgError> {
    if let HnswStep::Build(definition) = step {
        hnsw_ddl::ensure_extension(&session, definition.name.method).await?;
    }

    let result = session.run("build or drop a vector index", &statement).await;
    // Closing the connection releases the lock too, but the next step may start before that.
    let _ = build_session::release_build_lock(&session).await;
    result
}
