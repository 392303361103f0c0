//! The `mutex` workload: locks that are a key with a lease, and a counter for the fencing token.
//!
//! A holder releases its lock soon, keeps it alive beyond its time to live, or goes silent until it expires.

use super::{Client, Key, LEASE_TTL, Op, Outcome, Store, group};
use crate::{
    history::Value,
    workload::{
        Call, CallError, Caller, Workload,
        feed::{map, retry_finally},
        value_of,
    },
};
use anyhow::Result;
use futures::future::BoxFuture;
use rand::RngExt as _;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a lease is claimed to last after a request was sent. The margin covers the rounding of recorded times.
const CLAIMED: Duration = LEASE_TTL.saturating_sub(Duration::from_millis(1));

/// The mutex workload.
pub struct Mutexes<S>(pub S);

/// The holder's key and the counter of each lock. They and the lease table lie in up to three shards.
fn locks() -> [(Key, Key); 2] {
    let keys = group("mutex", 0);
    [(keys[3].clone(), keys[4].clone()), (keys[5].clone(), keys[2].clone())]
}

/// The claim that the holder of `token` keeps the lock for this long after the operation's invocation.
pub(super) fn claim(token: &Value, lasts: Duration) -> Value {
    map([("token", token.clone()), ("lease_ms", Value::Int(lasts.as_millis() as i64))])
}

async fn is_free(client: &impl Client, holder: &Key) -> Result<bool, CallError> {
    Ok(client.plain(&Op::Get(holder.clone())).await?.is_some_and(|rows| rows.is_empty()))
}

/// Returns the lease and the token, unless the lock is held.
async fn try_lock(client: &impl Client, (holder, counter): &(Key, Key)) -> Outcome<(u64, Value)> {
    if !is_free(client, holder).await? {
        return Ok(None);
    }
    let lease = client.grant(holder.keyspace).await?;
    let ops = [Op::Claim(holder.clone(), lease.to_string(), lease), Op::Increment(counter.clone(), 1)];
    let token = client.execute(&ops).await?.and_then(|mut results| results.pop()?.remove(&counter.name));
    Ok(token.map(|token| (lease, value_of(token.as_bytes()))))
}

impl<S: Store> Mutexes<S> {
    async fn hold(&self, caller: &mut Caller) {
        let client = self.0.client(caller);
        let lock = &locks()[caller.rng.random_range(0..2)];
        let (holder, counter) = lock;
        let call = |operation, value: Value| Call::write(operation, holder.name.as_str(), value);
        let mut held = None;
        let acquired = async {
            held = try_lock(&client, lock).await?;
            Ok(held.as_ref().map(|(_, token)| claim(token, CLAIMED)))
        };
        caller.record_conditional(call("acquire", Value::Nil), acquired).await;
        let Some((lease, token)) = held else { return };
        let keep_alives = match caller.rng.random_range(0..6) {
            0 => return,
            1 => 5,
            _ => 0,
        };
        for _ in 0..keep_alives {
            sleep(LEASE_TTL / 3).await;
            let renewed = async { Ok(client.keep_alive(holder.keyspace, lease).await?.map(|()| Value::Nil)) };
            if caller.record_conditional(call("renew", claim(&token, CLAIMED)), renewed).await.is_none() {
                return;
            }
        }
        sleep(Duration::from_millis(caller.rng.random_range(0..50))).await;
        let guarded = [Op::Check(holder.clone(), lease.to_string()), Op::Increment(counter.clone(), 1)];
        let written = async { Ok(client.execute(&guarded).await?.map(|_| Value::Nil)) };
        caller.record_conditional(call("renew", claim(&token, Duration::ZERO)), written).await;
        let revoked = async { Ok(client.revoke(holder.keyspace, lease).await?.map(|()| Value::Nil)) };
        caller.record_conditional(call("release", map([("token", token)])), revoked).await;
    }
}

impl<S: Store> Workload for Mutexes<S> {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.0.prepare(caller))
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(self.hold(caller))
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let began = Instant::now();
            let client = self.0.client(caller);
            for (holder, _) in locks() {
                while !is_free(&client, &holder).await.unwrap_or(false) {
                    retry_finally(began, &format!("the expiry of {}", holder.name)).await?;
                }
            }
            self.0.wait_until_resolved(caller).await
        })
    }
}
