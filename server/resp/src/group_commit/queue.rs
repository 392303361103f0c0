//! The queues of hot keys, whose commands would only conflict if they ran at once.
//!
//! They wait in turn. The connection whose turn it is runs the waiting commands of its user after its own, and commits
//! them as one transaction. The queue only saves work: the commit still checks every read.
//!
//! **Invariant.** Commands are combined only if their callers have the same grants, and only before their reads.

use super::weight;
use crate::{
    commands::Command,
    evaluation::Evaluation,
    reply::{Code, Error, Reply, Result},
    store::Store,
    transaction::Transaction,
    view::Key,
};
use bytes::Bytes;
use kvorum_api::{SessionToken, frame::Operation};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{self, MutexGuard, oneshot},
    time::{Instant, timeout, timeout_at},
};

/// The [`weight`] of the commands of several connections in one commit.
const COMBINED_WEIGHT_MAX: usize = 1_024;
/// A transaction that takes longer goes on beside the next one.
const TURN_TIME_MAX: Duration = Duration::from_secs(1);

const NO_TURN: Error = Error::coded(Code::TryAgain, "other commands on its key took too long: send it again");

/// Callers whose commands may run under the credential of any one of them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Group {
    /// The user, with the scope of its token.
    id_space: u128,
    /// Set for a connection that shares no transaction.
    connection: Option<u64>,
}

impl Group {
    /// Fails unless the caller's credential is valid now.
    pub fn of(store: &Store, db: usize) -> Result<Group> {
        let authorizer = store.caller.authorizer()?;
        let growth = Operation::Increment { key: Bytes::new(), delta: 1, return_previous: false };
        let is_over_quota = authorizer.check_room(&store.server.databases[db], &[growth]).is_err();
        // The audit log names the connection of each access, tracking tells a connection's own writes from others, and
        // a push that the quota refuses must not stop the pops that make room.
        let is_alone = authorizer.audits_data() || store.is_tracking || is_over_quota;
        let connection = if is_alone { Some(store.link.id) } else { None };
        Ok(Group { id_space: authorizer.id_space(), connection })
    }
}

/// The commands of one connection.
struct Waiter {
    connection: u64,
    group: Group,
    commands: Vec<Command>,
    weight: usize,
    answer: oneshot::Sender<Answer>,
}

struct Answer {
    /// As [`run_together`] returns it.
    result: Result<Option<Vec<Reply>>>,
    /// The tokens of the session that has committed.
    tokens: BTreeMap<String, Arc<SessionToken>>,
}

#[derive(Default)]
struct Queue {
    turn: sync::Mutex<()>,
    waiters: Mutex<Vec<Waiter>>,
}

pub struct Queues {
    /// The queues that are in use, each with the number of its places.
    by_key: Mutex<BTreeMap<Key, (Arc<Queue>, usize)>>,
    combined_scripts: metrics::Counter,
    combined_commands: metrics::Counter,
}

/// Keeps the queues of some keys in existence, and waits in one of them.
pub struct Place<'a> {
    queues: &'a Queues,
    db: usize,
    keys: BTreeSet<Bytes>,
    queue: Arc<Queue>,
}

impl Default for Queues {
    fn default() -> Self {
        Queues {
            by_key: Mutex::default(),
            combined_scripts: metrics::counter!("kv_server_redis_scripts_combined_total"),
            combined_commands: metrics::counter!("kv_server_redis_commands_combined_total"),
        }
    }
}

impl Queues {
    /// Chooses the key that most connections want, so that a job's own key does not hide the list that all jobs share.
    /// `None` if there are no keys.
    pub fn enter(&self, db: usize, keys: BTreeSet<Bytes>) -> Option<Place<'_>> {
        let mut queues = self.by_key.lock();
        let mut busiest = None;
        let mut most_places = 0;
        for key in &keys {
            let (queue, places) = queues.entry((db, key.clone())).or_default();
            *places += 1;
            if *places > most_places {
                most_places = *places;
                busiest = Some(queue.clone());
            }
        }
        let queue = busiest?;
        Some(Place { queues: self, db, keys, queue })
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut queues = self.queues.by_key.lock();
        for key in std::mem::take(&mut self.keys) {
            let key = (self.db, key);
            match queues.get_mut(&key) {
                Some((_, places @ 2..)) => *places -= 1,
                _ => drop(queues.remove(&key)),
            }
        }
    }
}

