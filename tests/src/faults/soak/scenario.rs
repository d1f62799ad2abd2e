//! Prepares the soak test's cluster, runs its rounds, and checks the outcome.

use super::clients::{TenantClient, compare_entries};
use super::injection::{self, SMALL_DISK_WORKER};
use super::model::{COLLECTION, DIMENSIONS, LARGE_TENANTS, Tenant};
use super::resources::{Usage, find_growth};
use super::schedule::Round;
use super::{Options, chart};
use crate::api::client::TestClient;
use crate::api::{findings, keys};
use crate::cluster::recovery::wait_until_archived;
use crate::cluster::small_disk::SmallDisk;
use crate::cluster::{Cluster, ClusterOptions, logs, standbys};
use crate::faults::harness::{COORDINATORS, Harness};
use crate::faults::injectors::network::Network;
use crate::faults::report::CaseReport;
use crate::history::{self, CheckOptions, OperationCounts};
use crate::support::poll;
use crate::workload::failover_client::FailoverClient;
use crate::workload::recorded::mixed::{self, ClientTiming};
use atoll_proto::api::moves::MoveInfo;
use futures::future::join_all;
use serde_json::json;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const SHARDS: u16 = 8;
const ROWS_PER_IMPORT: usize = 2_000;
/// The small disk holds all rows with their indexes and a job's copy, and has room for WAL.
const DISK_KIB_PER_ROW: usize = 12;
const DISK_MIB_FOR_WAL: usize = 3_072;
const MIN_RECALL: f64 = 0.95;
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(10);
const HEALTH_POLL_INTERVAL: Duration = Duration::from_secs(1);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The time in which the clients must detect a planted defect.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// The faults cause all kinds of warnings. The checks of the logs still find internal errors and panics.
const ANY_LOG_LINE: [&str; 1] = [""];

const HISTORY_TIMING: ClientTiming =
    ClientTiming { think_time: Duration::from_millis(300), request_timeout: Duration::from_secs(5) };
const CHECK_OPTIONS: CheckOptions = CheckOptions {
    // A paused coordinator sends a write when it resumes, and the kernel then retransmits it for up to 20 s.
    grace_period: Duration::from_secs(50),
    min_counts: OperationCounts {
        upserts: 4,
        deletes: 0,
        batches: 0,
        session_reads: 1,
        eventual_reads: 1,
        final_entries: 1,
    },
};

pub(super) struct Soak {
    harness: Harness,
    network: Network,
    disk: SmallDisk,
    /// The period of each fault so far.
    faults: Vec<Range<Duration>>,
    /// The resources after each round, when no job or fault distorts them.
    usage_at_rest: Vec<Usage>,
}

impl Soak {
    /// Starts the cluster, and creates its collections.
    pub(super) async fn start(options: &Options) -> Self {
        let cluster_options = ClusterOptions::new("soak").workers(6).replicas(3).shards(SHARDS);
        let mut harness = Harness::start(cluster_options.encrypted().archived().default_deadline()).await;
        standbys::wait_until_healthy(&harness.cluster.client()).await;
        harness.require_api_keys().await;

        let disk = SmallDisk::mount((DISK_MIB_FOR_WAL + options.rows * DISK_KIB_PER_ROW / 1_024) as u32);
        harness.cluster.kill_all().await;
        disk.move_directory(&harness.cluster.dev_dir().join(SMALL_DISK_WORKER));
        let network = Network::attach(&mut harness.cluster).await;

        let client = harness.cluster.client();
        standbys::wait_until_healthy(&client).await;
        for (name, settings) in [
            (mixed::COLLECTION, json!({"dimensions": 3})),
            (COLLECTION, json!({"dimensions": DIMENSIONS, "text_index": {}})),
        ] {
            client.put(&format!("/v1/collections/{name}"), &settings).await.expect(201);
        }

        Self { harness, network, disk, faults: Vec::new(), usage_at_rest: Vec::new() }
    }

