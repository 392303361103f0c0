//! The rows of the [lease table](super::lease) that order the waiters of locks and count their tokens. They need
//! feature version 7.
//!
//! | key | value |
//! |---|---|
//! | `f` · 0 u64 | the last fencing token of the keyspace, in decimal |
//! | `f` · 1 u64 | empty: its version is that of the last time that the counter was raised to the clock |
//! | `g` · length u64 · name · ticket u64 · lease u64 | empty: a waiter, at the version of its key |
//!
//! Ticket and lease are stored inverted, so that a forward scan finds the nearest earlier waiter first.

use super::{Key, Span, Table};
use bytes::Bytes;
use kvorum_api::{PlacementRange, lock_keys::Place};

const WAITER: u8 = b'g';

#[must_use]
pub fn counter_row() -> Key {
    Key(Table::Leases, Bytes::from_static(b"f\0\0\0\0\0\0\0\0"))
}

#[must_use]
pub fn raise_row() -> Key {
    Key(Table::Leases, Bytes::from_static(b"f\0\0\0\0\0\0\0\x01"))
}

/// The row of a waiter for the lock `name`.
#[must_use]
pub fn row(name: &[u8], place: Place) -> Key {
    let length = (name.len() as u64).to_be_bytes();
    let key = [&[WAITER][..], &length, name, &(!place.ticket).to_be_bytes(), &(!place.lease).to_be_bytes()].concat();
    Key(Table::Leases, key.into())
}

/// The reverse of [`row`].
#[must_use]
pub fn place_of(row: &[u8]) -> Option<Place> {
    let (rest, lease) = row.split_last_chunk()?;
    let ticket = rest.last_chunk()?;
    Some(Place { ticket: !u64::from_be_bytes(*ticket), lease: !u64::from_be_bytes(*lease) })
}

/// The waiters before `place`, or all of them, latest first.
#[must_use]
pub fn before(name: &[u8], place: Option<Place>) -> Span {
    let after = |place| Bytes::from([&row(name, place).1[..], &[0]].concat());
    let start = after(place.unwrap_or(Place { ticket: u64::MAX, lease: u64::MAX }));
    Span::of(Table::Leases, PlacementRange { start, end: Some(after(Place { ticket: 0, lease: 0 })) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_have_golden_bytes() {
        let place = Place { ticket: 1, lease: 2 };
        let key = [&b"g\0\0\0\0\0\0\0\x01x"[..], &[0xff; 7], &[0xfe], &[0xff; 7], &[0xfd]].concat();
        assert_eq!(row(b"x", place).1, key);
        assert_eq!(place_of(&key), Some(place));
    }

    #[test]
    fn span_has_the_earlier_waiters_of_one_lock() {
        let own = Place { ticket: 5, lease: 5 };
        let earlier = before(b"x", Some(own));
        assert!(earlier.contains(&row(b"x", Place { ticket: 4, lease: 9 })));
        assert!(earlier.contains(&row(b"x", Place { ticket: 5, lease: 4 })));
        assert!(!earlier.contains(&row(b"x", own)));
        assert!(!earlier.contains(&row(b"x", Place { ticket: 6, lease: 1 })));
        assert!(before(b"x", None).contains(&row(b"x", own)));
        assert!(!before(b"x", None).contains(&row(b"y", own)));
    }
}
