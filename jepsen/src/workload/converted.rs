//! The `converted-register` and `converted-counter` workloads, on the keyspace that the event `convert` converts.
//!
//! Registers are written with the defaults, as by a program that knows nothing of modes. Some keys are written once, in
//! AP to one replica, and read only at the end. Counters are incremented only while the keyspace is CP.
//!
//! **Invariant.** A read is linearizable in CP and at a quorum in AP, so it is recorded without a level.

use super::{
    Call, Caller, Workload,
    caller::{CallResult, run_get, run_write},
    increment::run_increment,
    keys::KeyRing,
};
use crate::{history::Value, real::cluster::NODE_TIMEOUT};
use anyhow::{Context, Result};
use futures::future::BoxFuture;
use kvorum_api::Mode;
use kvorum_client::{Cp, Effect, Keyspace, ReadLevel, WriteAck};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
};

/// The keyspace.
pub const CONVERTED: &str = "converted";

/// Its hash shards before the first conversion.
pub const SHARDS: u32 = 2;

/// Rows that give a copy several pages. Their leading zeros are left out of the history.
const LARGE_ROWS: usize = 32;
const LARGE_ROW_BYTES: usize = 32 << 10;

/// Registers or counters.
pub struct Converted {
    has_counters: bool,
    /// They retire soon, so that a later write seldom hides a lost one.
    keys: KeyRing,
    written: Mutex<BTreeSet<String>>,
    /// According to the latest read.
    is_ap: AtomicBool,
}

impl Converted {
    pub fn registers() -> Self {
        let keys = KeyRing::new("register/", 6, 20);
        Converted { has_counters: false, keys, written: Mutex::default(), is_ap: AtomicBool::new(false) }
    }

    pub fn counters() -> Self {
        Converted { has_counters: true, keys: KeyRing::new("counter/", 3, 100), ..Converted::registers() }
    }

    /// No level is strong in both modes, so a read at the default level first finds the mode.
    async fn read(&self, keyspace: Keyspace<Cp>, key: &str, ap_level: ReadLevel) -> CallResult {
        let (mut value, mut receipt) = run_get(keyspace.get(key)).await?;
        let is_ap = receipt.as_ref().is_some_and(|receipt| receipt.mode == Mode::Ap);
        self.is_ap.store(is_ap, Ordering::Relaxed);
        if is_ap {
            (value, receipt) = run_get(keyspace.get(key).level(ap_level)).await?;
        }
        if self.has_counters && value.is_nil() {
            value = Value::Int(0);
        }
        Ok((value, receipt))
    }

    async fn write_once(&self, caller: &mut Caller, keyspace: Keyspace<Cp>, padding_bytes: usize) -> Option<Value> {
        let value = caller.unique();
        let key = format!("cart/{value}");
        let text = format!("{}{value}", "0".repeat(padding_bytes));
        self.written.lock().insert(key.clone());
        let write = async {
            if self.is_ap.load(Ordering::Relaxed) {
                let put = keyspace.leaderless().put(key.as_str(), text.as_str()).ack(WriteAck::One);
                match run_write(put).await {
                    // It may be CP by now.
                    Err(error) if error.effect() == Effect::None => {}
                    result => return result,
                }
            }
            run_write(keyspace.put(key.as_str(), text.as_str())).await
        };
        caller.record(Call::write("write", key.as_str(), value), Box::pin(write)).await
    }

    async fn update(&self, caller: &mut Caller, keyspace: Keyspace<Cp>, key: &str) {
        self.written.lock().insert(key.to_owned());
        let result = if self.has_counters {
            caller.record(Call::write("increment", key, Value::Int(1)), run_increment(keyspace.increment(key, 1))).await
        } else if caller.rng.random_ratio(1, 4) {
            caller.record(Call::write("delete", key, Value::Nil), run_write(keyspace.delete(key))).await
        } else {
            let value = caller.unique();
            caller.record(Call::write("write", key, value), run_write(keyspace.put(key, value.to_string()))).await
        };
        self.keys.record_result(key, result.as_ref());
    }
}

impl Workload for Converted {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let administrator = caller.adapters().kvctl.clone().context("the run has no administrator")?;
            administrator.ensure_keyspace(CONVERTED, SHARDS).await?;
            if self.has_counters {
                return Ok(());
            }
            for _ in 0..LARGE_ROWS {
                let keyspace = caller.keyspace(CONVERTED).with_timeout(NODE_TIMEOUT);
                self.write_once(caller, keyspace, LARGE_ROW_BYTES).await.context("a first row cannot be written")?;
            }
            Ok(())
        })
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let node = caller.any_node();
            let keyspace = caller.keyspace_at(CONVERTED, node);
            if !self.has_counters && caller.rng.random_ratio(1, 4) {
                self.write_once(caller, keyspace, 0).await;
                return;
            }
            let key = self.keys.pick(&mut caller.rng);
            if caller.rng.random_bool(0.5) || (self.has_counters && self.is_ap.load(Ordering::Relaxed)) {
                caller.record(Call::read(key.as_str()), Box::pin(self.read(keyspace, &key, ReadLevel::Quorum))).await;
            } else {
                Box::pin(self.update(caller, keyspace, &key)).await;
            }
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let keys = self.written.lock().clone();
            for key in &keys {
                let read = |caller: &Caller| Box::pin(self.read(caller.keyspace(CONVERTED), key, ReadLevel::All));
                caller.retry_until_ok(Call::read(key.as_str()), read).await?;
            }
            Ok(())
        })
    }
}
