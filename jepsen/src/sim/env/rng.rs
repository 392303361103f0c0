//! Seeded random number streams, one per purpose.
//!
//! **Invariant.** Streams are independent: an extra client request does not change which node crashes next.

use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::SliceRandom as _};
use std::{ops::Range, time::Duration};

/// One random stream.
pub struct SimRng(SmallRng);

impl SimRng {
    /// The stream for `purpose` under `seed`. Changing a `purpose` string changes the run of every seed.
    pub fn new(seed: u64, purpose: &str) -> Self {
        SimRng(SmallRng::seed_from_u64(xxhash_rust::xxh3::xxh3_64_with_seed(purpose.as_bytes(), seed)))
    }

    /// True with probability `per_mille` / 1000.
    pub fn hits(&mut self, per_mille: u32) -> bool {
        self.0.random_range(0..1_000) < per_mille
    }

    /// A uniform number from a non-empty range.
    pub fn within(&mut self, range: Range<u64>) -> u64 {
        self.0.random_range(range)
    }

    /// A uniform duration in whole milliseconds.
    pub fn millis(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.within(range))
    }

    pub fn pick<'a, T>(&mut self, choices: &'a [T]) -> &'a T {
        &choices[self.0.random_range(0..choices.len())]
    }

    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        items.shuffle(&mut self.0);
    }

    pub fn any(&mut self) -> u64 {
        self.0.random()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_repeat_and_differ_by_purpose() {
        let draw = |seed, purpose| SimRng::new(seed, purpose).any();
        assert_eq!(draw(1, "network"), draw(1, "network"));
        assert_ne!(draw(1, "network"), draw(1, "faults"));
        assert_ne!(draw(1, "network"), draw(2, "network"));
    }
}
