//! Turns the database numbers of clients into this node's own indexes of keyspace names.
//!
//! Only `SELECT`, `MOVE` and `COPY` take a number. Every `db` in this crate is an index into [`Databases`], and two
//! numbers of one keyspace have the same index.
//!
//! **Invariant.** An index names one keyspace for as long as the node runs. So a command, a watch, a subscription or a
//! blocked client stays with its keyspace when a number changes.

use super::reply::{Error, Result};
use kvorum_server_core::services::redis_databases::Database;
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    ops::Index,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

/// The index of the numbers without a keyspace. Selecting one succeeds and its commands fail, because after a failed
/// `SELECT` some libraries go on in database 0.
pub const UNASSIGNED: usize = 0;
/// As `UNASSIGNED`, for the numbers that the nodes disagree on.
const DISPUTED: usize = 1;
/// What stands for their keyspaces. Neither is a valid name.
const PLACEHOLDERS: [&str; 2] = ["(none)", "(disputed)"];

/// What each number selects at one time.
#[derive(Debug, Default)]
pub struct Numbering {
    /// Grows with each change.
    pub generation: u64,
    /// The digest by which two nodes compare their numberings and settings, once it has been needed.
    pub digest: OnceLock<u64>,
    /// By number. Never empty, once the port serves.
    indexes: Vec<usize>,
}

/// The keyspace names that have had a number since the node started, and the present numbering.
pub struct Databases {
    names: boxcar::Vec<String>,
    current: Mutex<Arc<Numbering>>,
    /// A copy of the present generation, so that the check in every turn of a connection takes no lock.
    generation: AtomicU64,
}

/// Refuses a database that has no keyspace.
#[inline]
pub fn check_assigned(db: usize) -> Result<()> {
    match db {
        UNASSIGNED => Err(Error::fixed(
            "no keyspace has the number of this database: give it one with `kvctl keyspace alter NAME --redis-db N`",
        )),
        DISPUTED => Err(Error::fixed(
            "the nodes list different keyspaces for this database in redis.databases: `kvctl doctor` shows them",
        )),
        _ => Ok(()),
    }
}

impl Numbering {
    /// The database of a new connection.
    pub fn first(&self) -> usize {
        self.indexes[0]
    }

    /// One more than the highest number.
    pub fn count(&self) -> usize {
        self.indexes.len()
    }

    pub fn select(&self, number: usize) -> Option<usize> {
        self.indexes.get(number).copied()
    }

    /// The lowest number that selects `db`.
    pub fn number_of(&self, db: usize) -> Option<usize> {
        self.indexes.iter().position(|index| *index == db)
    }

    /// Each number with its database.
    pub fn all(&self) -> impl Iterator<Item = (usize, usize)> {
        self.indexes.iter().copied().enumerate()
    }

    /// As [`Numbering::all`], without the numbers that have no keyspace.
    pub fn assigned(&self) -> impl Iterator<Item = (usize, usize)> {
        self.all().filter(|(_, db)| check_assigned(*db).is_ok())
    }

    /// The databases that one of their numbers no longer selects in `next`.
    pub fn lost_in(&self, next: &Numbering) -> BTreeSet<usize> {
        self.all().filter(|(number, db)| next.select(*number) != Some(*db)).map(|(_, db)| db).collect()
    }
}

impl Databases {
    pub fn new() -> Self {
        let names = PLACEHOLDERS.into_iter().map(str::to_owned).collect();
        Databases { names, current: Mutex::default(), generation: AtomicU64::new(0) }
    }

    pub fn numbering(&self) -> Arc<Numbering> {
        self.current.lock().clone()
    }

    #[inline]
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    /// Takes the numbering that `read` returns, and returns whether it differs. `read` runs under the lock, so that an
    /// older numbering never replaces a newer one.
    pub fn update(&self, read: impl FnOnce() -> Vec<Database>) -> bool {
        let mut current = self.current.lock();
        let indexes: Vec<usize> = read().into_iter().map(|database| self.index_of(database)).collect();
        if indexes == current.indexes {
            return false;
        }
        let generation = current.generation + 1;
        *current = Arc::new(Numbering { generation, digest: OnceLock::new(), indexes });
        self.generation.store(generation, Ordering::SeqCst);
        true
    }

    fn index_of(&self, database: Database) -> usize {
        match database {
            Database::Unassigned => UNASSIGNED,
            Database::Disputed => DISPUTED,
            Database::Keyspace(name) => match self.names.iter().find(|(_, known)| **known == name) {
                Some((index, _)) => index,
                None => self.names.push(name),
            },
        }
    }
}

impl Index<usize> for Databases {
    type Output = String;

    #[inline]
    fn index(&self, db: usize) -> &String {
        &self.names[db]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(databases: &Databases, names: &[&str]) -> Arc<Numbering> {
        databases.update(|| names.iter().map(|name| Database::Keyspace((*name).to_owned())).collect());
        databases.numbering()
    }

    #[test]
    fn index_keeps_its_keyspace_when_the_numbers_change() {
        let databases = Databases::new();
        let first = update(&databases, &["a", "b", "a"]);
        let b = first.select(1).unwrap();
        assert_eq!(first.select(2), Some(first.first()));
        assert_eq!(update(&databases, &["a", "b", "a"]).generation, first.generation);
        assert!(first.lost_in(&update(&databases, &["a", "b", "a", "c"])).is_empty());
        let moved = update(&databases, &["a", "c", "a", "b"]);
        assert_eq!(first.lost_in(&moved), BTreeSet::from([b]));
        assert_eq!(moved.number_of(b), Some(3));
        assert_eq!(databases[b], "b");
    }
}
