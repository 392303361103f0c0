//! The `ap-register` workload: single-writer LWW registers that are written, deleted and read at quorum.
//!
//! **Invariant.** A key has one writer and is retired after a failed write. Its quorum reads are then linearizable even
//! without the version round, and are recorded without a level.

use super::super::{
    Call, Caller, Workload,
    caller::{run_get, run_write},
};
use crate::{history::Value, real::cluster::CARTS};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_client::{Ap, Keyspace, ReadLevel, WriteAck};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::collections::BTreeMap;

/// Writes per key, to keep the linearizability search small.
const WRITES_MAX: u64 = 60;

/// Registers with one writer each.
#[derive(Default)]
pub struct ApRegisters {
    /// For each writer: its current key number and the writes to that key.
    writers: Mutex<BTreeMap<u64, (u64, u64)>>,
}

fn lww_keyspace(caller: &mut Caller) -> Keyspace<Ap> {
    let node = caller.any_node();
    caller.keyspace_at(CARTS, node).leaderless()
}

impl ApRegisters {
    /// The key that a caller writes next.
    fn next_write_key(&self, caller: &Caller) -> String {
        let mut writers = self.writers.lock();
        let (key, writes) = writers.entry(caller.number).or_default();
        *writes += 1;
        if *writes > WRITES_MAX {
            *key += 1;
            *writes = 1;
        }
        format!("cart/{}/{key}", caller.number)
    }

    fn retire_key(&self, caller: &Caller) {
        if let Some((key, writes)) = self.writers.lock().get_mut(&caller.number) {
            *key += 1;
            *writes = 0;
        }
    }

    /// Every key ever written: lost writes show in the retired ones.
    fn names(&self) -> Vec<String> {
        let writers = self.writers.lock();
        let keys = writers.iter().flat_map(|(writer, (last, _))| (0..=*last).map(move |key| (*writer, key)));
        keys.map(|(writer, key)| format!("cart/{writer}/{key}")).collect()
    }

    /// A random key to read, biased towards a writer's recent keys.
    fn random_key(&self, caller: &mut Caller) -> Option<String> {
        let writers = self.writers.lock();
        let (writer, (last, _)) = writers.iter().nth(caller.rng.random_range(0..writers.len().max(1)))?;
        let back = (0..*last).take_while(|_| caller.rng.random_ratio(1, 3)).count() as u64;
        Some(format!("cart/{writer}/{}", last - back))
    }
}

impl Workload for ApRegisters {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let keyspace = lww_keyspace(caller);
            let other = if caller.number % 2 == 1 { self.random_key(caller) } else { None };
            if let Some(key) = other {
                let get = keyspace.get(key.as_str()).level(ReadLevel::Quorum);
                caller.record(Call::read(key.as_str()), run_get(get)).await;
                return;
            }
            let key = self.next_write_key(caller);
            let result = if caller.rng.random_ratio(1, 4) {
                let delete = keyspace.delete(key.as_str()).ack(WriteAck::Quorum);
                caller.record(Call::write("delete", key.as_str(), Value::Nil), run_write(delete)).await
            } else {
                let value = caller.unique();
                let put = keyspace.put(key.as_str(), value.to_string()).ack(WriteAck::Quorum);
                caller.record(Call::write("write", key.as_str(), value), run_write(put)).await
            };
            if result.is_none() {
                self.retire_key(caller);
            }
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for key in self.names() {
                let read = |caller: &Caller| {
                    run_get(caller.keyspace(CARTS).leaderless().get(key.as_str()).level(ReadLevel::Quorum))
                };
                caller.retry_until_ok(Call::read(key.as_str()), read).await?;
            }
            Ok(())
        })
    }
}