    /// Returns the problems that were found. The run ends at the first one, and keeps its directory.
    pub(super) async fn run(mut self, options: &Options) -> Vec<String> {
        let clients = self.load_tenants(options).await;
        let stop = Arc::new(AtomicBool::new(false));
        let tasks: Vec<_> = clients.into_iter().map(|client| tokio::spawn(client.run(Arc::clone(&stop)))).collect();
        let sampler = self.start_sampler(Arc::clone(&stop));

        let mut problems = Vec::new();
        if let Some(defect) = options.plant {
            injection::plant(&self.harness.cluster, defect).await;
            let has_stopped = async || stop.load(Ordering::Relaxed).then_some(()).ok_or_else(String::new);
            let _ = poll::try_until("a client to find a problem", DETECTION_TIMEOUT, has_stopped).await;
        } else {
            problems = Box::pin(self.run_rounds(options, &stop)).await;
        }

        stop.store(true, Ordering::Relaxed);
        let clients: Vec<TenantClient> =
            join_all(tasks).await.into_iter().map(|client| client.expect("a client panicked")).collect();
        let attempts: Vec<_> = clients.iter().flat_map(|client| client.attempts.iter().copied()).collect();
        let usage = sampler.join().expect("the sampler panicked");
        chart::draw(&options.chart, &attempts, &usage, &self.faults).expect("failed to write the chart");

        let is_healthy = problems.is_empty();
        problems.extend(check_clients(&clients));
        problems.extend(find_growth(&self.usage_at_rest));
        problems
            .extend(logs::panic_lines(&self.harness.cluster.dev_dir().join("logs")).into_iter().map(|log| log.line));
        if is_healthy {
            problems.extend(compare_all(&self.harness.cluster, &clients).await);
        }

        let Self { harness: Harness { mut cluster, .. }, network, .. } = self;
        if problems.is_empty() {
            problems = Box::pin(restore_and_compare(&mut cluster, network, &clients)).await;
        }
        if options.plant.is_some() || problems.is_empty() {
            cluster.finish(&ANY_LOG_LINE).await;
        }

        problems
    }

    /// Imports the entries, and returns one client for each large tenant.
    async fn load_tenants(&self, options: &Options) -> Vec<TenantClient> {
        let cluster = &self.harness.cluster;
        let admin = cluster.client();
        println!("importing {} entries", options.rows);

        let mut shares: Vec<Vec<Tenant>> = (0..LARGE_TENANTS).map(|_| Vec::new()).collect();
        for (index, tenant) in Tenant::generate(options.rows).into_iter().enumerate() {
            import(&admin, &tenant).await;
            shares[index % LARGE_TENANTS].push(tenant);
        }

        let mut clients = Vec::new();
        for (index, tenants) in (0..).zip(shares) {
            let namespaces: Vec<String> = tenants.iter().map(Tenant::namespace).collect();
            let key = keys::create(&admin, "write", &namespaces.iter().map(String::as_str).collect::<Vec<_>>()).await;

            let coordinator = |offset| cluster.client_for((index + offset) % COORDINATORS + 1).with_key(&key);
            let client = FailoverClient::new((0..COORDINATORS).map(coordinator).collect());
            let seed = u64::from(options.seed) << 16 | u64::from(index);
            clients.push(TenantClient::new(client, tenants, seed, self.harness.epoch));
        }

        poll::until("the indexes to be ready", RECOVERY_TIMEOUT, async || {
            tokio::time::sleep(HEALTH_POLL_INTERVAL).await;
            let info = admin.get(&format!("/v1/collections/{COLLECTION}")).await.expect(200).json();
            let is_ready = ["index_status", "text_index_status"].iter().all(|index| info[index]["state"] == "ready");
            if is_ready { Ok(()) } else { Err(info.to_string()) }
        })
        .await;
        wait_until_archived(&admin).await;
        wait_until_clean(cluster).await.unwrap_or_else(|error| panic!("{error}"));

        clients
    }

    fn start_sampler(&self, stop: Arc<AtomicBool>) -> std::thread::JoinHandle<Vec<Usage>> {
        let directory = self.harness.cluster.dev_dir();
        let epoch = self.harness.epoch;

        std::thread::spawn(move || {
            let mut samples = vec![Usage::measure(&directory, epoch.elapsed())];
            while !stop.load(Ordering::Relaxed) {
                std::thread::sleep(SAMPLE_INTERVAL);
                samples.push(Usage::measure(&directory, epoch.elapsed()));
            }
            samples
        })
    }

    /// Runs rounds until the time is up, one fails, or a client sets `stop`.
    async fn run_rounds(&mut self, options: &Options, stop: &AtomicBool) -> Vec<String> {
        let deadline = Instant::now() + Duration::from_secs(60 * options.minutes);

        for number in 0.. {
            let round = Round::generate(options.seed, number);
            let report = Box::pin(self.run_round(number, &round)).await;
            println!("{:.0?} {report}", self.harness.now());

            if !report.passed() {
                return vec![format!("round {number} failed")];
            }
            if Instant::now() >= deadline || stop.load(Ordering::Relaxed) {
                break;
            }
        }

        Vec::new()
    }

