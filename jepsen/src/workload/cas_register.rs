//! The `cas-register` workload: reads, writes and compare-and-set over a few values per key.

use super::{
    Call, Caller, Workload,
    caller::{CallResult, run_get, run_write},
    keys::KeyRing,
};
use crate::{history::Value, real::cluster::SPREAD};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_client::{ClientError, Put, Write};
use rand::RngExt as _;

/// Number of distinct values.
const VALUES: i64 = 5;

pub struct CasRegister {
    keys: KeyRing,
}

impl Default for CasRegister {
    fn default() -> Self {
        CasRegister { keys: KeyRing::new("cas/", 8, 120) }
    }
}

/// A failed comparison is a successful operation with the result `false`.
async fn run_swap(swap: Write<Put>) -> CallResult {
    match swap.await {
        Ok(written) => Ok((Value::Bool(true), Some(written.receipt))),
        Err(ClientError::NotApplied(result)) => Ok((Value::Bool(false), Some(result.answer.receipt))),
        Err(error) => Err(error),
    }
}

impl Workload for CasRegister {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let key = self.keys.pick(&mut caller.rng);
            let keyspace = caller.keyspace(SPREAD);
            let from = caller.rng.random_range(0..VALUES);
            let to = caller.rng.random_range(0..VALUES);
            let result = match caller.rng.random_range(0..3) {
                0 => {
                    caller.record(Call::read(key.as_str()), run_get(keyspace.get(key.as_str()))).await;
                    return;
                }
                1 => {
                    let put = keyspace.put(key.as_str(), to.to_string());
                    caller.record(Call::write("write", key.as_str(), to), run_write(put)).await
                }
                _ => {
                    let swap = keyspace.compare_and_set(key.as_str(), from.to_string(), to.to_string());
                    let call = Call::write("cas", key.as_str(), Value::List(vec![from.into(), to.into()]));
                    caller.record(call, run_swap(swap)).await
                }
            };
            self.keys.record_result(&key, result.as_ref());
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for key in self.keys.names() {
                let read = |caller: &Caller| run_get(caller.keyspace(SPREAD).get(key.as_str()));
                caller.retry_until_ok(Call::read(key.as_str()), read).await?;
            }
            Ok(())
        })
    }
}
