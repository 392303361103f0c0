//! The log record of an AP shard, which is also its replication message.
//!
//! ```text
//!   │ 1 │ flags │ actor (16), number (8)? │ durable marks (5 × 8, in field order)? │ CRDT watermark (8)? │
//!   │ fence (8), floor (8)? │ epoch (8)? │ boot (8)?
//!   │ count │ per write: key │ entry as stored │ … │ covered vector │ count, principals? │
//! ```
//!
//! The coordinator logs and sends a record, and each receiver logs the same bytes.
//!
//! **Invariant.** A decoded record re-encodes to the same bytes, and its dot numbers are valid: none is 0 and none
//! overflows.

use crate::{
    codec::{Reader, Writer, flag},
    entry::Entry,
    error::StorageError,
    fence::Fence,
    planted,
    run::Run,
};
use bytes::Bytes;
use kvorum_api::{Dot, MergeRule, PlacementRange, Stamp, Version, VersionVector};
use std::sync::Arc;

/// The format of records this build writes.
const FORMAT: u8 = 1;

const HAS_DOTS: u8 = 1;
const HAS_MARKS: u8 = 2;
const HAS_EPOCH: u8 = 4;
const HAS_BOOT: u8 = 8;
const HAS_PRINCIPALS: u8 = 16;
const HAS_CRDT_WATERMARK: u8 = 32;
const HAS_FENCE: u8 = 64;

/// The minimum size of a write: two lengths and an entry without expiry and value.
const WRITE_BYTES_MIN: usize = 4 + 4 + 2 + Version::BYTES;

/// One write as it is logged, sent and merged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApWrite {
    /// Its placement key.
    pub key: Bytes,
    pub entry: Entry,
}

/// An AP replica's durable protocol state. Every field only increases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DurableMarks {
    /// The last epoch in which the replica learned that a joining replica is ready. From then on, requests need a
    /// quorum of both the old and the new replica set.
    pub joint_epoch: u64,
    /// The replica refuses writes at or below this stamp, both as coordinator and from one.
    pub gc_fence: Stamp,
    /// Every replica has all writes at or below this stamp, so such a write to an absent key is ignored.
    pub gc_watermark: Stamp,
    /// The last start count under which the replica acknowledged writes before syncing them.
    pub last_start: u64,
    /// The last such start count that ended in a clean shutdown, with all acknowledged writes durable.
    pub last_clean_shutdown: u64,
    /// At most `gc_watermark`. Every replica also has each write that was made without knowing all writes at or below
    /// this stamp, so a deleted CRDT value or an expired touched entry there can be collected. 0 before feature version
    /// 5, and under LWW before 7.
    pub crdt_watermark: Stamp,
    /// Which client requests the replica refuses. Never sent to a peer. 0 before feature version 6.
    pub fence: Fence,
    /// The highest stamp of the keyspace that this one was converted from. New writes get higher ones.
    pub floor: Stamp,
}

impl DurableMarks {
    /// Takes the maximum of each field.
    pub fn join(&mut self, other: DurableMarks) {
        self.joint_epoch = self.joint_epoch.max(other.joint_epoch);
        self.gc_fence = self.gc_fence.max(other.gc_fence);
        self.gc_watermark = self.gc_watermark.max(other.gc_watermark);
        self.last_start = self.last_start.max(other.last_start);
        self.last_clean_shutdown = self.last_clean_shutdown.max(other.last_clean_shutdown);
        self.crdt_watermark = self.crdt_watermark.max(other.crdt_watermark);
        self.fence = self.fence.max(other.fence);
        self.floor = self.floor.max(other.floor);
    }

    /// Whether the fence and the floor are encoded.
    pub(super) fn has_fence(&self) -> bool {
        self.fence != Fence::default() || self.floor > Stamp(0)
    }

    /// Whether the shard collects deleted CRDT values.
    #[must_use]
    pub fn has_crdt_watermark(&self) -> bool {
        self.crdt_watermark > Stamp(0)
    }

