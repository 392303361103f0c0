//! The bounds of a CP shard: its share of `max_bytes`, the default time to live, and which rows may be evicted.
//!
//! `docs/internals/bounds.md` has the rules. The numbers here decide what `apply` does, so changing one needs a
//! new feature version.
//!
//! **Invariant.** [`Usage::bytes`] is the size of the counted rows, and the candidates cover every counted row that may
//! be evicted and has an expiry.

use crate::{entry::Entry, record};
use bytes::Bytes;
use kvorum_api::{EvictionPolicy, Expiry, Feature, Stamp, Version};

/// What a row counts besides its key, value, descriptor and pages.
pub const ROW_OVERHEAD_BYTES: u64 = 64;

/// A string that exists when a bound is added, and expires within this time, may be a lock and is not evicted.
pub const EXISTING_LOCK_MS_MAX: u64 = 300_000;

/// A string that is created on condition of absence, without an expiry, may be a lock if its value has at most this
/// many bytes. Larger ones stay evictable, so that a cache can be filled in that way.
pub const LOCK_TOKEN_BYTES_MAX: usize = 128;

/// The flag of an *implied expiry*, which never comes and counts as none. Release 0.1.1 logged it as the default time
/// to live of a bound that had none, so stored rows and replayed entries have this bit and the time of their write.
pub const IMPLIED_TTL_MS: u64 = 1 << 50;

const _: () = assert!(kvorum_api::limits::EXPIRES_MS_MAX + kvorum_api::limits::TTL_MS_MAX < IMPLIED_TTL_MS);

/// Beyond this, the two closest spans of candidates become one.
const SPANS_MAX: usize = 8;

/// A split's child may grow by this fraction of its parent's share even if that was full, or an empty child would keep
/// no write.
const CHILD_GROWTH_DIVISOR: u64 = 16;

/// Which rows a shard evicts. Each rule has a number in the log, and never changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EvictionRule {
    /// The policy `safe` below feature version 7, which also evicts rows with an implied expiry. A shard without a
    /// bound has this rule too.
    #[default]
    SafeWithImplied,
    AllKeysLru,
    VolatileLru,
    VolatileTtl,
    NoEviction,
    Safe,
}

impl EvictionRule {
    pub const ALL: &[Self] =
        &[Self::SafeWithImplied, Self::AllKeysLru, Self::VolatileLru, Self::VolatileTtl, Self::NoEviction, Self::Safe];

    /// The rule of a bounded keyspace's policy in a cluster at `feature_version`.
    #[must_use]
    pub fn of(policy: EvictionPolicy, feature_version: u32) -> Self {
        match policy {
            EvictionPolicy::Safe if Feature::SafeEviction.is_in(feature_version) => Self::Safe,
            EvictionPolicy::Safe => Self::SafeWithImplied,
            EvictionPolicy::AllKeysLru => Self::AllKeysLru,
            EvictionPolicy::VolatileLru => Self::VolatileLru,
            EvictionPolicy::VolatileTtl => Self::VolatileTtl,
            _ => Self::NoEviction,
        }
    }
}

/// The bounds of one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BoundSettings {
    /// Of this shard; 0 = no bound.
    pub bytes_max: u64,
    /// For strings that are written without an expiry; 0 = none.
    pub default_ttl_ms: u64,
    /// When they were chosen. Older ones, from a leader with an outdated map, do not replace newer ones.
    pub changed_ms: u64,
    pub eviction: EvictionRule,
}

// The codec of the settings writes the policy.
record!(BoundSettings { bytes_max, default_ttl_ms, changed_ms } skip { eviction: EvictionRule::SafeWithImplied });

/// What a row counts towards the bound; 0 if there is none.
#[must_use]
pub fn row_bytes(key: &[u8], entry: Option<&Entry>) -> u64 {
    let Some(entry) = entry else { return 0 };
    let page_bytes = entry.paging().map_or(0, |paging| paging.page_bytes);
    (ROW_OVERHEAD_BYTES + (key.len() + entry.value_bytes()) as u64).saturating_add(page_bytes)
}

/// Tells which strings may be locks. Only those written under a bound have the flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LockRule {
    /// The shard's last stamp when the bound was added.
    since: Stamp,
    /// Strings from before then that expire by this time count as flagged.
    until_ms: u64,
}

