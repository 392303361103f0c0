//! Measures the cost of hibernated groups: many groups on three in-memory nodes in one process.
//!
//! ```text
//!   cargo run -p kvorum-consensus --example idle_groups -- 1000
//! ```
//!
//! Creates the groups in batches and waits until all hibernate. Prints resident memory per replica, excluding the
//! in-memory journals that stand in for disks, and CPU use over ten idle seconds. Then times a first write to every
//! group and measures again.

#![expect(clippy::print_stdout, reason = "the example prints its measurements")]

#[path = "../tests/support/mod.rs"]
#[allow(dead_code, unused_imports, reason = "the tests use the rest of it")]
mod support;

use kvorum_api::ShardId;
use kvorum_consensus::node::Timing;
use std::{fs, time::Duration};
use support::{Setup, TestCluster, map_of};
use tokio::time::{Instant, sleep};

/// The same allocator as the server.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const BATCH: u64 = 50;
const NODES: u64 = 3;

/// Clock ticks of CPU used so far, a hundred to the second.
fn cpu_ticks() -> u64 {
    let stat = fs::read_to_string("/proc/self/stat").expect("Linux");
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or("").split_whitespace().collect();
    fields[11].parse::<u64>().unwrap_or(0) + fields[12].parse::<u64>().unwrap_or(0)
}

fn resident_kib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").expect("Linux");
    let line = status.lines().find(|line| line.starts_with("VmRSS")).unwrap_or("VmRSS: 0");
    line.split_whitespace().nth(1).and_then(|kib| kib.parse().ok()).unwrap_or(0)
}

fn active_groups(cluster: &TestCluster) -> usize {
    cluster.nodes.values().map(|node| node.replicas().active().len()).sum()
}

async fn wait_all_hibernated(cluster: &TestCluster) {
    while active_groups(cluster) > 0 {
        sleep(Duration::from_millis(50)).await;
    }
}

/// Resident memory without the simulated disks.
fn used_kib(cluster: &TestCluster) -> u64 {
    let disks: u64 = cluster.machines.values().map(|machine| machine.journal.used_bytes()).sum();
    resident_kib().saturating_sub(disks / 1_024)
}

async fn report(cluster: &TestCluster, what: &str, empty_kib: u64, groups: u64) {
    let before = Instant::now();
    let ticks = cpu_ticks();
    sleep(Duration::from_secs(10)).await;
    let share = (cpu_ticks() - ticks) as f64 / before.elapsed().as_secs_f64();
    let kib = used_kib(cluster);
    let per_replica = kib.saturating_sub(empty_kib) as f64 / (groups * NODES) as f64;
    println!("{what}: {share:.2} % of a core; {kib} KiB resident, {per_replica:.1} KiB per replica");
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let groups: u64 = std::env::args().nth(1).and_then(|count| count.parse().ok()).unwrap_or(1_000);
    let timing = Timing { hibernate_after: Duration::from_secs(1), ..Timing::default() };
    let mut cluster = TestCluster::bootstrapped_with(Setup::Shards(1), |cluster| cluster.timing = timing).await;
    wait_all_hibernated(&cluster).await;
    let empty_kib = used_kib(&cluster);
    report(&cluster, "one group", empty_kib, 1).await;
    let whole = map_of(groups);
    let start = Instant::now();
    for first in (2..=groups).step_by(BATCH as usize) {
        let batch = first..=(first + BATCH - 1).min(groups);
        cluster
            .change(|map| {
                for (id, row) in whole.shards.iter().filter(|(id, _)| batch.contains(&id.0)) {
                    map.shards.insert(*id, row.clone());
                    map.keyspaces.insert(row.keyspace, whole.keyspaces[&row.keyspace].clone());
                }
            })
            .await;
        while cluster.map.lock().shards.values().any(|row| row.stage != kvorum_consensus::metadata::ShardStage::Ready) {
            sleep(Duration::from_millis(50)).await;
        }
        cluster.distribute_map().await;
        wait_all_hibernated(&cluster).await;
    }
    println!("created and hibernated {groups} groups in {:?}", start.elapsed());
    report(&cluster, "created", empty_kib, groups).await;
    let mut times = Vec::new();
    for shard in (1..=groups).map(ShardId) {
        let start = Instant::now();
        let leader = cluster.last_leader(shard);
        cluster.put(leader, shard, "k", "v").await.expect("a hibernated group wakes");
        times.push(start.elapsed());
    }
    times.sort();
    println!(
        "first write to a hibernated group: p50 {:?}, p99 {:?}",
        times[times.len() / 2],
        times[times.len() * 99 / 100]
    );
    wait_all_hibernated(&cluster).await;
    report(&cluster, "written", empty_kib, groups).await;
    for id in 1..=NODES {
        cluster.stop(id).await;
    }
}
