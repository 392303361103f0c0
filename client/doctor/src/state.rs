//! The states of a shard that a node reports as words, for the node that writes them and the tools that read them.

use kvorum_api::proto::{HotShard, ShardSample};

/// The `health` of a [`ShardSample`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardHealth {
    Healthy,
    UnderReplicated,
    NoLeader,
    NoMajority,
}

impl ShardHealth {
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            ShardHealth::Healthy => "healthy",
            ShardHealth::UnderReplicated => "under_replicated",
            ShardHealth::NoLeader => "no_leader",
            ShardHealth::NoMajority => "no_majority",
        }
    }

    /// Whether the shard was reported in this state.
    #[must_use]
    pub fn describes(self, shard: &ShardSample) -> bool {
        shard.health == self.word()
    }
}

/// The `state` of a [`HotShard`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadState {
    Normal,
    /// It gives its node far more than an even share of the requests.
    Hot,
    /// Most of its requests are for one key.
    HotKey,
}

impl LoadState {
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            LoadState::Normal => "normal",
            LoadState::Hot => "hot",
            LoadState::HotKey => "hot_key",
        }
    }

    /// `None` for a word of a newer build.
    #[must_use]
    pub fn of(shard: &HotShard) -> Option<LoadState> {
        [LoadState::Normal, LoadState::Hot, LoadState::HotKey].into_iter().find(|load| load.word() == shard.state)
    }
}
