//! A CP shard's persistent state besides its rows, and its encoding.
//!
//! ```text
//!   position  │ 1 │ flags │ term, index? │ batch │ membership … │                        local
//!   state     │ 1 │ flags │ last version │ next seq │ logged time │ horizon │ hash │ drop epoch? │     replicated
//!             │ settings? │ history? │ page counts? │ usage? │ cancelled split? │ sealed? │ rebuild? │
//!   changelog │ 1 │ oldest seq │ bytes │                                                local
//! ```
//!
//! **Invariant.** `state` holds only what all replicas agree on at a position. Replica-local data is in separate
//! records, so that a snapshot can leave it out.

use crate::{
    bounds::{BoundSettings, Usage},
    codec::{
        Reader, Writer,
        field::Field,
        flag,
        history::decode_holds,
        settings::{put_settings, settings, settings_bytes},
    },
    command::Settings,
    engine::{Batch, ColumnFamily, Direction, View},
    error::StorageError,
    fence::Fence,
    history::{History, HistoryRefusal, HistorySettings, Moment},
    journal::BatchNumber,
    keys::{self, MetaKind},
    pages::PageCounts,
    split::{Rebuild, Sealed},
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, LogPosition, OperatorId, PlacementRange, ShardId, Version};
use std::sync::Arc;

/// The format of the three records this build writes.
const FORMAT: u8 = 1;

const HAS_POSITION: u8 = 1;
const HAS_SETTINGS: u8 = 1;
const HAS_DROP_EPOCH: u8 = 2;
const HAS_HISTORY: u8 = 4;
const HAS_PAGES: u8 = 8;
const HAS_USAGE: u8 = 16;
const HAS_CANCELLED_SPLIT: u8 = 32;
const IS_SEALED: u8 = 64;
const HAS_REBUILD: u8 = 128;

/// The seq of a shard's first change.
const FIRST_SEQ: u64 = 1;

/// The identity of a CP shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardSpec {
    pub shard: ShardId,
    pub keyspace: KeyspaceId,
}

/// A replica's applied position and membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppliedState {
    /// The last entry applied; `None` = nothing yet.
    pub position: Option<LogPosition>,
    /// The journal batch that held it.
    pub batch: BatchNumber,
    /// The newest membership applied, as the consensus crate encoded it (with its own log id); empty = none yet.
    pub membership: Bytes,
}

impl AppliedState {
    /// As stored under the position key.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 1 + 16 + 8 + self.membership.len());
        writer.u8(if self.position.is_some() { HAS_POSITION } else { 0 });
        if let Some(position) = self.position {
            writer.position(position);
        }
        writer.u64(self.batch.0);
        writer.rest(&self.membership);
        writer.finish()
    }

    /// The reverse of [`AppliedState::encode`].
    ///
    /// # Errors
    /// Unknown format or malformed bytes.
    pub fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("position", bytes, FORMAT)?;
        let flags = reader.flags(HAS_POSITION)?;
        let position = if flags & HAS_POSITION != 0 { Some(reader.position()?) } else { None };
        Ok(AppliedState { position, batch: BatchNumber(reader.u64()?), membership: reader.rest() })
    }

    /// Reads the applied position from a view.
    pub(super) fn in_view(view: &dyn View, shard: ShardId) -> Result<Self, StorageError> {
        let stored = view.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::Position, shard))?;
        stored.map_or_else(|| Ok(AppliedState::default()), AppliedState::decode)
    }
}

