//! The Redis databases of the cluster: which keyspace each number selects.
//!
//! A number selects a name and not an id. So it can be given before its keyspace exists, and it outlasts a conversion,
//! a drop and a restore.
//!
//! **Invariant.** A number that has been in the map stays there, so that no node's list can seed it a second time.

use super::ClusterMap;
use kvorum_api::RedisNumbers;
use std::collections::BTreeMap;

/// Keyspace names by number. `None` is a number that was given up.
pub type RedisDatabases = BTreeMap<u32, Option<String>>;

/// The keyspace of database 0 while the map does not have that number.
pub const DEFAULT_REDIS_KEYSPACE: &str = "default";

impl ClusterMap {
    /// The name of the keyspace that a number selects. That keyspace need not exist.
    #[must_use]
    pub fn redis_keyspace(&self, number: u32) -> Option<&str> {
        match self.redis_databases.get(&number) {
            Some(name) => name.as_deref(),
            None if number == 0 => Some(DEFAULT_REDIS_KEYSPACE),
            None => None,
        }
    }

    /// The numbers that select the keyspace of this name.
    #[must_use]
    pub fn redis_numbers(&self, name: &str) -> RedisNumbers {
        let numbers = self.redis_databases.keys().copied().chain([0]);
        RedisNumbers(numbers.filter(|number| self.redis_keyspace(*number) == Some(name)).collect())
    }
}
