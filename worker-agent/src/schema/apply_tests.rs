//! Tests of how concurrent requests to apply a desired state interact.

use super::*;
use crate::postgres::connect::ConnectOptions;
use crate::schema::plan::SchemaPlan;
use atoll_common::PostgresTls;

/// Returns options for a port that no server listens on.
fn unreachable_server() -> ConnectOptions {
    ConnectOptions {
        host: "127.0.0.1".to_owned(),
        address: None,
        port: 1,
        user: "u".to_owned(),
        password: None,
        database: "atoll".to_owned(),
        maintenance_database: None,
        tls: PostgresTls::off(),
    }
}

#[test]
fn queued_request_reuses_failure_of_same_version() {
    let (start, second) = (Instant::now(), Duration::from_secs(1));
    let error = Arc::new(ApplyError::NotReady { reason: "x".to_owned() });
    let failure = ApplyFailure { catalog_version: CatalogVersion(5), at: start + second, error };
    let state = ApplyState { last_failure: Some(failure), ..ApplyState::default() };
    assert!(state.failure_since(start, CatalogVersion(5)).is_some());
    assert!(state.failure_since(start, CatalogVersion(6)).is_none(), "another version has not been attempted");
    assert!(
        state.failure_since(start + 2 * second, CatalogVersion(5)).is_none(),
        "a later request must be attempted again"
    );
}

#[test]
fn pending_promotion_and_outage_are_not_configuration_problems() {
    let down = ServerState::Down { reason: "x".to_owned() };
    assert!(!is_configuration_problem(&ServerState::Standby, true));
    assert!(!is_configuration_problem(&down, false));
    assert!(is_configuration_problem(&down, true), "a failed bootstrap must be reported");
    assert!(is_configuration_problem(&ServerState::Rejected { reason: "x".to_owned() }, true));
}

#[tokio::test]
async fn plans_are_skipped_once_newer_version_is_requested() {
    let plan = SchemaPlan { schema: "s0000_g1".to_owned(), steps: Vec::new() };
    let execute = async |plans: Vec<SchemaPlan>, requested_version: u64| {
        let requested_version = AtomicU64::new(requested_version);
        execute_plans(&unreachable_server(), plans, CatalogVersion(5), &requested_version).await
    };
    assert!(execute(vec![plan.clone()], 5).await.is_err(), "the plan should start and fail to connect");
    assert!(execute(vec![plan], 6).await.is_ok_and(|outcome| outcome.is_superseded));
    assert!(execute(Vec::new(), 6).await.is_ok_and(|outcome| !outcome.is_superseded), "no plans were skipped");
}
