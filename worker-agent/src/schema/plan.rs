//! Computes the DDL steps that take a server from its existing tables to the desired state.
//!
//! This module does no I/O. `sql::existing` reads its input, and `sql::provision` executes the
//! steps.
//!
//! A shard's schema is named after the shard and its *generation*, which each move increases:
//! `s0003_g2` is shard 3 at generation 2. A *reference collection* is not sharded, and its table is
//! in the reference schema.

use crate::schema::sql::existing::{ExistingSchemas, ExistingTable};
use crate::schema::sql::table_spec::{comment, is_logged};
use atoll_proto::internal::agent::{
    DesiredCollection, DesiredState, IDEMPOTENCY_TABLE, REFERENCE_SCHEMA, shard_schema,
};
use atoll_proto::{CatalogVersion, CollectionId, CollectionName, Distribution, Generation};
use std::collections::{BTreeMap, BTreeSet};

/// The steps that a server needs, and the conflicts that prevent other steps.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ProvisionPlan {
    /// The schemas that need at least one step.
    pub schemas: Vec<SchemaPlan>,
    /// The tables that need a change but are left untouched. They do not block other steps.
    pub conflicts: Vec<TableConflict>,
}

impl ProvisionPlan {
    /// Returns the names of the tables that a step rewrites with their indexes, which blocks all
    /// access to them.
    pub fn rewritten_tables(&self) -> BTreeSet<String> {
        let steps = self.schemas.iter().flat_map(|schema| &schema.steps);
        let rewrites = steps.filter(|step| matches!(step, SchemaStep::SetDurability { .. }));
        rewrites.map(|step| step.table().to_owned()).collect()
    }

    /// Returns true if a step makes an unlogged table logged, so that its rows must reach the
    /// standbys.
    pub fn makes_durable(&self) -> bool {
        let mut steps = self.schemas.iter().flat_map(|schema| &schema.steps);
        steps.any(|step| matches!(step, SchemaStep::SetDurability { logged: true, .. }))
    }

    /// Marks each shard that gets an empty table in place of one that was dropped manually, so that
    /// the loss is still reported afterwards. `completed` is a catalog version whose collections
    /// have all had their tables.
    pub fn mark_lost_tables(&mut self, desired: &DesiredState, existing: &ExistingSchemas, completed: CatalogVersion) {
        // If no shard schema exists yet, this is the initial placement, which creates them all.
        if !desired.shard_schemas().iter().any(|schema| existing.schemas.contains_key(schema)) {
            return;
        }

        for SchemaPlan { schema, steps } in &mut self.schemas {
            // A collection's ID is the catalog version that created it.
            let is_lost = |step: &SchemaStep| matches!(step, SchemaStep::CreateTable(new) if new.id.0 <= completed.0);

            if let Some(first) = steps.iter().position(is_lost)
                && schema != REFERENCE_SCHEMA
                && !steps.contains(&SchemaStep::MarkEmptied)
            {
                steps.insert(first, SchemaStep::MarkEmptied);
            }
        }
    }

    /// Replaces each rewrite of `table` with a conflict. `failure` is the previous attempt's error.
    pub fn defer_rewrites(&mut self, table: &str, failure: &str) {
        for SchemaPlan { schema, steps } in &mut self.schemas {
            steps.retain(|step| {
                let SchemaStep::SetDurability { collection, .. } = step else { return true };
                if collection.as_str() != table {
                    return true;
                }

                let schema = schema.clone();
                let collection = collection.clone();
                let failure = failure.to_owned();
                self.conflicts.push(TableConflict::RewriteDeferred { schema, collection, failure });
                false
            });
        }

        self.schemas.retain(|schema| !schema.steps.is_empty());
    }
}

/// The ordered steps for one schema. Creations come first, because changes and drops may have to
/// wait for locks.
#[derive(Debug, Clone, PartialEq)]
pub struct SchemaPlan {
    pub schema: String,
    pub steps: Vec<SchemaStep>,
}

