//! The rows of the lease table, which transactions read and write like any others. The queues of locks are
//! [there too](super::lock_queue).
//!
//! | key | value |
//! |---|---|
//! | `h` · length u64 · name | a [`Claim`] on the lock of that name; void once its lease has ended |
//! | `i` · lease u64 · name | empty: a lock that the lease awaits, or claims at this version; or its [`Release`] |
//! | `j` · lease u64 | empty: keys may be attached. Puts lock this row, and so never hold up a keep-alive |
//! | `k` · lease u64 · key | empty: an attached key; its version is that of the put |
//! | `l` · lease u64 | a [`Lease`]; its version is that of the last keep-alive |
//! | `m` · lease u64 | empty: the lease has ended, and its keys are being deleted |
//! | `n` · 0 u64 | a [`Checkpoint`] of how long leases have gone without a keep-alive |

use super::{Key, Span, Table};
use crate::{
    codec::{Reader, Writer, field::Field},
    error::StorageError,
    message, record,
};
use bytes::Bytes;
use kvorum_api::{PlacementRange, Version};
use std::sync::Arc;

const FORMAT: u8 = 1;

const CLAIM: u8 = b'h';
const CLAIMED: u8 = b'i';
const OPEN: u8 = b'j';
const ATTACHED: u8 = b'k';
pub(crate) const LIVE: u8 = b'l';
const ENDED: u8 = b'm';
pub(crate) const CHECKPOINT_KEY: &[u8] = b"n\0\0\0\0\0\0\0\0";

/// The id of a lease, unique in its keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseId(pub u64);

impl std::fmt::Display for LeaseId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl LeaseId {
    fn row(self, kind: u8, rest: &[u8]) -> Key {
        Key(Table::Leases, [&[kind][..], &self.0.to_be_bytes(), rest].concat().into())
    }

    #[must_use]
    pub fn open_row(self) -> Key {
        self.row(OPEN, &[])
    }

    #[must_use]
    pub fn live_row(self) -> Key {
        self.row(LIVE, &[])
    }

    #[must_use]
    pub fn ended_row(self) -> Key {
        self.row(ENDED, &[])
    }

    #[must_use]
    pub fn attachment_row(self, key: &[u8]) -> Key {
        self.row(ATTACHED, key)
    }

    #[must_use]
    pub fn attachments(self) -> Span {
        self.rows(ATTACHED)
    }

    #[must_use]
    pub fn claimed_row(self, name: &[u8]) -> Key {
        self.row(CLAIMED, name)
    }

    #[must_use]
    pub fn claimed_rows(self) -> Span {
        self.rows(CLAIMED)
    }

    fn rows(self, kind: u8) -> Span {
        let end = match self.0.checked_add(1) {
            Some(next) => LeaseId(next).row(kind, &[]).1,
            None => vec![kind + 1].into(),
        };
        Span::of(Table::Leases, PlacementRange { start: self.row(kind, &[]).1, end: Some(end) })
    }

    /// The lease of a live or ended row, and whether it is live.
    #[must_use]
    pub fn of_row(key: &[u8]) -> Option<(LeaseId, bool)> {
        let (kind @ (&LIVE | &ENDED), id) = key.split_first()? else { return None };
        Some((LeaseId(u64::from_be_bytes(id.try_into().ok()?)), *kind == LIVE))
    }
}

/// The key that an attachment row names, or the lock that a claimed row does.
#[must_use]
pub fn attached_key(row: &Bytes) -> Bytes {
    row.slice(1 + 8..)
}

/// The rows of all live leases.
#[must_use]
pub fn live_rows() -> Span {
    Span::of(Table::Leases, PlacementRange { start: Bytes::from_static(&[LIVE]), end: Some(vec![ENDED].into()) })
}

/// What is granted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    pub ttl_ms: u64,
    /// The user who asked for it.
    pub owner: Option<Arc<str>>,
    /// Tells apart the credentials of one user; only the server interprets it.
    pub scope: u128,
}

impl Lease {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 64);
        writer.u64(self.ttl_ms);
        writer.u128(self.scope);
        writer.principal(self.owner.as_deref());
        writer.finish()
    }

    /// The reverse of [`Lease::encode`].
    ///
    /// # Errors
    /// Unknown format or malformed bytes.
    pub fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("lease", bytes, FORMAT)?;
        let lease = Lease { ttl_ms: reader.u64()?, scope: reader.u128()?, owner: reader.principal()? };
        reader.end()?;
        Ok(lease)
    }
}

/// The lease that a lock's name is reserved for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim(pub LeaseId);

