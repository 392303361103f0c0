//! Snapshot receiver: verifies each chunk and stages the rows as engine files.
//!
//! **Invariant.** A [`StagedSnapshot`] exists only if every chunk verified and arrived in order, the totals match, the
//! head's range equals the range in the replicated state, its changelog pages run without a gap to the last change,
//! and the files and their directory are synced. The shard itself is not touched. Invalid input is `Refused`; any other
//! error is a local disk failure.

use super::chunk::{self, Body, Head, Totals};
use crate::{
    changelog::page::PageReader,
    codec::{Reader, Writer},
    cp_shard::state::{AppliedState, ShardSpec, ShardState},
    engine::{ColumnFamily, Engine, IngestWriter, KeyRange, StageFile, StageManifest},
    error::StorageError,
    journal::BatchNumber,
    keys::{self, MetaKind},
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, PlacementRange, ShardId};

/// The format for a shard with the full key range, which releases without ranges can read.
const FORMAT_FULL_RANGE: u8 = 1;
/// The format for all other shards.
const FORMAT_WITH_RANGE: u8 = 2;

/// Receives the chunks of a [`ShardSnapshot`](crate::cp_shard::ShardSnapshot) from another node.
pub struct SnapshotReceiver {
    spec: ShardSpec,
    stage: Box<dyn IngestWriter>,
    next_sequence: u64,
    head: Option<Head>,
    /// The range in the received replicated state.
    range_seen: Option<PlacementRange>,
    /// The next seq in the received replicated state.
    next_seq_seen: Option<u64>,
    /// The last seq of the last changelog page received.
    last_seq: Option<u64>,
    /// The key ranges that may still arrive, in order.
    ranges: Vec<(ColumnFamily, KeyRange)>,
    /// The last row received.
    last: Option<(ColumnFamily, Bytes)>,
    totals: Totals,
    is_ended: bool,
}

/// A complete, verified and synced snapshot, ready to be installed. It survives a crash as [`StagedSnapshot::encode`]
/// in the journal's `InstallBegin`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StagedSnapshot {
    pub spec: ShardSpec,
    /// Its applied position. The batch is 0, since none of it is in this node's journal.
    pub applied: AppliedState,
    /// The shard's key range; `None` if it has no rows.
    pub range: Option<PlacementRange>,
    pub manifest: StageManifest,
}

impl SnapshotReceiver {
    pub(crate) fn begin(engine: &dyn Engine, spec: ShardSpec, stage: u64) -> Result<Self, StorageError> {
        Ok(SnapshotReceiver {
            spec,
            stage: engine.stage(stage)?,
            next_sequence: 0,
            head: None,
            range_seen: None,
            next_seq_seen: None,
            last_seq: None,
            ranges: Vec::new(),
            last: None,
            totals: Totals::default(),
            is_ended: false,
        })
    }

    /// Verifies and stages the next chunk.
    ///
    /// # Errors
    /// `Refused` or `UnknownFormat` for an invalid or out-of-order chunk, or an engine error.
    pub fn put_chunk(&mut self, chunk: &[u8]) -> Result<(), StorageError> {
        let chunk = chunk::decode(chunk)?;
        if chunk.spec != self.spec {
            return Err(self.refused(format!("a chunk of {:?}", chunk.spec)));
        }
        if self.is_ended || chunk.sequence != self.next_sequence {
            return Err(self.refused(format!("chunk {} is not the next one", chunk.sequence)));
        }
        match chunk.body {
            Body::Head(Head { applied, range }) if chunk.sequence == 0 => {
                self.ranges = keys::snapshot_ranges(self.spec, range.as_ref()).collect();
                self.ranges.push((ColumnFamily::Changes, keys::changes_from(self.spec.shard, 0)));
                self.head = Some(Head { applied: AppliedState { batch: BatchNumber(0), ..applied }, range });
            }
            Body::Rows(column, rows) if chunk.sequence > 0 => {
                for (key, value) in rows {
                    self.put_row(column, &key, &value)?;
                }
                self.totals.chunks += 1;
            }
            Body::End(totals) if chunk.sequence > 0 => {
                if totals != self.totals {
                    return Err(self.refused(format!("{totals:?} were sent and {:?} arrived", self.totals)));
                }
                self.is_ended = true;
            }
            Body::Head(_) | Body::Rows(..) | Body::End(_) => {
                return Err(self.refused("the head must be the first chunk and appear once"));
            }
        }
        self.next_sequence += 1;
        Ok(())
    }

    /// Finishes after the last chunk and syncs the files.
    ///
    /// # Errors
    /// `Refused` if the snapshot is incomplete, or an engine error.
    pub fn finish(mut self) -> Result<StagedSnapshot, StorageError> {
        let Some(Head { applied, range }) = self.head.take().filter(|_| self.is_ended) else {
            return Err(self.refused("the last chunk has not arrived"));
        };
        if range != self.range_seen {
            return Err(self.refused("the head says another range than the state"));
        }
        if self.last_seq.is_some_and(|last_seq| Some(last_seq + 1) != self.next_seq_seen) {
            return Err(self.refused("the changelog does not end with the shard's last change"));
        }
        Ok(StagedSnapshot { spec: self.spec, applied, range, manifest: self.stage.finish()? })
    }

