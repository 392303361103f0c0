//! Snapshot transfer messages: begin, chunk and finish.
//!
//! ```text
//!   begin  { session, vote, last log id, membership } ─▶ progress
//!   chunk  { session, number, bytes }                 ─▶ progress { number wanted next }
//!   finish { session, chunks }                        ─▶ progress { vote, after installing }
//! ```

use super::{FORMAT, Raft};
use crate::cp::types::{SnapshotMeta, Vote};
use bytes::Bytes;
use kvorum_storage::{
    codec::{
        Reader, Writer,
        field::{DecodeResult, Field},
    },
    message, record,
};

/// Starts a snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotBegin {
    /// Identifies this attempt among those of its sender.
    pub session: u64,
    /// The sending leader's vote.
    pub vote: Vote,
    /// The snapshot's last log id and membership.
    pub meta: SnapshotMeta,
}

/// One chunk of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotChunk {
    /// The attempt this chunk belongs to.
    pub session: u64,
    /// The chunk number, from 0.
    pub number: u64,
    /// Self-describing and checksummed by the shard.
    pub bytes: Bytes,
}

/// Ends a snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotFinish {
    /// The attempt to finish.
    pub session: u64,
    /// The total number of chunks.
    pub chunks: u64,
}

/// The response to every snapshot message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotProgress {
    /// The receiver's vote. A higher vote than the sender's aborts the attempt.
    pub vote: Vote,
    /// The next chunk that the receiver expects.
    pub next: u64,
}

message!(SnapshotBegin, FORMAT, "snapshot begin");
message!(SnapshotChunk, FORMAT, "snapshot chunk");
message!(SnapshotFinish, FORMAT, "snapshot finish");
message!(SnapshotProgress, FORMAT, "snapshot progress");

record!(SnapshotBegin { session, vote, meta });
record!(SnapshotMeta as Raft { last_log_id, last_membership });
record!(SnapshotFinish { session, chunks });
record!(SnapshotProgress { vote, next });

impl Field for SnapshotChunk {
    fn put(&self, writer: &mut Writer) {
        writer.u64(self.session);
        writer.u64(self.number);
        writer.rest(&self.bytes);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok(SnapshotChunk { session: reader.u64()?, number: reader.u64()?, bytes: reader.rest() })
    }
}
