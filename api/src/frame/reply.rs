//! Response frames, which carry responses in the order they complete.
//!
//! **Invariant.** A frame decodes to the same value in every format.

use super::{
    CALLS_MAX, FrameDecodeError,
    answer::{RESPONSE_BYTES_MIN, Response, WireReceipt},
    read::Reader,
    write::Writer,
};
use crate::{ids::NodeId, version::Stamp};
use bytes::Bytes;

/// One frame of responses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResponseFrame {
    /// The responding node.
    pub node: NodeId,
    /// The node's hybrid logical clock, to pass on with the next request.
    pub stamp: Stamp,
    /// The responses, in any order.
    pub answers: Vec<Response>,
}

/// The format version of a response frame. The numbers are on the wire and append-only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum ReplyFormat {
    /// Every response has a full receipt.
    #[default]
    Whole = 1,
    /// Repeated receipts and versions are encoded once.
    Brief = 2,
}

/// The newest version that this build writes and reads.
const NEWEST: ReplyFormat = ReplyFormat::Brief;

/// Version, node, stamp and count.
const HEAD_BYTES: usize = 1 + 8 + 8 + 4;

/// Encodes a response frame incrementally.
#[derive(Debug)]
pub struct ReplyWriter {
    format: ReplyFormat,
    writer: Writer,
    count: usize,
    /// The previous receipt, which the next one may refer to.
    previous: Option<WireReceipt>,
}

/// The header fields shared by all responses of a frame.
pub(super) struct FrameHeader {
    pub(super) format: ReplyFormat,
    pub(super) node: NodeId,
    pub(super) stamp: Stamp,
}

impl ReplyFormat {
    /// The newest format that a client supports, given its [`REPLIES`](super::REPLIES) header.
    #[must_use]
    pub fn negotiate(header: Option<&str>) -> Self {
        match header.and_then(|header| header.parse::<u64>().ok()) {
            None | Some(0 | 1) => ReplyFormat::Whole,
            Some(_) => ReplyFormat::Brief,
        }
    }

    /// The [`REPLIES`](super::REPLIES) header value that a client of this build sends.
    #[must_use]
    pub fn header_value() -> String {
        (NEWEST as u8).to_string()
    }
}

impl ReplyWriter {
    /// Starts an empty frame with capacity for about `bytes` bytes.
    #[must_use]
    pub fn new(format: ReplyFormat, bytes: usize) -> Self {
        let mut writer = Writer::new(format as u8, bytes);
        // `finish` fills in the node, stamp and count.
        [0; HEAD_BYTES - 1].iter().for_each(|byte| writer.u8(*byte));
        ReplyWriter { format, writer, count: 0, previous: None }
    }

    /// Appends a response.
    pub fn push(&mut self, answer: &Response) {
        let delivered = answer.delivered();
        let repeats = match (&self.previous, delivered) {
            (Some(previous), Some(delivered)) => previous.eq_ignoring_version(delivered),
            _ => false,
        };
        answer.write(&mut self.writer, self.format, repeats);
        if self.format == ReplyFormat::Brief && !repeats {
            self.previous = delivered.cloned().or(self.previous.take());
        }
        self.count += 1;
    }

    /// The number of responses so far.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// The encoded size so far.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.writer.len()
    }

    /// Completes the header and returns the frame.
    #[must_use]
    pub fn finish(mut self, node: NodeId, stamp: Stamp) -> Bytes {
        let count = u32::try_from(self.count).expect("a frame holds less than 4 GiB");
        let head = [&node.0.to_be_bytes()[..], &stamp.0.to_be_bytes(), &count.to_be_bytes()].concat();
        self.writer.overwrite(1, &head);
        self.writer.finish()
    }
}

impl ResponseFrame {
    /// Encodes the frame.
    #[must_use]
    pub fn encode(&self, format: ReplyFormat) -> Bytes {
        let bytes = HEAD_BYTES + self.answers.iter().map(Response::size).sum::<usize>();
        let mut writer = ReplyWriter::new(format, bytes);
        self.answers.iter().for_each(|answer| writer.push(answer));
        writer.finish(self.node, self.stamp)
    }

    /// The inverse of [`ResponseFrame::encode`].
    ///
    /// # Errors
    /// Malformed input.
    pub fn decode(frame: Bytes) -> Result<Self, FrameDecodeError> {
        let (mut reader, version) = Reader::open(frame, NEWEST as u8)?;
        let format = if version == 1 { ReplyFormat::Whole } else { ReplyFormat::Brief };
        let frame = FrameHeader { format, node: NodeId(reader.u64()?), stamp: Stamp(reader.u64()?) };
        let count = reader.count(RESPONSE_BYTES_MIN)?;
        // A decoded response is larger than its encoding, so preallocate no more than a server would send.
        let mut answers = Vec::<Response>::with_capacity(count.min(CALLS_MAX));
        let mut previous = None;
        for index in 0..count {
            let answer = Response::read(
                &mut reader,
                &frame,
                previous.and_then(|previous: usize| answers[previous].delivered()),
            )?;
            previous = answer.delivered().map(|_| index).or(previous);
            answers.push(answer);
        }
        reader.end()?;
        Ok(ResponseFrame { node: frame.node, stamp: frame.stamp, answers })
    }
}
