//! The queues of hot keys, whose commands would only conflict if they ran at once.
//!
//! They wait in turn. The batch whose turn it is runs the waiting batches of its user after its own, and commits
//! them as one transaction. The queue only saves work: the commit still checks every read.
//!
//! Most of a small write's CPU time goes into its transaction. So lone writes and pipelines to different keys of a
//! shard share one too, if they get their turns at the same moment. Two pipelines of many keys often have one in
//! common, and one of them would be evaluated in vain. So a batch waits for the running transactions that have claimed
//! one of its keys, and for no other commit of the shard.
//!
//! **Invariant.** Commands are combined only if their callers have the same grants, and only before their reads.

use super::{
    Batch, Outcome, WITHDRAWN,
    claims::{Claim, Claims},
};
use crate::{
    engine::{
        table::Command,
        transaction::{Execution, Transaction},
    },
    reply::{Code, Error, Result},
    store::{Store, only_shard},
};
use bytes::Bytes;
use kvorum_api::{SessionToken, ShardId, frame::Operation, limits::TXN_OPERATIONS_MAX};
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

/// The weight of the commands of several connections in one commit. A leader reads this many keys without a read round.
const COMBINED_WEIGHT_MAX: usize = TXN_OPERATIONS_MAX;
/// How long a batch keeps its turn and its claim. A transaction that takes longer continues, but the next one starts
/// beside it.
const TURN_TIME_MAX: Duration = Duration::from_secs(1);

const NO_TURN: Error = Error::coded(Code::TryAgain, "other commands on its key took too long: send it again");

/// Callers whose commands may run under the credential of any one of them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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
    /// Whether it shares its transaction with no other batch.
    is_exclusive: bool,
    /// In the queue of a shard: the batches that it has taken along from the queue of its key. `weight` includes them.
    followers: Vec<Waiter>,
    /// In the queue of a shard: its keys and those of its followers.
    keys: Vec<Bytes>,
    answer: oneshot::Sender<Answer>,
}

enum Answer {
    /// The result, and the tokens of the session that has committed.
    Done(Result<Outcome>, BTreeMap<String, Arc<SessionToken>>),
    /// The transaction had no effect, which may be the fault of another batch. This one must run without the others.
    RunAlone,
}

/// `None` if the task that had taken the batch has ended.
type Answered = Option<Answer>;

#[derive(Default)]
struct Queue {
    /// In the queue of a key, the right to run. In that of a shard, the right to wait for claimed keys.
    turn: sync::Mutex<()>,
    waiters: Mutex<Vec<Waiter>>,
    claims: Claims,
}

/// The queues that are in use, each with the number of its places.
type QueueTable<K> = Mutex<BTreeMap<(usize, K), (Arc<Queue>, usize)>>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ShardQueueId {
    shard: ShardId,
    group: Group,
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

    /// Returns `own` and the waiters that can share its transaction, which leave the queue. `admits` has the last word
    /// on each.
    fn take_group(&self, own: Waiter, mut admits: impl FnMut(&Waiter) -> bool) -> Vec<Waiter> {
        if own.is_exclusive {
            return vec![own];
        }
        let group = own.group;
        let mut weight = own.weight;
        let joins = |waiter: &mut Waiter| {
            let fits = waiter.group == group && !waiter.is_exclusive && weight + waiter.weight <= COMBINED_WEIGHT_MAX;
            let is_taken = fits && admits(waiter);
            if is_taken {
                weight += waiter.weight;
            }
            is_taken
        };
        let mut members = vec![own];
        members.extend(self.waiters.lock().extract_if(.., joins));
        members
    }

    /// Takes a batch out of the queue of a shard, once `claim` has its keys. `None` if another connection has taken the
    /// batch, or if it was answered because `deadline` has passed.
    async fn claim_keys(&self, batch: &Arc<Batch>, claim: &mut Claim<'_>, deadline: Instant) -> Option<Waiter> {
        {
            let mut waiters = self.waiters.lock();
            let index = waiters.iter().position(|waiter| Arc::ptr_eq(&waiter.batch, batch))?;
            if claim.try_add(&waiters[index].keys) {
                return Some(waiters.remove(index));
            }
        }
        let turn = timeout_at(deadline, self.turn.lock()).await;
        let own = self.remove(batch)?;
        if turn.is_err() {
            for member in own.with_followers() {
                member.send(Answer::Done(Err(NO_TURN), BTreeMap::new()));
            }
            return None;
        }
        // A batch that does not get its keys in time starts without them, and may then lose a conflict.
        let _ = timeout(TURN_TIME_MAX, claim.add(&own.keys)).await;
        Some(own)
    }
}