    /// Stages a row. Rows must be inside the shard's snapshot ranges, one range after another.
    fn put_row(&mut self, column: ColumnFamily, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        let holds = |(of, range): &(ColumnFamily, KeyRange)| *of == column && range.contains(key);
        let Some(at) = self.ranges.iter().position(holds) else {
            return Err(self.refused(format!("a row of column {} that is not this shard's", column.name())));
        };
        if column == ColumnFamily::Meta && !keys::is_meta_key(key) {
            return Err(self.refused("a row with a malformed meta key"));
        }
        if matches!(column, ColumnFamily::History | ColumnFamily::Locks) && !keys::pages::is_escaped_key(column, key) {
            return Err(self.refused(format!("a row of column {} with a malformed key", column.name())));
        }
        self.ranges.drain(..at);
        // Check here: the stage would report it as a local engine error.
        if self.last.as_ref().is_some_and(|(of, last)| *of == column && key <= last.as_ref()) {
            return Err(self.refused(format!("a row of column {} that is out of order", column.name())));
        }
        if column == ColumnFamily::Meta && *key == keys::meta_key(MetaKind::State, self.spec.shard) {
            let state = ShardState::of_record(Bytes::copy_from_slice(value))?;
            self.range_seen = state.range().cloned();
            self.next_seq_seen = Some(state.change_next_seq);
        }
        if column == ColumnFamily::Changes {
            self.check_page(key, value)?;
        }
        self.last = Some((column, Bytes::copy_from_slice(key)));
        self.totals.add_row(key, value);
        self.stage.put(column, key, value)
    }

    fn check_page(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        if key.len() != keys::CHANGE_KEY_BYTES || Some(keys::change_seq(key)) >= self.next_seq_seen {
            return Err(self.refused("a changelog page with a malformed key, or beyond the shard's last change"));
        }
        let page = PageReader::open(keys::change_seq(key), Bytes::copy_from_slice(value))?;
        if self.last_seq.is_some_and(|last_seq| last_seq + 1 != page.next_seq()) {
            return Err(self.refused("a gap between changelog pages"));
        }
        self.last_seq = Some(keys::change_seq(key));
        Ok(())
    }

    fn refused(&self, why: impl Into<String>) -> StorageError {
        let shard = self.spec.shard;
        let sequence = self.next_sequence;
        StorageError::Refused(format!("chunk {sequence} of a snapshot of shard {shard}: {}", why.into()))
    }
}

impl StagedSnapshot {
    /// Encodes the snapshot for `InstallBegin`.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let is_full_range = self.range.as_ref() == Some(&PlacementRange::all());
        let mut writer = Writer::new(if is_full_range { FORMAT_FULL_RANGE } else { FORMAT_WITH_RANGE }, 128);
        writer.u64(self.spec.shard.0);
        writer.u32(self.spec.keyspace.0);
        if !is_full_range {
            writer.range(self.range.as_ref());
        }
        writer.bytes(&self.applied.encode());
        writer.u64(self.manifest.id);
        writer.count(self.manifest.files.len());
        for file in &self.manifest.files {
            writer.u8(file.column as u8);
            writer.bytes(file.name.as_bytes());
            writer.u64(file.bytes);
            writer.u32(file.crc);
        }
        writer.finish()
    }

    /// The reverse of `encode`.
    ///
    /// # Errors
    /// A format this build does not know.
    pub fn decode(bytes: &[u8]) -> Result<Self, StorageError> {
        let has_range = bytes.first() == Some(&FORMAT_WITH_RANGE);
        let format = if has_range { FORMAT_WITH_RANGE } else { FORMAT_FULL_RANGE };
        let mut reader = Reader::open("staged snapshot", Bytes::copy_from_slice(bytes), format)?;
        let spec = ShardSpec { shard: ShardId(reader.u64()?), keyspace: KeyspaceId(reader.u32()?) };
        let range = if has_range { reader.range()? } else { Some(PlacementRange::all()) };
        if has_range && range.as_ref() == Some(&PlacementRange::all()) {
            return Err(reader.format_error("the full range in the ranged layout"));
        }
        let applied = AppliedState::decode(reader.bytes()?)?;
        let id = reader.u64()?;
        let count = reader.count(1 + 4 + 8 + 4)?;
        let files = (0..count).map(|_| file(&mut reader)).collect::<Result<_, _>>()?;
        reader.end()?;
        Ok(StagedSnapshot { spec, applied, range, manifest: StageManifest { id, files } })
    }
}

