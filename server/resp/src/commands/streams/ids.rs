//! Parses the ids of stream entries, and chooses the id of a new entry. Pure.
//!
//! **Invariant.** A new id is above the stream's last one, whatever the clock says.

use crate::reply::{Error, Result};
use bytes::Bytes;
use kvorum_collections::StreamId;
use std::ops::RangeInclusive;

pub const ALL: RangeInclusive<StreamId> = StreamId::MIN..=StreamId::MAX;

const TEXT_BYTES_MAX: usize = 127;
const INVALID: Error = Error::fixed("Invalid stream ID specified as stream command argument");
const EXHAUSTED: Error = Error::fixed("The stream has exhausted the last possible ID, unable to add more items");
const NOT_ABOVE_LAST: Error =
    Error::fixed("The ID specified in XADD is equal or smaller than the target stream top item");

/// The parts before and after the dash.
fn split(argument: &[u8]) -> Result<(&str, Option<&str>)> {
    if argument.len() > TEXT_BYTES_MAX {
        return Err(INVALID);
    }
    let text = std::str::from_utf8(argument).map_err(|_| INVALID)?;
    Ok(match text.split_once('-') {
        Some((ms, seq)) => (ms, Some(seq)),
        None => (text, None),
    })
}

fn number(text: &str) -> Result<u64> {
    text.trim_ascii_start().parse().map_err(|_| INVALID)
}

fn with_default(argument: &[u8], default_seq: u64) -> Result<StreamId> {
    let (ms, seq) = split(argument)?;
    Ok(StreamId { ms: number(ms)?, seq: seq.map_or(Ok(default_seq), number)? })
}

/// `5-1`, or `5` for `5-0`.
pub fn exact(argument: &[u8]) -> Result<StreamId> {
    with_default(argument, 0)
}

pub fn list(arguments: &[Bytes]) -> Result<Vec<StreamId>> {
    arguments.iter().map(|argument| exact(argument)).collect()
}

/// An id, `-` or `+`.
pub fn bound(argument: &[u8], default_seq: u64) -> Result<StreamId> {
    match argument {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        _ => with_default(argument, default_seq),
    }
}

/// The first id of a range. A parenthesis excludes the id that follows it.
pub fn start(argument: &[u8]) -> Result<StreamId> {
    match argument.strip_prefix(b"(") {
        Some(excluded) => exact(excluded)?.next().ok_or(Error::fixed("invalid start ID for the interval")),
        None => bound(argument, 0),
    }
}

pub fn range(low: &[u8], high: &[u8]) -> Result<RangeInclusive<StreamId>> {
    let first = start(low)?;
    let last = match high.strip_prefix(b"(") {
        Some(excluded) => {
            with_default(excluded, u64::MAX)?.previous().ok_or(Error::fixed("invalid end ID for the interval"))?
        }
        None => bound(high, u64::MAX)?,
    };
    Ok(first..=last)
}

/// The ids above `id`.
pub fn after(id: StreamId) -> RangeInclusive<StreamId> {
    match id.next() {
        Some(next) => next..=StreamId::MAX,
        // An inverted range is empty.
        None => id..=StreamId::MIN,
    }
}

/// The id that `XADD` asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewId {
    /// `*`
    FromClock,
    /// `5-*`
    InMillisecond(u64),
    Exact(StreamId),
}

impl NewId {
    pub fn parse(argument: &[u8]) -> Result<NewId> {
        match split(argument)? {
            ("*", None) => Ok(NewId::FromClock),
            (ms, Some("*")) => number(ms).map(NewId::InMillisecond),
            _ => exact(argument).map(NewId::Exact),
        }
    }

    pub fn choose(self, last: StreamId, now_ms: u64) -> Result<StreamId> {
        let lowest = last.next().ok_or(EXHAUSTED)?;
        let id = match self {
            NewId::FromClock => lowest.max(StreamId { ms: now_ms, seq: 0 }),
            NewId::InMillisecond(ms) if ms == lowest.ms => lowest,
            NewId::InMillisecond(ms) => StreamId { ms, seq: 0 },
            NewId::Exact(id) => id,
        };
        if id < lowest { Err(NOT_ABOVE_LAST) } else { Ok(id) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_ids_rise_when_the_clock_goes_back() {
        let id = |ms, seq| StreamId { ms, seq };
        assert_eq!(NewId::FromClock.choose(id(9, 3), 12), Ok(id(12, 0)));
        assert_eq!(NewId::FromClock.choose(id(9, 3), 9), Ok(id(9, 4)));
        assert_eq!(NewId::FromClock.choose(id(9, 3), 2), Ok(id(9, 4)));
        assert_eq!(NewId::FromClock.choose(id(9, u64::MAX), 2), Ok(id(10, 0)));
        assert_eq!(NewId::InMillisecond(9).choose(id(9, u64::MAX), 2), Err(NOT_ABOVE_LAST));
        assert_eq!(NewId::FromClock.choose(StreamId::MAX, 2), Err(EXHAUSTED));
    }
}
