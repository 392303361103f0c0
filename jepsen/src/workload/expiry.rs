//! The `expiry` workload: writes with and without a time to live, touches, deletes and reads, in CP and AP.
//!
//! **Invariant.** A key is written for a few seconds and only read afterwards, because one update of unknown outcome
//! can explain every later read of its key.

use super::{
    Call, Caller, Workload,
    caller::{run_get, run_write},
    keyspace_pair::create_keyspace_pair,
};
use crate::history::Value;
use anyhow::Result;
use futures::{FutureExt as _, future::BoxFuture};
use kvorum_client::{Cp, Keyspace, Put, ReadLevel, Touch, Write, WriteAck};
use rand::{RngExt as _, seq::IndexedRandom as _};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// The CP keyspace.
pub const EXPIRY: &str = "expiry";
/// The AP keyspace.
pub const AP_EXPIRY: &str = "ap-expiry";

/// So many keys of each keyspace are written at a time. Each second the oldest is retired, and a new one begins.
const KEYS_WRITTEN: u64 = 4;

/// The longest outlasts a run of the usual length, but not a clock that is hours wrong.
const TTLS_MS: [Option<u32>; 4] = [None, Some(2_500), Some(1_800_000), Some(1_800_000)];

/// The expiry workload.
pub struct Expiry {
    begun: Instant,
}

impl Default for Expiry {
    fn default() -> Self {
        Expiry { begun: Instant::now() }
    }
}

/// Unique across the two keyspaces, which share a history.
fn key(keyspace: &str, number: u64) -> String {
    format!("{keyspace}/{number}")
}

async fn read(caller: &mut Caller, keyspace: Keyspace<Cp>, key: String) {
    let level = match keyspace.name() {
        AP_EXPIRY => *[ReadLevel::One, ReadLevel::Quorum, ReadLevel::All].choose(&mut caller.rng).expect("not empty"),
        _ => ReadLevel::Linearizable,
    };
    let get = keyspace.get(key.as_str()).level(level);
    caller.record(Call { level: Some(level), ..Call::read(key) }, run_get(get)).await;
}

async fn update(caller: &mut Caller, keyspace: Keyspace<Cp>, key: String) {
    let mut fields = BTreeMap::new();
    let mut ap_ack = None;
    if keyspace.name() == AP_EXPIRY {
        let ack = *[WriteAck::One, WriteAck::Quorum, WriteAck::All].choose(&mut caller.rng).expect("not empty");
        fields.insert("ack".to_owned(), Value::Text(ack.to_string()));
        ap_ack = Some(ack);
    }
    if caller.rng.random_ratio(1, 5) {
        let delete = match ap_ack {
            Some(ack) => run_write(keyspace.leaderless().delete(key.as_str()).ack(ack)).boxed(),
            None => run_write(keyspace.delete(key.as_str())).boxed(),
        };
        caller.record(Call::write("delete", key, Value::Map(fields)), delete).await;
        return;
    }
    let value = caller.unique();
    let ttl_ms = *TTLS_MS.choose(&mut caller.rng).expect("not empty");
    fields.insert("value".to_owned(), Value::Int(value));
    fields.insert("ttl_ms".to_owned(), ttl_ms.map_or(Value::Nil, |ttl_ms| Value::Int(ttl_ms.into())));
    fields.insert("may_be_late".to_owned(), Value::Bool(ap_ack == Some(WriteAck::One)));
    let put = match ap_ack {
        Some(ack) => run_write(put(&keyspace.leaderless(), &key, value, ttl_ms).ack(ack)).boxed(),
        None => run_write(put(&keyspace, &key, value, ttl_ms)).boxed(),
    };
    caller.record(Call::write("write", key, Value::Map(fields)), put).await;
}

/// As a batch, so that the touch of an absent key fails.
async fn touch(caller: &mut Caller, keyspace: Keyspace<Cp>, key: String) {
    let ttl_ms = *TTLS_MS.choose(&mut caller.rng).expect("not empty");
    let touch = match ttl_ms {
        Some(ttl_ms) => Touch::new(key.as_str(), Duration::from_millis(ttl_ms.into())),
        None => Touch::persist(key.as_str()),
    };
    let fields = BTreeMap::from([("ttl_ms".to_owned(), ttl_ms.map_or(Value::Nil, |ttl_ms| Value::Int(ttl_ms.into())))]);
    caller.record(Call::write("touch", key, Value::Map(fields)), run_write(keyspace.batch().operation(touch))).await;
}

fn put<M>(keyspace: &Keyspace<M>, key: &str, value: i64, ttl_ms: Option<u32>) -> Write<Put, M> {
    let put = keyspace.put(key, value.to_string());
    match ttl_ms {
        Some(ttl_ms) => put.ttl(Duration::from_millis(ttl_ms.into())),
        None => put,
    }
}

impl Workload for Expiry {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(create_keyspace_pair(caller, EXPIRY, AP_EXPIRY))
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let name = if caller.rng.random_ratio(2, 3) { AP_EXPIRY } else { EXPIRY };
            let node = caller.any_node();
            let keyspace = caller.keyspace_at(name, node);
            let oldest_written = self.begun.elapsed().as_secs();
            let is_read = caller.rng.random();
            let first = if is_read && caller.rng.random() { 0 } else { oldest_written };
            let number = caller.rng.random_range(first..oldest_written + KEYS_WRITTEN);
            let key = key(name, number);
            if is_read {
                Box::pin(read(caller, keyspace, key)).await;
            } else if number % 2 == 1 && caller.rng.random() {
                // The checker cannot tell when a touched key must have expired, so half of the keys get no touch.
                Box::pin(touch(caller, keyspace, key)).await;
            } else {
                Box::pin(update(caller, keyspace, key)).await;
            }
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let keys = self.begun.elapsed().as_secs() + KEYS_WRITTEN;
            for (name, level) in [(EXPIRY, ReadLevel::Linearizable), (AP_EXPIRY, ReadLevel::All)] {
                for number in 0..keys {
                    let key = key(name, number);
                    let get = |caller: &Caller| run_get(caller.keyspace(name).get(key.as_str()).level(level));
                    caller.retry_until_ok(Call { level: Some(level), ..Call::read(key.as_str()) }, get).await?;
                }
            }
            Ok(())
        })
    }
}