fn file(reader: &mut Reader) -> Result<StageFile, StorageError> {
    let column = chunk::column(reader)?;
    let name = String::from_utf8(reader.bytes()?.to_vec()).map_err(|_| reader.format_error("a file name"))?;
    Ok(StageFile { column, name, bytes: reader.u64()?, crc: reader.u32()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{engine::mem::MemEngine, mutate::raw_and_mutated};
    use kvorum_api::LogPosition;

    fn staged(range: Option<PlacementRange>) -> StagedSnapshot {
        StagedSnapshot {
            spec: ShardSpec { shard: ShardId(1), keyspace: KeyspaceId(2) },
            applied: AppliedState {
                position: Some(LogPosition { term: 3, index: 4 }),
                batch: BatchNumber(0),
                membership: "m".into(),
            },
            range,
            manifest: StageManifest {
                id: 5,
                files: vec![StageFile { column: ColumnFamily::Meta, name: "f".into(), bytes: 6, crc: 7 }],
            },
        }
    }

    fn range() -> PlacementRange {
        PlacementRange { start: "b".into(), end: Some("d".into()) }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let valid = [Some(range()), Some(PlacementRange::all()), None].map(|range| staged(range).encode());
        bolero::check!().with_iterations(2_000).with_max_len(120).for_each(|input: &[u8]| {
            for bytes in valid.iter().flat_map(|valid| raw_and_mutated(valid, input)) {
                if let Ok(read) = StagedSnapshot::decode(&bytes) {
                    assert_eq!(read.encode(), bytes);
                }
            }
        });
    }

    /// Such a row would make every later startup panic when it reads the expiry index.
    #[test]
    fn row_with_a_malformed_meta_key_is_rejected() {
        let spec = ShardSpec { shard: ShardId(1), keyspace: KeyspaceId(2) };
        for (more, is_refused) in [(7, true), (8, false)] {
            let key = [&keys::meta_key(MetaKind::Expiry, spec.shard)[..], &[0; 8][..more]].concat();
            let mut rows = chunk::RowsWriter::new(spec, 1, ColumnFamily::Meta, 100);
            rows.put(&key, keys::MARKER);
            let head = Head { applied: AppliedState::default(), range: None };
            let engine = MemEngine::fresh();
            let mut receiver = SnapshotReceiver::begin(&*engine, spec, 1).unwrap();
            receiver.put_chunk(&chunk::encode_head(spec, 0, &head)).unwrap();
            let result = receiver.put_chunk(&rows.finish());
            assert_eq!(matches!(result, Err(StorageError::Refused(_))), is_refused, "{result:?}");
        }
    }

    /// Such a row would make a scan in the past panic.
    #[test]
    fn undo_row_with_a_malformed_key_is_refused() {
        let spec = ShardSpec { shard: ShardId(1), keyspace: KeyspaceId(2) };
        let key = keys::undo_key(spec.keyspace, b"k", kvorum_api::Stamp(3));
        for (key, is_refused) in [(&key[..], false), (&key[..key.len() - 1], true)] {
            let mut rows = chunk::RowsWriter::new(spec, 1, ColumnFamily::History, 100);
            rows.put(key, keys::MARKER);
            let head = Head { applied: AppliedState::default(), range: Some(PlacementRange::all()) };
            let engine = MemEngine::fresh();
            let mut receiver = SnapshotReceiver::begin(&*engine, spec, 1).unwrap();
            receiver.put_chunk(&chunk::encode_head(spec, 0, &head)).unwrap();
            let result = receiver.put_chunk(&rows.finish());
            assert_eq!(matches!(result, Err(StorageError::Refused(_))), is_refused, "{result:?}");
        }
    }

    #[test]
    fn format_1_golden_bytes() {
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            1,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 2,
            0, 0, 0, 27,  1, 1,  0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 0, 0, 0, 0, 4,  0, 0, 0, 0, 0, 0, 0, 0,  b'm',
            0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 1,
            3,  0, 0, 0, 1, b'f',  0, 0, 0, 0, 0, 0, 0, 6,  0, 0, 0, 7,
        ];
        let whole = staged(Some(PlacementRange::all()));
        assert_eq!(whole.encode(), fixture);
        assert_eq!(StagedSnapshot::decode(fixture).unwrap(), whole);
    }

    #[test]
    fn format_2_golden_bytes() {
        #[rustfmt::skip]
        let head: &[u8] = &[2,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 2];
        #[rustfmt::skip]
        let range_of: &[u8] = &[3,  0, 0, 0, 1, b'b',  0, 0, 0, 1, b'd'];
        #[rustfmt::skip]
        let tail: &[u8] = &[
            0, 0, 0, 27,  1, 1,  0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 0, 0, 0, 0, 4,  0, 0, 0, 0, 0, 0, 0, 0,  b'm',
            0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 1,
            3,  0, 0, 0, 1, b'f',  0, 0, 0, 0, 0, 0, 0, 6,  0, 0, 0, 7,
        ];
        for (range, range_of) in [(Some(range()), range_of), (None, &[0])] {
            let fixture = [head, range_of, tail].concat();
            assert_eq!(staged(range.clone()).encode(), fixture);
            assert_eq!(StagedSnapshot::decode(&fixture).unwrap(), staged(range));
        }
        let whole = [head, &[1, 0, 0, 0, 0], tail].concat();
        assert!(StagedSnapshot::decode(&whole).is_err(), "the full range must use format 1");
    }
}
