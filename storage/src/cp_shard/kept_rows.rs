//! Keeps the rows of a replica that missed a split, until Raft snapshots of the children replace them.
//!
//! Such a replica never applies `Seal`, so its rows are older than the start of any child's log. They may still be the
//! last copy. When it gives up its range, it therefore stores for each child a state *without a position*. That state
//! claims the rows, so the child's install or removal erases them as usual. The child itself opens empty. Only an
//! unsafe recovery gives the state a position.
//!
//! A sealed snapshot names the children in its state, which overwrites the replica's own. So the install first moves
//! the claim to a `placeholder` id, where a repeat after a crash finds it.
//!
//! **Invariant.** Kept rows are claimed by exactly one state, are never served, and no log is applied on top of them.
//! After a rollback, an older release may serve them at level `local`.

use super::{AppliedState, ShardSpec, ShardState, claims};
use crate::{
    codec::history::encode_undo_index,
    command::Settings,
    engine::{Batch, ColumnFamily, Direction, Engine, View},
    error::StorageError,
    keys::{self, MetaKind},
    pages::PageCounts,
    planted,
    split::Rebuild,
};
use kvorum_api::{LogPosition, PlacementRange, ShardId};

/// A part of the range that a replica gives up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangePart {
    pub range: PlacementRange,
    /// The shard that keeps its rows on this node; `None` erases them.
    pub shard: Option<ShardId>,
}

/// The id that claims a shard's rows while it installs a sealed snapshot. No map allocates it.
pub(super) fn placeholder(shard: ShardId) -> ShardId {
    ShardId(shard.0 | 1 << 63)
}

/// Deletes a shard's state, and passes the rows that it claims on to `parts`, which cover its range. Without any, the
/// rows are erased.
pub(super) fn pass_on(
    view: &dyn View,
    batch: &mut Batch,
    from: ShardSpec,
    parts: &[RangePart],
) -> Result<(), StorageError> {
    let state = ShardState::stored_in(view, from)?;
    let keeps_rows = state.sealed.is_none() && !parts.is_empty() && !planted!("late-node-erases-rows");
    let Some(settings) = state.settings.as_ref().filter(|_| keeps_rows) else {
        return claims::delete_shard(view, batch, from.shard, Some(from.keyspace));
    };
    for RangePart { range, shard } in parts {
        let state_key = shard.map(|shard| keys::meta_key(MetaKind::State, shard));
        let has_state = state_key.map(|key| view.get(ColumnFamily::Meta, &key)).transpose()?.flatten().is_some();
        if has_state || is_claimed_by_another(view, from, range)? {
            continue;
        }
        let Some(shard) = *shard else {
            claims::delete_ranges(view, batch, keys::placed_ranges(from.keyspace, range))?;
            continue;
        };
        let kept =
            ShardState { settings: Some(Settings { range: range.clone(), ..settings.clone() }), ..state.clone() };
        batch.put(ColumnFamily::Meta, keys::meta_key(MetaKind::State, shard), kept.encode_replicated());
        claims::put_keyspace(batch, ShardSpec { shard, ..from });
        let mut kinds = vec![MetaKind::Client, MetaKind::Outcome, MetaKind::ClientAge];
        if range.start == settings.range.start {
            kinds.push(MetaKind::Lease);
        }
        for kind in kinds {
            let mut rows = view.cursor(ColumnFamily::Meta, keys::meta_range(kind, from.shard), Direction::Forward);
            loop {
                match rows.next() {
                    Ok(Some((key, value))) => batch.put(ColumnFamily::Meta, keys::with_shard(&key, shard), value),
                    // The repair of the engine waits for this erase, and only an unsafe recovery would miss the rest.
                    Ok(None) | Err(StorageError::Damaged(_)) => break,
                    Err(error) => return Err(error),
                }
            }
        }
    }
    claims::delete_ranges(view, batch, keys::own_ranges(from.shard))
}

/// An older release does not know kept rows, so after a rollback it may have given their range to another replica.
fn is_claimed_by_another(view: &dyn View, own: ShardSpec, range: &PlacementRange) -> Result<bool, StorageError> {
    Ok(claims::in_view(view)?.iter().any(|claim| {
        let overlaps = claim.range.contains(&range.start) || range.contains(&claim.range.start);
        overlaps && claim.shard != own.shard && claim.keyspace == Some(own.keyspace)
    }))
}

/// As [`pass_on`], for the [`placeholder`] of a shard, if it has one.
pub(super) fn pass_on_placeholder(
    view: &dyn View,
    batch: &mut Batch,
    spec: ShardSpec,
    parts: &[RangePart],
) -> Result<(), StorageError> {
    let from = ShardSpec { shard: placeholder(spec.shard), ..spec };
    let state = ShardState::stored_in(view, from)?;
    let Some(range) = state.range() else { return Ok(()) };
    if is_claimed_by_another(view, from, range)? {
        return claims::delete_ranges(view, batch, keys::own_ranges(from.shard));
    }
    pass_on(view, batch, from, parts)
}

/// The children of a sealed state; none for any other.
pub(super) fn children_of(state: &ShardState) -> Vec<RangePart> {
    let (Some(sealed), Some(settings)) = (&state.sealed, &state.settings) else { return Vec::new() };
    let ranges = sealed.plan.ranges_in(&settings.range);
    ranges.into_iter().zip(sealed.children()).map(|(range, shard)| RangePart { range, shard: Some(shard) }).collect()
}

/// The stored state that claims the kept rows of a replica whose published state is `state`.
pub(super) fn kept_state(
    engine: &dyn Engine,
    shard: ShardId,
    state: &ShardState,
) -> Result<Option<ShardState>, StorageError> {
    if state.applied.position.is_some() || state.is_installing {
        return Ok(None);
    }
    let record = engine.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::State, shard))?;
    record.map(ShardState::of_record).transpose()
}

/// Durably stores `kept` as the shard's state at `position`. Returns false, and writes nothing, if it has no settings.
pub(super) fn adopt(
    engine: &dyn Engine,
    spec: ShardSpec,
    kept: ShardState,
    position: LogPosition,
) -> Result<bool, StorageError> {
    let Some(mut settings) = kept.settings.clone() else { return Ok(false) };
    settings.feature_version = settings.feature_version.max(crate::split::SPLIT_VERSION);
    let rebuild = Rebuild {
        unindexed: Some(settings.range.start.clone()),
        uncounted_page: Some(keys::pages_range(spec.keyspace, &settings.range).start.into()),
    };
    let state = ShardState {
        applied: AppliedState { position: Some(position), ..AppliedState::default() },
        settings: Some(settings),
        history: None,
        pages: PageCounts { pages: 0, marks: kept.pages.marks },
        usage: kept.usage.as_ref().map(|usage| Box::new(usage.of_child(kept.bound_settings(), false))),
        rebuild: Some(Box::new(rebuild)),
        change_oldest_seq: kept.change_next_seq,
        ..kept
    };
    let shard = spec.shard;
    let mut batch = Batch::new();
    // An index of the empty replica lacks the rows.
    let indexes = (ColumnFamily::Meta, keys::meta_range(MetaKind::Index, shard));
    claims::delete_ranges(&*engine.view(), &mut batch, [indexes])?;
    state.put_into(&mut batch, shard);
    // Has the ancestor's undo rows swept.
    let undo_index = keys::undo_index_key(shard, state.last_version.stamp, 0);
    batch.put(ColumnFamily::Meta, undo_index, encode_undo_index(&Vec::new()));
    engine.write(&batch)?;
    engine.flush()?;
    Ok(true)
}
