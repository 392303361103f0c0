//! When the shards of a keyspace split, and where their leaders go.

use crate::proto;
use std::fmt;

/// When the shards of a keyspace split.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SplitMode {
    /// Not until one is requested, which changes the mode to [`SplitMode::Manual`]. A stored keyspace without a mode
    /// has this one; a new CP keyspace that is sharded by range usually gets `Auto`.
    #[default]
    Off,
    /// On request.
    Manual,
    /// On request, by size, and by lasting load.
    Auto,
}

impl SplitMode {
    /// The word used on the wire and on the command line.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            SplitMode::Off => "off",
            SplitMode::Manual => "manual",
            SplitMode::Auto => "auto",
        }
    }

    /// The reverse of [`SplitMode::as_str`].
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        [SplitMode::Off, SplitMode::Manual, SplitMode::Auto].into_iter().find(|mode| mode.as_str() == word)
    }
}

impl fmt::Display for SplitMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Where the leaders of a keyspace's shards go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LeaderMode {
    /// Evenly over the nodes. A stored keyspace without a mode has this one; a new one usually gets `Auto`.
    #[default]
    Spread,
    /// On as few nodes as possible. A request needs less CPU, but one node's failure interrupts all its shards.
    Together,
    /// Together until that node's CPU is the limit or a hot shard has to split, and then spread by load.
    Auto,
}

impl LeaderMode {
    /// The word used on the wire and on the command line.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            LeaderMode::Spread => "spread",
            LeaderMode::Together => "together",
            LeaderMode::Auto => "auto",
        }
    }

    /// The reverse of [`LeaderMode::as_str`].
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        [LeaderMode::Spread, LeaderMode::Together, LeaderMode::Auto].into_iter().find(|mode| mode.as_str() == word)
    }
}

impl fmt::Display for LeaderMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl proto::Placement {
    /// Whether the placement has only the modes that a new CP keyspace gets by default: `auto` leaders, and `auto`
    /// splits or none. The split size is ignored, because a backup records it even if the user chose none.
    #[must_use]
    pub fn has_only_default_modes(&self) -> bool {
        let others = proto::Placement { split: None, split_bytes: None, leaders: None, ..self.clone() };
        self.leaders.as_deref() == Some(LeaderMode::Auto.as_str())
            && self.split.as_deref().is_none_or(|mode| mode == SplitMode::Auto.as_str())
            && others == proto::Placement::default()
    }
}
