//! Lua scripts: `EVAL`, its variants and `SCRIPT`. `docs/guide/redis.md` states their promises.
//!
//! ```text
//!   connection's task:  group commit, by the first key ────▶ transaction ─▶ supervisor ─▶ reads
//!                                                                             │    ▲ fetches
//!   thread of the pool:                                       cache ◀──── interpreter ─▶ sandbox, commands
//!                                                               ▲
//!   background task:                                       replication ◀─▶ other nodes
//! ```
//!
//! **Invariant.** A script never ends in `TRYAGAIN` or `UNKNOWN`. Libraries take any such reply for a server without
//! scripts, and fall back to commands that are not atomic.

mod cache;
mod interpreter;
mod large_runs;
mod pool;
mod reads;
mod replication;
mod supervisor;
mod wire;

pub use supervisor::read_and_evaluate;

use super::{
    client::Client,
    forward,
    table::{Command, Handler},
};
use crate::{
    commands::{Access, integer},
    reply::{Code, Error, OK, Result},
};
use bytes::Bytes;
use cache::Cache;
use kvorum_api::Permission;
use kvorum_server_core::{access::Need, config::Config, frontend::Frontend};
use large_runs::LargeRuns;
use pool::Pool;
use rand::{RngExt as _, rand_core::UnwrapErr, rngs::SysRng};
use replication::Replication;
use std::{sync::Arc, time::Duration};
use supervisor::SlowRuns;
use tokio::task::JoinSet;

/// What the scripts of a node share.
pub struct Scripts {
    is_enabled: bool,
    time_max: Duration,
    replication: Replication,
    pool: Pool,
    large_runs: Option<Arc<LargeRuns>>,
    slow_runs: SlowRuns,
    calls: metrics::Counter,
    runs: metrics::Counter,
}

impl Scripts {
    /// Starts the replication of scripts in `background`.
    pub fn serve(config: &Config, frontend: &Arc<Frontend>, background: &mut JoinSet<()>) -> Self {
        let cache = Arc::new(Cache::new(UnwrapErr(SysRng).random()));
        let replication = Replication { frontend: frontend.clone(), cache };
        if config.redis_scripts {
            background.spawn(replication.clone().run());
        }
        let bytes_max = config.redis_script_memory_max as usize;
        let large_runs = frontend.memory.limit().and_then(|limit| LargeRuns::new(limit, bytes_max));
        Scripts {
            is_enabled: config.redis_scripts,
            time_max: config.redis_script_time_max,
            replication,
            pool: Pool::new(large_runs.as_ref().map_or(bytes_max, |runs| runs.small_bytes_max)),
            large_runs,
            slow_runs: SlowRuns::default(),
            calls: metrics::counter!("kv_server_redis_scripts_total"),
            runs: metrics::counter!("kv_server_redis_script_runs_total"),
        }
    }

    /// Stops the slow scripts of one user, or of all. Returns whether there was one.
    pub fn stop_slow_runs(&self, only_user: Option<u128>) -> bool {
        self.slow_runs.stop(only_user)
    }

    pub fn count_calls(&self, commands: &[Command]) {
        self.calls.increment(commands.iter().filter(|command| command.spec.is_eval()).count() as u64);
    }
}

/// The commands that run on the script pool.
#[derive(Clone, Copy, Debug)]
pub enum ScriptCommand {
    Eval(Source, Access),
    Load,
    Exists,
    Flush,
}

/// How an `EVAL` gives its script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Text,
    Digest,
}

fn count_failure(reason: &'static str) {
    metrics::counter!("kv_server_redis_script_failures_total", "reason" => reason).increment(1);
}

/// Whether one of the commands needs the script pool.
pub fn is_among(commands: &[Command]) -> bool {
    commands.iter().any(|command| matches!(command.spec.handler, Handler::Script(_)))
}

/// The `KEYS` among the arguments of an `EVAL`.
pub fn declared_keys(args: &[Bytes]) -> Result<&[Bytes]> {
    let count = usize::try_from(integer(&args[2])?).map_err(|_| Error::fixed("Number of keys can't be negative"))?;
    args[3..].get(..count).ok_or(Error::fixed("Number of keys can't be greater than number of args"))
}

/// `SCRIPT KILL` ends the caller's slow scripts on this node, or if there are none, on the others. An administrator
/// ends those of all users.
pub async fn kill(client: &mut Client, _: &[Bytes]) -> Result {
    let authorizer = client.store.caller.authorizer()?;
    let only_user =
        if authorizer.allows(Need::cluster(Permission::Admin)) { None } else { Some(authorizer.id_space()) };
    let server = &client.store.server;
    if server.scripts.stop_slow_runs(only_user) || forward::kill_scripts(server, only_user).await {
        Ok(OK)
    } else {
        Err(Error::coded(Code::NotBusy, "No scripts in execution right now."))
    }
}

/// If one of the commands is a script, turns an outage into what clients take for a broken connection.
pub fn final_error(client: &mut Client, commands: &[Command], error: Error) -> Error {
    match error.code {
        Code::TryAgain if is_among(commands) => {
            count_failure("unavailable");
            Error { code: Code::Loading, ..error }
        }
        Code::Unknown if is_among(commands) => {
            count_failure("unknown");
            client.output.is_muted = true;
            client.is_closing = true;
            error
        }
        _ => error,
    }
}
