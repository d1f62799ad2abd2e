//! Whether a standby's agent has the password that the cluster uses. One that was missed when it was changed goes on receiving, by the
//! connection that it has; but when it takes over it gives the roles the password of its file, and coordinators are locked out. Its own server
//! has the roles as the primary made them, so it can be tried there.

use crate::pg::connect::Target;
use crate::pg::layout::Layout;
use crate::secret::Secret;
use crate::stop::Stop;
use crate::worker::Worker;
use atoll_proto::agent::COORDINATOR_ROLE;
use atoll_proto::chain;
use atoll_trust::Kept;
use std::sync::Arc;

const ANOTHER: &str = "its `postgres_password_file` has another password than its primary gave the roles, and coordinators would be locked \
                       out when it takes over: give all agents the same file, and SIGHUP the primary's. A standby that is behind \
                       may just not have heard of the change yet";

/// Tries until `stop`, while the server is a standby, and has the worker's status say what is wrong.
pub async fn try_always(worker: Arc<Worker>, layout: Layout, mut stop: Stop) {
    let mut was_wrong = false;
    loop {
        let tried = async {
            tokio::time::sleep(worker.config.poll_interval()).await;
            if layout.standby_signal().exists() { what_is_wrong(&worker).await } else { None }
        };
        let wrong = tokio::select! {
            wrong = tried => wrong,
            () = stop.told() => return,
        };
        // Once is nothing: a new password may be on its way here.
        let is_lasting = std::mem::replace(&mut was_wrong, wrong.is_some());
        worker.status.tried_password(wrong.filter(|_| is_lasting));
    }
}

/// None also where the server does not answer: that is told of otherwise.
async fn what_is_wrong(worker: &Worker) -> Option<String> {
    let file = worker.config.postgres_password_file.clone();
    let password = match Kept::new(move || Secret::read_again(&file)) {
        Ok(password) => password,
        Err(error) => return Some(format!("it could not take over: {}", chain(&error))),
    };
    let as_coordinator = Target { user: COORDINATOR_ROLE.to_owned(), password: Some(password), ..worker.target() };
    let refused = as_coordinator.try_login().await.err()?;
    refused.is_wrong_password().then(|| ANOTHER.to_owned())
}
