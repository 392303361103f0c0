//! Tests of a full keyspace under each eviction policy, with crashes, late messages, splits and changes of policy.

use super::{
    shares::{DAY_MS, LIMIT, VALUE_BYTES, bound, configure, evictions, shard_ids, shards},
    splits::{NAME, cluster_with_rows, read, route, split},
};
use crate::support::{TestCluster, WAIT_TIMEOUT, context, put, wait_until};
use futures::future::{join, join_all};
use kvorum_api::{EvictionPolicy, ReadLevel, Refused, ShardId, WriteError};
use kvorum_consensus::{Replicator as _, metadata::MetadataCommand};
use kvorum_storage::{Condition, Operation, Outcome, WriteCommand};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Each kind of key is on both sides of this.
const SPLIT_KEY: &str = "m";
const HOT_KEYS: [&str; 2] = ["b-hot", "t-hot"];
const LOCK_KEYS: [&str; 2] = ["b-lock", "t-lock"];

const BURST_ROWS: usize = 8;
const FILLING_BURSTS: usize = LIMIT as usize / VALUE_BYTES / BURST_ROWS;
const DELAY: Duration = Duration::from_millis(20);

async fn set_policy(cluster: &TestCluster, policy: EvictionPolicy) {
    configure(cluster, MetadataCommand::ConfigureEviction { name: NAME.to_owned(), policy }).await;
}

async fn bounded(policy: EvictionPolicy) -> (TestCluster, ShardId) {
    let (cluster, shard) = Box::pin(cluster_with_rows(3)).await;
    configure(&cluster, bound(LIMIT)).await;
    set_policy(&cluster, policy).await;
    (cluster, shard)
}

fn row(key: &str, ttl_ms: Option<u64>) -> WriteCommand {
    put(key, &"v".repeat(VALUE_BYTES), ttl_ms)
}

/// It expires before the rows of a burst.
fn lock(key: &str) -> WriteCommand {
    let mut command = row(key, Some(DAY_MS / 2));
    if let Operation::Put { condition, .. } = &mut command.operations[0] {
        *condition = Condition::Absent;
    }
    command
}

fn delete(key: &str) -> WriteCommand {
    let key = key.to_owned().into();
    let operation = Operation::Delete { key, condition: Condition::Always, return_previous: false };
    WriteCommand { request: None, principal: None, operations: vec![operation] }
}

/// Tries every node until one decides the write. Returns false if it is refused for lack of room.
async fn write(cluster: &TestCluster, command: WriteCommand) -> bool {
    let key = std::str::from_utf8(command.operations[0].key()).expect("tests write UTF-8");
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        for replica in cluster.nodes.values().filter_map(|node| route(node, key)) {
            match replica.write(command.clone(), context(5_000)).await {
                Ok(written) => {
                    assert!(matches!(written.outcome, Outcome::Written { applied: true, .. }), "{key}");
                    return true;
                }
                Err(WriteError::Refused(Refused::OutOfMemory { .. })) => return false,
                Err(_) => {}
            }
        }
        assert!(Instant::now() < deadline, "no node decided {key}");
        sleep(Duration::from_millis(10)).await;
    }
}

/// Reads on every node, because a new leader knows only the reads that it served.
async fn read_hot_keys(cluster: &TestCluster) {
    for key in HOT_KEYS {
        assert!(read(cluster, key).await.is_some(), "{key} is evicted");
        for replica in cluster.nodes.values().filter_map(|node| route(node, key)) {
            let _ = replica.get(key.into(), ReadLevel::Local, context(500)).await;
        }
    }
}

/// Writes new rows concurrently, and returns whether all were accepted.
async fn burst(cluster: &TestCluster, name: &str) -> bool {
    let keys = (0..BURST_ROWS).map(|at| format!("{}-{name}-{at}", ["b", "t"][at % 2]));
    let accepted = join_all(keys.map(|key| write(cluster, row(&key, Some(DAY_MS))))).await;
    for shard in shards(cluster) {
        assert!(shard.bound_fill().used <= LIMIT, "{name}: {:?}", shard.bound_fill());
    }
    !accepted.contains(&false)
}

