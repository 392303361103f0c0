//! The errors of inbound Raft RPCs.

use crate::net::message::MessageKind;
use kvorum_api::ReadError;
use kvorum_storage::StorageError;
use thiserror::Error;

/// Why a replica refuses a message from another replica. The sender gets the text.
#[derive(Debug, PartialEq, Error)]
pub enum RpcError {
    #[error("this node is poisoned")]
    Poisoned,
    #[error("disk_full: {0}")]
    DiskFull(String),
    #[error("this replica has stopped: {0}")]
    Stopped(String),
    #[error("{0:?} is not for a replica")]
    WrongKind(MessageKind),
    #[error("replica {from} sent a vote of replica {voted_for}")]
    ForeignVote { from: u64, voted_for: u64 },
    #[error("this replica was added after its shard had split, and takes only a sealed snapshot")]
    Rowless,
    #[error("this replica is not eligible for election")]
    NotElectable,
    #[error("this replica restarted and a leader lease may still be in force")]
    LeaseGuard,
    #[error("this replica received a message from its leader recently")]
    LeasePromised,
    #[error("this replica has {0} bytes of committed entries to apply first")]
    ApplyBacklog(u64),
    #[error("this replica is voting in a later term")]
    Voting,
    #[error("the lease expired")]
    LeaseExpired,
    #[error("no majority answered in time")]
    NoMajority,
    #[error("{0}")]
    Raft(String),
    #[error(transparent)]
    Decode(StorageError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

/// Why a step of receiving a snapshot failed.
#[derive(Clone, Debug, PartialEq, Error)]
pub enum SnapshotError {
    #[error("snapshot transfer is unknown to the receiver: restart it")]
    UnknownSession,
    #[error("chunk {found} arrived instead of chunk {expected}")]
    OutOfOrder { found: u64, expected: u64 },
    #[error("an earlier chunk of this snapshot failed: restart the transfer")]
    ChunkFailed,
    #[error("snapshot is incomplete on the receiver: restart the transfer")]
    Incomplete,
    #[error("a snapshot is being installed: retry later")]
    Installing,
    #[error("snapshot transfer was interrupted on the receiver: restart it")]
    Interrupted,
    #[error("snapshot rejected: {0}")]
    Storage(StorageError),
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Raft(String),
    #[error(transparent)]
    Decode(StorageError),
}