    /// The stamp up to which entries like this one can be collected. A touch that has not seen this entry's touch may
    /// still prolong it, so a touched entry waits for the second pass.
    #[must_use]
    pub fn watermark_of(&self, entry: &Entry) -> Stamp {
        let is_touched = entry.touch.is_some() && !planted!("touched-entry-collected-early");
        if entry.rule == MergeRule::Lww && !is_touched { self.gc_watermark } else { self.crdt_watermark }
    }
}

/// One record of a leaderless replica's log, and the message between replicas: the same bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApRecord {
    /// For newly coordinated writes, the dot of the first; the others follow consecutively. `None` for copies, which
    /// carry their original dots.
    pub first: Option<Dot>,
    /// The writes, in order.
    pub writes: Vec<ApWrite>,
    /// Additional dots that a replica covers once it has merged this record.
    pub covered: VersionVector,
    /// Marks that a replica adopts when it merges this record.
    pub marks: DurableMarks,
    /// The epoch in which the sender counts acknowledgements; 0 if it does not.
    pub epoch: u64,
    /// The receiver's start count for which `covered` was computed; 0 = any.
    pub boot: u64,
    /// The authenticated writer of each write, for the changelog. Writes beyond its end have none.
    pub principals: Vec<Option<Arc<str>>>,
}

impl ApRecord {
    /// Its writes as a run, if their keys ascend.
    #[must_use]
    pub fn run(&self) -> Option<Run<'_>> {
        Run::of(self.writes.iter().map(|write| (&write.key, write.entry.encoded_bytes())))
    }

    /// The authenticated writer of the write at `position`.
    #[must_use]
    pub fn principal(&self, position: u32) -> Option<&Arc<str>> {
        self.principals.get(position as usize)?.as_ref()
    }

    /// Sets the writer of the write at `position`. A record without any allocates nothing and encodes as before feature
    /// version 4.
    pub fn set_principal(&mut self, position: u32, principal: Option<Arc<str>>) {
        let position = position as usize;
        if principal.is_some() && self.principals.len() <= position {
            self.principals.resize(position + 1, None);
        }
        if let Some(slot) = self.principals.get_mut(position) {
            *slot = principal;
        }
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        let writes = self.writes.iter().map(|write| 4 + write.key.len() + 4 + write.entry.encoded_bytes());
        let principals = self.principals.iter().map(|principal| 4 + principal.as_deref().map_or(0, str::len));
        let bytes = writes.chain(principals).sum::<usize>() + self.covered.encoded_bytes();
        let mut writer = Writer::new(FORMAT, 1 + 24 + 64 + 16 + 4 + 4 + bytes);
        let has_marks = self.marks != DurableMarks::default();
        let flags = flag(HAS_DOTS, self.first.is_some()) | flag(HAS_MARKS, has_marks);
        let flags = flags | flag(HAS_PRINCIPALS, !self.principals.is_empty());
        let flags = flags | flag(HAS_CRDT_WATERMARK, self.marks.has_crdt_watermark());
        let flags = flags | flag(HAS_FENCE, self.marks.has_fence());
        writer.u8(flags | flag(HAS_EPOCH, self.epoch > 0) | flag(HAS_BOOT, self.boot > 0));
        if let Some(first) = self.first {
            writer.actor(first.actor);
            writer.u64(first.number);
        }
        if has_marks {
            writer.marks(self.marks);
        }
        for value in [self.epoch, self.boot].into_iter().filter(|value| *value > 0) {
            writer.u64(value);
        }
        writer.count(self.writes.len());
        for write in &self.writes {
            writer.bytes(&write.key);
            write.entry.encode_into(&mut writer);
        }
        writer.vector(&self.covered);
        if !self.principals.is_empty() {
            writer.count(self.principals.len());
            for principal in &self.principals {
                writer.principal(principal.as_deref());
            }
        }
        writer.finish()
    }

    /// The reverse of [`ApRecord::encode`]. Keys and values share the memory of `bytes`.
    ///
    /// # Errors
    /// Unknown format or malformed bytes.
    pub fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("merge", bytes, FORMAT)?;
        let flags = reader
            .flags(HAS_DOTS | HAS_MARKS | HAS_EPOCH | HAS_BOOT | HAS_PRINCIPALS | HAS_CRDT_WATERMARK | HAS_FENCE)?;
        let first = match flags & HAS_DOTS != 0 {
            true => Some(Dot { actor: reader.actor()?, number: reader.u64()? }),
            false => None,
        };
        let marks = match (flags & HAS_MARKS != 0, flags & (HAS_CRDT_WATERMARK | HAS_FENCE) != 0) {
            (true, _) => reader.marks(flags & HAS_CRDT_WATERMARK != 0, flags & HAS_FENCE != 0)?,
            (false, false) => DurableMarks::default(),
            (false, true) => return Err(reader.format_error("a CRDT watermark or a fence without marks")),
        };
        let epoch = if flags & HAS_EPOCH != 0 { reader.u64()? } else { 0 };
        let boot = if flags & HAS_BOOT != 0 { reader.u64()? } else { 0 };
        let fields = [(HAS_MARKS, marks != DurableMarks::default()), (HAS_EPOCH, epoch > 0), (HAS_BOOT, boot > 0)];
        if fields.iter().any(|(flag, is_set)| flags & flag != 0 && !is_set) {
            return Err(reader.format_error("marks, an epoch or a boot that is flagged but zero"));
        }
        let count = reader.count(WRITE_BYTES_MIN)?;
        if first.is_some_and(|first| first.number == 0 || first.number.checked_add(count as u64).is_none()) {
            return Err(reader.format_error("dot numbers out of range"));
        }
        let mut writes = Vec::with_capacity(count);
        for _ in 0..count {
            writes.push(ApWrite { key: reader.bytes()?, entry: Entry::decode(reader.bytes()?)? });
        }
        let covered = reader.vector()?;
        let mut principals = Vec::new();
        if flags & HAS_PRINCIPALS != 0 {
            principals = (0..reader.count(4)?).map(|_| reader.principal()).collect::<Result<_, _>>()?;
            if !(1..=count).contains(&principals.len()) {
                return Err(reader.format_error(format!("{} principals for {count} writes", principals.len())));
            }
        }
        reader.end()?;
        Ok(ApRecord { first, writes, covered, marks, epoch, boot, principals })
    }

    /// Whether all writes are inside `range`. Check a peer's record before logging it.
    #[must_use]
    pub fn is_within(&self, range: &PlacementRange) -> bool {
        self.writes.iter().all(|write| range.contains(&write.key))
    }

    /// Adds the dots of this record's writes, and `covered`, to `vector`.
    pub(super) fn add_dots_to(&self, vector: &mut VersionVector) {
        match self.first {
            Some(first) => vector.add_run(first.actor, first.number, first.number + self.writes.len() as u64 - 1),
            None => self.writes.iter().for_each(|write| write.entry.add_dots_to(vector)),
        }
        vector.join(&self.covered);
    }
}

