//! Durability tests: acknowledged writes survive `kill -9` of one node or all of them.
//!
//! Each writer records its outcomes. Acknowledged writes must be present, writes that failed with no effect must be
//! absent, and writes with an unknown outcome are retried with the same request id and must apply once.

use crate::cluster;
use crate::cluster::{Cluster, FAST_ELECTIONS, WAIT_TIMEOUT, calls, wait_until};
use kvorum_api::{
    Effect,
    proto::{self, read_level::Kind},
};
use kvorum_client::{Client, ClientError, Cp, Keyspace, Options, Written, admin::KeyspaceSpec};
use std::{
    collections::BTreeMap,
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::task::JoinSet;

const WRITERS: usize = 64;
const KILLS: usize = 20;

/// The outcomes that one writer observed.
#[derive(Default)]
struct WriterLog {
    number: usize,
    acknowledged: Vec<String>,
    /// Failed with `Effect::None`, so they must be absent.
    not_done: Vec<String>,
    /// Increments acknowledged.
    counted: i64,
    /// How many outcomes were unknown at first.
    unknown: u64,
}

/// Writes until `stop` is set, retrying each unknown outcome with the same request id until it is known.
async fn writer(number: usize, keyspace: Keyspace<Cp>, stop: Arc<AtomicBool>, progress: Arc<AtomicU64>) -> WriterLog {
    let mut log = WriterLog { number, ..WriterLog::default() };
    let mut round = 0;
    while !stop.load(Ordering::Acquire) {
        round += 1;
        let key = format!("{number}/{round}");
        let put = keyspace.put(key.clone(), key.clone()).await;
        match resolve_outcome(put, &mut log).await {
            Some(_) => log.acknowledged.push(key),
            None => log.not_done.push(key),
        }
        let increment = keyspace.increment(format!("count/{number}"), 1).await;
        let increment = resolve_outcome(increment.map(|counted| counted.written), &mut log).await;
        if let Some(written) = increment {
            log.counted += 1;
            assert_eq!(written.results[0].number, Some(log.counted), "an increment of writer {number} counted twice");
        }
        progress.fetch_add(1, Ordering::AcqRel);
    }
    log
}

/// A keyspace as a new client sees it.
fn keyspace_of(cluster: &Cluster, name: &str, timeout: Duration) -> Keyspace<Cp> {
    Client::new(cluster.endpoints(), Options::default()).unwrap().keyspace(name).with_timeout(timeout)
}

/// Timeout of one write attempt.
const WRITER_TIMEOUT: Duration = Duration::from_secs(3);

/// Retries until the outcome is known; `None` if the write had no effect.
async fn resolve_outcome(mut result: Result<Written, ClientError>, log: &mut WriterLog) -> Option<Written> {
    let deadline = tokio::time::Instant::now() + 2 * WAIT_TIMEOUT;
    loop {
        match result {
            Ok(written) => return Some(written),
            Err(ClientError::Unknown(unknown)) => {
                log.unknown += 1;
                assert!(tokio::time::Instant::now() < deadline, "still unknown: {unknown}");
                result = unknown.retry().await;
            }
            Err(error) => {
                assert_eq!(error.effect(), Effect::None, "{error}");
                return None;
            }
        }
    }
}

/// Waits until the writers have completed `more` further rounds.
async fn wait_for_progress(progress: &AtomicU64, more: u64) {
    let goal = progress.load(Ordering::Acquire) + more;
    wait_until("writes to go on", || async { (progress.load(Ordering::Acquire) >= goal).then_some(()) }).await;
}

/// Waits until all nodes have the same applied index, and checks that their hashes match.
async fn wait_for_convergence(cluster: &Cluster) {
    let hashes = wait_until("the replicas to reach the same index", || async {
        let mut seen = BTreeMap::new();
        for node in &cluster.nodes {
            let status = node.try_status().await?;
            let replica = cluster::first_data_replica(&status).unwrap();
            seen.insert(node.id, (replica.applied_index, replica.rolling_hash.clone()));
        }
        let first = seen.values().next()?.0;
        seen.values().all(|(index, _)| *index == first).then_some(seen)
    })
    .await;
    let first = &hashes[&1].1;
    assert!(hashes.values().all(|(_, hash)| hash == first), "replicas differ at one index: {hashes:?}");
}

async fn kill_and_start_all(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(cluster::Kvd::kill);
    cluster.nodes.iter_mut().for_each(cluster::Kvd::start);
    for node in &mut cluster.nodes {
        node.ready().await;
    }
}

/// The leader is killed twenty times under 64 writers, then all three nodes at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_leader_and_cluster_kills() {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    let stop = Arc::new(AtomicBool::new(false));
    let progress = Arc::new(AtomicU64::new(0));
    let mut writers = JoinSet::new();
    for number in 0..WRITERS {
        let keyspace = keyspace_of(&cluster, "default", WRITER_TIMEOUT);
        writers.spawn(writer(number, keyspace, stop.clone(), progress.clone()));
    }
    for _ in 0..KILLS {
        wait_for_progress(&progress, WRITERS as u64 / 2).await;
        let leader = cluster.leader().await;
        cluster.node(leader).kill();
        wait_for_progress(&progress, WRITERS as u64 / 2).await;
        cluster.node(leader).start();
        cluster.node(leader).ready().await;
    }
    wait_for_progress(&progress, WRITERS as u64).await;
    kill_and_start_all(&mut cluster).await;
    wait_for_progress(&progress, WRITERS as u64).await;
    stop.store(true, Ordering::Release);
    let logs = writers.join_all().await;
    wait_for_convergence(&cluster).await;
    check(&keyspace_of(&cluster, "default", WAIT_TIMEOUT), &logs, WRITERS * KILLS / 4).await;
}

