//! What a leader that evicts by use asks of its shard, and notes about it. None of it is replicated.

use super::{GetResult, ShardState, commands_growth_max, fill::AgeRange};
use crate::{
    bounds::{EvictionRule, ROW_OVERHEAD_BYTES},
    command::{Command, Operation, Settings},
    error::StorageError,
    txn::{Step, Table, Target},
};
use kvorum_api::PlacementRange;
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

/// How recently a shard's rows were used, as far as this replica knows. It outlives hibernation.
#[derive(Default)]
pub(super) struct UseSummary {
    is_enabled: AtomicBool,
    last_use_ms: AtomicU64,
    /// When the ages were measured, and what they were.
    measured: Mutex<Option<Box<(u64, AgeRange)>>>,
}

impl UseSummary {
    pub(super) fn follow(&self, state: &ShardState) {
        self.is_enabled.store(state.settings.as_ref().is_some_and(Settings::evicts_by_use), Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    #[inline]
    pub(super) fn record_use(&self, now_ms: u64) {
        self.last_use_ms.store(now_ms, Ordering::Relaxed);
    }

    pub(super) fn set_measured(&self, now_ms: u64, ages: Option<AgeRange>) {
        *self.measured.lock() = ages.map(|ages| Box::new((now_ms, ages)));
    }

    pub(super) fn measured_ms(&self) -> u64 {
        self.measured.lock().as_deref().filter(|_| self.is_enabled()).map_or(0, |(at_ms, _)| *at_ms)
    }

    /// Times of use in place of the `expiries`. Without a walk, it assumes that the rows were written over as long a
    /// time as they expire over, and never read.
    pub(super) fn ages(&self, state: &ShardState, expiries: Option<AgeRange>) -> Option<AgeRange> {
        let has_rows = state.usage.as_ref().is_some_and(|usage| usage.bytes > 0);
        let width_ms = match expiries {
            Some(expiries) => expiries.newest_ms.saturating_sub(expiries.oldest_ms),
            None if has_rows && state.bound_settings().eviction == EvictionRule::AllKeysLru => u64::MAX,
            None => return None,
        };
        let written_ms = state.last_version.stamp.ms();
        let assumed = AgeRange { oldest_ms: written_ms.saturating_sub(width_ms), newest_ms: written_ms };
        let ages = self.measured.lock().as_deref().map_or(assumed, |(_, ages)| *ages);
        Some(AgeRange { newest_ms: ages.newest_ms.max(self.last_use_ms.load(Ordering::Relaxed)), ..ages })
    }
}

/// The room of a shard that evicts by use, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    pub share: u64,
    /// What writes can add before apply evicts by expiry.
    pub free: u64,
    /// What it holds beyond its share.
    pub excess: u64,
    /// Whether other shards share the bound.
    pub is_shared: bool,
}

impl Room {
    /// `None` unless the shard has counted its rows and may have some to evict.
    #[inline]
    pub(super) fn of(state: &ShardState, reserved_bytes: u64) -> Option<Self> {
        let usage = state.usage.as_ref().filter(|usage| !usage.is_counting() && state.sealed.is_none())?;
        let bounds = state.bound_settings();
        if !usage.may_have_evictable(bounds.eviction) {
            return None;
        }
        Some(Room {
            share: bounds.bytes_max,
            free: usage.free_bytes(bounds.bytes_max).saturating_sub(reserved_bytes),
            excess: usage.bytes.saturating_sub(bounds.bytes_max),
            is_shared: state.range() != Some(&PlacementRange::all()),
        })
    }
}

/// [`commands_growth_max`] without the values that the commands would replace, which `get` reads.
pub(super) fn net_growth(
    commands: &[Command],
    get: impl Fn(&[u8]) -> Result<GetResult, StorageError>,
) -> Result<u64, StorageError> {
    let mut keys = BTreeSet::new();
    for command in commands {
        if let Command::Write(write) = command {
            keys.extend(write.operations.iter().map(Operation::key));
        }
        for step in command.steps() {
            if let Target::Row { table: Table::Data, key, is_write: true } = step.target()
                && matches!(step, Step::Write(..) | Step::PutCollection(_) | Step::SpliceCollection(_))
            {
                keys.insert(key);
            }
        }
    }
    let mut growth = commands_growth_max(commands);
    for key in keys {
        if let Some(entry) = get(key)?.entry {
            growth = growth.saturating_sub(ROW_OVERHEAD_BYTES + (key.len() + entry.value_bytes()) as u64);
        }
    }
    Ok(growth)
}
