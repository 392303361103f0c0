//! Compares each acknowledgement that a replica sends to a peer with what its journal has synced.
//!
//! An early acknowledgement loses a write only if the power fails before the sync, which few runs draw. This check
//! needs no power failure.
//!
//! **Invariant.** It reads only the messages and the journal, so it does not share a replica's mistakes in bookkeeping.

use super::journal::SlowJournal;
use kvorum_consensus::{
    Node,
    cp::codec::message::{AppendReply, decode_append, decode_append_reply},
    net::{envelope::Envelope, peers::MessageKind},
};
use kvorum_storage::Journal as _;
use std::sync::Arc;

/// A request that a node is handling, with the end of its group's log when it arrived.
pub struct AckCheck {
    journal: Arc<SlowJournal>,
    request: Envelope,
    next_index: u64,
}

impl AckCheck {
    /// Call this just before the node gets the request.
    pub fn begin(journal: Arc<SlowJournal>, request: Envelope) -> Self {
        let next_index = journal.group(request.group).entries.map_or(0, |(_, last)| last + 1);
        AckCheck { journal, request, next_index }
    }

    /// Why the node must not have given this reply just now.
    pub fn violation(&self, node: &Node, reply: &Envelope) -> Option<String> {
        let index = match MessageKind::from_number(self.request.kind)? {
            MessageKind::Append => self.unsynced_raft_entry(reply)?,
            MessageKind::Replicate => self.unsynced_ap_record(node)?,
            _ => return None,
        };
        let Envelope { to, group, .. } = self.request;
        Some(format!("node {to} acknowledged entry {index} of group {group} before its journal had synced it"))
    }

    fn unsynced_raft_entry(&self, reply: &Envelope) -> Option<u64> {
        let matched = match decode_append_reply(reply.payload.clone()).ok()?.0 {
            AppendReply::Success => {
                let (append, _) = decode_append(self.request.payload.clone()).ok()?;
                append.entries.last().map(|entry| entry.log_id).or(append.prev_log_id)?
            }
            AppendReply::PartialSuccess(matched) => matched?,
            AppendReply::Conflict | AppendReply::HigherVote(_) => return None,
        };
        let term = self.journal.unsynced_term(self.request.group, matched.index)?;
        (term == matched.leader_id.term).then_some(matched.index)
    }

    /// Only the first copy of the record counts, because a duplicate of the request may be queued behind it.
    fn unsynced_ap_record(&self, node: &Node) -> Option<u64> {
        let group = self.request.group;
        let replica = node.replicas().ap_replica(group.into())?;
        if !replica.config().ap.interval.is_zero() {
            return None;
        }
        let (first, last) = self.journal.group(group).entries?;
        // The record may have been purged, which happens only after its sync.
        if first > self.next_index.max(1) || last < self.next_index {
            return None;
        }
        let records = self.journal.entries(group, first.max(self.next_index)..last + 1, usize::MAX).ok()?;
        let index = records.iter().find(|record| record.payload == self.request.payload)?.index;
        self.journal.unsynced_term(group, index).map(|_| index)
    }
}
