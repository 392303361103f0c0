//! The `progress` workload: requests, watches and lock waiters that must each get on within a stated time.
//!
//! Its clients are set up as an application's: they know every node and keep the library's defaults. The limits hold
//! only while a majority is healthy, so it belongs in experiments with one fault on one node at a time.

use super::{Call, CallError, Caller, Workload, keyspace_pair::create_keyspace_pair};
use crate::history::Value;
use anyhow::Result;
use futures::{StreamExt as _, future::BoxFuture};
use kvorum_api::{Effect, Version};
use kvorum_client::{
    Client,
    txn::TxnError,
    watch::{Event, WatchStream},
};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{sleep, timeout};

/// The CP keyspace.
pub const PROGRESS: &str = "progress";
/// The AP keyspace.
pub const AP_PROGRESS: &str = "ap-progress";

/// Allows for an election, and for an attempt that went to a silent node.
const REQUEST_MAX: Duration = Duration::from_secs(8);

/// From the acknowledgement of a write to its event: two seconds to replace a feed, and as much for a busy machine.
const WATCH_MAX: Duration = Duration::from_secs(4);

const LOCK_TTL: Duration = Duration::from_secs(5);

/// Allows for the lease of a waiter or holder that was cut off.
const LOCK_MAX: Duration = REQUEST_MAX.saturating_add(LOCK_TTL);

const KEYS: u32 = 12;

/// The progress workload.
#[derive(Default)]
pub struct Progress {
    /// By client, between its steps.
    applications: Mutex<BTreeMap<u64, Application>>,
}

struct Application {
    client: Client,
    /// By keyspace. They stay open, so that they meet the faults.
    watches: BTreeMap<&'static str, WatchStream>,
}

fn failed(error: impl std::fmt::Display) -> CallError {
    CallError { reason: error.to_string(), effect: Effect::Unknown }
}

/// Records an operation with its time limit, and ends it there.
async fn within<T>(
    caller: &mut Caller,
    call: Call,
    limit: Duration,
    operation: impl Future<Output = Result<T, CallError>>,
) -> Option<T> {
    let mut result = None;
    let limited = async {
        result = Some(timeout(limit, operation).await.map_err(|_| failed("no progress"))??);
        Ok((Value::Nil, None))
    };
    caller.record_with(Call { value: Value::Int(limit.as_millis() as i64), ..call }, limited).await;
    result
}

fn call(operation: &'static str, keyspace: &str) -> Call {
    Call { operation, key: Some(keyspace.to_owned()), ..Call::default() }
}

/// The library does not repeat an AP write of unknown outcome, so the application does.
async fn put(client: &Client, keyspace: &str, key: &str) -> Result<Option<Version>, CallError> {
    loop {
        match client.keyspace(keyspace).put(key.to_owned(), "1").await {
            Ok(written) => return Ok(written.receipt.version),
            Err(error) if error.effect() == Effect::None => return Err(error.into()),
            Err(_) => sleep(Duration::from_millis(20)).await,
        }
    }
}

async fn wait_for_change(watch: &mut WatchStream, key: &str, version: Option<Version>) -> Result<(), CallError> {
    while let Some(event) = watch.next().await {
        if let Event::Change(change) = event?
            && change.key == key
            && Some(change.version) >= version
        {
            return Ok(());
        }
    }
    Err(failed("the watch ended"))
}

async fn take_and_release_lock(client: &Client) -> Result<(), CallError> {
    loop {
        match client.keyspace(PROGRESS).lock("lock").ttl(LOCK_TTL).await {
            Ok(lock) => {
                sleep(Duration::from_millis(100)).await;
                return match lock.release().await {
                    Ok(()) | Err(TxnError::LockLost) => Ok(()),
                    Err(error) => Err(failed(error)),
                };
            }
            Err(TxnError::LockLost) => {}
            Err(error) => return Err(failed(error)),
        }
    }
}

impl Application {
    async fn write_and_watch(&mut self, caller: &mut Caller, keyspace: &'static str) {
        let prefix = format!("watched/{}/", caller.number);
        let key = format!("{prefix}{}", caller.rng.random_range(0..KEYS));
        let watch = match self.watches.remove(keyspace) {
            Some(watch) => Some(watch),
            None => {
                let opened =
                    async { Ok(self.client.keyspace(keyspace).watch_prefix(prefix).allow_missing_values().await?) };
                within(caller, call("open-watch", keyspace), REQUEST_MAX, opened).await
            }
        };
        let Some(mut watch) = watch else { return };
        let write = Call { is_write: true, ..call("put", keyspace) };
        let Some(version) = within(caller, write, REQUEST_MAX, put(&self.client, keyspace, &key)).await else { return };
        let change = wait_for_change(&mut watch, &key, version);
        if within(caller, call("watch", keyspace), WATCH_MAX, change).await.is_some() {
            self.watches.insert(keyspace, watch);
        }
    }

    async fn step(&mut self, caller: &mut Caller) {
        let keyspace = if caller.rng.random() { PROGRESS } else { AP_PROGRESS };
        let key = format!("plain/{}", caller.rng.random_range(0..KEYS));
        let client = self.client.clone();
        // Each client keeps to one role, so that one kind of operation that is slow does not thin out the others.
        match caller.number % 6 {
            0 => Box::pin(self.write_and_watch(caller, PROGRESS)).await,
            1 => Box::pin(self.write_and_watch(caller, AP_PROGRESS)).await,
            2 => {
                let get = async { Ok(client.keyspace(keyspace).get(key).await?) };
                Box::pin(within(caller, call("get", keyspace), REQUEST_MAX, get)).await;
            }
            3 => {
                let other = format!("plain/{}", KEYS + caller.rng.random_range(0..KEYS));
                let transfer = client.transaction().increment(PROGRESS, key, 1).increment(PROGRESS, other, -1);
                let write = Call { is_write: true, ..call("txn", PROGRESS) };
                Box::pin(within(caller, write, REQUEST_MAX, async { transfer.await.map_err(failed) })).await;
            }
            _ => {
                Box::pin(within(caller, call("lock", PROGRESS), LOCK_MAX, take_and_release_lock(&client))).await;
            }
        }
    }
}

impl Workload for Progress {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(create_keyspace_pair(caller, PROGRESS, AP_PROGRESS))
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let kept = self.applications.lock().remove(&caller.number);
            let mut application = match kept {
                Some(application) => application,
                None => Application { client: caller.application_client(REQUEST_MAX), watches: BTreeMap::new() },
            };
            application.step(caller).await;
            self.applications.lock().insert(caller.number, application);
        })
    }

    fn final_reads<'a>(&'a self, _caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        self.applications.lock().clear();
        Box::pin(async { Ok(()) })
    }
}
