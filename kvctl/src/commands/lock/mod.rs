//! `kvctl lock` and `kvctl elect`: hold a lock while a command runs or until a signal, and show an election's leader.

pub(crate) mod child;
mod descendants;
pub(crate) mod signals;
pub(crate) mod supervisor;

use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, OutputFormat, parse},
    client,
    exit::{self, NOT_FOUND, print_stderr},
    output::{Output, Stdout, bytes_json, escaped},
};
use anyhow::Context as _;
use child::Child;
use clap::Args;
use kvorum_client::{
    Cp, Effect, Keyspace,
    txn::{Leader, Lock, LockRequest, TxnError},
};
use serde_json::json;
use signals::Signals;
use std::{ffi::OsString, process::ExitCode, time::Duration};

const TTL_DEFAULT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct LockArgs {
    /// The lock; its keys start with NAME/
    name: OsString,
    #[command(flatten)]
    pub holding: HoldFlags,
}

#[derive(Debug, Args)]
pub struct Elect {
    /// The election; its keys start with NAME/
    name: OsString,
    /// Campaign with this value, such as an address [default: print the current leader]
    value: Option<OsString>,
    /// Print the leader, and again whenever it changes
    #[arg(long, conflicts_with_all = ["value", "ttl", "wait", "command"])]
    observe: bool,
    #[command(flatten)]
    pub holding: HoldFlags,
}

#[derive(Debug, Args)]
pub struct HoldFlags {
    /// Time to live of the lease: how long a holder that died blocks the others [default: 10s]
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    ttl: Option<Duration>,
    /// Exit with 5 instead of waiting longer than this; 0s tries once [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = kvorum_api::units::duration)]
    wait: Option<Duration>,
    /// Run this with the fencing token in KVORUM_FENCING_TOKEN, then release [default: print the token, and hold until
    /// Ctrl-C]
    #[arg(last = true)]
    pub command: Vec<OsString>,
}

impl HoldFlags {
    /// The default timeout of a request: no longer than `--wait`, but enough for an election.
    fn timeout(&self) -> Duration {
        match self.wait {
            Some(wait) if !wait.is_zero() => wait.clamp(Duration::from_secs(2), TIMEOUT_DEFAULT),
            _ => TIMEOUT_DEFAULT,
        }
    }
}

pub async fn lock(globals: &Globals, output: &Output, args: LockArgs) -> anyhow::Result<ExitCode> {
    let keyspace = client(globals, args.holding.timeout())?.keyspace(&globals.keyspace);
    hold(output, keyspace.lock(parse::key(args.name)), args.holding).await
}

pub async fn elect(globals: &Globals, output: &Output, args: Elect) -> anyhow::Result<ExitCode> {
    let keyspace = client(globals, args.holding.timeout())?.keyspace(&globals.keyspace);
    let name = parse::key(args.name);
    let HoldFlags { ttl, wait, command } = &args.holding;
    match args.value {
        Some(value) => hold(output, keyspace.elect(name, parse::key(value)), args.holding).await,
        None if ttl.is_some() || wait.is_some() || !command.is_empty() => {
            Err(exit::Usage("--ttl, --wait and a command are for a candidate: give its VALUE".to_owned()).into())
        }
        None if args.observe => observe(output, &keyspace, name).await,
        None => {
            let leader = keyspace.leader(name).await.map_err(exit::of_txn)?;
            if leader.is_none() && output.format != OutputFormat::Json {
                print_stderr("there is no leader");
            } else {
                print_leader(output, leader.as_ref())?;
            }
            Ok(if leader.is_some() { ExitCode::SUCCESS } else { ExitCode::from(NOT_FOUND) })
        }
    }
}

async fn observe(output: &Output, keyspace: &Keyspace<Cp>, name: Vec<u8>) -> anyhow::Result<ExitCode> {
    let mut leaders = keyspace.watch_leader(name).await.map_err(exit::of_txn)?;
    loop {
        print_leader(output, leaders.next().await.map_err(exit::of_txn)?.as_ref())?;
    }
}

