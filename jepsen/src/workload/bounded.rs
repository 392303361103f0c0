//! The `bounded` workload: writes, plus bounded-staleness and local reads from each client's own node.

use super::{
    Call, Caller, Workload,
    caller::{run_get, run_write},
};
use crate::real::cluster::ORDERED;
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_client::ReadLevel;
use rand::RngExt as _;
use std::time::Duration;

/// Keys all clients share.
const KEYS: u32 = 6;

/// The staleness bounds that reads request.
const BOUNDS_MS: [u64; 3] = [50, 200, 1_000];

pub struct Bounded;

impl Workload for Bounded {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let key = format!("bounded/{}", caller.rng.random_range(0..KEYS));
            let keyspace = caller.keyspace(ORDERED);
            let level = match caller.rng.random_range(0..10) {
                0..4 => {
                    let value = caller.unique();
                    let put = keyspace.put(key.as_str(), value.to_string());
                    caller.record(Call::write("write", key.as_str(), value), run_write(put)).await;
                    return;
                }
                4..8 => ReadLevel::Bounded(Duration::from_millis(BOUNDS_MS[caller.rng.random_range(0..3)])),
                _ => ReadLevel::Local,
            };
            let call = Call { level: Some(level), ..Call::read(key.as_str()) };
            caller.record(call, run_get(keyspace.get(key.as_str()).level(level))).await;
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for key in (0..KEYS).map(|key| format!("bounded/{key}")) {
                let read = |caller: &Caller| run_get(caller.keyspace(ORDERED).get(key.as_str()));
                caller.retry_until_ok(Call::read(key.as_str()), read).await?;
            }
            Ok(())
        })
    }
}
