//! Compares a table's actual definition with its specification. This module does no I/O.

use crate::schema::sql::definitions::{ActualIndex, ActualTable, DriftRepair};
use crate::schema::sql::mirror;
use crate::schema::sql::table_spec::{IndexSpec, TableSpec};
use atoll_proto::internal::server_issue::IssueKind;

const AUTOMATIC_REPAIR_HINT: &str = "the agent repairs this automatically; if the finding stays, see the agent's log";

/// One difference between a table and its specification.
#[derive(Debug, Clone)]
pub(crate) struct SchemaDrift {
    pub(super) schema: String,
    pub(super) table: String,
    difference: String,
    pub(super) remedy: DriftRemedy,
    /// True if requests can fail or return wrong results. False if they only get slower.
    affects_results: bool,
}

/// The action that removes a difference.
#[derive(Debug, Clone)]
pub(crate) enum DriftRemedy {
    /// The drift monitor executes this repair.
    Repair(DriftRepair),
    /// Applying the desired state again removes the difference.
    Reapply,
    /// A repair could lose data, expose data or undo deliberate work. The text is the next step.
    Manual(String),
}

impl SchemaDrift {
    pub(super) fn issue(&self) -> IssueKind {
        let remedy = match &self.remedy {
            DriftRemedy::Repair(DriftRepair::PrimaryKey(_)) => {
                format!("delete any duplicate rows; {AUTOMATIC_REPAIR_HINT}")
            }
            DriftRemedy::Repair(DriftRepair::Grant | DriftRepair::Index(_) | DriftRepair::Trigger(_))
            | DriftRemedy::Reapply => AUTOMATIC_REPAIR_HINT.to_owned(),
            DriftRemedy::Manual(step) => step.clone(),
        };
        let table = format!("{}.{}", self.schema, self.table);
        let difference = self.difference.clone();
        IssueKind::SchemaDrift { table, difference, remedy, affects_results: self.affects_results }
    }
}

/// Returns the differences of one table. `actual` is `None` if the table does not exist.
pub(crate) fn compare(schema: &str, spec: &TableSpec, actual: Option<&ActualTable>) -> Vec<SchemaDrift> {
    let mut comparison = TableComparison { schema, spec, drift: Vec::new() };
    match (actual, &spec.comment) {
        // The table may belong to another collection, so nothing in it is repaired.
        (Some(actual), Some(comment)) if actual.comment.as_ref() != Some(comment) => comparison.push_manual(
            "lacks the comment that identifies its collection, which blocks changes to that collection".to_owned(),
            &format!(
                "if it holds this collection's entries, run `comment on table {schema}.{} is '{comment}'`",
                spec.name
            ),
        ),
        (Some(actual), _) => {
            comparison.check_table_properties(actual);
            comparison.check_columns(actual);
            comparison.check_indexes(actual);
            comparison.check_triggers(actual);
        }
        (None, _) => comparison.push_manual(
            "is missing".to_owned(),
            "if it was renamed, rename it back; otherwise restart the agent, which recreates it empty, \
             and run `atoll restore`",
        ),
    }
    comparison.drift
}

struct TableComparison<'a> {
    schema: &'a str,
    spec: &'a TableSpec,
    drift: Vec<SchemaDrift>,
}

