//! The closed loop: clients that each ask the next thing when they have the answer to the last.
//!
//! Two sides that are compared must see the same machine, which is never the same for long. One client takes turns request by
//! request, and asks the two the same things, but not at the same time: who came second would find all that it reads in the processor's
//! caches, as no search of a user does. Many clients take turns in slices.

use super::connection::Connection;
use super::effort;
use super::operation::Side;
use super::stop::Stop;
use super::tally::Tally;
use super::work::Work;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// How long many clients ask one side before they turn to the other.
const SLICE: Duration = Duration::from_secs(1);

/// So many turns lie between the two sides' requests for the same thing. Meanwhile some hundred megabytes are read.
const TURNS_APART: u64 = 64;

/// When a measurement ends.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Length {
    /// After so long, for each side.
    Time(Duration),
    /// After so many requests, of each side.
    Requests(u64),
}

/// What was seen of one side, and how long it took: up to the last answer.
#[derive(Debug, Clone)]
pub(super) struct Seen {
    pub(super) tally: Tally,
    pub(super) elapsed: Duration,
    /// Share of its one thread's time that the benchmark itself worked meanwhile.
    pub(super) effort: f64,
}

/// What was seen of both.
#[derive(Debug, Clone)]
pub(super) struct Measured {
    pub(super) http: Seen,
    pub(super) floor: Option<Seen>,
}

/// How much of one side may still be asked, shared by its clients.
struct Budget {
    left: AtomicU64,
    /// The next operation's number.
    next: AtomicU64,
}

impl Budget {
    fn new(length: Length) -> Self {
        let left = match length {
            Length::Time(_) => u64::MAX,
            Length::Requests(requests) => requests,
        };
        Self { left: AtomicU64::new(left), next: AtomicU64::new(0) }
    }

    /// The number of an operation that may be asked now; none when there are no more, or it is too late.
    fn take(&self, until: Option<Instant>) -> Option<u64> {
        if until.is_some_and(|until| Instant::now() >= until) {
            return None;
        }
        let one_less = |left: u64| left.checked_sub(1);
        self.left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_less).ok()?;
        Some(self.next.fetch_add(1, Ordering::Relaxed))
    }

    fn is_empty(&self) -> bool {
        self.left.load(Ordering::Relaxed) == 0
    }
}

/// Puts load on both sides, or on the coordinator alone where there is no floor. Each connection is a client; they stay for the next run, as
/// those to the workers do.
pub(super) async fn run(work: &Arc<Work>, connections: &mut Vec<Connection>, length: Length, stop: &Stop) -> Measured {
    if work.has_floor
        && let [only] = connections.as_mut_slice()
    {
        return by_turns(work, only, length, stop).await;
    }
    let mut clients = Clients { work: work.clone(), connections, stop: stop.clone() };
    let mut http = Half::new(Side::Http, length);
    if !work.has_floor {
        clients.ask(&mut http, None).await;
        return Measured { http: http.seen, floor: None };
    }
    let mut floor = Half::new(Side::Floor, length);
    while !(stop.came() || http.is_over() && floor.is_over()) {
        clients.ask(&mut http, Some(SLICE)).await;
        clients.ask(&mut floor, Some(SLICE)).await;
    }
    Measured { http: http.seen, floor: Some(floor.seen) }
}

/// One side of a measurement under way.
struct Half {
    side: Side,
    length: Length,
    budget: Arc<Budget>,
    /// How long it was this side's turn, also when all its clients had been refused and none asked.
    spent: Duration,
    /// Processor time that the benchmark took in it.
    worked: Duration,
    seen: Seen,
}

impl Half {
    fn new(side: Side, length: Length) -> Self {
        let seen = Seen { tally: Tally::new(), elapsed: Duration::ZERO, effort: 0.0 };
        let budget = Arc::new(Budget::new(length));
        Self { side, length, budget, spent: Duration::ZERO, worked: Duration::ZERO, seen }
    }

    fn is_over(&self) -> bool {
        match self.length {
            Length::Time(time) => self.spent >= time,
            Length::Requests(_) => self.budget.is_empty(),
        }
    }

    /// When clients that begin now have to end; none if only the number of requests ends them.
    fn until(&self, slice: Option<Duration>) -> Option<Instant> {
        let left = match self.length {
            Length::Time(time) => Some(time.saturating_sub(self.spent)),
            Length::Requests(_) => None,
        };
        let shorter = left.into_iter().chain(slice).min();
        shorter.map(|time| Instant::now() + time)
    }
}

/// Clients and their connections, which stay from slice to slice.
struct Clients<'a> {
    work: Arc<Work>,
    connections: &'a mut Vec<Connection>,
    stop: Stop,
}

impl Clients<'_> {
    /// All ask one side until it is over, or a slice of time has passed.
    async fn ask(&mut self, half: &mut Half, slice: Option<Duration>) {
        let (side, until, started, worked) = (half.side, half.until(slice), Instant::now(), effort::worked());
        let mut clients = JoinSet::new();
        for mut connection in self.connections.drain(..) {
            let (work, budget, stop) = (self.work.clone(), half.budget.clone(), self.stop.clone());
            clients.spawn(async move {
                let (mut tally, mut answered) = (Tally::new(), started);
                while !stop.came()
                    && let Some(number) = budget.take(until)
                {
                    let operation = work.operation(number, side);
                    let pause = match side {
                        Side::Http => operation.ask_coordinator(&mut connection, &mut tally).await,
                        Side::Floor => operation.ask_workers(&mut tally).await,
                    };
                    answered = Instant::now();
                    rest(pause, until).await;
                }
                (connection, tally, answered)
            });
        }
        let mut last_answered = started;
        while let Some(client) = clients.join_next().await {
            let (connection, tally, answered) = client.expect("a client neither panics nor is cancelled");
            self.connections.push(connection);
            half.seen.tally.add(tally);
            last_answered = last_answered.max(answered);
        }
        half.seen.elapsed += last_answered - started;
        half.spent += started.elapsed();
        half.worked += effort::worked().saturating_sub(worked);
        half.seen.effort = effort::share(half.worked, half.spent);
    }
}

