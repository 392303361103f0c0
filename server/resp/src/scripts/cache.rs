//! The node's compiled scripts. The least recently used are evicted, and their clients load them again on `NOSCRIPT`.
//!
//! **Invariant.** A user finds and flushes only the scripts that it has loaded.

use kvorum_lua::{Digest, Script};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

const BYTES_MAX: usize = 32 << 20;
/// What an entry costs besides its script.
const ENTRY_BYTES: usize = 512;

/// A user's id space, and the script's digest.
type Name = (u128, Digest);

#[derive(Default)]
pub struct Cache(Mutex<State>);

#[derive(Default)]
struct State {
    /// Each with the number of its last use.
    scripts: BTreeMap<Name, (Arc<Script>, u64)>,
    by_use: BTreeMap<u64, Name>,
    uses: u64,
    bytes: usize,
}

impl Cache {
    pub fn get(&self, user: u128, digest: Digest) -> Option<Arc<Script>> {
        let state = &mut *self.0.lock();
        let (script, last_use) = state.scripts.get_mut(&(user, digest))?;
        state.by_use.remove(last_use);
        state.uses += 1;
        *last_use = state.uses;
        state.by_use.insert(state.uses, (user, digest));
        Some(script.clone())
    }

    pub fn insert(&self, user: u128, digest: Digest, script: Arc<Script>) {
        let state = &mut *self.0.lock();
        let name = (user, digest);
        state.remove(&name);
        state.uses += 1;
        state.bytes += ENTRY_BYTES + script.bytes();
        state.scripts.insert(name, (script, state.uses));
        state.by_use.insert(state.uses, name);
        while state.bytes > BYTES_MAX
            && let Some((_, oldest)) = state.by_use.pop_first()
        {
            state.remove(&oldest);
        }
        state.report_size();
    }

    pub fn flush(&self, user: u128) {
        let state = &mut *self.0.lock();
        let names: Vec<Name> =
            state.scripts.range((user, [0; 40])..=(user, [255; 40])).map(|(name, _)| *name).collect();
        for name in &names {
            state.remove(name);
        }
        state.report_size();
    }
}

impl State {
    fn remove(&mut self, name: &Name) {
        if let Some((script, last_use)) = self.scripts.remove(name) {
            self.by_use.remove(&last_use);
            self.bytes -= ENTRY_BYTES + script.bytes();
        }
    }

    fn report_size(&self) {
        metrics::gauge!("kv_server_redis_script_cache_bytes").set(self.bytes as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_lua::digest;

    #[test]
    fn least_recently_used_script_is_evicted_and_users_are_apart() {
        let script = Arc::new(Script::compile(format!("return '{}'", "x".repeat(200_000)).as_bytes()).unwrap());
        let name = |number: u32| digest(&number.to_be_bytes());
        let cache = Cache::default();
        for number in 0..200 {
            cache.insert(1, name(number), script.clone());
            assert!(cache.get(1, name(0)).is_some());
        }
        assert!(cache.get(1, name(1)).is_none());
        assert!(cache.0.lock().bytes <= BYTES_MAX);
        assert!(cache.get(2, name(199)).is_none());
        cache.flush(2);
        assert!(cache.get(1, name(199)).is_some());
        cache.flush(1);
        assert_eq!(cache.0.lock().bytes, 0);
    }
}
