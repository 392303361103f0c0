//! The event `convert`: one run of `kvctl keyspace convert` on the keyspace of the `converted` workloads.
//!
//! - `mode` switches between CP and AP, and `reshard` changes the shards. The other targets draw one of the two.
//! - `kill-kvctl` kills the command at a random moment, and then repeats it.
//! - `kill-node` kills a node at a random stage, for the event's hold.
//! - `cut-replica` makes the keyspace AP first, and then cuts a node off in the same way.
//!
//! **Invariant.** The event counts only if its conversion completes. One that does not end is a violation.

use super::{Cluster, Nemesis, Observation, Outcome, count, details, kill::Kill, partition::Partition};
use crate::{
    history::Value,
    real::{administrator::Administrator, cluster::NODE_TIMEOUT},
    workload::converted::{CONVERTED, SHARDS},
};
use anyhow::{Context, Result, bail};
use futures::future::BoxFuture;
use kvorum_client::admin::ConversionStatus;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The stages that a fault waits out, so that it meets the copy, the comparison or the pause.
const AWAITED_STAGES: [&[&str]; 3] = [&[], &["copying"], &["copying", "comparing", "following"]];

/// Short enough to see a pause.
const AIM_INTERVAL: Duration = Duration::from_millis(5);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// One such event.
pub struct Convert {
    target: String,
    rng: SmallRng,
    running: Option<Conversion>,
    /// The fault that meets the conversion.
    fault: Option<Box<dyn Nemesis>>,
}

/// One conversion, as its administrator sees it.
struct Conversion {
    administrator: Administrator,
    command: String,
    /// That of the conversion before. Ids grow.
    previous_id: u32,
}

impl Conversion {
    async fn prepare(cluster: &Cluster, flags: &str) -> Result<Self> {
        let administrator = Administrator::of(cluster)?;
        let admin = administrator.client.admin();
        let previous_id = admin.conversion(CONVERTED, None).await?.id;
        let command = format!("keyspace convert {CONVERTED} {flags} --rate 4MiB --yes");
        Ok(Conversion { administrator, command, previous_id })
    }

    /// `None` if it has not begun, or no node answers.
    async fn status(&self) -> Option<ConversionStatus> {
        let admin = self.administrator.client.admin();
        admin.conversion(CONVERTED, None).await.ok().filter(|status| status.id > self.previous_id)
    }

