//! The operations of the `snapshot` workload, and the moments that its reads name.

use super::{
    Client as _, Failure, KEYSPACES, Path, Read, Rows, Store, Write,
    keys::{EXPIRING, GROUPS, Group, HASH_KEY, RANGE_BATCH, accounts_of},
};
use crate::{
    history::Value,
    workload::{
        Call, CallError, Caller, Workload,
        feed::{map, retry_finally},
        txn::Key,
    },
};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_api::{ReadAt, Sharding, SnapshotId, Stamp};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::SmallRng};
use std::{ops::Range, time::Duration};
use tokio::time::Instant;

const TTL_MS: Range<u64> = 800..1_500;
const WATCH_MS: Range<u64> = 50..1_000;

/// How far a node with a fast clock may be ahead.
const AHEAD_MS: u64 = 200;

/// Most reads name one of this many newest snapshots or writes.
const RECENT: usize = 4;

/// The history setting of a keyspace.
#[derive(Clone, Copy, Debug)]
pub struct History {
    pub keyspace: Sharding,
    pub keep: Duration,
    pub bytes_max: Option<u64>,
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Set soon after the start.
    pub histories: Vec<History>,
    /// The longest keep of a snapshot.
    pub keep_ms_max: u64,
    /// Whether reads take snapshots of their own. Those last long, so the shards then never stop recording.
    pub reads_present: bool,
}

/// What the clients have learnt.
#[derive(Default)]
struct Moments {
    snapshots: Vec<SnapshotId>,
    /// Of the acknowledged writes.
    stamps: Vec<Stamp>,
    /// When the first of those arrived, which gives the cluster's time.
    first_ack: Option<Instant>,
}

/// The snapshot workload.
pub struct Snapshots<S> {
    store: S,
    settings: Settings,
    /// The histories that are not set yet.
    pending: Mutex<Vec<History>>,
    moments: Mutex<Moments>,
}

fn int(number: u64) -> Value {
    Value::Int(number.cast_signed())
}

fn millis(duration: Duration) -> Value {
    int(duration.as_millis() as u64)
}

fn view_value(stamp: Option<Stamp>, rows: Rows) -> Value {
    let rows = Value::Map(rows.into_iter().map(|(key, value)| (key, value.into())).collect());
    map([("stamp", stamp.map_or(Value::Nil, |stamp| int(stamp.0))), ("rows", rows)])
}

fn pick<'a, T>(choices: &'a [T], rng: &mut SmallRng) -> &'a T {
    &choices[rng.random_range(0..choices.len())]
}

/// Usually one of the newest.
fn pick_recent<'a, T>(choices: &'a [T], rng: &mut SmallRng) -> Option<&'a T> {
    let first = if rng.random_ratio(3, 4) { choices.len().saturating_sub(RECENT) } else { 0 };
    if choices.is_empty() { None } else { Some(pick(&choices[first..], rng)) }
}

fn call(operation: &'static str, keyspace: Option<Sharding>, value: Value) -> Call {
    Call { operation, key: keyspace.map(|keyspace| keyspace.to_string()), value, ..Call::default() }
}

/// Records a call whose refusals are answers. Returns its result if it was not refused.
async fn record(caller: &mut Caller, call: Call, made: impl Future<Output = Result<Value, Failure>>) -> Option<Value> {
    let mut is_refused = true;
    let answered = async {
        let (field, why) = match made.await {
            Ok(value) => {
                is_refused = false;
                return Ok(Some(value));
            }
            Err(Failure::Error(error)) => return Err(error),
            Err(Failure::Refused(why)) => ("refused", why),
            Err(Failure::PerShard(why)) => ("per_shard", why),
        };
        Ok(Some(map([(field, Value::Text(why))])))
    };
    let result = caller.record_conditional(call, Box::pin(answered)).await;
    if is_refused { None } else { result }
}

