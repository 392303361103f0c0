//! Wire format of the Raft RPCs: append, vote, pre-vote and leader transfer.
//!
//! Besides openraft's request, an append carries what the follower needs to bound its staleness and how much log it
//! must retain. The reply carries a timestamp that the leader echoes in its next append.

use super::{
    FORMAT, Raft,
    raft::{decode_entry, encode_entry},
};
use crate::cp::types::{LogId, Types, Vote};
use bytes::Bytes;
use kvorum_storage::{
    codec::{
        Reader, Writer,
        field::{DecodeResult, Field},
    },
    journal::LogRecord,
    message, record, tagged,
};
use openraft::raft::{AppendEntriesRequest, TransferLeaderError, TransferLeaderRequest, VoteResponse};
use std::time::Duration;

/// The format of an append that announces deletes, from feature version 5. Its fields are those of format 1.
const APPEND_WITH_DELETES_AHEAD: u8 = 2;

/// The format of a reply that declines transfers or states a promise, from feature version 6.
const EXTENDED_REPLY: u8 = 2;

/// A follower's answer to an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendReply {
    Success,
    /// The follower took only the entries up to this log id.
    PartialSuccess(Option<LogId>),
    /// The follower's log lacks the entry that precedes the append.
    Conflict,
    HigherVote(Vote),
}

/// A request for a vote or a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestVote {
    pub vote: Vote,
    pub last_log_id: Option<LogId>,
    /// Whether the leader of the previous term asked the candidate to take over.
    pub is_transfer: bool,
}

/// A time on one replica's monotonic clock, meaningful only to that replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalTime {
    /// Identifies the run of the replica. Times from another run are ignored.
    pub run_id: u64,
    /// Microseconds since that run started.
    pub at_us: u64,
}

/// Fields that a leader adds to openraft's append request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppendExtras {
    /// How long ago a majority last acknowledged this leader; `None` until an entry of its own term is committed.
    pub quorum_age: Option<Duration>,
    /// The latest timestamp received from this follower. It proves that the append was sent after that time.
    pub echo: Option<LocalTime>,
    /// First log index that some replica still needs; 0 = keep everything.
    pub keep_from: u64,
    /// Whether the leader's log has deletes after the append's starting point. Set only after a disk was full.
    pub has_deletes_ahead: bool,
}

/// Fields that a follower adds to its reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplyExtras {
    /// The follower's clock when it replied.
    pub now: LocalTime,
    /// Whether the follower is eligible for election.
    pub is_electable: bool,
    /// Whether the follower takes leadership only from a leader that must hand over and has no other choice.
    pub is_declining: bool,
    /// For how long after receiving the append the follower will refuse votes; `None` = no lease may rely on this
    /// reply.
    pub promise: Option<Duration>,
}

/// The reply to a leader transfer request.
type TransferReply = Result<(), TransferLeaderError<Types>>;

// A pre-vote has the same request and reply as a vote. The message kind distinguishes the two.
message!(RequestVote, FORMAT, "vote request", encode_vote_request, decode_vote_request);
message!(VoteResponse<Types>, FORMAT, "vote reply", encode_vote_reply, decode_vote_reply);
message!(TransferLeaderRequest<Types>, FORMAT, "leader transfer request", encode_transfer, decode_transfer);
message!(TransferReply, FORMAT, "leader transfer reply", encode_transfer_reply, decode_transfer_reply);

record!(RequestVote as Raft { vote, last_log_id, is_transfer });
record!(VoteResponse<Types> as Raft { vote, vote_granted, last_log_id });
record!(LogRecord as Raft { index, term, payload });
record!(LocalTime { run_id, at_us });
record!(AppendExtras { quorum_age as Micros, echo, keep_from } skip { has_deletes_ahead: false });
record!(ReplyExtras { now, is_electable } skip { is_declining: false, promise: None });

tagged!(AppendReply as Raft {
    1 => Success {},
    2 => PartialSuccess { 0: log_id },
    3 => Conflict {},
    4 => HigherVote { 0: vote },
});

/// Encodes an append request.
#[must_use]
pub fn encode_append(request: &AppendEntriesRequest<Types>, extras: &AppendExtras) -> Bytes {
    let records: Vec<LogRecord> = request.entries.iter().map(encode_entry).collect();
    let bytes: usize = records.iter().map(|record| LogRecord::BYTES_MIN + record.payload.len()).sum();
    let format = if extras.has_deletes_ahead { APPEND_WITH_DELETES_AHEAD } else { FORMAT };
    let mut writer = Writer::new(format, 128 + bytes);
    request.vote.put(&mut writer);
    request.prev_log_id.put(&mut writer);
    request.leader_commit.put(&mut writer);
    extras.put(&mut writer);
    records.put(&mut writer);
    writer.finish()
}

