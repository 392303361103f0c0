//! Lua scripts: `EVAL`, its variants and `SCRIPT`. `docs/guide/redis-scripts.md` states their promises.
//!
//! ```text
//!   connection's task:  retries ─▶ queue of the first key ─▶ transaction ─▶ supervisor ─▶ reads
//!                                                                             │    ▲ fetches
//!   thread of the pool:                                       cache ◀──── interpreter ─▶ sandbox, commands
//! ```
//!
//! **Invariant.** A script never ends in `TRYAGAIN` or `UNKNOWN`. Libraries take any such reply for a server without
//! scripts, and fall back to commands that are not atomic.

mod cache;
mod interpreter;
mod pool;
mod queue;
mod reads;
mod supervisor;

pub use supervisor::read_and_evaluate;

use super::{
    client::Client,
    commands::{Command, Handler, integer},
    evaluation::Evaluation,
    reply::{Code, Error, OK, REPLY_BYTES_MAX, Reply, Result},
    store::Store,
    transaction::{Transaction, Watches},
    view::Key,
};
use crate::{access::Need, config::Config};
use bytes::Bytes;
use cache::Cache;
use kvorum_api::{Permission, backoff::Backoff};
use pool::Pool;
use queue::{Group, Queues};
use std::{slice, sync::Arc, time::Duration};
use supervisor::SlowRuns;
use tokio::time::{Instant, sleep};

/// Consecutive scripts of a pipeline that are committed together.
const PIPELINED_MAX: usize = 64;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));

/// What the scripts of a node share.
pub struct Scripts {
    is_enabled: bool,
    time_max: Duration,
    cache: Arc<Cache>,
    pool: Pool,
    queues: Queues,
    slow_runs: SlowRuns,
    calls: metrics::Counter,
    runs: metrics::Counter,
    combined: metrics::Counter,
}

impl Scripts {
    pub fn new(config: &Config) -> Self {
        Scripts {
            is_enabled: config.redis_scripts,
            time_max: config.redis_script_time_max,
            cache: Arc::default(),
            pool: Pool::new(config.redis_script_memory_max as usize),
            queues: Queues::default(),
            slow_runs: SlowRuns::default(),
            calls: metrics::counter!("kv_server_redis_scripts_total"),
            runs: metrics::counter!("kv_server_redis_script_runs_total"),
            combined: metrics::counter!("kv_server_redis_scripts_combined_total"),
        }
    }
}

fn count_failure(reason: &'static str) {
    metrics::counter!("kv_server_redis_script_failures_total", "reason" => reason).increment(1);
}

/// Whether one of the commands needs the script pool.
pub fn is_among(commands: &[Command]) -> bool {
    commands.iter().any(|command| matches!(command.spec.handler, Handler::Script))
}

/// The `KEYS` among the arguments of an `EVAL`.
pub fn declared_keys(args: &[Bytes]) -> Result<&[Bytes]> {
    let count = usize::try_from(integer(&args[2])?).map_err(|_| Error::fixed("Number of keys can't be negative"))?;
    args[3..].get(..count).ok_or(Error::fixed("Number of keys can't be greater than number of args"))
}

/// `SCRIPT KILL` ends the caller's slow scripts on this node. An administrator ends those of all users.
pub fn kill(client: &mut Client, _: &[Bytes]) -> Result {
    let authorizer = client.store.caller.authorizer()?;
    let only_user =
        if authorizer.allows(Need::cluster(Permission::Admin)) { None } else { Some(authorizer.id_space()) };
    if client.store.server.scripts.slow_runs.stop(only_user) {
        Ok(OK)
    } else {
        Err(Error::coded(Code::NotBusy, "No scripts in execution right now."))
    }
}

/// The scripts of a pipeline that have not run yet.
#[derive(Debug, Default)]
pub struct Pipelined(Vec<Command>);

impl Pipelined {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has_room(&self) -> bool {
        self.0.len() < PIPELINED_MAX
    }

    pub fn add(&mut self, command: Command) {
        self.0.push(command);
    }
}

/// Runs the client's pipelined scripts, and adds their replies to its output.
pub async fn finish_pipelined(client: &mut Client) {
    let commands = std::mem::take(&mut client.scripts.0);
    let mut retries = Retries::new(&client.store);
    let result = loop {
        let result = attempt_together(&mut client.store, client.db, &commands, retries.deadline).await;
        if !retries.wait_after(&client.store, result.as_ref().err()).await {
            break result;
        }
    };
    let replies = match result {
        Ok(Some(replies)) => replies,
        Ok(None) => return finish_one_by_one(client, &commands).await,
        Err(error) => vec![Reply::Error(final_error(client, error)); commands.len()],
    };
    client.store.server.scripts.calls.increment(commands.len() as u64);
    for reply in &replies {
        client.output.reply(reply);
    }
}

