//! The replicated state of a shard that records: its floor, its holds, and the size of its undo rows.
//!
//! Sizes are counted in a few buckets by stamp. So `apply` finds the floor that meets the byte limit without reading a
//! row, and each replica can sweep at its own pace.
//!
//! **Invariant.** The floor is at most the shard's last stamp, and below the end of every bucket.

use super::{
    CLOCK_ERROR_MS_MIN, FloorCause, HistoryRefusal, HistorySettings, Moment, NamedHold,
    holds::{Holds, TransientHold},
};
use crate::planted;
use kvorum_api::Stamp;
use std::sync::Arc;

/// The byte limit removes a bucket at a time, which is about a sixteenth of the history or less.
const BUCKETS_MAX: usize = 32;

/// Beyond this, the oldest two clock errors count as one.
const CLOCK_ERRORS_MAX: usize = 8;

/// How often within `keep_ms` an idle shard is due, at most.
const WAKES_MAX: u64 = 16;

/// The size of some undo rows, whose stamps are at most `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bucket {
    pub(crate) end: Stamp,
    pub(crate) bytes: u64,
}

/// Times at which writes may have got the stamps of a later time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockError {
    pub(crate) from_ms: u64,
    pub(crate) until_ms: u64,
}

/// What a shard keeps of its past.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    pub(crate) floor: Stamp,
    pub(crate) floor_cause: FloorCause,
    /// Ascending.
    pub(crate) buckets: Vec<Bucket>,
    pub(crate) clock_errors: Vec<ClockError>,
    /// Stored in a row of their own, so that a write neither copies nor hashes them.
    pub(crate) holds: Arc<Holds>,
}

impl History {
    pub(crate) fn starting_at(floor: Stamp) -> Self {
        History {
            floor,
            floor_cause: FloorCause::Start,
            buckets: Vec::new(),
            clock_errors: Vec::new(),
            holds: Arc::default(),
        }
    }

    /// The history of a split's child. It counts half the bytes, since it may get half the limit.
    pub(crate) fn of_child(&self) -> Self {
        let mut child = self.clone();
        for bucket in &mut child.buckets {
            bucket.bytes = bucket.bytes.div_ceil(2);
        }
        child
    }

    /// The oldest stamp that can be read.
    #[must_use]
    pub fn floor(&self) -> Stamp {
        self.floor
    }

    #[must_use]
    pub fn floor_cause(&self) -> FloorCause {
        self.floor_cause
    }