/// The writers share one client. Leaders of several shards are killed, then all nodes at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_client_writes_survive_shard_leader_kills() {
    kill_leaders_of_shards(8, 24).await;
}

/// Enough shards and writers to trigger cross-shard batching.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cross_shard_batched_writes_survive_leader_kills() {
    let cluster = kill_leaders_of_shards(16, WRITERS).await;
    let pages = cluster.nodes.iter().filter_map(|node| cluster::http(node.ports.admin, "/metrics"));
    let count = |page: &str| -> Option<u64> {
        page.lines().find_map(|line| line.strip_prefix("kv_consensus_cross_shard_batches_total ")?.parse().ok())
    };
    let batches: u64 = pages.filter_map(|(_, page)| count(&page)).sum();
    assert!(batches > 0, "no cross-shard batch was sent");
}

async fn kill_leaders_of_shards(shards: u32, writer_count: usize) -> Cluster {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    let keyspace = keyspace_of(&cluster, "spread", WRITER_TIMEOUT);
    let admin = Client::new(cluster.endpoints(), Options::default()).unwrap().admin();
    let spec = KeyspaceSpec { shard_by: "hash".to_owned(), shards, replicas: 3, ..KeyspaceSpec::default() };
    wait_until("the keyspace to be made", || async {
        let created = calls::create_spread(&admin, "spread", spec.clone()).await;
        // After an attempt with an unknown outcome, the keyspace may already exist.
        (created.is_ok() || admin.keyspaces(&["spread"]).await.is_ok_and(|found| !found.is_empty())).then_some(())
    })
    .await;
    let stop = Arc::new(AtomicBool::new(false));
    let progress = Arc::new(AtomicU64::new(0));
    let mut writers = JoinSet::new();
    for number in 0..writer_count {
        writers.spawn(writer(number, keyspace.clone(), stop.clone(), progress.clone()));
    }
    for shard in [0, 3, 6] {
        wait_for_progress(&progress, writer_count as u64).await;
        let leader = wait_until("the shard to be led", || async {
            admin.keyspaces(&["spread"]).await.ok()?.first()?.shards.get(shard)?.leader
        })
        .await;
        cluster.node(leader).kill();
        wait_for_progress(&progress, writer_count as u64).await;
        cluster.node(leader).start();
        cluster.node(leader).ready().await;
    }
    wait_for_progress(&progress, writer_count as u64).await;
    kill_and_start_all(&mut cluster).await;
    wait_for_progress(&progress, 20 * writer_count as u64).await;
    stop.store(true, Ordering::Release);
    let logs = writers.join_all().await;
    check(&keyspace_of(&cluster, "spread", WAIT_TIMEOUT), &logs, writer_count * 4).await;
    cluster
}

