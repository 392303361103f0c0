//! Wire format of the Raft RPCs: append, vote, pre-vote and leader transfer.
//!
//! Besides openraft's request, an append carries what the follower needs to bound its staleness and how much log it
//! must retain. The reply carries a timestamp that the leader echoes in its next append.

use super::raft::{decode_entry, encode_entry, put_log_id, put_vote, read_log_id, read_vote};
use crate::{
    codec::{DecodeError, Reader, begin, begin_as, put_bytes, put_option},
    cp::types::{LogId, Types, Vote},
};
use bytes::{BufMut, Bytes, BytesMut};
use kvorum_storage::journal::LogRecord;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, TransferLeaderError, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use std::time::Duration;

/// The format of an append that announces deletes, from feature version 5. Its fields are those of format 1.
const APPEND_WITH_DELETES_AHEAD: u8 = 2;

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
}

fn put_local_time(out: &mut BytesMut, time: &LocalTime) {
    out.put_u64(time.run_id);
    out.put_u64(time.at_us);
}

fn read_local_time(reader: &mut Reader) -> Result<LocalTime, DecodeError> {
    Ok(LocalTime { run_id: reader.u64()?, at_us: reader.u64()? })
}

/// Encodes an append request.
#[must_use]
pub fn encode_append(request: &AppendEntriesRequest<Types>, extras: &AppendExtras) -> Bytes {
    let records: Vec<LogRecord> = request.entries.iter().map(encode_entry).collect();
    let bytes: usize = records.iter().map(|record| 20 + record.payload.len()).sum();
    let capacity = 128 + bytes;
    let mut out =
        if extras.has_deletes_ahead { begin_as(APPEND_WITH_DELETES_AHEAD, capacity) } else { begin(capacity) };
    put_vote(&mut out, &request.vote);
    put_option(&mut out, request.prev_log_id.as_ref(), put_log_id);
    put_option(&mut out, request.leader_commit.as_ref(), put_log_id);
    put_option(&mut out, extras.quorum_age.as_ref(), |out, age| out.put_u64(age.as_micros() as u64));
    put_option(&mut out, extras.echo.as_ref(), put_local_time);
    out.put_u64(extras.keep_from);
    out.put_u32(records.len() as u32);
    for record in &records {
        out.put_u64(record.index);
        out.put_u64(record.term);
        put_bytes(&mut out, &record.payload);
    }
    out.freeze()
}

/// The inverse of [`encode_append`]. Checks that entries are consecutive, because openraft assumes it.
///
/// # Errors
/// Malformed input.
pub fn decode_append(bytes: Bytes) -> Result<(AppendEntriesRequest<Types>, AppendExtras), DecodeError> {
    let has_deletes_ahead = bytes.first() == Some(&APPEND_WITH_DELETES_AHEAD);
    let mut reader = if has_deletes_ahead {
        Reader::open_as(APPEND_WITH_DELETES_AHEAD, bytes, "append")?
    } else {
        Reader::open(bytes, "append")?
    };
    let vote = read_vote(&mut reader)?;
    let prev_log_id = reader.option(read_log_id)?;
    let leader_commit = reader.option(read_log_id)?;
    let quorum_age = reader.option(|reader| reader.u64())?.map(Duration::from_micros);
    let echo = reader.option(read_local_time)?;
    let keep_from = reader.u64()?;
    let mut next = prev_log_id.as_ref().map_or(Some(0), |log_id: &LogId| log_id.index.checked_add(1));
    let mut term_min = prev_log_id.as_ref().map_or(0, |log_id| log_id.leader_id.term);
    let count = reader.count(20)?;
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let index = reader.u64()?;
        let term = reader.u64()?;
        if Some(index) != next || term < term_min || term > vote.leader_id.term {
            return Err(reader.invalid(format!("entry {term}.{index} is out of sequence")));
        }
        next = index.checked_add(1);
        term_min = term;
        entries.push(decode_entry(LogRecord { index, term, payload: reader.bytes()? })?);
    }
    reader.end()?;
    let request = AppendEntriesRequest { vote, prev_log_id, entries, leader_commit };
    Ok((request, AppendExtras { quorum_age, echo, keep_from, has_deletes_ahead }))
}

const APPEND_SUCCESS: u8 = 1;
const APPEND_PARTIAL: u8 = 2;
const APPEND_CONFLICT: u8 = 3;
const APPEND_HIGHER_VOTE: u8 = 4;

/// Encodes the reply to an append.
#[must_use]
pub fn encode_append_reply(reply: &AppendEntriesResponse<Types>, extras: &ReplyExtras) -> Bytes {
    let mut out = begin(64);
    put_local_time(&mut out, &extras.now);
    out.put_u8(u8::from(extras.is_electable));
    match reply {
        AppendEntriesResponse::Success => out.put_u8(APPEND_SUCCESS),
        AppendEntriesResponse::PartialSuccess(log_id) => {
            out.put_u8(APPEND_PARTIAL);
            put_option(&mut out, log_id.as_ref(), put_log_id);
        }
        AppendEntriesResponse::Conflict => out.put_u8(APPEND_CONFLICT),
        AppendEntriesResponse::HigherVote(vote) => {
            out.put_u8(APPEND_HIGHER_VOTE);
            put_vote(&mut out, vote);
        }
    }
    out.freeze()
}

