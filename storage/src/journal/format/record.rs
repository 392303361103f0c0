//! The journal's record format.
//!
//! ```text
//!   0        4        8                16     17
//!   ┌────────┬────────┬────────────────┬──────┬──────────┬───────────┬─────────┐
//!   │ length │ CRC-32 │ group          │ kind │ fixed    │ payload   │ padding │  to the next 8-byte boundary
//!   └────────┴────────┴────────────────┴──────┴──────────┴───────────┴─────────┘
//!    of fixed + payload                         by kind
//! ```
//!
//! | kind | what | fixed part | payload |
//! |---|---|---|---|
//! | 1 | entry | index u64, term u64 | the entry |
//! | 2 | entry, copied forward | index u64, term u64 | the entry |
//! | 3 | vote | | the owner's bytes |
//! | 4 | committed | | the owner's bytes |
//! | 5 | purged | index u64 | its log id |
//! | 6 | truncated after | 1 and index u64, or 0 and zeros | |
//! | 7 | install begin | | the owner's bytes |
//! | 8 | install done | | |
//! | 9 | replica removed | | |
//! | 10 | node state | | the owner's bytes |
//! | 11 | replica | id (8) | |
//!
//! Integers are big-endian, and kind numbers are never reused. The checksum covers length, group, kind, fixed part and
//! payload. It is seeded with the segment's epoch: different seeds give different checksums for the same bytes, so a
//! stale record in a recycled segment never validates.
//!
//! **Invariant.** Decoding returns a record that was written, or an error; it never panics.

use crate::journal::{LogRecord, MetaRecord};
use bytes::{BufMut, Bytes};
use kvorum_api::GroupId;
use std::io::IoSlice;

/// Bytes before the fixed part.
pub(crate) const HEADER_BYTES: usize = 17;
/// Records begin on multiples of this.
pub(crate) const ALIGNMENT: usize = 8;
/// Payloads of at least this size are written from their own buffer instead of being copied into the batch.
const LARGE_BYTES: usize = 16 << 10;

const ENTRY: u8 = 1;
const ENTRY_COPY: u8 = 2;
const VOTE: u8 = 3;
const COMMITTED: u8 = 4;
const PURGED: u8 = 5;
const TRUNCATED_AFTER: u8 = 6;
const INSTALL_BEGIN: u8 = 7;
const INSTALL_DONE: u8 = 8;
const REPLICA_REMOVED: u8 = 9;
const NODE_STATE: u8 = 10;
const REPLICA: u8 = 11;

/// The body of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecordBody {
    /// An entry that follows the group's last one.
    Entry(LogRecord),
    /// An entry copied forward from an older segment. Entries with higher indexes may precede it.
    EntryCopy(LogRecord),
    Meta(MetaRecord),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DecodedRecord {
    pub(crate) group: GroupId,
    pub(crate) content: RecordBody,
    /// Size on disk, including padding.
    pub(crate) total: usize,
}

/// Why bytes are not a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BadRecord {
    /// The length field exceeds the available bytes.
    Short,
    Checksum,
    /// The checksum is right, but the kind is of a later format.
    Kind(u8),
    /// The checksum is right, but the fixed part is not complete.
    Incomplete,
}

impl BadRecord {
    pub(crate) fn reason(self) -> &'static str {
        match self {
            BadRecord::Short => "a record is cut short",
            BadRecord::Checksum => "the checksum of a record does not match",
            BadRecord::Kind(_) => "a record is of an unknown kind",
            BadRecord::Incomplete => "a record is incomplete",
        }
    }
}

/// Bytes a record takes in a segment, padding included, once its payload has grown by `more`.
pub(crate) fn total_bytes(content: &RecordBody, more: usize) -> usize {
    let layout = RecordLayout::of(content);
    padded(HEADER_BYTES + layout.fixed_bytes + layout.payload.len() + more)
}

fn padded(bytes: usize) -> usize {
    bytes.next_multiple_of(ALIGNMENT)
}

/// A record's kind, fixed part and payload, ready to be written.
struct RecordLayout<'a> {
    kind: u8,
    fixed: [u8; 16],
    fixed_bytes: usize,
    payload: &'a Bytes,
}

static EMPTY: Bytes = Bytes::new();

impl<'a> RecordLayout<'a> {
    fn of(content: &'a RecordBody) -> Self {
        match content {
            RecordBody::Entry(record) => RecordLayout::entry(ENTRY, record),
            RecordBody::EntryCopy(record) => RecordLayout::entry(ENTRY_COPY, record),
            RecordBody::Meta(meta) => RecordLayout::meta(meta),
        }
    }

