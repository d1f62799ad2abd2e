//! The clients and main loop of the scheduler's simulation.

use super::oracle::CheckedSchedule;
use crate::fairness::{Arrival, Claimant, ClassLimits, Ticket, TicketId, WorkClass};

/// The bounds of the time for which a request works once it holds all of its permits.
const MIN_WORK_MS: u64 = 5;
const MAX_WORK_MS: u64 = 20;

/// The requests of one client, which sends one at a time.
#[derive(Clone, Copy)]
pub(super) struct Behavior {
    pub(super) claimant: Claimant,
    /// The permits that each request takes, in order.
    pub(super) classes: &'static [WorkClass],
    pub(super) start_ms: u64,
    pub(super) max_pause_ms: u64,
    /// The longest wait for one permit. `None` waits indefinitely.
    pub(super) timeout_ms: Option<u64>,
    /// Whether the client sometimes disconnects between a grant and its use.
    pub(super) drops_grants: bool,
}

/// The results of one client's requests.
#[derive(Default)]
pub(super) struct Outcomes {
    /// The latency of each completed request.
    pub(super) latencies_ms: Vec<u64>,
    pub(super) rejected: usize,
    pub(super) timed_out: usize,
    pub(super) dropped_after_grant: usize,
}

struct Client {
    behavior: Behavior,
    state: ClientState,
    /// The time at which `state` ends, or `None` if only another client can end it.
    next_event_ms: Option<u64>,
    started_ms: u64,
    /// The number of `behavior.classes` that the request has passed or waits for.
    step: usize,
    tickets: Vec<Ticket>,
    outcomes: Outcomes,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientState {
    Idle,
    Waiting,
    /// The client has received a permit, but has not resumed yet.
    Granted,
    Working,
}

pub(super) struct World {
    schedule: CheckedSchedule,
    clients: Vec<Client>,
    rng: Rng,
    now_ms: u64,
}

impl World {
    pub(super) fn new(limits: &[(WorkClass, ClassLimits)], behaviors: &[Behavior], rng: Rng) -> Self {
        let clients = behaviors.iter().map(|&behavior| Client {
            behavior,
            state: ClientState::Idle,
            next_event_ms: Some(behavior.start_ms),
            started_ms: 0,
            step: 0,
            tickets: Vec::new(),
            outcomes: Outcomes::default(),
        });

        Self { schedule: CheckedSchedule::new(limits), clients: clients.collect(), rng, now_ms: 0 }
    }

    /// Starts requests for `duration_ms`, and waits for their end. Returns each client's outcomes.
    pub(super) fn run(mut self, duration_ms: u64) -> Result<Vec<Outcomes>, String> {
        while let Some((now_ms, index)) = self.next_event() {
            self.now_ms = now_ms;

            let client = &mut self.clients[index];
            if client.state == ClientState::Idle && now_ms >= duration_ms {
                client.next_event_ms = None;
                continue;
            }

            self.resume(index).map_err(|error| format!("at {now_ms} ms: {error}"))?;
        }

        if self.clients.iter().any(|client| client.state != ClientState::Idle) {
            return Err("a request never got its permit".to_owned());
        }
        if !self.schedule.is_empty() {
            return Err("state remains after all requests have ended".to_owned());
        }

        Ok(self.clients.into_iter().map(|client| client.outcomes).collect())
    }

    /// Returns the time of the next event, and its client's index.
    fn next_event(&self) -> Option<(u64, usize)> {
        self.clients.iter().enumerate().filter_map(|(index, client)| Some((client.next_event_ms?, index))).min()
    }

    fn resume(&mut self, index: usize) -> Result<(), String> {
        let client = &mut self.clients[index];

        match client.state {
            ClientState::Idle => {
                client.started_ms = self.now_ms;
                client.step = 0;
                return self.take_permits(index);
            }
            ClientState::Granted if client.behavior.drops_grants && self.rng.one_in(4) => {
                client.outcomes.dropped_after_grant += 1;
            }
            ClientState::Granted => return self.take_permits(index),
            ClientState::Waiting => client.outcomes.timed_out += 1,
            ClientState::Working => client.outcomes.latencies_ms.push(self.now_ms - client.started_ms),
        }

        self.end_request(index)
    }

    /// Takes the request's remaining permits until it must wait, is rejected or can work.
    fn take_permits(&mut self, index: usize) -> Result<(), String> {
        let client = &mut self.clients[index];
        let Behavior { claimant, classes, timeout_ms, .. } = client.behavior;
        assert!(classes.is_sorted(), "a request takes its permits in the order of the classes");

        while let Some(&class) = classes.get(client.step) {
            client.step += 1;
            if !class.applies_to(claimant) {
                continue;
            }

            match self.schedule.arrive(class, claimant, self.now_ms)? {
                Arrival::Granted(ticket) => client.tickets.push(ticket),
                Arrival::Queued(ticket) => {
                    client.tickets.push(ticket);
                    client.state = ClientState::Waiting;
                    client.next_event_ms = timeout_ms.map(|timeout_ms| self.now_ms + timeout_ms);
                    return Ok(());
                }
                Arrival::QueueFull => {
                    client.outcomes.rejected += 1;
                    return self.end_request(index);
                }
            }
        }

        client.state = ClientState::Working;
        client.next_event_ms = Some(self.now_ms + self.rng.between(MIN_WORK_MS, MAX_WORK_MS));
        Ok(())
    }

    fn end_request(&mut self, index: usize) -> Result<(), String> {
        let client = &mut self.clients[index];
        client.state = ClientState::Idle;
        client.next_event_ms = Some(self.now_ms + self.rng.between(1, client.behavior.max_pause_ms));

        while let Some(ticket) = self.clients[index].tickets.pop() {
            for id in self.schedule.leave(ticket)? {
                self.wake(id);
            }
        }

        Ok(())
    }

    fn wake(&mut self, id: TicketId) {
        let is_waiter = |client: &&mut Client| client.tickets.last().is_some_and(|ticket| ticket.id() == id);
        let client = self.clients.iter_mut().find(is_waiter).unwrap();

        client.state = ClientState::Granted;
        client.next_event_ms = Some(self.now_ms + self.rng.between(0, 1));
    }
}

/// A pseudo-random number generator (xorshift).
pub(super) struct Rng(u64);

impl Rng {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x1234_5678_9abc_def1)
    }

    /// Returns a number in `min..=max`.
    pub(super) fn between(&mut self, min: u64, max: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        min + self.0 % (max - min + 1)
    }

    /// Like [`Self::between`], for sizes and indexes.
    pub(super) fn size(&mut self, min: usize, max: usize) -> usize {
        self.between(min as u64, max as u64) as usize
    }

    pub(super) fn one_in(&mut self, n: u64) -> bool {
        self.between(1, n) == 1
    }
}
