//! Predicts the size of a read, which is known only once its values are in memory.

use super::SMALL_BYTES_MAX;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The expected size at which a batch of gets is full.
const BATCH_BYTES: usize = 2 << 20;

/// A decaying maximum of recent sizes. It is 0 while they are small, and is then never written.
#[derive(Debug, Default)]
pub struct SizeEstimate {
    bytes: AtomicUsize,
}

impl SizeEstimate {
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Whether so many gets should be read before any more are added to them.
    #[inline]
    pub fn fills_batch(&self, count: usize) -> bool {
        count * self.bytes() >= BATCH_BYTES
    }

    /// Notes a value that may be read later.
    #[inline]
    pub fn raise(&self, bytes: usize) {
        if bytes > SMALL_BYTES_MAX {
            self.bytes.fetch_max(bytes, Relaxed);
        }
    }

    /// Notes that `count` reads returned `bytes` together.
    #[inline]
    pub fn record(&self, count: usize, bytes: usize) {
        let before = self.bytes();
        if before > 0 || bytes > count * SMALL_BYTES_MAX {
            let after = (bytes / count.max(1)).max(before - before / 16);
            self.bytes.store(if after > SMALL_BYTES_MAX { after } else { 0 }, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_rises_at_once_and_decays_to_zero() {
        let estimate = SizeEstimate::default();
        estimate.record(32, 32 * SMALL_BYTES_MAX);
        assert_eq!(estimate.bytes(), 0);
        estimate.record(2, 2 << 20);
        assert_eq!(estimate.bytes(), 1 << 20);
        estimate.record(1, 10);
        assert!(estimate.fills_batch(3));
        for _ in 0..100 {
            estimate.record(1, 10);
        }
        assert_eq!(estimate.bytes(), 0);
    }
}