/// Lets the time pass in which nothing is to be asked again, but none beyond the end.
async fn rest(pause: Option<Duration>, until: Option<Instant>) {
    if let Some(pause) = pause {
        let over = Instant::now() + pause;
        sleep_until(until.map_or(over, |until| until.min(over))).await;
    }
}

/// What the workers are asked in the turn in which the coordinator is asked for `number`: the same things in all, and each some turns apart.
fn partner(number: u64, length: Length) -> u64 {
    let first = number - number % (2 * TURNS_APART);
    let turns = match length {
        Length::Time(_) => 2 * TURNS_APART,
        Length::Requests(all) => (all - first).min(2 * TURNS_APART),
    };
    first + (number - first + turns / 2) % turns
}

/// One client asks one side, then the other. A side's time is what it was waited for.
async fn by_turns(work: &Work, connection: &mut Connection, length: Length, stop: &Stop) -> Measured {
    let (budget, started, worked) = (Budget::new(length), Instant::now(), effort::worked());
    let until = match length {
        Length::Time(time) => Some(Instant::now() + time * 2),
        Length::Requests(_) => None,
    };
    let (mut http, mut floor) = (Tally::new(), Tally::new());
    while !stop.came()
        && let Some(number) = budget.take(until)
    {
        let (asked, straight) =
            (work.operation(number, Side::Http), work.operation(partner(number, length), Side::Floor));
        let pauses = if number % 2 == 0 {
            [asked.ask_coordinator(connection, &mut http).await, straight.ask_workers(&mut floor).await]
        } else {
            [straight.ask_workers(&mut floor).await, asked.ask_coordinator(connection, &mut http).await]
        };
        rest(pauses.into_iter().flatten().max(), until).await;
    }
    // The turns are too short to tell the sides apart.
    let effort = effort::share(effort::worked().saturating_sub(worked), started.elapsed());
    let seen = |tally: Tally| Seen { elapsed: tally.busy(), tally, effort };
    Measured { http: seen(http), floor: Some(seen(floor)) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::connection::{Address, Request};
    use super::*;
    use crate::cli::testing::FakeCoordinator;

    #[tokio::test]
    async fn what_a_refused_client_waits_is_no_time_of_the_answers() {
        let fake = FakeCoordinator::answering(429, r#"{"code":"overloaded"}"#).await;
        let (work, address) = (Arc::new(Work::of(Request::get("/x"))), Address::of(&fake.client()).unwrap());
        let mut connections = (0..3).map(|_| Connection::new(address.clone())).collect();
        let length = Length::Time(Duration::from_millis(500));
        let Measured { http, .. } = run(&work, &mut connections, length, &Stop::never()).await;
        assert_eq!(connections.len(), 3, "they are there for the next run");
        assert_eq!(http.tally.summary(http.elapsed).too_many_requests, 3, "they come again after a second");
        assert!(http.elapsed < Duration::from_secs(1), "{:?}", http.elapsed);
    }

    #[test]
    fn a_budget_of_requests_ends_and_numbers_them() {
        let budget = Budget::new(Length::Requests(3));
        let numbers: Vec<Option<u64>> = (0..5).map(|_| budget.take(None)).collect();
        assert_eq!(numbers, [Some(0), Some(1), Some(2), None, None]);
        assert!(budget.is_empty());
    }

    #[test]
    fn both_sides_are_asked_the_same_and_not_at_once() {
        for all in [2, 50, 100, 128, 300] {
            let mut straight: Vec<u64> = (0..all).map(|number| partner(number, Length::Requests(all))).collect();
            assert!((0..).zip(&straight).all(|(number, partner)| number != *partner), "{straight:?}");
            straight.sort_unstable();
            assert_eq!(straight, Vec::from_iter(0..all));
        }
        assert_eq!([3, 130, 200].map(|number| partner(number, Length::Time(Duration::ZERO))), [67, 194, 136]);
    }

    #[test]
    fn nothing_is_taken_too_late() {
        let budget = Budget::new(Length::Time(Duration::from_secs(1)));
        assert_eq!(budget.take(Some(Instant::now() + Duration::from_secs(60))), Some(0));
        assert_eq!(budget.take(Some(Instant::now())), None);
    }

    #[test]
    fn a_half_is_over_after_its_time_or_its_requests() {
        let mut timed = Half::new(Side::Http, Length::Time(Duration::from_secs(3)));
        timed.spent = Duration::from_secs(2);
        assert!(!timed.is_over());
        timed.spent = Duration::from_secs(3);
        assert!(timed.is_over());
        let counted = Half::new(Side::Http, Length::Requests(1));
        assert!(!counted.is_over() && counted.until(None).is_none());
        counted.budget.take(None);
        assert!(counted.is_over());
    }
}
