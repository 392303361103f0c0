//! The wait queues of blocked clients: one for each key and [`Interest`], first in, first out.
//!
//! A change of a key makes its queues *due*, and wakes only the first client in each. That client runs a *round*: its
//! own command, and then those of the next clients. Rounds double in size while each command gets an element.
//!
//! **Invariant.** A queue is due, or in a round, unless one of its commands has found nothing since the last notice of
//! its key.

use super::PendingPop;
use crate::{
    commands::{Awaited, Blocking},
    engine::{group_commit::Group, table::Command},
    reply::{Code, Error, Reply},
    view::{Key, can_exist},
};
use bytes::Bytes;
use kvorum_api::SessionToken;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::sync::Notify;

const ROUND_COMMANDS_MAX: usize = 256;

const ABANDONED: Error = Error::coded(Code::Unknown, "the connection that ran the command has ended");

/// Identifies a wait. Tickets increase in the order of arrival.
pub type Ticket = u64;

type Tokens = BTreeMap<String, Arc<SessionToken>>;

/// What the clients of one queue have in common, so that if one finds nothing, neither would the others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Interest {
    /// Any element of a collection. This variant must sort first, because `note_changes` starts its range of queues at
    /// it.
    Element,
    /// A stream entry above this id.
    EntryAfter(Bytes),
    /// A stream entry that this consumer group has not read.
    Undelivered(Bytes),
}

pub type QueueKey = (Key, Interest);

/// The queues in which a command waits.
pub fn queue_keys(db: usize, blocking: Blocking<'_>) -> BTreeSet<QueueKey> {
    let mut keys = BTreeSet::new();
    for (index, key) in blocking.keys.iter().enumerate() {
        let interest = match blocking.awaited {
            Awaited::Element => Interest::Element,
            Awaited::EntryAfter(ids) => Interest::EntryAfter(ids[index].clone()),
            Awaited::Undelivered(group) => Interest::Undelivered(group.clone()),
        };
        if can_exist(key) {
            keys.insert(((db, key.clone()), interest));
        }
    }
    keys
}

/// What a blocked client waits for.
pub struct Request {
    pub command: Command,
    pub pop: PendingPop,
    pub group: Group,
    pub keys: BTreeSet<QueueKey>,
    /// Whether its command has run, and found nothing.
    pub has_tried: bool,
    pub wake: Arc<Notify>,
}

struct Waiter {
    request: Request,
    state: State,
}

enum State {
    Parked,
    InRound,
    /// The client has its reply, and has left its queues.
    Served(Reply, Tokens),
}

/// How a wait has ended.
pub enum Departure {
    /// The reply, with the session tokens of the connection that committed the command.
    Served(Reply, Tokens),
    Unserved {
        has_tried: bool,
    },
}

/// What a blocked client should do.
pub enum Status {
    Wait,
    Lead,
    Leave,
}

/// What a round did for one member.
#[derive(Clone)]
pub enum Outcome {
    Served(Reply),
    Empty,
    NotRun,
}

struct WaitQueue {
    tickets: BTreeSet<Ticket>,
    is_due: bool,
    /// The number of commands in the queue's next round.
    round_commands: usize,
}

#[derive(Default)]
struct Table {
    waiters: BTreeMap<Ticket, Waiter>,
    /// The queues that have waiters. An empty queue is removed.
    queues: BTreeMap<QueueKey, WaitQueue>,
    next_ticket: Ticket,
}

#[derive(Default)]
pub struct WaitQueues(Mutex<Table>);

/// Commands of blocked clients that run together. Its members learn their outcomes when it is dropped.
pub struct Round<'a> {
    queues: &'a WaitQueues,
    members: Vec<Ticket>,
    /// The keys of the queues that were due when the round started.
    keys: Vec<QueueKey>,
    pub commands: Vec<Command>,
    /// `pops` and `outcomes` each have one element per command.
    pub pops: Vec<PendingPop>,
    pub outcomes: Vec<Outcome>,
    pub tokens: Tokens,
}

impl Table {
    fn wake_first(&self, key: &QueueKey) {
        if let Some(queue) = self.queues.get(key)
            && queue.is_due
            && let Some(first) = queue.tickets.first()
        {
            self.waiters[first].request.wake.notify_one();
        }
    }

    fn make_due(&mut self, key: &QueueKey) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.is_due = true;
            self.wake_first(key);
        }
    }

    /// The keys of the due queues in which a parked client is first.
    fn due_keys(&self, ticket: Ticket) -> Vec<QueueKey> {
        let mut keys = Vec::new();
        if let Waiter { request, state: State::Parked } = &self.waiters[&ticket] {
            for key in &request.keys {
                let queue = &self.queues[key];
                if queue.is_due && queue.tickets.first() == Some(&ticket) {
                    keys.push(key.clone());
                }
            }
        }
        keys
    }

    fn unlink(&mut self, ticket: Ticket, keys: BTreeSet<QueueKey>) {
        for key in keys {
            let Some(queue) = self.queues.get_mut(&key) else { continue };
            queue.tickets.remove(&ticket);
            if queue.tickets.is_empty() {
                self.queues.remove(&key);
            } else {
                self.wake_first(&key);
            }
        }
    }

    fn remove(&mut self, ticket: Ticket) -> Option<Departure> {
        let Waiter { request, state } = self.waiters.remove(&ticket)?;
        self.unlink(ticket, request.keys);
        Some(match state {
            State::Served(reply, tokens) => Departure::Served(reply, tokens),
            State::Parked | State::InRound => Departure::Unserved { has_tried: request.has_tried },
        })
    }
}