record!(LockRule { since, until_ms });

impl LockRule {
    pub(crate) fn is_lock(&self, entry: &Entry) -> bool {
        // A transaction's own writes have the default version.
        let is_older = entry.version.stamp <= self.since && entry.version != Version::default();
        let is_short = entry.expires_ms.is_some_and(|expires_ms| expires_ms <= self.until_ms);
        entry.is_protected || is_older && is_short && entry.collection.is_none()
    }
}

/// How much a split's child may grow before it evicts. It needs neither a count of its rows nor a share of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Allowance {
    /// What is left of it; negative after writes for which too little could be evicted.
    bytes: i64,
    /// Of the settings that the child has inherited.
    changed_ms: u64,
}

record!(Allowance { bytes, changed_ms });

/// The replicated state of a shard that has a bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The sum of [`row_bytes`] over the counted rows, including expired ones that are not removed yet.
    pub bytes: u64,
    /// Since the bound was added.
    pub evicted_rows: u64,
    /// The first placement key that is not counted yet; `None` once all are.
    pub(crate) uncounted: Option<Bytes>,
    pub(crate) locks: LockRule,
    pub(crate) candidates: Candidates,
    /// Set from a split until the child has counted its rows and has newer settings.
    allowance: Option<Allowance>,
}

record!(Usage { bytes, evicted_rows, uncounted, locks, candidates, allowance });

impl Usage {
    /// The state of a bound that is added at this last stamp and logged time.
    pub(crate) fn starting_at(since: Stamp, time_ms: u64) -> Self {
        let locks = LockRule { since, until_ms: time_ms.saturating_add(EXISTING_LOCK_MS_MAX) };
        let uncounted = Some(Bytes::new());
        Usage { bytes: 0, evicted_rows: 0, uncounted, locks, candidates: Candidates::default(), allowance: None }
    }

    /// The state of a split's child, which counts its rows again and gets half of the room that is free within the
    /// parent's `bounds`. Only the first keeps the count of evictions.
    pub(crate) fn of_child(&self, bounds: BoundSettings, is_first: bool) -> Self {
        let free = self.free_bytes(bounds.bytes_max);
        let bytes = i64::try_from(free / 2 + bounds.bytes_max / CHILD_GROWTH_DIVISOR).unwrap_or(i64::MAX);
        let allowance = Some(Allowance { bytes, changed_ms: bounds.changed_ms });
        let evicted_rows = if is_first { self.evicted_rows } else { 0 };
        let uncounted = Some(Bytes::new());
        Usage { bytes: 0, evicted_rows, uncounted, locks: self.locks, candidates: Candidates::default(), allowance }
    }

    /// What the shard can add within `bytes_max` and its allowance.
    pub(crate) fn free_bytes(&self, bytes_max: u64) -> u64 {
        let free = bytes_max.saturating_sub(self.bytes);
        self.allowance.map_or(free, |allowance| free.min(allowance.bytes.max(0).cast_unsigned()))
    }

    /// By how much `added` more bytes would exceed the allowance; 0 without one.
    pub(crate) fn beyond_allowance(&self, added: u64) -> u64 {
        self.allowance.map_or(0, |allowance| added.saturating_add_signed(allowance.bytes.saturating_neg()))
    }

    /// Ends the allowance once the rows are counted and `bounds` are newer than the split.
    pub(crate) fn review_allowance(&mut self, bounds: BoundSettings) {
        if !self.is_counting() {
            self.allowance.take_if(|allowance| allowance.changed_ms < bounds.changed_ms);
        }
    }

    /// Whether the rows from before the bound are still being counted. Until then it is not enforced.
    #[must_use]
    pub fn is_counting(&self) -> bool {
        self.uncounted.is_some()
    }

    /// Whether there are rows to count, or to evict for `bounds`.
    pub(crate) fn has_work(&self, bounds: BoundSettings) -> bool {
        self.is_counting() || self.bytes > bounds.bytes_max && self.may_have_evictable(bounds.eviction)
    }

    /// If not, no counted row is evictable.
    pub(crate) fn may_have_evictable(&self, policy: EvictionRule) -> bool {
        !self.candidates.spans.is_empty() || policy == EvictionRule::AllKeysLru
    }