impl Path {
    fn name(self) -> &'static str {
        match self {
            Path::Get => "get",
            Path::Scan => "scan",
            Path::Txn => "txn",
            Path::Aggregate => "aggregate",
            Path::Mirror => "mirror",
            Path::Export => "export",
            Path::Flight => "flight",
            Path::FlightSql => "flight-sql",
        }
    }

    /// The present, by the path's default if that promises one moment.
    fn present(self) -> Option<ReadAt> {
        match self {
            Path::Get | Path::Scan | Path::Txn => Some(ReadAt::NewSnapshot),
            Path::Aggregate | Path::Mirror | Path::Export | Path::Flight | Path::FlightSql => None,
        }
    }
}

impl Moments {
    /// The cluster's time, unless a clock was wrong.
    fn now_ms(&self) -> Option<u64> {
        Some(self.stamps.first()?.ms() + self.first_ack?.elapsed().as_millis() as u64)
    }

    /// Any stamp as an id without a hold, with the argument that records it.
    fn at_stamp(&self, stamp: Stamp) -> Option<(ReadAt, Value)> {
        let mut id = self.snapshots.last()?.clone();
        id.stamp = stamp;
        id.hold = None;
        Some((id.into(), map([("stamp", int(stamp.0))])))
    }

    /// A snapshot, a stamp or a time, with the argument that records it. Many are no longer kept.
    fn draw(&self, rng: &mut SmallRng) -> Option<(ReadAt, Value)> {
        let id = pick_recent(&self.snapshots, rng)?.clone();
        let written = *pick_recent(&self.stamps, rng)?;
        match rng.random_range(0..20) {
            0..10 => {
                let argument = map([("snapshot", Value::Text(id.to_string())), ("stamp", int(id.stamp.0))]);
                Some((id.into(), argument))
            }
            10..12 => Some(end_of(written.ms())),
            12 => Some(end_of(self.now_ms()? + rng.random_range(0..AHEAD_MS))),
            // At a write, just before it, or between the operations of a batch.
            _ => self.at_stamp(Stamp(written.0 - rng.random_range(0..3))),
        }
    }

    fn ahead(&self) -> Option<(ReadAt, Value)> {
        self.at_stamp(Stamp::from_ms(self.now_ms()? + AHEAD_MS))
    }
}

fn end_of(time_ms: u64) -> (ReadAt, Value) {
    (ReadAt::UnixMs(time_ms), map([("stamp", int(Stamp::from_ms(time_ms + 1).0 - 1))]))
}

impl<S: Store> Snapshots<S> {
    /// A workload on empty keyspaces.
    pub fn new(store: S, settings: Settings) -> Self {
        Snapshots { store, pending: Mutex::new(settings.histories.clone()), settings, moments: Mutex::default() }
    }

    /// Sets one history. Returns whether all are set.
    async fn configure(&self, caller: &mut Caller) -> bool {
        let Some(history) = self.pending.lock().first().copied() else { return true };
        let value = match history.bytes_max {
            Some(bytes_max) => map([("keep_ms", millis(history.keep)), ("bytes_max", int(bytes_max))]),
            None => map([("keep_ms", millis(history.keep))]),
        };
        let client = self.store.client(caller);
        let made = async { client.configure(history).await.map(|()| Value::Nil) };
        let is_set = record(caller, call("configure", Some(history.keyspace), value), made).await.is_some();
        let mut pending = self.pending.lock();
        pending.retain(|other| !is_set || other.keyspace != history.keyspace);
        pending.is_empty()
    }

    async fn transfer(&self, caller: &mut Caller) {
        let keyspace = *pick(&KEYSPACES, &mut caller.rng);
        let mut accounts = accounts_of(keyspace);
        let from = accounts.swap_remove(caller.rng.random_range(0..accounts.len()));
        let to = pick(&accounts, &mut caller.rng).clone();
        let amount: i64 = caller.rng.random_range(1..100);
        let value =
            map([("from", from.name.as_str().into()), ("to", to.name.as_str().into()), ("amount", amount.into())]);
        self.write(caller, Call::write("transfer", keyspace.to_string(), value), Write::Transfer { from, to, amount })
            .await;
    }