impl Waiter {
    /// Makes a group one waiter, so that another connection takes all of it or nothing.
    fn of_group(mut members: Vec<Waiter>) -> Waiter {
        let keys = members.iter().flat_map(|member| member.batch.keys()).cloned().collect();
        let weight = members.iter().map(|member| member.weight).sum();
        let first = members.remove(0);
        Waiter { weight, followers: members, keys, ..first }
    }

    fn with_followers(mut self) -> impl Iterator<Item = Waiter> {
        let followers = std::mem::take(&mut self.followers);
        std::iter::once(self).chain(followers)
    }

    fn send(self, answer: Answer) {
        drop(self.answer.send(answer));
    }

    fn finish(self, store: &Store, result: Result<Outcome>) {
        self.send(Answer::Done(result, store.session.tokens()));
    }
}

/// Runs a batch on this node, in the queue of one of `keys`.
pub async fn run(store: &mut Store, batch: &Arc<Batch>, keys: BTreeSet<Bytes>, deadline: Instant) -> Result<Outcome> {
    let server = store.server.clone();
    let group = Group::of(store, batch.db)?;
    let place = Place::enter(&server.queues.by_key, batch.db, keys);
    let capped = |deadline: Instant| deadline.min(batch.deadline().unwrap_or(deadline));
    let mut deadline = capped(deadline);
    let mut is_exclusive = batch.is_exclusive;
    loop {
        let (answer, answered) = oneshot::channel();
        let own = Waiter {
            group,
            batch: batch.clone(),
            weight: batch.weight(),
            is_exclusive,
            followers: Vec::new(),
            keys: Vec::new(),
            answer,
        };
        let answer = match &place {
            Some(place) => run_in_turn(store, &place.queue, own, answered, deadline).await,
            None => {
                run_group(store, vec![own]).await;
                answered.await.ok()
            }
        };
        match answer {
            Some(Answer::Done(result, tokens)) => {
                store.session.adopt(tokens);
                return result;
            }
            Some(Answer::RunAlone) => {
                is_exclusive = true;
                // Another batch may have used up the time.
                deadline = capped(Instant::now() + store.timeout());
            }
            None => return Err(Error::coded(Code::Unknown, "the connection that ran the command has ended")),
        }
    }
}

/// Waits in the queue of a key, until the batch has its turn or another connection has run it.
async fn run_in_turn(
    store: &mut Store,
    queue: &Queue,
    own: Waiter,
    mut answered: oneshot::Receiver<Answer>,
    deadline: Instant,
) -> Answered {
    let batch = own.batch.clone();
    queue.waiters.lock().push(own);
    let turn = tokio::select! {
        biased;
        answer = &mut answered => return answer.ok(),
        turn = timeout_at(deadline, queue.turn.lock()) => turn,
    };
    match (queue.remove(&batch), turn) {
        (Some(own), Ok(turn)) => {
            let members = queue.take_group(own, |_| true);
            return during_turn(turn, run_in_shard(store, members, answered, deadline)).await;
        }
        (Some(own), Err(_)) if batch.is_withdrawn() => own.finish(store, Ok(Outcome::Withdrawn)),
        (Some(own), Err(_)) => own.finish(store, Err(NO_TURN)),
        // Another connection has taken the batch into its transaction, and will answer it.
        (None, turn) => drop(turn),
    }
    answered.await.ok()
}

