//! The consumers of real nodes, through the client library, and the workload whose consumer has a webhook.

use super::{
    ClusterStore,
    consumer::{CONSUMED, ConsumerPlan, ConsumerStore, Consumers, Reply, Settlement, Usage},
};
use crate::{
    real::webhook::SINK,
    workload::{CallError, Caller, Workload},
};
use anyhow::{Context, Result, ensure};
use futures::{TryStreamExt as _, future::BoxFuture};
use kvorum_api::{
    Effect,
    consumer::{BacklogPolicy, Batch, BatchToken, ConsumerSpec, ConsumerStatus, Event, FetchOptions},
};
use kvorum_client::{Entry, admin::KeyspaceSpec};
use std::{collections::BTreeSet, time::Duration};

/// The keyspace whose changes go to the webhook.
pub const HOOKED: &str = "hooked";

const DEAD_LETTERS: &str = "dead-letters";
const CONSUMER: &str = "webhook";
const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);

impl ConsumerStore for ClusterStore {
    fn start(&self, caller: &Caller, spec: ConsumerSpec) -> Reply<u64> {
        let admin = caller.admin();
        Box::pin(async move {
            let start = spec.start;
            let known = admin.consumer_definitions().await?;
            let status = if known.iter().any(|known| known.spec.name == spec.name) {
                admin.reset_consumer(&spec.name, start).await?
            } else {
                admin.create_consumer(spec).await?
            };
            // An earlier reset of unknown outcome may have come after this one.
            if status.spec.start != start {
                return Err(CallError { reason: "the reply has another run".to_owned(), effect: Effect::Unknown });
            }
            Ok(status.run)
        })
    }

    fn set_paused(&self, caller: &Caller, name: &str, is_paused: bool) -> Reply<()> {
        let admin = caller.admin();
        let name = name.to_owned();
        Box::pin(async move {
            if is_paused {
                admin.pause_consumer(&name).await?;
            } else {
                admin.resume_consumer(&name).await?;
            }
            Ok(())
        })
    }

    fn set_policy(&self, caller: &Caller, name: &str, policy: BacklogPolicy) -> Reply<()> {
        let admin = caller.admin();
        let name = name.to_owned();
        Box::pin(async move {
            admin.alter_consumer(&name, None, Some(policy)).await?;
            Ok(())
        })
    }

    fn put_together(&self, caller: &Caller, keys: [String; 2], value: i64) -> Reply<()> {
        let mut transaction = caller.client().transaction();
        for key in keys {
            transaction = transaction.put(self.name, key, value.to_string());
        }
        let committing = transaction.into_future();
        Box::pin(async move {
            committing.await?;
            Ok(())
        })
    }

    fn fetch(&self, caller: &Caller, name: &str, options: FetchOptions) -> Reply<Option<Batch>> {
        let consumer = caller.client().consumer(name).with_batch_size(options.events_max).with_lease(options.lease);
        Box::pin(async move { Ok(consumer.fetch(options.wait).await?) })
    }

    fn settle(&self, caller: &Caller, name: &str, token: BatchToken, settlement: Settlement) -> Reply<bool> {
        let consumer = caller.client().consumer(name);
        Box::pin(async move {
            Ok(match settlement {
                Settlement::Ack => consumer.ack(&token).await?,
                Settlement::Nack => consumer.nack(&token).await?,
                Settlement::NackFrom(event) => consumer.nack_from(&token, &event).await?,
            })
        })
    }

    fn status(&self, caller: &Caller, name: &str) -> Reply<ConsumerStatus> {
        let admin = caller.admin();
        let name = name.to_owned();
        Box::pin(async move { Ok(admin.describe_consumer(&name).await?) })
    }
}

impl Consumers<ClusterStore> {
    /// The workload whose clients fetch the events.
    #[must_use]
    pub fn pulling() -> Self {
        Consumers::new(ClusterStore::with_old_values(CONSUMED), ConsumerPlan::pulling())
    }
}

/// The workload whose events the nodes send to the harness's webhook.
pub struct Webhooks(Consumers<ClusterStore>);

impl Default for Webhooks {
    fn default() -> Self {
        let mut spec = ConsumerSpec::new(CONSUMER, HOOKED);
        spec.sink = Some(SINK.to_owned());
        spec.dead_letter = Some(DEAD_LETTERS.to_owned());
        let plan = ConsumerPlan { consumers: vec![(spec, Usage::Webhook)], can_fill: false };
        Webhooks(Consumers::new(ClusterStore::with_old_values(HOOKED), plan))
    }
}

/// Checks that each event that the webhook has rejected in the current run is a dead letter.
async fn check_dead_letters(caller: &Caller) -> Result<()> {
    let run = caller.admin().with_timeout(ADMIN_TIMEOUT).describe_consumer(CONSUMER).await?.run;
    let scan = caller.administrator().keyspace(DEAD_LETTERS).scan().timeout(ADMIN_TIMEOUT);
    let letters: Vec<Entry> = scan.await?.into_stream().try_collect().await?;
    let rejected = caller.adapters().webhook.as_ref().context("the cluster has no webhook")?.rejected();
    for event in rejected.iter().filter(|event| event.run == run) {
        let quoted = format!("\"{}\"", event.id());
        let is_kept = letters.iter().any(|letter| String::from_utf8_lossy(&letter.value).contains(&quoted));
        ensure!(is_kept, "the webhook rejected event {quoted}, which is not in the keyspace {DEAD_LETTERS}");
    }
    Ok(())
}

/// Checks that a replay delivers those events, and leaves no dead letter.
async fn check_replay(caller: &Caller) -> Result<()> {
    let webhook = caller.adapters().webhook.as_ref().context("the cluster has no webhook")?;
    let admin = caller.admin().with_timeout(ADMIN_TIMEOUT);
    webhook.accept_all();
    let summary = admin.replay_consumer(CONSUMER).await?;
    let status = admin.describe_consumer(CONSUMER).await?;
    ensure!(summary.problem.is_none() && status.dead_letters == 0, "a replay left dead letters: {summary:?}");
    let replayed: BTreeSet<String> = webhook.take_processed().iter().map(Event::id).collect();
    for event in webhook.rejected().iter().filter(|event| event.run == status.run) {
        ensure!(replayed.contains(&event.id()), "a replay did not deliver the dead letter {}", event.id());
    }
    Ok(())
}

impl Workload for Webhooks {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let admin = caller.admin().with_timeout(ADMIN_TIMEOUT);
            admin.create_keyspace_from(DEAD_LETTERS, KeyspaceSpec::default().into()).await?;
            self.0.prepare(caller).await
        })
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        self.0.step(caller)
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.0.final_reads(caller).await?;
            check_dead_letters(caller).await?;
            Box::pin(check_replay(caller)).await
        })
    }
}
