//! Acknowledgement watermark: the contiguous prefix of log records that a peer has acknowledged or got hints for.
//!
//! **Invariant.** The watermark only grows, and every record at or below it was acknowledged. Acknowledgements may
//! arrive out of order.

use std::collections::BTreeSet;

/// The log records acknowledged for one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AckWatermark {
    up_to: u64,
    beyond: BTreeSet<u64>,
}

impl AckWatermark {
    /// Starts with all records up to `up_to` acknowledged.
    pub(crate) fn from(up_to: u64) -> Self {
        AckWatermark { up_to, beyond: BTreeSet::new() }
    }

    /// The last record before the first unacknowledged one.
    pub(crate) fn up_to(&self) -> u64 {
        self.up_to
    }

    /// Acknowledges one record. Returns whether the watermark advanced.
    pub(crate) fn ack(&mut self, index: u64) -> bool {
        if index <= self.up_to {
            return false;
        }
        self.beyond.insert(index);
        let before = self.up_to;
        while self.beyond.first() == Some(&(self.up_to + 1)) {
            self.beyond.pop_first();
            self.up_to += 1;
        }
        self.up_to > before
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn watermark_is_end_of_contiguous_acked_prefix(
            start in 0u64..3,
            acked in proptest::collection::vec(1u64..12, 0..24),
        ) {
            let mut watermark = AckWatermark::from(start);
            let mut all: BTreeSet<u64> = (1..=start).collect();
            for index in acked {
                all.insert(index);
                let expected = (0..).find(|up_to| !all.contains(&(up_to + 1))).unwrap();
                let before = watermark.up_to();
                prop_assert_eq!(watermark.ack(index), expected > before);
                prop_assert_eq!(watermark.up_to(), expected);
            }
        }
    }
}
