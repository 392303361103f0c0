//! Chooses how much a copier's first pass sends at once.
//!
//! Large pieces save round trips, and the target ingests each as a table file. But the large requests of clients wait
//! behind them, and so do the changes that the copier follows. The size therefore follows the time that a piece takes.

use super::rows::PIECE_BYTES;
use std::time::Duration;

const INITIAL_BYTES: usize = 1 << 20;
const BYTES_MAX: usize = 4 << 20;

/// A piece that takes longer halves the size, and one that takes less than half of this doubles it.
const TIME_MAX: Duration = Duration::from_secs(1);

pub(super) struct PieceSize {
    bytes: usize,
}

impl Default for PieceSize {
    fn default() -> Self {
        PieceSize { bytes: INITIAL_BYTES }
    }
}

impl PieceSize {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adapts to the time in which the target stored a piece.
    pub(super) fn record(&mut self, took: Duration) {
        if took > TIME_MAX {
            self.bytes = PIECE_BYTES.max(self.bytes / 2);
        } else if took < TIME_MAX / 2 {
            self.bytes = BYTES_MAX.min(self.bytes * 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_settles_at_what_a_link_carries_within_the_time() {
        for (bytes_per_second, settled_bytes) in [(100 << 20, 4 << 20), (1_500_000, 1 << 20), (1_000, PIECE_BYTES)] {
            let mut size = PieceSize::default();
            for _ in 0..10 {
                size.record(Duration::from_secs_f64(size.bytes() as f64 / f64::from(bytes_per_second)));
            }
            assert_eq!(size.bytes(), settled_bytes);
        }
    }
}
