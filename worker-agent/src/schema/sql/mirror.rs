//! Generates the DDL for the new tables of a re-embedding job, which mirror the old ones. See ADR 0038.
//!
//! The guard and the index remain after the job, because dropping them would need another exclusive lock.
//! The guard has no effect once the old table is gone, and a move copies neither.

use crate::postgres::quoting::qualified;
use crate::schema::sql::ddl;
use crate::schema::sql::table_spec::{comment, index_name};
use atoll_proto::CollectionName;
use atoll_proto::internal::agent::{COORDINATOR_ROLE, DesiredCollection};
use atoll_proto::internal::mirror::{JOB_SETTING, PENDING_DIGEST};
use postgres_protocol::escape::{escape_identifier, escape_literal};

const MIRROR_TRIGGER: &str = "atoll_mirror";
const GUARD_TRIGGER: &str = "atoll_mirror_guard";
/// The triggers that a table may have in addition to those of its specification.
pub const TRIGGERS: [&str; 2] = [MIRROR_TRIGGER, GUARD_TRIGGER];

/// Returns the statements that create the table of `target`, and mirror the writes of `source` to it.
pub fn create(schema: &str, source: &DesiredCollection, target: &DesiredCollection) -> String {
    let source_table = qualified(schema, source.name.as_str());
    let target_table = qualified(schema, target.name.as_str());
    let index = escape_identifier(&index_name(target.name.as_str(), "pending"));
    let has_vectors = source.settings.dimensions.is_some();

    // The mirror trigger comes last, because it blocks writes until the commit.
    format!(
        "{create_table}\
         create index {index} on {target_table} (embedding_digest, namespace, key) \
         where embedding_digest >= {PENDING_DIGEST};\n\
         create trigger {GUARD_TRIGGER} before insert or update or delete on {target_table} for each statement \
         when (current_user = '{COORDINATOR_ROLE}' and current_setting('{JOB_SETTING}', true) is distinct from 'true') \
         execute function atoll.guard_mirror({source_arguments});\n\
         create or replace trigger {MIRROR_TRIGGER} after insert or update or delete on {source_table} for each row \
         execute function atoll.mirror_row({target_arguments}, '{has_vectors}');\n\
         alter table {source_table} enable always trigger {MIRROR_TRIGGER};\n",
        create_table = ddl::create_table(schema, target),
        source_arguments = table_arguments(source),
        target_arguments = table_arguments(target),
    )
}

/// Returns the statement that stops mirroring the writes of `source`.
pub fn stop(schema: &str, source: &CollectionName) -> String {
    format!("drop trigger if exists {MIRROR_TRIGGER} on {};\n", qualified(schema, source.as_str()))
}

/// Returns the trigger arguments that identify a table, even if another takes its name later.
fn table_arguments(collection: &DesiredCollection) -> String {
    format!("{}, {}", escape_literal(collection.name.as_str()), escape_literal(&comment(collection.id)))
}