impl Writer {
    /// Five numbers of 8 bytes, then the CRDT watermark, and the fence with the floor, if they are set.
    pub(super) fn marks(&mut self, marks: DurableMarks) {
        self.u64(marks.joint_epoch);
        self.u64(marks.gc_fence.0);
        self.u64(marks.gc_watermark.0);
        self.u64(marks.last_start);
        self.u64(marks.last_clean_shutdown);
        if marks.has_crdt_watermark() {
            self.u64(marks.crdt_watermark.0);
        }
        if marks.has_fence() {
            self.u64(marks.fence.0);
            self.u64(marks.floor.0);
        }
    }
}

impl Reader {
    pub(super) fn marks(&mut self, has_crdt_watermark: bool, has_fence: bool) -> Result<DurableMarks, StorageError> {
        let marks = DurableMarks {
            joint_epoch: self.u64()?,
            gc_fence: self.stamp()?,
            gc_watermark: self.stamp()?,
            last_start: self.u64()?,
            last_clean_shutdown: self.u64()?,
            crdt_watermark: if has_crdt_watermark { self.stamp()? } else { Stamp(0) },
            fence: if has_fence { Fence(self.u64()?) } else { Fence::default() },
            floor: if has_fence { self.stamp()? } else { Stamp(0) },
        };
        if has_crdt_watermark && !marks.has_crdt_watermark() {
            return Err(self.format_error("a CRDT watermark of 0"));
        }
        if has_fence && !marks.has_fence() {
            return Err(self.format_error("a fence and a floor of 0"));
        }
        Ok(marks)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::{entry::tests::any_entry, mutate::raw_and_mutated};
    use kvorum_api::{Actor, NodeId, Stamp, StartCount};
    use proptest::prelude::*;

    fn actor() -> Actor {
        Actor { node: NodeId(2), start: StartCount(3) }
    }

    pub(in crate::ap_shard) fn any_vector() -> impl Strategy<Value = VersionVector> {
        proptest::collection::vec((1u64..4, 1u64..20, 0u64..4), 0..6).prop_map(|runs| {
            let mut vector = VersionVector::new();
            for (node, first, more) in runs {
                vector.add_run(Actor { node: NodeId(node), ..actor() }, first, first + more);
            }
            vector
        })
    }

    fn any_record() -> impl Strategy<Value = ApRecord> {
        let key = proptest::collection::vec(any::<u8>(), 0..5).prop_map(Bytes::from);
        let write = (key, any_entry()).prop_map(|(key, entry)| ApWrite { key, entry });
        let first = proptest::option::of((1u64..100).prop_map(|number| Dot { actor: actor(), number }));
        (first, proptest::collection::vec(write, 0..5), any_vector(), any_marks(), (0u64..3, 0u64..3)).prop_map(
            |(first, writes, covered, marks, (epoch, boot))| {
                let principals = writes.iter().skip(1).map(|write| write.entry.value.as_ref().map(|_| "al".into()));
                ApRecord { principals: principals.collect(), first, writes, covered, marks, epoch, boot }
            },
        )
    }

    pub(in crate::ap_shard) fn any_marks() -> impl Strategy<Value = DurableMarks> {
        let marks = |(numbers, [crdt_watermark, fence, floor]): ([u64; 5], [Option<u64>; 3])| DurableMarks {
            joint_epoch: numbers[0],
            gc_fence: Stamp(numbers[1]),
            gc_watermark: Stamp(numbers[2]),
            last_start: numbers[3],
            last_clean_shutdown: numbers[4],
            crdt_watermark: Stamp(crdt_watermark.unwrap_or(0)),
            fence: Fence(fence.unwrap_or(0)),
            floor: Stamp(floor.unwrap_or(0)),
        };
        prop_oneof![Just(DurableMarks::default()), any::<([u64; 5], [Option<u64>; 3])>().prop_map(marks)]
    }

    proptest! {
        #[test]
        fn record_round_trips(record in any_record()) {
            prop_assert_eq!(ApRecord::decode(record.encode()).unwrap(), record);
        }

        #[test]
        fn record_covers_its_writes_dots_and_its_covered_vector(record in any_record()) {
            let mut covered = VersionVector::new();
            let mut expected = record.covered.clone();
            record.add_dots_to(&mut covered);
            for (at, write) in record.writes.iter().enumerate() {
                let coordinated = record.first.map(|first| Dot { number: first.number + at as u64, ..first });
                match coordinated {
                    Some(dot) => expected.add(dot),
                    None => write.entry.add_dots_to(&mut expected),
                }
            }
            prop_assert_eq!(covered, expected);
        }
    }

    fn sample() -> ApRecord {
        let version = Version { stamp: Stamp(1), actor: actor() };
        let mut covered = VersionVector::new();
        covered.add_run(actor(), 1, 5);
        let writes = vec![
            ApWrite { key: "k".into(), entry: Entry::plain(version, Some("v".into()), None) },
            ApWrite { key: "".into(), entry: Entry::plain(version, None, Some(4)) },
        ];
        ApRecord { first: Some(Dot { actor: actor(), number: 7 }), writes, covered, ..ApRecord::default() }
    }

    fn with_principal() -> ApRecord {
        let mut record = sample();
        record.set_principal(1, Some("al".into()));
        record
    }

    #[test]
    fn principals_golden_bytes() {
        let fixture = [&[1, 17], &sample().encode()[2..], &[0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 2], b"al"].concat();
        assert_eq!(with_principal().encode(), fixture);
        assert_eq!(ApRecord::decode(fixture.into()).unwrap(), with_principal());
    }

    #[test]
    fn values_share_the_memory_of_the_record() {
        let bytes = sample().encode();
        let value = ApRecord::decode(bytes.clone()).unwrap().writes[0].entry.value.clone().unwrap();
        assert!(bytes.as_ptr_range().contains(&value.as_ptr()));
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let marks = DurableMarks {
            joint_epoch: 1,
            gc_fence: Stamp(2),
            gc_watermark: Stamp(3),
            last_start: 4,
            last_clean_shutdown: 5,
            crdt_watermark: Stamp(1),
            fence: Fence(6),
            floor: Stamp(0),
        };
        let sample = sample().encode();
        let copies = ApRecord { first: None, marks, epoch: 4, boot: 5, ..with_principal() }.encode();
        bolero::check!().with_iterations(4_000).with_max_len(200).for_each(|input: &[u8]| {
            for bytes in [raw_and_mutated(&sample, input), raw_and_mutated(&copies, input)].concat() {
                if let Ok(record) = ApRecord::decode(bytes.clone()) {
                    assert_eq!(record.encode(), bytes);
                    record.add_dots_to(&mut VersionVector::new());
                }
            }
        });
    }

    #[test]
    fn out_of_range_dots_are_rejected() {
        for (number, is_valid) in [(0, false), (1, true), (u64::MAX - 2, true), (u64::MAX - 1, false)] {
            let record = ApRecord { first: Some(Dot { actor: actor(), number }), ..sample() };
            assert_eq!(ApRecord::decode(record.encode()).is_ok(), is_valid, "{number}");
        }
    }

    #[test]
    fn format_1_golden_bytes() {
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            1, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 0, 0, 0, 0, 7,
            0, 0, 0, 2,
            0, 0, 0, 1,  b'k',  0, 0, 0, 27,
            1, 1,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  b'v',
            0, 0, 0, 0,  0, 0, 0, 34,
            1, 2,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 0, 0, 0, 0, 4,
            0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  0, 1,
            0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 5,
        ];
        assert_eq!(sample().encode(), fixture);
        assert_eq!(ApRecord::decode(Bytes::from_static(fixture)).unwrap(), sample());
        assert_eq!(ApRecord::default().encode(), [1, 0, 0, 0, 0, 0, 0, 0][..]);
        let marks = DurableMarks {
            joint_epoch: 1,
            gc_fence: Stamp(2),
            gc_watermark: Stamp(3),
            last_start: 5,
            last_clean_shutdown: 6,
            ..DurableMarks::default()
        };
        let marked = ApRecord { marks, epoch: 4, boot: 7, ..ApRecord::default() };
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            1, 14,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,
            0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 6,
            0, 0, 0, 0, 0, 0, 0, 4,  0, 0, 0, 0, 0, 0, 0, 7,  0, 0, 0, 0,  0, 0,
        ];
        assert_eq!(marked.encode(), fixture);
    }

    #[test]
    fn fence_golden_bytes() {
        let marks = DurableMarks { fence: Fence(6), floor: Stamp(9), ..DurableMarks::default() };
        let record = ApRecord { marks, ..ApRecord::default() };
        let fixture = [&[1, 66][..], &[0; 40], &[0, 0, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0, 9], &[0; 6]].concat();
        assert_eq!(record.encode(), fixture);
        assert_eq!(ApRecord::decode(fixture.into()).unwrap(), record);
    }

    #[test]
    fn crdt_watermark_golden_bytes() {
        let marks = DurableMarks { crdt_watermark: Stamp(9), ..DurableMarks::default() };
        let record = ApRecord { marks, ..ApRecord::default() };
        let fixture = [&[1, 34][..], &[0; 40], &[0, 0, 0, 0, 0, 0, 0, 9], &[0; 6]].concat();
        assert_eq!(record.encode(), fixture);
        assert_eq!(ApRecord::decode(fixture.into()).unwrap(), record);
    }
}
