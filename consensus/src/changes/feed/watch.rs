//! One watch on one replica: filters the change feed, and keeps a position from which any replica can continue.
//!
//! ```text
//!   open(position) ─▶ replay up to the snapshot ─▶ rest of the snapshot ─▶ replay ─▶ follow
//!                     (only keys already sent)     (if one is under way)
//! ```
//!
//! **Invariant.** CP: every matching change once, in order. AP: every matching write, or a newer one of its key, at
//! least once, and never an older version of a key after a newer one. `docs/internals/watch.md` has the argument.

use super::{Change, ChangeKind, Changes, FeedError, Point, Subscription};
use bytes::Bytes;
use kvorum_api::{Dot, KeyFilter, MergeRule, Mode, PlacementRange, ReadError, Sharding, VersionVector, WatchPosition};
use kvorum_storage::{
    Entry,
    changelog::{ChangeSource, RowSnapshot, SourceError},
    cp_shard::{Row, ScanRange},
    planted,
};
use std::collections::BTreeMap;

/// Bytes of changes or rows that one update is made from.
const UPDATE_BYTES: usize = 256 << 10;
/// Rows of a snapshot in one update.
const UPDATE_ROWS_MAX: usize = 1_024;
/// Bytes of values that are looked up for one update. Changes past it are reported without their value.
const FILLED_BYTES_MAX: usize = 32 << 20;

/// What a watch reports.
#[derive(Clone, Debug)]
pub struct WatchSpec {
    /// Which keys.
    pub filter: KeyFilter,
    /// How the keyspace places them.
    pub sharding: Sharding,
    /// Whether values matter: a replayed change that was stored without one then gets it from the row, if it can.
    pub wants_values: bool,
}

/// Where a watch starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchStart {
    /// After the replica's newest change.
    Now,
    /// With the current rows.
    Snapshot,
    /// Where it was before, on any replica.
    At(WatchPosition),
}

impl WatchStart {
    /// Where a child with this range is followed from, after [`FeedError::Split`].
    #[must_use]
    pub fn in_child(&self, range: &PlacementRange) -> Self {
        match self {
            WatchStart::At(position) => WatchStart::At(position.in_child(range)),
            WatchStart::Now | WatchStart::Snapshot => self.clone(),
        }
    }
}

/// A change, or a row of the snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// The change. A row of the snapshot is an insert with seq 0.
    pub change: Change,
    /// Whether it is a row of the snapshot.
    pub is_initial: bool,
    /// AP with last-writer-wins: the write behind the change.
    pub dot: Option<Dot>,
}

/// The next step of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchUpdate {
    /// In order; may be empty.
    pub events: Vec<WatchEvent>,
    /// The position after them.
    pub position: WatchPosition,
    /// The newest progress mark that these events complete.
    pub mark: Option<u64>,
}

/// A watch on one replica.
pub struct ShardWatch {
    subscription: Subscription,
    spec: WatchSpec,
    position: WatchPosition,
    /// The rows still to send, once they are pinned.
    snapshot: Option<Box<RowSnapshot>>,
    /// AP: until the feed covers this, the subscriber may hold versions that are newer than its changes.
    catching_up_to: Option<VersionVector>,
    /// AP: a superseded change was skipped, and its successor lies below this seq.
    superseded_until: u64,
    /// A progress mark, and the seq that completes it.
    mark: Option<(u64, u64)>,
}

