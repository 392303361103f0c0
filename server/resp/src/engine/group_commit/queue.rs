//! The queues of hot keys, whose commands would only conflict if they ran at once.
//!
//! They wait in turn. The batch whose turn it is runs the waiting batches of its user after its own, and commits
//! them as one transaction. The queue only saves work: the commit still checks every read.
//!
//! Most of a small write's CPU time goes into its transaction. So lone writes to different keys of a shard share
//! one too, if they get their turns at the same moment. They wait for no earlier commit of the shard.
//!
//! **Invariant.** Commands are combined only if their callers have the same grants, and only before their reads.

use super::{Batch, Outcome, WITHDRAWN};
use crate::{
    engine::{
        table::Command,
        transaction::{Execution, Transaction},
    },
    reply::{Code, Error, Result},
    store::Store,
};
use bytes::Bytes;
use kvorum_api::{SessionToken, ShardId, frame::Operation};
use parking_lot::Mutex;
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{self, oneshot},
    time::{Instant, timeout, timeout_at},
};

/// The weight of the commands of several connections in one commit.
const COMBINED_WEIGHT_MAX: usize = 1_024;
/// How long a batch keeps its turn. A transaction that takes longer continues, but the next one starts beside it.
const TURN_TIME_MAX: Duration = Duration::from_secs(1);

const NO_TURN: Error = Error::coded(Code::TryAgain, "other commands on its key took too long: send it again");

/// Callers whose commands may run under the credential of any one of them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Group {
    /// The user, with the scope of its token.
    id_space: u128,
    /// The generation of the numbering, by which commands find the databases that they name.
    generation: u64,
    /// Set for a connection that shares no transaction.
    connection: Option<u64>,
}

impl Group {
    /// Fails unless the caller's credential is valid now.
    pub fn of(store: &Store, db: usize) -> Result<Group> {
        let authorizer = store.caller.authorizer()?;
        let growth = Operation::Increment { key: Bytes::new(), delta: 1, return_previous: false };
        let is_over_quota = authorizer.check_room(&store.server.databases[db], &[growth]).is_err();
        // Three kinds of connection share no transaction. The audit log must name the connection of each access.
        // Tracking must tell a connection's own writes from others. Over quota, a refused push must not fail the pops
        // that would make room.
        let is_alone = authorizer.audits_data() || store.is_tracking || is_over_quota;
        let connection = if is_alone { Some(store.link.id) } else { None };
        Ok(Group { id_space: authorizer.id_space(), generation: store.numbering.generation, connection })
    }

    pub fn is_shared(self) -> bool {
        self.connection.is_none()
    }
}

struct Waiter {
    group: Group,
    batch: Arc<Batch>,
    weight: usize,
    answer: oneshot::Sender<Answer>,
}

struct Answer {
    result: Result<Outcome>,
    /// The tokens of the session that has committed.
    tokens: BTreeMap<String, Arc<SessionToken>>,
}

#[derive(Default)]
struct Queue {
    turn: sync::Mutex<()>,
    waiters: Mutex<Vec<Waiter>>,
}

/// The queues that are in use, each with the number of its places.
type QueueTable<K> = Mutex<BTreeMap<(usize, K), (Arc<Queue>, usize)>>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ShardQueueId {
    shard: ShardId,
    /// A script's text or digest. A script may be slow or read other shards, so it shares only with its own calls.
    script: Option<Bytes>,
}

pub struct Queues {
    by_key: QueueTable<Bytes>,
    by_shard: QueueTable<ShardQueueId>,
    combined_scripts: metrics::Counter,
    combined_commands: metrics::Counter,
}

/// Keeps the queues of some keys in existence, and waits in one of them.
struct Place<'a, K: Ord> {
    table: &'a QueueTable<K>,
    db: usize,
    keys: BTreeSet<K>,
    queue: Arc<Queue>,
}

impl Default for Queues {
    fn default() -> Self {
        Queues {
            by_key: Mutex::default(),
            by_shard: Mutex::default(),
            combined_scripts: metrics::counter!("kv_server_redis_scripts_combined_total"),
            combined_commands: metrics::counter!("kv_server_redis_commands_combined_total"),
        }
    }
}

