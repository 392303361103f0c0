//! Group commit: runs scripts and the commands of collections in shared transactions, and repeats them after outages.
//!
//! ```text
//!   a connection's consecutive commands, or its MULTI ─▶ retries ─▶ queue of a key ─▶ one transaction for the group
//! ```
//!
//! **Invariant.** Commands are repeated only after an attempt that certainly had no effect.

mod queue;

pub use queue::{Group, Queues};

use super::{
    client::Client,
    commands::Command,
    evaluation::Evaluation,
    pipeline::SEQUENTIAL_GETS_MAX,
    reply::{Code, Error, REPLY_BYTES_MAX, Reply, Result},
    scripts,
    store::{Store, only_shard},
    transaction::{Transaction, Watches},
};
use bytes::Bytes;
use kvorum_api::{Permission, backoff::Backoff};
use kvorum_server_core::access::Need;
use std::{collections::BTreeSet, slice, time::Duration};
use tokio::time::{Instant, sleep};

/// The [`weight`] of the commands that one connection adds to a shared transaction.
const PIPELINED_WEIGHT_MAX: usize = 256;
/// The keys among whose queues a connection chooses.
const CONTENDED_KEYS_MAX: usize = 8;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));

/// About how much work a command is: 1, or 4 for a script, and 1 more for each KiB of arguments.
fn weight(command: &Command) -> usize {
    let bytes: usize = command.args.iter().map(Bytes::len).sum();
    let base = if command.spec.is_eval() { 4 } else { 1 };
    base + (bytes >> 10)
}

/// Consecutive commands of a pipeline that have not run yet: only scripts, or none.
#[derive(Debug, Default)]
pub struct Pipelined {
    commands: Vec<Command>,
    weight: usize,
}

impl Pipelined {
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    pub fn has_collections(&self) -> bool {
        self.commands.first().is_some_and(|first| !first.spec.is_eval())
    }

    /// Whether a command can join those that it has.
    pub fn takes(&self, command: &Command) -> bool {
        self.commands.first().is_some_and(|first| first.spec.is_eval() == command.spec.is_eval())
            && self.weight + weight(command) <= PIPELINED_WEIGHT_MAX
    }

    pub fn add(&mut self, command: Command) {
        self.weight += weight(&command);
        self.commands.push(command);
    }
}

/// Runs the client's pipelined commands, and adds their replies to its output.
pub async fn finish_pipelined(client: &mut Client) {
    let commands = std::mem::take(&mut client.pipelined).commands;
    if are_few_scattered_reads(&client.store, client.db, &commands) {
        return finish_one_by_one(client, &commands).await;
    }
    let replies = match run_shared(client, &commands).await {
        Ok(Some(replies)) => replies,
        Ok(None) => return finish_one_by_one(client, &commands).await,
        Err(error) => vec![Reply::Error(error); commands.len()],
    };
    client.store.server.scripts.count_calls(&commands);
    for reply in &replies {
        client.output.reply(reply);
    }
}

/// Whether the commands cost less one by one than on a snapshot across shards, which is logged.
fn are_few_scattered_reads(store: &Store, db: usize, commands: &[Command]) -> bool {
    if !(2..=SEQUENTIAL_GETS_MAX).contains(&commands.len())
        || commands.iter().any(|command| command.spec.is_write() || command.spec.is_eval())
    {
        return false;
    }
    let keys = commands.iter().flat_map(|command| command.spec.keys_in(&command.args));
    let table = store.server.frontend.router.table();
    table.keyspace(&store.server.databases[db]).is_ok_and(|keyspace| only_shard(keyspace, keys).is_none())
}

async fn finish_one_by_one(client: &mut Client, commands: &[Command]) {
    for command in commands {
        if client.is_closing {
            break;
        }
        // The connection sends nothing until all of them are answered.
        let reply = if client.output.buffer.len() > 2 * REPLY_BYTES_MAX {
            Err(Error::fixed("the replies to pipelined commands exceed 128 MiB: send this one again"))
        } else {
            run_alone(client, command).await
        };
        client.output.reply(&reply.into());
    }
}

/// Runs a command, with those of other connections if it can.
pub async fn run(client: &mut Client, command: &Command) -> Result {
    match run_shared(client, slice::from_ref(command)).await? {
        Some(mut replies) => Ok(replies.remove(0)),
        None => run_alone(client, command).await,
    }
}

/// Runs a command in a transaction of its own.
pub async fn run_alone(client: &mut Client, command: &Command) -> Result {
    let replies = run_in_turn(client, slice::from_ref(command), None).await?;
    Ok(replies.expect("no key is watched").remove(0))
}