impl Place<'_> {
    /// Runs a transaction that cannot be combined with others.
    pub async fn run_in_turn(self, transaction: Transaction<'_>, deadline: Instant) -> Result<Option<Evaluation>> {
        let turn = timeout_at(deadline, self.queue.turn.lock()).await.map_err(|_| NO_TURN)?;
        during_turn(turn, Box::pin(transaction.run())).await
    }

    /// As [`run_together`], but in one transaction with the waiting commands of the same group.
    pub async fn combine(
        self,
        store: &mut Store,
        group: Group,
        commands: &[Command],
        deadline: Instant,
    ) -> Result<Option<Vec<Reply>>> {
        let connection = store.link.id;
        let (answer, mut answered) = oneshot::channel();
        let weight = commands.iter().map(weight).sum();
        self.queue.waiters.lock().push(Waiter { connection, group, commands: commands.to_vec(), weight, answer });
        let answer = tokio::select! {
            biased;
            answer = &mut answered => answer,
            turn = timeout_at(deadline, self.queue.turn.lock()) => {
                match (self.withdraw(connection), turn) {
                    (Some(own), Ok(turn)) => during_turn(turn, self.lead(store, own)).await,
                    (Some(_), Err(_)) => return Err(NO_TURN),
                    // Another connection is running them.
                    (None, turn) => drop(turn),
                }
                answered.await
            }
        };
        let answer =
            answer.map_err(|_| Error::coded(Code::Unknown, "the connection that ran the command has ended"))?;
        store.session.adopt(answer.tokens);
        answer.result
    }

    fn withdraw(&self, connection: u64) -> Option<Waiter> {
        let mut waiters = self.queue.waiters.lock();
        let index = waiters.iter().position(|waiter| waiter.connection == connection)?;
        Some(waiters.remove(index))
    }

    /// `own`, and the waiters that join it.
    fn take_group(&self, own: Waiter) -> Vec<Waiter> {
        let group = own.group;
        let mut weight = own.weight;
        let joins = |waiter: &mut Waiter| {
            let is_taken = waiter.group == group && weight + waiter.weight <= COMBINED_WEIGHT_MAX;
            if is_taken {
                weight += waiter.weight;
            }
            is_taken
        };
        let mut members = vec![own];
        members.extend(self.queue.waiters.lock().extract_if(.., joins));
        members
    }

    /// Runs the commands of a group, and answers each of its members.
    async fn lead(&self, store: &mut Store, own: Waiter) {
        let mut commands = Vec::new();
        let mut members = Vec::new();
        for waiter in self.take_group(own) {
            members.push((waiter.answer, waiter.commands.len()));
            commands.extend(waiter.commands);
        }
        let mut result = run_together(store, self.db, &commands).await.map(|replies| replies.map(Vec::into_iter));
        for (answer, count) in members {
            let result = match &mut result {
                Ok(Some(replies)) => Ok(Some(replies.take(count).collect())),
                Ok(None) => Ok(None),
                Err(error) => Err(error.clone()),
            };
            drop(answer.send(Answer { result, tokens: store.session.tokens() }));
        }
    }
}

async fn during_turn<T>(turn: MutexGuard<'_, ()>, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    if let Ok(output) = timeout(TURN_TIME_MAX, &mut work).await {
        return output;
    }
    drop(turn);
    work.await
}

/// Runs commands as one transaction, and returns their replies. `None` if it was refused, which may be the fault of one
/// of them: nothing is written, and each must run alone.
pub async fn run_together(store: &mut Store, db: usize, commands: &[Command]) -> Result<Option<Vec<Reply>>> {
    let is_combined = commands.len() > 1;
    let transaction = Transaction { store: &mut *store, db, commands, watches: None };
    match Box::pin(transaction.run()).await {
        Ok(evaluation) => {
            if is_combined {
                let scripts = commands.iter().filter(|command| command.spec.is_eval()).count();
                store.server.queues.combined_scripts.increment(scripts as u64);
                store.server.queues.combined_commands.increment((commands.len() - scripts) as u64);
            }
            Ok(Some(evaluation.expect("no key is watched").replies))
        }
        Err(error) if is_combined && !matches!(error.code, Code::TryAgain | Code::Unknown) => Ok(None),
        Err(error) => Err(error),
    }
}