    fn entry(kind: u8, record: &'a LogRecord) -> Self {
        let mut fixed = [0; 16];
        fixed[..8].copy_from_slice(&record.index.to_be_bytes());
        fixed[8..].copy_from_slice(&record.term.to_be_bytes());
        RecordLayout { kind, fixed, fixed_bytes: 16, payload: &record.payload }
    }

    fn meta(meta: &'a MetaRecord) -> Self {
        let bare = |kind, payload| RecordLayout { kind, fixed: [0; 16], fixed_bytes: 0, payload };
        match meta {
            MetaRecord::Vote(bytes) => bare(VOTE, bytes),
            MetaRecord::Committed(bytes) => bare(COMMITTED, bytes),
            MetaRecord::Purged { index, log_id } => {
                let mut fixed = [0; 16];
                fixed[..8].copy_from_slice(&index.to_be_bytes());
                RecordLayout { kind: PURGED, fixed, fixed_bytes: 8, payload: log_id }
            }
            MetaRecord::TruncatedAfter(last) => {
                let mut fixed = [0; 16];
                fixed[0] = u8::from(last.is_some());
                fixed[1..9].copy_from_slice(&last.unwrap_or(0).to_be_bytes());
                RecordLayout { kind: TRUNCATED_AFTER, fixed, fixed_bytes: 9, payload: &EMPTY }
            }
            MetaRecord::InstallBegin(bytes) => bare(INSTALL_BEGIN, bytes),
            MetaRecord::InstallDone => bare(INSTALL_DONE, &EMPTY),
            MetaRecord::ReplicaRemoved => bare(REPLICA_REMOVED, &EMPTY),
            MetaRecord::NodeState(bytes) => bare(NODE_STATE, bytes),
            MetaRecord::Replica(id) => {
                let mut fixed = [0; 16];
                fixed[..8].copy_from_slice(&id.to_be_bytes());
                RecordLayout { kind: REPLICA, fixed, fixed_bytes: 8, payload: &EMPTY }
            }
        }
    }
}

/// The write buffer of one batch. Small pieces are copied into one buffer; large payloads are only referenced.
#[derive(Debug, Default)]
pub(crate) struct BatchBuffer {
    small: Vec<u8>,
    /// Large payloads and the position in `small` before which each belongs.
    large: Vec<(usize, Bytes)>,
    large_bytes: usize,
}

impl BatchBuffer {
    pub(crate) fn clear(&mut self) {
        self.small.clear();
        self.large.clear();
        self.large_bytes = 0;
    }

    /// Bytes collected so far.
    pub(crate) fn len(&self) -> usize {
        self.small.len() + self.large_bytes
    }

    /// Appends raw bytes.
    pub(crate) fn put(&mut self, bytes: &[u8]) {
        self.small.extend_from_slice(bytes);
    }

    /// Overwrites bytes put before any large payload.
    pub(crate) fn patch(&mut self, position: usize, bytes: &[u8]) {
        assert!(self.large.first().is_none_or(|(at, _)| position + bytes.len() <= *at), "patches come before payloads");
        self.small[position..position + bytes.len()].copy_from_slice(bytes);
    }

    /// Appends a record and its padding.
    pub(crate) fn put_record(&mut self, group: GroupId, content: &RecordBody, seed: u32) {
        let layout = RecordLayout::of(content);
        let length = layout.fixed_bytes + layout.payload.len();
        let start = self.small.len();
        self.small.put_u32(u32::try_from(length).expect("a record fits into a segment"));
        self.small.put_u32(0);
        self.small.put_u64(group.0);
        self.small.put_u8(layout.kind);
        self.small.put_slice(&layout.fixed[..layout.fixed_bytes]);
        let checksum = checksum(seed, &self.small[start..], layout.payload);
        self.small[start + 4..start + 8].copy_from_slice(&checksum.to_be_bytes());
        if layout.payload.len() >= LARGE_BYTES {
            self.large.push((self.small.len(), layout.payload.clone()));
            self.large_bytes += layout.payload.len();
        } else {
            self.small.put_slice(layout.payload);
        }
        let padding = padded(HEADER_BYTES + length) - HEADER_BYTES - length;
        self.small.put_bytes(0, padding);
    }

