//! Tests of the path from the agents' reports to a plan. In cluster `c`, group `a` has ID 2 and
//! shards 0 and 2, and group `b` has ID 3 and shards 1 and 3.

#![allow(clippy::unwrap_used)]

use super::*;
use crate::catalog::CatalogCommand;
use crate::catalog::testing::{apply_next, two_groups};
use crate::restore::testing::{listing, request};
use atoll_proto::GroupId;
use atoll_proto::api::admin::GroupState;
use atoll_proto::internal::catalog_copy::CatalogCopy;
use atoll_proto::internal::restore::{Recovery, RepositoryListing};

const ATTEMPT: &str = "attempt";

/// A restore to Unix time 120, whose agents all list the same repository.
struct Scenario {
    planner: RestorePlanner,
    repository: Result<Vec<StanzaListing>, String>,
    now_ms: u64,
}

impl Scenario {
    /// `stanzas` have a base backup before the target.
    fn new(stanzas: &[&str]) -> Self {
        let planner = RestorePlanner::new(request("1970-01-01T00:02:00Z", ""), ATTEMPT.to_owned());
        Self { planner, repository: Ok(stanzas.iter().map(|stanza| listing(stanza, 60, &[])).collect()), now_ms: 0 }
    }

    fn latest(stanzas: &[&str]) -> Self {
        Self { planner: RestorePlanner::new(request("latest", ""), ATTEMPT.to_owned()), ..Self::new(stanzas) }
    }

    /// Reports for a worker whose name starts with its group's.
    fn report(&mut self, worker: &str, attempt: &str, recovery: Option<Recovery>) -> RestoreInstruction {
        let listing = Some(RepositoryListing { attempt: attempt.to_owned(), stanzas: self.repository.clone() });
        let (worker, group) = (worker.parse().unwrap(), worker[..1].parse().unwrap());
        self.planner.record(RestoreReport { worker, group, listing, recovery }, self.now_ms)
    }

    fn job(&mut self, worker: &str) -> Option<RecoveryJob> {
        let RestoreInstruction::Recover(job) = self.report(worker, ATTEMPT, None) else { return None };
        Some(job)
    }

    fn finish(&mut self, worker: &str, state: RecoveryState) {
        let job = self.job(worker).unwrap();
        self.report(worker, ATTEMPT, Some(Recovery { job, state }));
    }

    fn decide(&mut self) -> Result<RestoreStatus, RestoreError> {
        self.planner.decide(self.now_ms)
    }

    fn progress(&mut self, group: &str) -> GroupProgress {
        let Ok(RestoreStatus::InProgress(progress)) = self.decide() else { panic!("{:?}", self.decide()) };
        progress[&GroupName::parse(group).unwrap()].clone()
    }

    fn plan(&mut self) -> RestorePlan {
        let Ok(RestoreStatus::Decided(plan)) = self.decide() else { panic!("{:?}", self.decide()) };
        *plan
    }

    fn error(&mut self) -> String {
        self.decide().unwrap_err().to_string()
    }
}

/// Returns a server that has stored `catalog`, and has the schemas that it places on `group`.
fn recovered(catalog: &Catalog, group: u64) -> RecoveryState {
    RecoveryState::Recovered(Box::new(RecoveredData {
        system_identifier: format!("system {group}"),
        catalog: Some(CatalogCopy { version: catalog.version, json: serde_json::to_string(catalog).unwrap() }),
        schemas: catalog.desired_state(GroupId(group)).unwrap().shard_schemas().into_iter().collect(),
        last_commit_unix_micros: Some(7),
        archive_timeout_seconds: 60,
    }))
}

fn failed() -> RecoveryState {
    RecoveryState::Failed { error: "a WAL segment is missing".to_owned() }
}

#[test]
fn plan_waits_for_every_required_group_and_has_the_newest_catalog() {
    let (stale, newest) = (two_groups(&["a", "b"]), two_groups(&["a", "b", "empty"]));
    let mut scenario = Scenario::new(&["c-2-a", "c-3-b"]);
    assert_eq!(scenario.decide(), Ok(RestoreStatus::InProgress(BTreeMap::new())));
    assert_eq!(scenario.report("a1", "earlier", None), RestoreInstruction::List { attempt: ATTEMPT.to_owned() });
    scenario.finish("a1", recovered(&stale, 2));
    scenario.now_ms = MISSING_AGENT_TIMEOUT_MS;
    assert_eq!((scenario.progress("a"), scenario.progress("b")), (GroupProgress::Recovered, GroupProgress::NoAgent));
    scenario.finish("b1", recovered(&newest, 3));
    let plan = scenario.plan();
    assert_eq!(plan.catalog, newest);
    let groups: Vec<_> = plan.groups.iter().map(|group| (group.id().0, group.worker.as_str())).collect();
    assert_eq!(groups, [(2, "a1"), (3, "b1")]);
}

#[test]
fn latest_waits_for_a_group_that_is_not_required_but_may_have_a_newer_catalog() {
    let (stale, newest) = (two_groups(&["a", "b", "e"]), two_groups(&["a", "b", "e", "f"]));
    let mut scenario = Scenario::latest(&["c-2-a", "c-3-b", "c-4-e"]);
    scenario.finish("a1", recovered(&stale, 2));
    scenario.finish("b1", recovered(&stale, 3));
    assert_eq!(scenario.progress("e"), GroupProgress::NoAgent);
    scenario.now_ms = MISSING_AGENT_TIMEOUT_MS;
    assert_eq!(scenario.plan().catalog, stale, "a known group without data needs no agent");
    scenario.job("e1");
    assert!(matches!(scenario.progress("e"), GroupProgress::Running { .. }));
    scenario.finish("e1", recovered(&newest, 4));
    assert_eq!(scenario.plan().catalog, newest);
}

