//! Load clients for the baseline (the pgvector or Citus server that Atoll is compared with). Each
//! has one connection and one prepared statement.
//!
//! Citus does not forward `SET` to its workers, where the index scans run. With a pool size of 1, a
//! session reuses one connection per worker, so a distributed `set_config` query configures them
//! once and searches need no extra statements. A larger pool opens connections on demand. Each
//! search then runs in a pipelined transaction with `SET LOCAL`, which Citus does forward.

use super::table::Statements;
use super::{Baseline, CITUS_POOL_SIZE, sql_error};
use crate::bench::load::LoadClient;
use crate::bench::recall::{Hit, SearchClient, SearchResult};
use crate::output::error::CommandError;
use futures::future::{join3, try_join_all};
use postgres_protocol::escape::escape_literal;
use std::rc::Rc;
use std::time::Duration;
use tokio_postgres::{Client, Error, Row, Statement};

/// Client-side limit on one operation. Equals the Atoll client's default timeout.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(65);

/// A session that executes one scenario's [`Statements`].
pub(in crate::bench) struct SqlClient<'a> {
    session: Rc<Client>,
    prepared: Statement,
    statements: &'a Statements,
    /// Statements that open a transaction around each operation; empty for autocommit.
    preamble: Vec<String>,
}

impl Baseline {
    /// Prepares `count` sessions for `statements`. `ef` is `hnsw.ef_search`, or `None` for writes.
    ///
    /// The sessions are reused, so the clients of earlier calls must no longer be in use.
    pub(in crate::bench) async fn clients<'a>(
        &self,
        statements: &'a Statements,
        ef: Option<u32>,
        count: u32,
    ) -> Result<Vec<SqlClient<'a>>, CommandError> {
        self.sessions.borrow_mut().retain(|session| !session.is_closed());
        let open = self.sessions.borrow().len();
        let opened = try_join_all((open..count as usize).map(|_| self.session())).await?;
        self.sessions.borrow_mut().extend(opened.into_iter().map(Rc::new));
        let sessions = self.sessions.borrow()[..count as usize].to_vec();
        let prepare = async |session: Rc<Client>| {
            let preamble = self.configure(&session, ef).await.map_err(sql_error)?;
            let prepared = session.prepare(&statements.sql).await.map_err(sql_error)?;
            Ok(SqlClient { session, prepared, statements, preamble })
        };
        try_join_all(sessions.into_iter().map(prepare)).await
    }

    /// Applies `ef`, forwards the settings to Citus workers, and returns the transaction preamble.
    async fn configure(&self, session: &Client, ef: Option<u32>) -> Result<Vec<String>, Error> {
        let mut settings = self.settings.clone();
        if let Some(ef) = ef {
            session.batch_execute(&format!("set hnsw.ef_search = {ef}")).await?;
            settings.insert("hnsw.ef_search".to_owned(), ef.to_string());
        }
        if self.shard_count.is_none() {
            return Ok(Vec::new());
        }
        let forwarded = settings.iter().filter(|(name, _)| !name.starts_with("citus."));
        if ef.is_some() && settings.get(CITUS_POOL_SIZE).is_some_and(|size| size != "1") {
            session.batch_execute("set citus.propagate_set_commands = 'local'").await?;
            let mut preamble = vec!["begin".to_owned()];
            preamble.extend(forwarded.map(|(name, value)| format!("set local {name} = {}", escape_literal(value))));
            return Ok(preamble);
        }
        let calls: Vec<_> = forwarded
            .map(|(name, value)| format!("set_config({}, {}, false)", escape_literal(name), escape_literal(value)))
            .collect();
        // Citus pushes the target list and the limit down to every shard.
        session.batch_execute(&format!("select {} from {} limit 1", calls.join(", "), self.table.name)).await?;
        Ok(Vec::new())
    }
}

impl SqlClient<'_> {
    async fn query(&self, sequence: usize) -> Result<Vec<Row>, String> {
        let parameters = self.statements.parameters(sequence);
        let query = async {
            let rows = self.session.query(&self.prepared, &parameters);
            if self.preamble.is_empty() {
                return rows.await;
            }
            // The driver sends statements in the order in which their futures are first polled.
            let begin = try_join_all(self.preamble.iter().map(|sql| self.session.batch_execute(sql)));
            let (begin, rows, commit) = join3(begin, rows, self.session.batch_execute("commit")).await;
            begin.and(commit).and(rows)
        };
        let outcome = tokio::time::timeout(STATEMENT_TIMEOUT, query).await.map_err(|_| "timeout")?;
        outcome.map_err(|error| error.as_db_error().map_or_else(|| error.to_string(), |db| db.message().to_owned()))
    }
}

impl LoadClient for SqlClient<'_> {
    async fn execute(&mut self, sequence: usize) -> Result<(), String> {
        self.query(sequence).await.map(drop)
    }
}

impl SearchClient for SqlClient<'_> {
    async fn search(&mut self, index: usize) -> Result<SearchResult, String> {
        let hit =
            |row: &Row| Hit { namespace: row.get("namespace"), key: row.get("key"), distance: row.get("distance") };
        Ok(SearchResult { hits: self.query(index).await?.iter().map(hit).collect(), plan: None })
    }
}
