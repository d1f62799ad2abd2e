//! What is sent to a worker in one flight, without waiting for answers in between: a read and its settings, or a transaction:
//! `begin; set local …`, the statements and `commit`. Each statement ends by the request's deadline.

use super::session::{ReadSettings, Session};
use super::{ShardError, ShardTable, WorkerPool};
use atoll_proto::issue::{RESTORING_STANDBYS_SETTING, STANDBYS_CHECKSUM_SETTING, STANDBYS_CHECKSUM_SQL};
use atoll_proto::{Durability, Lsn};
use futures::future::{join, join_all};
use futures::{Stream, TryStreamExt};
use std::pin::pin;
use std::sync::LazyLock;
use tokio::time::Instant;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Error, Row, SimpleQueryMessage, Statement};

/// Rows that a read has room for at first: the candidates of a usual search.
const USUAL_ROWS: usize = 18;

/// A statement and its values.
pub(super) struct Bound<'a> {
    pub(super) text: &'a str,
    pub(super) params: Vec<&'a (dyn ToSql + Sync)>,
}

/// What a transaction begins and ends with.
pub(super) struct Transaction {
    begin: String,
    commit: Commit,
}

/// The statements that commit a transaction.
enum Commit {
    /// `commit`, followed in the same message by this SQL, which may select the LSN.
    Plain(&'static str),
    /// [`WAIT`], `commit`, and then [`VERIFY_QUORUM`].
    Quorum,
}

/// How the statements of a transaction are planned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Plans {
    /// Each time, for the values at hand.
    Fresh,
    /// Once on a connection, without sorts and sequential scans where that can be. For statements that this leaves one way to their rows.
    Kept,
}

/// What was written, and a position in the worker's log from after it could be seen; none if nothing was, or nobody asked.
#[derive(Debug)]
pub struct Written<T> {
    /// What became of it.
    pub value: T,
    /// The position.
    pub position: Option<Lsn>,
}

impl<T> Written<T> {
    pub(super) fn nothing(value: T) -> Self {
        Self { value, position: None }
    }

    pub(super) fn map<U>(self, change: impl FnOnce(T) -> U) -> Written<U> {
        Written { value: change(self.value), position: self.position }
    }
}

/// Makes a transaction that wrote nothing write, where there are standbys to wait for.
///
/// A commit without a record in the log waits for nobody. But what it answers ("unchanged", or the outcome of an earlier request) it
/// has read, and that may be on this server alone: it was committed, and its wait cut short. With a record behind all it saw, its
/// own wait is for that too.
const WAIT: &str = "select pg_logical_emit_message(true, 'atoll', '') \
    where pg_current_xact_id_if_assigned() is null and current_setting('synchronous_standby_names') <> ''";

/// Selects the LSN after a `quorum` commit, and whether the server's settings made the commit durable.
///
/// If `synchronous_standby_names` is overridden, PostgreSQL releases waiting commits without a
/// warning. The check is therefore a separate protocol message after the commit, because a backend
/// applies a reload only between messages. See "Required settings" in `docs/failover.md`.
static VERIFY_QUORUM: LazyLock<String> = LazyLock::new(|| {
    format!(
        "select pg_current_wal_flush_lsn(), current_setting('fsync')::bool and current_setting('full_page_writes')::bool \
         and ({STANDBYS_CHECKSUM_SQL} = current_setting('{STANDBYS_CHECKSUM_SETTING}', true)) is not false \
         and coalesce(current_setting('{RESTORING_STANDBYS_SETTING}', true), '') = ''"
    )
});

/// A transaction that writes, with the collection's durability, until the deadline.
pub(super) fn writing(table: &ShardTable, deadline: Instant) -> Transaction {
    let durability = table.settings.durability;
    let commit = match durability {
        Durability::Quorum => Commit::Quorum,
        Durability::Local => Commit::Plain("; select pg_current_wal_flush_lsn()"),
        // Its commit is not flushed yet.
        Durability::Ephemeral => Commit::Plain("; select pg_current_wal_insert_lsn()"),
    };
    Transaction { begin: begin(durability, deadline), commit }
}

/// A transaction that remembers a request to a collection of this durability, until the deadline. It always writes.
pub(super) fn remembering(durability: Durability, deadline: Instant) -> Transaction {
    Transaction { begin: begin(durability, deadline), commit: Commit::Plain("") }
}

/// A transaction that keeps nothing of what it does, until the deadline.
pub(super) fn passing(deadline: Instant) -> Transaction {
    Transaction { begin: format!("begin; {}", until(deadline)), commit: Commit::Plain("") }
}