/// The inverse of [`encode_append`]. Checks that entries are consecutive, because openraft assumes it.
///
/// # Errors
/// Malformed input.
pub fn decode_append(bytes: Bytes) -> DecodeResult<(AppendEntriesRequest<Types>, AppendExtras)> {
    let (mut reader, format) = Reader::open_up_to("append", bytes, APPEND_WITH_DELETES_AHEAD)?;
    let vote: Vote = Field::get(&mut reader)?;
    let prev_log_id: Option<LogId> = Field::get(&mut reader)?;
    let leader_commit = Field::get(&mut reader)?;
    let extras = AppendExtras { has_deletes_ahead: format == APPEND_WITH_DELETES_AHEAD, ..Field::get(&mut reader)? };
    let mut next = prev_log_id.as_ref().map_or(Some(0), |log_id| log_id.index.checked_add(1));
    let mut term_min = prev_log_id.as_ref().map_or(0, |log_id| log_id.leader_id.term);
    let count = reader.count(LogRecord::BYTES_MIN)?;
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let record = LogRecord::get(&mut reader)?;
        let LogRecord { index, term, .. } = record;
        if Some(index) != next || term < term_min || term > vote.leader_id.term {
            return Err(reader.format_error(format!("entry {term}.{index} is out of sequence")));
        }
        next = index.checked_add(1);
        term_min = term;
        entries.push(decode_entry(record)?);
    }
    reader.end()?;
    Ok((AppendEntriesRequest { vote, prev_log_id, entries, leader_commit }, extras))
}

/// Encodes the reply to an append.
#[must_use]
pub fn encode_append_reply(reply: &AppendReply, extras: &ReplyExtras) -> Bytes {
    let format = if extras.is_declining || extras.promise.is_some() { EXTENDED_REPLY } else { FORMAT };
    let mut writer = Writer::new(format, 64);
    extras.put(&mut writer);
    if format == EXTENDED_REPLY {
        extras.is_declining.put(&mut writer);
        Field::<Micros>::put(&extras.promise, &mut writer);
    }
    reply.put(&mut writer);
    writer.finish()
}

/// The inverse of [`encode_append_reply`].
///
/// # Errors
/// Malformed input.
pub fn decode_append_reply(bytes: Bytes) -> DecodeResult<(AppendReply, ReplyExtras)> {
    let (mut reader, format) = Reader::open_up_to("append reply", bytes, EXTENDED_REPLY)?;
    let mut extras: ReplyExtras = Field::get(&mut reader)?;
    if format == EXTENDED_REPLY {
        extras.is_declining = Field::get(&mut reader)?;
        extras.promise = Field::<Micros>::get(&mut reader)?;
    }
    Ok((reader.last_field()?, extras))
}

impl Field<Raft> for TransferLeaderRequest<Types> {
    fn put(&self, writer: &mut Writer) {
        self.from_leader().put(writer);
        self.to_node_id().put(writer);
        self.last_log_id().copied().put(writer);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok(TransferLeaderRequest::new(Field::get(reader)?, Field::get(reader)?, Field::get(reader)?))
    }
}

impl Field<Raft> for TransferReply {
    fn put(&self, writer: &mut Writer) {
        match self {
            Ok(()) => writer.u8(0),
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                writer.u8(1);
                expected.put(writer);
                actual.put(writer);
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                writer.u8(2);
                expected.put(writer);
                actual.put(writer);
            }
        }
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok(match reader.u8()? {
            0 => Ok(()),
            1 => Err(TransferLeaderError::VoteChanged { expected: Field::get(reader)?, actual: Field::get(reader)? }),
            2 => Err(TransferLeaderError::LogNotFlushed { expected: Field::get(reader)?, actual: Field::get(reader)? }),
            other => return Err(reader.format_error(format!("result {other}"))),
        })
    }
}

/// The layout of a duration as microseconds in 8 bytes.
enum Micros {}

impl Field<Micros> for Duration {
    fn put(&self, writer: &mut Writer) {
        writer.u64(self.as_micros() as u64);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok(Duration::from_micros(reader.u64()?))
    }
}