impl TableComparison<'_> {
    fn check_table_properties(&mut self, actual: &ActualTable) {
        if !actual.accessible {
            let difference = "or its schema lacks privileges for `atoll_rw`".to_owned();
            self.push(difference, DriftRemedy::Repair(DriftRepair::Grant), true);
        }

        if actual.logged != self.spec.logged {
            let difference =
                if actual.logged { "is logged" } else { "is unlogged, so a crash or failover would empty it" };
            self.push(difference.to_owned(), DriftRemedy::Reapply, self.spec.logged);
        }

        if !actual.autovacuum {
            let remedy = DriftRemedy::Manual("run `alter table … reset (autovacuum_enabled)`".to_owned());
            self.push("has autovacuum disabled, so it bloats".to_owned(), remedy, false);
        }

        if actual.row_security {
            self.push_manual(
                "has row-level security enabled, so Atoll's requests to it can fail".to_owned(),
                "run `alter table … disable row level security`; \
                 first revoke the privileges of any role that must not see all rows",
            );
        }

        if !actual.default_replica_identity {
            let difference = "has another replica identity, so writes can fail if a publication includes it".to_owned();
            self.push_manual(difference, "run `alter table … replica identity default`");
        }

        let foreign = actual.triggers.keys().filter(|name| self.spec.triggers.iter().all(|ours| ours.name != *name));
        let foreign = foreign.filter(|name| !mirror::TRIGGERS.contains(&name.as_str()));
        let triggers: Vec<String> = foreign.map(|name| format!("trigger {name}")).collect();
        for object in triggers.iter().chain(&actual.foreign_objects) {
            let difference = format!("has the {object}, which Atoll did not create and which can alter its requests");
            self.push_manual(difference, "remove it");
        }
    }

    fn check_columns(&mut self, actual: &ActualTable) {
        for column in &self.spec.columns {
            let name = column.name;
            let step = format!("restore the column `{}`", column.sql());
            match actual.columns.get(name) {
                None => self.push_manual(format!("lacks the column `{name}`"), &step),
                Some(found) if found.definition != column.definition => {
                    self.push_manual(format!("has the column `{name}` as `{}`", found.definition), &step);
                }
                Some(found) if column.default.is_some() && !found.has_default => {
                    self.push_manual(format!("lacks the default of the column `{name}`"), &step);
                }
                Some(_) => {}
            }
        }

        for (name, found) in &actual.columns {
            if self.spec.columns.iter().all(|column| column.name != name) {
                let blocks_inserts = found.definition.ends_with(" not null") && !found.has_default;
                let difference = format!("has the extra column `{name}`, which backups omit and which blocks moves");
                self.push(difference, DriftRemedy::Manual("remove the column".to_owned()), blocks_inserts);
            }
        }
    }

    fn check_indexes(&mut self, actual: &ActualTable) {
        let key = &self.spec.primary_key;

        match actual.indexes.values().find(|index| index.primary) {
            Some(found) if is_equivalent(key, found) => {}
            Some(found) => {
                let difference = format!("has the primary key {}", found.definition);
                self.push_manual(difference, "remove it; the agent then adds the right one");
            }
            None => {
                let remedy = DriftRemedy::Repair(DriftRepair::PrimaryKey(key.clone()));
                self.push("lacks its primary key".to_owned(), remedy, true);
            }
        }

        // After a column was renamed or dropped, a repair would drop an index and fail to rebuild it.
        let repairable = self.has_all_columns(actual);
        for spec in &self.spec.indexes {
            if repairable && !actual.indexes.get(&spec.name).is_some_and(|found| is_equivalent(spec, found)) {
                let difference = format!("lacks the index `{}`", spec.name);
                self.push(difference, DriftRemedy::Repair(DriftRepair::Index(spec.clone())), false);
            }
        }

        // `REINDEX CONCURRENTLY` temporarily duplicates the primary key's index.
        for (name, found) in &actual.indexes {
            if found.unique && !found.primary && found.definition != key.definition {
                let difference = format!("has the unique index `{name}`, which can reject Atoll's writes");
                self.push_manual(difference, "remove it");
            }
        }
    }

    fn check_triggers(&mut self, actual: &ActualTable) {
        let repairable = self.has_all_columns(actual);
        for spec in self.spec.triggers {
            if repairable && actual.triggers.get(spec.name).is_none_or(|mode| mode != spec.mode) {
                let difference = format!("lacks the enabled trigger `{}`", spec.name);
                self.push(difference, DriftRemedy::Repair(DriftRepair::Trigger(spec.clone())), false);
            }
        }
    }

    fn has_all_columns(&self, actual: &ActualTable) -> bool {
        self.spec.columns.iter().all(|column| actual.columns.contains_key(column.name))
    }

    /// Records a difference that affects results and that the operator must remove.
    fn push_manual(&mut self, difference: String, next_step: &str) {
        self.push(difference, DriftRemedy::Manual(next_step.to_owned()), true);
    }

    fn push(&mut self, difference: String, remedy: DriftRemedy, affects_results: bool) {
        let schema = self.schema.to_owned();
        let table = self.spec.name.clone();
        self.drift.push(SchemaDrift { schema, table, difference, remedy, affects_results });
    }
}

fn is_equivalent(spec: &IndexSpec, actual: &ActualIndex) -> bool {
    actual.valid && actual.definition == spec.definition && actual.partial == spec.predicate.is_some()
}
