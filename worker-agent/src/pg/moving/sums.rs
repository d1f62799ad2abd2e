//! Counts and order-independent sums of a shard's rows, on both sides as of one marker.

use super::fence::{clear_way, lock};
use super::pair::Pair;
use super::{ANY_TIME, STATEMENT_LIMIT, copy, last_marker, mark, unsigned};
use crate::pg::connect::PgError;
use crate::pg::ddl::{qualified, quote, type_name};
use crate::pg::session::Session;
use crate::worker::Worker;
use atoll_proto::CollectionSettings;
use atoll_proto::agent::IDEMPOTENCY_TABLE;
use atoll_proto::moves::{MoveSubject, TableSum};
use std::time::{Duration, Instant};

/// How long a target waits for the marker at which it is to stop.
const MARKER_WAIT: Duration = Duration::from_secs(20);
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// Of who holds the lock, and of who sums up.
const LIMITS: [Duration; 2] = [STATEMENT_LIMIT, ANY_TIME];
const SNAPSHOT: &str = "begin isolation level repeatable read read only";

/// The source's sums, and the marker they are as of. Writes wait for some milliseconds as a rule, and for `pause` at most.
pub async fn of_source(
    marking: &Session,
    pair: &mut Pair,
    worker: &Worker,
    subject: &MoveSubject,
    pause: Duration,
) -> Result<(u64, Vec<TableSum>), PgError> {
    let [holder, summing] = pair.take(worker, subject, LIMITS).await?;
    clear_way(marking, &subject.source_schema()).await?;
    let locked = async {
        // As long as a fence waits for its lock.
        lock(&holder, subject, "share", pause / 4).await?;
        let marker = mark(marking, subject).await?;
        summing.run("take a snapshot", SNAPSHOT).await?;
        last_marker(&summing, subject).await?;
        Ok(marker)
    };
    // On a failure the lock goes with its connection.
    let marker = tokio::time::timeout(pause, locked).await.unwrap_or(Err(PgError::Slow { limit: pause }))?;
    holder.run("let go of a shard", "rollback").await?;
    let sums = sums(&summing, subject, &subject.source_schema()).await?;
    summing.run("let go of a snapshot", "rollback").await?;
    pair.keep([holder, summing]);
    Ok((marker, sums))
}

/// A target that is ready to stop at the next marker.
pub struct Stopper {
    holder: Session,
    summing: Session,
    subject: MoveSubject,
}

impl Stopper {
    /// Makes ready: the next marker will have to wait.
    pub async fn ready(pair: &mut Pair, worker: &Worker, subject: &MoveSubject) -> Result<Self, PgError> {
        let [holder, summing] = pair.take(worker, subject, LIMITS).await?;
        let statements = format!(
            "begin;
             set local idle_in_transaction_session_timeout = '60s';
             lock table {} in share mode",
            qualified("atoll", &subject.markers())
        );
        holder.run("make ready to stop at a marker", &statements).await?;
        Ok(Self { holder, summing, subject: subject.clone() })
    }

    /// Waits for the marker, takes a snapshot, lets the subscription go on, and sums up. Also tells the last marker before it.
    ///
    /// The session that held the lock takes the copy's statistics meanwhile: both read the same pages, and no copy serves without having been here.
    pub async fn sums(self) -> Result<(u64, Vec<TableSum>), PgError> {
        let Self { holder, summing, subject } = self;
        let waits = format!(
            "select exists (select from pg_locks where not granted and relation = '{}'::regclass
                               and database = (select oid from pg_database where datname = current_database()))",
            qualified("atoll", &subject.markers())
        );
        let began = Instant::now();
        while !holder.query_one("look for a waiting marker", &waits, &[]).await?.get::<_, bool>(0) {
            if began.elapsed() > MARKER_WAIT {
                return Err(PgError::Slow { limit: MARKER_WAIT });
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        summing.run("take a snapshot", SNAPSHOT).await?;
        let last = last_marker(&summing, &subject).await?;
        holder.run("let a subscription go on", "rollback").await?;
        let schema = copy::owned(&summing, &subject).await?.unwrap_or_else(|| subject.source_schema());
        let summed = async {
            let sums = sums(&summing, &subject, &schema).await?;
            summing.run("let go of a snapshot", "rollback").await.map(|()| sums)
        };
        let (sums, ()) = tokio::try_join!(summed, copy::analyze(holder, &subject, &schema))?;
        Ok((last, sums))
    }
}

async fn sums(session: &Session, subject: &MoveSubject, schema: &str) -> Result<Vec<TableSum>, PgError> {
    let mut sums = Vec::new();
    let outcomes = (IDEMPOTENCY_TABLE, "row(t.*)::text".to_owned());
    let collections = subject.copied().map(|one| (one.name.as_str(), entry_as_text(&one.settings)));
    for (table, row) in [outcomes].into_iter().chain(collections) {
        let statement = format!(
            "select count(*), coalesce(sum(hashtextextended({row}, 0)), 0)::text from {}.{} as t",
            quote(schema),
            quote(table)
        );
        let row = session.query_one("sum up a table", &statement, &[]).await?;
        sums.push(TableSum { table: table.to_owned(), rows: unsigned(row.get(0)), sum: row.get(1) });
    }
    Ok(sums)
}

/// All of an entry. Its vector as the bytes that it is: as text it would take many times as long.
fn entry_as_text(settings: &CollectionSettings) -> String {
    let columns = "row(namespace, key, value, metadata, tags, version, created_at, updated_at, expires_at)::text";
    match settings.dimensions {
        Some(_) => format!("{columns} || md5({}_send(embedding))", type_name(settings.vector_type)),
        None => columns.to_owned(),
    }
}
