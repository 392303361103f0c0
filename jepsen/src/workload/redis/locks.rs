//! The `redis-lock` workload: locks that are taken with `SET NX PX` and released by a script, as libraries do.
//!
//! A second script gives the owner a fencing token, which orders the holders for the checker.

use super::{cache, encode, send};
use crate::{
    history::Value,
    workload::{
        Call, CallError, Caller, Workload,
        adapter::{Connections, Protocol, Route},
        feed::map,
    },
};
use anyhow::Result;
use futures::future::BoxFuture;
use rand::RngExt as _;
use std::time::Duration;
use tokio::time::sleep;

const TOKEN_SCRIPT: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('INCR', KEYS[2]) end";
const RELEASE_SCRIPT: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end";

/// A cache may evict a counter in a string, but not one in a hash.
const CACHE_TOKEN_SCRIPT: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('HINCRBY', KEYS[2], 'token', 1) end";

const LOCKS: u32 = 2;
const TTL_MS: i64 = 3_000;

/// How long a holder claims the lock. With wrong clocks a key may expire a second early.
const CLAIMED_MS: i64 = TTL_MS - 1_000;

/// Long enough for other clients to try the lock meanwhile.
const HOLD_MS_MAX: u64 = 300;

/// The lock workload.
#[derive(Default)]
pub struct Locks {
    connections: Connections,
    is_in_cache: bool,
}

/// The result of an acquisition, as the `mutex` checker reads it.
fn claim(token: i64) -> Value {
    map([("token", Value::Int(token)), ("lease_ms", Value::Int(CLAIMED_MS))])
}

impl Locks {
    /// Locks in the bounded keyspace.
    pub(super) fn in_cache() -> Self {
        Locks { connections: Connections::default(), is_in_cache: true }
    }

    /// Returns the claim, unless the lock is held.
    async fn acquire(&self, route: &Route, lock: &str, owner: &str) -> Result<Option<Value>, CallError> {
        let set = encode(&["SET", lock, owner, "NX", "PX", &TTL_MS.to_string()]);
        if send(&self.connections, route, &[set]).await?.is_nil() {
            // Redlock releases after a failed attempt too, which must leave the holder's key.
            self.release(route, lock, owner).await?;
            return Ok(None);
        }
        let source = if self.is_in_cache { CACHE_TOKEN_SCRIPT } else { TOKEN_SCRIPT };
        let script = encode(&["EVAL", source, "2", lock, &format!("{lock}/token"), owner]);
        let token = send(&self.connections, route, &[script]).await?;
        Ok(token.as_int().map(claim))
    }

    /// Returns `None` if the lock has another owner or none.
    async fn release(&self, route: &Route, lock: &str, owner: &str) -> Result<Option<Value>, CallError> {
        let script = encode(&["EVAL", RELEASE_SCRIPT, "1", lock, owner]);
        let deleted = send(&self.connections, route, &[script]).await?;
        Ok(deleted.as_int().map(|_| Value::Nil))
    }
}

impl Workload for Locks {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let database = if self.is_in_cache { cache::DATABASE } else { 0 };
            let route = Route::of(caller, Protocol::Redis).in_database(database);
            let lock = format!("redis-lock/{}", caller.rng.random_range(0..LOCKS));
            let owner = caller.unique().to_string();
            let call = Call::write("acquire", lock.as_str(), Value::Nil);
            let Some(claim) = caller.record_conditional(call, self.acquire(&route, &lock, &owner)).await else {
                return;
            };
            let is_abandoned = caller.rng.random_ratio(1, 30);
            if is_abandoned {
                return;
            }
            sleep(Duration::from_millis(caller.rng.random_range(0..HOLD_MS_MAX))).await;
            let call = Call::write("release", lock.as_str(), claim);
            caller.record_conditional(call, self.release(&route, &lock, &owner)).await;
        })
    }

    fn final_reads<'a>(&'a self, _caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async { Ok(()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::{Options, Verdict, find, testing::history};

    #[test]
    fn second_holder_before_the_release_is_a_violation() {
        let first = claim(1).to_json();
        let second = claim(2).to_json();
        let verdict = |times: &str| {
            let lines =
                format!("1-2 c1 acquire:x - {first}\n5-6 c1 release:x {first} ok\n{times} c2 acquire:x - {second}");
            (find("mutex").unwrap().run)(&history(&lines), &Options::default()).unwrap().verdict
        };
        assert_eq!(verdict("7-8"), Verdict::Ok);
        assert_eq!(verdict("3-4"), Verdict::Violation);
    }
}
