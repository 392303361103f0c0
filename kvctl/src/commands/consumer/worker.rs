//! `kvctl consumer run`: hands each batch to a command or to stdout, and acknowledges it.
//!
//! **Invariant.** A batch is acknowledged only if its command exited with 0 unprompted, or stdout took all of it. The
//! lease is extended while a command runs. The command ends before it, even if this process is suspended or killed.

use crate::{
    args::RunConsumer,
    commands::lock::{
        child::Child,
        signals::{self, Signals},
    },
    exit::{self, NotFound, print_stderr},
    output::{Stdout, json_text},
};
use anyhow::Context as _;
use kvorum_api::backoff;
use kvorum_client::{
    Client, ClientError, ShardId,
    consumer::{Batch, BatchToken, Consumer, is_transient},
};
use serde_json::json;
use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    process::ExitCode,
    time::Duration,
};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

/// The pause after a failure doubles between these.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// A new leader knows no lease, so this is how long a command may overlap with the next one after a failover.
const EXTENSION_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// A shell's codes for a command that is not executable or not found. Trying again does not help.
const CANNOT_RUN: [u8; 2] = [126, 127];

struct Worker {
    consumer: Consumer,
    args: RunConsumer,
    signals: Signals,
    /// How often in a row the command has failed for each shard.
    failures: BTreeMap<ShardId, u32>,
}

/// What became of a batch.
enum Outcome {
    Done,
    /// With the command's exit code.
    Failed(u8),
    LeaseLost,
    /// With the exit code for the signal.
    Interrupted(u8),
}

pub async fn run(client: &Client, args: RunConsumer) -> anyhow::Result<ExitCode> {
    let consumer = client.consumer(&args.name).with_lease(args.lease);
    // A wrong endpoint is an error. Once the cluster has answered, the worker outlasts its failures.
    client.stamp().await?;
    let mut worker = Worker { consumer, args, signals: Signals::listen()?, failures: BTreeMap::new() };
    worker.work().await.map(ExitCode::from)
}

impl Worker {
    async fn work(&mut self) -> anyhow::Result<u8> {
        let mut left = self.args.count.unwrap_or(u64::MAX);
        while left > 0 {
            let consumer = self.consumer.clone().with_batch_size(left.min(self.args.batch) as usize);
            let fetched = tokio::select! {
                biased;
                signal = self.signals.next() => return Ok(signals::exit_code(signal.as_raw())),
                fetched = Box::pin(fetch(&consumer, self.args.until_idle)) => fetched.map_err(explain)?,
            };
            let Some(batch) = fetched else { break };
            let outcome = if self.args.command.is_empty() { print(&batch) } else { self.run_command(&batch).await };
            if matches!(outcome, Ok(Outcome::Done)) {
                self.failures.remove(&batch.token.shard);
                self.acknowledge(&batch).await?;
                left = left.saturating_sub(batch.events.len() as u64);
                continue;
            }
            // If this fails, the batch comes again when its lease ends.
            let _ = self.consumer.nack(&batch.token).await;
            if let Some(code) = self.back_off(batch.token.shard, outcome?).await {
                return Ok(code);
            }
        }
        Ok(0)
    }

    async fn run_command(&mut self, batch: &Batch) -> anyhow::Result<Outcome> {
        let mut deadline = command_deadline(self.args.lease);
        let (reader, mut writer) = io::pipe()?;
        let mut rest = reader.try_clone()?;
        let environment = [("KVORUM_CONSUMER", self.args.name.clone())];
        let child = Child::spawn(&self.args.command, &environment, Some(reader), self.args.lease / 20);
        let mut child = child.context("cannot start the command's supervisor")?;
        let input = json_lines(batch);
        // If the command leaves its input unread, this ends once `rest` is drained or dropped.
        spawn_blocking(move || writer.write_all(input.as_bytes()));
        child.run_until(deadline);
        let mut extension = Box::pin(extend(&self.consumer, &batch.token, self.args.lease));
        let mut interrupted = None;
        let code = loop {
            tokio::select! {
                biased;
                signal = self.signals.next() => {
                    interrupted = Some(signals::exit_code(signal.as_raw()));
                    child.forward(signal);
                }
                code = child.wait() => break code,
                until = &mut extension => {
                    // After the deadline, the supervisor is ending the command already.
                    if Instant::now() < deadline {
                        deadline = until;
                        child.run_until(deadline);
                    }
                    extension.set(extend(&self.consumer, &batch.token, self.args.lease));
                }
            }
        };
        // A command that handles a signal may exit with 0 before its work is done.
        if let Some(code) = interrupted {
            return Ok(Outcome::Interrupted(code));
        }
        if code != 0 {
            return Ok(if Instant::now() >= deadline { Outcome::LeaseLost } else { Outcome::Failed(code) });
        }
        let unread = spawn_blocking(move || io::copy(&mut rest, &mut io::sink())).await??;
        if unread > 0 {
            print_stderr(&format!(
                "warning: the command left {unread} bytes of events unread, and they are acknowledged too: read stdin \
                 to its end, or pass --batch 1"
            ));
        }
        Ok(Outcome::Done)
    }