    /// A transaction also gets a key of `read`.
    async fn write_group(&self, caller: &mut Caller, group: &Group, ttl: Option<Duration>, read: &Group) {
        let keys = group.keys();
        let is_delete = group.is_deleted && caller.rng.random_ratio(1, 3);
        let value = if is_delete { None } else { Some(caller.unique()) };
        let keyspace_of = |key: &Key| (key.name.clone(), Value::Text(key.keyspace.to_string()));
        let argument = map([
            ("keys", Value::Map(keys.iter().map(keyspace_of).collect())),
            ("value", value.map_or(Value::Nil, Value::Int)),
            ("ttl_ms", ttl.map_or(Value::Nil, millis)),
        ]);
        let key = pick(&read.keys(), &mut caller.rng).clone();
        let get = (read.name != group.name).then_some(key);
        let write =
            if group.is_batch { Write::Batch { keys, value, ttl } } else { Write::Transaction { keys, value, get } };
        self.write(caller, Call::write("write", group.name, argument), write).await;
    }

    /// A read moves the hash keyspace's stamps ahead of the other's, as a fast clock would. A transaction there then
    /// reads a key of the other, whose next write must still get a higher stamp.
    async fn write_after_skewed_reader(&self, caller: &mut Caller) {
        let Some((at, argument)) = self.moments.lock().ahead() else { return };
        self.read(caller, Read { path: Path::Txn, keyspace: Sharding::Hash, at: Some(at) }, argument).await;
        self.write_group(caller, &HASH_KEY, None, &RANGE_BATCH).await;
        self.write_group(caller, &RANGE_BATCH, None, &RANGE_BATCH).await;
    }

    async fn write(&self, caller: &mut Caller, call: Call, write: Write) {
        let client = self.store.client(caller);
        let made = async {
            let ack = match client.write(&write).await {
                Ok(Some(ack)) => ack,
                Err(Failure::Error(error)) => return Err::<_, CallError>(error),
                // It had nothing to change, or the cluster has no transactions yet.
                Ok(None) | Err(_) => return Ok(None),
            };
            let mut moments = self.moments.lock();
            moments.stamps.push(ack.stamp);
            moments.first_ack.get_or_insert_with(Instant::now);
            let seen = match &write {
                Write::Transaction { get: Some(key), .. } => {
                    map([(key.name.as_str(), ack.seen.map_or(Value::Nil, Value::Int))])
                }
                _ => Value::Nil,
            };
            Ok(Some(map([("stamp", int(ack.stamp.0)), ("seen", seen)])))
        };
        caller.record_conditional(call, Box::pin(made)).await;
    }

    fn keep(&self, caller: &mut Caller) -> Duration {
        Duration::from_millis(caller.rng.random_range(self.settings.keep_ms_max / 4..=self.settings.keep_ms_max))
    }

    async fn open(&self, caller: &mut Caller) -> bool {
        let keep = self.keep(caller);
        let is_named = caller.rng.random_ratio(1, 2);
        let client = self.store.client(caller);
        let made = async {
            let id = client.open(keep, is_named).await?;
            let result = map([("snapshot", Value::Text(id.to_string())), ("stamp", int(id.stamp.0))]);
            self.moments.lock().snapshots.push(id);
            Ok(result)
        };
        record(caller, call("open", None, map([("keep_ms", millis(keep))])), made).await.is_some()
    }

    async fn renew_or_release(&self, caller: &mut Caller) {
        let Some(id) = pick_recent(&self.moments.lock().snapshots, &mut caller.rng).cloned() else { return };
        let name = Value::Text(id.to_string());
        let client = self.store.client(caller);
        if id.hold.is_some() && caller.rng.random_ratio(1, 2) {
            let made = async { client.release(&id).await.map(|()| Value::Nil) };
            record(caller, call("release", None, map([("snapshot", name)])), made).await;
        } else {
            let keep = self.keep(caller);
            let made = async { client.renew(&id, keep).await.map(|()| Value::Nil) };
            record(caller, call("renew", None, map([("snapshot", name), ("keep_ms", millis(keep))])), made).await;
        }
    }