impl Claim {
    #[must_use]
    pub fn row(name: &[u8]) -> Key {
        Key(Table::Leases, [&[CLAIM][..], &(name.len() as u64).to_be_bytes(), name].concat().into())
    }

    #[must_use]
    pub fn encode(self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 8);
        writer.u64(self.0.0);
        writer.finish()
    }

    /// The reverse of [`Claim::encode`].
    ///
    /// # Errors
    /// Unknown format or malformed bytes.
    pub fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("lock claim", bytes, FORMAT)?;
        let lease = LeaseId(reader.u64()?);
        reader.end()?;
        Ok(Claim(lease))
    }
}

/// The token with which a lease last held a lock that it has unlocked. Needs feature version 7.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    pub token: u64,
}

record!(Release { token });
message!(Release, FORMAT, "lock release");

/// Pairs of a version and an age in milliseconds, newest first: every live row up to that version is at least so old.
/// That stays true, because a shard's versions grow in the order of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint(pub Vec<(Version, u64)>);

impl Checkpoint {
    #[must_use]
    pub fn row() -> Key {
        Key(Table::Leases, Bytes::from_static(CHECKPOINT_KEY))
    }

    /// The least age of a live row with this version.
    #[must_use]
    pub fn age_ms(&self, version: Version) -> u64 {
        let covering = self.0.iter().filter(|(newest, _)| version <= *newest);
        covering.map(|(_, age_ms)| *age_ms).max().unwrap_or(0)
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 64);
        self.0.put(&mut writer);
        writer.finish()
    }

    /// The reverse of [`Checkpoint::encode`].
    ///
    /// # Errors
    /// Unknown format or malformed bytes.
    pub fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("lease checkpoint", bytes, FORMAT)?;
        let ages = Field::get(&mut reader)?;
        reader.end()?;
        Ok(Checkpoint(ages))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_golden_bytes() {
        let lease = Lease { ttl_ms: 2, owner: Some("u".into()), scope: 3 };
        let fixture = [&[1][..], &[0; 7], &[2], &[0; 15], &[3], &[0, 0, 0, 1, b'u']].concat();
        assert_eq!(lease.encode(), fixture);
        assert_eq!(Lease::decode(fixture.into()).unwrap(), lease);
        assert_eq!(LeaseId(5).attachment_row(b"x").1, b"k\0\0\0\0\0\0\0\x05x"[..]);
    }

    #[test]
    fn claim_and_checkpoint_golden_bytes() {
        assert_eq!(Claim::row(b"x").1, b"h\0\0\0\0\0\0\0\x01x"[..]);
        assert_eq!(LeaseId(5).claimed_row(b"x").1, b"i\0\0\0\0\0\0\0\x05x"[..]);
        assert_eq!(Claim(LeaseId(5)).encode(), [1, 0, 0, 0, 0, 0, 0, 0, 5][..]);
        assert_eq!(Release { token: 6 }.encode(), [1, 0, 0, 0, 0, 0, 0, 0, 6][..]);
        assert_eq!(Release::decode(Release { token: 6 }.encode()).unwrap(), Release { token: 6 });
        let checkpoint = Checkpoint(vec![(Version { stamp: kvorum_api::Stamp(7), ..Version::default() }, 9)]);
        let fixture = [&[1, 0, 0, 0, 1][..], &[0; 7], &[7], &[0; 16], &[0; 7], &[9]].concat();
        assert_eq!(checkpoint.encode(), fixture);
        assert_eq!(Checkpoint::decode(fixture.into()).unwrap(), checkpoint);
    }

    #[test]
    fn fuzz_claims_and_checkpoints_are_rejected_or_round_trip() {
        let valid = [Claim(LeaseId(5)).encode(), Checkpoint(vec![(Version::default(), 9)]).encode()];
        bolero::check!().with_iterations(1_000).with_max_len(40).for_each(|input: &[u8]| {
            for bytes in valid.iter().flat_map(|valid| crate::mutate::raw_and_mutated(valid, input)) {
                if let Ok(claim) = Claim::decode(bytes.clone()) {
                    assert_eq!(claim.encode(), bytes);
                }
                if let Ok(checkpoint) = Checkpoint::decode(bytes.clone()) {
                    assert_eq!(checkpoint.encode(), bytes);
                }
            }
        });
    }

    #[test]
    fn attachments_are_those_of_one_lease() {
        for id in [LeaseId(1), LeaseId(u64::MAX)] {
            let others = [id.live_row(), id.ended_row(), LeaseId(2).attachment_row(b"\0")];
            assert!(id.attachments().contains(&id.attachment_row(b"\xff")));
            assert!(!others.iter().any(|row| id.attachments().contains(row)));
        }
    }
}
