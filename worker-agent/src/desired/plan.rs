//! Decides what a server lacks to be what it should. Takes values, returns values: what exists was read before, and what
//! is decided is done elsewhere.

use crate::pg::ddl::{comment, is_logged};
use crate::pg::existing::{Existing, ExistingTable};
use atoll_proto::agent::{DesiredCollection, DesiredState, IDEMPOTENCY_TABLE, REFERENCE_SCHEMA, shard_schema};
use atoll_proto::{CatalogVersion, CollectionId, CollectionName, Distribution, Generation};
use std::collections::BTreeMap;

/// What a server lacks, and what is in the way.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// Schemas that lack something.
    pub schemas: Vec<SchemaPlan>,
    /// Tables that are left alone although something should become of them. They hold nothing else up.
    pub conflicts: Vec<Conflict>,
}

impl Plan {
    /// Whether it writes whole tables anew, with their indexes: nobody can use them meanwhile.
    pub fn rewrites(&self) -> bool {
        let mut steps = self.schemas.iter().flat_map(|schema| &schema.steps);
        steps.any(|step| matches!(step, Step::SetDurability { .. }))
    }

    /// Whether rows that are on this server alone are to be on its standbys too.
    pub fn makes_durable(&self) -> bool {
        let mut steps = self.schemas.iter().flat_map(|schema| &schema.steps);
        steps.any(|step| matches!(step, Step::SetDurability { logged: true, .. }))
    }

    /// Marks each shard that gets an empty table in place of one that was dropped manually, so that
    /// the loss remains a finding. `completed` is the last catalog version that was applied in full.
    pub fn mark_lost_tables(&mut self, desired: &DesiredState, existing: &Existing, completed: CatalogVersion) {
        // The initial placement creates all of a group's shards together.
        if !desired.shard_schemas().iter().any(|schema| existing.schemas.contains_key(schema)) {
            return;
        }
        for SchemaPlan { schema, steps } in &mut self.schemas {
            // A collection's ID is the catalog version that created it.
            let is_lost = |step: &Step| matches!(step, Step::CreateTable(collection) if collection.id.0 <= completed.0);
            if let Some(first) = steps.iter().position(is_lost)
                && schema != REFERENCE_SCHEMA
                && !steps.contains(&Step::MarkEmptied)
            {
                steps.insert(first, Step::MarkEmptied);
            }
        }
    }

    /// Leaves such tables alone, because of what failed before.
    pub fn put_off_rewrites(&mut self, failure: &str) {
        for SchemaPlan { schema, steps } in &mut self.schemas {
            steps.retain(|step| {
                let Step::SetDurability { collection, .. } = step else { return true };
                let (schema, collection, failure) = (schema.clone(), collection.clone(), failure.to_owned());
                self.conflicts.push(Conflict::PutOff { schema, collection, failure });
                false
            });
        }
        self.schemas.retain(|schema| !schema.steps.is_empty());
    }
}

/// Steps in one schema, in order: what is new first, what goes last, because it may have to wait for others.
#[derive(Debug, Clone, PartialEq)]
pub struct SchemaPlan {
    /// The schema.
    pub schema: String,
    /// What to do there.
    pub steps: Vec<Step>,
}

/// A step: done whole or not at all, and no longer planned once it is done.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// The schema, or its table of remembered outcomes, is missing.
    CreateSchema,
    /// The schema or one of its tables is lost, and is recreated empty in the same transaction.
    MarkEmptied,
    /// A collection has no table here.
    CreateTable(DesiredCollection),
    /// A collection was dropped, and another one has its name.
    ReplaceTable(DesiredCollection),
    /// A collection's table survives crashes and should not, or the other way round.
    SetDurability {
        /// The collection.
        collection: CollectionName,
        /// Whether it should survive.
        logged: bool,
    },
    /// A collection was dropped.
    DropTable(CollectionName),
}

impl Step {
    /// The table that it is about.
    pub fn table(&self) -> &str {
        match self {
            Self::CreateSchema | Self::MarkEmptied => IDEMPOTENCY_TABLE,
            Self::CreateTable(collection) | Self::ReplaceTable(collection) => collection.name.as_str(),
            Self::SetDurability { collection, .. } | Self::DropTable(collection) => collection.as_str(),
        }
    }
}

