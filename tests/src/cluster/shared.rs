//! A cluster that consecutive and concurrent tests share, each with collections of its own.
//!
//! The first test starts the cluster on a thread, and so becomes its *host*. Each test, including
//! the host, holds a connection to the host's socket while it uses the cluster. The host's test ends
//! only after the last test has left and [`Cluster::finish`] has checked the cluster. This works
//! whether tests are threads or processes, and no process outlives the tests.

use super::layout::ClusterLayout;
use super::logs::{self, LogLine};
use super::{Cluster, ClusterOptions, START_TIMEOUT, TAIL_LINES};
use crate::api::client::TestClient;
use crate::support::poll;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, SocketAddr};
use std::path::PathBuf;
use std::thread::{self, JoinHandle};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// The time that an unused cluster waits for the runner to start the next test.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time after which a cluster admits no more tests. This bounds the duration of the host's test.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(60);

/// The line that the host sends to a test when the cluster is ready.
#[derive(Debug, Serialize, Deserialize)]
struct Admission {
    dev_dir: PathBuf,
    /// Unique among the tests that use the cluster.
    test_number: u32,
}

/// A test's use of the shared cluster, which has the default settings, a long deadline and no standbys.
///
/// The test must not affect other tests or depend on their absence. It must not inject a fault,
/// provoke a warning, create an API key, move a shard, or assert on cluster-wide counters or lists.
#[derive(Debug)]
pub struct SharedCluster {
    admission: Admission,
    /// The warnings that earlier tests caused.
    earlier_warnings: Vec<LogLine>,
    /// The host keeps the cluster running while this connection is open.
    connection: Option<UnixStream>,
    /// The thread that runs the cluster, if this test is the host.
    host: Option<JoinHandle<()>>,
}

impl SharedCluster {
    pub const WORKERS: u16 = 2;
    pub const SHARDS: u16 = 4;

    /// Joins the running shared cluster, or starts one.
    pub async fn join() -> Self {
        let address = socket_address();
        poll::until("the shared cluster", START_TIMEOUT, async || {
            let listener = net::UnixListener::bind_addr(&address).ok();
            let host = listener.map(|listener| thread::spawn(|| run_host(listener)));

            match request_admission(&address).await {
                Ok((connection, admission)) => {
                    let earlier_warnings = logs::unexpected_lines(&admission.dev_dir.join("logs"), &[]);
                    Ok(Self { admission, earlier_warnings, connection: Some(connection), host })
                }
                // Another test's cluster has stopped admitting tests, or failed to start.
                Err(error) => {
                    wait_for_host(host);
                    Err(error.to_string())
                }
            }
        })
        .await
    }

    pub fn layout(&self) -> ClusterLayout {
        ClusterLayout::read(&self.admission.dev_dir)
    }

    pub fn client(&self) -> TestClient {
        TestClient::new(&self.layout().coordinators[0].http)
    }

    /// Creates a collection, and returns its name: `prefix`, and a suffix that no other test has.
    pub async fn create_collection(&self, prefix: &str, settings: &Value) -> String {
        let name = format!("{prefix}_{}", self.admission.test_number);
        self.client().put(&format!("/v1/collections/{name}"), settings).await.expect(201);
        name
    }

    /// Leaves the cluster. The host blocks until all other tests have left, and stops the cluster.
    ///
    /// # Panics
    ///
    /// Panics if a warning or an error was logged during the test. The host also panics as
    /// [`Cluster::finish`] does, which covers the lines that were logged between tests.
    pub fn finish(mut self) {
        let mut warnings = logs::unexpected_lines(&self.admission.dev_dir.join("logs"), &[]);
        warnings.retain(|warning| !self.earlier_warnings.contains(warning));
        assert!(warnings.is_empty(), "unexpected log lines of the shared cluster: {warnings:#?}");

        self.connection = None;
        wait_for_host(self.host.take());
    }
}

impl Drop for SharedCluster {
    fn drop(&mut self) {
        if self.connection.is_none() {
            return;
        }
        eprintln!("{}", logs::tails(&self.admission.dev_dir.join("logs"), TAIL_LINES));

        // A failed host keeps the cluster running for the other tests.
        self.connection = None;
        let _ = self.host.take().map(JoinHandle::join);
    }
}

/// Returns an abstract socket address that is unique to this run of the tests. The kernel lets only
/// one test bind it, and releases it when that test ends.
fn socket_address() -> SocketAddr {
    let run_id = std::env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| std::process::id().to_string());
    SocketAddr::from_abstract_name(format!("atoll-shared-cluster-{run_id}")).expect("the name is short")
}

/// Connects to the host, and waits until its cluster is ready.
async fn request_admission(address: &SocketAddr) -> io::Result<(UnixStream, Admission)> {
    let connection = net::UnixStream::connect_addr(address)?;
    connection.set_nonblocking(true)?;
    let mut connection = UnixStream::from_std(connection)?;

    let mut line = String::new();
    BufReader::new(&mut connection).read_line(&mut line).await?;
    Ok((connection, serde_json::from_str(&line)?))
}

/// Waits for the host's thread, if there is one, and propagates its panic.
fn wait_for_host(host: Option<JoinHandle<()>>) {
    if let Some(Err(panic)) = host.map(JoinHandle::join) {
        std::panic::resume_unwind(panic);
    }
}

/// Runs the cluster until its last test has left. The thread has its own runtime, because the
/// runtime of the host's test is blocked in the meantime.
#[tokio::main(flavor = "current_thread")]
async fn run_host(listener: net::UnixListener) {
    listener.set_nonblocking(true).expect("failed to configure the socket");
    let listener = UnixListener::from_std(listener).expect("failed to register the socket");

    let options = ClusterOptions::new("shared").workers(SharedCluster::WORKERS).shards(SharedCluster::SHARDS);
    let cluster = Cluster::start(options.long_deadline()).await;

    let remaining_tests = admit_tests(listener, &cluster).await;
    remaining_tests.join_all().await;
    cluster.finish(&[]).await;
}

/// Admits tests until a timeout expires. Returns one task for each test that has not left yet.
async fn admit_tests(listener: UnixListener, cluster: &Cluster) -> JoinSet<()> {
    let deadline = Instant::now() + ADMISSION_TIMEOUT;
    let mut tests = JoinSet::new();
    let mut test_number = 0;
    loop {
        tokio::select! {
            biased;
            () = sleep_until(deadline) => return tests,
            accepted = listener.accept() => {
                let (connection, _) = accepted.expect("failed to accept a test's connection");
                test_number += 1;
                tests.spawn(serve_test(connection, Admission { dev_dir: cluster.dev_dir(), test_number }));
            }
            Some(_) = tests.join_next() => {}
            () = sleep(IDLE_TIMEOUT), if tests.is_empty() => return tests,
        }
    }
}

/// Sends the admission, and waits until the test has closed the connection or was killed.
async fn serve_test(mut connection: UnixStream, admission: Admission) {
    let line = serde_json::to_string(&admission).expect("the path is valid UTF-8") + "\n";
    let _ = connection.write_all(line.as_bytes()).await;
    let _ = connection.read_u8().await;
}