#[test]
fn latest_never_discards_a_group_that_the_catalog_does_not_know() {
    let stale = two_groups(&["a", "b"]);
    let mut scenario = Scenario::latest(&["c-2-a", "c-3-b", "c-90-n"]);
    scenario.finish("a1", recovered(&stale, 2));
    scenario.finish("b1", recovered(&stale, 3));
    scenario.now_ms = MISSING_AGENT_TIMEOUT_MS;
    assert_eq!(scenario.progress("n"), GroupProgress::NoAgent);
    scenario.finish("n1", failed());
    assert!(scenario.error().starts_with("group n joined after the newest recovered catalog"));
}

#[test]
fn one_member_recovers_until_it_stops_reporting() {
    let mut scenario = Scenario::new(&["c-2-a"]);
    assert!(scenario.job("a2").is_some());
    scenario.now_ms = REPORT_TIMEOUT_MS - 1;
    assert_eq!(scenario.report("a1", ATTEMPT, None), RestoreInstruction::Wait);
    scenario.now_ms = REPORT_TIMEOUT_MS;
    assert!(scenario.job("a1").is_some() && scenario.job("a2").is_none());
}

#[test]
fn recovery_of_an_earlier_attempt_chooses_the_worker_but_does_not_count() {
    let job = RecoveryJob { attempt: "earlier".to_owned(), ..Scenario::new(&["c-2-a"]).job("a2").unwrap() };
    let mut scenario = Scenario::new(&["c-2-a"]);
    scenario.report("a2", "earlier", Some(Recovery { job, state: failed() }));
    assert!(scenario.job("a1").is_none());
    assert!(matches!(scenario.progress("a"), GroupProgress::Running { worker, .. } if worker.as_str() == "a2"));
}

#[test]
fn removed_and_later_groups_are_ignored() {
    let mut catalog = two_groups(&["a", "b", "r"]);
    apply_next(&mut catalog, CatalogCommand::SetGroupState { id: GroupId(4), state: GroupState::Draining });
    apply_next(&mut catalog, CatalogCommand::RemoveGroup { id: GroupId(4), lost: false });
    // `c-1-a` is a removed group with the same name, and `c-90-b` reused a name after the target.
    let mut scenario = Scenario::new(&["c-2-a", "c-1-a", "c-3-b", "c-4-r"]);
    scenario.repository.as_mut().unwrap().extend([listing("c-80-l", 200, &[]), listing("c-90-b", 200, &[])]);
    assert!(scenario.job("l1").is_none());
    scenario.finish("r1", failed());
    scenario.finish("a1", recovered(&catalog, 2));
    scenario.finish("b1", recovered(&catalog, 3));
    assert_eq!(scenario.plan().groups.iter().map(|group| group.id().0).collect::<Vec<_>>(), [2, 3]);
}

#[test]
fn failure_of_a_required_group_is_final_once_no_recovery_runs() {
    let mut scenario = Scenario::new(&["c-2-a", "c-3-b"]);
    scenario.job("a1");
    scenario.finish("b1", failed());
    assert!(matches!(scenario.progress("b"), GroupProgress::Failed { .. }));
    scenario.finish("a1", recovered(&two_groups(&["a", "b"]), 2));
    let expected = "group b is required, but cannot be restored to 1970-01-01T00:02:00Z: a WAL segment is missing";
    assert_eq!(scenario.error(), expected);
}

#[test]
fn failure_without_any_catalog_waits_only_briefly_for_other_agents() {
    let mut scenario = Scenario::new(&["c-2-a", "c-3-b"]);
    scenario.finish("a1", failed());
    assert_eq!(scenario.progress("b"), GroupProgress::NoAgent);
    scenario.now_ms = MISSING_AGENT_TIMEOUT_MS;
    assert!(scenario.error().ends_with("group a: a WAL segment is missing; group b has no agent"));
    scenario.finish("b1", failed());
    assert!(scenario.error().ends_with("group b: a WAL segment is missing"));
}

#[test]
fn group_with_shards_but_no_stanza_fails_the_restore() {
    let mut scenario = Scenario::new(&["c-2-a"]);
    scenario.finish("a1", recovered(&two_groups(&["a", "b"]), 2));
    assert_eq!(scenario.progress("b"), GroupProgress::NoAgent);
    assert!(scenario.job("b1").is_none());
    let error = scenario.error();
    assert!(error.starts_with("group b is required") && error.contains("no base backup"), "{error}");
}

#[test]
fn catalog_of_another_cluster_is_not_used() {
    let mut scenario = Scenario::new(&["d-2-a"]);
    scenario.finish("a1", recovered(&two_groups(&["a", "b"]), 2));
    assert!(scenario.error().contains("had not stored a catalog yet"));
}

#[test]
fn empty_or_unreadable_repository_fails_once_all_agents_have_listed_it() {
    let mut scenario = Scenario::new(&[]);
    scenario.report("a1", "earlier", None);
    scenario.job("b1");
    assert!(scenario.decide().is_ok());
    scenario.job("a1");
    assert_eq!(scenario.decide(), Err(RestoreError::EmptyRepository));
    scenario.repository = Err("access denied".to_owned());
    scenario.job("a1");
    assert_eq!(scenario.error(), "worker a1 failed to list the repository: access denied");
}
