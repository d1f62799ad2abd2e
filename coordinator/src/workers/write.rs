//! Writing entries of one shard: one statement for a whole batch, the rows as arrays, in one transaction and one flight.
//!
//! The statement writes what it may and says what became of each row; a row that its rule forbids is left alone and does not
//! disturb the others. Rows are written in the order of their ids, so that two batches wait for each other, not for both. But a batch of which only some
//! rows have vectors locks those that exist before it makes any: where it and another make the same new entry, PostgreSQL may have to end one, which is tried again.

use super::flight::{Bound, Plans, Written};
use super::idempotency::{Replay, Ticket, in_transaction};
use super::read::{ALIVE, by_id};
use super::row::{etag, has_etag};
use super::statement::Embedding;
use super::{ShardError, ShardTable, WorkerPool};
use atoll_proto::entry::{EntryId, Metadata};
use atoll_proto::{ETag, EntryKey, Namespace};
use serde::{Deserialize, Serialize};
use std::time::SystemTime;
use tokio::time::Instant;
use tokio_postgres::types::{Json, ToSql};
use tokio_postgres::{Error, Row};

/// Up to this many rows are inserted by a plan that is kept. That is made for some ten, and may hold each row against each outcome.
const KEPT_PLAN_ROWS_MAX: usize = 32;

/// Which rows may be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteRule {
    /// New ones and those that exist.
    Upsert,
    /// New ones only.
    InsertOnly,
    /// Those that exist only.
    UpdateOnly,
    /// Only an existing row with this ETag.
    IfMatch(ETag),
}

/// A row to write.
#[derive(Debug, Clone)]
pub struct WriteRow {
    /// Its namespace.
    pub namespace: String,
    /// Its key.
    pub key: String,
    /// Text.
    pub value: Option<String>,
    /// Metadata.
    pub metadata: Metadata,
    /// Tags.
    pub tags: Vec<String>,
    /// Vector; none keeps the stored one, so such a row can only be an update.
    pub vector: Option<atoll_proto::Vector>,
    /// What it was when it was saved, for one that is restored; none for one that is written now.
    pub past: Option<Past>,
}

/// What an entry was when a backup was made.
#[derive(Debug, Clone)]
pub struct Past {
    /// Its version.
    pub version: i64,
    /// When it was first written.
    pub created_at: SystemTime,
    /// When it was last changed.
    pub updated_at: SystemTime,
    /// When it vanishes, if it does.
    pub expires_at: Option<SystemTime>,
}

impl WriteRow {
    /// Its id; none if it is no valid one.
    pub fn id(&self) -> Option<EntryId> {
        Some(EntryId { namespace: Namespace::parse(&self.namespace).ok()?, key: EntryKey::parse(&self.key).ok()? })
    }
}

/// What became of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowOutcome {
    /// The row was inserted.
    Created(ETag),
    /// The row was changed.
    Updated(ETag),
    /// The row already had the given content.
    Unchanged(ETag),
    /// The row exists at this version, and the rule forbids the write.
    Exists(i64),
    /// It does not exist, and the rule or the missing vector wanted it to.
    Missing,
}

/// Writes rows of one shard, atomically. Outcomes come in the order of the rows.
pub async fn write(
    pool: &WorkerPool,
    table: &ShardTable,
    rows: &[WriteRow],
    rule: WriteRule,
    ticket: Option<&Ticket>,
    deadline: Instant,
) -> Result<Written<Replay<Vec<RowOutcome>>>, ShardError> {
    let parts = Parts::new(table, rows, rule);
    let outcomes = |answers: Vec<Vec<Row>>| parts.outcomes(&answers);
    in_transaction(pool, table, &parts.statements(), parts.plans, outcomes, ticket, deadline).await
}

/// The statements that write rows: an insert and an update, or one of them.
pub(super) struct Parts {
    /// How they are planned.
    pub(super) plans: Plans,
    rule: WriteRule,
    rows: usize,
    has_vectors: bool,
    ttl: Option<f64>,
    if_match: Option<ETag>,
    /// Sent ahead of two parts: see [`lock_statement`].
    lock: Option<String>,
    parts: Vec<Part>,
}

/// One statement, and the rows it writes.
struct Part {
    text: String,
    indexes: Vec<usize>,
    columns: Columns,
}

