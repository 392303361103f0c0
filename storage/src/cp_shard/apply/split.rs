//! Applies a split: seals the parent, and writes the state of its children in the same batch.
//!
//! ```text
//!   Seal ─▶ each child: state, holds, consumers, request ids, watch markers; the first also the leases
//!        ─▶ the parent: drops all but its decisions, its changelog and its consumers
//! ```
//!
//! **Invariant.** The work depends on the request ids and leases, and not on the rows, the history or the expiry
//! index. What a child inherits is equal on every replica.

use super::{ApplyContext, consumer, require_supported};
use crate::{
    codec::history::{encode_holds, encode_undo_index},
    command::{Command, Outcome, Proposal, Settings},
    cp_shard::{AppliedState, ShardSpec, ShardState, claims},
    engine::ColumnFamily,
    error::StorageError,
    history::History,
    journal::BatchNumber,
    keys::{self, MetaKind},
    pages::PageCounts,
    planted,
    split::{ChildPlan, Rebuild, Sealed, SplitCommand, SplitPlan, SplitRefusal},
    txn::{TxnCommand, TxnOutcome, watch::is_marker},
};
use bytes::Bytes;
use kvorum_api::{PlacementRange, ShardId, Stamp};
use std::sync::Arc;

/// The most watch markers that the children inherit. Dropping the rest is safe, because a watcher whose marker is
/// missing sees a conflict.
const INHERITED_MARKERS_MAX: usize = 10_000;

/// A child scans its range for inherited undo rows each time that its floor has passed this many buckets.
const BUCKETS_PER_SCAN: usize = 8;

/// The rows of the deduplication table.
const REQUEST_KINDS: [MetaKind; 3] = [MetaKind::Client, MetaKind::Outcome, MetaKind::ClientAge];

/// The kinds of rows, besides the deduplication table, that a shard deletes when it is sealed.
const DROPPED_KINDS: [MetaKind; 4] = [MetaKind::Expiry, MetaKind::Lease, MetaKind::UndoIndex, MetaKind::Index];

/// The outcome of a command in a shard that is sealed, or `None` if it is applied as in any other.
pub(super) fn answer_sealed(state: &mut ShardState, command: &Command) -> Result<Option<Outcome>, StorageError> {
    let Some(sealed) = &state.sealed else { return Ok(None) };
    let refused = Outcome::OutOfRange { epoch: sealed.epoch() };
    Ok(match command {
        Command::Write(_) if planted!("sealed-parent-takes-writes") => None,
        Command::Write(_) | Command::Backup(_) | Command::History(_) => Some(refused),
        Command::Maintain { .. } | Command::Evict(_) => Some(Outcome::Maintained { removed: 0, more: false }),
        Command::Configure(settings) => Some(configure_sealed(state, settings)?),
        Command::Split(_) => Some(TxnOutcome::Sealed(sealed.clone()).into()),
        Command::Consumer(_) => None,
        Command::Txn(command) => match &**command {
            TxnCommand::Abort { .. }
            | TxnCommand::Resolve { .. }
            | TxnCommand::Release { .. }
            | TxnCommand::Forget { .. }
            | TxnCommand::SetDropEpoch { .. } => None,
            TxnCommand::Prepare { .. } | TxnCommand::Commit(_) | TxnCommand::Reserve { .. } => Some(refused),
        },
    })
}

/// Applies `Configure` to a sealed shard. The settings are stored so that the leader stops proposing them, but they
/// start neither a history nor a byte count.
fn configure_sealed(state: &mut ShardState, settings: &Settings) -> Result<Outcome, StorageError> {
    require_supported(settings)?;
    if let Some(own) = &state.settings
        && (settings.epoch < own.epoch || settings.range != own.range)
    {
        return Ok(Outcome::ConfigureRefused { epoch: own.epoch });
    }
    state.settings = Some(Settings { fence: settings.fence.max(state.fence()), ..settings.clone() });
    Ok(Outcome::Configured)
}

pub(super) fn apply(
    context: &mut ApplyContext<'_>,
    proposal: &Proposal,
    command: &SplitCommand,
) -> Result<TxnOutcome, StorageError> {
    match command {
        SplitCommand::Seal(plan) => seal(context, proposal, plan),
        SplitCommand::CancelSplit { operator } => {
            // Operator ids only grow, and a shard has one operator at a time, so the highest id stands for all earlier.
            context.state.cancelled_split = context.state.cancelled_split.max(Some(*operator));
            Ok(TxnOutcome::Done)
        }
    }
}

