//! Aggregates in the simulated world: the server's coordinator, shard runner and mirrors, on random replicas.

use super::store::{ATTEMPTS_MAX, Replica, SimStore, context, failed};
use crate::workload::{
    CallError,
    feed::{AGGREGATES, FILTER, GROUP_BY, GroupTotals},
    snapshot::{MARK, Rows},
};
use kvorum_analytics::{
    Value,
    executor::{Executor, KernelChoice},
    kernel::Cpu,
    keyspace::Plan,
    query::{Bindings, Clauses, Statement},
    schema::Schema,
};
use kvorum_api::{NodeId, ReadLevel, ShardId, SnapshotId};
use kvorum_consensus::{
    Clock,
    snapshot::{KeepAlive, SnapshotError},
};
use kvorum_server_core::{
    config::QueryConfig,
    services::query::{
        Budget, Pool, QueryFailure,
        coordinator::Shards,
        isolation::{self, Scope, SnapshotSource},
        mirror::{Mirror, MirrorEnv, MirrorSpec},
        shard::{Job, LocalShard, ShardOutput, ShardRunner, Task},
    },
};
use kvorum_storage::{Blocking, cp_shard::ScanRange};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{task::JoinSet, time::sleep};

const MEMORY_BYTES_MAX: u64 = 1 << 30;
/// Of a thousand shard tasks, those that may use the mirror.
const MIRROR_PER_MILLE: u32 = 700;

/// The longest that a shard task is on its way, so that writes commit in between.
const DISPATCH_MS_MAX: u64 = 30;

/// The rows of the snapshot workload, as a query returned them.
pub(in crate::sim) struct KeyTotals {
    pub(in crate::sim) rows: Rows,
    pub(in crate::sim) scope: Scope,
    pub(in crate::sim) is_mirrored: bool,
}

/// A replica, and whether its mirror has a schema.
type MirrorKey = (NodeId, ShardId, bool);

pub(in crate::sim) struct Queries {
    runner: Arc<ShardRunner>,
    env: MirrorEnv,
    mirrors: Mutex<BTreeMap<MirrorKey, Arc<Mirror>>>,
    tasks: Mutex<JoinSet<()>>,
}

impl Queries {
    pub(super) fn new(seed: u64) -> Self {
        let config = QueryConfig {
            threads: 1,
            concurrent_max: 64,
            memory_max: MEMORY_BYTES_MAX,
            groups_max: 1_000,
            mirror_bytes_max: MEMORY_BYTES_MAX,
            replica_timeout: Duration::ZERO,
            gpu: false,
        };
        let executor = Executor::new(Cpu::new(1), Err("the simulation has no GPU".to_owned()));
        // The clock only expires AP rows, and these have no time to live.
        let env = MirrorEnv::new(Blocking::inline(), Clock::new(|| 0), Budget::new(MEMORY_BYTES_MAX), seed);
        let runner = ShardRunner::new(config, Pool::inline(), executor);
        Queries { runner, env, mirrors: Mutex::default(), tasks: Mutex::default() }
    }

    pub(super) async fn aggregate(&self, store: &SimStore) -> Result<GroupTotals, CallError> {
        let task = task([AGGREGATES, FILTER, GROUP_BY], None, store.level(ReadLevel::Quorum)).map_err(failed)?;
        let shards = &store.shards();
        let dispatch = Dispatch { queries: self, store, shards, schema: None, mirror_per_mille: MIRROR_PER_MILLE };
        let (result, scope) =
            Box::pin(isolation::aggregate(&self.runner, &dispatch, task, false)).await.map_err(failed)?;
        let group = |row: &Vec<Value>| match &row[..] {
            [Value::Text(name), Value::I64(count), Value::I64(sum)] => (name.to_string(), *count, *sum),
            row => (format!("{row:?}"), 1, 0),
        };
        let receipts = match scope.snapshot() {
            Some(_) => Vec::new(),
            None => result
                .shards
                .into_iter()
                .filter(|(_, stats, ..)| crate::workload::feed::is_of_one_point(&stats.source_reason))
                .map(|(receipt, ..)| receipt)
                .collect(),
        };
        let is_across_shards = matches!(scope, Scope::Whole | Scope::Snapshot(_));
        Ok(GroupTotals { groups: result.answer.rows().iter().map(group).collect(), receipts, is_across_shards })
    }

