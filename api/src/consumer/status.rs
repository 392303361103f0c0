//! The state and lag of a consumer, in each shard and in all.

use super::{ConsumerId, ConsumerSpec, SinkKind, named_enum};
use crate::{NodeId, ShardId};

named_enum! {
    /// What a consumer does. A later variant needs more attention than an earlier one.
    ConsumerState {
        /// It gets changes as they are committed.
        #[default]
        Active = 1, "active";
        /// The shard came from a split, and the shard that was split still has events to deliver.
        Waiting = 2, "waiting";
        /// It gets the rows of the initial scan.
        Scanning = 3, "scanning";
        /// It was paused. Its changes are kept.
        Paused = 4, "paused";
        /// The shard's leader did not report.
        Unavailable = 5, "unavailable";
        /// The sink fails, and the leader keeps trying.
        Retrying = 6, "retrying";
        /// The sink rejects an event, or the leader's configuration lacks the sink.
        Stopped = 7, "stopped";
        /// The backlog is full, and the shard refuses writes.
        Full = 8, "full";
        /// Changes were trimmed before they were acknowledged. Only a reset ends this.
        Lost = 9, "lost";
        /// Its keyspace was dropped.
        KeyspaceDropped = 10, "keyspace-dropped";
    }
}

/// A consumer in one shard, as the shard's leader reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardStatus {
    /// The shard.
    pub shard: ShardId,
    /// Its leader, if known.
    pub leader: Option<NodeId>,
    /// What the consumer does there.
    pub state: ConsumerState,
    /// The cause of a state that needs attention; else empty.
    pub message: String,
    /// Whether the initial scan is unfinished, whatever the state.
    pub is_scanning: bool,
    /// The seq of the first change that is not acknowledged.
    pub next_seq: u64,
    /// Changes that are not acknowledged, those outside the prefix included.
    pub lag_changes: u64,
    /// The age of the oldest of them, in milliseconds.
    pub lag_ms: u64,
    /// About how much of `storage.change_bytes_max` they take, from 0 to 100.
    pub backlog_percent: u8,
    /// Events that this leader has written to the dead-letter keyspace.
    pub dead_letters: u64,
}

impl ShardStatus {
    /// A shard in this state, without lag.
    #[must_use]
    pub fn new(shard: ShardId, state: ConsumerState) -> Self {
        ShardStatus { shard, state, ..ShardStatus::default() }
    }
}

/// A consumer's settings, and how far it has come.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerStatus {
    /// Never reused.
    pub id: ConsumerId,
    /// Its settings. `start` is that of the current run.
    pub spec: ConsumerSpec,
    /// The kind of its sink.
    pub sink_kind: Option<SinkKind>,
    /// Each reset starts a higher run.
    pub run: u64,
    /// Whether an unsafe recovery started this run.
    pub is_recovered: bool,
    /// Whether it was paused.
    pub is_paused: bool,
    /// Whether its keyspace was dropped.
    pub is_keyspace_dropped: bool,
    /// Every shard that serves keys, or that was split and still has events to deliver.
    pub shards: Vec<ShardStatus>,
    /// Its events that are now in the dead-letter keyspace, counted up to 10,000.
    pub dead_letters: u64,
    /// Whether that keyspace could not be read in time.
    pub are_dead_letters_unknown: bool,
}

impl ConsumerStatus {
    /// A consumer without shards that is not paused.
    #[must_use]
    pub fn new(id: ConsumerId, spec: ConsumerSpec, run: u64) -> Self {
        ConsumerStatus { id, spec, run, ..ConsumerStatus::default() }
    }

    /// The state that needs the most attention.
    #[must_use]
    pub fn state(&self) -> ConsumerState {
        if self.is_keyspace_dropped {
            return ConsumerState::KeyspaceDropped;
        }
        let own = if self.is_paused { ConsumerState::Paused } else { ConsumerState::Active };
        self.shards.iter().map(|shard| shard.state).fold(own, Ord::max)
    }

    /// The message of a shard that is in [that state](Self::state); may be empty.
    #[must_use]
    pub fn message(&self) -> &str {
        let state = self.state();
        self.shards.iter().find(|shard| shard.state == state).map_or("", |shard| shard.message.as_str())
    }

    /// Changes that are not acknowledged, in all shards that reported.
    #[must_use]
    pub fn lag_changes(&self) -> u64 {
        self.shards.iter().map(|shard| shard.lag_changes).sum()
    }

    /// The age of the oldest of them, in milliseconds.
    #[must_use]
    pub fn lag_ms(&self) -> u64 {
        self.shards.iter().map(|shard| shard.lag_ms).max().unwrap_or(0)
    }

    /// How full the fullest of the shards' backlogs is, from 0 to 100.
    #[must_use]
    pub fn backlog_percent(&self) -> u8 {
        self.shards.iter().map(|shard| shard.backlog_percent).max().unwrap_or(0)
    }
}
