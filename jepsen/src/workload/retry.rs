//! The `retry` workload: increments with a short timeout, retried under the same request id until they complete.
//!
//! **Invariant.** A retried write applies at most once: counting it twice, or returning one value to two increments, is
//! a violation. If a retry is refused as too old, the outcome stays unknown.

use super::{Call, Caller, Workload, caller::CallResult, increment::read_counter, keys::KeyRing};
use crate::{history::Value, real::cluster::ORDERED};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_client::{ClientError, Increment, Write};
use rand::RngExt as _;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Short enough that a busy leader sometimes misses it.
const DEADLINE: Duration = Duration::from_millis(150);

/// How long a write is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// Delay between retries.
const PAUSE: Duration = Duration::from_millis(50);

pub struct Retries {
    keys: KeyRing,
}

impl Default for Retries {
    fn default() -> Self {
        Retries { keys: KeyRing::new("retry/", 4, 150) }
    }
}

async fn increment_with_retries(increment: Write<Increment>) -> CallResult {
    let until = Instant::now() + RETRY_TIMEOUT;
    let mut unknown = match increment.await {
        Ok(incremented) => return Ok((Value::Int(incremented.number), Some(incremented.written.receipt))),
        Err(ClientError::Unknown(unknown)) => unknown,
        Err(error) => return Err(error),
    };
    loop {
        sleep(PAUSE).await;
        match unknown.retry_within(DEADLINE).await {
            Ok(written) => {
                let number = written.results.first().and_then(|result| result.number);
                return Ok((number.map(Value::Int).unwrap_or_default(), Some(written.receipt)));
            }
            Err(ClientError::Unknown(again)) if Instant::now() < until => unknown = again,
            Err(error) => return Err(error),
        }
    }
}

impl Workload for Retries {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let key = self.keys.pick(&mut caller.rng);
            let keyspace = caller.keyspace(ORDERED);
            if caller.rng.random_bool(0.2) {
                caller.record(Call::read(key.as_str()), read_counter(keyspace.get(key.as_str()))).await;
                return;
            }
            let increment = keyspace.increment(key.as_str(), 1).timeout(DEADLINE);
            let call = Call::write("increment", key.as_str(), 1);
            let result = caller.record(call, increment_with_retries(increment)).await;
            self.keys.record_result(&key, result.as_ref());
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for key in self.keys.names() {
                let read = |caller: &Caller| read_counter(caller.keyspace(ORDERED).get(key.as_str()));
                caller.retry_until_ok(Call::read(key.as_str()), read).await?;
            }
            Ok(())
        })
    }
}