impl ShardWatch {
    /// Starts a watch. In CP, pass a read barrier first: else `Now` may lie in the past.
    ///
    /// # Errors
    /// [`FeedError::Truncated`] if the position is too old for this replica; `SessionNotCovered` if the replica lacks
    /// what the subscriber has seen already; [`FeedError::Split`] if only the shard's children have more for it.
    pub async fn open(mut subscription: Subscription, spec: WatchSpec, start: WatchStart) -> Result<Self, FeedError> {
        let head = subscription.head();
        let mut position = match &start {
            WatchStart::At(position) => position.clone(),
            WatchStart::Now | WatchStart::Snapshot => Self::position_at(&head, subscription.mode),
        };
        if start == WatchStart::Snapshot {
            position.delivered = VersionVector::new();
            position.required = VersionVector::new();
            position.snapshot_after = Some(Bytes::new());
        }
        if position.snapshot_after.is_some() {
            // The rows still to come must be no older than the changes that will not be sent again.
            position.required.join(&position.delivered);
        }
        if planted!("watch-resumes-anywhere") {
            position.required = VersionVector::new();
        }
        let is_ahead = position.snapshot_after.is_some() && position.next_seq > head.next_seq;
        if is_ahead || matches!(start, WatchStart::At(_)) && !head.vector.covers(&position.required) {
            let why = "this replica lacks changes that the watch has delivered".to_owned();
            return Err(ReadError::SessionNotCovered { shard: subscription.shard, why }.into());
        }
        let is_new =
            position.snapshot_after.as_ref().is_some_and(Bytes::is_empty) || !matches!(start, WatchStart::At(_));
        if head.is_sealed && (is_new || position.next_seq >= head.next_seq) {
            return Err(FeedError::Split);
        }
        let needs_no_replay = is_new
            || planted!("watch-skips-replay")
            || subscription.mode == Mode::Ap && position.delivered.covers(&head.upper_bound());
        let from = match needs_no_replay {
            true => head,
            false => {
                let next_seq = position.next_seq;
                let delivered = position.delivered.clone();
                subscription.blocking(move |source| source.locate(next_seq, &delivered)).await?
            }
        };
        subscription.reader.seek(from.next_seq);
        let catching_up_to = (!from.vector.covers(&position.required)).then(|| position.required.clone());
        Ok(ShardWatch { subscription, spec, position, snapshot: None, catching_up_to, superseded_until: 0, mark: None })
    }

    /// The position of a watch that starts at `point`.
    #[must_use]
    pub fn position_at(point: &Point, mode: Mode) -> WatchPosition {
        let mut position = WatchPosition::default();
        match mode {
            Mode::Cp => position.next_seq = point.next_seq,
            // Required too: a replica that lacks one of these writes could deliver an older one of its key, and the
            // newer one would never follow.
            Mode::Ap => {
                position.delivered = point.upper_bound();
                position.required = point.upper_bound();
            }
        }
        position
    }

    /// The position after the last update.
    #[must_use]
    pub fn position(&self) -> &WatchPosition {
        &self.position
    }

    /// Which keys it reports.
    #[must_use]
    pub fn filter(&self) -> &KeyFilter {
        &self.spec.filter
    }

    /// The replica's seq that it reads next.
    #[must_use]
    pub fn next_seq(&self) -> u64 {
        self.subscription.next_seq()
    }

    /// Queues a progress mark. Call it after a read barrier that began after the mark arrived. A newer mark replaces
    /// one that is not complete yet. A sealed shard drops it, since its children may have acknowledged writes.
    pub fn mark(&mut self, mark: u64) {
        let head = self.subscription.head();
        if !head.is_sealed {
            self.mark = Some((mark, head.next_seq));
        }
    }

