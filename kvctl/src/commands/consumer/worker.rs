//! `kvctl consumer run`: hands each batch to a command or to stdout, and acknowledges it.
//!
//! **Invariant.** An event is acknowledged only if a command has read it and exited with 0 unprompted, or if it has
//! left stdout. The lease is extended meanwhile. A command ends before it, even if this process is suspended or killed.

use super::pipe::Transfer;
use crate::{
    args::RunConsumer,
    commands::lock::{
        child::Child,
        signals::{self, Signals},
    },
    exit::{self, NotFound, print_stderr},
    output::{OutputClosed, Stdout, json_text},
};
use anyhow::Context as _;
use kvorum_api::{backoff, consumer::ShardStatus};
use kvorum_client::{
    Admin, Client, ClientError, ShardId,
    consumer::{Batch, BatchToken, Consumer, is_transient},
};
use rustix::fs::{FileType, fstat};
use serde_json::json;
use std::{collections::BTreeMap, io, os::fd::AsFd as _, process::ExitCode, time::Duration};
use tokio::time::{Instant, sleep};

/// The pause after a failure doubles between these.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// A new leader knows no lease, so this is how long a command may overlap with the next one after a failover.
const EXTENSION_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// A shell's codes for a command that is not executable or not found. Trying again does not help.
const CANNOT_RUN: [u8; 2] = [126, 127];

struct Worker {
    admin: Admin,
    consumer: Consumer,
    args: RunConsumer,
    signals: Signals,
    /// How often in a row the command has failed for each shard.
    failures: BTreeMap<ShardId, u32>,
}

/// What became of a batch.
enum Outcome {
    /// So many of its events were read.
    Read(usize),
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
    let admin = client.admin();
    let mut worker = Worker { admin, consumer, args, signals: Signals::listen()?, failures: BTreeMap::new() };
    worker.work().await.map(ExitCode::from)
}

impl Worker {
    async fn work(&mut self) -> anyhow::Result<u8> {
        let mut left = self.args.count.unwrap_or(u64::MAX);
        let mut idle_since = None;
        while left > 0 {
            let since = *idle_since.get_or_insert_with(Instant::now);
            let consumer = self.consumer.clone().with_batch_size(left.min(self.args.batch) as usize);
            let fetched = tokio::select! {
                biased;
                signal = self.signals.next() => return Ok(signals::exit_code(signal.as_raw())),
                fetched = Box::pin(fetch(&consumer, self.args.until_idle)) => fetched.map_err(explain)?,
            };
            let Some(batch) = fetched else {
                if self.has_held_events(since.elapsed()).await? {
                    continue;
                }
                break;
            };
            idle_since = None;
            let outcome =
                if self.args.command.is_empty() { self.print(&batch).await } else { self.run_command(&batch).await };
            if let Ok(Outcome::Read(count)) = outcome {
                self.failures.remove(&batch.token.shard);
                self.acknowledge(&batch, count).await?;
                left = left.saturating_sub(count as u64);
                if count < batch.events.len() {
                    self.follow_short_read(count)?;
                }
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

    /// Whether events have waited for all of `idle` under a lease that may be a dead worker's, and so may still end.
    /// Fails for a paused consumer, which hands out no events, so that it does not pass for having none.
    async fn has_held_events(&self, idle: Duration) -> anyhow::Result<bool> {
        let name = &self.args.name;
        let status = self.admin.describe_consumer(name).await?;
        let has_events = status.shards.iter().any(|shard| shard.lag_changes > 0 || shard.is_scanning);
        if status.is_paused && has_events {
            anyhow::bail!("consumer {name} is paused, and has events that wait: run `kvctl consumer resume {name}`");
        }
        let is_held = |shard: &ShardStatus| shard.is_scanning || Duration::from_millis(shard.lag_ms) >= idle;
        Ok(idle < self.args.lease && status.shards.iter().any(is_held))
    }

    /// Acts on a reader that has taken only `count` events of its batch.
    fn follow_short_read(&mut self, count: usize) -> anyhow::Result<()> {
        if self.args.command.is_empty() {
            return Err(OutputClosed.into());
        }
        if count == 0 {
            anyhow::bail!(
                "the command exited with 0, but read no event from stdin, so none is acknowledged. If it needs none, \
                 let it run `cat >/dev/null`"
            );
        }
        self.args.batch = count as u64;
        Ok(())
    }

    async fn print(&mut self, batch: &Batch) -> anyhow::Result<Outcome> {
        let lines = json_lines(batch);
        let file_type = FileType::from_raw_mode(fstat(io::stdout())?.st_mode);
        if file_type == FileType::Socket {
            anyhow::bail!(
                "stdout is a socket, which does not show what its reader has read: give that program as the command, \
                 or add `-- cat` to acknowledge all that is written"
            );
        }
        if file_type != FileType::Fifo {
            let mut stdout = Stdout::new();
            stdout.write(lines.concat().as_bytes())?;
            stdout.flush()?;
            return Ok(Outcome::Read(lines.len()));
        }
        let mut transfer = Transfer::start(io::stdout().as_fd().try_clone_to_owned()?, lines)?;
        loop {
            tokio::select! {
                biased;
                signal = self.signals.next() => return Ok(Outcome::Interrupted(signals::exit_code(signal.as_raw()))),
                count = transfer.wait() => return Ok(Outcome::Read(count?)),
                // The acknowledgement reports a lease that was lost.
                _ = Box::pin(extend(&self.consumer, &batch.token, self.args.lease)) => {}
            }
        }
    }

    async fn run_command(&mut self, batch: &Batch) -> anyhow::Result<Outcome> {
        let mut deadline = command_deadline(self.args.lease);
        let (reader, writer) = io::pipe()?;
        let environment = [("KVORUM_CONSUMER", self.args.name.clone())];
        let child = Child::spawn(&self.args.command, &environment, Some(reader), self.args.lease / 20);
        let mut child = child.context("cannot start the command's supervisor")?;
        let transfer = Transfer::start(writer.into(), json_lines(batch))?;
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
        Ok(Outcome::Read(transfer.stop().await?))
    }

    /// Acknowledges the first `count` events, and gives the others back.
    async fn acknowledge(&self, batch: &Batch, count: usize) -> anyhow::Result<()> {
        let settled = match batch.events.get(count) {
            Some(unread) => self.consumer.nack_from(&batch.token, unread).await,
            None => self.consumer.ack(&batch.token).await,
        };
        let cause = match settled {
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
            Outcome::Read(_) => return None,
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

fn json_lines(batch: &Batch) -> Vec<String> {
    batch.events.iter().map(|event| json_text(&json!(event)) + "\n").collect()
}

/// Missed changes have the exit code that they have in a watch.
fn explain(error: ClientError) -> anyhow::Error {
    if error.failure().is_some_and(|failure| failure.is_consumer_lost()) {
        return NotFound(error.to_string()).into();
    }
    error.into()
}
