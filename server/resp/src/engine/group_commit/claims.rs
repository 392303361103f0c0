//! Claims: the keys of the transactions that a shard's queue has started, so that the next ones can avoid them.
//!
//! **Invariant.** A key has at most one claim. Claims only save work, because a commit checks every read.

#![expect(clippy::disallowed_types, reason = "the table is never iterated")]

use bytes::Bytes;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    sync::atomic::{AtomicU64, Ordering},
};
use tokio::sync::Notify;

#[derive(Default)]
pub struct Claims {
    /// Each claimed key, with the id of its claim.
    owners: Mutex<HashMap<Bytes, u64>>,
    next_id: AtomicU64,
    released: Notify,
}

/// The keys of one transaction, which are released when this is dropped.
pub struct Claim<'a> {
    claims: &'a Claims,
    id: u64,
    keys: Vec<Bytes>,
}

impl Claims {
    /// Returns a claim without keys.
    pub fn open(&self) -> Claim<'_> {
        Claim { claims: self, id: self.next_id.fetch_add(1, Ordering::Relaxed), keys: Vec::new() }
    }
}

impl Claim<'_> {
    /// Adds all of `keys`, or none if another claim has one. Returns whether it has added them.
    pub fn try_add(&mut self, keys: &[Bytes]) -> bool {
        let mut owners = self.claims.owners.lock();
        if keys.iter().any(|key| owners.get(key).is_some_and(|owner| *owner != self.id)) {
            return false;
        }
        self.add_free(&mut owners, keys)
    }

    /// Adds each key as soon as it is free, so that a stream of small transactions cannot starve a large one. Two
    /// claims that wait at the same time could deadlock, so the caller lets only one wait.
    pub async fn add(&mut self, keys: &[Bytes]) {
        let claims = self.claims;
        loop {
            let released = claims.released.notified();
            if self.add_free(&mut claims.owners.lock(), keys) {
                return;
            }
            released.await;
        }
    }

    /// Adds the keys that have no claim. Returns whether this claim now has all of `keys`.
    fn add_free(&mut self, owners: &mut HashMap<Bytes, u64>, keys: &[Bytes]) -> bool {
        let mut has_all = true;
        for key in keys {
            let owner = owners.entry(key.clone()).or_insert_with(|| {
                self.keys.push(key.clone());
                self.id
            });
            has_all &= *owner == self.id;
        }
        has_all
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut owners = self.claims.owners.lock();
        for key in &self.keys {
            owners.remove(key);
        }
        drop(owners);
        self.claims.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::pin::pin;

    fn keys(names: &'static str) -> Vec<Bytes> {
        names.split(' ').map(Bytes::from).collect()
    }

    #[test]
    fn claim_takes_all_keys_or_none() {
        let claims = Claims::default();
        let mut first = claims.open();
        let mut second = claims.open();
        assert!(first.try_add(&keys("a b a")));
        assert!(!second.try_add(&keys("c b")));
        assert!(first.try_add(&keys("b c")));
        drop(first);
        assert!(second.try_add(&keys("a b c")));
    }

    #[test]
    fn waiting_claim_keeps_the_keys_that_become_free() {
        let claims = Claims::default();
        let mut first = claims.open();
        let mut second = claims.open();
        assert!(first.try_add(&keys("a")));
        assert!(second.try_add(&keys("b")));
        let wanted = keys("a b");
        let mut large = claims.open();
        let mut waiting = pin!(large.add(&wanted));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(first);
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(!claims.open().try_add(&keys("a")));
        drop(second);
        assert!(waiting.now_or_never().is_some());
    }
}
