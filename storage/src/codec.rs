//! Binary encoding of commands, outcomes and other stored records.
//!
//! ```text
//!   Proposal  │ 1 │ time_ms │ stamp │ node │ start │ count │ command … │      in the journal, and between replicas
//!   Outcomes  │ 1 │ count │ outcome … │                                     in the deduplication table
//! ```
//!
//! Integers are big-endian, byte strings are length-prefixed, and every record starts with its format number.
//! [`command`] and [`outcome`] define the two records above; every stored value of this crate is built with [`Writer`]
//! and [`Reader`].
//!
//! **Invariant.** Decoding never panics and never allocates more than the input could hold. Anything that decodes
//! re-encodes to the same bytes. Tag numbers are append-only.
//!
//! Records have no checksums: the journal, the engine and snapshot chunks have their own.

pub mod command;
pub(crate) mod consumer;
pub mod field;
pub(crate) mod history;
pub mod outcome;
pub(crate) mod pages;
pub(crate) mod settings;
mod split;
pub(crate) mod txn;

pub use command::{decode_proposal, encode_proposal, encoded_command_bytes};
pub use outcome::{decode_outcomes, encode_outcomes};
pub use txn::is_backup_next;

use crate::error::StorageError;
use bytes::Bytes;
use kvorum_api::{
    Actor, LogPosition, NodeId, PlacementRange, Stamp, StartCount, Version, VersionVector,
    byte_reader::{ByteReader, FromLengthError, LengthError},
};
use std::{
    ops::{Deref, DerefMut},
    sync::Arc,
};

const HAS_RANGE: u8 = 1;
const HAS_END: u8 = 2;

/// Returns `bit` if `is_set`, otherwise 0.
#[must_use]
pub fn flag(bit: u8, is_set: bool) -> u8 {
    if is_set { bit } else { 0 }
}

/// Builds one record.
#[derive(Debug, Default)]
pub struct Writer {
    buffer: Vec<u8>,
    /// Set in `Writer::measure`, where byte strings are counted here instead of copied.
    skipped_bytes: Option<usize>,
}

impl Writer {
    /// A record of format `format`, expected to take about `capacity` bytes.
    #[must_use]
    pub fn new(format: u8, capacity: usize) -> Self {
        let mut bytes = Vec::with_capacity(capacity + 1);
        bytes.push(format);
        Writer { buffer: bytes, skipped_bytes: None }
    }

    /// A writer that does not emit a format byte, with room for `capacity` bytes.
    #[must_use]
    pub fn with_capacity(capacity: usize) -> Self {
        Writer { buffer: Vec::with_capacity(capacity), skipped_bytes: None }
    }

    /// The size of the output of `write`, found without copying its byte strings. `write` must not read its output.
    pub(crate) fn measure(write: impl FnOnce(&mut Self)) -> usize {
        let mut writer = Writer { buffer: Vec::with_capacity(512), skipped_bytes: Some(0) };
        write(&mut writer);
        writer.buffer.len() + writer.skipped_bytes.unwrap_or(0)
    }

    pub fn u8(&mut self, value: u8) {
        self.buffer.push(value);
    }

    pub fn u32(&mut self, value: u32) {
        self.buffer.extend_from_slice(&value.to_be_bytes());
    }

    pub fn u64(&mut self, value: u64) {
        self.buffer.extend_from_slice(&value.to_be_bytes());
    }

    pub fn u128(&mut self, value: u128) {
        self.buffer.extend_from_slice(&value.to_be_bytes());
    }

    pub fn i64(&mut self, value: i64) {
        self.buffer.extend_from_slice(&value.to_be_bytes());
    }

    /// Writes an element count as a `u32`.
    pub fn count(&mut self, count: usize) {
        self.u32(u32::try_from(count).expect("request limits keep counts below u32::MAX"));
    }

    /// Writes a length-prefixed byte string.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.rest(bytes);
    }

    /// Writes a principal; none is written as empty.
    pub(crate) fn principal(&mut self, principal: Option<&str>) {
        self.bytes(principal.unwrap_or_default().as_bytes());
    }

    /// Writes the output of `write` with a length prefix.
    pub(crate) fn record(&mut self, write: impl FnOnce(&mut Self)) {
        let at = self.buffer.len();
        self.count(0);
        write(self);
        self.set_count(at, self.buffer.len() - at - 4);
    }

    /// Overwrites the count at byte offset `at`.
    pub(crate) fn set_count(&mut self, at: usize, count: usize) {
        let count = u32::try_from(count).expect("request limits keep counts below u32::MAX");
        self.buffer[at..at + 4].copy_from_slice(&count.to_be_bytes());
    }

    /// Writes the final field of a record, without a length prefix.
    #[inline]
    pub fn rest(&mut self, bytes: &[u8]) {
        match &mut self.skipped_bytes {
            Some(skipped_bytes) => *skipped_bytes += bytes.len(),
            None => self.buffer.extend_from_slice(bytes),
        }
    }

    pub fn version(&mut self, version: Version) {
        self.buffer.extend_from_slice(&version.to_bytes());
    }

    pub fn actor(&mut self, actor: Actor) {
        self.u64(actor.node.0);
        self.u64(actor.start.0);
    }

    pub fn position(&mut self, position: LogPosition) {
        self.u64(position.term);
        self.u64(position.index);
    }

    pub fn range(&mut self, range: Option<&PlacementRange>) {
        let Some(range) = range else { return self.u8(0) };
        self.u8(HAS_RANGE | flag(HAS_END, range.end.is_some()));
        self.bytes(&range.start);
        if let Some(end) = &range.end {
            self.bytes(end);
        }
    }

    pub fn vector(&mut self, vector: &VersionVector) {
        vector.encode_into(&mut self.buffer);
    }

    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        &self.buffer
    }

    #[must_use]
    pub fn finish(self) -> Bytes {
        Bytes::from(self.buffer)
    }
}

