//! The rows of the lease table, which transactions read and write like any others.
//!
//! | key | value |
//! |---|---|
//! | `j` · lease u64 | empty: keys may be attached. Puts lock this row, and so never hold up a keep-alive |
//! | `k` · lease u64 · key | empty: an attached key; its version is that of the put |
//! | `l` · lease u64 | a [`Lease`]; its version is that of the last keep-alive |
//! | `m` · lease u64 | empty: the lease has ended, and its keys are being deleted |

use super::{Key, Span, Table};
use crate::{
    codec::{Reader, Writer},
    error::StorageError,
};
use bytes::Bytes;
use kvorum_api::PlacementRange;
use std::sync::Arc;

const FORMAT: u8 = 1;

const OPEN: u8 = b'j';
const ATTACHED: u8 = b'k';
pub(crate) const LIVE: u8 = b'l';
const ENDED: u8 = b'm';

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
        let end = self.0.checked_add(1).map_or(Bytes::from_static(&[LIVE]), |next| LeaseId(next).row(ATTACHED, &[]).1);
        Span::of(Table::Leases, PlacementRange { start: self.row(ATTACHED, &[]).1, end: Some(end) })
    }

    /// The lease of a live or ended row, and whether it is live.
    #[must_use]
    pub fn of_row(key: &[u8]) -> Option<(LeaseId, bool)> {
        let (kind @ (&LIVE | &ENDED), id) = key.split_first()? else { return None };
        Some((LeaseId(u64::from_be_bytes(id.try_into().ok()?)), *kind == LIVE))
    }
}

/// The key that an attachment row names.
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
    fn attachments_are_those_of_one_lease() {
        for id in [LeaseId(1), LeaseId(u64::MAX)] {
            let others = [id.live_row(), id.ended_row(), LeaseId(2).attachment_row(b"\0")];
            assert!(id.attachments().contains(&id.attachment_row(b"\xff")));
            assert!(!others.iter().any(|row| id.attachments().contains(row)));
        }
    }
}