/// Bursts between reads of the hot keys. Returns whether all rows were accepted.
async fn load(cluster: &TestCluster, name: &str, bursts: usize) -> bool {
    let mut is_accepted = true;
    read_hot_keys(cluster).await;
    for number in 0..bursts {
        is_accepted &= burst(cluster, &format!("{name}{number}")).await;
        sleep(DELAY).await;
        read_hot_keys(cluster).await;
    }
    is_accepted
}

fn delay_messages(cluster: &TestCluster) {
    for from in 1..=3 {
        let to = from % 3 + 1;
        cluster.network.delay(from, to, DELAY);
        cluster.network.delay(to, from, 3 * DELAY);
    }
}

async fn wait_for_agreement(cluster: &TestCluster) {
    for shard in shard_ids(cluster) {
        let is_everywhere = || cluster.nodes.values().all(|node| node.replica(shard).is_some());
        wait_until("equal replicas", || is_everywhere() && cluster.is_converged(shard)).await;
        let usages = [1, 2, 3].map(|id| cluster.replica(id, shard).shard().state().usage);
        assert!(usages.iter().all(|usage| *usage == usages[0]), "{usages:?}");
    }
}

async fn wait_for_bound(cluster: &TestCluster) {
    wait_until("the shards are within the bound together", || {
        let fills: Vec<_> = shards(cluster).iter().map(|shard| shard.bound_fill()).collect();
        let taken: u64 = fills.iter().map(|fill| fill.share.max(fill.used)).sum();
        taken <= LIMIT && fills.iter().all(|fill| !fill.is_counting)
    })
    .await;
}

