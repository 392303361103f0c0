//! # Message: what replicas say to each other, before it is wrapped and after it is let in
//!
//! **Deliberately absent.** Who may say it: that is `peers`.

use crate::transport::Lane;
use bytes::Bytes;
use kvorum_api::{GroupId, NodeId, ReplicaId};
use std::time::Duration;
use thiserror::Error;

/// What a message between two replicas of one group is about. Numbers are on the wire: append only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum MessageKind {
    /// Node to node: who are you, and what do you hold?
    Handshake = 1,
    /// Raft AppendEntries, heartbeats included.
    Append = 2,
    /// Raft RequestVote.
    Vote = 3,
    /// Would you vote for me?
    PreVote = 4,
    /// Stand for election now.
    TransferLeader = 5,
    /// A snapshot begins: vote, metadata.
    SnapshotBegin = 6,
    /// A chunk of it.
    SnapshotChunk = 7,
    /// It is complete: install it.
    SnapshotFinish = 8,
    /// Node to a metadata replica: what changed in the map since this revision?
    MetadataSync = 9,
    /// Node to a metadata replica: please change the map.
    MetadataCommand = 10,
    /// Leader to follower: let us close the group (rule G2).
    Hibernate = 11,
    /// To the leader a group's record names: please open it (rule G3).
    Wake = 12,
    /// Follower to leader: up to which index must I have applied to be as fresh as you are now (rule R1)?
    ReadIndex = 13,
    /// Node to node: heartbeats of many groups in one envelope.
    Heartbeats = 14,
    /// Node to node: what has survived with you, and will you have no more to do with those that are lost (rule G9)?
    Recover = 15,
    /// Leader to follower: have you become the same by the same log (rule S6)?
    HashCheck = 16,
    /// To a replica of a leaderless shard: keep these writes, and cover these dots.
    Replicate = 20,
    /// To a replica of a leaderless shard: what have you got under this key?
    Read = 21,
    /// To a replica of a leaderless shard: which dots do you cover?
    GetVector = 22,
    /// To a replica of a leaderless shard: which of these portions of the key space look different to you?
    Digest = 23,
    /// To a replica of a leaderless shard: which of these entries do you lack?
    Versions = 24,
    /// To a replica of a leaderless shard, from one that comes: I am ready, so ask me as well.
    EnterJoint = 25,
    /// To a replica of a leaderless shard: take nothing at or below this stamp any more from who coordinates.
    GcFence = 26,
    /// To a replica of a leaderless shard: have you got the same rows in this part of the key space?
    ScanDigest = 27,
    /// To a replica of a leaderless shard: I have begun anew, and may lack what I have confirmed.
    UncleanRestart = 28,
    /// To a replica of a leaderless shard: have you got the same under these keys?
    DigestRead = 29,
}

impl MessageKind {
    /// The kind of a number on the wire.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        Some(match number {
            1 => MessageKind::Handshake,
            2 => MessageKind::Append,
            3 => MessageKind::Vote,
            4 => MessageKind::PreVote,
            5 => MessageKind::TransferLeader,
            6 => MessageKind::SnapshotBegin,
            7 => MessageKind::SnapshotChunk,
            8 => MessageKind::SnapshotFinish,
            9 => MessageKind::MetadataSync,
            10 => MessageKind::MetadataCommand,
            11 => MessageKind::Hibernate,
            12 => MessageKind::Wake,
            13 => MessageKind::ReadIndex,
            14 => MessageKind::Heartbeats,
            15 => MessageKind::Recover,
            16 => MessageKind::HashCheck,
            20 => MessageKind::Replicate,
            21 => MessageKind::Read,
            22 => MessageKind::GetVector,
            23 => MessageKind::Digest,
            24 => MessageKind::Versions,
            25 => MessageKind::EnterJoint,
            26 => MessageKind::GcFence,
            27 => MessageKind::ScanDigest,
            28 => MessageKind::UncleanRestart,
            29 => MessageKind::DigestRead,
            _ => return None,
        })
    }
}

/// A message to one replica on another node.
#[derive(Clone, Debug)]
pub struct Outgoing {
    /// The node that holds the replica.
    pub to: NodeId,
    /// How urgent.
    pub lane: Lane,
    /// The group.
    pub group: GroupId,
    /// The sending replica.
    pub from_replica: ReplicaId,
    /// The replica addressed: a mismatch is answered `unknown replica`.
    pub to_replica: ReplicaId,
    /// What it is.
    pub kind: MessageKind,
    /// Its content, in the codec of `cp`.
    pub payload: Bytes,
    /// How long to wait.
    pub timeout: Duration,
}

/// Why there is no answer.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CallError {
    /// No connection, or we or they were refused, or this node must not speak: as if the other were not there.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// No answer in time.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    /// The other node answered, and refused the message itself.
    #[error("refused: {0}")]
    Refused(String),
}

/// A message that arrived and was let in.
#[derive(Clone, Debug)]
pub struct Incoming {
    /// The sending node.
    pub from: NodeId,
    /// The sending replica.
    pub from_replica: ReplicaId,
    /// What it is.
    pub kind: MessageKind,
    /// Its content.
    pub payload: Bytes,
}
