//! Runs one seed's schedule under load, and checks the results. Each case writes to its own namespaces.

use super::availability::{InjectedStep, Observations};
use super::health;
use super::jobs::JobRunner;
use super::schedule::{Node, Schedule, Step};
use crate::cluster::{ClusterOptions, standbys};
use crate::data::seeded::SeededRng;
use crate::faults::harness::{COORDINATORS, Harness};
use crate::faults::injectors::coordinator_name;
use crate::faults::injectors::network::Network;
use crate::faults::report::{CaseReport, format_counts};
use crate::faults::runner::Scenario;
use crate::faults::{failover, moves};
use crate::history::{self, CheckOptions, Operation, OperationCounts, OperationKind, ReadGuarantee, Violation};
use crate::workload::recorded::mixed::{self, ClientTiming};
use crate::workload::recorded::{Workload, pinned};
use atoll_proto::types::limits::DEFAULT_DEADLINE_MS;
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

const GROUPS: [&str; 2] = ["g1", "g2"];
/// The entries of other tenants, which share the moving shards.
const TENANTS: usize = 1_000;
const TENANT_ENTRIES: usize = 5_000;
const KEYS_PER_GET: usize = 100;
const THINK_TIME: Duration = Duration::from_millis(100);
const SUCCESS_TIMEOUT: Duration = Duration::from_secs(60);

const CHECK_OPTIONS: CheckOptions = CheckOptions {
    // The kernel retransmits a coordinator's statement for up to 20 s.
    grace_period: Duration::from_secs(25),
    min_counts: OperationCounts {
        upserts: 20,
        deletes: 1,
        batches: 1,
        session_reads: 10,
        eventual_reads: 20,
        final_entries: 10,
    },
};

#[derive(Debug, Clone, Copy)]
pub(super) struct PartitionCase {
    pub(super) seed: u32,
    pub(super) shards: u16,
}

pub(super) struct PartitionScenario {
    harness: Harness,
    network: Network,
    /// The writes of each case so far, by seed.
    writes: BTreeMap<u32, Vec<Operation>>,
}

/// The member that has a role.
struct Member {
    name: String,
    /// A coordinator's base URL, or a worker's group.
    subject: String,
}

impl Scenario for PartitionScenario {
    type Case = PartitionCase;

    async fn start(case: PartitionCase) -> Self {
        let options = ClusterOptions::new("partition_faults").workers(6).replicas(3).shards(case.shards);
        let mut harness = Harness::start(options.default_deadline()).await;
        let network = Network::attach(&mut harness.cluster).await;

        let client = harness.cluster.client();
        standbys::wait_until_healthy(&client).await;
        for (collection, dimensions) in [(mixed::COLLECTION, 3), (pinned::COLLECTION, pinned::DIMENSIONS)] {
            client.put(&format!("/v1/collections/{collection}"), &json!({"dimensions": dimensions})).await.expect(201);
        }
        assert_eq!(client.import(pinned::COLLECTION, tenant_entries()).await["written"], TENANT_ENTRIES);
        health::wait_until_clean(&harness).await.unwrap_or_else(|error| panic!("{error}"));

        Self { harness, network, writes: BTreeMap::new() }
    }

    fn harness(&mut self) -> &mut Harness {
        &mut self.harness
    }