/// A table that is left alone, and what somebody has to do about it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    /// Nobody said that it may go.
    #[error(
        "table `{schema}`.`{collection}` belongs to another collection of that name, from before this server or the catalog was put \
         back: move it to another schema or drop it; if it is to be the collection's, set its comment to '{}'", comment(*id)
    )]
    OtherCollection {
        /// The schema.
        schema: String,
        /// The collection that should be there.
        collection: CollectionName,
        /// Its id.
        id: CollectionId,
    },
    /// It does not say whose it is: perhaps somebody made it by hand.
    #[error(
        "table `{schema}`.`{collection}` has no comment that says whose it is: move it to another schema or drop it; if it is the \
         collection's, set its comment to '{}'", comment(*id)
    )]
    Unclaimed {
        /// The schema.
        schema: String,
        /// The collection of its name.
        collection: CollectionName,
        /// The collection's id.
        id: CollectionId,
    },
    /// Its durability could not be changed a while ago, and nobody could use it meanwhile.
    #[error(
        "table `{schema}`.`{collection}` keeps its durability for now: changing it failed ({failure}), and is tried \
         again later; to give it up, set the collection's durability back"
    )]
    PutOff {
        /// The schema.
        schema: String,
        /// The collection.
        collection: CollectionName,
        /// What failed then.
        failure: String,
    },
}

/// What each schema lacks. Schemas that lack nothing do not appear; schemas of shards that the group does not own are
/// never touched.
pub fn plan(desired: &DesiredState, existing: &Existing) -> Plan {
    let empty = BTreeMap::new();
    let mut plan = Plan::default();
    for (schema, distribution) in schemas(desired) {
        let tables = existing.schemas.get(&schema).unwrap_or(&empty);
        let mut steps = steps(&schema, distribution, desired, tables, &mut plan.conflicts);
        if tables.is_empty() && has_moved_here(&schema, desired) {
            steps.insert(1, Step::MarkEmptied);
        }
        if !steps.is_empty() {
            plan.schemas.push(SchemaPlan { schema, steps });
        }
    }
    plan
}

/// Only a shard's first schema is made here. Each later one is brought by a move, before the catalog places it.
fn has_moved_here(schema: &str, desired: &DesiredState) -> bool {
    let mut moved = desired.shards.iter().filter(|shard| shard.generation > Generation(1));
    moved.any(|shard| shard_schema(shard.shard, shard.generation) == schema)
}

fn steps(
    schema: &str,
    distribution: Distribution,
    desired: &DesiredState,
    tables: &BTreeMap<String, ExistingTable>,
    conflicts: &mut Vec<Conflict>,
) -> Vec<Step> {
    let wanted = || of_distribution(&desired.collections, distribution);
    let unclaimed = |DesiredCollection { id, name, .. }: &DesiredCollection| Conflict::Unclaimed {
        schema: schema.to_owned(),
        collection: name.clone(),
        id: *id,
    };
    let mut new = Vec::new();
    let mut changed = Vec::new();
    if !tables.contains_key(IDEMPOTENCY_TABLE) {
        new.push(Step::CreateSchema);
    }
    for collection in wanted() {
        let Some(table) = tables.get(collection.name.as_str()) else {
            new.push(Step::CreateTable(collection.clone()));
            continue;
        };
        let logged = is_logged(collection.settings.durability);
        match table.collection {
            Some(id) if id == collection.id && table.logged == logged => {}
            Some(id) if id == collection.id => {
                changed.push(Step::SetDurability { collection: collection.name.clone(), logged });
            }
            Some(id) if desired.dropping.iter().any(|gone| gone.id == id) => {
                changed.push(Step::ReplaceTable(collection.clone()));
            }
            Some(_) => conflicts.push(Conflict::OtherCollection {
                schema: schema.to_owned(),
                collection: collection.name.clone(),
                id: collection.id,
            }),
            None => conflicts.push(unclaimed(collection)),
        }
    }
    for gone in of_distribution(&desired.dropping, distribution) {
        if wanted().any(|collection| collection.name == gone.name) {
            // The name is in use again: seen to above.
            continue;
        }
        match tables.get(gone.name.as_str()).map(|table| table.collection) {
            Some(Some(id)) if id == gone.id => changed.push(Step::DropTable(gone.name.clone())),
            Some(None) => conflicts.push(unclaimed(gone)),
            Some(Some(_)) | None => {}
        }
    }
    new.extend(changed);
    new
}