    /// Whether a row may be evicted while no transaction holds it.
    pub(crate) fn is_evictable(&self, policy: EvictionRule, entry: &Entry) -> bool {
        let has_lease = entry.number != 0;
        match policy {
            _ if has_lease => false,
            EvictionRule::Safe => {
                let has_ttl = entry.own_expires_ms().is_some_and(|expires_ms| expires_ms != Expiry::LOCK_ROW_MS);
                has_ttl && !self.locks.is_lock(entry)
            }
            EvictionRule::SafeWithImplied => entry.expires_ms.is_some() && !self.locks.is_lock(entry),
            EvictionRule::AllKeysLru => true,
            EvictionRule::VolatileLru | EvictionRule::VolatileTtl => entry.own_expires_ms().is_some(),
            EvictionRule::NoEviction => false,
        }
    }

    /// Another policy has other candidates, which a new count finds.
    pub(crate) fn change_policy(&mut self, policy: EvictionRule) {
        self.candidates = Candidates::default();
        if policy != EvictionRule::NoEviction {
            self.bytes = 0;
            self.uncounted = Some(Bytes::new());
        }
    }

    /// Follows the change of a stored row. The count finds the rows that it has not reached as they are by then.
    pub(crate) fn change_row(
        &mut self,
        policy: EvictionRule,
        key: &[u8],
        before: Option<&Entry>,
        after: Option<&Entry>,
    ) {
        if let Some(allowance) = &mut self.allowance {
            let freed = row_bytes(key, before).wrapping_sub(row_bytes(key, after)).cast_signed();
            allowance.bytes = allowance.bytes.saturating_add(freed);
        }
        if self.uncounted.as_ref().is_some_and(|uncounted| key >= &uncounted[..]) {
            return;
        }
        self.bytes = self.bytes.saturating_sub(row_bytes(key, before));
        if let Some(after) = after {
            self.add_row(policy, key, after);
        }
    }

    pub(crate) fn add_row(&mut self, policy: EvictionRule, key: &[u8], entry: &Entry) {
        self.bytes = self.bytes.saturating_add(row_bytes(key, Some(entry)));
        self.add_candidate(policy, key, entry);
    }

    pub(crate) fn add_candidate(&mut self, policy: EvictionRule, key: &[u8], entry: &Entry) {
        if let Some(expires_ms) = entry.expires_ms
            && self.is_evictable(policy, entry)
        {
            self.candidates.add(expires_ms, key);
        }
    }
}

/// A part of the expiry index: from one of its rows to the end of a millisecond.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExpirySpan {
    pub(crate) from_ms: u64,
    pub(crate) from_key: Bytes,
    pub(crate) until_ms: u64,
}

record!(ExpirySpan { from_ms, from_key, until_ms });

/// The parts of the expiry index that may list evictable rows.
///
/// Eviction consumes them from the front, so it does not pass the same locks and tombstones again. One position would
/// not do: each row with a short time to live would move it back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Candidates {
    /// Ascending, and no two share a millisecond.
    spans: Vec<ExpirySpan>,
}

record!(Candidates { spans });

impl Candidates {
    fn add(&mut self, expires_ms: u64, key: &[u8]) {
        let at = self.spans.partition_point(|span| span.until_ms < expires_ms);
        if let Some(span) = self.spans.get_mut(at)
            && span.from_ms <= expires_ms
        {
            if span.from_ms == expires_ms && key < &span.from_key[..] {
                span.from_key = Bytes::copy_from_slice(key);
            }
            return;
        }
        self.spans.insert(at, ExpirySpan { from_ms: expires_ms, from_key: Bytes::new(), until_ms: expires_ms });
        if self.spans.len() > SPANS_MAX {
            let gap_ms = |at: &usize| self.spans[*at].from_ms.saturating_sub(self.spans[at - 1].until_ms);
            let closest = (1..self.spans.len()).min_by_key(gap_ms).expect("there are several spans");
            self.spans[closest - 1].until_ms = self.spans.remove(closest).until_ms;
        }
    }

