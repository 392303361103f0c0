//! Creates and drops indexes on the CP keyspaces, and compares lookups with scans on every replica.
//!
//! The model is the replica's own scan, which the other checks verify. The simulation has one thread, so a lookup and
//! the scan after it see the same position.
//!
//! **Invariant.** A replica that says an index is ready finds exactly the scanned rows that have the terms.

use super::cp_client::WorkloadContext;
use crate::sim::env::{network::Boot, rng::SimRng};
use bytes::Bytes;
use kvorum_api::NodeId;
use kvorum_consensus::{Node, metadata::MetadataCommand};
use kvorum_storage::{
    CpShard, StorageError,
    cp_shard::{Row, ScanRange},
    index::{Extracted, IndexSpec, Indexing, TermExtractor},
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);

const FIELD: &str = "checksum";

/// Few, so that many rows share each.
const TERMS: u8 = 4;

/// Whether the world of a seed has indexes.
#[must_use]
pub fn has_indexes(seed: u64) -> bool {
    matches!(seed % 10, 0 | 1 | 6 | 9)
}

/// The workloads' values have no common shape, so a value's term is a checksum of it. One value in five has none.
fn term_of(value: &[u8]) -> Option<u8> {
    let checksum = (xxhash_rust::xxh3::xxh3_64(value) % (u64::from(TERMS) + 1)) as u8;
    if checksum < TERMS { Some(checksum) } else { None }
}

struct Checksum;

impl TermExtractor for Checksum {
    fn extract(&mut self, value: &[u8], term: &mut Vec<u8>) -> Extracted {
        let Some(checksum) = term_of(value) else { return Extracted::OtherType };
        term.push(checksum);
        Extracted::Term
    }
}

/// For one boot of a node. A build is slow, so that writes and faults meet it.
#[must_use]
pub fn indexing(seed: u64) -> Indexing {
    Indexing {
        new_extractor: Arc::new(|_: &IndexSpec| Some(Box::new(Checksum) as Box<dyn TermExtractor>)),
        extractor_version: 1,
        secret: u128::from(seed),
        step_rows_max: 2 + (seed % 6) as usize,
        step_pause: Duration::from_millis(60),
    }
}

/// Runs until the workload ends: creates the indexes that are missing, and now and then drops one.
pub async fn change_indexes(seed: u64, ctx: WorkloadContext) {
    let mut rng = SimRng::new(seed, "index admin");
    while Instant::now() < ctx.until {
        sleep(rng.millis(100..1_500)).await;
        let Some((node, boot)) = ctx.network.node(*rng.pick(&ctx.nodes())) else { continue };
        let keyspace = rng.pick(&ctx.scenario.keyspaces).0.clone();
        let field = FIELD.to_owned();
        let is_indexed = node.map().keyspace(&keyspace).is_some_and(|row| !row.options.indexes.is_empty());
        if !is_indexed {
            submit(&ctx, &node, &boot, MetadataCommand::CreateIndex { keyspace, field, kind: "i64".to_owned() }).await;
        } else if rng.hits(200) {
            submit(&ctx, &node, &boot, MetadataCommand::DropIndex { keyspace, field }).await;
        }
    }
}

/// A refusal is no violation: the node's map may be old.
async fn submit(ctx: &WorkloadContext, node: &Node, boot: &Boot, command: MetadataCommand) {
    ctx.trace.event(format_args!("the index admin requests {command:?}"));
    let result = tokio::select! {
        biased;
        () = boot.ended() => None,
        result = node.change_metadata(command, COMMAND_TIMEOUT) => Some(result),
    };
    ctx.trace.event(format_args!("the index admin gets {result:?}"));
}

/// Runs until the workload ends. Counts the lookups that an index answered with rows.
pub async fn check_lookups(seed: u64, ctx: WorkloadContext, answered: Arc<AtomicUsize>) {
    let mut rng = SimRng::new(seed, "index lookups");
    while Instant::now() < ctx.until {
        sleep(rng.millis(20..200)).await;
        let id = *rng.pick(&ctx.nodes());
        let Some((node, _)) = ctx.network.node(id) else { continue };
        let map = node.map();
        for replica in node.replicas().all() {
            let Some(keyspace) = map.keyspaces.get(&replica.shard().spec().keyspace) else { continue };
            for index in &keyspace.options.indexes {
                let first = rng.within(0..u64::from(TERMS)) as u8;
                let terms: Vec<u8> = (first..TERMS).collect();
                // A disk that fails, or a snapshot install, gives no answer to compare.
                match compare(id, replica.shard(), index, &terms) {
                    Ok(Ok(rows)) => _ = answered.fetch_add(usize::from(rows > 0), Ordering::Relaxed),
                    Ok(Err(violation)) => return ctx.report_violation(violation),
                    Err(_) => {}
                }
            }
        }
    }
}

/// The number of rows that the index found, or the violation.
fn compare(
    node: NodeId,
    shard: &CpShard,
    index: &IndexSpec,
    terms: &[u8],
) -> Result<Result<usize, String>, StorageError> {
    let encoded: Vec<Bytes> = terms.iter().map(|term| Bytes::from(vec![*term])).collect();
    // First, because a scan writes the buffer back.
    let Some(mut lookup) = shard.lookup(index, &encoded, &ScanRange::default())? else { return Ok(Ok(0)) };
    let found = lookup.next(usize::MAX, usize::MAX)?;
    let mut scan = shard.scan(ScanRange::default())?;
    let mut expected = scan.next(usize::MAX, usize::MAX)?;
    expected.retain(|row| row.entry.value.as_deref().and_then(term_of).is_some_and(|term| terms.contains(&term)));
    if found == expected && lookup.position() == scan.position() {
        return Ok(Ok(found.len()));
    }
    let keys = |rows: &[Row]| rows.iter().map(|row| row.key.clone()).collect::<Vec<_>>();
    Ok(Err(format!(
        "an index differs from a scan: node {node}, shard {}, terms {terms:?}: {:?} at {:?}, not {:?} at {:?}",
        shard.spec().shard,
        keys(&found),
        lookup.position(),
        keys(&expected),
        scan.position()
    )))
}
