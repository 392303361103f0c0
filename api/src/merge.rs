//! Conflict resolution rules for concurrent writes to one key.
//!
//! **Invariant.** A shard's rule never changes, so entries of different rules never meet under one key.

use std::fmt;

/// How an AP keyspace resolves concurrent writes to one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MergeRule {
    /// The last writer wins: one value is kept, the others are lost.
    #[default]
    Lww,
    /// Concurrent values are kept as siblings until a write that has read them replaces them.
    Siblings,
    /// A counter CRDT: every increment counts.
    Counter,
    /// An observed-remove set: an element stays until a remove that has seen its addition.
    Set,
    /// Each key is a Redis string, counter, hash, set or sorted set, whose fields and members merge one by one.
    Typed,
}

impl MergeRule {
    /// Every rule.
    pub const ALL: [MergeRule; 5] =
        [MergeRule::Lww, MergeRule::Siblings, MergeRule::Counter, MergeRule::Set, MergeRule::Typed];

    /// The word used on the wire, in configuration and on the command line.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            MergeRule::Lww => "lww",
            MergeRule::Siblings => "siblings",
            MergeRule::Counter => "counter",
            MergeRule::Set => "set",
            MergeRule::Typed => "typed",
        }
    }

    /// The inverse of `as_str`.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        MergeRule::ALL.into_iter().find(|rule| rule.as_str() == word)
    }
}

impl fmt::Display for MergeRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
