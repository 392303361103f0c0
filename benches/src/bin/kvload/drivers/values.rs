//! What is put: another value each time, that no compression makes smaller.
//!
//! ```text
//!   noise, made once   ├─ value ─┼─ value ─┼─ value ─┼ … ┤   and round again, a little further on
//! ```
//!
//! **Invariant.** Values are slices: none is made or copied while a cell is measured. One value for all keys would
//! spare a store that compresses its files most of its writing, and the others nothing.

use bytes::Bytes;
use kvorum_api::limits::VALUE_BYTES_DEFAULT;
use kvorum_benches::payload;
use std::sync::{
    LazyLock,
    atomic::{AtomicUsize, Ordering},
};

/// Places at which a value may begin: far more than a block of any store holds, and a prime.
const OFFSETS: usize = 2_097_143;

static NOISE: LazyLock<Bytes> = LazyLock::new(|| payload(OFFSETS + VALUE_BYTES_DEFAULT, 1));

/// Bytes handed out, to all callers together.
static TAKEN: AtomicUsize = AtomicUsize::new(0);

/// Values of one size.
#[derive(Clone, Copy)]
pub struct Values {
    noise: &'static [u8],
    bytes: usize,
}

impl Values {
    /// Of so many bytes each, as many as a workload may have at most.
    pub fn of(bytes: usize) -> Self {
        Values { noise: &NOISE, bytes }
    }

    /// That one byte each time, for tests that look at what is sent.
    #[cfg(test)]
    pub fn always(byte: u8) -> Self {
        Values { noise: vec![byte; OFFSETS].leak(), bytes: 1 }
    }

    /// The next one.
    pub fn next_value(self) -> Bytes {
        let offset = TAKEN.fetch_add(self.bytes, Ordering::Relaxed) % OFFSETS;
        Bytes::from_static(&self.noise[offset..offset + self.bytes])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn values_have_the_requested_size_and_do_not_overlap() {
        let all: Vec<u8> = (0..256).flat_map(|_| Values::of(256).next_value()).collect();
        assert_eq!(all.windows(8).collect::<BTreeSet<_>>().len(), 256 * 256 - 7, "eight bytes are there twice");
        for bytes in [0, 1, VALUE_BYTES_DEFAULT].repeat(5) {
            assert_eq!(Values::of(bytes).next_value().len(), bytes);
        }
    }
}
