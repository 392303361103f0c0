//! Send times of acknowledged appends, from which the leader lease and staleness bounds are measured.
//!
//! ```text
//!   sent t1 ───▶ follower acknowledges ───▶ recorded here: t1
//!   created t2 (delayed or in flight): not covered by the ack of t1
//! ```
//!
//! openraft tracks such times too, but infers from log ids which append a reply belongs to. These are taken around the
//! call itself, so that no proof of a read rests on that inference.
//!
//! **Invariant.** The time recorded for a replica is never later than the send time of an append it acknowledged, and
//! counts only in that term.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Per replica: the latest term it acknowledged, and the send time of the latest append it acknowledged in that term.
#[derive(Debug, Default)]
pub(crate) struct AckTimes(Mutex<BTreeMap<u64, (u64, Instant)>>);

impl AckTimes {
    /// Records that `replica` acknowledged an append of `term` that was sent at `sent`.
    pub(crate) fn record(&self, replica: u64, term: u64, sent: Instant) {
        let mut times = self.0.lock();
        let newest = times.entry(replica).or_insert((term, sent));
        *newest = (*newest).max((term, sent));
    }

    /// The send time of the latest append of `term` that `replica` acknowledged.
    pub(crate) fn in_term(&self, term: u64, replica: u64) -> Option<Instant> {
        self.0.lock().get(&replica).filter(|(of, _)| *of == term).map(|(_, sent)| *sent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn keeps_latest_acknowledged_send_time_per_term() {
        let ack_times = AckTimes::default();
        let first = Instant::now();
        let later = first + Duration::from_millis(10);
        assert_eq!(ack_times.in_term(3, 2), None);
        ack_times.record(2, 3, later);
        ack_times.record(2, 3, first);
        assert_eq!(ack_times.in_term(3, 2), Some(later), "a reordered ack must not move the time back");
        assert_eq!(ack_times.in_term(4, 2), None);
        assert_eq!(ack_times.in_term(3, 1), None);
        ack_times.record(2, 4, first);
        assert_eq!(
            (ack_times.in_term(3, 2), ack_times.in_term(4, 2)),
            (None, Some(first)),
            "a new term replaces the old one"
        );
        ack_times.record(2, 3, later);
        assert_eq!(ack_times.in_term(4, 2), Some(first), "an ack from an older term is ignored");
    }
}