/// The schemas that should be, each with the distribution of the collections in it.
pub(crate) fn schemas(desired: &DesiredState) -> Vec<(String, Distribution)> {
    let mut schemas: Vec<_> =
        desired.shards.iter().map(|shard| (shard_schema(shard.shard, shard.generation), Distribution::Hash)).collect();
    let references = desired.collections.iter().chain(&desired.dropping);
    if references.into_iter().any(|collection| collection.settings.distribution == Distribution::Reference) {
        schemas.push((REFERENCE_SCHEMA.to_owned(), Distribution::Reference));
    }
    schemas
}

fn of_distribution(
    collections: &[DesiredCollection],
    distribution: Distribution,
) -> impl Iterator<Item = &DesiredCollection> {
    collections.iter().filter(move |collection| collection.settings.distribution == distribution)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::agent::DesiredShard;
    use atoll_proto::{CatalogVersion, CollectionId, CollectionSettings, Durability, Generation, GroupId, ShardId};

    fn collection(id: u64, name: &str) -> DesiredCollection {
        DesiredCollection {
            id: CollectionId(id),
            name: CollectionName::parse(name).unwrap(),
            settings: CollectionSettings::memory_entries(),
        }
    }

    fn desired(collections: Vec<DesiredCollection>, dropping: Vec<DesiredCollection>) -> DesiredState {
        DesiredState {
            cluster_id: "c".to_owned(),
            catalog_version: CatalogVersion(1),
            group: GroupId(1),
            shards: vec![DesiredShard { shard: ShardId(3), generation: Generation(2) }],
            collections,
            dropping,
            moves: Vec::new(),
        }
    }

    fn table(id: u64, name: &str) -> (String, ExistingTable) {
        let vector_indexes = BTreeMap::new();
        (name.to_owned(), ExistingTable { collection: Some(CollectionId(id)), logged: true, vector_indexes })
    }

    fn existing(tables: Vec<(String, ExistingTable)>) -> Existing {
        let outcomes = ExistingTable { collection: None, logged: true, vector_indexes: BTreeMap::new() };
        let mut all = BTreeMap::from([(IDEMPOTENCY_TABLE.to_owned(), outcomes)]);
        all.extend(tables);
        Existing { schemas: BTreeMap::from([("s0003_g2".to_owned(), all)]) }
    }

    /// The steps in the only schema that lacks something; nothing may be in the way.
    fn only_steps(desired: &DesiredState, existing: &Existing) -> Vec<Step> {
        let Plan { mut schemas, conflicts } = plan(desired, existing);
        assert_eq!((schemas.len(), conflicts), (1, Vec::new()));
        schemas.remove(0).steps
    }

    fn name(text: &str) -> CollectionName {
        CollectionName::parse(text).unwrap()
    }

    #[test]
    fn an_empty_server_gets_everything_and_a_right_one_nothing() {
        let wanted = desired(vec![collection(7, "a")], Vec::new());
        let mut first = wanted.clone();
        first.shards[0].generation = Generation(1);
        let steps = vec![Step::CreateSchema, Step::CreateTable(collection(7, "a"))];
        let schemas = vec![SchemaPlan { schema: "s0003_g1".to_owned(), steps }];
        assert_eq!(plan(&first, &Existing::default()), Plan { schemas, conflicts: Vec::new() });
        assert_eq!(plan(&wanted, &existing(vec![table(7, "a")])), Plan::default());
    }

    #[test]
    fn a_shard_that_should_have_come_by_a_move_is_not_made_in_silence() {
        let wanted = desired(vec![collection(7, "a")], Vec::new());
        let steps = [Step::CreateSchema, Step::MarkEmptied, Step::CreateTable(collection(7, "a"))];
        assert_eq!(only_steps(&wanted, &Existing::default()), steps);
        let with_rows = Existing { schemas: BTreeMap::from([("s0003_g2".to_owned(), [table(7, "a")].into())]) };
        assert_eq!(only_steps(&wanted, &with_rows), [Step::CreateSchema]);
    }

    #[test]
    fn only_what_is_named_is_dropped_and_after_what_is_new() {
        let there = existing(vec![table(7, "a"), table(8, "b")]);
        let wanted = desired(vec![collection(9, "c")], vec![collection(7, "a")]);
        assert_eq!(only_steps(&wanted, &there), [Step::CreateTable(collection(9, "c")), Step::DropTable(name("a"))]);
    }

    #[test]
    fn a_name_used_again_is_told_apart_by_its_id() {
        let again = desired(vec![collection(9, "a")], vec![collection(7, "a")]);
        let old = existing(vec![table(7, "a")]);
        assert_eq!(only_steps(&again, &old), [Step::ReplaceTable(collection(9, "a"))]);
        assert_eq!(plan(&again, &existing(vec![table(9, "a")])), Plan::default());
        let late = desired(Vec::new(), vec![collection(7, "a")]);
        assert_eq!(plan(&late, &existing(vec![table(9, "a")])), Plan::default());
    }

    #[test]
    fn what_belongs_to_others_is_left_alone_and_holds_nothing_up() {
        let missing_drop = desired(vec![collection(9, "a"), collection(10, "b")], Vec::new());
        let Plan { schemas, conflicts } = plan(&missing_drop, &existing(vec![table(7, "a")]));
        assert_eq!(schemas[0].steps, [Step::CreateTable(collection(10, "b"))]);
        assert!(matches!(&conflicts[..], [Conflict::OtherCollection { .. }]));

        let (by_hand, mut table) = table(7, "a");
        table.collection = None;
        let there = existing(vec![(by_hand, table)]);
        for wanted in [desired(vec![collection(7, "a")], Vec::new()), desired(Vec::new(), vec![collection(7, "a")])] {
            let Plan { schemas, conflicts } = plan(&wanted, &there);
            assert_eq!(schemas, []);
            assert!(conflicts[0].to_string().contains("set its comment to 'atoll collection 7'"), "{conflicts:?}");
        }
    }

    #[test]
    fn changed_durability_changes_the_table() {
        let mut ephemeral = collection(7, "a");
        ephemeral.settings.durability = Durability::Ephemeral;
        let steps = only_steps(&desired(vec![ephemeral], Vec::new()), &existing(vec![table(7, "a")]));
        assert_eq!(steps, [Step::SetDurability { collection: name("a"), logged: false }]);
    }

    #[test]
    fn a_change_of_durability_that_is_put_off_holds_nothing_up() {
        let mut ephemeral = collection(7, "a");
        ephemeral.settings.durability = Durability::Ephemeral;
        let there = existing(vec![table(7, "a")]);
        let mut both = plan(&desired(vec![ephemeral.clone(), collection(8, "b")], Vec::new()), &there);
        assert!(both.rewrites());
        both.put_off_rewrites("no space left");
        assert!(!both.rewrites());
        assert_eq!(both.schemas[0].steps, [Step::CreateTable(collection(8, "b"))]);
        assert!(matches!(&both.conflicts[..], [Conflict::PutOff { failure, .. }] if failure == "no space left"));
        let mut alone = plan(&desired(vec![ephemeral], Vec::new()), &there);
        alone.put_off_rewrites("no space left");
        assert_eq!((alone.schemas, alone.conflicts.len()), (Vec::new(), 1));
    }

    #[test]
    fn reference_collections_have_a_schema_of_their_own() {
        let mut reference = collection(7, "a");
        reference.settings.distribution = Distribution::Reference;
        let schemas = plan(&desired(vec![reference.clone()], Vec::new()), &existing(Vec::new())).schemas;
        let steps = vec![Step::CreateSchema, Step::CreateTable(reference)];
        assert_eq!(schemas, [SchemaPlan { schema: REFERENCE_SCHEMA.to_owned(), steps }]);
    }
}