/// Runs the group of a key's queue, and returns the answer to its first member. If it can, the group shares a
/// transaction with the writes that other connections have ready for the same shard.
async fn run_in_shard(
    store: &mut Store,
    members: Vec<Waiter>,
    mut answered: oneshot::Receiver<Answer>,
    deadline: Instant,
) -> Answered {
    let server = store.server.clone();
    let batch = members[0].batch.clone();
    let is_common = |id: &ShardQueueId| members[1..].iter().all(|it| shard_queue_of(store, it).as_ref() == Some(id));
    let id = shard_queue_of(store, &members[0]).filter(is_common);
    let place = Place::enter(&server.queues.by_shard, batch.db, BTreeSet::from_iter(id));
    let Some(Place { queue, .. }) = &place else {
        run_group(store, members).await;
        return answered.await.ok();
    };
    queue.waiters.lock().push(Waiter::of_group(members));
    // Yielding lets the other connections that have input add their writes to the queue first.
    tokio::task::yield_now().await;
    let mut claim = queue.claims.open();
    let own = tokio::select! {
        biased;
        answer = &mut answered => return answer.ok(),
        own = queue.claim_keys(&batch, &mut claim, deadline) => own,
    };
    if let Some(own) = own {
        let taken = queue.take_group(own, |waiter| claim.try_add(&waiter.keys));
        let members = taken.into_iter().flat_map(Waiter::with_followers).collect();
        during_turn(claim, run_group(store, members)).await;
    }
    answered.await.ok()
}

/// The shard queue for a batch whose commands each write one key; `None` if the batch is likely to delay the writes
/// that would share its transaction.
fn shard_queue_of(store: &Store, waiter: &Waiter) -> Option<ShardQueueId> {
    let server = &store.server;
    let batch = &waiter.batch;
    // While the time is in doubt, the other writes would share the `TRYAGAIN` of a command that needs it.
    let is_in_doubt = server.frontend.node.time_doubt().is_some();
    if waiter.is_exclusive || !batch.pops.is_empty() || !waiter.group.is_shared() || is_in_doubt {
        return None;
    }
    let mut scripts = batch.commands.iter().filter(|command| command.spec.is_eval()).map(|command| &command.args[1]);
    let script = scripts.next();
    if !batch.commands.iter().all(is_small_write) || scripts.any(|other| Some(other) != script) {
        return None;
    }
    let key = batch.keys().next()?;
    // A lone write of a string is a cheap plain write, and a lone write of a contended key waits for a reservation.
    // Contended keys do not keep a pipeline out, because it would then cause the next conflict in the shard.
    if let [Command { spec, .. }] = batch.commands.as_slice() {
        let is_contended = server.contention.includes_any(std::iter::once((batch.db, key.clone())));
        if is_contended || !(spec.is_eval() || spec.is_collection()) {
            return None;
        }
    }
    let table = server.frontend.router.table();
    let shard = only_shard(table.keyspace(&server.databases[batch.db]).ok()?, batch.keys())?;
    if !server.leads_without_locks(&*server.route_of(batch.db, key)?) {
        return None;
    }
    Some(ShardQueueId { shard, group: waiter.group, script: script.cloned() })
}

/// Whether a command may write one key, and neither reads a whole collection nor uses other shards, as `SORT BY` and
/// `MOVE` may.
fn is_small_write(Command { spec, args }: &Command) -> bool {
    spec.may_contend() && spec.keys_in(args).count() == 1 && !matches!(spec.name, "sort" | "lrem" | "linsert" | "move")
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
            // A pipeline joins others although one of its keys is contended, and may have waited for that key in vain.
            let has_pipeline = batches.len() > 1 && batches.iter().any(|batch| batch.commands.len() > 1);
            for member in members {
                if error.code == Code::TryAgain && has_pipeline {
                    member.send(Answer::RunAlone);
                } else if !is_refused {
                    member.finish(store, Err(error.clone()));
                } else if batches.len() > 1 && member.batch.commands.len() > 1 {
                    member.send(Answer::RunAlone);
                } else {
                    member.finish(store, Ok(Outcome::Refused));
                }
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