    /// The round's own clients record a history, which covers concurrent writers and reads from standbys.
    async fn run_round(&mut self, number: u32, round: &Round) -> CaseReport {
        let started_at = self.harness.now();
        let workload = self.harness.start_workload(mixed::roles(number, HISTORY_TIMING));

        let rebuilt = injection::start_job(&mut self.harness.cluster, round).await;
        tokio::time::sleep(round.delay).await;

        let fault_started_at = self.harness.now();
        injection::run_fault(&mut self.harness.cluster, &self.network, &self.disk, round, rebuilt.as_deref()).await;
        let healed_at = self.harness.now();
        self.faults.push(fault_started_at..healed_at);

        let recovery = wait_until_clean(&self.harness.cluster).await.map(|()| self.harness.now() - healed_at);
        let served = workload.wait_for_successes(4, RECOVERY_TIMEOUT).await;
        let (recording, _) = workload.stop().await;
        self.usage_at_rest.push(Usage::measure(&self.harness.cluster.dev_dir(), self.harness.now()));

        let case = format!("round {number}: {:?} with {:?} for {:.0?}:", round.job, round.fault, round.duration);
        let mut report =
            CaseReport { recovery_time: recovery.clone().ok(), ..CaseReport::new(case, &recording, started_at) };
        report.problems.extend(recovery.err().into_iter().chain(served.err()));
        report.problems.extend(report.failed_requests.keys().filter(|reason| reason.starts_with("500")).cloned());

        match self.harness.read_back(number).await {
            Ok(reads) => {
                report.violations = history::check(&[recording.into_history(), reads].concat(), &CHECK_OPTIONS)
            }
            Err(error) => report.problems.push(error),
        }
        report
    }
}

async fn import(client: &TestClient, tenant: &Tenant) {
    let size = tenant.revisions.len();

    for first in (0..size).step_by(ROWS_PER_IMPORT) {
        let numbers = first..size.min(first + ROWS_PER_IMPORT);
        let lines: String = numbers.clone().map(|number| format!("{}\n", tenant.entry(number, 0))).collect();

        let report = client.import(COLLECTION, lines).await;
        assert_eq!(report["written"], numbers.len(), "{report}");
    }
}

/// Waits until all jobs have ended, all workers are in sync, and `atoll doctor` would succeed on every coordinator.
async fn wait_until_clean(cluster: &Cluster) -> Result<(), String> {
    poll::try_until("the cluster to recover", RECOVERY_TIMEOUT, async || {
        tokio::time::sleep(HEALTH_POLL_INTERVAL).await;

        for number in 1..=COORDINATORS {
            check_clean(&cluster.client_for(number)).await?;
        }
        Ok(())
    })
    .await
}

async fn check_clean(client: &TestClient) -> Result<(), String> {
    let readiness = client.request(http::Method::GET, "/readyz").try_send().await?;
    if !readiness.is_fully_ready() {
        return Err(readiness.text());
    }

    let is_steady = |group: &&serde_json::Value| standbys::is_healthy(group, 3) && group["resizing"] == false;
    if let Some(group) = standbys::groups(client).await.iter().find(|group| !is_steady(group)) {
        return Err(group.to_string());
    }

    let mut list = client.get("/v1/admin/moves").await.expect(200).json();
    let jobs: Vec<MoveInfo> = serde_json::from_value(list["moves"].take()).expect("the response lists moves");
    if let Some(job) = jobs.iter().find(|job| !job.phase.is_terminal()) {
        return Err(format!("{job:?}"));
    }

    let findings = findings::list(client).await;
    findings.iter().find(|finding| finding["severity"] != "info").map_or(Ok(()), |finding| Err(finding.to_string()))
}

/// Prints the clients' totals, and returns their problems.
fn check_clients(clients: &[TenantClient]) -> Vec<String> {
    let attempts = || clients.iter().flat_map(|client| &client.attempts);
    let failed = attempts().filter(|attempt| !attempt.has_succeeded).count();
    let recalls: Vec<f64> = clients.iter().flat_map(|client| client.recalls.iter().copied()).collect();
    let recall = recalls.iter().sum::<f64>() / recalls.len().max(1) as f64;
    println!(
        "tenants: {failed} of {} requests failed; recall {recall:.4} in {} searches",
        attempts().count(),
        recalls.len()
    );

    let mut problems: Vec<String> = clients.iter().flat_map(|client| client.problems.clone()).collect();
    if recall < MIN_RECALL {
        problems.push(format!("the recall is {recall:.4}, and should be at least {MIN_RECALL}"));
    }
    problems
}

async fn compare_all(cluster: &Cluster, clients: &[TenantClient]) -> Vec<String> {
    println!("comparing all entries with the model");

    let mut problems = Vec::new();
    for tenant in clients.iter().flat_map(|client| &client.tenants) {
        problems.extend(compare_entries(&cluster.client(), tenant).await);
    }
    problems
}

/// Destroys the cluster, and checks that its archive brings back every entry.
async fn restore_and_compare(cluster: &mut Cluster, network: Network, clients: &[TenantClient]) -> Vec<String> {
    println!("restoring the cluster from its archive");
    wait_until_archived(&cluster.client()).await;
    cluster.destroy(&ANY_LOG_LINE).await;
    drop(network);

    cluster.restore("latest").await;
    let mut problems = Vec::from_iter(wait_until_clean(cluster).await.err());
    problems.extend(compare_all(cluster, clients).await);
    problems
}
