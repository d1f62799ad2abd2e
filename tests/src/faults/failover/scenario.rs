//! Runs failover cases on one group of 3 workers. Each case writes to its own namespaces.

use super::case::{Direction, FailoverCase, Peers, Victim};
use super::group::{self, FAILOVER_TIMEOUT, Members, WORKERS};
use super::rolling_restart;
use crate::cluster::ClusterOptions;
use crate::faults::harness::{COORDINATORS, Harness};
use crate::faults::injectors::network::{self, Network};
use crate::faults::injectors::processes::{Injection, ProcessFault, Target, WorkerPart};
use crate::faults::injectors::{coordinator_name, kill_workers};
use crate::faults::report::CaseReport;
use crate::faults::runner::Scenario;
use crate::history::{self, CheckOptions, Operation, OperationCounts};
use crate::workload::recorded::Workload;
use crate::workload::recorded::mixed::{self, COLLECTION, ClientTiming};
use serde_json::json;
use std::time::{Duration, Instant};

/// The number of requests of each client that must succeed before, during and after a fault.
const REQUIRED_SUCCESSES: usize = 30;
/// The duration of a fault that requires neither an election nor a failover.
const FAULT_DURATION: Duration = Duration::from_secs(6);
const CLIENT_TIMING: ClientTiming =
    ClientTiming { think_time: Duration::from_millis(8), request_timeout: Duration::from_secs(3) };

/// The options for a case that stops no coordinator. See [`check_options`].
const CHECK_OPTIONS: CheckOptions = CheckOptions {
    grace_period: Duration::from_secs(15),
    min_counts: OperationCounts {
        upserts: 60,
        deletes: 8,
        batches: 12,
        session_reads: 20,
        eventual_reads: 20,
        final_entries: 10,
    },
};

/// Warnings and errors that these cases may cause, in addition to the harness's list.
pub(in crate::faults) const EXPECTED_LOG_LINES: [&str; 7] = [
    r#""code":"no-leader""#,
    r#""code":"not-enough-replicas""#,
    "a statement could not be cancelled in time",
    "failed to count a table",
    "failed to collect some PostgreSQL metrics",
    "failed to apply the group's replication state",
    "failed to commit a replication state change",
];

pub(super) struct FailoverScenario {
    harness: Harness,
    /// `None` if this machine cannot create network namespaces.
    network: Option<Network>,
    /// The history of each case so far. Its index determines its namespaces.
    histories: Vec<CaseHistory>,
}

struct CaseHistory {
    operations: Vec<Operation>,
    options: CheckOptions,
}

/// The state of a case just before its fault.
struct CaseContext<'a> {
    case: FailoverCase,
    members: &'a Members,
    leader: u16,
    workload: &'a Workload,
}

impl Scenario for FailoverScenario {
    type Case = FailoverCase;

    async fn start(_first_case: FailoverCase) -> Self {
        let options = ClusterOptions { shards: 4, ..ClusterOptions::new("failover_faults").short_deadline() };
        let mut harness = Harness::start(options.workers(WORKERS).replicas(WORKERS)).await;
        let network = if network::is_isolated() { Some(Network::attach(&mut harness.cluster).await) } else { None };
        group::wait_until_healthy(&harness).await.unwrap_or_else(|error| panic!("{error}"));

        let client = harness.cluster.client();
        client.put(&format!("/v1/collections/{COLLECTION}"), &json!({"dimensions": 3})).await.expect(201);
        client.wait_until_active(COLLECTION).await;
        group::wait_until_healthy(&harness).await.unwrap_or_else(|error| panic!("{error}"));
        Self { harness, network, histories: Vec::new() }
    }

    fn harness(&mut self) -> &mut Harness {
        &mut self.harness
    }

    fn skip_reason(&self, case: FailoverCase) -> Option<String> {
        (case.is_partition() && self.network.is_none()).then(|| "it needs network namespaces".to_owned())
    }

