//! The conformance suite of the AP shard store, which runs on any engine.
//!
//! ```text
//!   rows           conflict resolution, reads, crash recovery, shard removal
//!   hints          hinted handoff, full repair, log retention
//!   tombstone_gc   garbage collection without resurrection
//! ```
//!
//! As in [`crate::cp_shard::suite`], a case can only restart the engine on its disk. There are no other replicas: the
//! rows do not depend on who sent the records.

#![expect(clippy::unwrap_used, reason = "a suite is test code that other crates compile")]

mod changelog;
mod hints;
mod rows;
mod tombstone_gc;

use super::{ApRecord, ApShard, ApShardSpec, ApWrite};
use crate::{cp_shard::suite::Case, engine::Engine, entry::Entry};
use bytes::Bytes;
use kvorum_api::{Actor, Dot, KeyspaceId, NodeId, PlacementRange, ShardId, Stamp, StartCount, Version};
use std::sync::Arc;

/// The shard of most cases: the lower half of its keyspace.
pub(super) static SHARD: ApShardSpec = ApShardSpec {
    shard: ShardId(3),
    keyspace: KeyspaceId(7),
    range: PlacementRange { start: Bytes::new(), end: Some(Bytes::from_static(b"n")) },
    node: NodeId(1),
};

#[must_use]
pub fn cases() -> Vec<Case> {
    [rows::CASES, hints::CASES, tombstone_gc::CASES, changelog::CASES].concat()
}

fn open(engine: &Arc<dyn Engine>) -> Arc<ApShard> {
    ApShard::open(engine.clone(), SHARD.clone()).unwrap()
}

fn actor(node: u64) -> Actor {
    Actor { node: NodeId(node), start: StartCount(1) }
}

fn version(stamp: u64) -> Version {
    Version { stamp: Stamp(stamp), actor: actor(1) }
}

fn put(key: &'static str, stamp: u64, value: &'static str) -> ApWrite {
    let entry = Entry::plain(version(stamp), Some(value.into()), None);
    ApWrite { key: key.into(), entry }
}

fn delete(key: &'static str, stamp: u64) -> ApWrite {
    ApWrite { key: key.into(), entry: Entry::plain(version(stamp), None, None) }
}

/// A record coordinated by node 1 whose first dot has this number.
fn record(number: u64, writes: Vec<ApWrite>) -> ApRecord {
    ApRecord { first: Some(Dot { actor: actor(1), number }), writes, ..ApRecord::default() }
}

/// Merges records as the next ones of the log, in one batch.
fn merge(shard: &ApShard, records: impl IntoIterator<Item = ApRecord>) {
    let next = shard.merged() + 1;
    shard.merge(&(next..).zip(records).collect::<Vec<_>>()).unwrap();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cp_shard::suite::tests::MemFixture;

    #[test]
    fn ap_shard_passes_the_suite_on_the_mem_engine() {
        for (name, case) in cases() {
            println!("case: {name}");
            case(&mut MemFixture::default());
        }
    }
}
