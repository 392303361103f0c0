//! The mirror, the shard runner and the coordinator on one in-memory node, without network or threads: what a real
//! process cannot be made to do on demand.

use crate::cluster::wait_until;
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_analytics::{
    Value,
    executor::{Executor, KernelChoice},
    kernel::{Cpu, cuda::Emulator},
    keyspace::Plan,
    query::{Bindings, Statement},
};
use kvorum_api::{ClusterId, Mode, NodeId, ReadAt, ReadLevel, Sharding, SnapshotId, StartCount};
use kvorum_consensus::{
    Clock, Env, IdleProbe, Node, NodeConfig, RequestContext,
    metadata::{BootstrapConfig, KeyspaceSpec, METADATA_KEYSPACE, NodeRow},
    net::transport::{Lane, Transport, TransportError},
    replicator::CommitAge,
    snapshot::{KeepAlive, OpenRequest, SnapshotError},
};
use kvorum_server_core::{
    config::QueryConfig,
    services::query::{
        Budget, Pool, QueryFailure,
        coordinator::{self, AggregateResult, Shards},
        isolation::{self, Scope, SnapshotSource},
        mirror::{Mirror, MirrorEnv, MirrorSpec, MirrorState},
        shard::{Job, LocalShard, ShardOutput, ShardRunner, ShardStats, Task},
    },
};
use kvorum_storage::{
    Blocking, Operation, WriteCommand,
    command::Condition,
    cp_shard::ScanRange,
    engine::mem::MemDisk,
    journal::{self, JournalOptions, MemJournal},
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::task::JoinSet;

struct NoPeers;

impl Transport for NoPeers {
    fn call(&self, node: NodeId, _: Lane, _: Bytes, _: Duration) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        Box::pin(async move { Err(TransportError::Unreachable { node, why: "no peers".to_owned() }) })
    }

    fn set_peers(&self, _: &BTreeMap<NodeId, String>) {}
}

/// One CP shard with a mirror that does not run yet.
struct OneShard {
    node: Arc<Node>,
    shard: LocalShard,
    mirror: Arc<Mirror>,
    budget: Arc<Budget>,
    runner: Arc<ShardRunner>,
}

impl Shards for OneShard {
    fn count(&self) -> usize {
        1
    }

    async fn run(&self, _: usize, task: Task) -> Result<ShardOutput, QueryFailure> {
        self.runner.run(self.shard.clone(), task).await
    }
}

/// One shard taken twice, whose replicas report a commit age for each pass.
struct RacedShards {
    fixture: OneShard,
    commit_age: fn(usize) -> CommitAge,
    /// The answers to the next requests for a snapshot, the last one first.
    refusals: Mutex<Vec<SnapshotError>>,
    passes: AtomicUsize,
}

impl Shards for RacedShards {
    fn count(&self) -> usize {
        2
    }

    async fn run(&self, index: usize, task: Task) -> Result<ShardOutput, QueryFailure> {
        let pass = self.passes.fetch_add(index, Relaxed);
        let mut output = self.fixture.run(0, task).await?;
        output.stats.commit_age = Some((self.commit_age)(pass));
        output.stats.write_age = output.stats.commit_age;
        Ok(output)
    }
}

impl SnapshotSource for RacedShards {
    async fn open_snapshot(&self, _: Duration) -> Result<(SnapshotId, KeepAlive), SnapshotError> {
        let refusal = self.refusals.lock().pop();
        if let Some(refusal) = refusal {
            return Err(refusal);
        }
        let id = self.fixture.snapshot().await;
        let keep_alive = self.fixture.node.snapshots().keep_alive(&id, true);
        Ok((id, keep_alive))
    }
}

fn sum_of(column: &str, executor: KernelChoice) -> Task {
    let statement = Statement::parse(&format!("select sum({column})"), &[], &Bindings::default()).unwrap();
    let plan = Arc::new(Plan::new(statement, &[], None).unwrap());
    let level = ReadLevel::Linearizable;
    Task { plan, job: Job::Aggregate, kinds: Vec::new(), executor, level, at: None, remaining_rows: None }
}