/// An atomic schema change. Once executed, it no longer appears in later plans.
#[derive(Debug, Clone, PartialEq)]
pub enum SchemaStep {
    /// Creates the schema, if it is missing, and its idempotency table.
    CreateSchema,
    /// Marks the schema as having lost data. The steps that follow recreate the missing tables
    /// empty.
    MarkEmptied,
    /// Creates a collection's table.
    CreateTable(DesiredCollection),
    /// Replaces a dropped collection's table with that of a new collection with the same name.
    ReplaceTable(DesiredCollection),
    /// Switches a table between `LOGGED` and `UNLOGGED`, which rewrites it.
    SetDurability { collection: CollectionName, logged: bool },
    /// Creates the new table of a re-embedding job, and mirrors the old table's writes to it.
    CreateMirror { source: Box<DesiredCollection>, target: Box<DesiredCollection> },
    /// Stops mirroring this collection's writes.
    StopMirror(CollectionName),
    /// Drops the table of a dropped collection.
    DropTable(CollectionName),
    /// Drops the old table of a re-embedding job. The shard accepts no writes to the collection until then.
    DropSupersededTable(CollectionName),
}

impl SchemaStep {
    /// Returns the name of the affected table.
    pub fn table(&self) -> &str {
        match self {
            Self::CreateSchema | Self::MarkEmptied => IDEMPOTENCY_TABLE,
            Self::CreateTable(collection) | Self::ReplaceTable(collection) => collection.name.as_str(),
            Self::CreateMirror { source, .. } => source.name.as_str(),
            Self::SetDurability { collection, .. }
            | Self::StopMirror(collection)
            | Self::DropTable(collection)
            | Self::DropSupersededTable(collection) => collection.as_str(),
        }
    }
}

/// A table that the agent leaves untouched. The message tells the operator how to resolve it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TableConflict {
    /// The table belongs to another collection with the same name, which the catalog has not
    /// dropped.
    #[error(
        "table `{schema}`.`{collection}` belongs to another collection with the same name, from before this \
         server or the catalog was restored: move it to another schema or drop it; to use it for the current \
         collection, set its comment to '{}'", comment(*id)
    )]
    OtherCollection {
        schema: String,
        collection: CollectionName,
        /// The ID of the collection that should own the table.
        id: CollectionId,
    },
    /// The table has no comment with a collection ID. It may have been created manually.
    #[error(
        "table `{schema}`.`{collection}` has no comment that identifies its collection: move it to another \
         schema or drop it; if it holds this collection's entries, set its comment to '{}'", comment(*id)
    )]
    MissingComment {
        schema: String,
        collection: CollectionName,
        /// The ID of the collection with the table's name.
        id: CollectionId,
    },
    /// A durability change failed recently. The retry is delayed, because each attempt blocks the
    /// table.
    #[error(
        "failed to change the durability of table `{schema}`.`{collection}` ({failure}): the agent will \
         retry later; to cancel the change, restore the collection's previous durability"
    )]
    RewriteDeferred {
        schema: String,
        collection: CollectionName,
        /// The error of the failed attempt.
        failure: String,
    },
}

impl TableConflict {
    /// Returns the name of the affected table.
    pub fn table(&self) -> &str {
        match self {
            Self::OtherCollection { collection, .. }
            | Self::MissingComment { collection, .. }
            | Self::RewriteDeferred { collection, .. } => collection.as_str(),
        }
    }
}

