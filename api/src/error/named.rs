//! Refusals that have no variant of their own, because [`Refused`] is released. Each travels as a
//! [`Refused::Malformed`] with a reserved `field`, which only this file writes and reads. A pause travels as `Stopped`
//! with a reserved text, which released clients retry.

use super::{Effect, ReadError, Refused, WriteError};
use crate::{collection, ids::ShardId};

const OUT_OF_MEMORY: &str = "out_of_memory";
const BACKLOG_FULL: &str = "backlog_full";
const WRONG_TYPE: &str = "wrong_type";
const COLLECTION_NOT_ACCEPTED: &str = "collection_not_accepted";
const READ_ONLY: &str = "read_only";

const PAUSED: &str = "its keyspace is paused for a conversion: try again";

/// What a [`Refused::Malformed`] stands for if the request was well formed. Each has a constructor of its name.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NamedRefusal {
    OutOfMemory,
    BacklogFull,
    WrongType,
    CollectionNotAccepted,
    ReadOnly,
}

/// How much of a key a message shows.
const KEY_BYTES_SHOWN: usize = 128;

#[doc(hidden)]
impl Refused {
    /// A write needs room in a shard of a bounded keyspace that has too little to evict.
    #[must_use]
    pub fn out_of_memory(shard: ShardId) -> Self {
        let problem = format!(
            "the write does not fit in the share of shard {shard} of its keyspace's max_bytes, and its eviction policy \
             frees too little: delete rows, or use `kvctl keyspace alter` to raise --max-bytes or to change --eviction \
             (safe keeps locks and queues, volatile-lru and volatile-ttl keep keys without a TTL, allkeys-lru none)"
        );
        Refused::Malformed { field: OUT_OF_MEMORY, problem }
    }

    /// A shard's changelog is full of changes that a consumer with the policy `refuse` has not acknowledged.
    #[must_use]
    pub fn backlog_full(shard: ShardId) -> Self {
        let problem = format!(
            "shard {shard} holds storage.change_bytes_max of changes that a consumer has not acknowledged, and that \
             consumer is set to refuse writes: try again once it has caught up; `kvctl consumer list` shows which"
        );
        Refused::Malformed { field: BACKLOG_FULL, problem }
    }

    /// A write to a read-only keyspace.
    #[must_use]
    pub fn read_only() -> Self {
        let problem = "the keyspace is read-only: allow writes with `kvctl keyspace alter NAME --read-only=false`";
        Refused::Malformed { field: READ_ONLY, problem: problem.to_owned() }
    }

    /// An operation does not apply to what the key holds.
    #[must_use]
    pub fn wrong_type(problem: impl Into<String>) -> Self {
        Refused::Malformed { field: WRONG_TYPE, problem: problem.into() }
    }

    /// A caller that did not set [`collection::HEADER`] read a collection.
    #[must_use]
    pub fn collection_not_accepted(key: &[u8], kind: collection::Kind) -> Self {
        let shown = key[..key.len().min(KEY_BYTES_SHOWN)].escape_ascii();
        let problem = format!(
            "key \"{shown}\" holds a {kind}, which this client would take for a string: opt in to collections (Rust: \
             with_collections(); Python: collections=True; HTTP: ?collections=true; gRPC: the metadata {} set to 1), \
             or upgrade kvctl",
            collection::HEADER
        );
        Refused::Malformed { field: COLLECTION_NOT_ACCEPTED, problem }
    }

    /// A caller that did not set [`collection::STREAMS_HEADER`] read a stream.
    #[must_use]
    pub fn stream_not_accepted(key: &[u8]) -> Self {
        let shown = key[..key.len().min(KEY_BYTES_SHOWN)].escape_ascii();
        let problem = format!(
            "key \"{shown}\" holds a stream, which this client may take for another type: upgrade kvctl, or opt in to \
             streams (Rust: with_streams(); Python: streams=True; HTTP: ?streams=true; gRPC: the metadata {} and {} \
             set to 1)",
            collection::HEADER,
            collection::STREAMS_HEADER
        );
        Refused::Malformed { field: COLLECTION_NOT_ACCEPTED, problem }
    }

    /// A lease was asked for in a keyspace with a bound or a default time to live.
    #[must_use]
    pub fn lease_in_bounded_keyspace() -> Self {
        let problem = "a keyspace with max_bytes or a default time to live has no leases, and so no native locks: keep \
                       them in another keyspace";
        Refused::Malformed { field: "lease", problem: problem.to_owned() }
    }

    /// `None` if the variant means what it says.
    #[must_use]
    pub fn named(&self) -> Option<NamedRefusal> {
        let Refused::Malformed { field, .. } = self else { return None };
        match *field {
            OUT_OF_MEMORY => Some(NamedRefusal::OutOfMemory),
            BACKLOG_FULL => Some(NamedRefusal::BacklogFull),
            WRONG_TYPE => Some(NamedRefusal::WrongType),
            COLLECTION_NOT_ACCEPTED => Some(NamedRefusal::CollectionNotAccepted),
            READ_ONLY => Some(NamedRefusal::ReadOnly),
            _ => None,
        }
    }
}

#[doc(hidden)]
impl WriteError {
    /// The shard is closed for a conversion, or was replaced by one.
    #[must_use]
    pub fn paused(shard: ShardId) -> Self {
        WriteError::Stopped { shard, why: PAUSED.to_owned(), effect: Effect::None }
    }

    /// Whether it is [`WriteError::paused`].
    #[must_use]
    pub fn is_paused(&self) -> bool {
        matches!(self, WriteError::Stopped { why, effect: Effect::None, .. } if why == PAUSED)
    }
}

#[doc(hidden)]
impl ReadError {
    /// The shard is closed for a conversion, or was replaced by one.
    #[must_use]
    pub fn paused(shard: ShardId) -> Self {
        ReadError::Stopped { shard, why: PAUSED.to_owned() }
    }

    /// Whether it is [`ReadError::paused`].
    #[must_use]
    pub fn is_paused(&self) -> bool {
        matches!(self, ReadError::Stopped { why, .. } if why == PAUSED)
    }
}