    async fn run(&mut self, case: FailoverCase) -> CaseReport {
        let run = self.histories.len() as u32;
        let workload = self.harness.start_workload(mixed::roles(run, CLIENT_TIMING));
        let mut problems = Vec::new();
        problems.extend(wait_until_served(&workload).await.err());

        let members = group::members(&self.harness).await.unwrap_or_else(|error| panic!("{error}"));
        let leader = self.harness.cluster.leader().await;
        let fault_started = self.harness.now();
        let context = CaseContext { case, members: &members, leader, workload: &workload };
        problems.extend(Box::pin(self.inject_and_recover(&context)).await.err());
        let fault_ended = Instant::now();
        let options = check_options(case, self.harness.now() - fault_started);
        let healthy = group::wait_until_healthy(&self.harness).await;
        let recovery_time = healthy.is_ok().then(|| fault_ended.elapsed());
        problems.extend(healthy.err());
        problems.extend(wait_until_served(&workload).await.err());
        let (recording, _) = workload.stop().await;

        let mut report = CaseReport { recovery_time, ..CaseReport::new(case, &recording, fault_started) };
        let mut operations = recording.into_history();
        match self.harness.read_back(run).await {
            Ok(reads) => operations.extend(reads),
            Err(problem) => problems.push(problem),
        }
        let status = group::status(&self.harness).await;
        report.failed_over = status.is_ok_and(|group| group["primary"] != members.primary.name.as_str());
        report.violations = history::check(&operations, &options);
        report.problems.extend(problems);
        self.histories.push(CaseHistory { operations, options });
        report
    }

    /// Reads the data of every case again, because a later fault could have destroyed it.
    async fn final_check(&self) -> Vec<String> {
        let mut failures = Vec::new();
        for (run, CaseHistory { operations, options }) in (0..).zip(&self.histories) {
            let options = CheckOptions { min_counts: OperationCounts::default(), ..*options };
            match self.harness.read_back(run).await {
                Ok(reads) => {
                    let violations = history::check(&[operations.as_slice(), &reads].concat(), &options);
                    failures.extend(violations.iter().map(ToString::to_string));
                }
                Err(problem) => {
                    failures.push(problem);
                    break;
                }
            }
        }
        failures
    }

    async fn finish(self) {
        self.harness.finish(&EXPECTED_LOG_LINES).await;
    }
}

/// Returns the options for checking a case's history. A stopped coordinator executes an abandoned write
/// when it resumes, however long it was stopped.
fn check_options(case: FailoverCase, fault_duration: Duration) -> CheckOptions {
    let stops_coordinator =
        matches!(case, FailoverCase::Process(Victim::Leader | Victim::LeaderAndPrimary, ProcessFault::Stop));
    let stopped_for = if stops_coordinator { fault_duration } else { Duration::ZERO };

    CheckOptions { grace_period: CHECK_OPTIONS.grace_period + stopped_for, ..CHECK_OPTIONS }
}

impl FailoverScenario {
    /// Injects the fault, waits for the cluster to react, and ends the fault even after an error.
    async fn inject_and_recover(&mut self, context: &CaseContext<'_>) -> Result<(), String> {
        let Members { primary, standbys } = context.members;
        match context.case {
            FailoverCase::Process(victim, fault) => {
                let leader = Target::Coordinator(context.leader);
                let targets = match victim {
                    Victim::Primary(part) => vec![Target::Worker(primary, part)],
                    Victim::Standby(part) => vec![Target::Worker(&standbys[0], part)],
                    Victim::Leader => vec![leader],
                    Victim::LeaderAndPrimary => vec![Target::Worker(primary, WorkerPart::Host), leader],
                };
                let injection = Injection::inject(&self.harness.cluster, fault, &targets);
                injection.wait_for_exit(&mut self.harness.cluster).await;
                let reacted = self.wait_for_reaction(context).await;
                injection.recover(&mut self.harness.cluster);
                reacted
            }
            FailoverCase::PartitionPrimary(peers, direction) => {
                self.partition_primary(context.members, peers, direction);
                let reacted = self.wait_for_reaction(context).await;
                self.network().heal();
                reacted
            }
            FailoverCase::PartitionLeader { kill_primary } => self.partition_leader(context, kill_primary).await,
            FailoverCase::UnacknowledgedWrites => self.diverge_primary(context).await,
            FailoverCase::RollingRestart => rolling_restart::run(&mut self.harness).await,
        }
    }

