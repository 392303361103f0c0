//! Durable consumers: their administration, and fetching and acknowledging their batches.

use crate::{
    convert::{self, Data, Deferred, NONE, Seconds, invalid},
    op::Op,
    runtime::Owned,
};
use kvorum_client::{
    Admin, Client,
    consumer::{self, Batch, BatchToken, ConsumerSpec, ConsumerStatus, Event, Image, ShardStatus, Start},
};
use pyo3::prelude::*;
use std::{fmt::Display, str::FromStr};

/// The arguments of `create_consumer`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Spec {
    keyspace: String,
    prefix: Data,
    start: String,
    sink: Option<String>,
    dead_letter: Option<String>,
    on_full: Option<String>,
    paused: bool,
}

/// The consumer of one name, which need not exist yet.
#[pyclass(frozen, module = "kvorum._native")]
pub struct Consumer {
    worker: Owned<consumer::Consumer>,
    admin: Owned<Admin>,
    name: String,
}

impl Consumer {
    pub fn new(client: &Client, name: String) -> Self {
        Consumer { worker: Owned::new(client.consumer(&name)), admin: Owned::new(client.admin()), name }
    }
}

#[pymethods]
impl Consumer {
    fn create(&self, given: Spec) -> PyResult<Op> {
        let admin = self.admin.get()?.clone();
        let mut spec = ConsumerSpec::new(&self.name, given.keyspace);
        spec.prefix = given.prefix.0;
        spec.start = parse("start", &given.start)?;
        spec.sink = given.sink;
        spec.dead_letter = given.dead_letter;
        spec.on_full = given.on_full.map(|word| parse("on_full", &word)).transpose()?;
        spec.start_paused = given.paused;
        spec.validate().map_err(|error| invalid(error.to_string()))?;
        Ok(Op::new(async move { Ok(info(admin.create_consumer(spec).await?)) }))
    }

    fn describe(&self) -> PyResult<Op> {
        let admin = self.admin.get()?.clone();
        let name = self.name.clone();
        Ok(Op::new(async move { Ok(info(admin.describe_consumer(&name).await?)) }))
    }

    fn alter(&self, dead_letter: Option<String>, on_full: Option<String>) -> PyResult<Op> {
        let on_full = on_full.map(|word| parse("on_full", &word)).transpose()?;
        let admin = self.admin.get()?.clone();
        let name = self.name.clone();
        Ok(Op::new(async move { Ok(info(admin.alter_consumer(&name, dead_letter.as_deref(), on_full).await?)) }))
    }

    fn pause(&self) -> PyResult<Op> {
        let admin = self.admin.get()?.clone();
        let name = self.name.clone();
        Ok(Op::new(async move { Ok(info(admin.pause_consumer(&name).await?)) }))
    }

    fn resume(&self) -> PyResult<Op> {
        let admin = self.admin.get()?.clone();
        let name = self.name.clone();
        Ok(Op::new(async move { Ok(info(admin.resume_consumer(&name).await?)) }))
    }

    fn reset(&self, start: &str) -> PyResult<Op> {
        let admin = self.admin.get()?.clone();
        let name = self.name.clone();
        let start: Start = parse("start", start)?;
        Ok(Op::new(async move { Ok(info(admin.reset_consumer(&name, start).await?)) }))
    }

    fn delete(&self) -> PyResult<Op> {
        let admin = self.admin.get()?.clone();
        let name = self.name.clone();
        Ok(Op::new(async move { Ok(admin.drop_consumer(&name).await.map(|()| NONE)?) }))
    }

    fn fetch(&self, wait: Seconds, batch_size: usize, lease: Seconds) -> PyResult<Op> {
        let worker = self.worker.get()?.clone().with_batch_size(batch_size).with_lease(lease.0);
        Ok(Op::new(async move { Ok(worker.fetch(wait.0).await?.map(batch)) }))
    }

    fn ack(&self, token: &str) -> PyResult<Op> {
        let worker = self.worker.get()?.clone();
        let token: BatchToken = parse("batch", token)?;
        Ok(Op::new(async move { Ok(worker.ack(&token).await?) }))
    }

    fn nack(&self, token: &str) -> PyResult<Op> {
        let worker = self.worker.get()?.clone();
        let token: BatchToken = parse("batch", token)?;
        Ok(Op::new(async move { Ok(worker.nack(&token).await?) }))
    }

    fn extend(&self, token: &str, lease: Seconds) -> PyResult<Op> {
        let worker = self.worker.get()?.clone().with_lease(lease.0);
        let token: BatchToken = parse("batch", token)?;
        Ok(Op::new(async move { Ok(worker.extend(&token).await?) }))
    }
}

fn parse<T: FromStr<Err: Display>>(argument: &str, text: &str) -> PyResult<T> {
    text.parse::<T>().map_err(|error| invalid(format!("{argument}: {error}")))
}

fn batch(batch: Batch) -> Deferred {
    let events: Vec<Deferred> = batch.events.into_iter().map(event).collect();
    Deferred::record("Batch", (events, batch.token.shard.0, batch.token.to_string()))
}

fn event(event: Event) -> Deferred {
    let id = event.id();
    let is_initial = event.is_initial();
    let Event { keyspace, key, kind, version, time_ms, new, old, principal, transaction, .. } = event;
    let new = new.map(|image| entry(Data(key.clone()), image));
    let old = old.map(|image| entry(Data(key.clone()), image));
    let keyspace = keyspace.to_string();
    let version = version.to_string();
    let time = convert::time(time_ms);
    let fields = (id, keyspace, kind.as_str(), Data(key), version, time, new, old, is_initial, principal, transaction);
    Deferred::record("Event", fields)
}

fn entry(key: Data, image: Image) -> Deferred {
    let version = image.version.to_string();
    let expires = image.expires_ms.map(seconds);
    let Some(summary) = image.collection else {
        return Deferred::record("Entry", (key, Data(image.value), version, expires, Vec::<Data>::new()));
    };
    let collection = Deferred::record("Collection", (summary.kind.name(), summary.count, summary.is_summary));
    Deferred::record("collection_entry", (key, Data(image.value), version, expires, collection))
}

pub fn info(status: ConsumerStatus) -> Deferred {
    let progress =
        (status.state().as_str(), status.message().to_owned(), status.lag_changes(), seconds(status.lag_ms()));
    let ConsumerSpec { name, keyspace, prefix, start, sink, dead_letter, on_full, .. } = status.spec;
    let on_full = on_full.unwrap_or_default().as_str();
    let settings = (name, keyspace, Data(prefix), start.as_str(), sink, dead_letter, on_full);
    let shards: Vec<Deferred> = status.shards.into_iter().map(shard_info).collect();
    Deferred::record("consumer_info", (settings, (status.run, status.is_paused), progress, shards))
}

fn shard_info(status: ShardStatus) -> Deferred {
    let ShardStatus { shard, leader, state, message, lag_changes, lag_ms, dead_letters, .. } = status;
    let leader = leader.map(|node| node.0);
    let fields = (shard.0, leader, state.as_str(), message, lag_changes, seconds(lag_ms), dead_letters);
    Deferred::record("ConsumerShard", fields)
}

fn seconds(milliseconds: u64) -> f64 {
    milliseconds as f64 / 1e3
}
