//! The keys and ranges that a request reads and writes, and the rule for when two requests conflict.

use super::{Key, Span, Step, Table, Target};
use crate::command::WriteCommand;
use bytes::Bytes;
use kvorum_api::{PlacementRange, Sharding};

/// With at most this many spans or keys, comparing every pair is faster than sorting.
const PAIRWISE_MAX: usize = 16;

/// What a request keeps after its command is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    Nothing,
    /// Shared locks on what it read, and exclusive ones on what it writes.
    Locks,
    /// As shared locks, but it also excludes every other holder, so that its transaction can write without a deadlock.
    Reservation,
    /// The whole shard, for good: it conflicts with every other request.
    Shard,
}

/// The keys and ranges of a request in one shard. Ranges are only read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Footprint {
    pub hold: Hold,
    /// Ascending and distinct, each with whether it is written.
    pub(crate) keys: Vec<(Key, bool)>,
    pub(crate) spans: Vec<Span>,
}

impl Footprint {
    pub(crate) fn new(hold: Hold, mut keys: Vec<(Key, bool)>, spans: Vec<Span>) -> Self {
        // A write sorts before a read of the same key, and so is the one that is kept.
        keys.sort_by(|left, right| left.0.cmp(&right.0).then(right.1.cmp(&left.1)));
        keys.dedup_by(|later, earlier| later.0 == earlier.0);
        Footprint { hold, keys, spans }
    }

    #[must_use]
    pub fn of_steps(steps: &[(u32, Step)], hold: Hold) -> Self {
        let mut keys = Vec::with_capacity(steps.len());
        let mut spans = Vec::new();
        for (_, step) in steps {
            match step.target() {
                Target::Row { table, key, is_write } => keys.push((Key(table, key.clone()), is_write)),
                Target::Span(span) => spans.push(span.clone()),
                Target::Pages(_) => {}
            }
        }
        Footprint::new(hold, keys, spans)
    }

    #[must_use]
    pub fn of_write(write: &WriteCommand) -> Self {
        let keys = write.operations.iter().map(|operation| (Key(Table::Data, operation.key().clone()), true));
        Footprint::new(Hold::Nothing, keys.collect(), Vec::new())
    }

    #[must_use]
    pub fn of_get(key: Bytes) -> Self {
        Footprint::new(Hold::Nothing, vec![(Key(Table::Data, key), false)], Vec::new())
    }

    #[must_use]
    pub fn of_scan(range: PlacementRange) -> Self {
        Footprint::new(Hold::Nothing, Vec::new(), vec![Span::of(Table::Data, range)])
    }

    /// A read of these ranges of the user's keys.
    #[must_use]
    pub fn of_key_ranges(sharding: Sharding, ranges: impl IntoIterator<Item = PlacementRange>) -> Self {
        let is_hashed = sharding.is_hashed();
        let spans = ranges.into_iter().map(|bounds| Span { table: Table::Data, is_hashed, bounds });
        Footprint::new(Hold::Nothing, Vec::new(), spans.collect())
    }

    /// A write of every row of every table.
    #[must_use]
    pub fn whole_shard() -> Self {
        let spans = [Table::Data, Table::Leases].map(|table| Span::of(table, PlacementRange::all()));
        Footprint::new(Hold::Shard, Vec::new(), spans.into())
    }

    #[must_use]
    pub fn has_spans(&self) -> bool {
        !self.spans.is_empty()
    }

    /// Its keys, without those in its ranges.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.iter().map(|(key, _)| key)
    }

    /// The number of its keys and ranges.
    #[must_use]
    pub fn lock_count(&self) -> u32 {
        (self.keys.len() + self.spans.len()) as u32
    }

    /// Whether one of the two must wait for the other.
    #[must_use]
    pub fn conflicts_with(&self, other: &Footprint) -> bool {
        let holds = [self.hold, other.hold];
        holds.contains(&Hold::Shard)
            || self.overlaps(other, holds.contains(&Hold::Reservation) && !holds.contains(&Hold::Nothing))
    }

    /// Whether they share a key that one of them writes, or with `counts_reads`, any key.
    pub(crate) fn overlaps(&self, other: &Footprint, counts_reads: bool) -> bool {
        let (small, large) = if self.keys.len() <= other.keys.len() { (self, other) } else { (other, self) };
        let shares_key = small.keys.iter().any(|(key, is_write)| {
            let found = large.keys.binary_search_by(|(other, _)| other.cmp(key));
            found.is_ok_and(|at| counts_reads || *is_write || large.keys[at].1)
        });
        shares_key
            || covers_key(&self.spans, &other.keys, counts_reads)
            || covers_key(&other.spans, &self.keys, counts_reads)
            || counts_reads && self.spans.iter().any(|left| other.spans.iter().any(|right| may_overlap(left, right)))
    }
}

