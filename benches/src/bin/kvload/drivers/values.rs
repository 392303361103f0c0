//! Generates incompressible values, a different one for each put.
//!
//! Values are consecutive slices of one random buffer, wrapping around with a shift, so nothing is generated or copied
//! during a measurement. A single value for all keys would favour stores that compress their files.

use bytes::Bytes;
use kvorum_api::limits::VALUE_BYTES_DEFAULT;
use kvorum_benches::payload;
use std::sync::{
    LazyLock,
    atomic::{AtomicUsize, Ordering},
};

/// The number of possible start offsets: a prime, far larger than any store's block size.
const OFFSETS: usize = 2_097_143;

static NOISE: LazyLock<Bytes> = LazyLock::new(|| payload(OFFSETS + VALUE_BYTES_DEFAULT, 1));

/// Bytes handed out so far, over all callers.
static TAKEN: AtomicUsize = AtomicUsize::new(0);

/// Values of one size.
#[derive(Clone, Copy)]
pub struct Values {
    noise: &'static [u8],
    bytes: usize,
}

impl Values {
    /// Values of `bytes` bytes, at most the largest size that a workload allows.
    pub fn of(bytes: usize) -> Self {
        Values { noise: &NOISE, bytes }
    }

    /// A constant one-byte value, for tests that inspect requests.
    #[cfg(test)]
    pub fn always(byte: u8) -> Self {
        Values { noise: vec![byte; OFFSETS].leak(), bytes: 1 }
    }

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
        assert_eq!(all.windows(8).collect::<BTreeSet<_>>().len(), 256 * 256 - 7, "an eight-byte sequence repeats");
        for bytes in [0, 1, VALUE_BYTES_DEFAULT].repeat(5) {
            assert_eq!(Values::of(bytes).next_value().len(), bytes);
        }
    }
}
