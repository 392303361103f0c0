//! A decoded Raft log entry, ready to be applied.

use crate::{command::Proposal, journal::BatchNumber};
use bytes::Bytes;
use kvorum_api::LogPosition;

#[derive(Clone, Debug)]
pub struct LoggedEntry {
    pub position: LogPosition,
    /// The journal batch that holds it on this node.
    pub batch: BatchNumber,
    pub payload: LogPayload,
}

/// The payload of a log entry.
#[derive(Clone, Debug)]
pub enum LogPayload {
    /// A no-op that only advances the position (a new leader's first entry).
    Blank,
    /// A membership change, encoded by the consensus crate and stored with the position.
    Membership(Bytes),
    Commands(Proposal),
}
