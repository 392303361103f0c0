//! openraft's type configuration.
//!
//! **Invariant.** openraft's node id is the replica id, and its log id is (term, index) as in the Raft paper. All its
//! randomness comes from a seed, so runs with the same seed are identical.

use bytes::Bytes;
use kvorum_api::{LogPosition, NodeId};
use kvorum_storage::Outcome;
use openraft_rt::deterministic_rng::DeterministicRng;
use openraft_rt_tokio::TokioRuntime;
use std::fmt;

/// tokio with a seeded RNG. Every call that makes openraft spawn a task must run inside [`Runtime::scope`].
pub type Runtime = DeterministicRng<TokioRuntime>;

/// A group member, as stored in a membership entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The node that holds the replica.
    pub node: NodeId,
}

/// An encoded proposal, shared by the journal, cache and network without copying. The bytes are the whole payload of
/// the log record.
#[derive(Clone, PartialEq, Eq)]
pub struct EncodedProposal {
    pub(crate) bytes: Bytes,
    /// The W3C trace context; empty = none. Not stored in the log.
    pub(crate) trace: Bytes,
}

impl fmt::Debug for EncodedProposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.bytes.len())
    }
}

impl fmt::Display for EncodedProposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying one entry: one outcome per command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplyResult {
    /// In the order of the commands.
    pub outcomes: Vec<Outcome>,
}

openraft::declare_raft_types!(
    /// Kvorum's choice of openraft's types.
    pub Types:
        D = EncodedProposal,
        R = ApplyResult,
        NodeId = u64,
        Node = Member,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = Runtime,
);

/// A log entry's term and index.
pub type LogId = openraft::alias::LogIdOf<Types>;
/// A term, the candidate voted for, and whether a majority granted the vote.
pub type Vote = openraft::alias::VoteOf<Types>;
/// An entry of the log.
pub type Entry = openraft::alias::EntryOf<Types>;
/// An entry's payload.
pub type Payload = openraft::alias::PayloadOf<Types>;
/// The voters and learners.
pub type Membership = openraft::Membership<u64, Member>;
/// A membership and the id of its log entry.
pub type StoredMembership = openraft::alias::StoredMembershipOf<Types>;
/// A snapshot's last log id and membership.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<Types>;
/// openraft's metrics of a group.
pub type Metrics = openraft::RaftMetrics<Types>;

/// Converts a Raft log id to a shard's log position.
#[must_use]
pub fn position(log_id: &LogId) -> LogPosition {
    LogPosition { term: log_id.leader_id.term, index: log_id.index }
}

/// The reverse of [`position`].
#[must_use]
pub fn log_id(position: LogPosition) -> LogId {
    LogId::new_term_index(position.term, position.index)
}