impl Parts {
    pub(super) fn new(table: &ShardTable, rows: &[WriteRow], rule: WriteRule) -> Self {
        let may_insert = match rule {
            WriteRule::Upsert | WriteRule::InsertOnly => true,
            WriteRule::UpdateOnly | WriteRule::IfMatch(_) => false,
        };
        // Rows that bring no vector can't be inserted: they are updates, whatever the rule.
        let (inserts, updates): (Vec<usize>, Vec<usize>) =
            (0..rows.len()).partition(|i| may_insert && (!table.has_vectors() || rows[*i].vector.is_some()));
        let plans = if updates.is_empty() && inserts.len() <= KEPT_PLAN_ROWS_MAX { Plans::Kept } else { Plans::Fresh };
        let part = |statement: fn(&ShardTable, WriteRule) -> String, indexes: Vec<usize>| {
            (!indexes.is_empty()).then(|| {
                let columns = Columns::new(table, rows, &indexes);
                Part { text: statement(table, rule), indexes, columns }
            })
        };
        let parts: Vec<Part> =
            part(insert_statement, inserts).into_iter().chain(part(update_statement, updates)).collect();
        Self {
            plans,
            rule,
            rows: rows.len(),
            has_vectors: table.has_vectors(),
            ttl: table.settings.ttl_seconds.map(f64::from),
            if_match: match rule {
                WriteRule::IfMatch(etag) => Some(etag),
                WriteRule::Upsert | WriteRule::InsertOnly | WriteRule::UpdateOnly => None,
            },
            lock: (parts.len() > 1).then(|| lock_statement(table)),
            parts,
        }
    }

    pub(super) fn statements<'a>(&'a self) -> Vec<Bound<'a>> {
        let statement = |part: &'a Part| {
            let Columns { namespaces, keys, values, metadata, tags, embeddings } = &part.columns;
            let mut params: Vec<&(dyn ToSql + Sync)> = vec![namespaces, keys, values, metadata, tags, &self.ttl];
            if self.has_vectors {
                params.push(embeddings);
            }
            if let Some(etag) = &self.if_match {
                params.push(&etag.version);
                params.push(&etag.updated_at_us);
            }
            Bound { text: &part.text, params }
        };
        self.lock().into_iter().chain(self.parts.iter().map(statement)).collect()
    }

    fn lock(&self) -> Option<Bound<'_>> {
        let (Some(text), [whole, partial]) = (&self.lock, self.parts.as_slice()) else { return None };
        let (whole, partial) = (&whole.columns, &partial.columns);
        Some(Bound { text, params: vec![&whole.namespaces, &partial.namespaces, &whole.keys, &partial.keys] })
    }

    /// What became of the rows, in their order, by the answers to the statements.
    pub(super) fn outcomes(&self, answers: &[Vec<Row>]) -> Result<Vec<RowOutcome>, Error> {
        let mut outcomes = vec![RowOutcome::Missing; self.rows];
        // The lock has nothing to tell.
        let answers = answers.iter().skip(usize::from(self.lock.is_some()));
        for (part, answer) in self.parts.iter().zip(answers) {
            for row in answer {
                let place: i64 = row.try_get(0)?;
                let outcome = outcome(self.rule, row.try_get(1)?, etag(row.try_get(2)?, row.try_get(3)?));
                if let Some(index) = usize::try_from(place - 1).ok().and_then(|place| part.indexes.get(place)) {
                    outcomes[*index] = outcome;
                }
            }
        }
        Ok(outcomes)
    }
}

/// `what` is `c`reated, `u`pdated, the `s`ame as before, or `k`ept because the rule said so or nothing was to do.
fn outcome(rule: WriteRule, what: i8, etag: ETag) -> RowOutcome {
    match (u8::try_from(what).unwrap_or_default(), rule) {
        (b'c', _) => RowOutcome::Created(etag),
        (b'u', _) => RowOutcome::Updated(etag),
        (b's', _) => RowOutcome::Unchanged(etag),
        (_, WriteRule::InsertOnly | WriteRule::IfMatch(_)) => RowOutcome::Exists(etag.version),
        (_, WriteRule::Upsert | WriteRule::UpdateOnly) => RowOutcome::Unchanged(etag),
    }
}

/// One array a column: what `unnest` makes rows of.
struct Columns {
    namespaces: Vec<String>,
    keys: Vec<String>,
    values: Vec<Option<String>>,
    metadata: Vec<Json<Metadata>>,
    tags: Vec<Json<Vec<String>>>,
    embeddings: Vec<Option<Embedding>>,
}

