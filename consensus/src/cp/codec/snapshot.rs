//! Snapshot transfer messages: begin, chunk and finish.
//!
//! ```text
//!   begin  { session, vote, last log id, membership } ─▶ progress
//!   chunk  { session, number, bytes }                 ─▶ progress { number wanted next }
//!   finish { session, chunks }                        ─▶ progress { vote, after installing }
//! ```

use super::raft::{put_log_id, put_stored_membership, put_vote, read_log_id, read_stored_membership, read_vote};
use crate::{
    codec::{DecodeError, Reader, begin, put_option},
    cp::types::{SnapshotMeta, Vote},
};
use bytes::{BufMut, Bytes};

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

impl SnapshotBegin {
    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = begin(128);
        out.put_u64(self.session);
        put_vote(&mut out, &self.vote);
        put_option(&mut out, self.meta.last_log_id.as_ref(), put_log_id);
        put_stored_membership(&mut out, &self.meta.last_membership);
        out.freeze()
    }

    /// Decodes the message.
    ///
    /// # Errors
    /// Malformed input.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "snapshot begin")?;
        let session = reader.u64()?;
        let vote = read_vote(&mut reader)?;
        let last_log_id = reader.option(read_log_id)?;
        let last_membership = read_stored_membership(&mut reader)?;
        reader.end()?;
        Ok(SnapshotBegin { session, vote, meta: SnapshotMeta { last_log_id, last_membership } })
    }
}

impl SnapshotChunk {
    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = begin(16 + self.bytes.len());
        out.put_u64(self.session);
        out.put_u64(self.number);
        out.put_slice(&self.bytes);
        out.freeze()
    }

    /// Decodes the message.
    ///
    /// # Errors
    /// Malformed input.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "snapshot chunk")?;
        let session = reader.u64()?;
        let number = reader.u64()?;
        Ok(SnapshotChunk { session, number, bytes: reader.rest() })
    }
}

impl SnapshotFinish {
    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = begin(16);
        out.put_u64(self.session);
        out.put_u64(self.chunks);
        out.freeze()
    }

    /// Decodes the message.
    ///
    /// # Errors
    /// Malformed input.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "snapshot finish")?;
        let session = reader.u64()?;
        let chunks = reader.u64()?;
        reader.end()?;
        Ok(SnapshotFinish { session, chunks })
    }
}

impl SnapshotProgress {
    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = begin(32);
        put_vote(&mut out, &self.vote);
        out.put_u64(self.next);
        out.freeze()
    }

    /// Decodes the message.
    ///
    /// # Errors
    /// Malformed input.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "snapshot progress")?;
        let vote = read_vote(&mut reader)?;
        let next = reader.u64()?;
        reader.end()?;
        Ok(SnapshotProgress { vote, next })
    }
}
