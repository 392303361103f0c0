//! Encoding of Raft log ids, votes, memberships and log entries.

use super::{FORMAT, Raft};
use crate::cp::types::{
    EncodedProposal, Entry, LogId, Member, Membership, Payload, StoredMembership, Vote, log_id, position,
};
use bytes::Bytes;
use kvorum_storage::{
    StorageError,
    codec::{
        self, Reader, Writer,
        field::{DecodeResult, Field, decode, encode},
    },
    command::Proposal,
    journal::LogRecord,
    message, record,
};
use openraft::EntryPayload;
use std::collections::{BTreeMap, BTreeSet};

/// Non-proposal entries start with a kind byte at or above this value. A proposal starts with its format version, which
/// is below it.
const ENTRY_KIND_MIN: u8 = 0x80;
const BLANK: u8 = 0x81;
const MEMBERSHIP: u8 = 0x82;

message!(LogId, FORMAT, "Raft log id", encode_log_id, decode_log_id);
message!(Vote, FORMAT, "Raft vote", encode_vote, decode_vote);

record!(Member { node });

impl Field<Raft> for LogId {
    fn put(&self, writer: &mut Writer) {
        writer.position(position(self));
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok(log_id(reader.position()?))
    }
}

impl Field<Raft> for Vote {
    fn put(&self, writer: &mut Writer) {
        writer.u64(self.leader_id.term);
        writer.u64(self.leader_id.voted_for);
        self.committed.put(writer);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let term = reader.u64()?;
        let voted_for = reader.u64()?;
        Ok(if bool::get(reader)? { Vote::new_committed(term, voted_for) } else { Vote::new(term, voted_for) })
    }
}

impl Field<Raft> for Membership {
    fn put(&self, writer: &mut Writer) {
        self.get_joint_config().put(writer);
        let members: BTreeMap<u64, Member> = self.nodes().map(|(replica, member)| (*replica, *member)).collect();
        members.put(writer);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let configs: Vec<BTreeSet<u64>> = Field::get(reader)?;
        let members: BTreeMap<u64, Member> = Field::get(reader)?;
        // An uninitialized group has an empty membership, which `Membership::new` refuses.
        if configs.is_empty() && members.is_empty() {
            return Ok(Membership::default());
        }
        let membership = Membership::new(configs, members).map_err(|why| reader.format_error(why.to_string()))?;
        if membership.get_joint_config().iter().any(BTreeSet::is_empty) {
            return Err(reader.format_error("an empty set of voters"));
        }
        Ok(membership)
    }
}

impl Field<Raft> for StoredMembership {
    fn put(&self, writer: &mut Writer) {
        self.log_id().put(writer);
        self.membership().put(writer);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok(StoredMembership::new(Field::get(reader)?, Field::get(reader)?))
    }
}

/// Encodes a membership and its log id, as stored with the shard's applied position.
#[must_use]
pub fn encode_stored_membership(stored: &StoredMembership) -> Bytes {
    encode(FORMAT, stored)
}

/// The inverse of [`encode_stored_membership`]. Empty input means that the group has no membership yet.
///
/// # Errors
/// Malformed input.
pub fn decode_stored_membership(bytes: Bytes) -> DecodeResult<StoredMembership> {
    if bytes.is_empty() {
        return Ok(StoredMembership::default());
    }
    decode("Raft membership", bytes, FORMAT)
}

/// Encodes a proposal. The result is the whole payload of its log record, so it is encoded only once.
#[must_use]
pub fn encode_proposal(proposal: &Proposal) -> EncodedProposal {
    let bytes = codec::encode_proposal(proposal);
    assert!(
        bytes.first().is_some_and(|format| *format < ENTRY_KIND_MIN),
        "proposal format versions must stay below the entry kind bytes"
    );
    EncodedProposal { bytes, trace: Bytes::new() }
}

/// The inverse of [`encode_proposal`]. Keys and values share the log record's buffer.
///
/// # Errors
/// Malformed input, or a format this build does not know.
pub fn decode_proposal(encoded: &EncodedProposal) -> Result<Proposal, StorageError> {
    codec::decode_proposal(encoded.bytes.clone())
}

/// The log record of an entry.
#[must_use]
pub fn encode_entry(entry: &Entry) -> LogRecord {
    let payload = match &entry.payload {
        EntryPayload::Blank => Bytes::from_static(&[BLANK]),
        EntryPayload::Normal(encoded) => encoded.bytes.clone(),
        EntryPayload::Membership(membership) => encode(MEMBERSHIP, membership),
    };
    LogRecord { index: entry.log_id.index, term: entry.log_id.leader_id.term, payload }
}

/// The inverse of [`encode_entry`]. A proposal's content is not decoded until it is applied.
///
/// # Errors
/// Malformed input.
pub fn decode_entry(record: LogRecord) -> DecodeResult<Entry> {
    const WHAT: &str = "Raft log entry";
    let log_id = LogId::new_term_index(record.term, record.index);
    let payload: Payload = match record.payload.first() {
        Some(format) if *format < ENTRY_KIND_MIN => {
            EntryPayload::Normal(EncodedProposal { bytes: record.payload, trace: Bytes::new() })
        }
        Some(&BLANK) => {
            Reader::open(WHAT, record.payload, BLANK)?.end()?;
            EntryPayload::Blank
        }
        _ => EntryPayload::Membership(decode(WHAT, record.payload, MEMBERSHIP)?),
    };
    Ok(Entry { log_id, payload })
}
