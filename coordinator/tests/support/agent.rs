//! A fake agent without a PostgreSQL server. It accepts desired states (the shards and collections
//! that should exist), unless `failing` is set, and reports them as applied.

use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::agent::{
    AgentStatus, DESIRED_STATE_PATH, DesiredState, DesiredStateAck, MoveCapabilities, STATUS_PATH,
};
use atoll_proto::{CatalogVersion, WorkerId};
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{get, put};
use axum::{Json, Router};
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;

#[derive(Clone)]
pub struct FakeAgent {
    pub url: String,
    pub state: Arc<Mutex<FakeAgentState>>,
}

#[derive(Default)]
pub struct FakeAgentState {
    name: String,
    pub failing: bool,
    pub last_applied: Option<DesiredState>,
    /// A version that the server applied under a catalog history that has since been lost. Older
    /// desired states are rejected.
    pub preexisting_version: Option<CatalogVersion>,
    pub move_capabilities: Option<MoveCapabilities>,
    /// The worker ID that the agent reports as its own.
    pub worker: Option<WorkerId>,
    pub instance_id: Option<String>,
    pub update_requests: usize,
    pub status_requests: usize,
}

impl FakeAgent {
    /// Starts the agent of the worker `name`.
    pub async fn start(name: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(FakeAgentState { name: name.to_owned(), ..FakeAgentState::default() }));
        let router = Router::new()
            .route(STATUS_PATH, get(get_status))
            .route(DESIRED_STATE_PATH, put(put_desired_state))
            .with_state(state.clone());
        tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { url, state }
    }
}

async fn get_status(State(state): State<Arc<Mutex<FakeAgentState>>>) -> Json<AgentStatus> {
    let mut state = state.lock().unwrap();
    state.status_requests += 1;
    Json(AgentStatus {
        name: state.name.parse().unwrap(),
        worker: state.worker,
        instance_id: state.instance_id.clone(),
        postgres_up: true,
        server_info: None,
        move_capabilities: state.move_capabilities,
        postgres_pid: None,
        standby_problem: None,
        issues: Vec::new(),
        unplaced_schemas: Vec::new(),
        emptied_schemas: Vec::new(),
        data_dir: None,
        applied_version: state
            .last_applied
            .as_ref()
            .map(|desired| desired.catalog_version)
            .max(state.preexisting_version),
        partial_apply: None,
        apply_error: None,
        bytes: 0,
        tables: Vec::new(),
        idempotency_bytes: Default::default(),
        stats_age_seconds: None,
        query_loads: Default::default(),
        quantized_indexes: Vec::new(),
        text_indexes: Vec::new(),
        indexes_id: None,
        builds: Vec::new(),
        stats_pending: false,
        tables_id: None,
        visible_lsn: None,
        moves: Vec::new(),
        member: None,
        disk: None,
        memory_bytes: None,
        archive: None,
    })
}

async fn put_desired_state(
    State(state): State<Arc<Mutex<FakeAgentState>>>,
    Json(desired): Json<DesiredState>,
) -> Result<Json<DesiredStateAck>, (StatusCode, Json<Box<Problem>>)> {
    let mut state = state.lock().unwrap();
    state.update_requests += 1;
    if state.failing {
        let problem = Problem::new(ProblemCode::Internal, "injected failure");
        return Err((StatusCode::INTERNAL_SERVER_ERROR, Json(Box::new(problem))));
    }
    let catalog_version = desired.catalog_version;
    if Some(catalog_version) < state.preexisting_version {
        let problem = Problem::new(ProblemCode::StalePlan, "stale desired state");
        return Err((StatusCode::CONFLICT, Json(Box::new(problem))));
    }
    state.last_applied = Some(desired);
    Ok(Json(DesiredStateAck { catalog_version, blocked: Vec::new() }))
}