async fn check(keyspace: &Keyspace<Cp>, logs: &[WriterLog], acknowledged_min: usize) {
    let mut stored: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
    let mut scan = keyspace.scan().await.unwrap();
    while let Some(entry) = scan.next().await.unwrap() {
        stored.insert(entry.key.to_vec(), entry.value.to_vec());
    }
    let mut acknowledged = 0;
    let mut unknown = 0;
    for log in logs {
        for key in &log.acknowledged {
            assert_eq!(stored.get(key.as_bytes()).map(Vec::as_slice), Some(key.as_bytes()), "{key} was acknowledged");
        }
        for key in &log.not_done {
            assert!(!stored.contains_key(key.as_bytes()), "{key} was reported as not done, and is there");
        }
        acknowledged += log.acknowledged.len();
        unknown += log.unknown;
    }
    for log in logs {
        let number = log.number;
        let counted = stored.get(format!("count/{number}").as_bytes()).cloned().unwrap_or(b"0".to_vec());
        assert_eq!(String::from_utf8(counted).unwrap(), log.counted.to_string(), "increments of writer {number}");
    }
    println!("{acknowledged} acknowledged writes are there; {unknown} outcomes were unknown at first");
    assert!(acknowledged > acknowledged_min, "too little was written to mean anything: {acknowledged}");
}

/// With two of three nodes down, writes and linearizable reads fail with an accurate effect, `local` reads succeed, and
/// the shard recovers when the nodes return.
#[tokio::test]
async fn without_quorum_only_local_reads_succeed() {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    let leader = cluster.leader().await;
    cluster.node(leader).kv().put(calls::put("k", "v")).await.unwrap();
    wait_for_convergence(&cluster).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    for other in &others {
        cluster.node(*other).kill();
    }
    let node = cluster.node(leader);
    let within = |message| {
        let mut request = tonic::Request::new(message);
        request.set_timeout(Duration::from_secs(2));
        request
    };
    let error = calls::refusal(node.kv().put(within(calls::put("lonely", "v"))).await);
    let is_consistent = match error.effect() {
        "none" => ["NO_QUORUM", "NOT_LEADER", "DEADLINE_EXCEEDED"].contains(&error.reason.as_str()),
        _ => ["DEADLINE_EXCEEDED", "LEADERSHIP_LOST", "FORWARD_FAILED"].contains(&error.reason.as_str()),
    };
    assert!(is_consistent, "{error:?}");
    let mut request = tonic::Request::new(calls::get("k"));
    request.set_timeout(Duration::from_secs(2));
    let error = calls::refusal(node.kv().get(request).await);
    assert!(["NO_QUORUM", "NOT_LEADER", "DEADLINE_EXCEEDED"].contains(&error.reason.as_str()), "{error:?}");
    let local = node.kv().get(calls::get_at("k", Kind::Local)).await.unwrap().into_inner();
    assert_eq!(local.entry.unwrap().value, "v");
    let first = local.receipt.unwrap().staleness_ms;
    // Without contact to a quorum, the reported staleness grows or is unknown.
    wait_until("the staleness to grow", || async {
        let reply = node.kv().get(calls::get_at("k", Kind::Local)).await.unwrap().into_inner();
        let now = reply.receipt.unwrap().staleness_ms;
        (now.is_none() || now > first).then_some(())
    })
    .await;
    for other in &others {
        cluster.node(*other).start();
    }
    wait_until("the recovery", || async {
        for node in &cluster.nodes {
            if node.kv().put(calls::put("together", "v")).await.is_ok() {
                return Some(());
            }
        }
        None
    })
    .await;
    wait_for_convergence(&cluster).await;
}