/// Plans the steps for each schema that differs from the desired state. Schemas of shards that the
/// group does not own are never touched.
pub fn plan(desired: &DesiredState, existing: &ExistingSchemas) -> ProvisionPlan {
    let empty = BTreeMap::new();
    let mut plan = ProvisionPlan::default();

    for (schema, distribution) in desired_schemas(desired) {
        let tables = existing.schemas.get(&schema).unwrap_or(&empty);
        let mut steps = plan_steps(&schema, distribution, desired, tables, &mut plan.conflicts);
        if tables.is_empty() && has_moved_here(&schema, desired) {
            debug_assert_eq!(steps.first(), Some(&SchemaStep::CreateSchema), "a schema is created before it is marked");
            steps.insert(1, SchemaStep::MarkEmptied);
        }

        if !steps.is_empty() {
            plan.schemas.push(SchemaPlan { schema, steps });
        }
    }
    plan
}

/// Returns true if a move created the schema.
///
/// The agent provisions only a shard's first generation. A move creates each later one before the
/// catalog places the shard here.
fn has_moved_here(schema: &str, desired: &DesiredState) -> bool {
    let mut moved = desired.shards.iter().filter(|shard| shard.generation > Generation(1));
    moved.any(|shard| shard_schema(shard.shard, shard.generation) == schema)
}

fn plan_steps(
    schema: &str,
    distribution: Distribution,
    desired: &DesiredState,
    tables: &BTreeMap<String, ExistingTable>,
    conflicts: &mut Vec<TableConflict>,
) -> Vec<SchemaStep> {
    let collections = || with_distribution(&desired.collections, distribution);
    let missing_comment = |DesiredCollection { id, name, .. }: &DesiredCollection| TableConflict::MissingComment {
        schema: schema.to_owned(),
        collection: name.clone(),
        id: *id,
    };

    let mut creations = Vec::new();
    let mut changes = Vec::new();
    if !tables.contains_key(IDEMPOTENCY_TABLE) {
        creations.push(SchemaStep::CreateSchema);
    }

    for collection in collections() {
        let Some(table) = tables.get(collection.name.as_str()) else {
            match desired.mirror_source(collection.id).cloned().map(Box::new) {
                Some(source) => changes.push(SchemaStep::CreateMirror { source, target: Box::new(collection.clone()) }),
                None => creations.push(SchemaStep::CreateTable(collection.clone())),
            }
            continue;
        };

        let logged = is_logged(collection.settings.durability);
        match table.collection {
            Some(id) if id == collection.id && table.logged == logged => {}
            Some(id) if id == collection.id => {
                changes.push(SchemaStep::SetDurability { collection: collection.name.clone(), logged });
            }
            Some(id) if desired.dropping.iter().any(|dropped| dropped.id == id) => {
                changes.push(SchemaStep::ReplaceTable(collection.clone()));
            }
            Some(_) => conflicts.push(TableConflict::OtherCollection {
                schema: schema.to_owned(),
                collection: collection.name.clone(),
                id: collection.id,
            }),
            None => conflicts.push(missing_comment(collection)),
        }
    }

    for dropped in with_distribution(&desired.dropping, distribution) {
        if collections().any(|collection| collection.name == dropped.name) {
            // A new collection reuses the name, and the loop above handled its table.
            continue;
        }

        match tables.get(dropped.name.as_str()).map(|table| table.collection) {
            Some(Some(id)) if id == dropped.id && desired.is_superseded(id) => {
                changes.push(SchemaStep::DropSupersededTable(dropped.name.clone()));
            }
            Some(Some(id)) if id == dropped.id => {
                changes.extend(desired.mirror_source(id).map(|source| SchemaStep::StopMirror(source.name.clone())));
                changes.push(SchemaStep::DropTable(dropped.name.clone()));
            }
            Some(None) => conflicts.push(missing_comment(dropped)),
            Some(Some(_)) | None => {}
        }
    }

    creations.extend(changes);
    creations
}

/// Returns the schemas that should exist, each with the distribution of its collections.
pub(crate) fn desired_schemas(desired: &DesiredState) -> Vec<(String, Distribution)> {
    let mut schemas: Vec<_> =
        desired.shards.iter().map(|shard| (shard_schema(shard.shard, shard.generation), Distribution::Hash)).collect();

    let mut collections = desired.collections.iter().chain(&desired.dropping);
    if collections.any(|collection| collection.settings.distribution == Distribution::Reference) {
        schemas.push((REFERENCE_SCHEMA.to_owned(), Distribution::Reference));
    }
    schemas
}

