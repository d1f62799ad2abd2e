//! Verifies that a new connection leads to the intended worker. A pooler may be misconfigured, and
//! another worker's server may have taken over the address. All servers accept the same password.

use atoll_core::routing::WorkerRoute;
use atoll_proto::internal::agent::WORKER_NAME_SETTING;
use tokio_postgres::{Client, Error};

/// Identifies a worker's database. A part that is `None` is unknown, and is not compared.
#[derive(Debug, Clone, Default)]
pub(super) struct ServerIdentity {
    database: String,
    system_identifier: Option<String>,
    /// Distinguishes the managed servers of one group, which share their system identifier.
    worker: Option<String>,
}

/// The first difference between the server that responded and the intended one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("leads to {found}, not to {expected}")]
pub(crate) struct WrongServer {
    found: String,
    expected: String,
}

impl ServerIdentity {
    /// Returns the identity that a direct connection must find.
    pub(super) fn direct(route: &WorkerRoute) -> Self {
        Self {
            database: route.postgres.database.clone(),
            system_identifier: route.external_identifier.as_deref().and_then(known_identifier),
            worker: route.external_identifier.is_none().then(|| route.name.clone()),
        }
    }

    /// Returns the identity that a connection through the pooler must find, if the worker has one.
    pub(super) fn behind_pooler(route: &WorkerRoute) -> Option<Self> {
        Some(Self {
            database: route.postgres.database.clone(),
            system_identifier: known_identifier(&route.pooler.as_ref()?.system_identifier),
            worker: Some(route.name.clone()),
        })
    }

    /// Reads the identity of the connected server.
    pub(super) async fn read(client: &Client) -> Result<Self, Error> {
        let statement = format!(
            "select current_database()::text, nullif(current_setting('{WORKER_NAME_SETTING}', true), ''), \
             has_function_privilege('pg_control_system()', 'execute')"
        );
        let row = client.query_typed_one(&statement, &[]).await?;
        let mut found = Self { database: row.try_get(0)?, system_identifier: None, worker: row.try_get(1)? };

        if row.try_get::<_, bool>(2)? {
            let statement = "select system_identifier::text from pg_control_system()";
            found.system_identifier = client.query_typed_one(statement, &[]).await?.try_get(0)?;
        }
        Ok(found)
    }

    pub(super) fn compare(&self, expected: &Self) -> Option<WrongServer> {
        let parts = [
            ("the server of worker", self.worker.as_ref(), expected.worker.as_ref()),
            ("the server with system identifier", self.system_identifier.as_ref(), expected.system_identifier.as_ref()),
            ("the database", Some(&self.database), Some(&expected.database)),
        ];

        parts.into_iter().find_map(|(part, found, expected)| {
            let (found, expected) = found.zip(expected).filter(|(found, expected)| found != expected)?;
            Some(WrongServer { found: format!("{part} {found}"), expected: format!("{part} {expected}") })
        })
    }
}

/// Returns `None` for the UID that an agent registers if it may not read the system identifier.
fn known_identifier(registered: &str) -> Option<String> {
    registered.parse::<i64>().is_ok().then(|| registered.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(database: &str, system_identifier: Option<&str>, worker: Option<&str>) -> ServerIdentity {
        ServerIdentity {
            database: database.to_owned(),
            system_identifier: system_identifier.map(str::to_owned),
            worker: worker.map(str::to_owned),
        }
    }

    #[test]
    fn only_known_parts_of_an_identity_are_compared() {
        let expected = identity("atoll", Some("7"), Some("w1"));
        assert_eq!(expected.compare(&expected), None);
        assert_eq!(identity("atoll", None, None).compare(&expected), None);
        for other in
            [identity("app", None, None), identity("atoll", Some("8"), None), identity("atoll", Some("7"), Some("w2"))]
        {
            assert!(other.compare(&expected).is_some(), "{other:?}");
        }
    }
}
