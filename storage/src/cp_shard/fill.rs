//! How much of its shares of the keyspace's bound and history limit a shard uses. Nothing here does I/O.

use super::{ShardState, uses::UseSummary};
use crate::record;

/// The times by which a shard removes rows to make room: uses or expiries for a bound, and stamps for history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgeRange {
    pub oldest_ms: u64,
    pub newest_ms: u64,
}

record!(AgeRange { oldest_ms, newest_ms });

/// A shard's use of one limit, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardFill {
    /// Of the settings that it has applied.
    pub changed_ms: u64,
    pub share: u64,
    pub used: u64,
    /// What its writes need beyond `used`; 0 if they ask for no room. The leader's node fills it in.
    pub wanted: u64,
    pub is_counting: bool,
    /// `None` if it can remove nothing.
    pub ages: Option<AgeRange>,
}

record!(ShardFill { changed_ms, share, used, wanted, is_counting, ages });

/// The bytes that a shard can add before it evicts, refuses or trims.
#[derive(Clone, Copy, Debug)]
pub struct Headroom {
    pub free: u64,
    pub share: u64,
}

impl ShardFill {
    pub(super) fn of_bound(state: &ShardState, reserved_bytes: u64, uses: &UseSummary) -> Self {
        let settings = state.bound_settings();
        let mut fill = ShardFill { changed_ms: settings.changed_ms, share: settings.bytes_max, ..ShardFill::default() };
        if let Some(usage) = &state.usage {
            fill.used = usage.bytes.saturating_add(reserved_bytes);
            fill.is_counting = usage.is_counting();
            fill.ages = usage.candidates.extent_ms().map(|(oldest_ms, newest_ms)| AgeRange { oldest_ms, newest_ms });
            if uses.is_enabled() {
                fill.ages = uses.ages(state, fill.ages);
            }
        }
        fill
    }

    pub(super) fn of_history(state: &ShardState) -> Self {
        let settings = state.history_settings();
        let mut fill = ShardFill { changed_ms: settings.changed_ms, share: settings.bytes_max, ..ShardFill::default() };
        if let Some(history) = &state.history {
            fill.used = history.bytes();
            let ends = history.buckets.first().zip(history.buckets.last());
            fill.ages = ends.map(|(first, last)| AgeRange { oldest_ms: first.end.ms(), newest_ms: last.end.ms() });
        }
        fill
    }
}

impl Headroom {
    /// The headroom of the bound, before reservations, and that of history.
    #[inline]
    pub(super) fn of(state: &ShardState) -> [Option<Self>; 2] {
        let Some(settings) = &state.settings else { return [None; 2] };
        if state.sealed.is_some() || (settings.range.start.is_empty() && settings.range.end.is_none()) {
            return [None; 2];
        }
        let share = settings.bounds.bytes_max;
        let bound = state.usage.as_ref().map(|usage| Headroom { free: usage.free_bytes(share), share });
        let share = settings.history.bytes_max;
        let history = state.history.as_ref().filter(|_| share > 0);
        let history = history.map(|history| Headroom { free: share.saturating_sub(history.bytes()), share });
        [bound, history]
    }
}