    /// Whether [`ShardWatch::next`] has work to do.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.mark.is_some() || self.position.snapshot_after.is_some() || self.subscription.reader.has_more()
    }

    /// Waits until [`ShardWatch::is_ready`]. Cancel-safe.
    pub async fn ready(&mut self) {
        if !self.is_ready() {
            self.subscription.wait().await;
        }
    }

    /// Moves ahead to a point of this replica's feed. The caller has checked that no change in between matches.
    pub fn skip_to(&mut self, point: &Point) {
        if point.next_seq > self.next_seq() && self.position.snapshot_after.is_none() {
            self.subscription.reader.seek(point.next_seq);
            self.advance(point);
        }
    }

    /// Releases the engine view of the initial rows. The rest is read from a new one, as after a resumption.
    pub fn unpin_rows(&mut self) {
        self.snapshot = None;
    }

    /// The next update, without waiting for new changes. Not cancel-safe.
    ///
    /// # Errors
    /// The changelog was trimmed past this watch, or the replica cannot serve. After [`FeedError::Split`] the children
    /// continue from [`ShardWatch::position`].
    pub async fn next(&mut self) -> Result<WatchUpdate, FeedError> {
        let events = match self.position.snapshot_after.clone() {
            Some(after) => Box::pin(self.next_of_snapshot(after)).await?,
            None => self.next_changes(u64::MAX).await?,
        };
        let reached = if self.position.snapshot_after.is_none() { self.next_seq() } else { 0 };
        let mark = self.mark.take_if(|(_, seq)| reached >= self.superseded_until.max(*seq)).map(|(mark, _)| mark);
        Ok(WatchUpdate { events, position: self.position.clone(), mark })
    }

    async fn next_of_snapshot(&mut self, after: Bytes) -> Result<Vec<WatchEvent>, FeedError> {
        let mut snapshot = match self.snapshot.take() {
            Some(snapshot) => snapshot,
            None => {
                let PlacementRange { start, end } = self.spec.filter.placement_range(self.spec.sharding);
                let start = if after.is_empty() { start } else { start.max([&after[..], &[0]].concat().into()) };
                match self.subscription.pin_rows(ScanRange { start, end, ..ScanRange::default() }).await {
                    // The children have the other rows, but only this shard has the changes of those that were sent.
                    Err(FeedError::Split) if !after.is_empty() => return self.next_changes(u64::MAX).await,
                    pinned => Box::new(pinned?),
                }
            }
        };
        let point = snapshot.point.clone();
        if !after.is_empty() && self.next_seq() < point.next_seq {
            // Brings the keys that were sent before up to the snapshot.
            self.snapshot = Some(snapshot);
            return self.next_changes(point.next_seq).await;
        }
        self.subscription.reader.seek(point.next_seq);
        self.advance(&point);
        self.position.required.join(&point.upper_bound());
        let read = move |_: &dyn ChangeSource| Ok((snapshot.next(UPDATE_BYTES, UPDATE_ROWS_MAX)?, snapshot));
        let (rows, snapshot) = if self.spec.filter.is_prefix {
            self.subscription.background(read).await?
        } else {
            self.subscription.blocking(read).await?
        };
        // The position reaches the client, which may not be allowed to know of keys outside its filter.
        let last_match = rows.iter().rev().map(|row| &row.key).find(|key| self.matches(key));
        self.position.snapshot_after = (!rows.is_empty()).then(|| last_match.cloned().unwrap_or(after));
        self.snapshot = (!rows.is_empty()).then_some(snapshot);
        Ok(rows.into_iter().filter(|row| self.matches(&row.key)).map(initial_event).collect())
    }

    async fn next_changes(&mut self, until_seq: u64) -> Result<Vec<WatchEvent>, FeedError> {
        if planted!("watch-skips-parent-tail") && self.subscription.is_sealed() {
            let end = self.subscription.head();
            if self.next_seq() < end.next_seq {
                self.subscription.seek(end.next_seq);
                self.advance(&end);
                return Ok(Vec::new());
            }
        }
        let changes = self.subscription.read(UPDATE_BYTES, until_seq).await?;
        let (mut events, suspect) = self.select(&changes);
        if suspect > 0 || self.spec.wants_values && events.iter().any(lacks_value) {
            events = Box::pin(self.compare_with_rows(events, suspect, changes.first_seq)).await?;
        }
        if self.subscription.mode == Mode::Ap && !events.is_empty() {
            self.position.required.join(&changes.end.upper_bound());
        }
        self.advance(&changes.end);
        Ok(events)
    }

    /// The matching changes, and how many of them, from the first on, may be older than what the subscriber holds.
    fn select(&mut self, changes: &Changes) -> (Vec<WatchEvent>, usize) {
        let mut events = Vec::new();
        let mut suspect = 0;
        for batch in &changes.batches {
            for (place, change) in batch.changes.iter().enumerate() {
                let dot = batch.dots.get(place).copied();
                let is_new = change.seq >= changes.first_seq && dot.is_none_or(|dot| !self.position.delivered.has(dot));
                let is_sent = self.position.snapshot_after.as_ref().is_none_or(|after| change.key <= *after);
                if is_new && is_sent && self.matches(&change.key) {
                    events.push(WatchEvent { change: change.clone(), is_initial: false, dot });
                }
            }
            if let Some(required) = &self.catching_up_to {
                suspect = events.len();
                if batch.end.vector.covers(required) {
                    self.catching_up_to = None;
                }
            }
        }
        (events, suspect)
    }

    /// Drops those of the first `suspect` events that are superseded, and fills in values that were not stored.
    async fn compare_with_rows(
        &mut self,
        events: Vec<WatchEvent>,
        suspect: usize,
        first_seq: u64,
    ) -> Result<Vec<WatchEvent>, FeedError> {
        let wants_values = self.spec.wants_values;
        let required = self.position.required.clone();
        let compare = move |source: &dyn ChangeSource| {
            let all = events.len();
            let mut kept = Vec::with_capacity(events.len());
            let mut filled_bytes = 0;
            let mut last_seqs: BTreeMap<Bytes, u64> =
                events[..suspect].iter().map(|event| (event.change.key.clone(), 0)).collect();
            let mut has_read_ahead = false;
            for (place, mut event) in events.into_iter().enumerate() {
                let needs_value = wants_values && lacks_value(&event) && filled_bytes < FILLED_BYTES_MAX;
                if place < suspect || needs_value {
                    let row = source.current_row(&event.change.key)?;
                    let is_current = match &row {
                        Some(row) => is_current(&event.change, row),
                        None if place >= suspect => false,
                        // The row was collected, so only the changelog knows whether this was its last change.
                        None => {
                            if !std::mem::replace(&mut has_read_ahead, true) {
                                read_ahead(source, first_seq, &required, &mut last_seqs)?;
                            }
                            last_seqs[&event.change.key] <= event.change.seq
                        }
                    };
                    if is_current {
                        // CRDT states with one version may differ, so only a plain value can stand in for the image.
                        let value = row.filter(|row| needs_value && row.rule == MergeRule::Lww);
                        filled_bytes += value.as_ref().and_then(|row| row.value.as_ref()).map_or(0, Bytes::len);
                        event.change.new = event.change.new.or(value);
                    } else if place < suspect {
                        continue;
                    }
                }
                kept.push(event);
            }
            let superseded_until = (kept.len() < all).then(|| source.next_seq());
            Ok((kept, superseded_until))
        };
        let (events, superseded_until) = self.subscription.blocking(compare).await?;
        self.superseded_until = superseded_until.unwrap_or(self.superseded_until);
        Ok(events)
    }

    fn advance(&mut self, point: &Point) {
        match self.subscription.mode {
            Mode::Cp if planted!("watch-position-behind") => self.position.next_seq = point.next_seq.max(2) - 1,
            Mode::Cp => self.position.next_seq = self.position.next_seq.max(point.next_seq),
            // A skipped change counts as delivered only once its successor is.
            Mode::Ap if point.next_seq >= self.superseded_until => self.position.delivered.join(&point.vector),
            Mode::Ap => {}
        }
        self.catching_up_to.take_if(|required| point.vector.covers(required));
    }

    fn matches(&self, placement: &Bytes) -> bool {
        self.spec.filter.matches(&self.spec.sharding.key(placement))
    }
}