/// A shard's replicated state besides its rows, with its applied position and changelog bounds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardState {
    pub applied: AppliedState,
    /// The highest version assigned.
    pub last_version: Version,
    /// The shard's logged time in Unix milliseconds: the only time used for expiry and request-id ages.
    pub logged_time_ms: u64,
    /// Request ids first sent before this are permanently too old. It never decreases, even if the window grows, so
    /// that an evicted id cannot become valid again.
    pub request_horizon_ms: u64,
    /// When the next entry expires, in logged time.
    pub next_expiry_ms: Option<u64>,
    /// Chained over everything applied: equal at equal positions on every replica.
    pub rolling_hash: u128,
    /// Replicated settings; `None` until the first `Configure` is applied.
    pub settings: Option<Settings>,
    /// Counts the freezes for a drop of the keyspace, and their ends.
    pub drop_epoch: u64,
    /// Set while the shard records undo rows.
    pub history: Option<History>,
    pub pages: PageCounts,
    /// Set while the shard has a bound.
    pub usage: Option<Box<Usage>>,
    /// No `Seal` of this or an earlier operator is applied.
    pub cancelled_split: Option<OperatorId>,
    /// Set once the shard has split.
    pub sealed: Option<Arc<Sealed>>,
    /// Set while a child of a split derives its expiry index and page count from its rows.
    pub rebuild: Option<Box<Rebuild>>,
    /// The oldest change this replica still has.
    pub change_oldest_seq: u64,
    /// The seq the next change will get.
    pub change_next_seq: u64,
    /// Bytes of the changes this replica still has.
    pub change_bytes: u64,
    /// Whether a snapshot is being installed: reads and applies are refused.
    pub is_installing: bool,
}

impl Default for ShardState {
    fn default() -> Self {
        ShardState {
            applied: AppliedState::default(),
            last_version: Version::default(),
            logged_time_ms: 0,
            request_horizon_ms: 0,
            next_expiry_ms: None,
            rolling_hash: 0,
            settings: None,
            drop_epoch: 0,
            history: None,
            change_oldest_seq: FIRST_SEQ,
            change_next_seq: FIRST_SEQ,
            change_bytes: 0,
            is_installing: false,
            usage: None,
            pages: PageCounts::default(),
            cancelled_split: None,
            sealed: None,
            rebuild: None,
        }
    }
}

impl ShardState {
    /// The placement keys that the shard owns; `None` until the first `Configure` is applied, and once it is sealed.
    #[must_use]
    pub fn range(&self) -> Option<&PlacementRange> {
        if self.sealed.is_some() {
            return None;
        }
        self.settings.as_ref().map(|settings| &settings.range)
    }

    /// Whether the shard is a child of a split whose expiry index or page count is not complete yet.
    #[must_use]
    pub fn is_rebuilding(&self) -> bool {
        self.rebuild.is_some()
    }

    /// The first placement key that the expiry index may lack.
    pub(super) fn unindexed(&self) -> Option<&Bytes> {
        self.rebuild.as_ref()?.unindexed.as_ref()
    }

    /// The engine key of the first page that the page count lacks.
    pub(super) fn uncounted_page(&self) -> Option<&Bytes> {
        self.rebuild.as_ref()?.uncounted_page.as_ref()
    }

    /// Fails with `OutOfRange` if the shard has split.
    #[inline]
    pub(super) fn check_unsealed(&self) -> Result<(), StorageError> {
        match &self.sealed {
            Some(sealed) => Err(StorageError::OutOfRange { epoch: sealed.epoch() }),
            None => Ok(()),
        }
    }

