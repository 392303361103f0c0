//! A rotating set of keys. Each key is used a bounded number of times, which keeps the linearizability search small.

use crate::history::Value;
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::SmallRng};

/// Unknown outcomes allowed per key: each doubles the search space.
const UNKNOWN_MAX: u32 = 4;

struct Key {
    number: u64,
    uses: u32,
    unknown: u32,
}

struct Live {
    keys: Vec<Key>,
    next: u64,
}

/// Keys with one prefix.
pub struct KeyRing {
    prefix: &'static str,
    uses_max: u32,
    live: Mutex<Live>,
}

impl KeyRing {
    /// `live` keys at a time, each used at most `uses_max` times.
    pub fn new(prefix: &'static str, live: u64, uses_max: u32) -> Self {
        let keys = (0..live).map(|number| Key { number, uses: 0, unknown: 0 }).collect();
        KeyRing { prefix, uses_max, live: Mutex::new(Live { keys, next: live }) }
    }

    /// Picks a random live key.
    pub fn pick(&self, rng: &mut SmallRng) -> String {
        let mut live = self.live.lock();
        let index = rng.random_range(0..live.keys.len());
        let key = &mut live.keys[index];
        key.uses += 1;
        let name = format!("{}{}", self.prefix, key.number);
        if key.uses >= self.uses_max {
            live.replace(index);
        }
        name
    }

    /// Counts a call without a result against its key, and retires the key after too many.
    pub fn record_result(&self, name: &str, result: Option<&Value>) {
        if result.is_some() {
            return;
        }
        let mut live = self.live.lock();
        let named = |key: &Key| name.strip_prefix(self.prefix) == Some(&key.number.to_string());
        if let Some(index) = live.keys.iter().position(named) {
            live.keys[index].unknown += 1;
            if live.keys[index].unknown >= UNKNOWN_MAX {
                live.replace(index);
            }
        }
    }

    /// The live keys.
    pub fn names(&self) -> Vec<String> {
        self.live.lock().keys.iter().map(|key| format!("{}{}", self.prefix, key.number)).collect()
    }
}

impl Live {
    fn replace(&mut self, index: usize) {
        self.keys[index] = Key { number: self.next, uses: 0, unknown: 0 };
        self.next += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;

    #[test]
    fn key_is_retired_after_too_many_uses_or_failures() {
        let ring = KeyRing::new("k", 1, 2);
        let mut rng = SmallRng::seed_from_u64(1);
        let picked: Vec<String> = (0..5).map(|_| ring.pick(&mut rng)).collect();
        assert_eq!(picked, ["k0", "k0", "k1", "k1", "k2"]);
        for _ in 0..UNKNOWN_MAX {
            ring.record_result("k2", None);
        }
        ring.record_result("k3", Some(&Value::Nil));
        assert_eq!(ring.names(), ["k3"]);
    }
}
