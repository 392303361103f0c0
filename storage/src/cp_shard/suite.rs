//! The conformance suite of the CP state machine, which runs on any engine.
//!
//! ```text
//!   writes     conditions, atomicity, versions          changelog   kinds, images, following, trimming
//!   expiry     logged time, the index, `expire`         snapshots   chunks, installing, power lost at every step
//!   requests   deduplication                     crashes     flush and replay
//!   ranges     shards of one keyspace                   orphans     leftovers of dropped shards
//!   transactions   locks and decisions                  history     reads in the past, holds, floor, sweep
//!   collections    pages, marks, their sweep            bounds      byte count, default time to live, eviction
//!   splits         the seal, what children inherit, claims
//!   eviction       the policies, the checks of `Evict`, the walk
//!   consumers      their table, trimming, full backlogs, batches
//!   conversions    the fence, copied batches, recall
//!   runs           the ingestion of loads, copies and large batches
//! ```
//!
//! A case can only restart the engine on its disk. Performance is not tested, and the engine has its own suite.

#![expect(clippy::unwrap_used, reason = "a suite is test code that other crates compile")]

pub(super) mod bounds;
mod changelog;
pub(super) mod collections;
pub(super) mod consumers;
mod conversions;
mod crashes;
pub(super) mod eviction;
mod expiry;
mod failpoint;
mod fixture;
pub(super) mod history;
mod holds;
mod orphans;
mod ranges;
mod requests;
mod runs;
mod snapshots;
pub(super) mod splits;
mod transactions;
mod writes;

pub use failpoint::FaultyEngine;
pub use fixture::{
    BEGIN_MS, SPEC, TestReplica, apply_next, contents_of, delete, increment, put, put_if, put_ttl, settings,
};
pub use splits::seal;

use crate::engine::Engine;
use std::sync::Arc;

/// A disk on which engines are started.
pub trait Fixture {
    /// Simulates a power loss, which drops unflushed data, and starts a new engine.
    fn restart(&mut self) -> Arc<dyn Engine>;
}

/// A test case and its name.
pub type Case = (&'static str, fn(&mut dyn Fixture));

#[must_use]
pub fn cases() -> Vec<Case> {
    let data = [writes::CASES, expiry::CASES, requests::CASES, changelog::CASES, transactions::CASES].concat();
    let lifecycle = [snapshots::CASES, crashes::CASES, ranges::CASES, orphans::CASES, splits::CASES].concat();
    [
        &data,
        &lifecycle,
        history::CASES,
        holds::CASES,
        collections::CASES,
        bounds::CASES,
        eviction::CASES,
        consumers::CASES,
        conversions::CASES,
        runs::CASES,
    ]
    .concat()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::engine::mem::MemDisk;

    #[derive(Default)]
    pub(crate) struct MemFixture(pub(crate) MemDisk);

    impl Fixture for MemFixture {
        fn restart(&mut self) -> Arc<dyn Engine> {
            self.0.lose_power();
            self.0.open()
        }
    }

    #[test]
    fn cp_shard_passes_the_suite_on_the_mem_engine() {
        for (name, case) in cases() {
            println!("case: {name}");
            case(&mut MemFixture::default());
        }
    }
}