/// Splits a shard that is not sealed yet.
fn seal(context: &mut ApplyContext<'_>, proposal: &Proposal, plan: &SplitPlan) -> Result<TxnOutcome, StorageError> {
    let settings = context.state.settings.clone().expect("a group's first command must be Configure");
    if context.state.cancelled_split >= Some(plan.operator) {
        return Ok(TxnOutcome::SplitRefused(SplitRefusal::Cancelled));
    }
    if let Err(refusal) = check_plan(plan, context.spec.shard, &settings) {
        return Ok(TxnOutcome::SplitRefused(refusal));
    }
    if context.state.is_frozen() {
        return Ok(TxnOutcome::Frozen);
    }
    if context.txns.read().has_holders() {
        return Ok(TxnOutcome::Locked);
    }
    // The earlier commands of this entry are written out first, so that the children inherit their effects too.
    context.end_commands(proposal);
    let has_expiries = has_expiries(context)?;
    for (child, range) in plan.children.iter().zip(plan.ranges_in(&settings.range)) {
        let rebuild = rebuild_of(context, &range, has_expiries);
        consumer::inherit(context, child.shard, &range);
        write_child(context, child, Settings { range, epoch: child.epoch, ..settings.clone() }, rebuild);
    }
    let children = [plan.children[0].shard, plan.children[1].shard];
    if !planted!("split-drops-request-ids") {
        copy_requests(context, children)?;
    }
    copy_lease_table(context, children)?;
    let sealed = Sealed { plan: plan.clone(), index: context.index, last_seq: context.state.change_next_seq - 1 };
    let sealed = Arc::new(sealed);
    context.state.sealed = Some(sealed.clone());
    empty_parent(context);
    Ok(TxnOutcome::Sealed(sealed))
}

fn check_plan(plan: &SplitPlan, parent: ShardId, settings: &Settings) -> Result<(), SplitRefusal> {
    if !settings.range.contains(&plan.key) || plan.key == settings.range.start {
        return Err(SplitRefusal::KeyOutside);
    }
    let [first, second] = &plan.children;
    let is_new =
        |child: &ChildPlan| child.shard != parent && child.shard != ShardId(u64::MAX) && child.epoch > settings.epoch;
    if first.shard == second.shard || !is_new(first) || !is_new(second) {
        return Err(SplitRefusal::InvalidChildren);
    }
    Ok(())
}

/// Whether any row may expire. The index is read, because the cached bound depends on how entries were batched, and
/// replicas could disagree on it.
fn has_expiries(context: &mut ApplyContext<'_>) -> Result<bool, StorageError> {
    if context.state.unindexed().is_some() {
        return Ok(true);
    }
    let Some(from_ms) = context.expiry_min_ms else { return Ok(false) };
    let range = keys::expiry_range(context.spec.shard, from_ms, u64::MAX);
    let mut cursor = context.overlay.cursor(ColumnFamily::Meta, range);
    Ok(cursor.next(&mut context.overlay)?.is_some())
}

/// What the child with `range` must derive from its rows.
fn rebuild_of(context: &ApplyContext<'_>, range: &PlacementRange, has_expiries: bool) -> Option<Box<Rebuild>> {
    let mut rebuild = Rebuild { unindexed: None, uncounted_page: None };
    if has_expiries && !planted!("split-loses-expiry") {
        rebuild.unindexed = Some(range.start.clone());
    }
    if context.state.pages.pages > 0 || context.state.uncounted_page().is_some() {
        rebuild.uncounted_page = Some(keys::pages_range(context.spec.keyspace, range).start.into());
    }
    if rebuild.is_done() { None } else { Some(Box::new(rebuild)) }
}

