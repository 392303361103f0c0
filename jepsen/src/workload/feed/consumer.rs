//! Writes and deletes keys, while workers that are prompt, slow or crash share the keyspace's consumers.
//!
//! The first client also creates, pauses and resets the consumers. In the end each is drained, from a scan if it was
//! lost.

use super::{Store, map, read_finally, retry_finally, version_value, write};
use crate::{
    history::Value,
    workload::{Call, CallError, Caller, Workload, value_of},
};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_api::consumer::{
    BacklogPolicy, Batch, BatchToken, ConsumerSpec, ConsumerState, ConsumerStatus, Event, FetchOptions, Image, Start,
};
use parking_lot::Mutex;
use rand::{RngExt as _, seq::IndexedRandom as _};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

/// The name of its keyspace.
pub const CONSUMED: &str = "consumed";

/// The keys lie between the points at which a range keyspace is split.
const KEY_STEMS: [&str; 12] = ["b/a", "b/k", "b/p", "b/x", "m/a", "m/k", "m/p", "m/x", "t/a", "t/k", "t/p", "t/x"];
/// Tells its keys from those of other actors.
const KEY_SUFFIX: &str = "-event";

const LEASE: Duration = Duration::from_millis(400);
/// How long a slow worker takes, in milliseconds. Most outlast their lease.
const SLOW_MS: std::ops::Range<u64> = 200..1_200;

/// The reply to a call that does not borrow its caller.
pub type Reply<T> = BoxFuture<'static, Result<T, CallError>>;

/// The consumers of a store's keyspace.
pub trait ConsumerStore: Store {
    /// Creates the consumer, or resets it if it exists. Returns the run, once every shard has it.
    fn start(&self, caller: &Caller, spec: ConsumerSpec) -> Reply<u64>;

    fn set_paused(&self, caller: &Caller, name: &str, is_paused: bool) -> Reply<()>;

    fn set_policy(&self, caller: &Caller, name: &str, policy: BacklogPolicy) -> Reply<()>;

    /// Puts the value under both keys in one transaction.
    fn put_together(&self, caller: &Caller, keys: [String; 2], value: i64) -> Reply<()>;

    fn fetch(&self, caller: &Caller, name: &str, options: FetchOptions) -> Reply<Option<Batch>>;

    /// Returns whether the token was current.
    fn settle(&self, caller: &Caller, name: &str, token: BatchToken, settlement: Settlement) -> Reply<bool>;

    fn status(&self, caller: &Caller, name: &str) -> Reply<ConsumerStatus>;
}

/// What a worker reports of a batch.
pub enum Settlement {
    Ack,
    Nack,
    /// It has processed only the events before this one.
    NackFrom(Box<Event>),
}

/// How a consumer is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// Workers fetch from it all the time.
    Steady,
    /// The same, and it is reset now and then.
    Restarted,
    /// No worker fetches from it until the end, so its backlog meets every fault.
    Neglected,
    /// Its sink is the harness's webhook.
    Webhook,
}

/// The consumers of a run.
#[derive(Clone, Debug)]
pub struct ConsumerPlan {
    pub consumers: Vec<(ConsumerSpec, Usage)>,
    /// Whether a backlog can exceed the byte limit.
    pub can_fill: bool,
}

impl ConsumerPlan {
    /// One consumer of every key, and one of a prefix that begins with a scan.
    #[must_use]
    pub fn pulling() -> Self {
        let mut scanner = ConsumerSpec::new("scanner", CONSUMED);
        scanner.prefix = "m/".into();
        scanner.start = Start::Initial;
        let consumers = vec![(ConsumerSpec::new("steady", CONSUMED), Usage::Steady), (scanner, Usage::Restarted)];
        ConsumerPlan { consumers, can_fill: false }
    }
}

/// What a worker does with a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Conduct {
    Prompt,
    Slow,
    /// It neither processes nor acknowledges the batch.
    Crash,
    /// It processes the batch, and crashes before the acknowledgement.
    Forget,
    GiveBack,
    /// It processes the first half of the batch, and gives the rest back.
    Half,
}

/// The consumer workload.
pub struct Consumers<S> {
    store: S,
    plan: ConsumerPlan,
    /// The run of each consumer whose last start was acknowledged.
    runs: Mutex<BTreeMap<String, u64>>,
}

/// An event as the check reads it.
fn event_value(event: &Event) -> Value {
    let image = |image: &Option<Image>| image.as_ref().map(|image| value_of(&image.value)).unwrap_or_default();
    Value::List(vec![
        Value::Text(event.id()),
        Value::Int(event.run.cast_signed()),
        value_of(&event.key),
        if event.is_initial() { "initial" } else { event.kind.as_str() }.into(),
        version_value(event.version),
        image(&event.new),
        image(&event.old),
    ])
}

/// The events of the keys whose writes are in the history.
fn own_events(events: &[Event]) -> Vec<Value> {
    let own = events.iter().filter(|event| event.key.ends_with(KEY_SUFFIX.as_bytes()));
    own.map(event_value).collect()
}