/// Whether a span contains a key that is written, or with `counts_reads`, any key.
fn covers_key(spans: &[Span], keys: &[(Key, bool)], counts_reads: bool) -> bool {
    let counted = || keys.iter().filter(|(_, is_write)| counts_reads || *is_write).map(|(key, _)| key);
    if spans.len().min(keys.len()) <= PAIRWISE_MAX {
        return spans.iter().any(|span| counted().any(|key| span.contains(key)));
    }
    for is_hashed in [false, true] {
        let mut spans = spans.iter().filter(|span| span.is_hashed == is_hashed).peekable();
        let Some(first) = spans.peek() else { continue };
        let mut sorted: Vec<(Table, &[u8])> = counted().map(|key| (key.0, first.bounded_part(&key.1))).collect();
        sorted.sort_unstable();
        for span in spans {
            let at = sorted.partition_point(|key| *key < (span.table, &span.bounds.start[..]));
            if sorted.get(at).is_some_and(|(table, key)| *table == span.table && span.bounds.contains(key)) {
                return true;
            }
        }
    }
    false
}

fn may_overlap(left: &Span, right: &Span) -> bool {
    let shared = left.bounds.intersection(&right.bounds);
    left.table == right.table && (left.is_hashed != right.is_hashed || shared.contains(&shared.start))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn footprint() -> impl Strategy<Value = Footprint> {
        let key = |number: u8| Bytes::from(vec![number]);
        let keys = (0u8..8, any::<bool>()).prop_map(move |(at, is_write)| (Key(Table::Data, key(at)), is_write));
        let spans = (0u8..8, 0u8..8).prop_map(move |(start, end)| {
            Span::of(Table::Data, PlacementRange { start: key(start), end: Some(key(end)) })
        });
        (prop::collection::vec(keys, 0..4), prop::collection::vec(spans, 0..2))
            .prop_map(|(keys, spans)| Footprint::new(Hold::Locks, keys, spans))
    }

    proptest! {
        #[test]
        fn search_of_many_spans_agrees_with_a_check_of_every_pair(
            keys in prop::collection::vec(any::<([u8; 3], bool)>(), 17..24),
            spans in prop::collection::vec((0u8..255, any::<bool>(), any::<bool>()), 17..24),
            counts_reads: bool,
        ) {
            let key = |(bytes, is_write): ([u8; 3], bool)| (Key(Table::Data, bytes.to_vec().into()), is_write);
            let keys: Vec<_> = keys.into_iter().map(key).collect();
            let span = |(start, is_hashed, is_data): (u8, bool, bool)| Span {
                table: if is_data { Table::Data } else { Table::Leases },
                is_hashed,
                bounds: PlacementRange { start: vec![start].into(), end: Some(vec![start + 1].into()) },
            };
            let spans: Vec<_> = spans.into_iter().map(span).collect();
            let expected = spans.iter().any(|span| {
                keys.iter().any(|(key, is_write)| (counts_reads || *is_write) && span.contains(key))
            });
            prop_assert_eq!(covers_key(&spans, &keys, counts_reads), expected);
        }

        #[test]
        fn overlap_agrees_with_a_check_of_every_key(left in footprint(), right in footprint(), counts_reads: bool) {
            let access = |footprint: &Footprint, key: &Key| {
                let named = footprint.keys.iter().find(|(own, _)| own == key).map(|(_, is_write)| *is_write);
                named.or(footprint.spans.iter().any(|span| span.contains(key)).then_some(false))
            };
            let expected = (0u8..8).map(|at| Key(Table::Data, Bytes::from(vec![at]))).any(|key| {
                access(&left, &key).zip(access(&right, &key)).is_some_and(|(a, b)| counts_reads || a || b)
            });
            prop_assert_eq!(left.overlaps(&right, counts_reads), expected);
        }
    }
}