fn with_distribution(
    collections: &[DesiredCollection],
    distribution: Distribution,
) -> impl Iterator<Item = &DesiredCollection> {
    collections.iter().filter(move |collection| collection.settings.distribution == distribution)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::internal::agent::DesiredShard;
    use atoll_proto::{CatalogVersion, CollectionId, CollectionSettings, Durability, Generation, GroupId, ShardId};

    fn collection(id: u64, name: &str) -> DesiredCollection {
        DesiredCollection {
            id: CollectionId(id),
            name: CollectionName::parse(name).unwrap(),
            reindex_epoch: 0,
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
            mirrors: Vec::new(),
            moves: Vec::new(),
            catalog: None,
            sql_logins: BTreeMap::new(),
            spread_namespaces: Default::default(),
        }
    }

    fn table(id: u64, name: &str) -> (String, ExistingTable) {
        let vector_indexes = BTreeMap::new();
        (name.to_owned(), ExistingTable { collection: Some(CollectionId(id)), logged: true, vector_indexes })
    }

    fn existing(tables: Vec<(String, ExistingTable)>) -> ExistingSchemas {
        let idempotency = ExistingTable { collection: None, logged: true, vector_indexes: BTreeMap::new() };
        let mut all = BTreeMap::from([(IDEMPOTENCY_TABLE.to_owned(), idempotency)]);
        all.extend(tables);
        ExistingSchemas { schemas: BTreeMap::from([("s0003_g2".to_owned(), all)]) }
    }

    /// Returns the planned steps, after asserting that they cover one schema and have no conflicts.
    fn only_steps(desired: &DesiredState, existing: &ExistingSchemas) -> Vec<SchemaStep> {
        let ProvisionPlan { mut schemas, conflicts } = plan(desired, existing);
        assert_eq!((schemas.len(), conflicts), (1, Vec::new()));
        schemas.remove(0).steps
    }

    fn name(text: &str) -> CollectionName {
        CollectionName::parse(text).unwrap()
    }

    #[test]
    fn empty_server_gets_all_steps_and_converged_server_none() {
        let desired_state = desired(vec![collection(7, "a")], Vec::new());
        let mut first = desired_state.clone();
        first.shards[0].generation = Generation(1);
        let steps = vec![SchemaStep::CreateSchema, SchemaStep::CreateTable(collection(7, "a"))];
        let schemas = vec![SchemaPlan { schema: "s0003_g1".to_owned(), steps }];
        assert_eq!(plan(&first, &ExistingSchemas::default()), ProvisionPlan { schemas, conflicts: Vec::new() });
        assert_eq!(plan(&desired_state, &existing(vec![table(7, "a")])), ProvisionPlan::default());
    }

    #[test]
    fn missing_moved_shard_is_marked_emptied() {
        let desired_state = desired(vec![collection(7, "a")], Vec::new());
        let steps = [SchemaStep::CreateSchema, SchemaStep::MarkEmptied, SchemaStep::CreateTable(collection(7, "a"))];
        assert_eq!(only_steps(&desired_state, &ExistingSchemas::default()), steps);
        let with_rows = ExistingSchemas { schemas: BTreeMap::from([("s0003_g2".to_owned(), [table(7, "a")].into())]) };
        assert_eq!(only_steps(&desired_state, &with_rows), [SchemaStep::CreateSchema]);
    }

    #[test]
    fn only_listed_tables_are_dropped_after_creations() {
        let server = existing(vec![table(7, "a"), table(8, "b")]);
        let desired_state = desired(vec![collection(9, "c")], vec![collection(7, "a")]);
        assert_eq!(
            only_steps(&desired_state, &server),
            [SchemaStep::CreateTable(collection(9, "c")), SchemaStep::DropTable(name("a"))]
        );
    }

    #[test]
    fn reused_collection_name_is_distinguished_by_id() {
        let reused_name = desired(vec![collection(9, "a")], vec![collection(7, "a")]);
        let old = existing(vec![table(7, "a")]);
        assert_eq!(only_steps(&reused_name, &old), [SchemaStep::ReplaceTable(collection(9, "a"))]);
        assert_eq!(plan(&reused_name, &existing(vec![table(9, "a")])), ProvisionPlan::default());
        let late_drop = desired(Vec::new(), vec![collection(7, "a")]);
        assert_eq!(plan(&late_drop, &existing(vec![table(9, "a")])), ProvisionPlan::default());
    }

    #[test]
    fn foreign_table_is_a_conflict_and_does_not_block_other_steps() {
        let missing_drop = desired(vec![collection(9, "a"), collection(10, "b")], Vec::new());
        let ProvisionPlan { schemas, conflicts } = plan(&missing_drop, &existing(vec![table(7, "a")]));
        assert_eq!(schemas[0].steps, [SchemaStep::CreateTable(collection(10, "b"))]);
        assert!(matches!(&conflicts[..], [TableConflict::OtherCollection { .. }]));

        let (table_name, mut table) = table(7, "a");
        table.collection = None;
        let server = existing(vec![(table_name, table)]);
        for desired_state in
            [desired(vec![collection(7, "a")], Vec::new()), desired(Vec::new(), vec![collection(7, "a")])]
        {
            let ProvisionPlan { schemas, conflicts } = plan(&desired_state, &server);
            assert_eq!(schemas, []);
            assert!(conflicts[0].to_string().contains("set its comment to 'atoll collection 7'"), "{conflicts:?}");
        }
    }

    #[test]
    fn durability_change_alters_the_table() {
        let mut ephemeral = collection(7, "a");
        ephemeral.settings.durability = Durability::Ephemeral;
        let steps = only_steps(&desired(vec![ephemeral], Vec::new()), &existing(vec![table(7, "a")]));
        assert_eq!(steps, [SchemaStep::SetDurability { collection: name("a"), logged: false }]);
    }

    #[test]
    fn deferred_rewrite_does_not_block_other_steps() {
        let mut ephemeral = collection(7, "a");
        ephemeral.settings.durability = Durability::Ephemeral;
        let server = existing(vec![table(7, "a")]);
        let mut mixed = plan(&desired(vec![ephemeral.clone(), collection(8, "b")], Vec::new()), &server);
        mixed.defer_rewrites("other", "no space left");
        assert!(mixed.rewritten_tables().contains("a"), "only the table that failed is deferred");
        mixed.defer_rewrites("a", "no space left");
        assert!(mixed.rewritten_tables().is_empty());
        assert_eq!(mixed.schemas[0].steps, [SchemaStep::CreateTable(collection(8, "b"))]);
        assert!(
            matches!(&mixed.conflicts[..], [TableConflict::RewriteDeferred { failure, .. }] if failure == "no space left")
        );
        let mut rewrite_only = plan(&desired(vec![ephemeral], Vec::new()), &server);
        rewrite_only.defer_rewrites("a", "no space left");
        assert_eq!((rewrite_only.schemas, rewrite_only.conflicts.len()), (Vec::new(), 1));
    }

    #[test]
    fn reference_collection_uses_reference_schema() {
        let mut reference = collection(7, "a");
        reference.settings.distribution = Distribution::Reference;
        let schemas = plan(&desired(vec![reference.clone()], Vec::new()), &existing(Vec::new())).schemas;
        let steps = vec![SchemaStep::CreateSchema, SchemaStep::CreateTable(reference)];
        assert_eq!(schemas, [SchemaPlan { schema: REFERENCE_SCHEMA.to_owned(), steps }]);
    }
}
