//! Sessions that execute one prepared statement, with binary parameters.

use super::statements::Parameters;
use crate::corpus::Entry;
use crate::systems::{LoadClient, OPERATION_TIMEOUT};
use crate::workload::Upserts;
use async_trait::async_trait;
use std::rc::Rc;
use std::time::SystemTime;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row, Statement};

pub(super) struct PreparedSession {
    pub(super) session: Rc<Client>,
    pub(super) statement: Statement,
}

pub(super) struct SearchClient {
    pub(super) session: PreparedSession,
    pub(super) searches: Rc<[Parameters]>,
}

pub(super) struct UpsertClient<'a> {
    pub(super) session: PreparedSession,
    pub(super) upserts: &'a Upserts<'a>,
}

#[async_trait(?Send)]
impl LoadClient for SearchClient {
    async fn execute(&mut self, sequence: usize) -> Result<Vec<String>, String> {
        let rows = self.session.query(&self.searches[sequence % self.searches.len()]).await?;

        Ok(rows.iter().map(|row| row.get("key")).collect())
    }
}

#[async_trait(?Send)]
impl LoadClient for UpsertClient<'_> {
    async fn execute(&mut self, _: usize) -> Result<Vec<String>, String> {
        self.session.query(&row_values(self.upserts.next_entry())).await?;

        Ok(Vec::new())
    }
}

impl PreparedSession {
    async fn query(&self, parameters: &Parameters) -> Result<Vec<Row>, String> {
        let parameters = borrow_all(parameters);
        let query = self.session.query(&self.statement, &parameters);

        let outcome = tokio::time::timeout(OPERATION_TIMEOUT, query).await.map_err(|_| "timeout")?;
        outcome.map_err(|error| error.as_db_error().map_or_else(|| error.to_string(), |db| db.message().to_owned()))
    }
}

/// Returns the values of a hit's columns, followed by the vector.
pub(super) fn row_values(Entry { namespace, key, text, attributes, vector }: Entry) -> Parameters {
    vec![
        Box::new(namespace),
        Box::new(key),
        Box::new(text),
        Box::new(attributes.doc),
        Box::new(attributes.tier),
        Box::new(attributes.topic),
        Box::new(attributes.price),
        Box::new(SystemTime::try_from(attributes.published()).expect("the corpus has only recent dates")),
        Box::new(attributes.path()),
        Box::new(attributes.readers()),
        Box::new(attributes.is_archived()),
        Box::new(pgvector::Vector::from(vector)),
    ]
}

pub(super) fn borrow_all(parameters: &Parameters) -> Vec<&(dyn ToSql + Sync)> {
    parameters.iter().map(Box::as_ref).collect()
}
