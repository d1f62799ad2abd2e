//! Orders to the group that takes a shard over.

use super::mover::{Hands, MoveError, Mover};
use crate::pauses;
use crate::pg::connect::{PgError, Target};
use crate::pg::existing::Existing;
use crate::pg::index;
use crate::pg::moving::copy::Standing;
use crate::pg::moving::indexes::Indexes;
use crate::pg::moving::pair::Pair;
use crate::pg::moving::sums::Stopper;
use crate::pg::moving::{self, ANY_TIME, STATEMENT_LIMIT, copy, names, warm};
use crate::pg::session::Session;
use atoll_proto::agent::MOVE_ROLE;
use atoll_proto::chain;
use atoll_proto::moves::{MoveOrder, MoveReport, MoveSeen, MoveSubject, MoveWork};
use std::time::{Duration, Instant};

/// How long one order waits for a copy to be whole, or for a marker; the leader asks again.
const AWAIT_FOR: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(2);
/// Between the first looks at a copy.
const LOOK_AT_COPY_EVERY: Duration = Duration::from_millis(10);
/// Between two looks how far builds are.
const TELL_EVERY: Duration = Duration::from_secs(1);

/// Does the target's part.
pub(super) async fn carry_out(
    mover: &Mover,
    hands: &mut Hands,
    session: &Session,
    order: &MoveOrder,
) -> Result<MoveReport, MoveError> {
    let subject = &order.subject;
    match order.work {
        MoveWork::Receive => {
            let (password, authorities) = (mover.password()?, mover.authorities());
            let rate = mover.worker.config.moves.copy_bytes_per_second();
            let subscription = copy::make(session, subject, &password, authorities.as_deref(), rate).await?;
            Ok(MoveReport { subscription, ..MoveReport::done() })
        }
        MoveWork::Copied => {
            let (waited, ()) =
                tokio::join!(wait_for_copy(session, subject), hands.pair.make_ready(&mover.worker, subject));
            waited?;
            let standing = standing(session, subject).await?;
            mover.worker.status.move_seen(copy::progress(session, subject).await?);
            if standing.tables_left == 0 {
                return Ok(MoveReport::done());
            }
            Ok(MoveReport::not_yet(hands.troubles.judge(&standing, 0, Instant::now())?))
        }
        MoveWork::Index => {
            build_indexes(mover, &mut hands.pair, session, subject).await?;
            Ok(MoveReport::done())
        }
        MoveWork::Await { marker } => {
            let began = Instant::now();
            loop {
                let arrived = moving::last_marker(session, subject).await?;
                if arrived >= marker {
                    return Ok(MoveReport::done());
                }
                if began.elapsed() >= AWAIT_FOR {
                    let standing = standing(session, subject).await?;
                    let told = hands.troubles.judge(&standing, arrived, Instant::now())?;
                    return Ok(MoveReport::not_yet(Some(told.unwrap_or_else(|| "the copy is behind".to_owned()))));
                }
                tokio::time::sleep(LOOK_EVERY).await;
            }
        }
        MoveWork::Hold => {
            if let Some(before) = hands.sums.take() {
                before.abort();
            }
            let stopper = Stopper::ready(&mut hands.pair, &mover.worker, subject).await?;
            hands.sums = Some(tokio::spawn(stopper.sums()));
            Ok(MoveReport::done())
        }
        MoveWork::SumAt { marker } => {
            let not_there = |reason: &str| MoveError::NotReady { reason: reason.to_owned() };
            let summing = hands.sums.take().ok_or_else(|| not_there("no sum was begun"))?;
            let (before, sums) = summing.await.unwrap_or_else(|_| Ok((0, Vec::new())))?;
            if before + 1 != marker {
                return Err(not_there("the copy stopped at another marker"));
            }
            Ok(MoveReport { marker: Some(marker), sums: Some(sums), ..MoveReport::done() })
        }
        MoveWork::TakeOver { marker, pause_ms } => {
            let pause = Duration::from_millis(u64::from(pause_ms));
            match names::take_over(session, subject, order.ordered_at, marker, pause).await? {
                true => Ok(MoveReport::done()),
                false => Ok(MoveReport::not_yet(Some("the last changes are not there".to_owned()))),
            }
        }
        MoveWork::RemoveSubscription => {
            *hands = Hands::default();
            copy::remove_subscription(session, subject).await?;
            // On this answer the source drops what it has kept. A server that was put back, or a standby that lagged, has an empty shard.
            let owns = subject.has_switched || mover.is_placed_here(subject);
            if owns && !names::has_taken_over(session, subject).await? {
                let reason = format!(
                    "this server has no record of having taken shard {} over and may lack its rows, so the source keeps its schema {}. When \
                     these are saved, `update atoll.moves set marker = 0 where move_id = {}` on this server lets it go",
                    subject.shard,
                    subject.retired_schema(),
                    subject.id
                );
                return Err(MoveError::NotReady { reason });
            }
            Ok(MoveReport::done())
        }
        MoveWork::DropCopy => {
            copy::drop(session, subject).await?;
            Ok(MoveReport::done())
        }
        MoveWork::Feed
        | MoveWork::Mark
        | MoveWork::Sum { .. }
        | MoveWork::Fence { .. }
        | MoveWork::Retire
        | MoveWork::Restore
        | MoveWork::StepBack
        | MoveWork::RemoveFeed
        | MoveWork::DropRetired => Err(MoveError::NotReady { reason: "not the target's to do".to_owned() }),
    }
}

