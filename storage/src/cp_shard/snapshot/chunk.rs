//! The wire format of snapshot chunks.
//!
//! ```text
//!   │ 1 │ kind │ sequence │ shard │ keyspace │ body …                           │ CRC-32 of everything before │
//!            1 head   applied position (a shard with the full key range)
//!            2 rows   column │ key, value │ key, value │ …
//!            3 end    chunks │ rows │ bytes of rows
//!            4 head   range? │ applied position
//! ```
//!
//! **Invariant.** Every chunk is self-describing (kind, shard, sequence) and checksummed. The head gives the key range
//! before any row. A shard with the full range uses head kind 1, which releases without ranges can read.

use crate::{
    codec::{Reader, Writer},
    cp_shard::state::{AppliedState, ShardSpec},
    engine::ColumnFamily,
    error::StorageError,
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, PlacementRange, ShardId};

/// The format of chunks this build sends.
const FORMAT: u8 = 1;

const HEAD: u8 = 1;
const ROWS: u8 = 2;
const END: u8 = 3;
const HEAD_WITH_RANGE: u8 = 4;

const CRC_BYTES: usize = 4;

/// The totals of a snapshot, which the receiver verifies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    /// Chunks of rows.
    pub(crate) chunks: u64,
    pub(crate) rows: u64,
    /// Bytes of their keys and values.
    pub(crate) bytes: u64,
}

impl Totals {
    pub(crate) fn add_row(&mut self, key: &[u8], value: &[u8]) {
        self.rows += 1;
        self.bytes += (key.len() + value.len()) as u64;
    }
}

/// A decoded chunk.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Chunk {
    pub(crate) spec: ShardSpec,
    /// Zero-based.
    pub(crate) sequence: u64,
    pub(crate) body: Body,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Body {
    Head(Head),
    Rows(ColumnFamily, Vec<(Bytes, Bytes)>),
    End(Totals),
}

/// The first chunk of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    /// The snapshot's applied position.
    pub(crate) applied: AppliedState,
    /// The shard's key range; `None` if it has no rows.
    pub(crate) range: Option<PlacementRange>,
}

/// A chunk of rows being filled.
pub(crate) struct RowsWriter(Writer);

impl RowsWriter {
    pub(crate) fn new(spec: ShardSpec, sequence: u64, column: ColumnFamily, capacity: usize) -> Self {
        let mut writer = open(spec, sequence, ROWS, capacity);
        writer.u8(column as u8);
        RowsWriter(writer)
    }

    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) {
        self.0.bytes(key);
        self.0.bytes(value);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.as_slice().len()
    }

    pub(crate) fn finish(self) -> Bytes {
        seal(self.0)
    }
}

pub(crate) fn encode_head(spec: ShardSpec, sequence: u64, head: &Head) -> Bytes {
    let Head { applied, range } = head;
    let is_full_range = range.as_ref() == Some(&PlacementRange::all());
    let kind = if is_full_range { HEAD } else { HEAD_WITH_RANGE };
    let mut writer = open(spec, sequence, kind, 128 + applied.membership.len());
    if !is_full_range {
        writer.range(range.as_ref());
    }
    writer.rest(&applied.encode());
    seal(writer)
}

pub(crate) fn encode_end(spec: ShardSpec, sequence: u64, totals: Totals) -> Bytes {
    let mut writer = open(spec, sequence, END, 64);
    writer.u64(totals.chunks);
    writer.u64(totals.rows);
    writer.u64(totals.bytes);
    seal(writer)
}

fn open(spec: ShardSpec, sequence: u64, kind: u8, capacity: usize) -> Writer {
    let mut writer = Writer::new(FORMAT, capacity);
    writer.u8(kind);
    writer.u64(sequence);
    writer.u64(spec.shard.0);
    writer.u32(spec.keyspace.0);
    writer
}

