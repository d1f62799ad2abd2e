//! Fills in the SQL templates of a write. `../snapshots/` has the rendered statements.
//!
//! The upsert and the update select 4 columns for each row that was written or exists: its input
//! position, outcome code, version and modification time.

use super::WriteRule;
use crate::sql::ShardTable;
use crate::sql::read::{NOT_EXPIRED, by_id_sql};
use crate::sql::row::has_etag;

/// The code that `decode_outcome` reads. `w` is the written row, which is null if there is none.
const OUTCOME_CODE: &str =
    "case when w.created then 'c' when w.changed then 'u' when w.version is not null then 's' else 'k' end::\"char\"";

/// The existing rows that a merge may overwrite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplacePolicy {
    /// Any row.
    Any,
    /// Any row. The input's `seen` column holds the version in the statement's snapshot. A row that
    /// was changed concurrently is rewritten even if it is identical, because `returning` reports
    /// the current version only for written rows.
    AnyWithSeenVersion,
    /// Only expired rows.
    Expired,
}

/// Returns the upsert for rows that may be inserted.
///
/// An unwritten row that the snapshot does not see was inserted concurrently, so it is reported with
/// version 1 and the current time.
pub(super) fn insert_statement(table: &ShardTable, rule: WriteRule) -> String {
    let policy = match rule {
        WriteRule::InsertOnly => ReplacePolicy::Expired,
        WriteRule::Upsert | WriteRule::UpdateOnly | WriteRule::IfMatch(_) => ReplacePolicy::AnyWithSeenVersion,
    };

    format!(
        include_str!("upsert.sql"),
        input = input_rows(table),
        from_stored_row = by_id_sql(table, "i.namespace", "i.key"),
        merge = merge(table, "known", policy),
        outcome_code = OUTCOME_CODE,
    )
}

/// Returns an upsert from `rows`, a relation with an entry's content columns, `ttl_seconds`,
/// `expires_at` and `created_at`. A `created_at` other than `now()` replaces the stored one.
///
/// An entry with unchanged content keeps its version and timestamps, but its TTL is renewed. An
/// expired entry counts as absent, so its replacement gets version 1 and a new `created_at`.
///
/// Like every other write, this orders rows by the table's `"C"` collation, whatever the database's
/// locale.
pub(crate) fn merge(table: &ShardTable, rows: &str, policy: ReplacePolicy) -> String {
    let old_embedding = if_vectors(table, ", e.embedding");
    let new_embedding = if_vectors(table, ", excluded.embedding");

    let changed = format!(
        "((e.expires_at <= now()) is true or excluded.created_at not in (now(), e.created_at) \
         or (e.value, e.metadata, e.tags{old_embedding}) is distinct from \
         (excluded.value, excluded.metadata, excluded.tags{new_embedding}))"
    );
    let has_new_digest = if_digests(table, " or e.embedding_digest is distinct from excluded.embedding_digest");
    let changed_or_renewed = format!("{changed} or e.expires_at is distinct from excluded.expires_at{has_new_digest}");
    let (version, condition) = match policy {
        ReplacePolicy::Any => ("1", changed_or_renewed),
        ReplacePolicy::AnyWithSeenVersion => {
            ("coalesce(seen, 0) + 1", format!("{changed_or_renewed} or e.version + 1 <> excluded.version"))
        }
        ReplacePolicy::Expired => ("1", "e.expires_at <= now()".to_owned()),
    };

    format!(
        include_str!("merge.sql"),
        table = table.quoted(),
        rows = rows,
        embedding = [if_vectors(table, ", embedding"), if_digests(table, ", embedding_digest")].concat(),
        set_content = set_excluded_content(table) + if_digests(table, ", embedding_digest = excluded.embedding_digest"),
        version = version,
        changed = changed,
        condition = condition,
    )
}

/// Returns a statement that restores `rows`, a relation with all entry columns, with their original
/// versions and timestamps.
///
/// An existing entry is preserved, because it was written after the backup or is already restored.
/// Expired entries count as absent, both in `rows` and in the table.
pub(crate) fn restore(table: &ShardTable, rows: &str) -> String {
    format!(
        include_str!("restore.sql"),
        table = table.quoted(),
        rows = rows,
        embedding = if_vectors(table, ", embedding"),
        set_content = set_excluded_content(table),
        not_expired = NOT_EXPIRED,
    )
}

