//! Runs move cases. Each case moves or reshards the rows of the workload's namespace.

use super::case::{Action, JobKind, Moment, MoveCase, Victim};
use super::placement::Placement;
use super::verify;
use crate::cluster::ClusterOptions;
use crate::cluster::layout::WorkerLayout;
use crate::cluster::reshard::{self, ReshardRequest};
use crate::data::wordnet::{self, SampleEntry};
use crate::faults::harness::{COORDINATORS, Harness};
use crate::faults::injectors::failpoints::Failpoint;
use crate::faults::injectors::processes::{Injection, ProcessFault, Target, WorkerPart};
use crate::faults::injectors::slow_copy::SlowCopy;
use crate::faults::report::CaseReport;
use crate::faults::runner::Scenario;
use crate::history::{self, CheckOptions, Operation, OperationCounts};
use crate::support::{poll, processes};
use crate::workload::recorded::single_namespace::{self, COLLECTION, NAMESPACE};
use crate::workload::recorded::{ClientKind, Recording, Role, Workload};
use atoll_proto::api::moves::{MoveInfo, MovePhase};
use atoll_proto::types::ring::RING_POINTS;
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

/// Enough for a fault to hit in the middle of a throttled copy.
const PRELOADED_MOVE_ENTRIES: usize = 2_500;
const PRELOADED_RESHARD_ENTRIES: usize = 400;
/// After this many splits, the workload's shard has a single ring point.
const MAX_SPLITS: u32 = RING_POINTS.ilog2();
/// The time for which a victim stays under SIGSTOP.
const STOP_DURATION: Duration = Duration::from_secs(8);
const FAILPOINT_TIMEOUT: Duration = Duration::from_secs(60);
const MOVE_TIMEOUT: Duration = Duration::from_secs(240);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// The number of requests of each client that must succeed before and after a move.
const REQUIRED_SUCCESSES: usize = 10;
const SUCCESS_TIMEOUT: Duration = Duration::from_secs(60);

/// There is no grace period: an abandoned write must never replace a later acknowledged write.
const CHECK_OPTIONS: CheckOptions = CheckOptions {
    grace_period: Duration::ZERO,
    min_counts: OperationCounts {
        upserts: 0,
        deletes: 0,
        batches: 0,
        session_reads: 0,
        eventual_reads: 0,
        final_entries: 1,
    },
};

/// Warnings and errors that these cases may cause, in addition to the harness's list.
pub(in crate::faults) const EXPECTED_LOG_LINES: [&str; 5] = [
    "failed to commit a move step to the catalog",
    "not registered",
    "this coordinator has not caught up with the catalog leader since it started",
    r#""code":"write-fenced""#,
    "failed to count a table",
];

pub(super) struct MoveScenario {
    harness: Harness,
    /// The kind of job that the cluster is prepared for.
    kind: JobKind,
    /// The number of completed splits.
    splits: u32,
    /// The entries that were imported at the start. The workload does not change them.
    preloaded: Vec<SampleEntry>,
    /// The workload's clients, which resume in each case.
    roles: Vec<Role>,
    /// The writes of earlier cases that determine the shard's current content.
    history: Vec<Operation>,
}

/// A move that is paused or throttled at a case's moment.
struct PausedMove {
    /// The move's API path.
    path: String,
    /// The worker that the target victims run on.
    target: WorkerLayout,
    failpoint: Failpoint,
    slow_copy: Option<SlowCopy>,
}

impl PausedMove {
    fn resume(&self) {
        self.failpoint.release();
        if let Some(slow_copy) = &self.slow_copy {
            slow_copy.release();
        }
    }
}

impl Scenario for MoveScenario {
    type Case = MoveCase;

    async fn start(MoveCase { kind, .. }: MoveCase) -> Self {
        let options = ClusterOptions::new("move_faults").workers(3).shards(12).short_deadline().with_restarts();
        let (shards, entries) = match kind {
            JobKind::Move => (options.shards, PRELOADED_MOVE_ENTRIES),
            // Fewer shards put more bystanders into each source.
            JobKind::Split | JobKind::Spread | JobKind::Merge => (options.workers, PRELOADED_RESHARD_ENTRIES),
        };
        let harness = Harness::start(ClusterOptions { shards, ..options }).await;
        let client = harness.cluster.client();
        client.wait_until_active(COLLECTION).await;
        let samples = wordnet::sample().into_iter().take(entries);
        let preloaded: Vec<SampleEntry> =
            samples.map(|entry| SampleEntry { namespace: NAMESPACE.to_owned(), ..entry }).collect();
        let mut lines = wordnet::ndjson(&preloaded);
        for mut bystander in verify::bystander_ids() {
            bystander["vector"] = Value::Null;
            lines.push_str(&format!("{bystander}\n"));
        }
        assert_eq!(client.import(COLLECTION, lines).await["written"], entries + verify::bystander_ids().len());
        let roles = single_namespace::roles(&preloaded[3].vector, &preloaded[11]);
        Self { harness, kind, splits: 0, preloaded, roles, history: Vec::new() }
    }

