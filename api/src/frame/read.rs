//! Decodes the primitives that [`super::write`] encodes, from untrusted input.

use super::{FrameDecodeError, decode_error};
use crate::{
    byte_reader::{ByteReader, FromLengthError, LengthError},
    level::{ReadLevel, WriteAck},
    version_vector::VersionVector,
};
use bytes::Bytes;
use std::time::Duration;

pub(super) type Read<T> = Result<T, FrameDecodeError>;

/// The unread part of a frame.
pub(super) type Reader = ByteReader<FrameDecodeError>;

impl FromLengthError for FrameDecodeError {
    fn from_length_error(_: &'static str, error: LengthError) -> Self {
        FrameDecodeError(match error {
            LengthError::Truncated { needed, left, .. } | LengthError::Count { needed, left, .. } => {
                format!("cut off: {needed} bytes are announced, {left} are left")
            }
            LengthError::Trailing { left } => format!("{left} bytes are left over"),
        })
    }
}

impl Reader {
    /// Reads the version byte, which must be from 1 to `newest`, and returns it with the reader.
    pub(super) fn open(frame: Bytes, newest: u8) -> Read<(Self, u8)> {
        let mut reader = Reader::new("frame", frame);
        match reader.u8()? {
            version if (1..=newest).contains(&version) => Ok((reader, version)),
            other => decode_error(format!("version {other} is not known to this build, which speaks version {newest}")),
        }
    }

    pub(super) fn text(&mut self) -> Read<String> {
        let bytes = self.bytes()?;
        match std::str::from_utf8(&bytes) {
            Ok(text) => Ok(text.to_owned()),
            Err(_) => decode_error("a text is not UTF-8"),
        }
    }

    /// Reads flags, rejecting any outside `known`.
    pub(super) fn flags(&mut self, known: u8) -> Read<u8> {
        let flags = self.u8()?;
        match flags & !known {
            0 => Ok(flags),
            unknown => decode_error(format!("unknown flags {unknown:#04x}")),
        }
    }

    /// `None` = the keyspace's default (request), or not a read (receipt).
    pub(super) fn level(&mut self) -> Read<Option<ReadLevel>> {
        Ok(Some(match self.u8()? {
            0 => return Ok(None),
            1 => ReadLevel::Linearizable,
            2 => ReadLevel::Session,
            3 => ReadLevel::Bounded(Duration::from_millis(self.u32()?.into())),
            4 => ReadLevel::Local,
            5 => ReadLevel::One,
            6 => ReadLevel::Quorum,
            7 => ReadLevel::All,
            other => return decode_error(format!("unknown level {other}")),
        }))
    }

    /// `None` = the keyspace's default (request), or not an AP write (receipt).
    pub(super) fn ack(&mut self) -> Read<Option<WriteAck>> {
        Ok(Some(match self.u8()? {
            0 => return Ok(None),
            1 => WriteAck::One,
            2 => WriteAck::Quorum,
            3 => WriteAck::All,
            4 => WriteAck::LocalQuorum,
            other => return decode_error(format!("unknown acknowledgement {other}")),
        }))
    }

    pub(super) fn vector(&mut self) -> Read<VersionVector> {
        self.try_vector().map_or_else(|| decode_error("a vector is cut off or out of order"), Ok)
    }

    /// Reads a count and that many items, each of at least `bytes_min` bytes.
    pub(super) fn items<T>(&mut self, bytes_min: usize, mut item: impl FnMut(&mut Self) -> Read<T>) -> Read<Vec<T>> {
        let count = self.count(bytes_min)?;
        (0..count).map(|_| item(self)).collect()
    }
}
