//! The `conditional-put` workload: generates unique ids with put-if-absent.

use super::{Call, Caller, Workload, caller::CallResult};
use crate::{history::Value, real::cluster::SPREAD};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_client::{ClientError, Cp, Keyspace};
use std::sync::atomic::{AtomicI64, Ordering};

/// Ids tried by one operation.
const TRIES_MAX: i64 = 100;

/// The generator's key in the history.
const SOURCE: &str = "ids";

/// An id generator. `lowest_free` is only a hint: clients race for the ids from there on.
#[derive(Default)]
pub struct ConditionalPut {
    lowest_free: AtomicI64,
}

impl ConditionalPut {
    async fn generate(&self, keyspace: Keyspace<Cp>) -> CallResult {
        let first = self.lowest_free.load(Ordering::Relaxed);
        let mut taken = None;
        for id in first..first + TRIES_MAX {
            match keyspace.put(format!("{SOURCE}/{id}"), id.to_string()).if_absent().await {
                Ok(written) => {
                    self.lowest_free.fetch_max(id + 1, Ordering::Relaxed);
                    return Ok((Value::Int(id), Some(written.receipt)));
                }
                Err(error @ ClientError::NotApplied(_)) => {
                    self.lowest_free.fetch_max(id + 1, Ordering::Relaxed);
                    taken = Some(error);
                }
                Err(error) => return Err(error),
            }
        }
        Err(taken.expect("a number was tried"))
    }
}

impl Workload for ConditionalPut {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let keyspace = caller.keyspace(SPREAD);
            let call = Call { is_write: true, operation: "generate", key: Some(SOURCE.to_owned()), ..Call::default() };
            caller.record(call, self.generate(keyspace)).await;
        })
    }

    /// The responses already hold all ids, so there is nothing to read.
    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.step(caller).await;
            Ok(())
        })
    }
}