async fn finish_one_by_one(client: &mut Client, commands: &[Command]) {
    for command in commands {
        if client.is_closing {
            break;
        }
        // The connection sends nothing until all of them are answered.
        let reply = if client.output.buffer.len() > 2 * REPLY_BYTES_MAX {
            Err(Error::fixed("the replies to pipelined scripts exceed 128 MiB: send this one again"))
        } else {
            run_alone(client, command).await
        };
        client.output.reply(&reply.into());
    }
}

/// Runs a command in a transaction of its own.
pub async fn run_alone(client: &mut Client, command: &Command) -> Result {
    let replies = run_transaction(client, slice::from_ref(command), None).await?;
    Ok(replies.expect("no key is watched").remove(0))
}

/// Runs the commands of a `MULTI` that has a script.
pub async fn exec(client: &mut Client, commands: &[Command], watches: &Watches) -> Result {
    let replies = run_transaction(client, commands, Some(watches)).await?;
    Ok(replies.map_or(Reply::NullArray, Reply::Array))
}

/// `None` if a watched key has changed.
async fn run_transaction(
    client: &mut Client,
    commands: &[Command],
    watches: Option<&Watches>,
) -> Result<Option<Vec<Reply>>> {
    let scripts = commands.iter().filter(|command| command.spec.is_eval()).count();
    client.store.server.scripts.calls.increment(scripts as u64);
    let mut retries = Retries::new(&client.store);
    let result = loop {
        let transaction = Transaction { store: &mut client.store, db: client.db, commands, watches };
        let result = attempt_alone(transaction, retries.deadline).await;
        if !retries.wait_after(&client.store, result.as_ref().err()).await {
            break result;
        }
    };
    let Some(evaluation) = result.map_err(|error| final_error(client, error))? else { return Ok(None) };
    client.db = evaluation.db;
    if let Some(tracking) = &mut client.tracking {
        // Notices are handled only between commands, so those of changes since the reads are still waiting.
        for (db, key) in &evaluation.tracked {
            tracking.note_key(*db, key);
        }
    }
    Ok(Some(evaluation.replies))
}

async fn attempt_alone(transaction: Transaction<'_>, deadline: Instant) -> Result<Option<Evaluation>> {
    let server = transaction.store.server.clone();
    match contended_key(transaction.store, transaction.db, transaction.commands)? {
        Some(key) => server.scripts.queues.enter(key).run_in_turn(transaction, deadline).await,
        None => Box::pin(transaction.run()).await,
    }
}

/// `None` if nothing was written, and each script must run alone.
async fn attempt_together(
    store: &mut Store,
    db: usize,
    commands: &[Command],
    deadline: Instant,
) -> Result<Option<Vec<Reply>>> {
    let group = Group::of(store)?;
    let server = store.server.clone();
    match contended_key(store, db, commands)? {
        Some(key) => server.scripts.queues.enter(key).combine(store, group, commands, deadline).await,
        None => queue::run_together(store, db, commands).await,
    }
}

/// The key in whose queue the commands wait: the first that is declared by a script which may write. A caller
/// that may not write the key stays out of its queue, where it could hold up those who may.
fn contended_key(store: &Store, db: usize, commands: &[Command]) -> Result<Option<Key>> {
    let authorizer = store.caller.authorizer()?;
    let mut writers = commands.iter().filter(|command| matches!(command.spec.name, "eval" | "evalsha"));
    let Some(key) = writers.find_map(|command| command.spec.keys_in(&command.args).next()) else { return Ok(None) };
    let need = Need { action: Permission::Write, keyspace: &store.server.databases[db], prefix: key };
    Ok(if authorizer.allows(need) { Some((db, key.clone())) } else { None })
}

/// Repeats what has failed without effect and may succeed later, until the request's timeout.
struct Retries {
    deadline: Instant,
    backoff: Backoff,
}

impl Retries {
    fn new(store: &Store) -> Self {
        Retries { deadline: Instant::now() + store.timeout(), backoff: BACKOFF }
    }

    /// Returns whether another attempt is due.
    async fn wait_after(&mut self, store: &Store, error: Option<&Error>) -> bool {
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

/// Turns an outage into what clients take for a broken connection.
fn final_error(client: &mut Client, error: Error) -> Error {
    match error.code {
        Code::TryAgain => {
            count_failure("unavailable");
            Error { code: Code::Loading, ..error }
        }
        Code::Unknown => {
            count_failure("unknown");
            client.output.is_muted = true;
            client.is_closing = true;
            error
        }
        _ => error,
    }
}
