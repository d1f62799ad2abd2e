//! Chooses between the direct link to an agent and a [relay](super::relay).
//!
//! A command can take hours, so its own timeout cannot detect dropped packets. While a command is in
//! flight, liveness probes therefore check its route. If they fail there and succeed on another route,
//! the command is sent again on that one. `docs/explanation/partitions.md` explains why that is safe.

use super::relay::{AgentRequest, relays};
use atoll_common::http::client::CallError;
use atoll_raft::CatalogNode;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use serde_json::value::RawValue;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// The padding fills a jumbo frame, so that a probe also fails on a link with a wrong MTU.
static PROBE_PATH: LazyLock<String> = LazyLock::new(|| format!("/healthz?padding={}", "x".repeat(9_000)));
/// The bounds of a probe's timeout, which is also the delay before it. The failover timing scales them.
const MIN_PROBE_TIMEOUT: Duration = Duration::from_millis(250);
const MAX_PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Between its bounds, the timeout is this fraction of the command's age, so that a brief fault does
/// not repeat long work.
const PROBE_TIMEOUT_DIVISOR: u32 = 10;

/// Sends commands on a route that works. Clones share the routes that they have found.
#[derive(Clone)]
pub(super) struct RouteFinder {
    node: CatalogNode,
    /// The last working route, by agent URL. A move's cutover has no time to search for it.
    routes: Arc<Mutex<HashMap<String, Route>>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum Route {
    #[default]
    Direct,
    /// The relay's internal base URL.
    Via(String),
}

impl RouteFinder {
    pub(super) fn new(node: CatalogNode) -> Self {
        Self { node, routes: Arc::default() }
    }

    /// Sends a request that is safe to repeat. After any error, an earlier attempt may have been executed.
    pub(super) async fn send(&self, request: &AgentRequest, deadline: Instant) -> Result<Box<RawValue>, CallError> {
        let agent_url = &request.agent_url;
        let mut route = self.routes.lock().get(agent_url).cloned().unwrap_or_default();
        if route != Route::Direct {
            tokio::spawn(self.clone().restore_direct_route(agent_url.clone()));
        }

        loop {
            route = tokio::select! {
                biased;
                result = self.send_on(&route, request, deadline) => {
                    if !matches!(result, Err(CallError::Unreachable { .. } | CallError::ConnectionLost { .. })) {
                        return result;
                    }

                    let search = self.find_better_route(agent_url, &route, self.probe_timeout(Duration::ZERO));
                    let Ok(Some(better)) = timeout_at(deadline, search).await else { return result };
                    better
                }
                better = self.wait_for_better_route(agent_url, &route) => better,
            };

            tracing::info!(agent_url, ?route, "the route to an agent has failed; using another");
            self.routes.lock().insert(agent_url.clone(), route.clone());
        }
    }

    async fn wait_for_better_route(&self, agent_url: &str, current: &Route) -> Route {
        let sent_at = Instant::now();

        loop {
            let timeout = self.probe_timeout(sent_at.elapsed());
            sleep(timeout).await;

            if let Some(route) = self.find_better_route(agent_url, current, timeout).await {
                return route;
            }
        }
    }

    /// Returns another route if it works and `current` does not.
    async fn find_better_route(&self, agent_url: &str, current: &Route, timeout: Duration) -> Option<Route> {
        if self.probe(agent_url, current, timeout).await {
            return None;
        }

        let other = self.first_working_route(agent_url, current, timeout).await?;

        // The first probe also fails if the agent was merely paused or restarting.
        let has_recovered = self.probe(agent_url, current, timeout).await;
        (!has_recovered).then_some(other)
    }

    async fn first_working_route(&self, agent_url: &str, except: &Route, timeout: Duration) -> Option<Route> {
        let mut routes = vec![Route::Direct];
        routes.extend(relays(&self.node, &self.node.routing_table().catalog).map(|(_, url)| Route::Via(url)));
        routes.retain(|route| route != except);

        let mut probes = FuturesUnordered::new();
        for route in routes {
            probes.push(async move { self.probe(agent_url, &route, timeout).await.then_some(route) });
        }

        while let Some(result) = probes.next().await {
            if result.is_some() {
                return result;
            }
        }
        None
    }

    /// Lets later commands use the direct link, if it works again.
    async fn restore_direct_route(self, agent_url: String) {
        if self.probe(&agent_url, &Route::Direct, self.probe_timeout(Duration::ZERO)).await {
            self.routes.lock().remove(&agent_url);
        }
    }

    async fn probe(&self, agent_url: &str, route: &Route, timeout: Duration) -> bool {
        let request = AgentRequest::get(agent_url, &PROBE_PATH);
        Box::pin(self.send_on(route, &request, Instant::now() + timeout)).await.is_ok()
    }

    async fn send_on(
        &self,
        route: &Route,
        request: &AgentRequest,
        deadline: Instant,
    ) -> Result<Box<RawValue>, CallError> {
        match route {
            Route::Direct => request.send(self.node.client(), deadline).await,
            Route::Via(relay_url) => request.send_via(self.node.client(), relay_url, deadline).await,
        }
    }

    fn probe_timeout(&self, command_age: Duration) -> Duration {
        let timeout = (command_age / PROBE_TIMEOUT_DIVISOR).clamp(MIN_PROBE_TIMEOUT, MAX_PROBE_TIMEOUT);
        self.node.timing().scale(timeout)
    }
}
