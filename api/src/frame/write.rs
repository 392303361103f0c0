//! Encodes the primitives of a frame.

use crate::{
    level::{ReadLevel, WriteAck},
    version::Version,
    version_vector::VersionVector,
};
use bytes::{BufMut as _, Bytes, BytesMut};

/// A frame that is being written.
#[derive(Debug)]
pub(super) struct Writer(BytesMut);

impl Writer {
    /// Writes the version byte and reserves `bytes` bytes in total.
    pub fn new(version: u8, bytes: usize) -> Self {
        let mut writer = Writer(BytesMut::with_capacity(bytes));
        writer.u8(version);
        writer
    }

    pub fn u8(&mut self, number: u8) {
        self.0.put_u8(number);
    }

    pub fn u32(&mut self, number: u32) {
        self.0.put_u32(number);
    }

    pub fn u64(&mut self, number: u64) {
        self.0.put_u64(number);
    }

    pub fn i64(&mut self, number: i64) {
        self.0.put_i64(number);
    }

    pub fn u128(&mut self, number: u128) {
        self.0.put_u128(number);
    }

    pub fn version(&mut self, version: Version) {
        self.0.put_slice(&version.to_bytes());
    }

    pub fn count(&mut self, count: usize) {
        self.u32(u32::try_from(count).expect("a frame holds less than 4 GiB"));
    }

    pub fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.0.put_slice(bytes);
    }

    pub fn level(&mut self, level: Option<ReadLevel>) {
        match level {
            None => self.u8(0),
            Some(ReadLevel::Linearizable) => self.u8(1),
            Some(ReadLevel::Session) => self.u8(2),
            Some(ReadLevel::Bounded(bound)) => {
                self.u8(3);
                // Saturates at about 49 days, which is effectively unbounded.
                self.u32(u32::try_from(bound.as_millis()).unwrap_or(u32::MAX));
            }
            Some(ReadLevel::Local) => self.u8(4),
            Some(ReadLevel::One) => self.u8(5),
            Some(ReadLevel::Quorum) => self.u8(6),
            Some(ReadLevel::All) => self.u8(7),
        }
    }

    /// `None` = the keyspace's default (request), or not an AP write (receipt).
    pub fn ack(&mut self, ack: Option<WriteAck>) {
        self.u8(match ack {
            None => 0,
            Some(WriteAck::One) => 1,
            Some(WriteAck::Quorum) => 2,
            Some(WriteAck::All) => 3,
            Some(WriteAck::LocalQuorum) => 4,
        });
    }

    pub fn vector(&mut self, vector: &VersionVector) {
        vector.encode_into(&mut self.0);
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Overwrites bytes at offset `at`.
    pub fn overwrite(&mut self, at: usize, bytes: &[u8]) {
        self.0[at..at + bytes.len()].copy_from_slice(bytes);
    }

    pub fn finish(self) -> Bytes {
        self.0.freeze()
    }
}

/// Packs booleans into a byte, the first in the lowest bit.
pub(super) fn flags<const N: usize>(bits: [bool; N]) -> u8 {
    bits.into_iter().enumerate().fold(0, |flags, (index, bit)| flags | u8::from(bit) << index)
}

/// The encoded size of a length-prefixed byte string.
pub(super) const fn size(bytes: usize) -> usize {
    4 + bytes
}
