//! Field reader and writers shared by the binary formats of `cp`, `ap` and `net`. Integers are big-endian.
//!
//! **Invariant.** Decoding never panics, and allocations are bounded by the actual size of the input.

use bytes::{Buf, BufMut, Bytes, BytesMut};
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
pub(crate) struct Reader {
    bytes: Bytes,
    what: &'static str,
}

impl Reader {
    /// Checks the format byte.
    pub(crate) fn open(bytes: Bytes, what: &'static str) -> Result<Self, DecodeError> {
        Self::open_as(FORMAT, bytes, what)
    }

    /// Like `open`, for another format version.
    pub(crate) fn open_as(format: u8, bytes: Bytes, what: &'static str) -> Result<Self, DecodeError> {
        let mut reader = Reader { bytes, what };
        match reader.u8()? {
            found if found == format => Ok(reader),
            found => Err(DecodeError::Unknown { what, found: u64::from(found) }),
        }
    }

    /// Skips the kind byte, which the caller has already checked.
    pub(crate) fn after_kind(bytes: Bytes, what: &'static str) -> Self {
        Reader { bytes: bytes.slice(1..), what }
    }

    fn need(&self, bytes: usize) -> Result<(), DecodeError> {
        if self.bytes.len() < bytes { Err(DecodeError::Short { what: self.what }) } else { Ok(()) }
    }

    pub(crate) fn u8(&mut self) -> Result<u8, DecodeError> {
        self.need(1)?;
        Ok(self.bytes.get_u8())
    }

    pub(crate) fn bool(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            found => Err(DecodeError::Unknown { what: self.what, found: u64::from(found) }),
        }
    }

    pub(crate) fn u32(&mut self) -> Result<u32, DecodeError> {
        self.need(4)?;
        Ok(self.bytes.get_u32())
    }

    pub(crate) fn u64(&mut self) -> Result<u64, DecodeError> {
        self.need(8)?;
        Ok(self.bytes.get_u64())
    }

    pub(crate) fn option<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        if self.bool()? { read(self).map(Some) } else { Ok(None) }
    }

    /// Reads a length-prefixed byte string without copying it.
    pub(crate) fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let length = self.u32()? as usize;
        self.need(length)?;
        Ok(self.bytes.split_to(length))
    }

    /// Reads a count of elements of at least `bytes_min` bytes each. Rejects a count that the remaining input cannot
    /// hold, so the caller can safely allocate for it.
    pub(crate) fn count(&mut self, bytes_min: usize) -> Result<usize, DecodeError> {
        let count = self.u32()? as usize;
        self.need(count.saturating_mul(bytes_min))?;
        Ok(count)
    }

    /// The remaining bytes.
    pub(crate) fn rest(self) -> Bytes {
        self.bytes
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Fails if there are trailing bytes.
    pub(crate) fn end(self) -> Result<(), DecodeError> {
        match self.bytes.len() {
            0 => Ok(()),
            bytes => Err(DecodeError::Trailing { what: self.what, bytes }),
        }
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