    /// Sums the snapshot workload's values by key, as the server does by default or at a snapshot.
    pub(in crate::sim) async fn totals_by_key(
        &self,
        store: &SimStore,
        at: Option<SnapshotId>,
        uses_mirrors: bool,
    ) -> Result<KeyTotals, QueryFailure> {
        let filter = format!("_key LIKE '%{MARK}%'");
        // The keyspace also has the rows of other workloads, which are no numbers.
        let schema = Schema::parse("_value:i64").expect("it is a schema");
        let schema = Some(&schema);
        let task = Task { at, ..task(["sum(_value)", &filter, "_key"], schema, ReadLevel::Linearizable)? };
        let mirror_per_mille = if uses_mirrors { 1_000 } else { 0 };
        let shards = &store.shards();
        let dispatch = Dispatch { queries: self, store, shards, schema, mirror_per_mille };
        let (result, scope) = isolation::aggregate(&self.runner, &dispatch, task, store.rng().hits(200)).await?;
        let mut rows = Rows::new();
        for row in result.answer.rows().iter() {
            match &row[..] {
                [Value::Text(key), Value::I64(sum)] => rows.insert(key.to_string(), *sum),
                row => return Err(QueryFailure::Invalid(format!("a row has another shape: {row:?}"))),
            };
        }
        Ok(KeyTotals { rows, scope, is_mirrored: result.shards.iter().any(|(_, stats)| stats.is_mirror) })
    }

    /// The replica's mirror, which starts with the first query and ends with its node.
    fn mirror(
        &self,
        shard: ShardId,
        Replica { node, boot, replicator, .. }: &Replica,
        spec: MirrorSpec,
    ) -> Arc<Mirror> {
        let key = (*node, shard, spec.schema.is_some());
        let mut mirrors = self.mirrors.lock();
        if let Some(mirror) = mirrors.get(&key).filter(|mirror| mirror.is_of(replicator, &spec)) {
            return mirror.clone();
        }
        let mirror = Mirror::new(replicator.clone(), spec, self.env.clone());
        let boot = boot.clone();
        mirrors.insert(key, mirror.clone());
        let run = mirror.clone().run();
        self.tasks.lock().spawn(async move {
            tokio::select! {
                biased;
                () = boot.ended() => {}
                () = run => {}
            }
        });
        mirror
    }
}

/// The task of an aggregate with these aggregates, filter and grouping.
fn task(texts: [&str; 3], schema: Option<&Schema>, level: ReadLevel) -> Result<Task, QueryFailure> {
    let mut clauses = Clauses::default();
    [clauses.aggregates, clauses.filter, clauses.group_by] = texts;
    let statement = Statement::of_clauses(clauses, Statement::TERMS_MAX, &Bindings::default())?;
    let plan = Arc::new(Plan::new(statement, &[], schema)?);
    let executor = KernelChoice::Cpu;
    Ok(Task { plan, job: Job::Aggregate, kinds: Vec::new(), executor, level, at: None, remaining_rows: None })
}

struct Dispatch<'a> {
    queries: &'a Queries,
    store: &'a SimStore,
    shards: &'a [ShardId],
    schema: Option<&'a Schema>,
    mirror_per_mille: u32,
}

impl SnapshotSource for Dispatch<'_> {
    async fn open_snapshot(&self, keep: Duration) -> Result<(SnapshotId, KeepAlive), SnapshotError> {
        let store = self.store;
        let unavailable = || SnapshotError::Unavailable { why: "the node did not answer".to_owned() };
        let (id, node, boot) = store.any_node(&mut store.rng()).map_err(|_| unavailable())?;
        let open = Box::pin(node.snapshots().open_guarded(store.keyspace.id, keep, context().timeout));
        store.call(id, &boot, open).await.ok_or_else(unavailable)?
    }
}

impl Shards for Dispatch<'_> {
    fn count(&self) -> usize {
        self.shards.len()
    }

    async fn run(&self, index: usize, task: Task) -> Result<ShardOutput, QueryFailure> {
        let Dispatch { queries, store, shards, schema, mirror_per_mille } = *self;
        let id = shards[index];
        let mode = store.keyspace.mode;
        let sharding = store.keyspace.sharding;
        let mut rng = store.rng();
        sleep(rng.millis(0..DISPATCH_MS_MAX)).await;
        for _ in 0..ATTEMPTS_MAX {
            let Ok(replica) = store.any_replica(id, &mut rng) else { break };
            let spec = MirrorSpec { mode, sharding, schema: schema.cloned() };
            let mirror = rng.hits(mirror_per_mille).then(|| queries.mirror(id, &replica, spec));
            let replicator = replica.replicator;
            let snapshots = replica.host.snapshots().clone();
            let range = ScanRange::default();
            let shard = LocalShard {
                id,
                replicator,
                snapshots,
                mirror,
                mode,
                sharding,
                range,
                keys: None,
                indexes: Vec::new(),
                context: context(),
            };
            match store.call(replica.node, &replica.boot, Box::pin(queries.runner.run(shard, task.clone()))).await {
                Some(Err(failure)) if failure.is_transient() => {}
                Some(outcome) => return outcome,
                None => {}
            }
        }
        Err(QueryFailure::ShardUnavailable { shard: id, why: "no replica answered".to_owned() })
    }
}