/// Expiry goes through the Raft log, so it happens on every node even without other traffic.
#[tokio::test]
async fn key_expires_on_all_nodes_after_leader_is_killed() {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    let leader = cluster.leader().await;
    let mut request = calls::put("fleeting", "v");
    request.put.as_mut().unwrap().ttl_ms = Some(2_000);
    cluster.node(leader).kv().put(request).await.unwrap();
    wait_for_convergence(&cluster).await;
    cluster.node(leader).kill();
    for node in cluster.nodes.iter().filter(|node| node.id != leader) {
        wait_until("the key to be gone", || async {
            let reply = node.kv().get(calls::get_at("fleeting", Kind::Local)).await.ok()?.into_inner();
            reply.entry.is_none().then_some(())
        })
        .await;
    }
    cluster.node(leader).start();
    cluster.node(leader).ready().await;
    wait_for_convergence(&cluster).await;
    let local = cluster.node(leader).kv().get(calls::get_at("fleeting", Kind::Local)).await.unwrap().into_inner();
    assert!(local.entry.is_none());
}

/// Returns a journal segment that contains `text`, and the offset of its last occurrence there.
fn find_in_journal(node: &cluster::Kvd, text: &str) -> (std::path::PathBuf, usize) {
    let files = fs::read_dir(node.data().join("journal")).unwrap().map(|entry| entry.unwrap().path());
    for file in files.filter(|path| path.is_file()) {
        let bytes = fs::read(&file).unwrap();
        let last = bytes.windows(text.len()).rposition(|window| window == text.as_bytes());
        if let Some(at) = last {
            return (file, at);
        }
    }
    panic!("{text} is nowhere in the journal");
}

/// The error names the file and offset.
#[tokio::test]
async fn corruption_in_synced_journal_prevents_startup() {
    let mut cluster = Cluster::start(1).await;
    let mut kv = cluster.node(1).kv();
    kv.put(calls::put("early", "the needle in the journal")).await.unwrap();
    for number in 0..50 {
        kv.put(calls::put(format!("k{number}"), "v")).await.unwrap();
    }
    let node = cluster.node(1);
    node.kill();
    let (file, at) = find_in_journal(node, "the needle in the journal");
    let mut bytes = fs::read(&file).unwrap();
    bytes[at] ^= 1;
    fs::write(&file, bytes).unwrap();
    node.start();
    assert_eq!(node.exit().await.code(), Some(1));
    let message = node.exit_message();
    let name = file.file_name().unwrap().to_str().unwrap();
    assert!(message.contains("corruption in") && message.contains(name) && message.contains("at byte"), "{message}");
}

/// A torn tail was never acknowledged, so it is truncated and all acknowledged writes remain.
#[tokio::test]
async fn torn_journal_tail_is_truncated_at_startup() {
    let mut cluster = Cluster::start(1).await;
    let mut kv = cluster.node(1).kv();
    for number in 0..50 {
        kv.put(calls::put(format!("k{number}"), "some value")).await.unwrap();
    }
    let node = cluster.node(1);
    node.kill();
    let (file, _) = find_in_journal(node, "some value");
    let mut bytes = fs::read(&file).unwrap();
    // The last block has the copy of the sync marker.
    let end = bytes[..bytes.len() - 4_096].iter().rposition(|byte| *byte != 0).unwrap();
    // Write a partial record at the next 8-byte boundary, as a power loss would leave it.
    let next = (end + 8) & !7;
    bytes[next..next + 40].fill(0x5a);
    fs::write(&file, bytes).unwrap();
    node.start();
    node.ready().await;
    for number in 0..50 {
        let found = calls::value(&mut node.kv(), format!("k{number}")).await.unwrap();
        assert_eq!(found.as_deref(), Some(&b"some value"[..]), "k{number}");
    }
}