fn lacks_value(event: &WatchEvent) -> bool {
    event.change.new.is_none() && matches!(event.change.kind, ChangeKind::Insert | ChangeKind::Modify)
}

/// Whether the row is still what the change made it.
fn is_current(change: &Change, row: &Entry) -> bool {
    let is_delete = matches!(change.kind, ChangeKind::Remove | ChangeKind::RemoveAbsent);
    change.new.as_ref().map_or(change.has_versions_of(row) && row.is_deleted() == is_delete, |new| row == new)
}

/// Notes the seq of the last change of each key, from `from_seq` until the changelog covers `required`. The subscriber
/// holds nothing newer than these changes.
fn read_ahead(
    source: &dyn ChangeSource,
    mut from_seq: u64,
    required: &VersionVector,
    last_seqs: &mut BTreeMap<Bytes, u64>,
) -> Result<(), SourceError> {
    let head = source.next_seq();
    while from_seq < head {
        let changes = source.read_stored(from_seq, head, UPDATE_BYTES)?;
        for change in changes.iter() {
            if let Some(seq) = last_seqs.get_mut(&change.key) {
                *seq = change.seq;
            }
        }
        from_seq = if changes.end.vector.covers(required) { head } else { changes.end.next_seq };
    }
    Ok(())
}

fn initial_event(Row { key, entry }: Row) -> WatchEvent {
    let change = Change {
        seq: 0,
        is_last_of_batch: true,
        transaction: None,
        kind: ChangeKind::Insert,
        key,
        version: entry.version,
        request: None,
        principal: Bytes::new(),
        time_ms: 0,
        touch: entry.touch.clone(),
        new: Some(entry),
        old: None,
        pages: None,
        evicted: None,
    };
    WatchEvent { change, is_initial: true, dot: None }
}