    /// The first and the last expiry of most rows. Apply does not use it.
    ///
    /// A few rows with another time to live would make the whole shard look old or young. So the spans beyond a wide
    /// gap are left out if they cover far less time than the others.
    pub(crate) fn extent_ms(&self) -> Option<(u64, u64)> {
        const OUTLIER_RATIO: u128 = 4;
        let width_ms = |span: &ExpirySpan| u128::from(span.until_ms.saturating_sub(span.from_ms)) + 1;
        let total_ms: u128 = self.spans.iter().map(width_ms).sum();
        let mut first_ms = self.spans.first()?.from_ms;
        let mut before_ms = 0;
        for (span, next) in self.spans.iter().zip(&self.spans[1..]) {
            before_ms += width_ms(span);
            let is_wide = u128::from(next.from_ms.saturating_sub(span.until_ms)) * OUTLIER_RATIO > total_ms;
            if is_wide && before_ms * OUTLIER_RATIO < total_ms {
                first_ms = next.from_ms;
            } else if is_wide && (total_ms - before_ms) * OUTLIER_RATIO < total_ms {
                return Some((first_ms, span.until_ms));
            }
        }
        Some((first_ms, self.spans.last()?.until_ms))
    }

    pub(crate) fn take_first(&mut self) -> Option<ExpirySpan> {
        if self.spans.is_empty() { None } else { Some(self.spans.remove(0)) }
    }

    /// Puts back what is left of the span that was taken last.
    pub(crate) fn put_back(&mut self, rest: ExpirySpan) {
        self.spans.insert(0, rest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn short_time_to_live_gets_a_span_of_its_own() {
        let mut candidates = Candidates::default();
        for now_ms in 0..100 {
            candidates.add(now_ms + 3_600_000, b"long");
            candidates.add(now_ms + 60_000, b"short");
        }
        assert_eq!(candidates.spans.len(), SPANS_MAX);
        assert!(candidates.spans.iter().all(|span| span.until_ms - span.from_ms < 100), "{candidates:?}");
    }

    #[test]
    fn extent_ignores_a_few_rows_with_another_time_to_live() {
        let mut candidates = Candidates::default();
        assert_eq!(candidates.extent_ms(), None);
        for expires_ms in (3_600_000..=3_601_000).chain([60_000, 60_010, u64::MAX]) {
            candidates.add(expires_ms, b"k");
        }
        assert_eq!(candidates.extent_ms(), Some((3_600_000, 3_601_000)));
    }

    #[test]
    fn children_divide_the_free_room_also_over_generations() {
        let bounds = BoundSettings { bytes_max: 1_600, default_ttl_ms: 0, changed_ms: 1, ..Default::default() };
        let parent = Usage { bytes: 1_000, uncounted: None, ..Usage::starting_at(Stamp(1), 2) };
        let mut child = parent.of_child(bounds, true);
        assert_eq!(child.beyond_allowance(1_000), 1_000 - (300 + 100));
        assert_eq!(child.of_child(bounds, true).beyond_allowance(1_000), 1_000 - (200 + 100));

        let newer = BoundSettings { changed_ms: 2, ..bounds };
        child.review_allowance(newer);
        child.uncounted = None;
        child.review_allowance(bounds);
        assert!(child.allowance.is_some(), "it needs both a count and newer settings");
        child.review_allowance(newer);
        assert_eq!(child.beyond_allowance(1_000), 0);
    }

    proptest! {
        #[test]
        fn spans_cover_what_was_added(rows in prop::collection::vec((10u64..60, any::<[u8; 1]>()), 0..40)) {
            let mut candidates = Candidates::default();
            candidates.put_back(ExpirySpan { from_ms: 20, from_key: Bytes::from_static(&[128]), until_ms: 22 });
            for (expires_ms, key) in &rows {
                candidates.add(*expires_ms, key);
            }
            let spans = &candidates.spans;
            prop_assert!(spans.len() <= SPANS_MAX && spans.is_sorted_by(|left, right| left.until_ms < right.from_ms));
            for (expires_ms, key) in &rows {
                let covers = |span: &ExpirySpan| {
                    (span.from_ms, &span.from_key[..]) <= (*expires_ms, &key[..]) && *expires_ms <= span.until_ms
                };
                prop_assert!(spans.iter().any(covers));
            }
        }
    }
}