/// A node that lags beyond the retained log catches up by snapshot while writes continue. It is killed during the
/// transfer and again during the install, which the next start completes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_node_catches_up_by_snapshot_despite_kills() {
    let mut cluster = cluster_with_short_log().await;
    cluster.node(3).kill();
    let mut purged = write_until_purged(&cluster).await;

    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    let progress = Arc::new(AtomicU64::new(0));
    let keyspace = keyspace_of(&cluster, "default", WRITER_TIMEOUT);
    writers.spawn(writer(0, keyspace, stop.clone(), progress.clone()));
    let node = cluster.node(3);
    node.start();
    wait_until("the snapshot to arrive", || async { has_begun_to_receive(node).then_some(()) }).await;
    node.kill();
    for attempt in 1.. {
        assert!(attempt <= INSTALL_KILLS_MAX, "no kill hit an installation:\n{}", cluster.node(3).log_tail());
        kill_while_installing(cluster.node(3)).await;
        let node = cluster.node(3);
        node.start();
        node.ready().await;
        if node.log_count("finishing an interrupted installation") > 0 {
            break;
        }
        // The install finished before the kill; retry with another snapshot.
        node.kill();
        purged = write_until_purged(&cluster).await;
    }
    assert!(cluster.node(3).log_count("the interrupted installation is finished") > 0);
    wait_for_progress(&progress, 20).await;
    stop.store(true, Ordering::Release);
    let logs = writers.join_all().await;
    wait_for_convergence(&cluster).await;
    let status = cluster.node(3).status().await;
    assert!(cluster::first_data_replica(&status).unwrap().applied_index > purged);
    assert!(logs[0].acknowledged.len() >= 20);
    let last = cluster.node(3).kv().get(calls::get_at(format!("row {:05}", ROWS - 1), Kind::Local)).await.unwrap();
    assert_eq!(last.into_inner().entry.map(|entry| entry.value.len()), Some(ROW_BYTES));
}

/// Enough data to exceed the retained log several times.
const ROWS: usize = 1_200;
const ROW_BYTES: usize = 64 << 10;

/// How often a kill may miss the installation.
const INSTALL_KILLS_MAX: usize = 5;

/// Three nodes that retain little log for a lagging follower.
async fn cluster_with_short_log() -> Cluster {
    let short_log = format!("{FAST_ELECTIONS}follower_log_bytes_max = \"1MiB\"\n");
    let storage = "journal_segment = \"34MiB\"\njournal_bytes_max = \"68MiB\"";
    let mut cluster = Cluster::start_with(3, |_| short_log.clone()).await;
    for id in 1..=3 {
        let more = cluster.configuration(&short_log).replace("journal_segment = \"34MiB\"", storage);
        let node = cluster.node(id);
        assert!(node.stop().await.success());
        node.configure(&more);
        node.start();
    }
    cluster.leader().await;
    cluster.node(3).ready().await;
    cluster
}

/// Writes all rows while node 3 is down, waits until the log it needs is purged, and returns the purged index.
async fn write_until_purged(cluster: &Cluster) -> u64 {
    let purged_of = |status: proto::NodeStatusReply| cluster::first_data_replica(&status).unwrap().purged_index;
    let leader = cluster.leader().await;
    let last_log =
        cluster::first_data_replica(&cluster.nodes[leader as usize - 1].status().await).unwrap().last_log_index;
    let client = Client::new(cluster.endpoints(), Options::default()).unwrap();
    let keyspace = client.keyspace("default").with_timeout(WAIT_TIMEOUT);
    let value = vec![b'v'; ROW_BYTES];
    for row in 0..ROWS {
        keyspace.put(format!("row {row:05}"), value.clone()).await.unwrap();
    }
    let leader = cluster.leader().await;
    wait_until("the log to be purged", || async {
        let purged = purged_of(cluster.nodes[leader as usize - 1].try_status().await?);
        (purged > last_log).then_some(purged)
    })
    .await
}

/// Whether part of a snapshot is staged on the node's disk.
fn has_begun_to_receive(node: &cluster::Kvd) -> bool {
    fs::read_dir(node.data().join("engine/stage")).is_ok_and(|mut entries| entries.next().is_some())
}

/// Starts a node and kills it as soon as it logs a snapshot install.
async fn kill_while_installing(node: &mut cluster::Kvd) {
    const POLL_INTERVAL: Duration = Duration::from_millis(1);
    const INSTALL_LOG_LINE: &str = "installing a snapshot";
    let before = node.log_count(INSTALL_LOG_LINE);
    let deadline = tokio::time::Instant::now() + 2 * WAIT_TIMEOUT;
    node.start();
    // If the previous kill already hit an install, this start completes it and no new one follows.
    while node.log_count(INSTALL_LOG_LINE) == before && node.log_count("finishing an interrupted installation") == 0 {
        assert!(tokio::time::Instant::now() < deadline, "no snapshot is installed:\n{}", node.log_tail());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    node.kill();
}
