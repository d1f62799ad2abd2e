//! The size and settings of a test cluster.

use atoll_proto::types::limits::MAX_DEADLINE_MS;
use std::time::Duration;

/// The deadline of a request without `X-Timeout-Ms`. It exceeds the coordinator's default, so that
/// a busy machine does not fail requests.
pub const REQUEST_DEADLINE: Duration = Duration::from_secs(10);
const DEADLINE_VARIABLE: &str = "ATOLL__LIMITS__DEADLINE_MS";

/// Options for starting a test cluster.
#[derive(Debug, Clone)]
pub struct ClusterOptions {
    /// The test's name, which becomes part of the name of the cluster's directory.
    pub test_name: &'static str,
    /// The total number of workers in all groups.
    pub workers: u16,
    /// The number of workers in each group, including the primary.
    pub replicas: u16,
    pub coordinators: u16,
    pub shards: u16,
    /// Whether `atoll dev` restarts agents and coordinators that die.
    pub restarts: bool,
    /// Whether all connections except those to PostgreSQL use TLS, with a CA generated for the
    /// cluster. See [`Cluster::cert_dir`](super::Cluster::cert_dir).
    pub encrypted: bool,
    /// Whether coordinators connect to each worker through PgBouncer. `ATOLL_TEST_PGBOUNCER=1` makes
    /// this the default.
    pub pooled: bool,
    /// Whether the agents archive to [`Cluster::archive_dir`](super::Cluster::archive_dir).
    pub archived: bool,
    /// Environment variables for all processes.
    pub environment: Vec<(&'static str, String)>,
}

impl ClusterOptions {
    /// Returns the defaults: 1 worker, 1 coordinator and 4 shards.
    pub fn new(test_name: &'static str) -> Self {
        Self {
            test_name,
            workers: 1,
            replicas: 1,
            coordinators: 1,
            shards: 4,
            restarts: false,
            encrypted: false,
            pooled: std::env::var("ATOLL_TEST_PGBOUNCER").is_ok_and(|value| value == "1"),
            archived: false,
            environment: vec![(DEADLINE_VARIABLE, REQUEST_DEADLINE.as_millis().to_string())],
        }
    }

    pub fn coordinators(self, coordinators: u16) -> Self {
        Self { coordinators, ..self }
    }

    /// Sets the total number of workers.
    pub fn workers(self, workers: u16) -> Self {
        Self { workers, ..self }
    }

    /// Sets the number of workers in each group, including the primary. Raises the total number of
    /// workers if it is too low for one group.
    pub fn replicas(self, replicas: u16) -> Self {
        Self { replicas, workers: self.workers.max(replicas), ..self }
    }

    pub fn shards(self, shards: u16) -> Self {
        Self { shards, ..self }
    }

    /// Lets `atoll dev` restart processes that die, as it does by default outside tests.
    pub fn with_restarts(self) -> Self {
        Self { restarts: true, ..self }
    }

    /// Enables TLS for all connections except those to PostgreSQL.
    pub fn encrypted(self) -> Self {
        Self { encrypted: true, ..self }
    }

    /// Puts PgBouncer in front of every worker.
    pub fn pooled(self) -> Self {
        Self { pooled: true, ..self }
    }

    /// Archives WAL to a directory with pgBackRest, every 3 s.
    pub fn archived(self) -> Self {
        Self { archived: true, ..self }.env("ATOLL_AGENT__ARCHIVE__TIMEOUT_SECONDS", "3")
    }

    /// Disables the result cache, so that every search queries the workers.
    pub fn without_cache(self) -> Self {
        self.env("ATOLL__CACHE__MAX_BYTES", "0")
    }

    /// Uses a deadline of 2 s instead of [`REQUEST_DEADLINE`]. This is for tests whose requests are
    /// meant to reach their deadline, or must not wait for an election.
    pub fn short_deadline(self) -> Self {
        self.default_deadline().env(DEADLINE_VARIABLE, "2000")
    }

    /// Uses the longest deadline that the coordinator allows instead of [`REQUEST_DEADLINE`]. This is for
    /// tests whose requests need seconds of CPU time in a debug build, and never wait for a fault.
    pub fn long_deadline(self) -> Self {
        self.default_deadline().env(DEADLINE_VARIABLE, MAX_DEADLINE_MS.to_string())
    }

    /// Uses the coordinator's default deadline instead of [`REQUEST_DEADLINE`].
    pub fn default_deadline(mut self) -> Self {
        self.environment.retain(|(name, _)| *name != DEADLINE_VARIABLE);
        self
    }

    /// Shortens the agents' periodic checks and the retry delay of moves. This costs CPU, so it is
    /// for tests that wait for these intervals.
    pub fn short_intervals(self) -> Self {
        self.env("ATOLL_AGENT__STATS__INTERVAL_SECONDS", "1").env("ATOLL__MOVES__RETRY_DELAY_MS", "100")
    }

    /// Adds an environment variable for all processes.
    pub fn env(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.environment.push((name, value.into()));
        self
    }
}