    async fn run(&mut self, case: PartitionCase) -> CaseReport {
        let harness = &self.harness;
        let started_at = harness.now();
        let clock_offset = jiff::Timestamp::now() - started_at;
        let workload = self.start_workload(case);

        let mut namespaces = mixed::namespaces(case.seed);
        namespaces.push(mixed::reader_namespace(case.seed));
        let mut jobs = JobRunner::new(harness, &namespaces).await;

        let has_healed = Cell::new(false);
        let has_recovered = Cell::new(false);
        let faults = async {
            let steps = self.run_schedule(&Schedule::generate(case.seed)).await;
            has_healed.set(true);

            let healed_at = harness.now();
            let recovery = health::wait_until_clean(harness).await.map(|()| harness.now() - healed_at);
            has_recovered.set(true);
            (steps, recovery)
        };
        let ((steps, recovery), (), ready, reporting_errors) = tokio::join!(
            Box::pin(faults),
            Box::pin(jobs.run(case.seed as usize, &has_healed)),
            Box::pin(health::sample_readiness(harness, &has_recovered)),
            Box::pin(health::sample_errors(harness, &has_recovered)),
        );

        let served = workload.wait_for_successes(4, SUCCESS_TIMEOUT).await;
        let (recording, _) = workload.stop().await;
        let observed = Observations {
            steps,
            requests: recording.requests(),
            ownerships: jobs.ownerships(),
            ready,
            reporting_errors,
        };

        let mut report =
            CaseReport { recovery_time: recovery.clone().ok(), ..CaseReport::new(case, &recording, started_at) };
        report.problems.extend(recovery.err().into_iter().chain(served.err()).chain(observed.problems()));
        report.notes.push(format!("jobs: {}", format_counts(&jobs.counts)));
        report.notes.push(describe_coverage(&observed));

        let mut operations = recording.into_history();
        report.violations = self.check(case.seed, &operations, &CHECK_OPTIONS).await;
        if !report.passed() {
            report.notes.push(format!("times count from {clock_offset:.1}; {:.1?}", observed.steps));
        }

        operations.retain(|operation| matches!(operation.kind, OperationKind::Write(_)));
        self.writes.insert(case.seed, operations);
        report
    }

    /// Reads the data of every case again, because a later fault or job could have destroyed it.
    async fn final_check(&self) -> Vec<String> {
        let options = CheckOptions { min_counts: OperationCounts::default(), ..CHECK_OPTIONS };
        let mut failures = Vec::new();
        for (seed, writes) in &self.writes {
            failures.extend(self.check(*seed, writes, &options).await.iter().map(ToString::to_string));
        }

        let entries = self.harness.cluster.client().export(pinned::COLLECTION, None).await;
        let is_tenants = |entry: &&Value| entry["namespace"].as_str().is_some_and(|name| name.starts_with("tenant-"));
        let found = entries.iter().filter(is_tenants).count();
        if found != TENANT_ENTRIES {
            failures.push(format!("the other tenants have {found} entries instead of {TENANT_ENTRIES}"));
        }

        failures
    }

    async fn finish(self) {
        self.harness.finish(&[&failover::EXPECTED_LOG_LINES[..], &moves::EXPECTED_LOG_LINES].concat()).await;
    }
}

impl PartitionScenario {
    fn start_workload(&self, case: PartitionCase) -> Workload {
        let request_timeout = Duration::from_millis(DEFAULT_DEADLINE_MS) + Duration::from_secs(1);

        let mut roles = mixed::roles(case.seed, ClientTiming { think_time: THINK_TIME, request_timeout });
        roles.extend(pinned::roles(case.seed, COORDINATORS, request_timeout));
        self.harness.start_workload(roles)
    }

    async fn run_schedule(&self, schedule: &Schedule) -> Vec<InjectedStep> {
        let mut injected = Vec::new();
        for step in &schedule.steps {
            tokio::time::sleep(step.delay).await;
            injected.push(self.run_step(step).await);
        }

        injected
    }

    async fn run_step(&self, step: &Step) -> InjectedStep {
        let members = self.members().await;
        let names = |nodes: &[Node]| nodes.iter().map(|node| members[node].name.as_str()).collect::<Vec<_>>();

        // A group that is still repairing a member cannot survive the loss of another.
        let groups = standbys::groups(&self.harness.cluster.client()).await;
        let has_spare_replicas = groups.iter().all(|group| standbys::is_healthy(group, 3));
        let is_survivable = has_spare_replicas && matches!(step.faults.as_slice(), [fault] if !fault.isolates_group());

        let started_at = self.harness.now();
        let mut touched = BTreeSet::new();
        for fault in &step.faults {
            self.network.drop_between(&names(&fault.members), &names(&fault.peers), fault.packets);
            touched.extend(fault.touched().map(|node| members[node].subject.clone()));
        }

        tokio::time::sleep(step.duration).await;
        self.network.heal();

        InjectedStep {
            period: started_at..self.harness.now(),
            touched,
            keeps_majority: step.keeps_majority(),
            is_survivable,
        }
    }

