//! Plans the steps of a conversion, and makes keyspaces read-only.
//!
//! **Invariant.** A target is in the map exactly while its source names it, or once it has taken the source's name.
//! Every way out of a pause but the swap raises the source's fence.

use super::{NewKeyspace, PlanBuilder, conversion_target, keyspace_spec::invalid};
use crate::{
    metadata::{
        ClusterMap, Conversion, ConversionEnd, ConversionStep, ConvertCommand, DropState, KeyspaceRow, KeyspaceSpec,
        Predecessor, Row, ShardRow, UndoableDrop, scheduler::placement::ShardPlacement, shares::SharedLimit,
    },
    shared::demand::Limit,
};
use kvorum_api::{AdminError, KeyspaceId, Mode, NodeId, ShardId, Stamp};
use kvorum_storage::{fence::FenceLevel, planted};
use std::collections::{BTreeMap, BTreeSet};

/// The longest pause that may be allowed.
const PAUSE_MINUTES_MAX: u64 = 10;

/// Maximum length of the cause of a cancellation.
const CAUSE_BYTES_MAX: usize = 512;

/// What [`ConvertCommand::Begin`] would do.
#[derive(Debug)]
pub struct ConversionPreview {
    /// The target that it creates or joins.
    pub target: KeyspaceRow,
    /// The target's shards.
    pub shards: Vec<ShardRow>,
    /// How many dropped keyspaces it purges to stay within the cluster's shard limit.
    pub purged: usize,
}

/// Plans [`ConvertCommand::Begin`] as if all nodes were up.
///
/// # Errors
/// The reason why the keyspace cannot be converted, and what to do.
pub fn preview_conversion(
    map: &ClusterMap,
    source: KeyspaceId,
    spec: &KeyspaceSpec,
    pause_ms_max: u64,
) -> Result<ConversionPreview, AdminError> {
    let mut builder = PlanBuilder::new(map);
    let source = live_source(map, source)?;
    let conversion = builder.find_or_add_target(source, spec, 0, &BTreeSet::new())?;
    let target = conversion.target;
    builder.begin_conversion(source, conversion, 0, pause_ms_max)?;
    let planned = builder.planned_map();
    Ok(ConversionPreview {
        target: planned.keyspaces[&target].clone(),
        shards: planned.shards_of(target).into_iter().cloned().collect(),
        purged: map.keyspaces.keys().filter(|id| !planned.keyspaces.contains_key(*id)).count(),
    })
}

/// Refuses a change to the source or the target of a running conversion.
pub(super) fn check_not_converting(map: &ClusterMap, row: &KeyspaceRow, field: &'static str) -> Result<(), AdminError> {
    if !row.is_converting() {
        return Ok(());
    }
    let name = &row.options.convert.converts.and_then(|source| map.keyspaces.get(&source)).unwrap_or(row).name;
    let problem = format!(
        "keyspace {name:?} is being converted: wait until that has ended, or run `kvctl keyspace convert {name} \
         --cancel`"
    );
    Err(invalid(field, problem))
}

/// As [`check_not_converting`], for the keyspace of a shard.
pub(super) fn check_shard_not_converting(map: &ClusterMap, shard: ShardId) -> Result<(), AdminError> {
    match map.shards.get(&shard).and_then(|row| map.keyspaces.get(&row.keyspace)) {
        Some(row) => check_not_converting(map, row, "shard"),
        None => Ok(()),
    }
}

fn live_source(map: &ClusterMap, id: KeyspaceId) -> Result<&KeyspaceRow, AdminError> {
    map.keyspaces.get(&id).filter(|row| !row.is_dropped()).ok_or_else(|| AdminError::NotFound {
        what: format!("keyspace number {id} any more: it was converted or dropped, see `kvctl keyspace list`"),
    })
}

fn stale_step(step: ConversionStep) -> AdminError {
    let problem = format!("the conversion of keyspace number {} is at another step: read its state again", step.source);
    invalid("request", problem)
}