/// A transaction that reads, opened so.
pub(super) fn reading(begin: String) -> Transaction {
    Transaction { begin, commit: Commit::Plain("") }
}

/// Opens a transaction whose commit is as durable as the collection wants, whatever the server's default.
fn begin(durability: Durability, deadline: Instant) -> String {
    let commit = match durability {
        Durability::Quorum => "on",
        Durability::Local => "local",
        Durability::Ephemeral => "off",
    };
    format!("begin; {}; set local synchronous_commit = {commit}", until(deadline))
}

impl Transaction {
    /// The same with such plans; they are fresh unless told.
    pub(super) fn with(mut self, plans: Plans) -> Self {
        self.begin.push_str(match plans {
            Plans::Fresh => "",
            Plans::Kept => {
                "; set local plan_cache_mode = force_generic_plan; set local enable_seqscan = off; set local enable_sort = off"
            }
        });
        self
    }

    /// What to send to open it.
    pub(super) fn opening(&self, session: &Session) -> String {
        session.opening(&self.begin).into_owned()
    }

    /// Commits, and tells where the log then stands.
    pub(super) async fn commit(&self, session: &Session) -> Result<Option<Lsn>, Error> {
        match self.commit {
            Commit::Plain(position) => ended(session.simple_query_raw(&format!("commit{position}")).await?).await,
            Commit::Quorum => commit_quorum(session).await,
        }
    }

    /// Rolls back: nothing is kept, and nothing is acknowledged.
    ///
    /// The server takes what [`Session::opening`] set back for a part of the transaction, and undoes that too: so once more.
    pub(super) async fn roll_back(&self, session: &Session) -> Result<(), Error> {
        session.batch_execute("rollback; reset all").await
    }
}

/// Commits and verifies the commit in one round trip. Marks the session as in doubt if the commit
/// succeeded and its durability could not be verified.
async fn commit_quorum(session: &Session) -> Result<Option<Lsn>, Error> {
    let commit = format!("{WAIT}; commit");
    let (committed, verified) = join(session.batch_execute(&commit), session.simple_query(&VERIFY_QUORUM)).await;
    committed?;
    let position = verified.iter().flatten().find_map(|message| {
        let SimpleQueryMessage::Row(row) = message else { return None };
        row.get(0).filter(|_| row.get(1) == Some("t"))?.parse().ok()
    });
    if position.is_none() {
        session.mark_outcome_unknown();
    }
    Ok(position)
}

/// Reads the responses to `commit` and to an optional LSN query in the same message. An error after
/// the commit only makes the LSN unknown.
async fn ended<E>(answers: impl Stream<Item = Result<SimpleQueryMessage, E>>) -> Result<Option<Lsn>, E> {
    let (mut answers, mut committed, mut position) = (pin!(answers), false, None);
    loop {
        match answers.try_next().await {
            Ok(Some(SimpleQueryMessage::CommandComplete(_))) => committed = true,
            Ok(Some(SimpleQueryMessage::Row(row))) => {
                position = Some(row.get(0).and_then(|text| text.parse().ok()).unwrap_or(Lsn::UNKNOWN));
            }
            Ok(Some(_)) => {}
            Ok(None) => return Ok(position),
            Err(_) if committed => return Ok(Some(Lsn::UNKNOWN)),
            Err(error) => return Err(error),
        }
    }
}

/// The server gives up a little before the coordinator does: then it can still say that nothing happened.
fn until(deadline: Instant) -> String {
    let left_ms = deadline.saturating_duration_since(Instant::now()).as_millis();
    let ms = (left_ms - (left_ms / 20).min(100)).max(1);
    format!("set local statement_timeout = {ms}")
}

/// Runs one statement that reads.
pub(super) async fn read(
    pool: &WorkerPool,
    settings: &ReadSettings,
    statement: Bound<'_>,
    deadline: Instant,
) -> Result<Vec<Row>, ShardError> {
    pool.run(deadline, async |session| ask(session, settings, &statement, Ok).await).await?
}

/// What was made of all rows, or why one could not be read: that is no failure of the connection.
pub(super) type Rows<T> = Result<Vec<T>, ShardError>;

/// The same on a session; each row is given to `read` as it arrives.
pub(super) async fn ask<T>(
    session: &Session,
    settings: &ReadSettings,
    statement: &Bound<'_>,
    read: impl FnMut(Row) -> Result<T, ShardError>,
) -> Result<Rows<T>, Error> {
    let prepared = session.prepare_for_read(statement.text, settings).await?;
    ask_prepared(session, settings, &prepared, &statement.params, read).await
}

