//! A fake coordinator that accepts every registration and responds with the desired state that the
//! test has set.

use super::{CLUSTER, GROUP, SECRET, WORKER, desired_state};
use atoll_proto::WorkerId;
use atoll_proto::internal::agent::{DesiredState, REGISTER_PATH, RegistrationResponse, WorkerRegistration};
use atoll_proto::internal::archive::Stanza;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::routing::post;
use axum::{Json, Router};
use std::sync::{Arc, Mutex};

#[derive(Clone)]
pub(crate) struct FakeCoordinator {
    pub(crate) port: u16,
    state: Arc<Mutex<FakeCoordinatorState>>,
}

struct FakeCoordinatorState {
    cluster_id: String,
    worker: WorkerId,
    is_primary: bool,
    desired: DesiredState,
    registrations: Vec<WorkerRegistration>,
    is_unresponsive: bool,
}

impl FakeCoordinator {
    pub(crate) async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let desired = desired_state(1, Vec::new(), Vec::new());
        let state = FakeCoordinatorState {
            cluster_id: CLUSTER.to_owned(),
            worker: WORKER,
            is_primary: true,
            desired,
            registrations: Vec::new(),
            is_unresponsive: false,
        };
        let coordinator = Self { port, state: Arc::new(Mutex::new(state)) };
        let routes = Router::new().route(REGISTER_PATH, post(register)).with_state(coordinator.clone());
        tokio::spawn(axum::serve(listener, routes).into_future());
        coordinator
    }

    pub(crate) fn set_desired(&self, desired: DesiredState) {
        self.state.lock().unwrap().desired = desired;
    }

    /// Sets the worker ID and the role that later registrations are assigned.
    pub(crate) fn set_worker(&self, worker: WorkerId, is_primary: bool) {
        let mut state = self.state.lock().unwrap();
        state.worker = worker;
        state.is_primary = is_primary;
    }

    pub(crate) fn set_cluster(&self, cluster_id: &str) {
        let mut state = self.state.lock().unwrap();
        state.cluster_id = cluster_id.to_owned();
        state.desired.cluster_id = cluster_id.to_owned();
    }

    /// Records later registrations without responding to them.
    pub(crate) fn stop_responding(&self) {
        self.state.lock().unwrap().is_unresponsive = true;
    }

    /// Returns all registrations received so far, oldest first.
    pub(crate) fn registrations(&self) -> Vec<WorkerRegistration> {
        self.state.lock().unwrap().registrations.clone()
    }
}

async fn register(
    State(coordinator): State<FakeCoordinator>,
    headers: HeaderMap,
    Json(request): Json<WorkerRegistration>,
) -> Json<RegistrationResponse> {
    assert_eq!(headers["authorization"], format!("Bearer {SECRET}"));
    coordinator.state.lock().unwrap().registrations.push(request);
    if coordinator.state.lock().unwrap().is_unresponsive {
        std::future::pending::<()>().await;
    }

    let state = coordinator.state.lock().unwrap();
    let (cluster_id, worker, desired) = (state.cluster_id.clone(), state.worker, state.desired.clone());

    let stanza = Stanza { cluster_id: cluster_id.clone(), group: GROUP, group_name: "g1".parse().unwrap() };
    let stanza = state.is_primary.then_some(stanza);
    Json(RegistrationResponse {
        cluster_id,
        worker,
        group: GROUP,
        desired,
        stanza,
        coordinators: Vec::new(),
        is_in_quorum: true,
    })
}
