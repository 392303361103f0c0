//! Field reader and writers shared by the binary formats of `cp`, `ap` and `net`. Integers are big-endian.
//!
//! **Invariant.** Decoding never panics, and allocations are bounded by the actual size of the input.

use bytes::{BufMut, Bytes, BytesMut};
use kvorum_api::byte_reader::{ByteReader, FromLengthError, LengthError};
use std::ops::{Deref, DerefMut};
use thiserror::Error;

/// The format version of records and messages that name no other.
pub const FORMAT: u8 = 1;

/// Malformed input.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The input is truncated.
    #[error("{what} is truncated")]
    Short {
        /// What was being read.
        what: &'static str,
    },
    /// A format or kind this build does not know.
    #[error("{what} has unknown number {found}")]
    Unknown {
        /// What was being read.
        what: &'static str,
        /// What was found.
        found: u64,
    },
    /// The input has trailing bytes.
    #[error("{what} has {bytes} trailing bytes")]
    Trailing {
        /// What was being read.
        what: &'static str,
        /// The number of trailing bytes.
        bytes: usize,
    },
    /// The input parses, but its content is invalid.
    #[error("{what}: {why}")]
    Invalid {
        /// What was being read.
        what: &'static str,
        /// What is wrong.
        why: String,
    },
}

impl From<DecodeError> for std::io::Error {
    fn from(error: DecodeError) -> Self {
        std::io::Error::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// Zero-copy reader of fields from the front of a buffer.
pub(crate) struct Reader(ByteReader<DecodeError>);

impl Deref for Reader {
    type Target = ByteReader<DecodeError>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Reader {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl FromLengthError for DecodeError {
    fn from_length_error(what: &'static str, error: LengthError) -> Self {
        match error {
            LengthError::Truncated { .. } | LengthError::Count { .. } => DecodeError::Short { what },
            LengthError::Trailing { left } => DecodeError::Trailing { what, bytes: left },
        }
    }
}

impl Reader {
    /// Checks the format byte.
    pub(crate) fn open(bytes: Bytes, what: &'static str) -> Result<Self, DecodeError> {
        Self::open_as(FORMAT, bytes, what)
    }

    /// Like `open`, for another format version.
    pub(crate) fn open_as(format: u8, bytes: Bytes, what: &'static str) -> Result<Self, DecodeError> {
        let mut reader = Reader(ByteReader::new(what, bytes));
        match reader.u8()? {
            found if found == format => Ok(reader),
            found => Err(DecodeError::Unknown { what, found: u64::from(found) }),
        }
    }

    /// Skips the kind byte, which the caller has already checked.
    pub(crate) fn after_kind(bytes: Bytes, what: &'static str) -> Self {
        Reader(ByteReader::new(what, bytes.slice(1..)))
    }

    pub(crate) fn bool(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            found => Err(DecodeError::Unknown { what: self.what, found: u64::from(found) }),
        }
    }

    pub(crate) fn option<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        if self.bool()? { read(self).map(Some) } else { Ok(None) }
    }

    pub(crate) fn unknown(&self, found: u8) -> DecodeError {
        DecodeError::Unknown { what: self.what, found: u64::from(found) }
    }

    pub(crate) fn invalid(&self, why: impl ToString) -> DecodeError {
        DecodeError::Invalid { what: self.what, why: why.to_string() }
    }
}

/// Starts a record or message with the format byte.
pub(crate) fn begin(capacity: usize) -> BytesMut {
    begin_as(FORMAT, capacity)
}

/// Like `begin`, for another format version.
pub(crate) fn begin_as(format: u8, capacity: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(1 + capacity);
    out.put_u8(format);
    out
}

pub(crate) fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(u32::try_from(bytes.len()).expect("a field is below 4 GiB: commands and chunks are limited"));
    out.put_slice(bytes);
}

pub(crate) fn put_option<T>(out: &mut BytesMut, value: Option<&T>, put: impl FnOnce(&mut BytesMut, &T)) {
    out.put_u8(u8::from(value.is_some()));
    if let Some(value) = value {
        put(out, value);
    }
}