    /// The slices for a vectored write, in order.
    pub(crate) fn slices(&self) -> Vec<IoSlice<'_>> {
        let mut slices = Vec::with_capacity(self.large.len() * 2 + 1);
        let mut from = 0;
        for (at, payload) in &self.large {
            slices.push(IoSlice::new(&self.small[from..*at]));
            slices.push(IoSlice::new(payload));
            from = *at;
        }
        slices.push(IoSlice::new(&self.small[from..]));
        slices
    }
}

/// `head` is the record up to its payload; its checksum field is skipped.
fn checksum(seed: u32, head: &[u8], payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed);
    hasher.update(&head[..4]);
    hasher.update(&head[8..]);
    hasher.update(payload);
    hasher.finalize()
}

/// Reads the record at the start of `bytes`; its payload shares their memory.
pub(crate) fn decode(bytes: &Bytes, seed: u32) -> Result<DecodedRecord, BadRecord> {
    let total = peek_total(bytes)?;
    if bytes.len() < total {
        return Err(BadRecord::Short);
    }
    let length = be_u32(&bytes[..4]) as usize;
    let body = bytes.slice(HEADER_BYTES..HEADER_BYTES + length);
    if checksum(seed, &bytes[..HEADER_BYTES], &body) != be_u32(&bytes[4..8]) {
        return Err(BadRecord::Checksum);
    }
    let content = content(bytes[16], &body)?;
    Ok(DecodedRecord { group: GroupId(be_u64(&bytes[8..16])), content, total })
}

/// The size, including padding, that the header at the start of `bytes` declares.
pub(crate) fn peek_total(bytes: &[u8]) -> Result<usize, BadRecord> {
    if bytes.len() < HEADER_BYTES {
        return Err(BadRecord::Short);
    }
    Ok(padded(HEADER_BYTES + be_u32(&bytes[..4]) as usize))
}

fn content(kind: u8, body: &Bytes) -> Result<RecordBody, BadRecord> {
    let bare = |length: usize, content| if length == 0 { Ok(content) } else { Err(BadRecord::Incomplete) };
    Ok(match kind {
        ENTRY => RecordBody::Entry(entry(body)?),
        ENTRY_COPY => RecordBody::EntryCopy(entry(body)?),
        VOTE => RecordBody::Meta(MetaRecord::Vote(body.clone())),
        COMMITTED => RecordBody::Meta(MetaRecord::Committed(body.clone())),
        PURGED if body.len() >= 8 => {
            RecordBody::Meta(MetaRecord::Purged { index: be_u64(&body[..8]), log_id: body.slice(8..) })
        }
        TRUNCATED_AFTER if body.len() == 9 => {
            RecordBody::Meta(MetaRecord::TruncatedAfter((body[0] == 1).then(|| be_u64(&body[1..9]))))
        }
        REPLICA if body.len() == 8 => RecordBody::Meta(MetaRecord::Replica(be_u64(body))),
        PURGED | TRUNCATED_AFTER | REPLICA => return Err(BadRecord::Incomplete),
        INSTALL_BEGIN => RecordBody::Meta(MetaRecord::InstallBegin(body.clone())),
        INSTALL_DONE => bare(body.len(), RecordBody::Meta(MetaRecord::InstallDone))?,
        REPLICA_REMOVED => bare(body.len(), RecordBody::Meta(MetaRecord::ReplicaRemoved))?,
        NODE_STATE => RecordBody::Meta(MetaRecord::NodeState(body.clone())),
        unknown => return Err(BadRecord::Kind(unknown)),
    })
}

fn entry(body: &Bytes) -> Result<LogRecord, BadRecord> {
    if body.len() < 16 {
        return Err(BadRecord::Incomplete);
    }
    Ok(LogRecord { index: be_u64(&body[..8]), term: be_u64(&body[8..16]), payload: body.slice(16..) })
}

pub(crate) fn u64_bytes(u64_bytes: u64) -> Bytes {
    Bytes::copy_from_slice(&u64_bytes.to_be_bytes())
}

pub(crate) fn be_u32(bytes: &[u8]) -> u32 {
    u32::from_be_bytes(bytes[..4].try_into().expect("four bytes"))
}

