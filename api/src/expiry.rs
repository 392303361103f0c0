//! When a put's entry expires, and how that is carried in the field `ttl_ms`.

/// Marks a Unix time in `ttl_ms`. No time to live is this long, so the two cannot be confused.
const UNIX_TIME: u64 = 1 << 63;

/// When an entry expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// So many milliseconds after the write is applied.
    After(u64),
    /// At this time, in Unix milliseconds.
    At(u64),
}

impl Expiry {
    /// The time of expiry that flags a row as a lock's, which queries leave out. It is a millisecond of the last day of
    /// the year 9999, and not the last one, which a program might write for "never". Unlike a new field, an expiry is
    /// kept by backups and exports, and means nothing to a client that does not know the flag.
    pub const LOCK_ROW_MS: u64 = 253_402_214_407_101;

    /// Stands for no expiry in the replies and exports of release 0.1.1, and in the rows that were imported from those.
    pub const IMPLIED_MS: u64 = Self::LOCK_ROW_MS + 1;

    /// The time of expiry, unless it is [`Expiry::IMPLIED_MS`].
    #[inline]
    #[must_use]
    pub fn own_ms(expires_ms: Option<u64>) -> Option<u64> {
        expires_ms.filter(|expires_ms| *expires_ms != Self::IMPLIED_MS)
    }

    /// Reads the `ttl_ms` of a put.
    #[must_use]
    pub const fn from_ttl_ms(ttl_ms: u64) -> Self {
        if ttl_ms & UNIX_TIME == 0 { Expiry::After(ttl_ms) } else { Expiry::At(ttl_ms & !UNIX_TIME) }
    }

    /// The `ttl_ms` of a put.
    #[must_use]
    pub const fn ttl_ms(self) -> u64 {
        match self {
            Expiry::After(ms) => ms,
            Expiry::At(ms) => ms | UNIX_TIME,
        }
    }

    /// The time of expiry of a write that is applied at `now_ms`. Both are Unix milliseconds.
    #[must_use]
    pub const fn unix_ms(self, now_ms: u64) -> u64 {
        match self {
            Expiry::After(ms) => now_ms.saturating_add(ms),
            Expiry::At(ms) => ms,
        }
    }
}
