//! The replication slot and the publication of one source and one collection, and their lock.

use super::{Connection, parse_lsn};
use crate::commands::data::follow::Job;
use crate::commands::data::follow::error::FollowError;
use crate::commands::data::follow::progress::to_json;
use crate::commands::data::follow::state::{SlotHealth, State};
use crate::output::{format_bytes, print_stderr};
use atoll_proto::Lsn;
use futures::StreamExt;
use postgres_protocol::escape::escape_literal;
use std::pin::{Pin, pin};
use std::time::{Duration, Instant};
use tokio_postgres::RowStream;
use tokio_postgres::types::ToSql;
use xxhash_rust::xxh3::xxh3_64;

/// The first key of the advisory lock: "atol" in ASCII. The second is a hash of the slot's name.
const LOCK_CLASS: i32 = 0x6174_6f6c;
/// Long enough for the source to notice that an earlier follower was killed.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The creation of a slot is reported if it takes longer.
const CREATION_NOTICE_DELAY: Duration = Duration::from_secs(3);

/// Includes the server's identifier, because shards of an application have equal table names.
const DEFAULT_SOURCE_NAME: &str = "select format('%s.%s.%s@%s', current_database(), n.nspname, c.relname,
        (select left(to_hex(system_identifier), 8) || right(to_hex(system_identifier), 4) from pg_control_system()))
    from pg_class c join pg_namespace n on n.oid = c.relnamespace where c.oid = to_regclass($1::text)";
const TRY_LOCK: &str = "select pg_try_advisory_lock($2::int, hashtext($1::text))";
const STATUS: &str = include_str!("slot_status.sql");
const UNUSED_SLOTS: &str = include_str!("unused_slots.sql");
const CREATE_SLOT: &str = "select lsn::text from pg_create_logical_replication_slot($1::text, 'pgoutput')";
const DROP_SLOT: &str = "select pg_drop_replication_slot(slot_name) from pg_replication_slots
    where slot_name = $1::text and database = current_database()";
const FIND_PUBLICATION: &str = "select 1 from pg_publication where pubname = $1::text";
const PEEK: &str = "select data from pg_logical_slot_peek_binary_changes($1::text, $2::text::pg_lsn, $3::int,
    'proto_version', '1', 'publication_names', $1::text)";
const ADVANCE: &str = "select 1 from pg_replication_slot_advance($1::text, $2::text::pg_lsn)";
/// The function exists from PostgreSQL 16. Its record lets the slot's `restart_lsn` advance.
const MAY_LOG_SNAPSHOT: &str =
    "select coalesce(has_function_privilege(to_regproc('pg_catalog.pg_log_standby_snapshot'), 'execute'), false)";
const LOG_SNAPSHOT: &str = "select pg_log_standby_snapshot()";

/// The names of a source's objects.
pub(crate) struct Slot {
    /// The name of both the slot and the publication. It needs no quotes.
    pub(crate) name: String,
    pub(crate) source_name: String,
    /// A regular expression for the slots of all sources of the collection.
    sibling_pattern: String,
    may_log_snapshot: bool,
}

/// The slot and the publication at one time.
pub(crate) struct SlotStatus {
    exists: bool,
    is_invalidated: bool,
    /// The OID of the only table in the publication, if all its changes are published.
    published_table: Option<i64>,
    /// Whether a follower or a mirror is running.
    pub(crate) is_locked: bool,
    pub(crate) state: Option<State>,
    pub(crate) confirmed: Lsn,
    pub(crate) lag_bytes: u64,
    pub(crate) retained_bytes: u64,
}

/// The messages of one peek. The connection runs no other statement until they are consumed.
pub(crate) struct ChangeStream(Pin<Box<RowStream>>);

impl Slot {
    /// Derives the names. The table must exist unless `--source-name` is set.
    pub(crate) async fn locate(connection: &Connection, job: &Job<'_>) -> Result<Self, FollowError> {
        let client = &connection.client;
        let collection = job.import.collection;
        let sibling_pattern = format!("^atoll_{collection}_[0-9a-f]{{8}}$");

        let source_name = match job.import.source_name {
            Some(name) => Some(name.to_owned()),
            None => client.query_opt(DEFAULT_SOURCE_NAME, &[&job.import.table]).await?.map(|row| row.get(0)),
        };
        let Some(source_name) = source_name else {
            warn_about_unused_slots(connection, &sibling_pattern, "").await?;
            return Err(job.import.missing_table().into());
        };

        let name = format!("atoll_{collection}_{:08x}", xxh3_64(source_name.as_bytes()) as u32);
        debug_assert!(name.len() <= 63, "PostgreSQL would truncate the name");
        let may_log_snapshot = client.query_one(MAY_LOG_SNAPSHOT, &[]).await?.get(0);

        Ok(Self { name, source_name, sibling_pattern, may_log_snapshot })
    }

    /// Takes the lock that excludes other writers of this source, until `connection` closes.
    pub(crate) async fn lock(&self, connection: &Connection) -> Result<(), FollowError> {
        let deadline = Instant::now() + LOCK_TIMEOUT;

        while !connection.client.query_one(TRY_LOCK, &[&self.name, &LOCK_CLASS]).await?.get::<_, bool>(0) {
            if Instant::now() >= deadline {
                return Err(FollowError::transient(format!(
                    "another process is following or mirroring {} into this collection; stop it first (its \
                     application_name in pg_stat_activity is `atoll import`)",
                    self.source_name
                )));
            }
            tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        }

        Ok(())
    }