    /// Whether the shard refuses new intents and commit records, because its keyspace is being dropped.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        !self.drop_epoch.is_multiple_of(2)
    }

    #[inline]
    #[must_use]
    pub fn fence(&self) -> Fence {
        self.settings.as_ref().map(|settings| settings.fence).unwrap_or_default()
    }

    /// Whether this state can show a moment. On a replica that lags, any refusal but `BelowFloor` may be outdated.
    ///
    /// # Errors
    /// Why it cannot; `NotReached` only if there is no other reason.
    pub fn check_moment(&self, at: Moment) -> Result<(), HistoryRefusal> {
        self.check_kept(at)?;
        if at.stamp > self.last_version.stamp {
            return Err(HistoryRefusal::NotReached);
        }
        Ok(())
    }

    pub(super) fn check_kept(&self, at: Moment) -> Result<(), HistoryRefusal> {
        match (&self.history, at.hold) {
            (Some(history), _) => history.check(at),
            (None, Some(_)) => Err(HistoryRefusal::NoHold),
            (None, None) => Err(HistoryRefusal::NotRecorded),
        }
    }

    /// Fails with `OutOfRange` if the shard is configured and does not own a placement key.
    #[inline]
    pub(super) fn check_owns(&self, key: &[u8]) -> Result<(), StorageError> {
        self.check_unsealed()?;
        match &self.settings {
            Some(settings) if !settings.range.contains(key) => Err(StorageError::OutOfRange { epoch: settings.epoch }),
            Some(_) | None => Ok(()),
        }
    }

    /// The logged time at which a `Maintain` next has an effect: an entry expires, a hold ends, or history ages out.
    /// It is 0 while the shard [has cleanup](ShardState::has_cleanup).
    #[must_use]
    pub fn next_due_ms(&self) -> Option<u64> {
        if self.has_cleanup() {
            return Some(0);
        }
        let history_ms = self.history.as_ref().and_then(|history| history.due_ms(self.history_settings()));
        self.next_expiry_ms.into_iter().chain(history_ms).min()
    }

    /// Whether there are pages to sweep, rows to count or index, or some to evict to shrink the shard to its bound.
    #[must_use]
    pub fn has_cleanup(&self) -> bool {
        self.pages.marks > 0
            || self.is_rebuilding()
            || self.usage.as_ref().is_some_and(|usage| usage.has_work(self.bound_settings()))
    }

    pub(super) fn bound_settings(&self) -> BoundSettings {
        self.settings.as_ref().map(|settings| settings.bounds).unwrap_or_default()
    }

    pub(super) fn history_settings(&self) -> HistorySettings {
        self.settings.as_ref().map(|settings| settings.history).unwrap_or_default()
    }

    /// Ends the holds that are due and raises the floor. Stops recording once nothing asks for it.
    pub(super) fn advance_history(&mut self) {
        let settings = self.history_settings();
        let Some(history) = &mut self.history else { return };
        history.advance(settings, self.logged_time_ms, self.last_version.stamp);
        if settings.keep_ms == 0 && history.holds.is_empty() {
            self.history = None;
        }
    }

    /// Decodes a state record. What other records hold has its default value.
    pub(super) fn of_record(record: Bytes) -> Result<Self, StorageError> {
        let mut state = ShardState::default();
        state.decode_replicated(record)?;
        Ok(state)
    }

    /// Reads the state from a view, except for `next_expiry_ms`. A shard without a position is empty.
    pub(super) fn in_view(view: &dyn View, spec: ShardSpec) -> Result<Self, StorageError> {
        let state = Self::stored_in(view, spec)?;
        Ok(if state.applied.position.is_some() { state } else { ShardState::default() })
    }

    /// As [`ShardState::in_view`], also for the state of kept rows or of an unfinished install.
    pub(super) fn stored_in(view: &dyn View, spec: ShardSpec) -> Result<Self, StorageError> {
        let mut state = ShardState { applied: AppliedState::in_view(view, spec.shard)?, ..ShardState::default() };
        if let Some(bytes) = view.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::State, spec.shard))? {
            state.decode_replicated(bytes)?;
        }
        if let Some(history) = &mut state.history
            && let Some(bytes) = view.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::Holds, spec.shard))?
        {
            history.holds = Arc::new(decode_holds(bytes)?);
        }
        if let Some(bytes) = view.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::ChangelogBounds, spec.shard))? {
            let mut reader = Reader::open("changelog bounds", bytes, FORMAT)?;
            state.change_oldest_seq = reader.u64()?;
            state.change_bytes = reader.u64()?;
            reader.end()?;
        }
        Ok(state)
    }

    /// The earliest time in a view's expiry index.
    pub(super) fn first_expiry(view: &dyn View, shard: ShardId) -> Result<Option<u64>, StorageError> {
        let mut cursor = view.cursor(ColumnFamily::Meta, keys::meta_range(MetaKind::Expiry, shard), Direction::Forward);
        Ok(cursor.next()?.map(|(key, _)| keys::parse_expiry_key(&key).0))
    }

    /// Adds the three records to a batch.
    pub(super) fn put_into(&self, batch: &mut Batch, shard: ShardId) {
        batch.put(ColumnFamily::Meta, keys::meta_key(MetaKind::Position, shard), self.applied.encode());
        batch.put(ColumnFamily::Meta, keys::meta_key(MetaKind::State, shard), self.encode_replicated());
        self.put_changelog_bounds_into(batch, shard);
    }

    /// Adds the changelog bounds to a batch.
    pub(super) fn put_changelog_bounds_into(&self, batch: &mut Batch, shard: ShardId) {
        let mut writer = Writer::new(FORMAT, 16);
        writer.u64(self.change_oldest_seq);
        writer.u64(self.change_bytes);
        batch.put(ColumnFamily::Meta, keys::meta_key(MetaKind::ChangelogBounds, shard), writer.finish());
    }

    /// Advances the logged time, which never decreases, and the request-id horizon with it.
    pub(super) fn raise_time(&mut self, time_ms: u64) {
        self.logged_time_ms = self.logged_time_ms.max(time_ms);
        self.request_horizon_ms = self.request_horizon_at(time_ms);
    }

    /// What `request_horizon_ms` is once the logged time has been raised to `time_ms`.
    pub(super) fn request_horizon_at(&self, time_ms: u64) -> u64 {
        let Some(settings) = &self.settings else { return self.request_horizon_ms };
        self.request_horizon_ms.max(self.logged_time_ms.max(time_ms).saturating_sub(settings.request_window_ms))
    }

    /// Encodes the replicated part, as stored under the state key.
    pub(super) fn encode_replicated(&self) -> Bytes {
        // Exact for a plain shard, which encodes this for every entry: `Bytes` allocates again if capacity is left.
        let capacity = 1 + Version::BYTES + 3 * 8 + 16 + self.settings.as_ref().map_or(0, settings_bytes);
        let mut writer = Writer::new(FORMAT, capacity);
        let has_settings = if self.settings.is_some() { HAS_SETTINGS } else { 0 };
        let has_drop_epoch = if self.drop_epoch > 0 { HAS_DROP_EPOCH } else { 0 };
        let has_history = if self.history.is_some() { HAS_HISTORY } else { 0 };
        let has_pages = flag(HAS_PAGES, self.pages != PageCounts::default());
        let has_usage = flag(HAS_USAGE, self.usage.is_some());
        let split_flags = flag(HAS_CANCELLED_SPLIT, self.cancelled_split.is_some())
            | flag(IS_SEALED, self.sealed.is_some())
            | flag(HAS_REBUILD, self.rebuild.is_some());
        writer.u8(has_settings | has_drop_epoch | has_history | has_pages | has_usage | split_flags);
        writer.version(self.last_version);
        writer.u64(self.change_next_seq);
        writer.u64(self.logged_time_ms);
        writer.u64(self.request_horizon_ms);
        writer.u128(self.rolling_hash);
        if self.drop_epoch > 0 {
            writer.u64(self.drop_epoch);
        }
        if let Some(settings) = &self.settings {
            put_settings(&mut writer, settings);
        }
        if let Some(history) = &self.history {
            history.put(&mut writer);
        }
        if has_pages != 0 {
            self.pages.put(&mut writer);
        }
        if let Some(usage) = &self.usage {
            usage.put(&mut writer);
        }
        if let Some(operator) = &self.cancelled_split {
            operator.put(&mut writer);
        }
        if let Some(sealed) = &self.sealed {
            sealed.put(&mut writer);
        }
        if let Some(rebuild) = &self.rebuild {
            rebuild.put(&mut writer);
        }
        writer.finish()
    }

    fn decode_replicated(&mut self, bytes: Bytes) -> Result<(), StorageError> {
        let mut reader = Reader::open("shard state", bytes, FORMAT)?;
        let flags = reader.u8()?;
        self.last_version = reader.version()?;
        self.change_next_seq = reader.u64()?;
        self.logged_time_ms = reader.u64()?;
        self.request_horizon_ms = reader.u64()?;
        self.rolling_hash = reader.u128()?;
        self.drop_epoch = if flags & HAS_DROP_EPOCH != 0 { reader.u64()? } else { 0 };
        if flags & HAS_DROP_EPOCH != 0 && self.drop_epoch == 0 {
            return Err(reader.format_error("a drop epoch of 0"));
        }
        self.settings = if flags & HAS_SETTINGS != 0 { Some(settings(&mut reader)?) } else { None };
        self.history = if flags & HAS_HISTORY != 0 { Some(History::get(&mut reader)?) } else { None };
        self.pages = if flags & HAS_PAGES != 0 { PageCounts::get(&mut reader)? } else { PageCounts::default() };
        if flags & HAS_PAGES != 0 && self.pages == PageCounts::default() {
            return Err(reader.format_error("page counts of 0"));
        }
        self.usage = if flags & HAS_USAGE != 0 { Some(Box::new(Usage::get(&mut reader)?)) } else { None };
        self.cancelled_split =
            if flags & HAS_CANCELLED_SPLIT != 0 { Some(OperatorId::get(&mut reader)?) } else { None };
        self.sealed = if flags & IS_SEALED != 0 { Some(Arc::new(Sealed::get(&mut reader)?)) } else { None };
        self.rebuild = if flags & HAS_REBUILD != 0 { Some(Box::new(Rebuild::get(&mut reader)?)) } else { None };
        reader.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        command::ChangeImages,
        cp_shard::suite::splits::plan,
        engine::{Engine, mem::MemEngine},
        mutate::raw_and_mutated,
    };
    use kvorum_api::{Actor, NodeId, Stamp, StartCount};

    const SPEC: ShardSpec = ShardSpec { shard: ShardId(1), keyspace: KeyspaceId(2) };

    fn state() -> ShardState {
        ShardState {
            applied: AppliedState {
                position: Some(LogPosition { term: 1, index: 2 }),
                batch: BatchNumber(3),
                membership: "m".into(),
            },
            last_version: Version { stamp: Stamp(4), actor: Actor { node: NodeId(5), start: StartCount(6) } },
            logged_time_ms: 7,
            request_horizon_ms: 8,
            next_expiry_ms: None,
            rolling_hash: 9,
            settings: Some(Settings {
                feature_version: 1,
                images: ChangeImages::Keys,
                request_window_ms: 10,
                request_outcomes_max: 11,
                range: PlacementRange::all(),
                epoch: 1,
                has_leases: false,
                history: Default::default(),
                bounds: Default::default(),
                fence: Default::default(),
            }),
            drop_epoch: 0,
            history: None,
            change_oldest_seq: 12,
            change_next_seq: 13,
            change_bytes: 14,
            is_installing: false,
            ..ShardState::default()
        }
    }

    #[test]
    fn state_round_trips() {
        let engine = MemEngine::fresh();
        for state in [state(), ShardState { settings: None, ..state() }, ShardState { drop_epoch: 3, ..state() }] {
            let mut batch = Batch::new();
            state.put_into(&mut batch, SPEC.shard);
            engine.write(&batch).unwrap();
            assert_eq!(ShardState::in_view(&*engine.view(), SPEC).unwrap(), state);
        }
    }

    #[test]
    fn drop_epoch_golden_bytes() {
        let state = ShardState { drop_epoch: 3, change_next_seq: 0, ..ShardState::default() };
        let expected = [&[1, 2][..], &[0; 24 + 3 * 8 + 16], &[0, 0, 0, 0, 0, 0, 0, 3]].concat();
        assert_eq!(state.encode_replicated(), expected);
    }

    fn recording_state() -> ShardState {
        let mut history = History::starting_at(Stamp(3));
        history.count(Stamp(4), 5);
        history.check_clock(6, 20_000);
        ShardState { history: Some(history), ..ShardState::default() }
    }

    #[test]
    fn history_golden_bytes() {
        let bytes = crate::golden::golden(
            "1 4 u64:0 u64:0 u64:0 u64:1 u64:0 u64:0 u128:0  u64:3 1  u32:1 u64:4 u64:5  u32:1 u64:6 u64:20000",
        );
        assert_eq!(recording_state().encode_replicated(), bytes);
        let mut read = ShardState::default();
        read.decode_replicated(bytes).unwrap();
        assert_eq!(read, recording_state());
    }

    fn bounded_state() -> ShardState {
        let usage = Some(Box::new(Usage::starting_at(Stamp(4), 5)));
        ShardState { pages: PageCounts { pages: 2, marks: 3 }, usage, ..ShardState::default() }
    }

    #[test]
    fn page_counts_and_usage_golden_bytes() {
        let bytes = crate::golden::golden(
            "1 24 u64:0 u64:0 u64:0 u64:1 u64:0 u64:0 u128:0  u64:2 u64:3 \
             u64:0 u64:0 1 u32:0 u64:4 u64:300005 u32:0 0",
        );
        assert_eq!(bounded_state().encode_replicated(), bytes);
    }

    fn split_state() -> ShardState {
        let sealed = Some(Arc::new(Sealed { plan: plan("k", 2), index: 6, last_seq: 7 }));
        let rebuild = Some(Box::new(Rebuild { unindexed: Some("u".into()), uncounted_page: None }));
        ShardState { cancelled_split: Some(OperatorId(1)), sealed, rebuild, ..ShardState::default() }
    }

    #[test]
    fn split_golden_bytes() {
        let bytes = crate::golden::golden(
            "1 224 u64:0 u64:0 u64:0 u64:1 u64:0 u64:0 u128:0  u64:1  u64:2 text:k \
             u64:2 u64:2 u64:1 u64:5 text:members  u64:3 u64:2 u64:1 u64:5 text:members  u64:6 u64:7  1 text:u 0",
        );
        assert_eq!(split_state().encode_replicated(), bytes);
        assert_eq!(ShardState::of_record(bytes).unwrap(), split_state());
    }

    #[test]
    fn format_1_golden_bytes() {
        let mut batch = Batch::new();
        state().put_into(&mut batch, SPEC.shard);
        let value = |kind| batch.get(ColumnFamily::Meta, &keys::meta_key(kind, SPEC.shard)).flatten().unwrap();
        #[rustfmt::skip]
        let position: &[u8] = &[
            1, 1,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  b'm',
        ];
        #[rustfmt::skip]
        let replicated: &[u8] = &[
            1, 1,  0, 0, 0, 0, 0, 0, 0, 4,  0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 6,
            0, 0, 0, 0, 0, 0, 0, 13,  0, 0, 0, 0, 0, 0, 0, 7,  0, 0, 0, 0, 0, 0, 0, 8,
            0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 9,
            0, 0, 0, 1,  1,  0, 0, 0, 0, 0, 0, 0, 10,  0, 0, 0, 11,
        ];
        assert_eq!(value(MetaKind::Position), position);
        assert_eq!(value(MetaKind::State), replicated);
        assert_eq!(value(MetaKind::ChangelogBounds), &[1, 0, 0, 0, 0, 0, 0, 0, 12, 0, 0, 0, 0, 0, 0, 0, 14][..]);
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let state = state();
        let applied = state.applied.encode();
        let replicated =
            [&state, &recording_state(), &bounded_state(), &split_state()].map(ShardState::encode_replicated);
        bolero::check!().with_iterations(2_000).with_max_len(120).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(&applied, input) {
                if let Ok(read) = AppliedState::decode(bytes.clone()) {
                    assert_eq!(read.encode(), bytes);
                }
            }
            for bytes in replicated.iter().flat_map(|valid| raw_and_mutated(valid, input)) {
                let mut read = ShardState::default();
                if read.decode_replicated(bytes.clone()).is_ok() {
                    assert_eq!(read.encode_replicated(), bytes);
                }
            }
        });
    }

    /// The layout with a range, an epoch and leases.
    #[test]
    fn ranged_state_golden_bytes() {
        let mut state = state();
        let settings = state.settings.as_mut().unwrap();
        settings.range = PlacementRange { start: "b".into(), end: Some("d".into()) };
        settings.epoch = 15;
        settings.has_leases = true;
        #[rustfmt::skip]
        let replicated: &[u8] = &[
            1, 1,  0, 0, 0, 0, 0, 0, 0, 4,  0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 6,
            0, 0, 0, 0, 0, 0, 0, 13,  0, 0, 0, 0, 0, 0, 0, 7,  0, 0, 0, 0, 0, 0, 0, 8,
            0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 9,
            0, 0, 0, 1,  129,  0, 0, 0, 0, 0, 0, 0, 10,  0, 0, 0, 11,
            0, 0, 0, 0, 0, 0, 0, 15,  3,  0, 0, 0, 1, b'b',  0, 0, 0, 1, b'd',
        ];
        assert_eq!(state.encode_replicated(), replicated);
        let mut read = ShardState::default();
        read.decode_replicated(Bytes::from_static(replicated)).unwrap();
        assert_eq!(read.settings, state.settings);
    }

    #[test]
    fn logged_time_and_the_horizon_never_go_back() {
        let mut state = state();
        state.raise_time(100);
        assert_eq!((state.logged_time_ms, state.request_horizon_ms), (100, 90));
        state.raise_time(50);
        assert_eq!((state.logged_time_ms, state.request_horizon_ms), (100, 90));
        state.settings.as_mut().unwrap().request_window_ms = 60;
        state.raise_time(101);
        assert_eq!((state.logged_time_ms, state.request_horizon_ms), (101, 90), "evicted ids stay too old");
    }
}
