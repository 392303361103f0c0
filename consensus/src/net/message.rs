//! The kinds of peer messages, and the outgoing and incoming message types.

use super::transport::Lane;
use bytes::Bytes;
use kvorum_api::{GroupId, NodeId, ReplicaId};
use std::time::Duration;
use thiserror::Error;

/// The type of a peer message. The numbers are on the wire: append only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum MessageKind {
    /// Node to node: exchanges identities and the replicas held.
    Handshake = 1,
    /// Raft AppendEntries, heartbeats included.
    Append = 2,
    /// Raft RequestVote.
    Vote = 3,
    /// Raft PreVote.
    PreVote = 4,
    /// Makes the receiver campaign now.
    TransferLeader = 5,
    /// Starts a snapshot transfer; carries the vote and the snapshot's metadata.
    SnapshotBegin = 6,
    /// One snapshot chunk.
    SnapshotChunk = 7,
    /// Ends the transfer and installs the snapshot.
    SnapshotFinish = 8,
    /// Node to a metadata replica: requests the map changes since a revision.
    MetadataSync = 9,
    /// Node to a metadata replica: requests a change of the map.
    MetadataCommand = 10,
    /// Leader to follower: proposes to hibernate the group.
    Hibernate = 11,
    /// To the last leader of a hibernated group: wakes it.
    Wake = 12,
    /// Follower to leader: requests a read index for a linearizable read.
    ReadIndex = 13,
    /// Node to node: heartbeats of many groups in one envelope.
    Heartbeats = 14,
    /// Node to node, in unsafe recovery: reports surviving replicas and fences the lost nodes.
    Recover = 15,
    /// Leader to follower: compares state hashes at the same log index.
    HashCheck = 16,
    /// Node to node: a coordinator's call to the leader of a shard.
    Transaction = 17,
    /// Node to node: asks whether replicas are still in their leaders' terms.
    TermCheck = 18,
    /// Node to node: a request that the server around the node answers.
    Server = 19,
    /// AP: stores writes and adds dots to the version vector.
    Replicate = 20,
    /// AP: reads one key.
    Read = 21,
    /// AP: requests the version vector.
    GetVector = 22,
    /// AP: finds which of these range digests differ.
    Digest = 23,
    /// AP: finds which of these entries the replica lacks.
    Versions = 24,
    /// AP, from a joining replica: a request to enter the joint quorum.
    EnterJoint = 25,
    /// AP: refuses newly coordinated writes at or below a stamp from now on.
    GcFence = 26,
    /// AP: compares one page of a quorum scan.
    ScanDigest = 27,
    /// AP: the sender restarted uncleanly and may lack acknowledged writes.
    UncleanRestart = 28,
    /// AP: compares the digests of several keys.
    DigestRead = 29,
    /// Node to node: asks for request samples or a split point.
    Load = 30,
    /// Node to node: a consumer's call to the leader of a shard.
    Consumer = 31,
    /// AP: requests the highest stamp that the replica stores.
    HighestStamp = 32,
    /// From a damaged replica: requests rows in place of its own.
    FetchRows = 33,
    /// Node to node: a step of a keyspace's conversion.
    Conversion = 34,
}

impl MessageKind {
    /// Decodes a wire number.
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
            17 => MessageKind::Transaction,
            18 => MessageKind::TermCheck,
            19 => MessageKind::Server,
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
            30 => MessageKind::Load,
            31 => MessageKind::Consumer,
            32 => MessageKind::HighestStamp,
            33 => MessageKind::FetchRows,
            34 => MessageKind::Conversion,
            _ => return None,
        })
    }
}

/// A message to one replica on another node.
#[derive(Clone, Debug)]
pub struct Outgoing {
    /// The node that holds the replica.
    pub to: NodeId,
    /// The connection class.
    pub lane: Lane,
    /// The group.
    pub group: GroupId,
    /// The sending replica.
    pub from_replica: ReplicaId,
    /// The replica addressed: a mismatch is answered `unknown replica`.
    pub to_replica: ReplicaId,
    /// The message type.
    pub kind: MessageKind,
    /// The encoded body.
    pub payload: Bytes,
    /// How long to wait for the response.
    pub timeout: Duration,
}

/// Why a peer RPC failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CallError {
    /// There is no connection, one side refused the other, or this node may not send yet.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// No response in time.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    /// The peer received the message and refused it.
    #[error("refused: {0}")]
    Refused(String),
}

/// An inbound message whose sender has been verified.
#[derive(Clone, Debug)]
pub struct Incoming {
    /// The sending node.
    pub from: NodeId,
    /// The sending replica.
    pub from_replica: ReplicaId,
    /// The message type.
    pub kind: MessageKind,
    /// The encoded body.
    pub payload: Bytes,
}