    async fn acknowledge(&self, batch: &Batch) -> anyhow::Result<()> {
        let cause = match self.consumer.ack(&batch.token).await {
            Ok(true) => return Ok(()),
            Ok(false) => "its lease has ended, its leader has changed, or the consumer was reset".to_owned(),
            Err(error) if is_transient(&error) => error.to_string(),
            Err(error) => return Err(explain(error)),
        };
        print_stderr(&format!("warning: a batch of shard {} may come again: {cause}", batch.token.shard));
        Ok(())
    }

    /// Pauses after a batch that is not done. Returns the exit code if the worker ends instead.
    async fn back_off(&mut self, shard: ShardId, outcome: Outcome) -> Option<u8> {
        let mut code = exit::LOCAL;
        let problem = match outcome {
            Outcome::Done => return None,
            Outcome::Interrupted(code) => return Some(code),
            Outcome::LeaseLost => format!("was ended (its --lease of {:?} could not be extended)", self.args.lease),
            Outcome::Failed(own) => {
                code = own;
                format!("exited with {own}")
            }
        };
        let failures = self.failures.entry(shard).or_default();
        *failures = failures.saturating_add(1);
        if CANNOT_RUN.contains(&code) || Some(*failures) == self.args.attempts {
            print_stderr(&format!("error: the command {problem}, so a batch of shard {shard} is not acknowledged"));
            return Some(code);
        }
        let pause = backoff::delay(PAUSE_MIN, PAUSE_MAX, *failures - 1);
        print_stderr(&format!("warning: the command {problem} for a batch of shard {shard}: retrying in {pause:?}"));
        tokio::select! {
            signal = self.signals.next() => Some(signals::exit_code(signal.as_raw())),
            () = sleep(pause) => None,
        }
    }
}

/// Until when a command may run under a lease that begins about now. It then gets a twentieth of the lease to end.
fn command_deadline(lease: Duration) -> Instant {
    Instant::now() + lease * 9 / 10
}

/// Extends the lease after a pause. Returns the command's new deadline, which is now if the batch is lost.
async fn extend(consumer: &Consumer, token: &BatchToken, lease: Duration) -> Instant {
    sleep(EXTENSION_INTERVAL_MAX.min(lease / 4)).await;
    loop {
        let deadline = command_deadline(lease);
        match consumer.extend(token).await {
            Ok(true) => return deadline,
            Err(error) if is_transient(&error) => sleep(PAUSE_MIN).await,
            // The next fetch reports an error that lasts.
            Ok(false) | Err(_) => return Instant::now(),
        }
    }
}

/// The next batch; `None` if the cluster had none for all of `idle`.
async fn fetch(consumer: &Consumer, idle: Option<Duration>) -> Result<Option<Batch>, ClientError> {
    loop {
        match consumer.fetch(idle.unwrap_or(Duration::MAX)).await {
            Err(error) if is_transient(&error) => {
                print_stderr(&format!("warning: cannot fetch, still trying: {error}"));
                // It stays short, because the other shards may have events while one is down.
                sleep(PAUSE_MIN).await;
            }
            fetched => return fetched,
        }
    }
}

fn print(batch: &Batch) -> anyhow::Result<Outcome> {
    let mut stdout = Stdout::new();
    stdout.write(json_lines(batch).as_bytes())?;
    stdout.flush()?;
    Ok(Outcome::Done)
}

fn json_lines(batch: &Batch) -> String {
    let mut lines = String::new();
    for event in &batch.events {
        lines += &json_text(&json!(event));
        lines.push('\n');
    }
    lines
}

/// Missed changes have the exit code that they have in a watch.
fn explain(error: ClientError) -> anyhow::Error {
    if error.failure().is_some_and(|failure| failure.is_consumer_lost()) {
        return NotFound(error.to_string()).into();
    }
    error.into()
}