fn seal(mut writer: Writer) -> Bytes {
    let crc = crc32fast::hash(writer.as_slice());
    writer.u32(crc);
    writer.finish()
}

pub(crate) fn decode(bytes: &[u8]) -> Result<Chunk, StorageError> {
    let Some((content, crc)) = bytes.split_last_chunk::<CRC_BYTES>() else {
        return Err(damaged(bytes.len(), "is too short for its checksum"));
    };
    if crc32fast::hash(content) != u32::from_be_bytes(*crc) {
        return Err(damaged(bytes.len(), "fails its checksum"));
    }
    let mut reader = Reader::open("snapshot chunk", Bytes::copy_from_slice(content), FORMAT)?;
    let kind = reader.u8()?;
    let sequence = reader.u64()?;
    let spec = ShardSpec { shard: ShardId(reader.u64()?), keyspace: KeyspaceId(reader.u32()?) };
    let body = match kind {
        HEAD => Body::Head(Head { applied: AppliedState::decode(reader.rest())?, range: Some(PlacementRange::all()) }),
        HEAD_WITH_RANGE => {
            let range = reader.range()?;
            Body::Head(Head { applied: AppliedState::decode(reader.rest())?, range })
        }
        ROWS => {
            let column = column(&mut reader)?;
            let mut rows = Vec::new();
            while !reader.is_at_end() {
                rows.push((reader.bytes()?, reader.bytes()?));
            }
            Body::Rows(column, rows)
        }
        END => Body::End(Totals { chunks: reader.u64()?, rows: reader.u64()?, bytes: reader.u64()? }),
        other => return Err(reader.format_error(format!("kind {other}"))),
    };
    reader.end()?;
    Ok(Chunk { spec, sequence, body })
}

/// Reads the number of a column.
pub(crate) fn column(reader: &mut Reader) -> Result<ColumnFamily, StorageError> {
    let number = reader.u8()?;
    let known = ColumnFamily::ALL.into_iter().find(|column| *column as u8 == number);
    known.ok_or_else(|| reader.format_error(format!("column {number}")))
}