/// The same with a statement that is prepared. All is sent when it is first polled.
pub(super) async fn ask_prepared<T>(
    session: &Session,
    settings: &ReadSettings,
    prepared: &Statement,
    params: &[&(dyn ToSql + Sync)],
    mut read: impl FnMut(Row) -> Result<T, ShardError>,
) -> Result<Rows<T>, Error> {
    let query = async {
        let mut arriving = pin!(session.query_raw(prepared, params.iter().copied()).await?);
        let mut rows = Ok(Vec::with_capacity(USUAL_ROWS));
        // To their end, also after one that can't be read: the connection is fit for use only then.
        while let Some(row) = arriving.try_next().await? {
            if let Ok(so_far) = &mut rows
                && let Err(error) = read(row).map(|row| so_far.push(row))
            {
                rows = Err(error);
            }
        }
        Ok(rows)
    };
    let Some(change) = session.change_to(settings) else { return query.await };
    // Polled in this order for the first time, so sent in this order, in one flight.
    let (changed, rows) = join(session.batch_execute(&change), query).await;
    changed?;
    rows
}

/// Runs one statement in a transaction.
pub(super) async fn query(
    pool: &WorkerPool,
    transaction: &Transaction,
    statement: Bound<'_>,
    deadline: Instant,
) -> Result<Vec<Row>, ShardError> {
    let rows = pool.run(deadline, async |client| fly(client, transaction, &[statement]).await).await?;
    Ok(rows.value.into_iter().next().unwrap_or_default())
}

/// Runs statements in a transaction; gives the rows of each.
pub(super) async fn fly(
    client: &Session,
    transaction: &Transaction,
    statements: &[Bound<'_>],
) -> Result<Written<Vec<Vec<Row>>>, Error> {
    let prepared = prepare(client, statements).await?;
    let begin = transaction.opening(client);
    let begin = client.batch_execute(&begin);
    // A few at most, which join_all polls in order.
    let queries =
        join_all(prepared.iter().zip(statements).map(|(prepared, bound)| client.query(prepared, &bound.params)));
    let commit = transaction.commit(client);
    // Polled in this order for the first time, so sent in this order, in one flight. All are waited for, also after a failure:
    // the connection is fit for use only when each was answered. What fails makes the server take the commit as a rollback.
    let (begun, (rows, committed)) = join(begin, join(queries, commit)).await;
    if have_strayed(&begun, &rows) {
        client.mark_outcome_unknown();
    }
    begun?;
    let value = rows.into_iter().collect::<Result<_, _>>()?;
    Ok(Written { value, position: committed? })
}

/// Whether statements were carried out though their transaction was not opened: each was then committed by itself.
///
/// The timeout of the last read is in force until the opening has set it back, and may end it first on a server that hangs.
fn have_strayed<T, E>(begun: &Result<(), E>, rows: &[Result<T, E>]) -> bool {
    begun.is_err() && rows.iter().any(Result::is_ok)
}

/// Runs statements one after the other in a transaction that is open.
pub(super) async fn each(client: &Session, statements: &[Bound<'_>]) -> Result<Vec<Vec<Row>>, Error> {
    let prepared = prepare(client, statements).await?;
    let mut rows = Vec::with_capacity(statements.len());
    for (prepared, bound) in prepared.iter().zip(statements) {
        rows.push(client.query(prepared, &bound.params).await?);
    }
    Ok(rows)
}

async fn prepare(session: &Session, statements: &[Bound<'_>]) -> Result<Vec<Statement>, Error> {
    let mut prepared = Vec::with_capacity(statements.len());
    for statement in statements {
        prepared.push(session.prepare_for_transaction(statement.text).await?);
    }
    Ok(prepared)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;

    #[tokio::test]
    async fn only_what_comes_after_the_end_may_fail() {
        let done = || Ok(SimpleQueryMessage::CommandComplete(0));
        let of = |answers: Vec<Result<SimpleQueryMessage, &'static str>>| ended(stream::iter(answers));
        assert_eq!(of(vec![done(), Err("no position")]).await, Ok(Some(Lsn::UNKNOWN)));
        assert_eq!(of(vec![Err("no commit")]).await, Err("no commit"));
        assert_eq!(of(vec![done()]).await, Ok(None));
    }

    #[test]
    fn what_was_done_without_its_transaction_is_noticed() {
        assert!(have_strayed(&Err("cancelled"), &[Err("refused"), Ok(1)]));
        assert!(!have_strayed(&Err("cancelled"), &[Err::<i32, _>("refused")]), "nothing happened");
        assert!(!have_strayed(&Ok(()), &[Ok(1), Err("refused")]), "rolled back as a whole");
    }
}
