#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::{CatalogCommand, testing};
use atoll_proto::internal::agent::DesiredCollection;

struct Fixture {
    catalog: Catalog,
    name: CollectionName,
    old: CollectionId,
    job: CollectionId,
}

impl Fixture {
    /// Returns a catalog whose only collection has a job that was started at version 1000.
    fn started() -> Self {
        let catalog = testing::two_groups(&["w1", "w2"]);
        let (&old, collection) = catalog.collections.first_key_value().unwrap();
        let mut fixture = Self { name: collection.name.clone(), catalog, old, job: CollectionId(1000) };

        let start = fixture.start("b");
        assert_eq!(fixture.catalog.apply(1000, CatalogCommand::Reembed { step: start }), CommandOutcome::Done);
        fixture
    }

    fn start(&self, model: &str) -> ReembedStep {
        let model = NewModel { embedder: model.to_owned(), model: model.to_owned(), dimensions: 8 };
        ReembedStep::Start { collection: self.old, model, allow_missing_vectors: false }
    }

    fn apply(&mut self, command: CatalogCommand) -> CommandOutcome {
        self.catalog.apply(self.catalog.version.0 + 1, command)
    }

    fn step(&mut self, step: ReembedStep) -> CommandOutcome {
        self.apply(CatalogCommand::Reembed { step })
    }

    fn converge(&mut self) {
        let (id, collection) = self.catalog.collection(&self.name).unwrap();
        let changed_at = collection.changed_at;
        self.apply(CatalogCommand::MarkCollectionConverged { id, changed_at });
    }

    fn collection(&self) -> &Collection {
        self.catalog.collection(&self.name).unwrap().1
    }

    /// Returns the IDs of the tables that a group keeps, and of those that it drops.
    fn desired(&self) -> [Vec<CollectionId>; 2] {
        let desired = self.catalog.desired_state(*self.catalog.groups.keys().next().unwrap()).unwrap();
        let ids = |tables: Vec<DesiredCollection>| tables.iter().map(|table| table.id).collect();
        [ids(desired.collections), ids(desired.dropping)]
    }
}

#[test]
fn job_switches_and_finishes_only_after_the_agents_have_converged() {
    let mut fixture = Fixture::started();
    let Fixture { old, job, .. } = fixture;
    assert_eq!(fixture.desired(), [vec![old, job], vec![]]);
    assert_eq!(fixture.step(ReembedStep::Switch { job }), CommandOutcome::Unchanged);

    fixture.converge();
    assert_eq!(fixture.step(ReembedStep::Finish { job }), CommandOutcome::Unchanged);
    assert_eq!(fixture.step(ReembedStep::Switch { job }), CommandOutcome::Done);
    assert_eq!(fixture.desired(), [vec![job], vec![old]]);
    assert_eq!(fixture.collection().table_name().as_str(), "memory_entries_v1000");
    assert_eq!(fixture.collection().original_id, Some(old));
    assert_eq!(fixture.collection().settings.dimensions, Some(8));
    assert_eq!(fixture.step(ReembedStep::Finish { job }), CommandOutcome::Unchanged);
    assert!(matches!(fixture.step(ReembedStep::Cancel { collection: job }), CommandOutcome::Rejected(_)));

    fixture.converge();
    assert_eq!(fixture.step(ReembedStep::Switch { job }), CommandOutcome::Unchanged);
    assert!(fixture.catalog.collection_blocking_moves().is_some());
    assert_eq!(fixture.step(ReembedStep::Finish { job }), CommandOutcome::Done);
    assert_eq!(fixture.desired(), [vec![job], vec![]]);
    assert!(fixture.catalog.collection_blocking_moves().is_none());
}

#[test]
fn cancelled_or_dropped_job_cannot_switch_and_drops_its_tables() {
    let mut cancelled = Fixture::started();
    let Fixture { old, job, .. } = cancelled;
    cancelled.converge();
    cancelled.step(ReembedStep::Cancel { collection: old });
    assert_eq!(cancelled.desired(), [vec![old], vec![job]]);

    cancelled.converge();
    assert_eq!(cancelled.step(ReembedStep::Switch { job }), CommandOutcome::Unchanged);
    assert_eq!(cancelled.desired(), [vec![old], vec![]]);

    let mut dropped = Fixture::started();
    dropped.apply(CatalogCommand::DropCollection { id: old });
    assert_eq!(dropped.desired(), [vec![], vec![old, job]]);
    assert!(dropped.catalog.running_reembeds().is_empty());
}

#[test]
fn running_job_excludes_other_changes_and_reserves_its_table_name() {
    let mut fixture = Fixture::started();
    let settings = fixture.collection().settings.clone();
    let put = |name: &str, settings| CatalogCommand::PutCollection { name: name.parse().unwrap(), settings };
    let is_rejected = |outcome| matches!(outcome, CommandOutcome::Rejected(_));

    assert_eq!(fixture.step(fixture.start("b")), CommandOutcome::Unchanged);
    assert!(is_rejected(fixture.step(fixture.start("c"))));
    assert!(!is_rejected(fixture.apply(put("memory_entries", settings.clone()))));
    assert!(is_rejected(fixture.apply(put("memory_entries_v1000", settings.clone()))));
    assert!(is_rejected(fixture.apply(put("memory_entries", CollectionSettings { ttl_seconds: Some(1), ..settings }))));
}

#[test]
fn switch_needs_every_precondition() {
    let fixture = Fixture::started();
    let building = fixture.collection().reembed.as_deref().unwrap();
    let switched = ReembedJob { state: ReembedState::Switched, ..building.clone() };
    let ready = ReembedObservation { pending_texts: 1, missing_vectors: 0, has_indexes: true, is_verified: true };

    for (observed, action) in [
        (ready, ReembedAction::Switch),
        (ReembedObservation { pending_texts: 1_000, ..ready }, ReembedAction::Embed),
        (ReembedObservation { missing_vectors: 1, ..ready }, ReembedAction::AwaitOperator),
        (ReembedObservation { has_indexes: false, ..ready }, ReembedAction::AwaitIndexes),
        (ReembedObservation { is_verified: false, ..ready }, ReembedAction::Verify),
    ] {
        assert_eq!(building.next_action(true, observed), action);
    }

    let embedded = ReembedObservation { pending_texts: 0, ..ready };
    assert_eq!(switched.next_action(true, ready), ReembedAction::Embed);
    assert_eq!(switched.next_action(false, embedded), ReembedAction::AwaitDrop);
    assert_eq!(switched.next_action(true, embedded), ReembedAction::Finish);
}

#[test]
fn longest_name_leaves_room_for_the_version() {
    let name = "c".repeat(MAX_COLLECTION_NAME_BYTES).parse().unwrap();
    assert!(new_table_name(&name, u64::MAX).as_str().ends_with("c_v18446744073709551615"));
}