    /// Returns the members by their current roles.
    async fn members(&self) -> BTreeMap<Node, Member> {
        let cluster = &self.harness.cluster;
        let leader = cluster.leader().await;
        let mut members = BTreeMap::new();

        for rank in 0..COORDINATORS {
            let number = (leader - 1 + rank) % COORDINATORS + 1;
            let subject = cluster.client_for(number).base_url().to_owned();
            members.insert(Node::Coordinator { rank: rank.into() }, Member { name: coordinator_name(number), subject });
        }

        for (group, name) in GROUPS.into_iter().enumerate() {
            let primary = standbys::primary(&cluster.client_for(leader), name).await;
            let mut workers = cluster.layout().workers;
            workers.retain(|worker| worker.group == name);
            workers.sort_by_key(|worker| worker.name != primary);

            for (rank, worker) in workers.into_iter().enumerate() {
                members.insert(Node::Worker { group, rank }, Member { name: worker.name, subject: worker.group });
            }
        }

        members
    }

    /// Reads a case's namespaces in both collections, and checks its history together with those reads.
    async fn check(&self, seed: u32, operations: &[Operation], options: &CheckOptions) -> Vec<Violation> {
        let mut reads = self.harness.read_back(seed).await.unwrap_or_else(|error| panic!("{error}"));

        let path = format!("/v1/collections/{}/entries/get", pinned::COLLECTION);
        for namespace in mixed::namespaces(seed) {
            for keys in inserted_keys(operations, &namespace).chunks(KEYS_PER_GET) {
                let invoked = self.harness.now();
                let body = json!({"ids": mixed::ids(&namespace, keys), "include": ["value"]});
                let response = self.harness.client.post(&path, &body).await.expect(200).json();

                let read = mixed::read_result(&namespace, keys, ReadGuarantee::Latest, &response["entries"]);
                reads.push(self.harness.read_operation(invoked, read));
            }
        }

        history::check(&[operations, &reads].concat(), options)
    }
}

/// Returns the keys that the pinned clients have tried to insert into a namespace.
fn inserted_keys(operations: &[Operation], namespace: &str) -> Vec<String> {
    let mut keys = Vec::new();
    for operation in operations {
        if let OperationKind::Write(write) = &operation.kind
            && let Some((written_namespace, key)) = write.keys[0].split_once('/')
            && written_namespace == namespace
            && key.starts_with(pinned::KEY_PREFIX)
        {
            keys.push(key.to_owned());
        }
    }

    keys
}

/// Returns the other tenants' entries as NDJSON.
fn tenant_entries() -> String {
    let mut random = SeededRng::new(0);
    let line = |number: usize| {
        let namespace = format!("tenant-{}", number % TENANTS);
        let entry =
            json!({"namespace": namespace, "key": number.to_string(), "vector": random.vector(pinned::DIMENSIONS)});
        format!("{entry}\n")
    };

    (0..TENANT_ENTRIES).map(line).collect()
}

/// Describes how much the availability checks had to verify.
fn describe_coverage(observed: &Observations) -> String {
    let latencies: Vec<Duration> =
        observed.untouched_requests().map(|request| request.ended - request.invoked).collect();

    format!(
        "{} of {} requests were untouched, and took at most {:.2?}; {} long outages",
        latencies.len(),
        observed.requests.len(),
        latencies.iter().max().unwrap_or(&Duration::ZERO),
        observed.long_outages().len()
    )
}

impl fmt::Display for PartitionCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {} [{}]", self.seed, Schedule::generate(self.seed))
    }
}