    fn can_run(&self, case: MoveCase) -> bool {
        case.kind == self.kind && self.splits < MAX_SPLITS
    }

    fn harness(&mut self) -> &mut Harness {
        &mut self.harness
    }

    async fn run(&mut self, case: MoveCase) -> CaseReport {
        if case.kind == JobKind::Merge {
            self.prepare_merge().await;
        }
        let started = self.harness.now();
        let placement = Placement::fetch(&self.harness).await;
        let workload = self.harness.start_workload(std::mem::take(&mut self.roles));
        wait_until_served(&workload).await;

        let paused = self.start_move(case, &placement).await;
        self.act(case, &placement, &paused).await;
        let status = self.wait_for_end(&paused.path).await;
        self.wait_for_recovery(&paused.path, &status["phase"]).await;
        wait_until_served(&workload).await;
        let (recording, roles) = workload.stop().await;
        self.roles = roles;
        if let Some(slow_copy) = paused.slow_copy {
            slow_copy.uninstall().await;
        }

        let mut report = CaseReport::new(case, &recording, started);
        check_expectations(case, &status, &recording, &mut report);
        self.history.extend(recording.into_history());
        let job: MoveInfo = serde_json::from_value(status.clone()).expect("the API returns a move's status");
        self.splits += u32::from(case.kind == JobKind::Split && job.phase == MovePhase::Done);
        report.problems.extend(verify::check_layout(&self.harness, &placement, &job).await.err());
        match verify::read_namespace(&self.harness, &self.preloaded, &self.history).await {
            Ok(read) => self.history.push(read),
            Err(problem) => report.problems.push(problem),
        }
        report.violations = history::check(&self.history, &CHECK_OPTIONS);
        history::compact(&mut self.history);
        // This check panics on a timeout, which would hide the report's failures.
        if report.passed() {
            verify::wait_for_cleanup(&self.harness).await;
        }
        report.notes.push(describe(&status, self.harness.now() - started));
        report
    }

    async fn finish(self) {
        self.harness.finish(&EXPECTED_LOG_LINES).await;
    }
}

impl MoveScenario {
    /// Spreads the namespace without a fault, unless it is spread already.
    async fn prepare_merge(&self) {
        if Placement::fetch(&self.harness).await.workload_shards.len() == 1 {
            let job = ReshardRequest::spread(NAMESPACE, 2).run(&self.harness.cluster.client()).await;
            self.wait_for_recovery(&format!("/v1/admin/moves/{}", job.id), &json!("done")).await;
        }
    }

    /// Starts a job and lets it run until the case's moment.
    async fn start_move(&self, case: MoveCase, placement: &Placement) -> PausedMove {
        let (Harness { cluster, client, .. }, MoveCase { kind, moment, .. }) = (&self.harness, case);
        let first_moment = if moment == Moment::Cancelling { Moment::CatchingUp } else { moment };
        let failpoint = Failpoint::arm(cluster, first_moment.failpoint(kind));
        let request = placement.request(kind);
        let created = client.post(&request.path, &request.body).await.expect(200).json();
        let job: MoveInfo = serde_json::from_value(created).expect("the API returns a move's status");
        let target = choose_target(&job, placement, cluster.layout().workers);
        let mut paused = PausedMove { path: format!("/v1/admin/moves/{}", job.id), target, failpoint, slow_copy: None };
        self.wait_until_paused(&paused).await;

        if moment == Moment::Copying && kind == JobKind::Move {
            let flag_file = cluster.failpoint_dir().join("slow");
            let slow_copy = SlowCopy::install(&paused.target, &placement.table(), flag_file).await;
            paused.failpoint.release();
            slow_copy.wait_until_in_progress().await;
            paused.slow_copy = Some(slow_copy);
        } else if moment == Moment::Cancelling {
            let first = std::mem::replace(&mut paused.failpoint, Failpoint::arm(cluster, moment.failpoint(kind)));
            client.post(&format!("{}/cancel", paused.path), &json!({})).await.expect(200);
            first.release();
            self.wait_until_paused(&paused).await;
        }
        paused
    }

    async fn wait_until_paused(&self, paused: &PausedMove) {
        if let Err(error) = paused.failpoint.wait_until_reached(FAILPOINT_TIMEOUT).await {
            panic!("{error}: {}", self.harness.client.get(&paused.path).await);
        }
    }