fn call(operation: &'static str, spec: &ConsumerSpec) -> Call {
    Call { operation, session: Some(spec.name.clone()), ..Call::default() }
}

fn keys() -> impl Iterator<Item = String> {
    KEY_STEMS.iter().map(|stem| format!("{stem}{KEY_SUFFIX}"))
}

fn is_drained(status: &ConsumerStatus) -> bool {
    status.state() == ConsumerState::Active && status.lag_changes() == 0
}

impl<S: ConsumerStore> Consumers<S> {
    /// Without consumers; the first client creates them.
    pub fn new(store: S, plan: ConsumerPlan) -> Self {
        Consumers { store, plan, runs: Mutex::default() }
    }

    fn run_of(&self, spec: &ConsumerSpec) -> Option<u64> {
        self.runs.lock().get(&spec.name).copied()
    }

    async fn start(&self, caller: &mut Caller, spec: &ConsumerSpec, from: Start) {
        self.runs.lock().remove(&spec.name);
        // Replicas have trimmed differently before the start, so a new leader may lack what the last one began with.
        let may_be_lost = from == Start::Begin || (self.plan.can_fill && spec.on_full == Some(BacklogPolicy::Lose));
        let prefix = Value::Text(String::from_utf8_lossy(&spec.prefix).into_owned());
        let value =
            map([("from", from.as_str().into()), ("prefix", prefix), ("may_be_lost", Value::Bool(may_be_lost))]);
        let mut wanted = spec.clone();
        wanted.start = from;
        let starting = self.store.start(caller, wanted);
        let made = async {
            let run = starting.await?;
            self.runs.lock().insert(spec.name.clone(), run);
            Ok((Value::Int(run.cast_signed()), None))
        };
        caller.record_with(Call { value, ..call("start", spec) }, made).await;
    }

    /// Only with `is_final` does the history say that a consumer is drained: earlier, a lag may be out of date.
    async fn status(&self, caller: &mut Caller, spec: &ConsumerSpec, is_final: bool) -> Option<ConsumerStatus> {
        let asking = self.store.status(caller, &spec.name);
        let mut found = None;
        let made = async {
            let status = asking.await?;
            let state = match status.state() {
                ConsumerState::Lost => "lost",
                _ if is_final && is_drained(&status) => "drained",
                _ => "behind",
            };
            let value = map([("run", Value::Int(status.run.cast_signed())), ("state", state.into())]);
            found = Some(status);
            Ok((value, None))
        };
        caller.record_with(call("status", spec), made).await;
        found
    }

    /// Starts the consumers that have no known run. Now and then it resets one that is lost or meant to be reset.
    async fn manage(&self, caller: &mut Caller) {
        for (spec, usage) in &self.plan.consumers {
            if self.run_of(spec).is_none() {
                self.start(caller, spec, spec.start).await;
            } else if *usage != Usage::Neglected && caller.rng.random_ratio(1, 25) {
                let Some(status) = self.status(caller, spec, false).await else { continue };
                if status.state() == ConsumerState::Lost || *usage == Usage::Restarted {
                    let starts = [Start::Initial, Start::Initial, Start::Now, Start::Begin];
                    let from = starts[caller.rng.random_range(0..starts.len())];
                    self.start(caller, spec, from).await;
                }
            }
        }
    }

    /// Pauses a consumer now and then, and resumes it more often, so that it is paused for about a fifth of the time.
    async fn pause_at_random(&self, caller: &mut Caller) {
        let is_paused = match caller.rng.random_range(0..30) {
            0 => true,
            1..=4 => false,
            _ => return,
        };
        let Some((spec, _)) = self.plan.consumers.choose(&mut caller.rng) else { return };
        // Whatever comes of it, the drain resumes the consumer.
        drop(self.store.set_paused(caller, &spec.name, is_paused).await);
    }

    /// Changes a policy now and then, unless a backlog can fill: the checks of such a run depend on its policy.
    async fn alter_at_random(&self, caller: &mut Caller) {
        if self.plan.can_fill || !caller.rng.random_ratio(1, 30) {
            return;
        }
        let policy = if caller.rng.random() { BacklogPolicy::Lose } else { BacklogPolicy::Refuse };
        let Some((spec, _)) = self.plan.consumers.choose(&mut caller.rng) else { return };
        drop(self.store.set_policy(caller, &spec.name, policy).await);
    }

    /// Puts a key in a transaction. Its other key is not checked, and often lies in another shard.
    async fn write_in_transaction(&self, caller: &mut Caller, key: &str) {
        let value = caller.unique();
        let partner = format!("{}-partner", KEY_STEMS[caller.rng.random_range(0..KEY_STEMS.len())]);
        let committing = self.store.put_together(caller, [key.to_owned(), partner], value);
        let made = async {
            committing.await?;
            Ok((Value::Nil, None))
        };
        caller.record_with(Call::write("write", key, Value::Int(value)), made).await;
    }