impl Columns {
    fn new(table: &ShardTable, rows: &[WriteRow], indexes: &[usize]) -> Self {
        let rows = || indexes.iter().map(|i| &rows[*i]);
        let embedding = |row: &WriteRow| {
            row.vector.as_ref().map(|vector| Embedding::new(vector.as_slice(), table.settings.vector_type))
        };
        Self {
            namespaces: rows().map(|row| row.namespace.clone()).collect(),
            keys: rows().map(|row| row.key.clone()).collect(),
            values: rows().map(|row| row.value.clone()).collect(),
            metadata: rows().map(|row| Json(row.metadata.clone())).collect(),
            // Lists of lists can't be an array of PostgreSQL's, where all have one length.
            tags: rows().map(|row| Json(row.tags.clone())).collect(),
            embeddings: rows().map(embedding).collect(),
        }
    }
}

/// `$1` namespaces … `$5` tags, `$6` seconds to live, `$7` embeddings.
fn input(table: &ShardTable) -> String {
    let (array, name) = match table.has_vectors() {
        true => (format!(", $7::{}[]", table.vector_type()), ", embedding"),
        false => (String::new(), ""),
    };
    format!(
        "with input as materialized (select place, namespace, key, value, metadata, \
         array(select jsonb_array_elements_text(tags)) as tags{name}, now() + make_interval(secs => $6::float8) as expires_at \
         from unnest($1::text[], $2::text[], $3::text[], $4::jsonb[], $5::jsonb[]{array}) \
         with ordinality as t(namespace, key, value, metadata, tags{name}, place))"
    )
}

/// Locks the rows of both parts in the order of ids. Each part does so for its own, but one comes after the other: two batches that
/// have the same ids in different parts would wait for each other.
fn lock_statement(table: &ShardTable) -> String {
    format!(
        "select 1 from {quoted} where (namespace, key) in \
         (select * from unnest($1::text[] || $2::text[], $3::text[] || $4::text[])) order by namespace, key for update",
        quoted = table.quoted(),
    )
}

fn insert_statement(table: &ShardTable, rule: WriteRule) -> String {
    let may_replace = match rule {
        WriteRule::InsertOnly => MayReplace::Expired,
        WriteRule::Upsert | WriteRule::UpdateOnly | WriteRule::IfMatch(_) => MayReplace::AnyOfThoseSeen,
    };
    format!(
        "{input}, known as (select i.*, s.version as seen, s.updated_at as seen_at from input as i \
         left join lateral (select version, updated_at {stored}) as s on true), \
         written as ({merge} returning namespace, key, version, updated_at, (xmax = 0 or created_at = now()) as created, \
         updated_at = now() as changed) {answer}",
        input = input(table),
        stored = by_id(table, "i.namespace", "i.key"),
        merge = merge(table, "known", may_replace),
        // One that was met and kept, and that the statement does not see, is new: another writer's, of the same moment.
        answer = answer("known as i", "i.seen, 1", "i.seen_at, now()"),
    )
}

/// Which rows that are there a merge may write over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MayReplace {
    /// Any.
    Any,
    /// Any, and the rows tell which version of each the statement sees, as `seen`: one that somebody else has written since is written
    /// as it is, for only what is written tells its version.
    AnyOfThoseSeen,
    /// Those that have expired.
    Expired,
}

/// Merges `rows`, a relation with an entry's columns and `expires_at`, into the table.
///
/// What is there as given keeps its version and times, though not its time to live. An entry that has expired is as good as
/// absent: what takes its place is new, and its time of creation tells so.
///
/// Rows are ordered as the table's own ids are, whatever the locale of the database: so does every other write.
pub(super) fn merge(table: &ShardTable, rows: &str, may_replace: MayReplace) -> String {
    let quoted = table.quoted();
    let (name, change, own, excluded) = match table.has_vectors() {
        true => (", embedding", ", embedding = excluded.embedding", ", e.embedding", ", excluded.embedding"),
        false => ("", "", "", ""),
    };
    let changed = format!(
        "((e.expires_at <= now()) is true or (e.value, e.metadata, e.tags{own}) is distinct from \
         (excluded.value, excluded.metadata, excluded.tags{excluded}))"
    );
    let renewed = format!("{changed} or e.expires_at is distinct from excluded.expires_at");
    let (version, may_replace) = match may_replace {
        MayReplace::Any => ("1", renewed),
        MayReplace::AnyOfThoseSeen => {
            ("coalesce(seen, 0) + 1", format!("{renewed} or e.version + 1 <> excluded.version"))
        }
        MayReplace::Expired => ("1", "e.expires_at <= now()".to_owned()),
    };
    format!(
        "insert into {quoted} as e \
         (namespace, key, value, metadata, tags{name}, version, created_at, updated_at, expires_at) \
         select namespace, key, value, metadata, tags{name}, {version}, now(), now(), expires_at from {rows} \
         order by namespace collate \"C\", key collate \"C\" \
         on conflict (namespace, key) do update set value = excluded.value, metadata = excluded.metadata, \
         tags = excluded.tags{change}, version = e.version + {changed}::int, \
         updated_at = case when {changed} then now() else e.updated_at end, expires_at = excluded.expires_at, \
         created_at = case when e.expires_at <= now() then now() else e.created_at end where {may_replace}"
    )
}