/// The hot keys are the oldest rows, so a walk spares them only for their reads. They expire last, because apply may
/// evict by expiry while the leader or the share changes.
async fn run_faults(policy: EvictionPolicy, next_policy: EvictionPolicy) {
    let evicts = policy != EvictionPolicy::NoEviction;
    let (mut cluster, shard) = bounded(policy).await;
    for (hot_key, lock_key) in HOT_KEYS.into_iter().zip(LOCK_KEYS) {
        assert!(write(&cluster, row(hot_key, Some(2 * DAY_MS))).await);
        assert!(write(&cluster, lock(lock_key)).await);
    }
    assert_eq!(load(&cluster, "fill", FILLING_BURSTS).await, evicts);

    delay_messages(&cluster);
    // The leader crashes before the first entry of a burst reaches a follower, and then between later ones.
    for after_ms in [10, 30, 55] {
        let leader = cluster.wait_for_leader(shard).await;
        let _ = timeout(Duration::from_millis(after_ms), burst(&cluster, &format!("cut{after_ms}"))).await;
        cluster.crash(leader).await;
        assert_eq!(load(&cluster, &format!("down{after_ms}"), 2).await, evicts);
        cluster.start(leader).await;
        wait_for_agreement(&cluster).await;
        assert_eq!(load(&cluster, &format!("up{after_ms}"), 1).await, evicts);
    }

    let (_, is_accepted) = join(split(&cluster, shard, SPLIT_KEY), load(&cluster, "split", 6)).await;
    if evicts {
        assert!(is_accepted);
        wait_for_bound(&cluster).await;
    }
    assert_eq!(evictions(&cluster).iter().any(|rows| *rows > 0), evicts);

    if matches!(policy, EvictionPolicy::VolatileTtl | EvictionPolicy::NoEviction) {
        // These count no reads, so the next policy starts from the times of the writes.
        for key in HOT_KEYS {
            assert!(write(&cluster, row(key, Some(2 * DAY_MS))).await);
        }
    }
    join(set_policy(&cluster, next_policy), load(&cluster, "change", 4)).await;
    assert_eq!(load(&cluster, "changed", 4).await, next_policy != EvictionPolicy::NoEviction);
    wait_for_agreement(&cluster).await;
    // Without eviction, a shard keeps what it has above a share that was just lowered.
    if next_policy != EvictionPolicy::NoEviction {
        wait_for_bound(&cluster).await;
    }
    for key in LOCK_KEYS {
        assert_eq!(read(&cluster, key).await.is_some(), policy == EvictionPolicy::Safe || !evicts, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn safe_holds_under_faults() {
    Box::pin(run_faults(EvictionPolicy::Safe, EvictionPolicy::NoEviction)).await;
}

#[tokio::test(start_paused = true)]
async fn allkeys_lru_holds_under_faults() {
    Box::pin(run_faults(EvictionPolicy::AllKeysLru, EvictionPolicy::VolatileTtl)).await;
}

#[tokio::test(start_paused = true)]
async fn volatile_lru_holds_under_faults() {
    Box::pin(run_faults(EvictionPolicy::VolatileLru, EvictionPolicy::AllKeysLru)).await;
}

#[tokio::test(start_paused = true)]
async fn volatile_ttl_holds_under_faults() {
    Box::pin(run_faults(EvictionPolicy::VolatileTtl, EvictionPolicy::VolatileLru)).await;
}

#[tokio::test(start_paused = true)]
async fn noeviction_holds_under_faults() {
    Box::pin(run_faults(EvictionPolicy::NoEviction, EvictionPolicy::Safe)).await;
}

/// The hot keys expire first, so one write that does not wait for the leader's choice evicts them.
#[tokio::test(start_paused = true)]
async fn writes_wait_for_eviction_by_use_after_hibernation_and_failover() {
    for policy in [EvictionPolicy::Safe, EvictionPolicy::AllKeysLru, EvictionPolicy::VolatileLru] {
        let (mut cluster, shard) = bounded(policy).await;
        for key in HOT_KEYS {
            assert!(write(&cluster, row(key, Some(DAY_MS / 2))).await);
        }
        assert!(load(&cluster, "fill", FILLING_BURSTS).await, "{policy:?}");
        cluster.wait_hibernated(shard).await;
        delay_messages(&cluster);
        assert!(burst(&cluster, "wake").await, "{policy:?}");
        assert!(load(&cluster, "late", 2).await, "{policy:?}");
        let leader = cluster.wait_for_leader(shard).await;
        cluster.crash(leader).await;
        assert!(load(&cluster, "down", 2).await, "{policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn shard_with_nothing_evictable_refuses_promptly_and_takes_deletes() {
    for &policy in EvictionPolicy::ALL.iter().filter(|policy| **policy != EvictionPolicy::AllKeysLru) {
        let (mut cluster, shard) = bounded(policy).await;
        let is_lock = |key: &str| policy == EvictionPolicy::Safe && key.ends_with(['1', '3', '5', '7', '9']);
        let kept = |key: &str| if is_lock(key) { lock(key) } else { row(key, None) };
        // The shard still counts this row as a candidate, so its leader walks in vain.
        assert!(write(&cluster, row("gone", Some(DAY_MS))).await);
        assert!(write(&cluster, delete("gone")).await);
        for number in 0..FILLING_BURSTS * BURST_ROWS {
            let decided = timeout(Duration::from_millis(500), write(&cluster, kept(&format!("k{number:03}")))).await;
            assert!(decided.is_ok(), "{policy:?}: row {number} waits");
        }
        let leader = cluster.wait_for_leader(shard).await;
        cluster.crash(leader).await;
        assert!(!write(&cluster, kept("more")).await, "{policy:?}");

        let both = join(write(&cluster, kept("more")), write(&cluster, delete("k000")));
        assert_eq!(timeout(Duration::from_millis(500), both).await, Ok((false, true)), "{policy:?}");
        assert!(write(&cluster, kept("more")).await, "{policy:?}");
        assert_eq!(evictions(&cluster), [0], "{policy:?}");
    }
}
