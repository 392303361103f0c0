//! Group commit: runs batches of commands in shared transactions at their leader, and repeats them after outages.
//!
//! ```text
//!   pipeline, MULTI or pops ─▶ batch ─▶ the leader, or else this node ─▶ queues of a key and a shard ─▶ one commit
//! ```
//!
//! **Invariant.** Commands are repeated only after an attempt that certainly had no effect.

mod batch;
mod claims;
mod pipelined;
mod queue;

pub use batch::{Batch, Outcome, WITHDRAWN};
pub use pipelined::Pipelined;
pub use queue::{Group, Queues, during_turn};

use super::{client::Client, forward, pipeline::SEQUENTIAL_GETS_MAX, scripts, table::Command, transaction::Watches};
use crate::{
    reply::{Code, Error, Reply, Result},
    store::{Store, only_shard},
    view::can_exist,
};
use bytes::Bytes;
use kvorum_api::{Mode, Permission, backoff::Backoff};
use kvorum_consensus::txn::TxnError;
use kvorum_server_core::access::Need;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// The weight of the commands that one connection adds to a shared transaction.
const BATCH_WEIGHT_MAX: usize = 256;
/// The keys among whose queues a connection chooses.
const CONTENDED_KEYS_MAX: usize = 8;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));

/// Runs the client's pipelined commands, and adds their replies to its output. If they must run one by one, it returns
/// them instead.
pub async fn run_pipelined(client: &mut Client) -> Vec<Command> {
    let commands = client.pipelined.take();
    if are_few_scattered_reads(&client.store, client.db, &commands) {
        return commands;
    }
    let batch = Arc::new(Batch::new(client, commands));
    let replies = match run(client, &batch).await {
        Ok(Outcome::Replies { replies, .. }) => replies,
        Ok(_) => return batch.commands.clone(),
        Err(error) => vec![Reply::Error(error); batch.commands.len()],
    };
    for reply in &replies {
        client.output.reply(reply);
    }
    Vec::new()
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

/// Runs a blocking pop once, unless its client leaves first. Its timeout does not apply: a null says that the keys were
/// empty, which only a read can show.
///
/// `None` if the client has left. It gets no reply, because ioredis still reads, and would report an error.
pub async fn pop(client: &mut Client, command: &Command) -> Result<Option<Reply>> {
    let pending = client.presence.start_pop(None);
    for is_exclusive in [false, true] {
        let batch = Batch { is_exclusive, pops: vec![pending.clone()], ..Batch::new(client, vec![command.clone()]) };
        if let Outcome::Replies { mut replies, .. } = run(client, &Arc::new(batch)).await? {
            return Ok(Some(replies.remove(0)));
        }
    }
    // The connection closes, so that the rest of its pipeline does not run without the pop.
    client.is_closing = true;
    Ok(None)
}

/// Runs a command in a transaction of its own.
pub async fn run_alone(client: &mut Client, command: &Command) -> Result {
    let batch = Arc::new(Batch { is_exclusive: true, ..Batch::new(client, vec![command.clone()]) });
    match run(client, &batch).await? {
        Outcome::Replies { mut replies, .. } => Ok(replies.remove(0)),
        _ => unreachable!("it has no watch, no pending pop and no other command"),
    }
}

/// Runs the commands of a `MULTI`.
pub async fn exec(client: &mut Client, commands: Vec<Command>, watches: Watches) -> Result {
    // The commands of a group run one after the other, so each batch is atomic.
    if watches.is_empty() && can_share(&client.store, client.db, &commands) {
        let batch = Arc::new(Batch { is_multi: true, ..Batch::new(client, commands.clone()) });
        if let Outcome::Replies { replies, .. } = run(client, &batch).await? {
            return Ok(Reply::Array(replies));
        }
    }
    let batch = Arc::new(Batch { is_exclusive: true, watches: Some(watches), ..Batch::new(client, commands) });
    match run(client, &batch).await? {
        Outcome::Replies { replies, .. } => Ok(Reply::Array(replies)),
        _ => Ok(Reply::NullArray),
    }
}

fn can_share(store: &Store, db: usize, commands: &[Command]) -> bool {
    let table = store.server.frontend.router.table();
    table.keyspace(&store.server.databases[db]).is_ok_and(|keyspace| keyspace.row.mode == Mode::Cp)
        && commands.iter().map(batch::weight).sum::<usize>() <= BATCH_WEIGHT_MAX
        && commands.iter().any(|command| command.spec.is_write())
        && commands.iter().all(|command| command.spec.name != "select")
        && !scripts::is_among(commands)
}

/// Runs a client's batch to its outcome.
async fn run(client: &mut Client, batch: &Arc<Batch>) -> Result<Outcome> {
    let commands = &batch.commands;
    // Scripts and collection commands are retried here, because the libraries that use them, such as job queues, do not
    // retry a `TRYAGAIN`. Commands on strings report it at once, as `SET` does.
    let is_repeated = scripts::is_among(commands) || commands.iter().any(|command| command.spec.is_collection());
    let mut retries = Retries::new(&client.store);
    let mut slot = None;
    if commands.iter().any(|command| command.spec.is_eval()) {
        let server = &client.store.server;
        let routes = batch.keys().take(CONTENDED_KEYS_MAX).filter_map(|key| server.route_of(batch.db, key));
        let shards: Vec<_> = routes.map(|route| route.row.shard).collect();
        // A script that starts later than half of its timeout could be answered after its client has given up.
        let admit = || Box::pin(server.frontend.node.transactions().admit_script(&shards, client.store.timeout() / 2));
        let mut admitted = admit().await;
        match &admitted {
            Ok(slot) => {
                batch.admission_wait.get_or_init(|| slot.waited());
            }
            // Nothing finishes, so the cause is an outage, which the script may outlast.
            Err(TxnError::Unavailable { .. }) => admitted = admit().await,
            Err(_) => {}
        }
        slot = Some(admitted.map_err(kvorum_server_core::error::Error::from)?);
    }
    let result = loop {
        let result = Box::pin(attempt(&mut client.store, batch, retries.deadline)).await;
        if !is_repeated || !retries.wait_after(&client.store, result.as_ref().err()).await {
            break result;
        }
    };
    if let Some(slot) = slot.filter(|_| result.is_ok()) {
        slot.finish();
    }
    if !matches!(result, Ok(Outcome::Refused)) {
        client.store.server.scripts.count_calls(commands);
    }
    if let Ok(Outcome::Replies { db, tracked, .. }) = &result {
        client.db = *db;
        if let Some(tracking) = &mut client.tracking {
            // The keys can be noted after the reads. Notices are handled only between commands, so the notices of
            // changes since the reads are still waiting.
            for (db, key) in tracked {
                tracking.note_key(*db, key);
            }
        }
    }
    result.map_err(|error| scripts::final_error(client, commands, error))
}

/// One attempt at a batch: at its leader if that takes it, and else here. It waits in a queue until `deadline`.
pub async fn attempt(store: &mut Store, batch: &Arc<Batch>, deadline: Instant) -> Result<Outcome> {
    if batch.is_withdrawn() {
        return Ok(Outcome::Withdrawn);
    }
    let keys = contended_keys(store, batch)?;
    let started = Instant::now();
    if let Some(key) = keys.first()
        && let Some(leader) = forward::destination(store, batch, key)
        && let Some(outcome) = Box::pin(forward::send(store, batch, &leader)).await?
    {
        return Ok(outcome);
    }
    // The deadline is extended by the time spent on forwarding, so that waiting for a failed leader leaves time to run
    // the batch here.
    queue::run(store, batch, keys, deadline + started.elapsed()).await
}

/// As [`attempt`], for a batch that has been forwarded.
pub async fn attempt_here(store: &mut Store, batch: &Arc<Batch>, deadline: Instant) -> Result<Outcome> {
    let keys = contended_keys(store, batch)?;
    queue::run(store, batch, keys, deadline).await
}

/// The keys in whose queues a batch may wait: the first of each write, up to the first script that may write. A caller
/// that may not write a key stays out of its queue, where it could hold up those who may.
fn contended_keys(store: &Store, batch: &Batch) -> Result<BTreeSet<Bytes>> {
    let authorizer = store.caller.authorizer()?;
    let mut keys = BTreeSet::new();
    for command in &batch.commands {
        if !command.spec.may_contend() {
            continue;
        }
        let Some(key) = command.spec.keys_in(&command.args).next() else { continue };
        let need = Need { action: Permission::Write, keyspace: &store.server.databases[batch.db], prefix: key };
        if can_exist(key) && !keys.contains(key) && authorizer.allows(need) {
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
        error.is_some_and(|error| error.code == Code::TryAgain) && self.wait(store).await
    }

    /// As [`Retries::wait_after`], for work that is always safe to repeat.
    pub async fn wait(&mut self, store: &Store) -> bool {
        let delay = self.backoff.next_delay();
        if Instant::now() + delay >= self.deadline || store.server.frontend.is_draining() {
            return false;
        }
        sleep(delay).await;
        true
    }
}