/// Decodes one record. Byte strings share the record's memory.
#[derive(Clone, Debug)]
pub struct Reader(ByteReader<StorageError>);

impl Deref for Reader {
    type Target = ByteReader<StorageError>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Reader {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl FromLengthError for StorageError {
    fn from_length_error(what: &'static str, error: LengthError) -> Self {
        let found = match error {
            LengthError::Truncated { at, left, .. } => format!("truncated at byte {at} of {}", at + left),
            LengthError::Count { count, left, .. } => format!("a count of {count} with {left} bytes left"),
            LengthError::Trailing { left } => format!("{left} bytes after the end"),
        };
        StorageError::UnknownFormat { what, found }
    }
}

impl Reader {
    /// The reverse of [`Writer::principal`].
    pub(crate) fn principal(&mut self) -> Result<Option<Arc<str>>, StorageError> {
        let bytes = self.bytes()?;
        let text = str::from_utf8(&bytes).map_err(|_| self.format_error("a principal that is not UTF-8"))?;
        Ok((!text.is_empty()).then(|| text.into()))
    }

    /// Opens a record that must be of format `format`.
    ///
    /// # Errors
    /// A different format, or empty input.
    pub fn open(what: &'static str, bytes: Bytes, format: u8) -> Result<Self, StorageError> {
        let mut reader = Reader(ByteReader::new(what, bytes));
        match reader.u8()? {
            found if found == format => Ok(reader),
            found => Err(reader.format_error(format!("format {found}"))),
        }
    }

    /// Opens a record of any format up to `newest` and returns its format number too.
    ///
    /// # Errors
    /// A newer format, or empty input.
    pub fn open_up_to(what: &'static str, bytes: Bytes, newest: u8) -> Result<(Self, u8), StorageError> {
        let mut reader = Reader(ByteReader::new(what, bytes));
        match reader.u8()? {
            found if (1..=newest).contains(&found) => Ok((reader, found)),
            found => Err(reader.format_error(format!("format {found}"))),
        }
    }

    /// A reader that does not consume a format byte.
    #[must_use]
    pub fn without_format(what: &'static str, bytes: Bytes) -> Self {
        Reader(ByteReader::new(what, bytes))
    }

    /// Builds an `UnknownFormat` error for this record.
    #[must_use]
    pub fn format_error(&self, found: impl Into<String>) -> StorageError {
        StorageError::UnknownFormat { what: self.what, found: found.into() }
    }

    /// Reads a flag byte in which only the bits of `known` may be set.
    ///
    /// # Errors
    /// A flag this build does not know.
    pub fn flags(&mut self, known: u8) -> Result<u8, StorageError> {
        let flags = self.u8()?;
        if flags & !known != 0 {
            return Err(self.format_error(format!("flags {flags:#010b}")));
        }
        Ok(flags)
    }

    /// A stamp.
    pub fn stamp(&mut self) -> Result<Stamp, StorageError> {
        self.u64().map(Stamp)
    }

    /// An actor.
    pub fn actor(&mut self) -> Result<Actor, StorageError> {
        Ok(Actor { node: NodeId(self.u64()?), start: StartCount(self.u64()?) })
    }

    /// A log position.
    pub fn position(&mut self) -> Result<LogPosition, StorageError> {
        Ok(LogPosition { term: self.u64()?, index: self.u64()? })
    }

    /// A range of placement keys, or none.
    ///
    /// # Errors
    /// As [`Reader::flags`] and [`ByteReader::bytes`].
    pub fn range(&mut self) -> Result<Option<PlacementRange>, StorageError> {
        match self.flags(HAS_RANGE | HAS_END)? {
            0 => Ok(None),
            HAS_END => Err(self.format_error("a range end without a range")),
            flags => {
                let start = self.bytes()?;
                let end = if flags & HAS_END != 0 { Some(self.bytes()?) } else { None };
                Ok(Some(PlacementRange { start, end }))
            }
        }
    }

    /// A version vector.
    ///
    /// # Errors
    /// Malformed bytes.
    pub fn vector(&mut self) -> Result<VersionVector, StorageError> {
        self.try_vector().ok_or_else(|| self.format_error("a malformed version vector"))
    }
}