    pub(crate) async fn status(&self, connection: &Connection) -> Result<SlotStatus, FollowError> {
        let row = connection.client.query_one(STATUS, &[&self.name, &LOCK_CLASS]).await?;

        Ok(SlotStatus {
            exists: row.get(0),
            is_invalidated: row.get(1),
            confirmed: parse_lsn(row.get(2))?,
            lag_bytes: row.get::<_, i64>(3).unsigned_abs(),
            retained_bytes: row.get::<_, i64>(4).unsigned_abs(),
            state: parse_state(row.get(5)),
            published_table: row.get(6),
            is_locked: row.get(7),
        })
    }

    /// Replaces the publication and the slot, and returns the slot's position. `table` is quoted.
    pub(crate) async fn create(&self, connection: &Connection, table: &str, state: &State) -> Result<Lsn, FollowError> {
        debug_assert!(!state.has_slot, "a crash must not leave an incomplete slot that counts as complete");
        let client = &connection.client;
        let name = &self.name;
        client.execute(DROP_SLOT, &[name]).await?;

        // A slot fails on changes from before its publication. Partitions are published under their own
        // names, because the truncation of a partition is otherwise omitted.
        let comment = self.comment_statement(state);
        let publish =
            format!("drop publication if exists {name}; create publication {name} for table {table}; {comment}");
        client.batch_execute(&publish).await?;

        let mut creation = pin!(async { client.query_one(CREATE_SLOT, &[name]).await });
        let created = match tokio::time::timeout(CREATION_NOTICE_DELAY, &mut creation).await {
            Ok(created) => created,
            Err(_) => {
                print_stderr("waiting for the source's open transactions to end; see backend_xid in pg_stat_activity");
                creation.await
            }
        };

        parse_lsn(created?.get(0))
    }

    /// Drops the slot and the publication. Returns whether either existed.
    pub(crate) async fn remove(&self, connection: &Connection) -> Result<bool, FollowError> {
        let client = &connection.client;
        let had_slot = !client.query(DROP_SLOT, &[&self.name]).await?.is_empty();
        let had_publication = client.query_opt(FIND_PUBLICATION, &[&self.name]).await?.is_some();

        client.batch_execute(&format!("drop publication if exists {}", self.name)).await?;
        Ok(had_slot || had_publication)
    }

    pub(crate) async fn save_state(&self, connection: &Connection, state: &State) -> Result<(), FollowError> {
        Ok(connection.client.batch_execute(&self.comment_statement(state)).await?)
    }

    /// Decodes the transactions that end by `upto`, without consuming them. Stops after the
    /// transaction that reaches `max_messages`.
    pub(crate) async fn peek(
        &self,
        connection: &Connection,
        upto: Lsn,
        max_messages: usize,
    ) -> Result<ChangeStream, FollowError> {
        let upto = upto.to_string();
        let max_messages = i32::try_from(max_messages).unwrap_or(i32::MAX);
        let parameters: [&(dyn ToSql + Sync); 3] = [&self.name, &upto, &max_messages];

        Ok(ChangeStream(Box::pin(connection.client.query_raw(PEEK, parameters).await?)))
    }

    /// Confirms all changes before `lsn`. If the table `is_busy`, also shortens the WAL that the next
    /// peeks must read again.
    pub(crate) async fn advance(&self, connection: &Connection, lsn: Lsn, is_busy: bool) -> Result<(), FollowError> {
        connection.client.query_one(ADVANCE, &[&self.name, &lsn.to_string()]).await?;

        if is_busy && self.may_log_snapshot {
            connection.client.batch_execute(LOG_SNAPSHOT).await?;
        }
        Ok(())
    }

    /// Reports the collection's other slots that have no follower, as after a table was renamed.
    pub(crate) async fn warn_about_unused_slots(&self, connection: &Connection) -> Result<(), FollowError> {
        warn_about_unused_slots(connection, &self.sibling_pattern, &self.name).await
    }

    fn comment_statement(&self, state: &State) -> String {
        format!("comment on publication {} is {}", self.name, escape_literal(&to_json(state)))
    }
}

impl SlotStatus {
    /// Returns whether the slot has all changes of the table with the OID `table`.
    pub(crate) fn health(&self, table: u32) -> SlotHealth {
        if !self.exists {
            SlotHealth::Missing
        } else if self.is_invalidated {
            SlotHealth::Invalidated
        } else if self.published_table != Some(i64::from(table)) {
            SlotHealth::WrongPublication
        } else {
            SlotHealth::Usable
        }
    }
}

impl ChangeStream {
    /// Returns the next `pgoutput` message, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<u8>>, FollowError> {
        Ok(self.0.next().await.transpose()?.map(|row| row.get(0)))
    }
}

async fn warn_about_unused_slots(connection: &Connection, pattern: &str, except: &str) -> Result<(), FollowError> {
    for row in connection.client.query(UNUSED_SLOTS, &[&pattern, &LOCK_CLASS, &except]).await? {
        let name: &str = row.get(0);
        let retained = format_bytes(row.get::<_, i64>(1).unsigned_abs());
        let remedy = match parse_state(row.get(2)) {
            Some(state) => format!("pass --source-name '{}' with --follow or --unfollow", state.setup.source_name),
            None => format!("drop it with pg_drop_replication_slot('{name}')"),
        };

        print_stderr(format_args!("warning: the slot {name} has no follower, and retains {retained} of WAL; {remedy}"));
    }

    Ok(())
}

/// An unreadable comment counts as missing, which only causes a new copy.
fn parse_state(comment: Option<&str>) -> Option<State> {
    serde_json::from_str(comment?).ok()
}
