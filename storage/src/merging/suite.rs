//! The promises of a leaderless replica's rows, as cases that run over any engine.
//!
//! ```text
//!   rows     who wins, what readers see, what a crash leaves, what goes with the shard
//!   debts    what is owed, paid, walked, and holds the log back
//!   floor    what is forgotten, and stays so
//! ```
//!
//! **Invariant.** As in [`crate::shard::suite`], a case knows nothing of the engine but how to begin a new life on its
//! disk.
//!
//! **Deliberately absent.** Other replicas: the rows of one are the same whoever sent the records.

#![expect(clippy::unwrap_used, reason = "a suite is test code that other crates compile")]

mod changelog;
mod debts;
mod floor;
mod rows;

use super::{ApRecord, ApShard, ApShardSpec, ApWrite};
use crate::{engine::Engine, entry::Entry, shard::suite::Case};
use bytes::Bytes;
use kvorum_api::{Actor, Dot, KeyspaceId, MergeRule, NodeId, PlacementRange, ShardId, Stamp, StartCount, Version};
use std::sync::Arc;

/// The shard of most cases: the lower half of its keyspace.
pub(super) static SHARD: ApShardSpec = ApShardSpec {
    shard: ShardId(3),
    keyspace: KeyspaceId(7),
    range: PlacementRange { start: Bytes::new(), end: Some(Bytes::from_static(b"n")) },
    node: NodeId(1),
};

/// Every promise.
#[must_use]
pub fn cases() -> Vec<Case> {
    [rows::CASES, debts::CASES, floor::CASES, changelog::CASES].concat()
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
    let entry =
        Entry { version: version(stamp), value: Some(value.into()), expires_ms: None, number: 0, rule: MergeRule::Lww };
    ApWrite { key: key.into(), entry }
}

fn delete(key: &'static str, stamp: u64) -> ApWrite {
    ApWrite {
        key: key.into(),
        entry: Entry { version: version(stamp), value: None, expires_ms: None, number: 0, rule: MergeRule::Lww },
    }
}

/// A record of node 1, whose first write is the `number`th there.
fn record(number: u64, writes: Vec<ApWrite>) -> ApRecord {
    ApRecord { first: Some(Dot { actor: actor(1), number }), writes, ..ApRecord::default() }
}

/// Merges records as the next ones of the log, in one run.
fn merge(shard: &ApShard, records: impl IntoIterator<Item = ApRecord>) {
    let next = shard.merged() + 1;
    shard.merge(&(next..).zip(records).collect::<Vec<_>>()).unwrap();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::suite::tests::MemFixture;

    #[test]
    fn ap_shard_passes_the_suite_on_the_mem_engine() {
        for (name, case) in cases() {
            println!("case: {name}");
            case(&mut MemFixture::default());
        }
    }
}