fn write_child(context: &mut ApplyContext<'_>, child: &ChildPlan, settings: Settings, rebuild: Option<Box<Rebuild>>) {
    let parent = &context.state;
    let is_first = parent.range().is_some_and(|range| range.start == settings.range.start);
    context.overlay.hash(&child.shard.0.to_be_bytes());
    let state = ShardState {
        applied: AppliedState {
            position: Some(child.position),
            batch: BatchNumber(0),
            membership: child.membership.clone(),
        },
        last_version: parent.last_version,
        logged_time_ms: parent.logged_time_ms,
        request_horizon_ms: parent.request_horizon_ms,
        rolling_hash: context.overlay.end_entry(),
        settings: Some(settings),
        drop_epoch: parent.drop_epoch,
        history: parent.history.as_ref().map(History::of_child),
        // The parent's count of marks is an upper bound for the child. The sweep of the marks corrects it.
        pages: PageCounts { pages: 0, marks: parent.pages.marks },
        usage: parent.usage.as_ref().map(|usage| Box::new(usage.of_child(parent.bound_settings(), is_first))),
        rebuild,
        // The seqs continue, so a reader that starts below them learns that it lacks the parent's changes.
        change_oldest_seq: parent.change_next_seq,
        change_next_seq: parent.change_next_seq,
        ..ShardState::default()
    };
    let batch = context.overlay.unhashed();
    state.put_into(batch, child.shard);
    claims::put_keyspace(batch, ShardSpec { shard: child.shard, keyspace: context.spec.keyspace });
    if let Some(history) = &state.history
        && !history.holds.is_empty()
    {
        batch.put(ColumnFamily::Meta, keys::meta_key(MetaKind::Holds, child.shard), encode_holds(&history.holds));
    }
    for stamp in scan_stamps(&state) {
        batch.put(ColumnFamily::Meta, keys::undo_index_key(child.shard, stamp, 0), encode_undo_index(&Vec::new()));
    }
}

/// The stamps up to which a child sweeps its inherited undo rows by a scan. The highest is not below any of them.
fn scan_stamps(state: &ShardState) -> Vec<Stamp> {
    match &state.history {
        None => vec![state.last_version.stamp],
        Some(history) if history.buckets.is_empty() => vec![history.floor()],
        Some(history) => history.buckets.iter().rev().step_by(BUCKETS_PER_SCAN).map(|bucket| bucket.end).collect(),
    }
}

/// Copies the deduplication table. Both children get all request ids, because the retry of a batch or transaction may
/// reach either.
fn copy_requests(context: &mut ApplyContext<'_>, children: [ShardId; 2]) -> Result<(), StorageError> {
    for kind in REQUEST_KINDS {
        let mut cursor = context.overlay.cursor(ColumnFamily::Meta, keys::meta_range(kind, context.spec.shard));
        while let Some((key, value)) = cursor.next(&mut context.overlay)? {
            copy_row(context, &key, &value, &children);
        }
    }
    Ok(())
}

/// Copies the leases to the first child, and the watch markers to both. A marker names its key only by a hash, so its
/// child is unknown. The surplus copy is harmless, because only the key's owner is asked about it.
fn copy_lease_table(context: &mut ApplyContext<'_>, children: [ShardId; 2]) -> Result<(), StorageError> {
    let mut cursor = context.overlay.cursor(ColumnFamily::Meta, keys::meta_range(MetaKind::Lease, context.spec.shard));
    let mut markers = 0;
    while let Some((key, value)) = cursor.next(&mut context.overlay)? {
        if !is_marker(&keys::parse_lease_key(&key)) {
            copy_row(context, &key, &value, &children[..1]);
        } else if markers < INHERITED_MARKERS_MAX {
            markers += 1;
            copy_row(context, &key, &value, &children);
        }
    }
    Ok(())
}

/// Copies a metadata row to `children`. The copies are not hashed, because the hashes of parent and children already
/// cover the row.
fn copy_row(context: &mut ApplyContext<'_>, key: &[u8], value: &Bytes, children: &[ShardId]) {
    for child in children {
        context.overlay.unhashed().put(ColumnFamily::Meta, keys::with_shard(key, *child), value.clone());
    }
}

fn empty_parent(context: &mut ApplyContext<'_>) {
    for kind in REQUEST_KINDS.into_iter().chain(DROPPED_KINDS) {
        let range = keys::meta_range(kind, context.spec.shard);
        let end = range.end.expect("no kind is 255");
        context.overlay.unhashed().delete_range(ColumnFamily::Meta, range.start, end);
    }
    context.dedup.clear();
    context.txns.write().clear_lease_table();
    if let Some(indexes) = &mut context.indexes {
        indexes.restart();
    }
    context.expiry_min_ms = None;
    context.state.history = None;
    context.state.pages = PageCounts::default();
    context.state.usage = None;
    context.state.rebuild = None;
}