fn damaged(bytes: usize, why: &str) -> StorageError {
    StorageError::Refused(format!("a snapshot chunk of {bytes} bytes {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{journal::BatchNumber, mutate::raw_and_mutated};
    use kvorum_api::LogPosition;
    use proptest::prelude::*;

    const SPEC: ShardSpec = ShardSpec { shard: ShardId(1), keyspace: KeyspaceId(2) };

    fn rows_chunk(rows: &[(Vec<u8>, Vec<u8>)]) -> Bytes {
        let mut writer = RowsWriter::new(SPEC, 3, ColumnFamily::Meta, 100);
        for (key, value) in rows {
            writer.put(key, value);
        }
        writer.finish()
    }

    proptest! {
        #[test]
        fn rows_round_trip_and_bit_flips_are_detected(
            rows in proptest::collection::vec(
                (proptest::collection::vec(any::<u8>(), 0..9), proptest::collection::vec(any::<u8>(), 0..9)), 0..5
            ),
            at in any::<prop::sample::Index>(),
            bit in 0..8u32,
        ) {
            let bytes = rows_chunk(&rows);
            let chunk = decode(&bytes).unwrap();
            let rows: Vec<_> = rows.into_iter().map(|(key, value)| (Bytes::from(key), Bytes::from(value))).collect();
            prop_assert_eq!(chunk, Chunk { spec: SPEC, sequence: 3, body: Body::Rows(ColumnFamily::Meta, rows) });
            let mut flipped = bytes.to_vec();
            flipped[at.index(bytes.len())] ^= 1 << bit;
            prop_assert!(decode(&flipped).is_err());
            prop_assert!(decode(&bytes[..at.index(bytes.len())]).is_err());
        }
    }

    /// Malformed contents with a valid checksum.
    #[test]
    fn fuzz_decode_with_valid_checksum_never_panics() {
        let applied = AppliedState { position: Some(LogPosition { term: 4, index: 5 }), ..AppliedState::default() };
        let range = Some(PlacementRange { start: "b".into(), end: Some("d".into()) });
        let valid = [
            encode_head(SPEC, 0, &Head { applied, range }),
            rows_chunk(&[(b"key".to_vec(), b"value".to_vec()), (b"l".to_vec(), Vec::new())]),
            encode_end(SPEC, 4, Totals { chunks: 1, rows: 2, bytes: 9 }),
        ];
        bolero::check!().with_iterations(3_000).with_max_len(100).for_each(|input: &[u8]| {
            assert!(decode(input).is_err(), "random bytes must fail the checksum");
            for chunk in &valid {
                for content in raw_and_mutated(&chunk[..chunk.len() - CRC_BYTES], input) {
                    let bytes = [&content[..], &crc32fast::hash(&content).to_be_bytes()].concat();
                    if let Ok(Chunk { body: Body::Rows(_, rows), .. }) = decode(&bytes) {
                        assert!(rows.len() <= content.len());
                    }
                }
            }
        });
    }

    #[test]
    fn format_1_golden_bytes() {
        let position = Some(LogPosition { term: 4, index: 5 });
        let applied = AppliedState { position, batch: BatchNumber(6), membership: "m".into() };
        #[rustfmt::skip]
        let head: &[u8] = &[
            1, 1,  0, 0, 0, 0, 0, 0, 0, 0,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 2,
            1, 1,  0, 0, 0, 0, 0, 0, 0, 4,  0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 6,  b'm',
        ];
        #[rustfmt::skip]
        let rows: &[u8] = &[
            1, 2,  0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 2,
            3,  0, 0, 0, 1, b'k',  0, 0, 0, 1, b'v',
        ];
        #[rustfmt::skip]
        let end: &[u8] = &[
            1, 3,  0, 0, 0, 0, 0, 0, 0, 4,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 2,
            0, 0, 0, 0, 0, 0, 0, 7,  0, 0, 0, 0, 0, 0, 0, 8,  0, 0, 0, 0, 0, 0, 0, 9,
        ];
        #[rustfmt::skip]
        let ranged: &[u8] = &[
            1, 4,  0, 0, 0, 0, 0, 0, 0, 0,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 2,
            3,  0, 0, 0, 1, b'b',  0, 0, 0, 1, b'd',
            1, 1,  0, 0, 0, 0, 0, 0, 0, 4,  0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 6,  b'm',
        ];
        #[rustfmt::skip]
        let pristine: &[u8] = &[
            1, 4,  0, 0, 0, 0, 0, 0, 0, 0,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 2,
            0,
            1, 1,  0, 0, 0, 0, 0, 0, 0, 4,  0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 6,  b'm',
        ];
        let range = PlacementRange { start: "b".into(), end: Some("d".into()) };
        let encoded = [
            encode_head(SPEC, 0, &Head { applied: applied.clone(), range: Some(PlacementRange::all()) }),
            rows_chunk(&[(b"k".to_vec(), b"v".to_vec())]),
            encode_end(SPEC, 4, Totals { chunks: 7, rows: 8, bytes: 9 }),
            encode_head(SPEC, 0, &Head { applied: applied.clone(), range: Some(range) }),
            encode_head(SPEC, 0, &Head { applied, range: None }),
        ];
        for (encoded, fixture) in encoded.iter().zip([head, rows, end, ranged, pristine]) {
            let (content, crc) = encoded.split_last_chunk::<CRC_BYTES>().unwrap();
            assert_eq!(content, fixture);
            assert_eq!(u32::from_be_bytes(*crc), crc32fast::hash(fixture));
            if let Body::Head(head) = decode(encoded).unwrap().body {
                assert_eq!(&encode_head(SPEC, 0, &head), encoded);
            }
        }
    }
}