impl WaitQueues {
    /// The number of blocked clients.
    pub fn count(&self) -> usize {
        self.0.lock().waiters.len()
    }

    /// Whether clients that wait for one of the keys of a pop may be about to get its elements.
    pub fn is_serving(&self, db: usize, blocking: Blocking<'_>) -> bool {
        // A read of a stream always runs first: it may ask for its pending entries, or create its consumer.
        if blocking.awaited != Awaited::Element {
            return false;
        }
        let keys = queue_keys(db, blocking);
        let table = self.0.lock();
        let is_in_round = |ticket: &Ticket| matches!(table.waiters[ticket].state, State::InRound);
        let mut queues = keys.iter().filter_map(|key| table.queues.get(key));
        queues.any(|queue| queue.is_due || queue.tickets.first().is_some_and(is_in_round))
    }

    /// Adds a client to the queues of its keys. A new queue starts as due, because a change of its key before the queue
    /// existed was not recorded.
    pub fn join(&self, request: Request) -> Ticket {
        let mut table = self.0.lock();
        let ticket = table.next_ticket;
        table.next_ticket += 1;
        for key in &request.keys {
            let new = WaitQueue { tickets: BTreeSet::new(), is_due: true, round_commands: 1 };
            table.queues.entry(key.clone()).or_insert(new).tickets.insert(ticket);
        }
        table.waiters.insert(ticket, Waiter { request, state: State::Parked });
        ticket
    }

    pub fn note_changes<'a>(&self, db: usize, keys: impl Iterator<Item = &'a Bytes>) {
        let mut table = self.0.lock();
        if !table.queues.is_empty() {
            for key in keys {
                let first = ((db, key.clone()), Interest::Element);
                let later = table.queues.range(&first..).map(|(queue, _)| queue);
                let queues: Vec<QueueKey> = later.take_while(|queue| queue.0 == first.0).cloned().collect();
                for queue in &queues {
                    table.make_due(queue);
                }
            }
        }
    }

    /// Makes every queue of a database due, because any of its keys may have changed.
    pub fn note_gap(&self, db: usize) {
        let mut table = self.0.lock();
        let keys: Vec<QueueKey> = table.queues.keys().filter(|(key, _)| key.0 == db).cloned().collect();
        for key in &keys {
            table.make_due(key);
        }
    }

    pub fn status(&self, ticket: Ticket) -> Status {
        let table = self.0.lock();
        if matches!(table.waiters[&ticket].state, State::Served(..)) {
            Status::Leave
        } else if table.due_keys(ticket).is_empty() {
            Status::Wait
        } else {
            Status::Lead
        }
    }

    /// Starts a round that the client leads. Returns `None` unless the client is first in a due queue.
    pub fn start_round(&self, ticket: Ticket) -> Option<Round<'_>> {
        let mut guard = self.0.lock();
        let table = &mut *guard;
        let keys = table.due_keys(ticket);
        let queue = &table.queues[keys.first()?];
        let group = table.waiters[&ticket].request.group;
        let mut members = Vec::new();
        let mut commands = Vec::new();
        let mut pops = Vec::new();
        for member in queue.tickets.iter().take(queue.round_commands) {
            let Some(waiter) = table.waiters.get_mut(member) else { break };
            if !matches!(waiter.state, State::Parked) || waiter.request.group != group {
                break;
            }
            waiter.state = State::InRound;
            members.push(*member);
            commands.push(waiter.request.command.clone());
            pops.push(waiter.request.pop.clone());
        }
        for key in &keys {
            if let Some(queue) = table.queues.get_mut(key) {
                queue.is_due = false;
            }
        }
        let outcomes = vec![Outcome::Served(Reply::Error(ABANDONED)); members.len()];
        Some(Round { queues: self, members, keys, commands, pops, outcomes, tokens: Tokens::new() })
    }

    /// Ends a wait. `None` while its command is in a round, whose end wakes the client.
    pub fn leave(&self, ticket: Ticket) -> Option<Departure> {
        let mut table = self.0.lock();
        if matches!(table.waiters[&ticket].state, State::InRound) { None } else { table.remove(ticket) }
    }

    /// Ends a wait, if it still exists, for a client that takes no reply.
    pub fn abandon(&self, ticket: Ticket) {
        self.0.lock().remove(ticket);
    }
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        let mut table = self.queues.0.lock();
        let is_served = |outcome: &Outcome| matches!(outcome, Outcome::Served(_));
        let next_size = if self.outcomes.iter().all(is_served) { 2 * self.outcomes.len() } else { 1 };
        for key in &self.keys {
            if let Some(queue) = table.queues.get_mut(key) {
                queue.round_commands = next_size.min(ROUND_COMMANDS_MAX);
            }
        }
        for (ticket, outcome) in self.members.iter().zip(self.outcomes.drain(..)) {
            let Some(waiter) = table.waiters.get_mut(ticket) else { continue };
            waiter.request.wake.notify_one();
            waiter.state = State::Parked;
            match outcome {
                Outcome::Served(reply) => {
                    waiter.state = State::Served(reply, self.tokens.clone());
                    let keys = std::mem::take(&mut waiter.request.keys);
                    table.unlink(*ticket, keys);
                }
                Outcome::Empty => {
                    waiter.request.has_tried = true;
                    self.keys.retain(|key| !waiter.request.keys.contains(key));
                }
                Outcome::NotRun => {}
            }
        }
        for key in &self.keys {
            table.make_due(key);
        }
    }
}