    /// The size of the undo rows and their index, before compression. It may include some just below the floor.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.buckets.iter().map(|bucket| bucket.bytes).sum()
    }

    #[must_use]
    pub fn named_holds(&self) -> &[NamedHold] {
        &self.holds.named
    }

    /// Until when, in logged time, transient holds keep `stamp`.
    #[must_use]
    pub fn transient_expiry_ms(&self, stamp: Stamp) -> Option<u64> {
        self.holds.transient_expiry_ms(stamp)
    }

    /// Whether any change is above `stamp`, which must not be below the floor.
    pub(crate) fn has_changes_above(&self, stamp: Stamp) -> bool {
        self.buckets.last().is_some_and(|bucket| bucket.end > stamp)
    }

    /// Whether a moment is still kept.
    pub(crate) fn check(&self, at: Moment) -> Result<(), HistoryRefusal> {
        // A hold above the stamp was made by a delayed copy of its command, after the snapshot had ended.
        if let Some(id) = at.hold
            && self.holds.named[self.holds.find(id, None)?].stamp > at.stamp
        {
            return Err(HistoryRefusal::NoHold);
        }
        if at.stamp < self.floor && !planted!("floor-ignored") {
            return Err(HistoryRefusal::BelowFloor { floor: self.floor, cause: self.floor_cause });
        }
        // A snapshot is a cut by stamps, which no clock can tear. Only a time can be mistaken.
        let is_held_since = |from_ms| {
            let is_own = |hold: &TransientHold| (Stamp::from_ms(from_ms)..=at.stamp).contains(&hold.stamp);
            at.hold.is_some() || self.holds.transient.iter().any(is_own)
        };
        match self.clock_errors.iter().find(|error| (error.from_ms..=error.until_ms).contains(&at.stamp.ms())) {
            Some(&ClockError { from_ms, until_ms }) if !is_held_since(from_ms) => {
                Err(HistoryRefusal::ClockError { from_ms, until_ms })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// The logged time at which a hold ends or undo rows age out.
    pub(crate) fn due_ms(&self, settings: HistorySettings) -> Option<u64> {
        let hold_ms = self.holds.first_expiry_ms();
        let Some(oldest) = self.buckets.first() else { return hold_ms };
        if self.holds.oldest().is_some_and(|held| held < oldest.end) {
            return hold_ms;
        }
        let step_ms = (settings.keep_ms / WAKES_MAX).max(1_000);
        let aged_ms = (oldest.end.ms() + 1).saturating_add(settings.floor_age_ms());
        let aged_ms = aged_ms.div_ceil(step_ms).saturating_mul(step_ms);
        Some(aged_ms.min(hold_ms.unwrap_or(u64::MAX)))
    }

    /// Counts the undo rows of one log entry, whose highest stamp is `end`.
    pub(crate) fn count(&mut self, end: Stamp, bytes: u64) {
        match self.buckets.last_mut() {
            // Transactions are resolved out of the order of their stamps.
            Some(last) if last.end >= end => last.bytes += bytes,
            Some(_) | None => self.buckets.push(Bucket { end, bytes }),
        }
        if self.buckets.len() <= BUCKETS_MAX {
            return;
        }
        let pair_bytes = |at: &usize| self.buckets[at - 1].bytes + self.buckets[*at].bytes;
        let at = (1..self.buckets.len()).min_by_key(pair_bytes).expect("there are several buckets");
        self.buckets[at].bytes += self.buckets[at - 1].bytes;
        self.buckets.remove(at - 1);
    }

    /// Notes it if the shard's stamps or logged time are far ahead of the leader's clock. Either may be the wrong one.
    pub(crate) fn check_clock(&mut self, clock_ms: u64, shard_ms: u64) {
        if shard_ms.saturating_sub(clock_ms) <= CLOCK_ERROR_MS_MIN {
            return;
        }
        match self.clock_errors.last_mut() {
            Some(newest) if clock_ms <= newest.until_ms => {
                *newest = ClockError { from_ms: newest.from_ms.min(clock_ms), until_ms: shard_ms };
            }
            Some(_) | None => self.clock_errors.push(ClockError { from_ms: clock_ms, until_ms: shard_ms }),
        }
        if self.clock_errors.len() > CLOCK_ERRORS_MAX {
            let oldest = self.clock_errors.remove(0);
            self.clock_errors[0].from_ms = self.clock_errors[0].from_ms.min(oldest.from_ms);
        }
    }

    /// Ends the holds that are due at `time_ms`, and raises the floor as far as the holds and `settings` demand.
    pub(crate) fn advance(&mut self, settings: HistorySettings, time_ms: u64, last: Stamp) {
        if self.holds.first_expiry_ms().is_some_and(|expires_ms| expires_ms <= time_ms) {
            Arc::make_mut(&mut self.holds).expire(time_ms);
        }
        let mut floor = self.holds.oldest().unwrap_or(last).min(last);
        if settings.keep_ms > 0 {
            floor = floor.min(Stamp::from_ms(time_ms.saturating_sub(settings.floor_age_ms())));
        }
        self.raise_floor(floor, FloorCause::Age);
        while self.bytes() > settings.bytes_limit() {
            self.raise_floor(self.buckets[0].end, FloorCause::Bytes);
        }
    }

    pub(crate) fn raise_floor(&mut self, floor: Stamp, cause: FloorCause) {
        if floor > self.floor {
            self.floor = floor;
            self.floor_cause = cause;
        }
        let floor = self.floor;
        self.buckets.retain(|bucket| bucket.end > floor);
        self.clock_errors.retain(|error| error.until_ms >= floor.ms());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_limit_cuts_little_more_than_it_must() {
        let settings = HistorySettings { keep_ms: u64::MAX, bytes_max: 100_000, changed_ms: 0 };
        let mut history = History::starting_at(Stamp(0));
        for number in 1..20_000 {
            history.count(Stamp(number), 100);
            history.advance(settings, 0, Stamp(number));
            assert_eq!(history.bytes(), 100 * (number - history.floor().0));
            assert!((90_000.min(100 * number)..=100_000).contains(&history.bytes()), "{}", history.bytes());
            assert!(history.buckets.len() <= BUCKETS_MAX);
        }
        assert_eq!(history.floor_cause(), FloorCause::Bytes);
    }

    #[test]
    fn idle_shard_is_due_a_few_times_and_then_never() {
        let settings = HistorySettings { keep_ms: 86_400_000, bytes_max: 0, changed_ms: 0 };
        let mut history = History::starting_at(Stamp(0));
        for minute in 1..=1_440 {
            history.count(Stamp::from_ms(minute * 60_000), 100);
        }
        let mut wakes = 0;
        while let Some(due_ms) = history.due_ms(settings) {
            history.advance(settings, due_ms, Stamp::from_ms(settings.keep_ms));
            wakes += 1;
            assert!(wakes <= WAKES_MAX + 1);
        }
        assert_eq!(history.bytes(), 0);
    }

    #[test]
    fn many_clock_errors_stay_refused() {
        let mut history = History::starting_at(Stamp(0));
        for hour in 1..30 {
            history.check_clock(hour * 3_600_000, hour * 3_600_000 + 60_000);
        }
        assert_eq!(history.clock_errors.len(), CLOCK_ERRORS_MAX);
        let check = |ms| history.check(Moment { stamp: Stamp::from_ms(ms), hold: None });
        assert!((1..30).all(|hour| check(hour * 3_600_000 + 30_000).is_err()));
        assert_eq!(check(28 * 3_600_000 + 60_001), Ok(()));
    }
}
