//! Lets hosts with the same join token join one at a time.

use crate::commands::poll::POLL_INTERVAL;
use crate::output::print_stderr;
use atoll_client::{Client, Error, Method};
use atoll_proto::internal::host::{JOIN_LEASE_DURATION, JOIN_LEASE_PATH};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// The time between renewals, and the timeout of each request.
const RENEW_INTERVAL: Duration = Duration::from_secs(JOIN_LEASE_DURATION.as_secs() / 3);

/// The join lease of the token's coordinator. It is renewed until it is released or the process ends.
pub(super) struct JoinLease {
    client: Client,
    path: String,
    renewal: JoinHandle<()>,
}

impl JoinLease {
    /// Waits until no other host is joining. `client` presents the join token.
    ///
    /// A failed request also ends the wait, because an interrupted join must be able to continue after its
    /// token has expired. A new join reports the error when it requests its admission.
    pub(super) async fn acquire(client: Client) -> Self {
        let path = JOIN_LEASE_PATH.replace("{holder}", &rand::random::<u64>().to_string());
        let is_taken = async || matches!(try_acquire(&client, &path).await, Ok(false));

        if is_taken().await {
            print_stderr(format_args!("waiting for another host to finish joining"));
            while is_taken().await {
                sleep(POLL_INTERVAL).await;
            }
        }

        let renewal = tokio::spawn(renew(client.clone(), path.clone()));
        Self { client, path, renewal }
    }

    /// Releases the lease. If the request fails, the lease expires instead.
    pub(super) async fn release(self) {
        self.renewal.abort();

        let release = self.client.request(Method::DELETE, &self.path);
        let _ = release.timeout(RENEW_INTERVAL).send().await;
    }
}

async fn renew(client: Client, path: String) {
    loop {
        sleep(RENEW_INTERVAL).await;
        // The join continues without the lease.
        let _ = try_acquire(&client, &path).await;
    }
}

async fn try_acquire(client: &Client, path: &str) -> Result<bool, Error> {
    client.request(Method::PUT, path).timeout(RENEW_INTERVAL).send().await?.json()
}