impl PlanBuilder<'_> {
    pub(super) fn change_conversion(
        &mut self,
        command: &ConvertCommand,
        now_ms: u64,
        lost: &BTreeSet<NodeId>,
    ) -> Result<(), AdminError> {
        match command {
            ConvertCommand::Begin { source, spec, rate, pause_ms_max } => {
                let source = live_source(self.map, *source)?;
                let conversion = self.find_or_add_target(source, spec, now_ms, lost)?;
                self.begin_conversion(source, conversion, *rate, *pause_ms_max)?;
            }
            ConvertCommand::Pause(step) if step.fence.is_closed() => return Err(stale_step(*step)),
            ConvertCommand::Resume(step) | ConvertCommand::Swap { step, .. } if !step.fence.is_closed() => {
                return Err(stale_step(*step));
            }
            ConvertCommand::Pause(step) => {
                let (mut source, conversion) = self.source_at(*step)?;
                source.options.convert.fence = step.fence.next(FenceLevel::Closed);
                source.options.convert.conversion = Some(Conversion { pauses: conversion.pauses + 1, ..conversion });
                self.put(Row::Keyspace(source));
            }
            ConvertCommand::Resume(step) => {
                let (mut source, _) = self.source_at(*step)?;
                source.options.convert.reopen();
                self.put(Row::Keyspace(source));
            }
            ConvertCommand::Restart(step) => self.restart_conversion(*step, now_ms)?,
            ConvertCommand::Swap { step, floor, keep_ms, pause_ms } => {
                self.swap(*step, *floor, *keep_ms, *pause_ms, now_ms)?;
            }
            ConvertCommand::Cancel { first_target, why } => {
                self.cancel_conversions(why, now_ms, |_, conversion| conversion.first_target == *first_target);
            }
            ConvertCommand::Forget { predecessor } => {
                if let Some(mut row) = self.map.successor_of(*predecessor).cloned() {
                    row.options.convert.predecessors.retain(|it| it.keyspace != *predecessor);
                    self.put(Row::Keyspace(row));
                }
            }
            ConvertCommand::Claim { target, node, boot_nonce } => self.claim_target(*target, *node, *boot_nonce),
            ConvertCommand::SetReadOnly { name, is_read_only } => {
                let mut row = self.existing(name)?.clone();
                self.keyspace = Some(row.id);
                if row.options.convert.is_read_only != *is_read_only {
                    row.options.convert.is_read_only = *is_read_only;
                    row.options.convert.reopen();
                    self.put(Row::Keyspace(row));
                }
            }
        }
        Ok(())
    }

    /// Returns the running conversion if it has these settings, or else a new one, which the caller records.
    fn find_or_add_target(
        &mut self,
        source: &KeyspaceRow,
        spec: &KeyspaceSpec,
        now_ms: u64,
        lost: &BTreeSet<NodeId>,
    ) -> Result<Conversion, AdminError> {
        let map = self.map;
        let target = self.new_target(source, spec, now_ms);
        if let Some(running) = &source.options.convert.conversion
            && target.as_ref().is_ok_and(|target| is_same_target(map, target, running.target))
        {
            return Ok(running.clone());
        }
        check_not_converting(map, source, "name")?;
        let target = target?;
        conversion_target::check(map, source, &target, lost)?;
        let id = target.row.id;
        // A request that was routed to any old shard is then stale on every new one.
        let epoch = map.shards_of(source.id).iter().map(|row| row.epoch).max().unwrap_or(0) + 1;
        self.make_room(target.ranges.len(), now_ms)?;
        self.place_keyspace(target, epoch, lost);
        Ok(Conversion {
            target: id,
            first_target: id,
            rate: 0,
            pause_ms_max: Conversion::PAUSE_MS_DEFAULT,
            started_ms: now_ms,
            pauses: 0,
            restarts: 0,
            claims: BTreeMap::new(),
        })
    }

    fn begin_conversion(
        &mut self,
        source: &KeyspaceRow,
        mut conversion: Conversion,
        rate: u64,
        pause_ms_max: u64,
    ) -> Result<(), AdminError> {
        if pause_ms_max > PAUSE_MINUTES_MAX * 60_000 {
            let problem = format!("a pause lasts at most {PAUSE_MINUTES_MAX} minutes: give a shorter --pause-max");
            return Err(invalid("request", problem));
        }
        if pause_ms_max > 0 {
            conversion.pause_ms_max = pause_ms_max;
        }
        if rate > 0 {
            conversion.rate = rate;
        }
        self.keyspace = Some(conversion.first_target);
        let mut row = source.clone();
        row.options.convert.conversion = Some(conversion);
        if !source.is_converting() {
            row.options.convert.reopen();
        }
        if row != *source {
            self.put(Row::Keyspace(row));
        }
        Ok(())
    }

    fn claim_target(&mut self, target: KeyspaceId, node: NodeId, boot_nonce: u64) {
        let is_source = |row: &&KeyspaceRow| row.conversion_step().is_some_and(|step| step.target == target);
        let Some(mut row) = self.map.keyspaces.values().find(is_source).cloned() else { return };
        if let Some(conversion) = &mut row.options.convert.conversion
            && conversion.claims.insert(node, boot_nonce).is_none()
        {
            self.put(Row::Keyspace(row));
        }
    }

    /// Copies of the source's row and of its conversion, if that is at this step.
    fn source_at(&self, step: ConversionStep) -> Result<(KeyspaceRow, Conversion), AdminError> {
        if let Some(row) = self.map.keyspaces.get(&step.source)
            && let Some(conversion) = &row.options.convert.conversion
            && row.conversion_step() == Some(step)
        {
            return Ok((row.clone(), conversion.clone()));
        }
        Err(stale_step(step))
    }

    /// The new target is on the nodes of the old one, whose disks were checked.
    fn restart_conversion(&mut self, step: ConversionStep, now_ms: u64) -> Result<(), AdminError> {
        let (mut source, conversion) = self.source_at(step)?;
        let map = self.map;
        let old = map.keyspaces.get(&step.target).ok_or_else(|| stale_step(step))?;
        let shards = map.shards_of(old.id);
        let mut placed = Vec::new();
        for row in &shards {
            placed.push(ShardPlacement { nodes: row.replicas.iter().map(|replica| replica.node).collect() });
        }
        let target = self.counters.next_keyspace;
        let row = KeyspaceRow { id: target, created_ms: now_ms, ..old.clone() };
        let epoch = shards.first().map_or(1, |row| row.epoch);
        self.purge(old.id, now_ms);
        self.add_keyspace(NewKeyspace { row, ranges: map.ranges_of(old.id) }, placed, epoch);
        let state = &mut source.options.convert;
        state.conversion =
            Some(Conversion { target, restarts: conversion.restarts + 1, claims: BTreeMap::new(), ..conversion });
        state.reopen();
        self.put(Row::Keyspace(source));
        Ok(())
    }

    fn swap(
        &mut self,
        mut step: ConversionStep,
        floor: Stamp,
        keep_ms: u64,
        pause_ms: u64,
        now_ms: u64,
    ) -> Result<(), AdminError> {
        if planted!("swap-ignores-fence") {
            step.fence = self.map.keyspaces.get(&step.source).map_or(step.fence, |row| row.options.convert.fence);
        }
        let (mut source, conversion) = self.source_at(step)?;
        let hidden = self.map.keyspaces.get(&step.target).ok_or_else(|| stale_step(step))?;
        let mut target = KeyspaceRow { name: source.name.clone(), ..hidden.clone() };
        let old = &mut source.options;
        let new = &mut target.options;
        new.is_restoring = false;
        new.backup_ms = old.backup_ms;
        new.is_backup_continuous = old.is_backup_continuous;
        new.drop.is_protected = old.drop.is_protected;
        if old.bound.is_set() {
            new.bound = old.bound;
            new.bound.changed_ms = now_ms.max(hidden.options.bound.changed_ms + 1);
            new.bound_shares = SharedLimit::of(self.map, hidden, Limit::Bound).resized(old.bound.bytes_max, now_ms);
        }

        let state = &mut new.convert;
        state.converts = None;
        state.is_read_only = old.convert.is_read_only;
        state.fence = step.fence;
        state.reopen();
        state.predecessors = std::mem::take(&mut old.convert.predecessors);
        if source.mode == Mode::Cp {
            state.predecessors.push(Predecessor { keyspace: step.source, fence: step.fence, floor });
        }
        state.last = Some(ConversionEnd { first_target: conversion.first_target, cancelled: None, pause_ms });

        let left_ms = keep_ms.max(Predecessor::KEEP_MS);
        let dropped = UndoableDrop { at_ms: now_ms, left_ms, is_forced: false, is_name_reused: true };
        old.drop = DropState { is_protected: false, epoch: old.drop.epoch | 1, dropped: Some(dropped) };
        old.convert.conversion = None;
        old.convert.last = None;
        self.keyspace = Some(target.id);
        self.take_name(&target.name, target.id, &[]);
        self.put(Row::Keyspace(source));
        self.put(Row::Keyspace(target));
        Ok(())
    }

    /// Cancels the running conversions that `is_affected` selects, given each with its source.
    pub(super) fn cancel_conversions(
        &mut self,
        why: &str,
        now_ms: u64,
        is_affected: impl Fn(KeyspaceId, &Conversion) -> bool,
    ) {
        for row in self.map.keyspaces.values() {
            let Some(conversion) = &row.options.convert.conversion else { continue };
            if !is_affected(row.id, conversion) {
                continue;
            }
            let cancelled = Some(why[..why.floor_char_boundary(CAUSE_BYTES_MAX)].to_owned());
            let mut source = row.clone();
            let state = &mut source.options.convert;
            state.conversion = None;
            state.last = Some(ConversionEnd { first_target: conversion.first_target, cancelled, pause_ms: 0 });
            state.reopen();
            self.put(Row::Keyspace(source));
            self.purge(conversion.target, now_ms);
        }
    }
}

fn is_same_target(map: &ClusterMap, wanted: &NewKeyspace, id: KeyspaceId) -> bool {
    let Some(running) = map.keyspaces.get(&id) else { return false };
    let row = KeyspaceRow { id, created_ms: running.created_ms, ..wanted.row.clone() };
    row == *running && wanted.ranges == map.ranges_of(id)
}