    /// Fetches one batch, and returns whether there was one.
    async fn work(&self, caller: &mut Caller, spec: &ConsumerSpec, conduct: Conduct) -> bool {
        let mut options = FetchOptions::default();
        options.events_max = *[1, 2, 5, 100, 100].choose(&mut caller.rng).expect("the list is not empty");
        options.wait = Duration::from_millis(caller.rng.random_range(0..60));
        options.lease = LEASE;
        let slow = Duration::from_millis(caller.rng.random_range(SLOW_MS));
        let fetching = self.store.fetch(caller, &spec.name, options);
        let mut held = None;
        let made = async {
            let mut processed = Vec::new();
            if let Some(batch) = fetching.await? {
                if conduct == Conduct::Slow {
                    sleep(slow).await;
                }
                let half = batch.events.len() / 2;
                let (count, settlement) = match (conduct, batch.events.get(half)) {
                    (Conduct::Crash | Conduct::GiveBack, _) => (0, Settlement::Nack),
                    (Conduct::Half, Some(next)) => (half, Settlement::NackFrom(Box::new(next.clone()))),
                    _ => (batch.events.len(), Settlement::Ack),
                };
                processed = own_events(&batch.events[..count]);
                held = Some((batch.token, settlement));
            }
            Ok((Value::List(processed), None))
        };
        caller.record_with(call("fetch", spec), made).await;
        let Some((token, settlement)) = held else { return false };
        if !matches!(conduct, Conduct::Crash | Conduct::Forget) {
            // A failure means only that the events come again.
            drop(self.store.settle(caller, &spec.name, token, settlement).await);
        }
        true
    }

    async fn work_at_random(&self, caller: &mut Caller) {
        let conduct = match caller.rng.random_range(0..30) {
            0 | 1 => Conduct::Slow,
            2 => Conduct::Crash,
            3 => Conduct::Forget,
            4 | 5 => Conduct::GiveBack,
            6..=8 => Conduct::Half,
            _ => Conduct::Prompt,
        };
        let Some((spec, usage)) = self.plan.consumers.choose(&mut caller.rng) else { return };
        match usage {
            Usage::Steady | Usage::Restarted if self.run_of(spec).is_some() => {
                self.work(caller, spec, conduct).await;
            }
            // One client records them all, so that their order stays.
            Usage::Webhook if caller.number == 0 => record_received(caller, spec).await,
            _ => {}
        }
    }

    /// Processes events until the cluster reports no lag.
    async fn drain(&self, caller: &mut Caller, spec: &ConsumerSpec, usage: Usage) -> Result<()> {
        let began = Instant::now();
        let mut was_drained = false;
        loop {
            // In each round, because a pause of unknown outcome may take effect late.
            drop(self.store.set_paused(caller, &spec.name, false).await);
            if usage == Usage::Webhook {
                record_received(caller, spec).await;
            } else {
                while self.work(caller, spec, Conduct::Prompt).await && began.elapsed() < super::FINAL_TIMEOUT {}
            }
            // The claim needs a second round: a webhook's last batches are recorded only after their acknowledgement.
            let status = self.status(caller, spec, was_drained).await;
            let is_intact = status
                .as_ref()
                .is_none_or(|status| status.state() != ConsumerState::Lost && Some(status.run) == self.run_of(spec));
            let is_drained = status.as_ref().is_some_and(is_drained);
            if !is_intact || self.run_of(spec).is_none() {
                self.start(caller, spec, Start::Initial).await;
                read_finally(&self.store, caller, keys()).await?;
            } else if is_drained && was_drained {
                return Ok(());
            }
            was_drained = is_drained && is_intact;
            let shards = status.map(|status| status.shards).unwrap_or_default();
            retry_finally(began, &format!("draining consumer {} with {shards:?}", spec.name)).await?;
        }
    }
}

/// Adds what the webhook has processed since the last call to the history.
async fn record_received(caller: &mut Caller, spec: &ConsumerSpec) {
    let events = caller.adapters().webhook.as_ref().map(|webhook| webhook.take_processed()).unwrap_or_default();
    let made = async { Ok((Value::List(own_events(&events)), None)) };
    caller.record_with(call("receive", spec), made).await;
}

impl<S: ConsumerStore> Workload for Consumers<S> {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.store.prepare(caller))
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if caller.number == 0 {
                self.manage(caller).await;
                self.pause_at_random(caller).await;
                self.alter_at_random(caller).await;
            }
            if caller.rng.random() {
                let key = format!("{}{KEY_SUFFIX}", KEY_STEMS[caller.rng.random_range(0..KEY_STEMS.len())]);
                if caller.rng.random_ratio(1, 8) {
                    self.write_in_transaction(caller, &key).await;
                } else {
                    write(&self.store, caller, &key, |value| value.to_string()).await;
                }
            } else {
                self.work_at_random(caller).await;
            }
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            read_finally(&self.store, caller, keys()).await?;
            for (spec, usage) in &self.plan.consumers {
                self.drain(caller, spec, *usage).await?;
            }
            Ok(())
        })
    }
}