impl<'a, K: Ord + Clone> Place<'a, K> {
    /// Chooses the key that most connections want, so that a job's own key does not hide the list that all jobs share.
    /// `None` if there are no keys.
    fn enter(table: &'a QueueTable<K>, db: usize, keys: BTreeSet<K>) -> Option<Self> {
        let mut queues = table.lock();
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
        Some(Place { table, db, keys, queue })
    }
}

impl<K: Ord> Drop for Place<'_, K> {
    fn drop(&mut self) {
        let mut queues = self.table.lock();
        for key in std::mem::take(&mut self.keys) {
            let key = (self.db, key);
            match queues.get_mut(&key) {
                Some((_, places @ 2..)) => *places -= 1,
                _ => drop(queues.remove(&key)),
            }
        }
    }
}

impl Queue {
    fn remove(&self, batch: &Arc<Batch>) -> Option<Waiter> {
        let mut waiters = self.waiters.lock();
        let index = waiters.iter().position(|waiter| Arc::ptr_eq(&waiter.batch, batch))?;
        Some(waiters.remove(index))
    }

    /// Returns `own` and the waiters that can share its transaction, which leave the queue.
    fn take_group(&self, own: Waiter) -> Vec<Waiter> {
        if own.batch.is_exclusive {
            return vec![own];
        }
        let group = own.group;
        let mut weight = own.weight;
        let joins = |waiter: &mut Waiter| {
            let is_taken =
                waiter.group == group && !waiter.batch.is_exclusive && weight + waiter.weight <= COMBINED_WEIGHT_MAX;
            if is_taken {
                weight += waiter.weight;
            }
            is_taken
        };
        let mut members = vec![own];
        members.extend(self.waiters.lock().extract_if(.., joins));
        members
    }
}

impl Waiter {
    fn finish(self, store: &Store, result: Result<Outcome>) {
        drop(self.answer.send(Answer { result, tokens: store.session.tokens() }));
    }
}

/// Runs a batch on this node, in the queue of one of `keys`.
pub async fn run(store: &mut Store, batch: &Arc<Batch>, keys: BTreeSet<Bytes>, deadline: Instant) -> Result<Outcome> {
    let server = store.server.clone();
    let (answer, mut answered) = oneshot::channel();
    let own = Waiter { group: Group::of(store, batch.db)?, batch: batch.clone(), weight: batch.weight(), answer };
    let place = Place::enter(&server.queues.by_key, batch.db, keys);
    let answer = if let Some(Place { queue, .. }) = &place {
        queue.waiters.lock().push(own);
        let deadline = deadline.min(batch.deadline().unwrap_or(deadline));
        tokio::select! {
            biased;
            answer = &mut answered => answer,
            turn = timeout_at(deadline, queue.turn.lock()) => {
                match (queue.remove(batch), turn) {
                    (Some(own), Ok(turn)) => {
                        let work = async {
                            let members = combine_in_shard(store, queue.take_group(own)).await;
                            run_group(store, members).await;
                            answered.await
                        };
                        during_turn(turn, work).await
                    }
                    (Some(_), Err(_)) if batch.is_withdrawn() => return Ok(Outcome::Withdrawn),
                    (Some(_), Err(_)) => return Err(NO_TURN),
                    // Another connection has taken the batch into its transaction, and will answer it.
                    (None, turn) => {
                        drop(turn);
                        answered.await
                    }
                }
            }
        }
    } else {
        run_group(store, vec![own]).await;
        answered.await
    };
    let answer = answer.map_err(|_| Error::coded(Code::Unknown, "the connection that ran the command has ended"))?;
    store.session.adopt(answer.tokens);
    answer.result
}

/// Adds the lone writes that other connections have ready for the same shard. Returns no members if another connection
/// has taken this write into its own transaction.
async fn combine_in_shard(store: &Store, mut members: Vec<Waiter>) -> Vec<Waiter> {
    let [only] = members.as_slice() else { return members };
    let batch = only.batch.clone();
    let ids = BTreeSet::from_iter(shard_queue_of(store, only));
    let Some(place) = Place::enter(&store.server.queues.by_shard, batch.db, ids) else { return members };
    place.queue.waiters.lock().append(&mut members);
    // Yielding lets the other connections that have input add their writes to the queue first.
    tokio::task::yield_now().await;
    match place.queue.remove(&batch) {
        Some(own) => place.queue.take_group(own),
        None => Vec::new(),
    }
}