    /// Repeats the command while it is refused: a node may still be starting, or a replica moving.
    async fn begin(&self) -> Result<()> {
        let until = Instant::now() + NODE_TIMEOUT;
        loop {
            let result = self.administrator.kvctl(&format!("{} --no-wait", self.command)).await;
            if result.is_ok() || self.status().await.is_some() {
                return Ok(());
            }
            if Instant::now() >= until {
                return result;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the first stage that is none of `stages`.
    async fn wait_out(&self, stages: &[&str]) -> String {
        let until = Instant::now() + NODE_TIMEOUT;
        while Instant::now() < until {
            if let Some(status) = self.status().await
                && !stages.contains(&status.stage.as_str())
            {
                return status.stage;
            }
            sleep(AIM_INTERVAL).await;
        }
        "unknown".to_owned()
    }

    async fn wait_for_end(&self) -> Result<ConversionStatus> {
        let until = Instant::now() + NODE_TIMEOUT;
        loop {
            match self.status().await {
                Some(status) if !status.is_running() => return Ok(status),
                status if Instant::now() >= until => bail!("{} does not end: {status:?}", self.command),
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

impl Convert {
    pub fn new(target: &str, rng: SmallRng) -> Self {
        Convert { target: target.to_owned(), rng, running: None, fault: None }
    }

    fn draw_flags(&mut self, is_ap: bool, shards: usize) -> &'static str {
        if self.target == "mode" || (self.target != "reshard" && self.rng.random_ratio(2, 3)) {
            return if is_ap { "--mode cp" } else { "--mode ap" };
        }
        match shards {
            1 => "--shard-by hash:3",
            3 => "--shard-by range --split-at m",
            _ if self.rng.random_bool(0.5) => "--shard-by range",
            _ => "--shard-by hash:3",
        }
    }

    async fn begin(&mut self, cluster: &mut Cluster) -> Result<Outcome> {
        let administrator = Administrator::of(cluster)?;
        if let Some(why) = administrator.missing_kvctl() {
            return Ok(Outcome::Skipped(why));
        }
        administrator.ensure_keyspace(CONVERTED, SHARDS).await?;
        let admin = administrator.client.admin();
        let keyspace = admin.keyspaces(&[CONVERTED]).await?.pop().context("the keyspace is not listed")?;
        let mut is_ap = keyspace.spec.as_ref().is_some_and(|spec| spec.mode == "ap");
        if self.target == "cut-replica" && !is_ap {
            let first = Conversion::prepare(cluster, "--mode ap").await?;
            first.begin().await?;
            if let Some(why) = cancellation(&first.wait_for_end().await?) {
                return Ok(Outcome::Indeterminate(why));
            }
            is_ap = true;
        }
        let flags = self.draw_flags(is_ap, keyspace.shards.len());
        let conversion = Conversion::prepare(cluster, flags).await?;
        let stages = *AWAITED_STAGES.choose(&mut self.rng).expect("not empty");
        let fault_rng = SmallRng::seed_from_u64(self.rng.random());
        let mut fields = vec![("from", Value::from(if is_ap { "ap" } else { "cp" })), ("flags", Value::from(flags))];
        match self.target.as_str() {
            "kill-kvctl" => {
                let lifetime = Duration::from_millis(self.rng.random_range(20..1_000));
                administrator.kill_kvctl_after(&conversion.command, lifetime).await?;
                let stage = conversion.status().await.map(|status| Value::Text(status.stage));
                fields.push(("stage", stage.unwrap_or_default()));
            }
            "kill-node" => self.fault = Some(Box::new(Kill::new("one", fault_rng))),
            "cut-replica" => self.fault = Some(Box::new(Partition::new("one", fault_rng))),
            _ => {}
        }
        conversion.begin().await?;
        let conversion = self.running.insert(conversion);
        if let Some(fault) = &mut self.fault {
            fields.push(("stage", Value::Text(conversion.wait_out(stages).await)));
            match fault.start(cluster).await? {
                Outcome::Installed(seen) => fields.push(("fault", seen)),
                other => return Ok(other),
            }
        }
        Ok(Outcome::Installed(details(&[], fields)))
    }

    async fn end(&mut self, cluster: &mut Cluster) -> Result<Observation> {
        let Some(conversion) = self.running.take() else { return Ok(Observation::default()) };
        let mut inconclusive = None;
        if let Some(fault) = &mut self.fault {
            inconclusive = fault.stop(cluster).await?.inconclusive;
        }
        match conversion.wait_for_end().await {
            Ok(status) => Ok(Observation {
                inconclusive: cancellation(&status).or(inconclusive),
                value: details(&[], [("pause_ms", count(status.pause_ms)), ("stage", Value::Text(status.stage))]),
            }),
            Err(error) => {
                cluster.pending_ops.record_failure("convert", Err(error));
                Ok(Observation::default())
            }
        }
    }
}

fn cancellation(ended: &ConversionStatus) -> Option<String> {
    if ended.stage == "done" { None } else { Some(format!("the conversion was cancelled: {}", ended.detail)) }
}

impl Nemesis for Convert {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            match Box::pin(self.begin(cluster)).await {
                Ok(outcome) => Ok(outcome),
                Err(error) => {
                    let why = format!("{error:#}");
                    cluster.pending_ops.record_failure("convert", Err(error));
                    Ok(Outcome::Skipped(why))
                }
            }
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(self.end(cluster))
    }
}