pub(crate) fn be_u64(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes[..8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn contents() -> impl Strategy<Value = RecordBody> {
        let bytes = || proptest::collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from);
        let record = || {
            (any::<u64>(), any::<u64>(), bytes()).prop_map(|(index, term, payload)| LogRecord { index, term, payload })
        };
        prop_oneof![
            record().prop_map(RecordBody::Entry),
            record().prop_map(RecordBody::EntryCopy),
            bytes().prop_map(|b| RecordBody::Meta(MetaRecord::Vote(b))),
            bytes().prop_map(|b| RecordBody::Meta(MetaRecord::Committed(b))),
            (any::<u64>(), bytes()).prop_map(|(index, log_id)| RecordBody::Meta(MetaRecord::Purged { index, log_id })),
            any::<Option<u64>>().prop_map(|last| RecordBody::Meta(MetaRecord::TruncatedAfter(last))),
            bytes().prop_map(|b| RecordBody::Meta(MetaRecord::InstallBegin(b))),
            Just(RecordBody::Meta(MetaRecord::InstallDone)),
            Just(RecordBody::Meta(MetaRecord::ReplicaRemoved)),
            bytes().prop_map(|b| RecordBody::Meta(MetaRecord::NodeState(b))),
            any::<u64>().prop_map(|id| RecordBody::Meta(MetaRecord::Replica(id))),
        ]
    }

    fn written(buffer: &BatchBuffer) -> Bytes {
        buffer.slices().iter().flat_map(|slice| slice.to_vec()).collect::<Vec<u8>>().into()
    }

    proptest! {
        #[test]
        fn record_round_trips(group: u64, content in contents(), seed: u32) {
            let mut buffer = BatchBuffer::default();
            buffer.put_record(GroupId(group), &content, seed);
            let bytes = written(&buffer);
            prop_assert_eq!(bytes.len(), total_bytes(&content, 0));
            prop_assert_eq!(bytes.len() % ALIGNMENT, 0);
            let decoded = decode(&bytes, seed).unwrap();
            prop_assert_eq!(decoded, DecodedRecord { group: GroupId(group), content, total: bytes.len() });
        }

        #[test]
        fn checksum_fails_under_another_epoch(content in contents(), seed: u32, other: u32) {
            prop_assume!(seed != other);
            let mut buffer = BatchBuffer::default();
            buffer.put_record(GroupId(1), &content, seed);
            prop_assert_eq!(decode(&written(&buffer), other), Err(BadRecord::Checksum));
        }
    }

    /// Also tries records with a valid length and checksum.
    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        bolero::check!().with_iterations(4_000).with_max_len(100).for_each(|input: &[u8]| {
            assert!(decode(&Bytes::copy_from_slice(input), 5).is_err(), "random bytes must fail the checksum");
            let Some((kind, body)) = input.split_first() else { return };
            let mut bytes =
                [&(body.len() as u32).to_be_bytes()[..], &[0; 4], &7_u64.to_be_bytes(), &[kind % 12]].concat();
            let checksum = checksum(5, &bytes, body);
            bytes[4..8].copy_from_slice(&checksum.to_be_bytes());
            bytes.extend_from_slice(body);
            bytes.resize(padded(bytes.len()), 0);
            if let Ok(decoded) = decode(&bytes.into(), 5) {
                let mut buffer = BatchBuffer::default();
                buffer.put_record(GroupId(7), &decoded.content, 5);
                assert_eq!(decode(&written(&buffer), 5), Ok(decoded));
            }
        });
    }

    #[test]
    fn large_payload_is_not_copied() {
        let payload = Bytes::from(vec![7; LARGE_BYTES]);
        let content = RecordBody::Entry(LogRecord { index: 1, term: 1, payload: payload.clone() });
        let mut buffer = BatchBuffer::default();
        buffer.put_record(GroupId(1), &content, 5);
        assert!(buffer.slices().iter().any(|slice| slice.as_ptr() == payload.as_ptr()));
        assert_eq!(decode(&written(&buffer), 5).unwrap().content, content);
        assert_eq!(buffer.len(), total_bytes(&content, 0));
    }

    /// The bytes of version 1. A change here is a new version of the segment format.
    #[test]
    fn format_1_golden_bytes() {
        let mut buffer = BatchBuffer::default();
        let payload = Bytes::from_static(b"kvorum");
        buffer.put_record(GroupId(7), &RecordBody::Entry(LogRecord { index: 3, term: 2, payload }), 9);
        buffer.put_record(GroupId(7), &RecordBody::Meta(MetaRecord::TruncatedAfter(Some(2))), 9);
        let hex: String = written(&buffer).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, FIXTURE);
    }

    const FIXTURE: &str = concat!(
        "0000001635661f14000000000000000701000000000000000300000000000000026b766f72756d00",
        "0000000905517e56000000000000000706010000000000000002000000000000"
    );
}
