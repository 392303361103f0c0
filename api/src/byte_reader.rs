//! Zero-copy reader of big-endian fields, shared by the decoders of frames, stored records and Raft messages.
//!
//! **Invariant.** Never reads past the end, and never returns a count of more items than the input can hold.

use crate::{Version, VersionVector};
use bytes::{Buf as _, Bytes};
use std::marker::PhantomData;

/// How the input's length disagrees with its content.
#[derive(Clone, Copy, Debug)]
pub enum LengthError {
    /// A field of `needed` bytes at offset `at` does not fit.
    Truncated {
        needed: usize,
        at: usize,
        left: usize,
    },
    /// `count` items, which take at least `needed` bytes, do not fit.
    Count {
        count: usize,
        needed: usize,
        left: usize,
    },
    Trailing {
        left: usize,
    },
}

/// The error type of a format, which words the error in its own way.
pub trait FromLengthError {
    fn from_length_error(what: &'static str, error: LengthError) -> Self;
}

/// The unread part of an input, with errors of type `E`.
#[derive(Clone, Debug)]
pub struct ByteReader<E> {
    /// Names the input in errors.
    pub what: &'static str,
    unread: Bytes,
    length: usize,
    error: PhantomData<fn() -> E>,
}

impl<E: FromLengthError> ByteReader<E> {
    pub fn new(what: &'static str, bytes: Bytes) -> Self {
        ByteReader { what, length: bytes.len(), unread: bytes, error: PhantomData }
    }

    fn take<const LENGTH: usize>(&mut self) -> Result<[u8; LENGTH], E> {
        let Some(bytes) = self.unread.first_chunk::<LENGTH>().copied() else {
            let left = self.unread.len();
            return self.fail(LengthError::Truncated { needed: LENGTH, at: self.length - left, left });
        };
        self.unread.advance(LENGTH);
        Ok(bytes)
    }

    #[cold]
    fn fail<T>(&self, error: LengthError) -> Result<T, E> {
        Err(E::from_length_error(self.what, error))
    }

    pub fn u8(&mut self) -> Result<u8, E> {
        self.take().map(u8::from_be_bytes)
    }

    /// The next byte, which stays unread.
    pub fn peek(&self) -> Option<u8> {
        self.unread.first().copied()
    }

    pub fn u32(&mut self) -> Result<u32, E> {
        self.take().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Result<u64, E> {
        self.take().map(u64::from_be_bytes)
    }

    pub fn i64(&mut self) -> Result<i64, E> {
        self.take().map(i64::from_be_bytes)
    }

    pub fn u128(&mut self) -> Result<u128, E> {
        self.take().map(u128::from_be_bytes)
    }

    pub fn version(&mut self) -> Result<Version, E> {
        self.take().map(Version::from_bytes)
    }

    /// Reads a version vector; `None` if it is malformed.
    pub fn try_vector(&mut self) -> Option<VersionVector> {
        VersionVector::decode_from(&mut self.unread)
    }

    /// Reads how many items follow, each of at least `bytes_min` bytes. The caller can safely allocate for them.
    pub fn count(&mut self, bytes_min: usize) -> Result<usize, E> {
        let count = self.u32()? as usize;
        let needed = count.saturating_mul(bytes_min);
        let left = self.unread.len();
        if needed <= left { Ok(count) } else { self.fail(LengthError::Count { count, needed, left }) }
    }

    /// Reads a length-prefixed byte string.
    pub fn bytes(&mut self) -> Result<Bytes, E> {
        let length = self.count(1)?;
        Ok(self.unread.split_to(length))
    }

    /// Reads everything up to the end.
    pub fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.unread)
    }

    pub fn is_at_end(&self) -> bool {
        self.unread.is_empty()
    }

    /// Fails if there are trailing bytes.
    pub fn end(&self) -> Result<(), E> {
        if self.is_at_end() { Ok(()) } else { self.fail(LengthError::Trailing { left: self.unread.len() }) }
    }
}