async fn start_node(clock: Clock) -> Arc<Node> {
    let env = Env {
        engine: MemDisk::new().open(),
        journal: MemJournal::open(journal::MemDisk::new(), JournalOptions::default()).unwrap(),
        transport: Arc::new(NoPeers),
        clock,
        blocking: Blocking::inline(),
        idle_probe: IdleProbe::idle(),
        seed: 1,
    };
    let row = NodeRow::of_this_build(NodeId(1), "node:1".to_owned(), "node:2".to_owned(), String::new(), 0);
    let config = NodeConfig {
        cluster: ClusterId::default(),
        node: NodeId(1),
        start: StartCount(1),
        boot_nonce: 1,
        bootstrap: BootstrapConfig { nodes: vec![row], keyspaces: vec![("rows".to_owned(), KeyspaceSpec::default())] },
        map: None,
        nodes: BTreeMap::from([(NodeId(1), "node:1".to_owned())]),
        shards: Vec::new(),
        timing: Default::default(),
        limits: kvorum_consensus::node::SizeLimits { change_ring_bytes_max: 0, ..Default::default() },
    };
    Node::start(env, config).await.unwrap()
}

impl OneShard {
    async fn start(executor: Executor) -> OneShard {
        let started = tokio::time::Instant::now();
        let clock = Clock::new(move || 1_700_000_000_000 + started.elapsed().as_millis() as u64);
        let node = start_node(clock.clone()).await;
        let context = RequestContext { timeout: Duration::from_secs(30), ..RequestContext::default() };
        let (id, replicator) = wait_until("the shard", || async {
            let id = node.map().shards.values().find(|row| row.keyspace != METADATA_KEYSPACE)?.shard;
            let replicator = node.replicator(id)?;
            let barrier = replicator.read_barrier(ReadLevel::Linearizable, context.clone()).await;
            barrier.ok().filter(|receipt| receipt.epoch > 0).map(|_| (id, replicator))
        })
        .await;
        let mode = Mode::Cp;
        let sharding = Sharding::Range;
        let budget = Budget::new(1 << 30);
        let env = MirrorEnv::new(Blocking::inline(), clock, budget.clone(), 1);
        let mirror = Mirror::new(replicator.clone(), MirrorSpec { mode, sharding, schema: None }, env);
        let range = ScanRange::default();
        let keys = None;
        let snapshots = node.snapshots().clone();
        let shard = LocalShard {
            id,
            replicator,
            snapshots,
            mirror: Some(mirror.clone()),
            mode,
            sharding,
            range,
            keys,
            indexes: Vec::new(),
            context,
        };
        let config = QueryConfig {
            threads: 1,
            concurrent_max: 1,
            memory_max: 1 << 30,
            groups_max: 1_000,
            mirror_bytes_max: 1 << 30,
            replica_timeout: Duration::from_secs(30),
            gpu: true,
        };
        OneShard { node, shard, mirror, budget, runner: ShardRunner::new(config, Pool::inline(), executor) }
    }

    async fn write(&self, operations: impl Iterator<Item = Operation>) {
        for operations in operations.collect::<Vec<_>>().chunks(500) {
            let command = WriteCommand { request: None, principal: None, operations: operations.to_vec() };
            self.shard.replicator.write(command, self.shard.context.clone()).await.unwrap();
        }
    }

    /// Row `n` is `{"a": n, "b": 2n}`.
    async fn put(&self, rows: Range<i64>) {
        self.put_with_ttl(rows, None).await;
    }