/// The shard queue for a script or a collection write that names one key; `None` if the command is likely to delay the
/// writes that would share its transaction.
fn shard_queue_of(store: &Store, waiter: &Waiter) -> Option<ShardQueueId> {
    let server = &store.server;
    let batch = &waiter.batch;
    let [command] = batch.commands.as_slice() else { return None };
    let script = if command.spec.is_eval() { Some(command.args[1].clone()) } else { None };
    let is_shareable = script.is_some() || command.spec.is_collection();
    if !is_shareable || batch.is_exclusive || !batch.pops.is_empty() || !waiter.group.is_shared() {
        return None;
    }
    // A command stays alone if it reads a whole collection, may read other shards as `SORT BY` does, or runs while the
    // time is in doubt. The other writes would share its delay or its `TRYAGAIN`.
    if matches!(command.spec.name, "sort" | "lrem" | "linsert") || server.frontend.node.time_doubt().is_some() {
        return None;
    }
    let mut keys = batch.keys();
    let key = keys.next()?;
    if keys.next().is_some() || server.contention.includes_any(std::iter::once((batch.db, key.clone()))) {
        return None;
    }
    let route = server.route_of(batch.db, key)?;
    if server.leads_without_locks(&route) { Some(ShardQueueId { shard: route.row.shard, script }) } else { None }
}

/// Runs `work`, and gives up the guard `turn` if that takes long, as it does while an outcome is unknown.
pub async fn during_turn<T>(turn: impl Sized, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    if let Ok(output) = timeout(TURN_TIME_MAX, &mut work).await {
        return output;
    }
    drop(turn);
    work.await
}

/// Runs the batches of a group as one transaction, and answers each. If one is withdrawn, the others run again.
async fn run_group(store: &mut Store, mut members: Vec<Waiter>) {
    loop {
        let batches = remaining_batches(store, &mut members);
        let Some(first) = batches.first() else { return };
        let commands = commands_of(&batches);
        let watches = first.watches.as_ref();
        let is_combined = watches.is_none() && commands.len() > 1;
        let transaction =
            Transaction { store: &mut *store, db: first.db, commands: &commands, watches, batches: &batches };
        let result = Box::pin(transaction.run()).await;
        let error = match result {
            Ok(Some(execution)) => {
                if is_combined {
                    let scripts = commands.iter().filter(|command| command.spec.is_eval()).count();
                    store.server.queues.combined_scripts.increment(scripts as u64);
                    store.server.queues.combined_commands.increment((commands.len() - scripts) as u64);
                }
                return distribute(store, members, execution);
            }
            Ok(None) => return members.remove(0).finish(store, Ok(Outcome::WatchBroken)),
            Err(error) => error,
        };
        if error != WITHDRAWN {
            let is_refused = is_combined && !matches!(error.code, Code::TryAgain | Code::Unknown);
            for member in members {
                member.finish(store, if is_refused { Ok(Outcome::Refused) } else { Err(error.clone()) });
            }
            return;
        }
    }
}

/// Answers and removes the members that are withdrawn.
fn remaining_batches(store: &Store, members: &mut Vec<Waiter>) -> Vec<Arc<Batch>> {
    for member in members.extract_if(.., |member| member.batch.is_withdrawn()) {
        member.finish(store, Ok(Outcome::Withdrawn));
    }
    members.iter().map(|member| member.batch.clone()).collect()
}

fn commands_of(batches: &[Arc<Batch>]) -> Cow<'_, [Command]> {
    match batches {
        [only] => Cow::Borrowed(only.commands.as_slice()),
        _ => Cow::Owned(batches.iter().flat_map(|batch| &batch.commands).cloned().collect()),
    }
}

fn distribute(store: &Store, members: Vec<Waiter>, execution: Execution) {
    let Execution { mut evaluation, notes, written } = execution;
    let written = Arc::new(written);
    let mut all_replies = std::mem::take(&mut evaluation.replies).into_iter();
    let mut notes = notes.iter();
    for member in members {
        let replies = all_replies.by_ref().take(member.batch.commands.len()).collect();
        let outcome = if member.batch.origin.is_some() {
            Outcome::Encoded(notes.next().expect("a forwarded batch has a note").body.clone(), written.clone())
        } else {
            // A batch that selects a database or tracks keys never shares its transaction, so `db` and `tracked` are
            // its own.
            Outcome::Replies { replies, db: evaluation.db, tracked: std::mem::take(&mut evaluation.tracked) }
        };
        member.finish(store, Ok(outcome));
    }
}
