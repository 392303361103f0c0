//! The keys on which this node's transactions have lately lost a conflict.
//!
//! When several nodes write the same key, each would waste a logged attempt on a conflict before it reserves the key.
//! So for a while after a conflict a node reserves the key first, and the nodes take turns at one log entry each.

use super::view::Key;
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// After this long the node tries without a reservation again, to learn whether the others have stopped.
const MEMORY_TIME: Duration = Duration::from_secs(2);
const KEYS_MAX: usize = 4_096;

/// Each key with the time of its last conflict.
#[derive(Default)]
pub struct Contention(Mutex<BTreeMap<Key, Instant>>);

impl Contention {
    pub fn note_conflict(&self, keys: impl Iterator<Item = Key>) {
        let now = Instant::now();
        let mut conflicts = self.0.lock();
        conflicts.retain(|_, time| now < *time + MEMORY_TIME);
        for (db, key) in keys.take(KEYS_MAX - conflicts.len()) {
            // The key is copied, so that the table does not keep a connection's input buffer alive.
            conflicts.insert((db, key.to_vec().into()), now);
        }
    }

    pub fn includes_any(&self, mut keys: impl Iterator<Item = Key>) -> bool {
        let conflicts = self.0.lock();
        !conflicts.is_empty() && keys.any(|key| conflicts.get(&key).is_some_and(|time| time.elapsed() < MEMORY_TIME))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::iter::once;

    #[tokio::test(start_paused = true)]
    async fn conflict_is_remembered_for_its_keys_and_for_a_while() {
        let contention = Contention::default();
        contention.note_conflict(once((0, "jobs".into())));
        assert!(contention.includes_any([(0, "other".into()), (0, "jobs".into())].into_iter()));
        assert!(!contention.includes_any(once((1, "jobs".into()))));
        tokio::time::advance(MEMORY_TIME).await;
        assert!(!contention.includes_any(once((0, "jobs".into()))));
    }
}