    async fn read_any(&self, caller: &mut Caller) {
        let keyspace = *pick(&KEYSPACES, &mut caller.rng);
        let mut path = *pick(self.store.paths(keyspace), &mut caller.rng);
        if path == Path::Flight && caller.rng.random_ratio(1, 2) {
            path = Path::FlightSql;
        }
        let drawn = self.moments.lock().draw(&mut caller.rng);
        let present_tenths = if path.present().is_none() { 5 } else { 1 };
        let wants_present = drawn.is_none() || caller.rng.random_ratio(present_tenths, 10);
        if wants_present && self.settings.reads_present {
            self.read(caller, Read { path, keyspace, at: path.present() }, Value::Nil).await;
        } else if let Some((at, argument)) = drawn {
            self.read(caller, Read { path, keyspace, at: Some(at) }, argument).await;
        } else {
            self.open(caller).await;
        }
    }

    /// Returns whether its path answered from one moment.
    async fn read(&self, caller: &mut Caller, read: Read, argument: Value) -> bool {
        let client = self.store.client(caller);
        let made = async {
            let view = client.read(&read).await?;
            let views = Value::List(vec![view_value(view.snapshot.map(|id| id.stamp), view.rows)]);
            if read.path == Path::Mirror && !view.is_mirrored {
                return Ok(map([("views", views), ("scanned", Value::Bool(true))]));
            }
            Ok(map([("views", views)]))
        };
        let result = record(caller, call(read.path.name(), Some(read.keyspace), argument), made).await;
        result.is_some_and(|result| result.field("scanned").is_none())
    }

    async fn watch(&self, caller: &mut Caller) -> bool {
        let keyspace = *pick(&KEYSPACES, &mut caller.rng);
        let length = Duration::from_millis(caller.rng.random_range(WATCH_MS));
        let client = self.store.client(caller);
        let made = async {
            let states = client.watch(keyspace, length).await?.states;
            let views = states.into_iter().map(|(stamp, rows)| view_value(stamp, rows));
            Ok(map([("views", Value::List(views.collect()))]))
        };
        record(caller, call("watch", Some(keyspace), Value::Nil), made).await.is_some()
    }
}

impl<S: Store> Workload for Snapshots<S> {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.store.prepare(caller))
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            match caller.rng.random_range(0..100) {
                0..14 => self.transfer(caller).await,
                14..50 => {
                    let group = pick(&GROUPS, &mut caller.rng);
                    let read = pick(&GROUPS, &mut caller.rng);
                    self.write_group(caller, group, None, read).await;
                }
                50..54 => {
                    let group = pick(&EXPIRING, &mut caller.rng);
                    let ttl = Duration::from_millis(caller.rng.random_range(TTL_MS));
                    self.write_group(caller, group, Some(ttl), group).await;
                }
                54..58 => {
                    self.configure(caller).await;
                }
                58..63 => {
                    self.open(caller).await;
                }
                63..66 => self.renew_or_release(caller).await,
                66..68 => {
                    self.watch(caller).await;
                }
                68..70 => self.write_after_skewed_reader(caller).await,
                _ => self.read_any(caller).await,
            }
        })
    }

    /// Once the cluster is healed, every path must answer from one moment.
    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let began = Instant::now();
            while !(self.configure(caller).await && self.open(caller).await && self.watch(caller).await) {
                retry_finally(began, "setting the history, opening a snapshot or watching").await?;
            }
            for keyspace in KEYSPACES {
                let mut paths = self.store.paths(keyspace).to_vec();
                if paths.contains(&Path::Flight) {
                    paths.push(Path::FlightSql);
                }
                for path in paths {
                    while !self.read(caller, Read { path, keyspace, at: path.present() }, Value::Nil).await {
                        retry_finally(began, &format!("a read of one moment by {}", path.name())).await?;
                    }
                    self.read_any(caller).await;
                }
            }
            Ok(())
        })
    }
}