/// Until the copy is whole, or the order's time is up.
async fn wait_for_copy(session: &Session, subject: &MoveSubject) -> Result<(), PgError> {
    let began = Instant::now();
    while copy::is_partial(session, subject).await? && began.elapsed() < AWAIT_FOR {
        // A small shard is copied in less time than it takes to look at a large one.
        tokio::time::sleep((began.elapsed() / 16).max(LOOK_AT_COPY_EVERY)).await;
    }
    Ok(())
}

/// Builds the copy's indexes, tells how far that is, and brings the graphs into memory.
async fn build_indexes(
    mover: &Mover,
    pair: &mut Pair,
    session: &Session,
    subject: &MoveSubject,
) -> Result<(), MoveError> {
    let source = Target {
        host: subject.source.host.clone(),
        address: None,
        port: subject.source.port,
        user: MOVE_ROLE.to_owned(),
        password: Some(mover.kept_password()?),
        database: subject.source.database.clone(),
        first_database: None,
        tls: mover.worker.credentials.postgres.clone(),
    };
    let there = async { Existing::read(&source.connect(STATEMENT_LIMIT).await?).await };
    let building = async {
        let [for_graphs, for_trees] = pair.take(&mover.worker, subject, [ANY_TIME; 2]).await?;
        // As many helpers as the server allows (`ServerSettings::for_machine`): the sooner it is over, the better for all, for until then
        // writes are done twice and kept in the source's log.
        let (builder, _) =
            tokio::try_join!(index::prepare(&for_graphs, u32::MAX), index::prepare(&for_trees, u32::MAX))?;
        copy::is_complete(&for_graphs, subject).await?;
        Ok((for_graphs, for_trees, builder))
    };
    let (there, (for_graphs, for_trees, builder)) = tokio::try_join!(there, building)?;
    let Some(indexes) = Indexes::as_on(&there, &for_graphs, subject).await? else { return Ok(()) };
    let look = async || {
        let progress = copy::progress(session, subject).await?;
        Ok::<_, PgError>(MoveSeen { indexes: Some(indexes.progress(session, builder).await?), ..progress })
    };
    // What cannot be told is no reason to give up a build of hours.
    let tell = async || match look().await {
        Ok(seen) => mover.worker.status.move_seen(seen),
        Err(error) => tracing::debug!(id = %subject.id, error = chain(&error), "how far a build is cannot be told"),
    };
    let tell_on = async {
        loop {
            tokio::time::sleep(TELL_EVERY).await;
            tell().await;
        }
    };
    tokio::select! {
        built = indexes.build(&for_graphs, &for_trees) => built?,
        () = tell_on => {}
    }
    let warm = async {
        pauses::let_through("warm").await;
        warm::warm(&for_graphs, subject, &indexes).await;
    };
    tokio::join!(warm, tell());
    // The last walk may have had a millisecond: then this may fail too, and the next step connects anew.
    if let Ok(for_graphs) = for_graphs.anew(STATEMENT_LIMIT).await {
        pair.keep([for_graphs, for_trees]);
    }
    Ok(())
}

async fn standing(session: &Session, subject: &MoveSubject) -> Result<Standing, MoveError> {
    let standing = copy::standing(session, subject).await?;
    standing.ok_or_else(|| MoveError::NotReady { reason: "there is no subscription".to_owned() })
}
