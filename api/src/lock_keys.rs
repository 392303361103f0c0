//! The keys that a lock has among the user's rows, each attached to a lease.
//!
//! ```text
//!   NAME/queue/TOKEN                   the holder, with the value that it publishes
//!   NAME/queue/waiting-TICKET-LEASE    a waiter
//! ```
//!
//! They exist so that a transaction can check the holder's key, and a waiter can watch the key before its own. The
//! lease table decides who holds the lock, so deleting them lets no second holder in.

use bytes::Bytes;

const QUEUE: &str = "/queue/";
const WAITING: &str = "/queue/waiting-";

/// What all keys of the lock `name` begin with.
#[must_use]
pub fn prefix(name: &[u8]) -> Bytes {
    [name, QUEUE.as_bytes()].concat().into()
}

/// The key of the holder that has `token`.
#[must_use]
pub fn holder_key(name: &[u8], token: u64) -> Bytes {
    [name, format!("{QUEUE}{token:020}").as_bytes()].concat().into()
}

/// The reverse of [`holder_key`]: the lock's name and the token. `None` for any other key.
#[must_use]
pub fn holder_of(key: &[u8]) -> Option<(&[u8], u64)> {
    let (start, digits) = key.split_last_chunk::<20>()?;
    let name = start.strip_suffix(QUEUE.as_bytes())?;
    let token = str::from_utf8(digits).ok()?.parse().ok()?;
    if holder_key(name, token) == key { Some((name, token)) } else { None }
}

/// Whether `key` has the form of a holder's or a waiter's.
#[must_use]
pub fn is_of_lock(key: &[u8]) -> bool {
    holder_of(key).is_some() || Place::of_key(key).is_some()
}

/// A place in the queue of a lock. Waiters that arrive together may get the same ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// Higher for a later arrival. It starts again when the queue is empty.
    pub ticket: u64,
    /// The waiter's lease.
    pub lease: u64,
}

impl Place {
    /// The key of this waiter for the lock `name`. It is padded, so that a scan lists the waiters in order.
    #[must_use]
    pub fn key(self, name: &[u8]) -> Bytes {
        let Place { ticket, lease } = self;
        [name, format!("{WAITING}{ticket:020}-{lease:016x}").as_bytes()].concat().into()
    }

    /// The reverse of [`Place::key`]: the lock's name and the place. `None` for any other key.
    #[must_use]
    pub fn of_key(key: &[u8]) -> Option<(&[u8], Place)> {
        let (start, numbers) = key.split_last_chunk::<{ 20 + 1 + 16 }>()?;
        let name = start.strip_suffix(WAITING.as_bytes())?;
        let (ticket, lease) = str::from_utf8(numbers).ok()?.split_once('-')?;
        let place = Place { ticket: ticket.parse().ok()?, lease: u64::from_str_radix(lease, 16).ok()? };
        if place.key(name) == key { Some((name, place)) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_back_only_as_what_they_are() {
        let place = Place { ticket: 3, lease: 0xab };
        let waiter = place.key(b"job");
        let holder = holder_key(b"job", 7);
        assert_eq!(waiter, "job/queue/waiting-00000000000000000003-00000000000000ab");
        assert_eq!(holder, "job/queue/00000000000000000007");
        assert_eq!(Place::of_key(&waiter), Some((&b"job"[..], place)));
        assert_eq!(holder_of(&holder), Some((&b"job"[..], 7)));
        assert_eq!(holder_of(&waiter), None);
        assert_eq!(holder_of(b"job/queue/7"), None);
        assert_eq!(Place::of_key(&holder), None);
        assert_eq!(Place::of_key(b"job/queue/waiting-+0000000000000000003-00000000000000ab"), None);
    }
}