/// Runs the commands of a `MULTI`.
pub async fn exec(client: &mut Client, commands: &[Command], watches: &Watches) -> Result {
    if !scripts::is_among(commands) {
        client.store.caller.authorizer()?;
        if !commands.iter().any(writes_collection) {
            let transaction = Transaction { store: &mut client.store, db: client.db, commands, watches: Some(watches) };
            let Some(evaluation) = Box::pin(transaction.run()).await? else { return Ok(Reply::NullArray) };
            client.db = evaluation.db;
            return Ok(Reply::Array(evaluation.replies));
        }
        // The commands of a group run one after the other, so each member's are atomic.
        if watches.is_empty()
            && commands.iter().map(weight).sum::<usize>() <= PIPELINED_WEIGHT_MAX
            && commands.iter().all(|command| command.spec.name != "select")
            && let Some(replies) = run_shared(client, commands).await?
        {
            return Ok(Reply::Array(replies));
        }
    }
    let replies = run_in_turn(client, commands, Some(watches)).await?;
    Ok(replies.map_or(Reply::NullArray, Reply::Array))
}

/// `None` if nothing was written, and the commands must run without others.
async fn run_shared(client: &mut Client, commands: &[Command]) -> Result<Option<Vec<Reply>>> {
    let mut retries = Retries::new(&client.store);
    loop {
        let result = Box::pin(attempt_shared(&mut client.store, client.db, commands, retries.deadline)).await;
        if !retries.wait_after(&client.store, result.as_ref().err()).await {
            return result.map_err(|error| scripts::final_error(client, commands, error));
        }
    }
}

/// `None` if a watched key has changed.
async fn run_in_turn(
    client: &mut Client,
    commands: &[Command],
    watches: Option<&Watches>,
) -> Result<Option<Vec<Reply>>> {
    client.store.server.scripts.count_calls(commands);
    let mut retries = Retries::new(&client.store);
    let result = loop {
        let transaction = Transaction { store: &mut client.store, db: client.db, commands, watches };
        let result = Box::pin(attempt_in_turn(transaction, retries.deadline)).await;
        if !retries.wait_after(&client.store, result.as_ref().err()).await {
            break result;
        }
    };
    let Some(evaluation) = result.map_err(|error| scripts::final_error(client, commands, error))? else {
        return Ok(None);
    };
    client.db = evaluation.db;
    if let Some(tracking) = &mut client.tracking {
        // Notices are handled only between commands, so those of changes since the reads are still waiting.
        for (db, key) in &evaluation.tracked {
            tracking.note_key(*db, key);
        }
    }
    Ok(Some(evaluation.replies))
}

/// One attempt at a transaction that shares nothing but the order of a key's queue.
pub async fn attempt_in_turn(transaction: Transaction<'_>, deadline: Instant) -> Result<Option<Evaluation>> {
    let server = transaction.store.server.clone();
    let keys = contended_keys(transaction.store, transaction.db, transaction.commands)?;
    match server.queues.enter(transaction.db, keys) {
        Some(place) => place.run_in_turn(transaction, deadline).await,
        None => Box::pin(transaction.run()).await,
    }
}

/// One attempt at a shared transaction. `None` if nothing was written, and each command must run alone.
pub async fn attempt_shared(
    store: &mut Store,
    db: usize,
    commands: &[Command],
    deadline: Instant,
) -> Result<Option<Vec<Reply>>> {
    let group = Group::of(store, db)?;
    let server = store.server.clone();
    let keys = contended_keys(store, db, commands)?;
    match server.queues.enter(db, keys) {
        Some(place) => place.combine(store, group, commands, deadline).await,
        None => queue::run_together(store, db, commands).await,
    }
}

fn writes_collection(command: &Command) -> bool {
    command.spec.is_write() && command.spec.is_collection()
}

/// The keys in whose queues the commands may wait: the first of each write of a collection, up to the first script that
/// may write. A caller that may not write a key stays out of its queue, where it could hold up those who may.
fn contended_keys(store: &Store, db: usize, commands: &[Command]) -> Result<BTreeSet<Bytes>> {
    let authorizer = store.caller.authorizer()?;
    let mut keys = BTreeSet::new();
    for command in commands {
        if !command.spec.may_contend() {
            continue;
        }
        let Some(key) = command.spec.keys_in(&command.args).next() else { continue };
        let need = Need { action: Permission::Write, keyspace: &store.server.databases[db], prefix: key };
        if !keys.contains(key) && authorizer.allows(need) {
            keys.insert(key.clone());
        }
        if command.spec.is_eval() || keys.len() == CONTENDED_KEYS_MAX {
            break;
        }
    }
    Ok(keys)
}

/// Repeats what has failed without effect and may succeed later, until the request's timeout.
pub struct Retries {
    deadline: Instant,
    backoff: Backoff,
}

impl Retries {
    pub fn new(store: &Store) -> Self {
        Retries { deadline: Instant::now() + store.timeout(), backoff: BACKOFF }
    }

    /// Returns whether another attempt is due.
    pub async fn wait_after(&mut self, store: &Store, error: Option<&Error>) -> bool {
        if error.is_none_or(|error| error.code != Code::TryAgain) || store.server.frontend.is_draining() {
            return false;
        }
        let delay = self.backoff.next_delay();
        if Instant::now() + delay >= self.deadline {
            return false;
        }
        sleep(delay).await;
        true
    }
}