/// Returns the update for rows that cannot be inserted. For `IfMatch`, the ETag is bound as the 2
/// parameters after those of [`input_rows`].
///
/// Like every other write, `found` locks rows in ID order to prevent deadlocks. The locks also keep
/// those rows from changing before the update.
pub(super) fn update_statement(table: &ShardTable, rule: WriteRule) -> String {
    let old_embedding = if_vectors(table, ", e.embedding");
    let new_embedding = if_vectors(table, ", case when i.keeps_vector then e.embedding else i.embedding end");

    let changed = format!(
        "((e.value, e.metadata, e.tags{old_embedding}) is distinct from (i.value, i.metadata, i.tags{new_embedding}))"
    );
    let condition = match rule {
        // Write even if nothing changes, so that an unwritten row always means an ETag mismatch.
        WriteRule::IfMatch(_) => has_etag("found", input_parameter_count(table) + 1),
        // The rule forbids updates, and a row that keeps its vector cannot be inserted.
        WriteRule::InsertOnly => "false".to_owned(),
        // If a row changed during the lock wait, the update first sees its old version. The version
        // test makes PostgreSQL recheck the current row.
        WriteRule::Upsert | WriteRule::UpdateOnly => {
            let has_new_digest = if_digests(table, " or i.embedding_digest <> coalesce(e.embedding_digest, 0)");
            format!(
                "({changed} or e.expires_at is distinct from i.expires_at or e.version <> found.version{has_new_digest})"
            )
        }
    };

    format!(
        include_str!("update.sql"),
        input = input_rows(table),
        table = table.quoted(),
        set_content = set_input_content(table),
        changed = changed,
        condition = condition,
        outcome_code = OUTCOME_CODE,
    )
}

/// Returns the assignments that give the row `e` the content of an upsert's proposed row.
pub(crate) fn set_excluded_content(table: &ShardTable) -> String {
    let embedding = table.has_vectors().then_some("embedding");
    let columns = ["value", "metadata", "tags"].into_iter().chain(embedding);

    let assignments: Vec<String> =
        columns.map(|column| set_if_changed(column, &format!("excluded.{column}"))).collect();
    assignments.join(", ")
}

/// Returns the assignments that give the row `e` the content of the input row `i`.
fn set_input_content(table: &ShardTable) -> String {
    let columns = ["value", "metadata", "tags"];
    let mut assignments = Vec::from(columns.map(|column| set_if_changed(column, &format!("i.{column}"))));

    if let Some(dimensions) = table.settings.dimensions {
        // Unless both branches have the column's exact type, PostgreSQL casts the result, which copies it.
        assignments.push(format!(
            "embedding = case when i.keeps_vector or {} then e.embedding else i.embedding::{}({dimensions}) end",
            is_identical("e.embedding", "i.embedding"),
            table.vector_type()
        ));
    }
    if table.has_digests() {
        let digest = "case when i.keeps_vector then e.embedding_digest else i.embedding_digest end";
        assignments.push(format!("embedding_digest = {digest}"));
    }

    assignments.join(", ")
}

/// Returns an assignment to a column of the row `e`. PostgreSQL reuses an out-of-line value only if it is
/// assigned the stored datum itself, and writes an equal one to the TOAST table again.
fn set_if_changed(column: &str, new: &str) -> String {
    let old = format!("e.{column}");
    format!("{column} = case when {} then {old} else {new} end", is_identical(&old, new))
}

/// Returns a comparison of 2 values by their bytes. For `=`, `1.0` equals `1`, and `-0` equals `0`.
fn is_identical(left: &str, right: &str) -> String {
    format!("row({left})::record *= row({right})::record")
}

/// Returns a statement that locks the rows of both steps in ID order. Each step orders only its own
/// locks, so two batches with the same IDs in different steps could otherwise deadlock.
pub(super) fn lock_statement(table: &ShardTable) -> String {
    format!(
        "select 1 from {quoted} where (namespace, key) in \
         (select * from unnest($1::text[] || $2::text[], $3::text[] || $4::text[])) order by namespace, key for update",
        quoted = table.quoted(),
    )
}

/// Returns the query that turns the parameters into rows. `$1` to `$5` are the namespaces, keys,
/// values, metadata and tags. `$6` is the collection's TTL in seconds, and `$7` the rows' own TTLs.
/// `$8` are the embeddings, and `$9` is true for each row that keeps its stored embedding. `$10` are
/// the embeddings' digests.
fn input_rows(table: &ShardTable) -> String {
    let vector_arrays = format!(", $8::{}[], $9::bool[]{}", table.vector_type(), if_digests(table, ", $10::int8[]"));
    let vector_columns = format!(", embedding, keeps_vector{}", if_digests(table, ", embedding_digest"));

    format!(
        include_str!("input.sql"),
        vector_arrays = if_vectors(table, &vector_arrays),
        vector_columns = if_vectors(table, &vector_columns),
    )
}

/// Returns the number of parameters in [`input_rows`].
fn input_parameter_count(table: &ShardTable) -> usize {
    7 + 2 * usize::from(table.has_vectors()) + usize::from(table.has_digests())
}

/// Returns `sql` if writes maintain the table's digests, and otherwise an empty text.
pub(crate) fn if_digests<'a>(table: &ShardTable, sql: &'a str) -> &'a str {
    if table.has_digests() { sql } else { "" }
}

/// Returns `sql` if the table has an `embedding` column, and otherwise an empty text.
fn if_vectors<'a>(table: &ShardTable, sql: &'a str) -> &'a str {
    if table.has_vectors() { sql } else { "" }
}