fn print_leader(output: &Output, leader: Option<&Leader>) -> anyhow::Result<()> {
    let mut stdout = Stdout::new();
    match (output.format, leader) {
        (OutputFormat::Json, _) => {
            let (token, value) = leader.map(|leader| (leader.token, bytes_json(&leader.value))).unzip();
            stdout.json(&json!({ "token": token, "value": value }))?;
        }
        (OutputFormat::Table, Some(leader)) => stdout.line(&format!("{}\t{}", leader.token, escaped(&leader.value)))?,
        (OutputFormat::Table, None) => stdout.line("-")?,
        (OutputFormat::Raw, _) => stdout.write(&[leader.map_or(&[][..], |leader| &leader.value), b"\n"].concat())?,
    }
    stdout.flush()
}

async fn hold(output: &Output, request: LockRequest, holding: HoldFlags) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::listen()?;
    let ttl = holding.ttl.unwrap_or(TTL_DEFAULT);
    let request = request.ttl(ttl).wait(holding.wait.unwrap_or(Duration::MAX));
    let mut code = exit::INTERRUPTED;
    let interrupted = async { code = signals::exit_code(signals.next().await.as_raw()) };
    let Some(lock) = Box::pin(request.unless(interrupted)).await.map_err(not_acquired)? else {
        return Ok(ExitCode::from(code));
    };
    let outcome = if holding.command.is_empty() {
        hold_until_signal(output, &lock, &mut signals).await
    } else {
        run_command(&lock, &holding.command, ttl, &mut signals).await
    };
    let was_lost = lock.is_lost();
    match lock.release().await {
        Err(TxnError::LockLost) if outcome.is_ok() => return Err(lost("")),
        Err(error) if !was_lost => print_stderr(&format!("warning: the lock stays until its lease expires: {error}")),
        _ => {}
    }
    outcome.map(ExitCode::from)
}

async fn hold_until_signal(output: &Output, lock: &Lock, signals: &mut Signals) -> anyhow::Result<u8> {
    match output.format {
        OutputFormat::Json => output.json(&json!({ "token": lock.token(), "lease": lock.lease().to_string() }))?,
        OutputFormat::Table | OutputFormat::Raw => output.line(&lock.token().to_string())?,
    }
    tokio::select! {
        biased;
        () = lock.lost() => Err(lost("")),
        _ = signals.next() => Ok(0),
    }
}

async fn run_command(lock: &Lock, command: &[OsString], ttl: Duration, signals: &mut Signals) -> anyhow::Result<u8> {
    let environment = [("KVORUM_FENCING_TOKEN", lock.token().to_string()), ("KVORUM_LEASE", lock.lease().to_string())];
    // The deadline is a tenth of the time to live before the lease can expire.
    let mut child =
        Child::spawn(command, &environment, None, ttl / 20).context("cannot start the command's supervisor")?;
    let mut deadline = lock.keeper().valid_until();
    child.run_until(deadline);
    loop {
        tokio::select! {
            biased;
            extended = lock.keeper().extended_beyond(deadline) => {
                let Some(extended) = extended else { break };
                deadline = extended;
                child.run_until(deadline);
            }
            code = child.wait() => if lock.is_lost() { break } else { return Ok(code) },
            signal = signals.next() => child.forward(signal),
        }
    }
    if !child.terminate().await {
        return Err(lost(", and a process of the command could not be killed: end it yourself"));
    }
    Err(lost(", so the command was terminated"))
}

fn not_acquired(error: TxnError) -> anyhow::Error {
    match error.failure().filter(|failure| failure.effect == Effect::Unknown) {
        Some(failure) => exit::NotAcquired(failure.clone()).into(),
        None => exit::of_txn(error),
    }
}

fn lost(consequence: &str) -> anyhow::Error {
    let causes = "its lease was revoked or not renewed in time, or its key was deleted";
    exit::Conflict(format!("the lock is lost: {causes}{consequence}")).into()
}
