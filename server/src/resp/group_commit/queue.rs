//! Group commit for scripts with the same first key, which would only conflict if they ran at once.
//!
//! They wait in turn. The connection whose turn it is runs the waiting scripts of its user after its own, and commits
//! them as one transaction. The queue only saves work: the commit still checks every read.
//!
//! **Invariant.** Scripts are combined only if their callers have the same grants, and only before their reads.

use crate::resp::{
    commands::Command,
    evaluation::Evaluation,
    reply::{Code, Error, Reply, Result},
    store::Store,
    transaction::Transaction,
    view::Key,
};
use kvorum_api::SessionToken;
use parking_lot::Mutex;
use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};
use tokio::{
    sync::{self, MutexGuard, oneshot},
    time::{Instant, timeout, timeout_at},
};

/// No further connection is added to a commit that has this many scripts.
const COMBINED_MAX: usize = 256;
/// A transaction that takes longer goes on beside the next one.
const TURN_TIME_MAX: Duration = Duration::from_secs(1);

const NO_TURN: Error = Error::coded(Code::TryAgain, "other scripts on its first key took too long: send it again");

/// Callers whose scripts may run under the credential of any one of them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Group {
    /// The user, with the scope of its token.
    id_space: u128,
    /// Set if the audit log must name the connection of each access.
    connection: Option<u64>,
}

impl Group {
    /// Fails unless the caller's credential is valid now.
    pub fn of(store: &Store) -> Result<Group> {
        let authorizer = store.caller.authorizer()?;
        let connection = if authorizer.audits_data() { Some(store.link.id) } else { None };
        Ok(Group { id_space: authorizer.id_space(), connection })
    }
}

/// The scripts of one connection.
struct Waiter {
    connection: u64,
    group: Group,
    commands: Vec<Command>,
    answer: oneshot::Sender<Answer>,
}

struct Answer {
    /// As [`run_together`] returns it.
    result: Result<Option<Vec<Reply>>>,
    /// Those of the session that has committed.
    tokens: BTreeMap<String, Arc<SessionToken>>,
}

#[derive(Default)]
struct Queue {
    turn: sync::Mutex<()>,
    waiters: Mutex<Vec<Waiter>>,
}

/// The queues that are in use, each with the number of its places.
#[derive(Default)]
pub struct Queues(Mutex<BTreeMap<Key, (Arc<Queue>, usize)>>);

/// Keeps a key's queue in existence.
pub struct Place<'a> {
    queues: &'a Queues,
    key: Key,
    queue: Arc<Queue>,
}

impl Queues {
    pub fn enter(&self, key: Key) -> Place<'_> {
        let mut queues = self.0.lock();
        let (queue, places) = queues.entry(key.clone()).or_default();
        *places += 1;
        Place { queues: self, key, queue: queue.clone() }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        match queues.get_mut(&self.key) {
            Some((_, places @ 2..)) => *places -= 1,
            _ => drop(queues.remove(&self.key)),
        }
    }
}

impl Place<'_> {
    /// Runs a transaction that cannot be combined with others.
    pub async fn run_in_turn(self, transaction: Transaction<'_>, deadline: Instant) -> Result<Option<Evaluation>> {
        let turn = timeout_at(deadline, self.queue.turn.lock()).await.map_err(|_| NO_TURN)?;
        during_turn(turn, Box::pin(transaction.run())).await
    }

    /// As [`run_together`], but in one transaction with the waiting scripts of the same group.
    pub async fn combine(
        self,
        store: &mut Store,
        group: Group,
        commands: &[Command],
        deadline: Instant,
    ) -> Result<Option<Vec<Reply>>> {
        let connection = store.link.id;
        let (answer, mut answered) = oneshot::channel();
        self.queue.waiters.lock().push(Waiter { connection, group, commands: commands.to_vec(), answer });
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
        let answer = answer.map_err(|_| Error::coded(Code::Unknown, "the connection that ran the script has ended"))?;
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
        let mut count = own.commands.len();
        let joins = |waiter: &mut Waiter| {
            let is_taken = waiter.group == group && count < COMBINED_MAX;
            if is_taken {
                count += waiter.commands.len();
            }
            is_taken
        };
        let mut members = vec![own];
        members.extend(self.queue.waiters.lock().extract_if(.., joins));
        members
    }

    /// Runs the scripts of a group, and answers each of its members.
    async fn lead(&self, store: &mut Store, own: Waiter) {
        let mut commands = Vec::new();
        let mut members = Vec::new();
        for waiter in self.take_group(own) {
            members.push((waiter.answer, waiter.commands.len()));
            commands.extend(waiter.commands);
        }
        let mut result = run_together(store, self.key.0, &commands).await.map(|replies| replies.map(Vec::into_iter));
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

/// Runs scripts as one transaction, and returns their replies. `None` if it was refused, which may be the fault of one
/// of them: nothing is written, and each must run alone.
pub async fn run_together(store: &mut Store, db: usize, commands: &[Command]) -> Result<Option<Vec<Reply>>> {
    let is_combined = commands.len() > 1;
    let transaction = Transaction { store: &mut *store, db, commands, watches: None };
    match Box::pin(transaction.run()).await {
        Ok(evaluation) => {
            if is_combined {
                store.server.scripts.combined.increment(commands.len() as u64);
            }
            Ok(Some(evaluation.expect("no key is watched").replies))
        }
        Err(error) if is_combined && !matches!(error.code, Code::TryAgain | Code::Unknown) => Ok(None),
        Err(error) => Err(error),
    }
}