/// Puts `rows`, a relation with all columns of entries, back into the table as they were. What is there stays: it was written since, or restored
/// already. What has expired meanwhile is as good as absent, here as there.
pub(super) fn restore(table: &ShardTable, rows: &str) -> String {
    let quoted = table.quoted();
    let (name, change) = match table.has_vectors() {
        true => (", embedding", ", embedding = excluded.embedding"),
        false => ("", ""),
    };
    let columns = format!("namespace, key, value, metadata, tags{name}, version, created_at, updated_at, expires_at");
    format!(
        "insert into {quoted} as e ({columns}) select {columns} from {rows} where {ALIVE} \
         order by namespace collate \"C\", key collate \"C\" \
         on conflict (namespace, key) do update set value = excluded.value, metadata = excluded.metadata, \
         tags = excluded.tags{change}, version = excluded.version, created_at = excluded.created_at, \
         updated_at = excluded.updated_at, expires_at = excluded.expires_at where e.expires_at <= now()"
    )
}

fn update_statement(table: &ShardTable, rule: WriteRule) -> String {
    let quoted = table.quoted();
    let (change, own, given) = match table.has_vectors() {
        true => (
            ", embedding = coalesce(i.embedding, e.embedding)",
            ", e.embedding",
            ", coalesce(i.embedding, e.embedding)",
        ),
        false => ("", "", ""),
    };
    let changed = format!("((e.value, e.metadata, e.tags{own}) is distinct from (i.value, i.metadata, i.tags{given}))");
    let may = match rule {
        // Written even if nothing changes: what is kept is at another version.
        WriteRule::IfMatch(_) => has_etag("found", if table.has_vectors() { 8 } else { 7 }),
        // Without a vector nothing can be inserted: what exists is kept.
        WriteRule::InsertOnly => "false".to_owned(),
        // A row that changed while its lock was waited for is first seen as it was before, and compared anew when it is written.
        WriteRule::Upsert | WriteRule::UpdateOnly => {
            format!("({changed} or e.expires_at is distinct from i.expires_at or e.version <> found.version)")
        }
    };
    // Rows are locked in the order of ids, as by every other write: no two batches wait for each other. What was found stays as it is.
    format!(
        "{input}, found as (select e.namespace, e.key, e.version, e.updated_at from {quoted} as e \
         join input as i on e.namespace = i.namespace and e.key = i.key where e.expires_at is null or e.expires_at > now() order by e.namespace, e.key for update of e), \
         written as (update {quoted} as e set value = i.value, metadata = i.metadata, tags = i.tags{change}, \
         version = e.version + {changed}::int, updated_at = case when {changed} then now() else e.updated_at end, \
         expires_at = i.expires_at from input as i join found using (namespace, key) \
         where e.namespace = i.namespace and e.key = i.key and {may} \
         returning e.namespace, e.key, e.version, e.updated_at, false as created, e.updated_at = now() as changed) {answer}",
        input = input(table),
        answer = answer("input as i join found as e using (namespace, key)", "e.version", "e.updated_at"),
    )
}

/// Selects, for each row that was written or exists: its input position, outcome, version and
/// modification time. `old_version` and `old_time` are the SQL expressions for an unwritten row.
fn answer(rows: &str, old_version: &str, old_time: &str) -> String {
    format!(
        "select i.place, case when w.created then 'c' when w.changed then 'u' when w.version is not null then 's' else 'k' end::\"char\", \
         coalesce(w.version, {old_version}), coalesce(w.updated_at, {old_time}) \
         from {rows} left join written as w using (namespace, key)"
    )
}

#[cfg(test)]
#[path = "write_tests.rs"]
mod tests;