    fn partition_primary(&self, members: &Members, peers: Peers, direction: Direction) {
        let coordinators = (1..=COORDINATORS).map(coordinator_name);
        let standbys = members.standbys.iter().map(|standby| standby.name.clone());
        let peers: Vec<String> = match peers {
            Peers::Coordinators => coordinators.collect(),
            Peers::Standbys => standbys.collect(),
            Peers::All => coordinators.chain(standbys).collect(),
        };
        for peer in &peers {
            if direction != Direction::ToPeers {
                self.network().drop_packets(peer, &members.primary.name);
            }
            if direction != Direction::FromPeers {
                self.network().drop_packets(&members.primary.name, peer);
            }
        }
    }

    async fn partition_leader(&mut self, context: &CaseContext<'_>, kill_primary: bool) -> Result<(), String> {
        let (Members { primary, standbys }, leader) = (context.members, coordinator_name(context.leader));
        for worker in standbys.iter().chain([primary]) {
            self.network().cut(&leader, &worker.name);
        }
        if kill_primary {
            kill_workers(&mut self.harness.cluster, &[primary]).await;
        }
        let reacted = self.wait_for_reaction(context).await;
        let diagnosed = group::wait_for_partition_diagnosis(&self.harness, context.leader).await;
        self.network().heal();
        if kill_primary {
            self.harness.cluster.start_member(&primary.name);
        }
        reacted.and(diagnosed)
    }

    /// Runs [`FailoverCase::UnacknowledgedWrites`].
    async fn diverge_primary(&mut self, context: &CaseContext<'_>) -> Result<(), String> {
        let Members { primary, standbys } = context.members;
        kill_workers(&mut self.harness.cluster, &[&standbys[0], &standbys[1]]).await;
        let blocked = group::wait_for_blocked_commit(primary).await;
        kill_workers(&mut self.harness.cluster, &[primary]).await;
        for standby in standbys {
            self.harness.cluster.start_member(&standby.name);
        }
        let reacted = self.wait_for_reaction(context).await;
        let repairs = group::repair_count(&self.harness, &primary.name);
        self.harness.cluster.start_member(&primary.name);
        blocked.and(reacted)?;
        group::wait_for_repair(&self.harness, &primary.name, repairs).await
    }

    /// Waits for the election and failover that the case requires, and until clients are served.
    async fn wait_for_reaction(&self, context: &CaseContext<'_>) -> Result<(), String> {
        let (case, old_primary) = (context.case, &context.members.primary.name);
        if case.requires_election() {
            group::wait_for_new_leader(&self.harness, context.leader).await?;
        }
        if case.requires_failover() {
            group::wait_for_new_primary(&self.harness, old_primary, FAILOVER_TIMEOUT).await?;
        } else if !case.requires_election() {
            // The cluster gets time to detect the fault. A failover is allowed, but not required.
            let _ = group::wait_for_new_primary(&self.harness, old_primary, FAULT_DURATION).await;
        }
        wait_until_served(context.workload).await
    }

    fn network(&self) -> &Network {
        self.network.as_ref().expect("the runner skips partition cases if the setup failed")
    }
}

async fn wait_until_served(workload: &Workload) -> Result<(), String> {
    workload.wait_for_successes(REQUIRED_SUCCESSES, FAILOVER_TIMEOUT).await
}