    /// Performs the case's action, and resumes the move while the action is in effect.
    async fn act(&mut self, case: MoveCase, placement: &Placement, paused: &PausedMove) {
        match case.action {
            Action::Cancel => {
                let response = self.harness.client.post(&format!("{}/cancel", paused.path), &json!({})).await;
                paused.resume();
                response.expect(if case.moment.is_past_switch() { 422 } else { 200 });
            }
            Action::CorruptCopy => {
                let cluster = &self.harness.cluster;
                reshard::corrupt_copy(cluster, &cluster.client(), COLLECTION, &self.preloaded[5].key).await;
                paused.resume();
            }
            Action::Inject(victim, fault) => {
                let (source, target) = (self.reload(&placement.owner), self.reload(&paused.target));
                let cluster = &mut self.harness.cluster;
                let victim = match victim {
                    Victim::Leader => Target::Coordinator(cluster.leader().await),
                    Victim::SourcePostgres => Target::Worker(&source, WorkerPart::Postgres),
                    Victim::SourceAgent => Target::Worker(&source, WorkerPart::Agent),
                    Victim::TargetPostgres => Target::Worker(&target, WorkerPart::Postgres),
                    Victim::TargetAgent => Target::Worker(&target, WorkerPart::Agent),
                };
                let injection = Injection::inject(cluster, fault, &[victim]);
                paused.resume();
                injection.wait_for_exit(cluster).await;
                if fault == ProcessFault::Stop {
                    tokio::time::sleep(STOP_DURATION).await;
                }
                injection.recover(cluster);
            }
        }
    }

    /// Returns a worker with its current PIDs.
    fn reload(&self, worker: &WorkerLayout) -> WorkerLayout {
        let mut workers = self.harness.cluster.layout().workers.into_iter();
        workers.find(|current| current.name == worker.name).expect("workers are never removed")
    }

    /// Waits until the move has ended, and returns its status.
    async fn wait_for_end(&self, move_path: &str) -> Value {
        poll::until("the move to end", MOVE_TIMEOUT, async || {
            let status = self.harness.client.get(move_path).await;
            let has_ended = ["done", "cancelled", "failed"].iter().any(|phase| status["phase"] == **phase);
            if has_ended { Ok(status) } else { Err(status.to_string()) }
        })
        .await
    }

    /// Waits until all processes run, and every coordinator is ready, sees all workers, and reports
    /// the move's final `phase`.
    async fn wait_for_recovery(&self, move_path: &str, phase: &Value) {
        let cluster = &self.harness.cluster;
        poll::until("the cluster to recover", RECOVERY_TIMEOUT, async || {
            let layout = cluster.layout();
            let agents = layout.workers.iter().map(|worker| worker.agent_pid);
            let coordinators = layout.coordinators.iter().map(|coordinator| coordinator.pid);
            if let Some(pid) = agents.chain(coordinators).find(|pid| !processes::is_running(*pid)) {
                return Err(format!("process {pid} is not running"));
            }
            if let Some(worker) = layout.workers.iter().find(|worker| cluster.postmaster(worker).is_none()) {
                return Err(format!("PostgreSQL is not running on {}", worker.name));
            }
            for number in 1..=COORDINATORS {
                let client = cluster.client_for(number);
                for path in ["/readyz", "/v1/admin/workers", move_path] {
                    let response = client.request(Method::GET, path).try_send().await?;
                    let worker_is_down = path.ends_with("workers") && response.text().contains(r#""up":false"#);
                    let is_stale = path == move_path && response.json()["phase"] != *phase;
                    let is_impaired = path == "/readyz" && !response.is_fully_ready();
                    if response.status != 200 || is_impaired || worker_is_down || is_stale {
                        return Err(format!("coordinator {number}: {}", response.text()));
                    }
                }
            }
            Ok(())
        })
        .await;
    }
}

/// Returns the worker of one of the job's targets. It prefers a group without a source, and then any
/// group other than that of the source victims.
fn choose_target(job: &MoveInfo, placement: &Placement, workers: Vec<WorkerLayout>) -> WorkerLayout {
    let targets = workers.into_iter().filter(|worker| job.targets.iter().any(|target| target.group == worker.group));
    let chosen = targets.min_by_key(|worker| {
        (job.sources.iter().any(|source| source.group == worker.group), worker.group == placement.owner.group)
    });
    chosen.expect("a job has a target")
}

async fn wait_until_served(workload: &Workload) {
    let served = workload.wait_for_successes(REQUIRED_SUCCESSES, SUCCESS_TIMEOUT).await;
    served.unwrap_or_else(|error| panic!("{error}"));
}

/// Adds a problem to the report for each guarantee of the case that was broken.
fn check_expectations(case: MoveCase, status: &Value, recording: &Recording, report: &mut CaseReport) {
    let end = case.expected_end();
    if !end.matches(status) {
        report.problems.push(format!("the move must end as {end:?}: {status}"));
    }
    let failures = recording.failure_count(ClientKind::Writer).max(recording.failure_count(ClientKind::Searcher));
    if let Some(limit) = case.impact().max_failures().filter(|limit| failures > *limit) {
        report.problems.push(format!("{failures} requests of one client failed, but at most {limit} may"));
    }
    let limits = case.gap_limits();
    if report.write_gap > limits.writes || report.search_gap > limits.searches {
        report.problems.push(format!("a gap exceeds {limits:?}"));
    }
}

fn describe(status: &Value, elapsed: Duration) -> String {
    format!(
        "move {}, write pause {} ms, {} attempts, {:.1} s{}",
        status["phase"].as_str().unwrap_or_default(),
        status["write_pause_ms"],
        status["attempts"],
        elapsed.as_secs_f32(),
        status["error"].as_str().map(|error| format!(": {error}")).unwrap_or_default(),
    )
}
