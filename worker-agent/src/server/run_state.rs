//! The desired run state of a managed server, shared by the supervisor and the replication control
//! loop.
//!
//! A standalone server always runs. A member of a replicated group is started only by the control
//! loop, because an automatic restart could bring a demoted primary back as a primary.

use std::sync::Arc;
use tokio::sync::watch;

/// The desired state of the server, or the supervisor's confirmation that it has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerRunState {
    /// Run the server, and restart it if it exits.
    Always,
    /// Run the server, but do not restart it if it exits.
    Once,
    /// A stop was requested, and the server may still be running. Only `Stopped` can follow.
    Stopping,
    /// The server has exited or failed to start, and the supervisor waits before its next step.
    Exited,
    /// The server is not running and will not be started. Only the supervisor sets this state.
    Stopped,
}

/// A cloneable handle to the run state. Every transition is an atomic compare-and-set.
#[derive(Debug, Clone)]
pub struct RunControl(Arc<watch::Sender<ServerRunState>>);

impl RunControl {
    /// For a group member, the supervisor adopts a running server but does not start one until
    /// [`Self::start`] is called.
    pub fn new(is_group_member: bool) -> Self {
        Self(Arc::new(watch::Sender::new(if is_group_member { ServerRunState::Once } else { ServerRunState::Always })))
    }

    pub fn current(&self) -> ServerRunState {
        *self.0.borrow()
    }

    /// Stops the supervisor from restarting the server after an exit. Called when the server joins
    /// a replicated group.
    pub fn disable_auto_restart(&self) {
        self.transition(ServerRunState::Always, ServerRunState::Once);
    }

    /// Requests a start without waiting for it. The caller must connect to find out whether the
    /// server is up. This has no effect during a stop, which another task may have requested.
    pub fn start(&self) {
        self.0.send_if_modified(|state| {
            let is_stopped = matches!(state, ServerRunState::Exited | ServerRunState::Stopped);
            if is_stopped {
                *state = ServerRunState::Once;
            }
            is_stopped
        });
    }

    /// Requests a stop and waits until it is complete. No server process then uses the data
    /// directory until [`Self::start`] is called.
    pub async fn stop(&self) {
        self.0.send_if_modified(|state| {
            let is_new_request = !matches!(state, ServerRunState::Stopping | ServerRunState::Stopped);
            if is_new_request {
                *state = ServerRunState::Stopping;
            }
            is_new_request
        });

        // Another task may start the server again before this one sees `Stopped`.
        self.wait_for(|state| state != ServerRunState::Stopping).await;
    }

    /// Called by the supervisor when the server has exited or failed to start.
    pub(super) fn record_exit(&self) {
        self.transition(ServerRunState::Once, ServerRunState::Exited);
    }

    /// Called by the supervisor when no server is running. Completes a pending stop, and returns
    /// the resulting state.
    pub(super) fn confirm_not_running(&self) -> ServerRunState {
        self.transition(ServerRunState::Exited, ServerRunState::Stopped);
        self.transition(ServerRunState::Stopping, ServerRunState::Stopped);
        self.current()
    }

    /// Waits until the server has exited or stopped. Cancel safe.
    pub async fn wait_until_down(&self) {
        self.wait_for(|state| matches!(state, ServerRunState::Exited | ServerRunState::Stopped)).await;
    }

    /// Waits until a running server must stop. Cancel safe.
    pub(super) async fn wait_until_stop_requested(&self) {
        self.wait_for(|state| state == ServerRunState::Stopping).await;
    }

    /// Waits until a stopped server has a request. That can be a stop which replaced a start before
    /// the supervisor saw it, and which needs a confirmation too. Cancel safe.
    pub(super) async fn wait_for_request(&self) {
        self.wait_for(|state| state != ServerRunState::Stopped).await;
    }

    async fn wait_for(&self, condition: impl Fn(ServerRunState) -> bool) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.0.subscribe().wait_for(|state| condition(*state)).await;
    }

    fn transition(&self, from: ServerRunState, to: ServerRunState) {
        debug_assert!(from != ServerRunState::Stopping || to == ServerRunState::Stopped, "a stop is never abandoned");

        self.0.send_if_modified(|state| {
            let matches_from = *state == from;
            if matches_from {
                *state = to;
            }
            matches_from
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::pin::pin;

    #[test]
    fn stop_that_replaces_an_unseen_start_wakes_the_supervisor() {
        let control = RunControl::new(true);
        control.record_exit();
        assert_eq!(control.confirm_not_running(), ServerRunState::Stopped);
        let mut supervisor = pin!(control.wait_for_request());
        assert!(supervisor.as_mut().now_or_never().is_none());

        control.start();
        let mut stopped = pin!(control.stop());
        assert!(stopped.as_mut().now_or_never().is_none());
        assert!(supervisor.now_or_never().is_some(), "only the supervisor can confirm the stop");
        assert_eq!(control.confirm_not_running(), ServerRunState::Stopped);
        assert!(stopped.now_or_never().is_some());
    }

    #[test]
    fn start_neither_cancels_a_stop_nor_hides_its_completion() {
        let control = RunControl::new(true);
        let mut stopped = pin!(control.stop());
        assert!(stopped.as_mut().now_or_never().is_none());

        control.start();
        assert!(control.wait_until_stop_requested().now_or_never().is_some());
        assert_eq!(control.confirm_not_running(), ServerRunState::Stopped);

        control.start();
        assert_eq!(control.current(), ServerRunState::Once);
        assert!(stopped.now_or_never().is_some());
    }
}
