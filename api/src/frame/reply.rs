//! Replies: frames of answers, as answers become ready.
//!
//! **Invariant.** What is read does not depend on the format that was written.

use super::{
    CALLS_MAX, FrameDecodeError,
    answer::{RESPONSE_BYTES_MIN, Response, WireReceipt},
    read::Reader,
    write::Writer,
};
use crate::{ids::NodeId, version::Stamp};
use bytes::Bytes;

/// One frame of answers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResponseFrame {
    /// Who answers.
    pub node: NodeId,
    /// Its clock, to be handed on with the next request.
    pub stamp: Stamp,
    /// In any order.
    pub answers: Vec<Response>,
}

/// How replies are written. Numbers are on the wire: append only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum ReplyFormat {
    /// Every answer says everything.
    #[default]
    Whole = 1,
    /// What answers have in common is said once.
    Brief = 2,
}

/// The newest version that this build writes and reads.
const NEWEST: ReplyFormat = ReplyFormat::Brief;

/// Version, node, stamp and count.
const HEAD_BYTES: usize = 1 + 8 + 8 + 4;

/// A reply that is written answer by answer.
#[derive(Debug)]
pub struct ReplyWriter {
    format: ReplyFormat,
    writer: Writer,
    count: usize,
    /// What the last answer that guarantees anything says, its version aside.
    previous: Option<WireReceipt>,
}

/// What a frame says for all of its answers.
pub(super) struct FrameHeader {
    pub(super) format: ReplyFormat,
    pub(super) node: NodeId,
    pub(super) stamp: Stamp,
}

impl ReplyFormat {
    /// The newest that a client reads which says so in [`REPLIES`](super::REPLIES), or nothing.
    #[must_use]
    pub fn negotiate(header: Option<&str>) -> Self {
        match header.and_then(|header| header.parse::<u64>().ok()) {
            None | Some(0 | 1) => ReplyFormat::Whole,
            Some(_) => ReplyFormat::Brief,
        }
    }

    /// What a client of this build says in [`REPLIES`](super::REPLIES).
    #[must_use]
    pub fn header_value() -> String {
        (NEWEST as u8).to_string()
    }
}

impl ReplyWriter {
    /// Without answers, and with room for about so many bytes.
    #[must_use]
    pub fn new(format: ReplyFormat, bytes: usize) -> Self {
        let mut writer = Writer::new(format as u8, bytes);
        // Who answers, its clock, and how many answers there are, is known in the end.
        [0; HEAD_BYTES - 1].iter().for_each(|byte| writer.u8(*byte));
        ReplyWriter { format, writer, count: 0, previous: None }
    }

    /// One more answer.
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

    /// How many answers it has.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// How many bytes it has.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.writer.len()
    }

    /// Its bytes.
    #[must_use]
    pub fn finish(mut self, node: NodeId, stamp: Stamp) -> Bytes {
        let count = u32::try_from(self.count).expect("a frame holds less than 4 GiB");
        let head = [&node.0.to_be_bytes()[..], &stamp.0.to_be_bytes(), &count.to_be_bytes()].concat();
        self.writer.overwrite(1, &head);
        self.writer.finish()
    }
}

impl ResponseFrame {
    /// Its bytes.
    #[must_use]
    pub fn encode(&self, format: ReplyFormat) -> Bytes {
        let bytes = HEAD_BYTES + self.answers.iter().map(Response::size).sum::<usize>();
        let mut writer = ReplyWriter::new(format, bytes);
        self.answers.iter().for_each(|answer| writer.push(answer));
        writer.finish(self.node, self.stamp)
    }

    /// The reverse of [`ResponseFrame::encode`].
    ///
    /// # Errors
    /// Other bytes.
    pub fn decode(frame: Bytes) -> Result<Self, FrameDecodeError> {
        let (mut reader, version) = Reader::new(frame, NEWEST as u8)?;
        let format = if version == 1 { ReplyFormat::Whole } else { ReplyFormat::Brief };
        let frame = FrameHeader { format, node: NodeId(reader.u64()?), stamp: Stamp(reader.u64()?) };
        let count = reader.count(RESPONSE_BYTES_MIN)?;
        // An answer is larger here than on the wire: more than a server sends is believed once it is there.
        let (mut answers, mut previous) = (Vec::<Response>::with_capacity(count.min(CALLS_MAX)), None);
        for index in 0..count {
            let answer = Response::read(
                &mut reader,
                &frame,
                previous.and_then(|previous: usize| answers[previous].delivered()),
            )?;
            previous = answer.delivered().map(|_| index).or(previous);
            answers.push(answer);
        }
        reader.finish()?;
        Ok(ResponseFrame { node: frame.node, stamp: frame.stamp, answers })
    }
}