/// The inverse of [`encode_append_reply`].
///
/// # Errors
/// Malformed input.
pub fn decode_append_reply(bytes: Bytes) -> Result<(AppendEntriesResponse<Types>, ReplyExtras), DecodeError> {
    let mut reader = Reader::open(bytes, "append reply")?;
    let extras = ReplyExtras { now: read_local_time(&mut reader)?, is_electable: reader.bool()? };
    let reply = match reader.u8()? {
        APPEND_SUCCESS => AppendEntriesResponse::Success,
        APPEND_PARTIAL => AppendEntriesResponse::PartialSuccess(reader.option(read_log_id)?),
        APPEND_CONFLICT => AppendEntriesResponse::Conflict,
        APPEND_HIGHER_VOTE => AppendEntriesResponse::HigherVote(read_vote(&mut reader)?),
        found => return Err(reader.unknown(found)),
    };
    reader.end()?;
    Ok((reply, extras))
}

/// Encodes a vote or pre-vote request. The message kind distinguishes the two.
#[must_use]
pub fn encode_vote_request(request: &VoteRequest<Types>) -> Bytes {
    let mut out = begin(40);
    put_vote(&mut out, &request.vote);
    put_option(&mut out, request.last_log_id.as_ref(), put_log_id);
    out.put_u8(u8::from(request.leadership_transfer));
    out.freeze()
}

/// The inverse of [`encode_vote_request`].
///
/// # Errors
/// Malformed input.
pub fn decode_vote_request(bytes: Bytes) -> Result<VoteRequest<Types>, DecodeError> {
    let mut reader = Reader::open(bytes, "vote request")?;
    let vote = read_vote(&mut reader)?;
    let last_log_id = reader.option(read_log_id)?;
    let leadership_transfer = reader.bool()?;
    reader.end()?;
    Ok(VoteRequest { vote, last_log_id, leadership_transfer })
}

/// Encodes the reply to a vote or pre-vote request.
#[must_use]
pub fn encode_vote_reply(reply: &VoteResponse<Types>) -> Bytes {
    let mut out = begin(40);
    put_vote(&mut out, &reply.vote);
    out.put_u8(u8::from(reply.vote_granted));
    put_option(&mut out, reply.last_log_id.as_ref(), put_log_id);
    out.freeze()
}

/// The inverse of [`encode_vote_reply`].
///
/// # Errors
/// Malformed input.
pub fn decode_vote_reply(bytes: Bytes) -> Result<VoteResponse<Types>, DecodeError> {
    let mut reader = Reader::open(bytes, "vote reply")?;
    let vote = read_vote(&mut reader)?;
    let vote_granted = reader.bool()?;
    let last_log_id = reader.option(read_log_id)?;
    reader.end()?;
    Ok(VoteResponse { vote, vote_granted, last_log_id })
}

/// Encodes a leader transfer request.
#[must_use]
pub fn encode_transfer(request: &TransferLeaderRequest<Types>) -> Bytes {
    let mut out = begin(48);
    put_vote(&mut out, request.from_leader());
    out.put_u64(*request.to_node_id());
    put_option(&mut out, request.last_log_id(), put_log_id);
    out.freeze()
}

/// The inverse of [`encode_transfer`].
///
/// # Errors
/// Malformed input.
pub fn decode_transfer(bytes: Bytes) -> Result<TransferLeaderRequest<Types>, DecodeError> {
    let mut reader = Reader::open(bytes, "transfer of leadership")?;
    let from = read_vote(&mut reader)?;
    let to = reader.u64()?;
    let last_log_id = reader.option(read_log_id)?;
    reader.end()?;
    Ok(TransferLeaderRequest::new(from, to, last_log_id))
}

/// Encodes the reply to a leader transfer request.
#[must_use]
pub fn encode_transfer_reply(reply: &Result<(), TransferLeaderError<Types>>) -> Bytes {
    let mut out = begin(64);
    match reply {
        Ok(()) => out.put_u8(0),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            out.put_u8(1);
            put_vote(&mut out, expected);
            put_vote(&mut out, actual);
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            out.put_u8(2);
            put_option(&mut out, expected.as_ref(), put_log_id);
            put_option(&mut out, actual.as_ref(), put_log_id);
        }
    }
    out.freeze()
}

/// The inverse of [`encode_transfer_reply`].
///
/// # Errors
/// Malformed input.
pub fn decode_transfer_reply(bytes: Bytes) -> Result<Result<(), TransferLeaderError<Types>>, DecodeError> {
    let mut reader = Reader::open(bytes, "reply to a transfer of leadership")?;
    let reply = match reader.u8()? {
        0 => Ok(()),
        1 => {
            let expected: Vote = read_vote(&mut reader)?;
            Err(TransferLeaderError::VoteChanged { expected, actual: read_vote(&mut reader)? })
        }
        2 => {
            let expected = reader.option(read_log_id)?;
            Err(TransferLeaderError::LogNotFlushed { expected, actual: reader.option(read_log_id)? })
        }
        found => return Err(reader.unknown(found)),
    };
    reader.end()?;
    Ok(reply)
}