    async fn put_with_ttl(&self, rows: Range<i64>, ttl_ms: Option<u64>) {
        self.write(rows.map(|n| Operation::Put {
            key: n.to_string().into(),
            value: format!(r#"{{"a":{n},"b":{}}}"#, 2 * n).into(),
            ttl_ms,
            condition: Condition::Always,
            return_previous: false,
        }))
        .await;
    }

    async fn delete(&self, rows: Range<i64>) {
        let delete = |n: i64| Operation::Delete {
            key: n.to_string().into(),
            condition: Condition::Always,
            return_previous: false,
        };
        self.write(rows.map(delete)).await;
    }

    async fn snapshot(&self) -> SnapshotId {
        let keyspaces = vec![self.node.map().shards[&self.shard.id].keyspace];
        let request = OpenRequest { keyspaces, at: ReadAt::NewSnapshot, keep: Duration::from_secs(600), owner: None };
        self.node.snapshots().open(request, self.shard.context.timeout).await.unwrap().id
    }

    async fn ready(&self) {
        wait_until("the mirror", || async { (self.mirror.status().state == MirrorState::Ready).then_some(()) }).await;
    }

    /// Checks the sum of a column, and returns how it was answered.
    async fn sum(&self, column: &str, executor: KernelChoice, expected: i64) -> ShardStats {
        self.sum_at(column, executor, None, expected).await
    }

    async fn sum_at(&self, column: &str, executor: KernelChoice, at: Option<SnapshotId>, expected: i64) -> ShardStats {
        let task = Task { at, ..sum_of(column, executor) };
        let AggregateResult { answer, mut shards, .. } =
            coordinator::aggregate(&self.runner, self, task).await.unwrap();
        assert_eq!(answer.rows(), [[Value::I64(expected)]]);
        shards.remove(0).1
    }
}

#[tokio::test]
async fn mirror_that_fell_off_the_feed_is_rebuilt_while_the_scan_answers() {
    let fixture = OneShard::start(Executor::new(Cpu::new(1), Err("none".to_owned()))).await;
    fixture.put(0..10).await;
    let mut mirror = Box::pin(fixture.mirror.clone().run());
    tokio::select! {
        biased;
        () = &mut mirror => unreachable!("it runs until it is dropped"),
        () = fixture.ready() => {}
    }
    // The mirror is not polled while the ring of changes overflows.
    fixture.put(10..5_000).await;
    let mut tasks = JoinSet::new();
    tasks.spawn(mirror);
    let stats = fixture.sum("a", KernelChoice::Cpu, (0..5_000).sum()).await;
    assert!(!stats.is_mirror && stats.source_reason.contains("fell behind"), "{stats:?}");
    fixture.ready().await;
    fixture.delete(0..100).await;
    assert!(fixture.sum("a", KernelChoice::Cpu, (100..5_000).sum()).await.is_mirror);
    assert!(fixture.budget.used() > 0);
    tasks.shutdown().await;
    assert_eq!(fixture.budget.used(), 0);
}

/// The rebuild of a damaged replica may install an older snapshot, and replays the log afterwards.
#[tokio::test]
async fn mirror_keeps_the_point_of_its_rows_when_the_replica_goes_back() {
    let fixture = OneShard::start(Executor::new(Cpu::new(1), Err("none".to_owned()))).await;
    let mut tasks = JoinSet::new();
    tasks.spawn(fixture.mirror.clone().run());
    fixture.ready().await;
    let shard = fixture.node.replica(fixture.shard.id).unwrap().shard().clone();
    let mut older = shard.snapshot().unwrap();
    let mut receiver = shard.receive_snapshot(1).unwrap();
    while let Some(chunk) = older.next_chunk(1 << 10).unwrap() {
        receiver.put_chunk(&chunk).unwrap();
    }
    fixture.put(0..10).await;
    let plan = sum_of("a", KernelChoice::Cpu).plan;
    let before = fixture.mirror.view(plan.clone(), None).await.unwrap().point;

    shard.keep_reads_monotonic();
    shard.install(&receiver.finish().unwrap()).unwrap();
    assert!(shard.state().change_next_seq < before.next_seq);
    assert_eq!(fixture.mirror.view(plan, None).await.unwrap().point, before);
}

#[tokio::test]
async fn mirror_columns_stay_on_the_device_until_evicted_and_a_lost_device_changes_no_answer() {
    const ROWS: i64 = 8_000;
    // A column takes 16 kB; the part of this device that is for resident columns holds one of them.
    let emulator = Emulator::new(48_000);
    let fixture = OneShard::start(Executor::new(Cpu::new(1), emulator.open_device())).await;
    let device = || fixture.runner.executor().stats().device.unwrap();
    let on_device = async |column, expected| {
        let stats = fixture.sum(column, KernelChoice::Cuda, expected).await;
        assert!(stats.is_mirror && stats.executor == "cuda", "{stats:?}");
    };
    fixture.put(0..ROWS).await;
    let mut tasks = JoinSet::new();
    tasks.spawn(fixture.mirror.clone().run());
    fixture.ready().await;

    on_device("a", (0..ROWS).sum()).await;
    let first = device();
    assert!(first.uploads == 1 && first.resident_bytes >= 16_000, "{first:?}");
    on_device("a", (0..ROWS).sum()).await;
    fixture.delete(0..100).await;
    on_device("a", (100..ROWS).sum()).await;
    let after_deletes = device();
    assert_eq!((after_deletes.uploads, after_deletes.hits), (1, 2));
    assert!(after_deletes.uploaded_bytes - first.uploaded_bytes < 4_000, "only the delete bitmap moved");

    fixture.put(0..10).await;
    let sum = (0..10).chain(100..ROWS).sum::<i64>();
    on_device("a", sum).await;
    assert_eq!(device().uploads, 2, "only the new rows moved");
    for _ in 0..2 {
        on_device("b", 2 * sum).await;
    }
    assert!(device().evictions > 0, "{:?}", device());

    emulator.lose_device();
    let stats = fixture.sum("a", KernelChoice::Cuda, sum).await;
    assert!(stats.executor == "cpu" && stats.fallbacks[0].contains("lost"), "{stats:?}");
    let stats = fixture.sum("b", KernelChoice::Auto, 2 * sum).await;
    assert!(stats.executor == "cpu" && stats.fallbacks.is_empty(), "{stats:?}");
}

#[tokio::test]
async fn rows_are_selected_by_the_reported_kernel_also_at_a_snapshot_and_after_the_device_is_lost() {
    let emulator = Emulator::new(4 << 20);
    let fixture = OneShard::start(Executor::new(Cpu::new(1), emulator.open_device())).await;
    fixture.put(0..200).await;
    let mut tasks = JoinSet::new();
    tasks.spawn(fixture.mirror.clone().run());
    fixture.ready().await;
    let snapshot = fixture.snapshot().await;
    fixture.delete(199..200).await;
    let check = async |clauses: &str, at: Option<SnapshotId>, expected: [i64; 2]| {
        let text = format!("select a from ks {clauses} limit 2");
        let statement = Statement::parse(&text, &[], &Bindings::default()).unwrap();
        let plan = Arc::new(Plan::new(statement, &[], None).unwrap());
        let task = Task { plan, at, ..sum_of("a", KernelChoice::Cuda) };
        let mut result = coordinator::aggregate(&fixture.runner, &fixture, task).await.unwrap();
        assert_eq!(result.answer.rows(), expected.map(|a| [Value::I64(a)]), "{text}");
        let stats = result.shards.remove(0).1;
        format!("{} {:?}", stats.executor, stats.fallbacks)
    };
    assert_eq!(check("where a > 5 order by b desc", None, [198, 197]).await, "cuda []");
    assert_eq!(check("where a > 5 order by b desc", Some(snapshot), [199, 198]).await, "cuda []");
    let report = check("order by a - b", None, [198, 197]).await;
    assert!(report.starts_with("cpu") && report.contains("no kernel for ranking"), "{report}");
    emulator.lose_device();
    let report = check("order by b", None, [0, 1]).await;
    assert!(report.starts_with("cpu") && report.contains("lost"), "{report}");
}

#[tokio::test]
async fn device_gets_a_shard_in_one_call_and_the_cpu_in_pieces() {
    const ROWS: i64 = 66_000;
    let emulator = Emulator::new(16 << 20);
    let fixture = OneShard::start(Executor::new(Cpu::new(1), emulator.open_device())).await;
    fixture.put(0..ROWS).await;
    let mut tasks = JoinSet::new();
    tasks.spawn(fixture.mirror.clone().run());
    fixture.ready().await;
    let scans = async |choice| {
        let report = fixture.sum("case when a > 9 then a end", choice, (10..ROWS).sum()).await;
        assert!(report.is_mirror && report.source_reason.contains("row by row on the CPU: computed"), "{report:?}");
        assert_eq!(fixture.runner.memory().used(), 0);
        let stats = fixture.runner.executor().stats();
        (stats.device_scans, stats.cpu_scans)
    };
    assert_eq!(scans(KernelChoice::Cuda).await, (1, 0));
    emulator.lose_device();
    assert_eq!(scans(KernelChoice::Cuda).await, (1, 2), "the CPU repeats the call in pieces");
    assert_eq!(scans(KernelChoice::Auto).await, (1, 4));
}

#[tokio::test(start_paused = true)]
async fn mirror_answers_at_a_snapshot_on_the_cpu_and_the_device_until_too_much_has_changed() {
    let emulator = Emulator::new(1 << 20);
    let fixture = OneShard::start(Executor::new(Cpu::new(1), emulator.open_device())).await;
    fixture.put(0..100).await;
    fixture.put_with_ttl(100..110, Some(5_000)).await;
    let before_the_mirror = fixture.snapshot().await;
    fixture.put(110..120).await;
    let mut tasks = JoinSet::new();
    tasks.spawn(fixture.mirror.clone().run());
    fixture.ready().await;
    let stats = fixture.sum_at("a", KernelChoice::Cpu, Some(before_the_mirror), (0..110).sum()).await;
    assert!(!stats.is_mirror && stats.source_reason.contains("built after"), "{stats:?}");

    let snapshot = fixture.snapshot().await;
    let check = async |is_mirror| {
        for (choice, name) in [(KernelChoice::Cpu, "cpu"), (KernelChoice::Cuda, "cuda")] {
            let stats = fixture.sum_at("a", choice, Some(snapshot.clone()), (0..120).sum()).await;
            assert!(stats.is_mirror == is_mirror && stats.executor == name, "{stats:?}");
        }
    };
    fixture.delete(0..10).await;
    fixture.put(50..130).await;
    check(true).await;
    fixture.put_with_ttl(20..30, Some(1_000)).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    fixture.delete(30..130).await;
    fixture.sum("a", KernelChoice::Cpu, (10..20).sum()).await;
    check(true).await;
    // The mirror catches up after each step, so it does not fall off the feed.
    for start in (1_000..4_000).step_by(250) {
        fixture.put(start..start + 250).await;
        fixture.sum("a", KernelChoice::Cpu, (10..20).chain(1_000..start + 250).sum()).await;
    }
    check(false).await;
}

#[tokio::test(start_paused = true)]
async fn mirror_judges_expiry_by_the_time_of_the_snapshot() {
    let fixture = OneShard::start(Executor::new(Cpu::new(1), Err("none".to_owned()))).await;
    let mut tasks = JoinSet::new();
    tasks.spawn(fixture.mirror.clone().run());
    fixture.ready().await;
    fixture.put(0..10).await;
    fixture.put_with_ttl(10..20, Some(5_000)).await;
    let alive = fixture.snapshot().await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    let expired = fixture.snapshot().await;
    assert!(fixture.sum_at("a", KernelChoice::Cpu, Some(expired), (0..10).sum()).await.is_mirror);
    assert!(fixture.sum_at("a", KernelChoice::Cpu, Some(alive), (0..20).sum()).await.is_mirror);
}

#[tokio::test]
async fn raced_aggregate_is_repeated_at_a_snapshot_and_fails_if_none_can_be_had() {
    let fixture = OneShard::start(Executor::new(Cpu::new(1), Err("none".to_owned()))).await;
    fixture.put(0..10).await;
    let commit_age = |_| CommitAge { age: Duration::ZERO, is_seen: true };
    let shards = RacedShards { fixture, commit_age, refusals: Mutex::default(), passes: AtomicUsize::new(0) };
    let unavailable = SnapshotError::Unavailable { why: "an election".to_owned() };
    let full = SnapshotError::DiskFull { why: "no space".to_owned() };
    let cases = [
        (false, vec![], None, 2),
        (true, vec![], None, 1),
        (true, vec![unavailable.clone(); 2], None, 3),
        (false, vec![unavailable; 3], Some("an election"), 3),
        (false, vec![full.clone()], Some("no space"), 1),
        (true, vec![full], Some("no space"), 1),
    ];
    for (starts_with_snapshot, refusals, cause, passes) in cases {
        *shards.refusals.lock() = refusals;
        let task = sum_of("a", KernelChoice::Cpu);
        let aggregate = isolation::aggregate(&shards.fixture.runner, &shards, task, starts_with_snapshot);
        match (Box::pin(aggregate).await, cause) {
            (Ok((result, Scope::Snapshot(_))), None) => assert_eq!(result.answer.rows(), [[Value::I64(90)]]),
            (Err(failure), Some(cause)) => {
                let message = failure.to_string();
                assert!(message.contains(cause) && message.contains("--per-shard"), "{message}");
            }
            (outcome, _) => panic!("{outcome:?} instead of the failure {cause:?}"),
        }
        assert_eq!(shards.passes.swap(0, Relaxed), passes, "{cause:?}");
    }
}

#[tokio::test]
async fn aggregate_that_meets_a_restarted_replica_is_repeated_at_the_present() {
    let fixture = OneShard::start(Executor::new(Cpu::new(1), Err("none".to_owned()))).await;
    fixture.put(0..10).await;
    let commit_age = |pass| CommitAge { age: Duration::from_secs(1_000 * pass as u64), is_seen: false };
    let shards = RacedShards { fixture, commit_age, refusals: Mutex::default(), passes: AtomicUsize::new(0) };
    let aggregate = isolation::aggregate(&shards.fixture.runner, &shards, sum_of("a", KernelChoice::Cpu), false);
    let (result, scope) = Box::pin(aggregate).await.unwrap();
    assert_eq!(result.answer.rows(), [[Value::I64(90)]]);
    assert_eq!(scope, Scope::Whole);
    assert_eq!(shards.passes.load(Relaxed), 2);
}
