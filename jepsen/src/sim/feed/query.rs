//! Aggregates in the simulated world: the server's coordinator, shard runner and mirrors, on random replicas.

use super::store::{ATTEMPTS_MAX, Replica, SimStore, context, failed};
use crate::workload::{
    CallError,
    feed::{AGGREGATES, FILTER, GROUP_BY, GroupTotals},
};
use kvorum_analytics::{
    Value,
    executor::{Executor, KernelChoice},
    kernel::Cpu,
    keyspace::Plan,
    query::{Clauses, Statement},
};
use kvorum_api::{NodeId, ReadLevel, ShardId};
use kvorum_consensus::Clock;
use kvorum_server::{
    config::QueryConfig,
    services::query::{
        Budget, Pool, QueryFailure,
        coordinator::{self, Shards},
        mirror::{Mirror, MirrorEnv, MirrorSpec},
        shard::{Job, LocalShard, ShardOutput, ShardRunner, Task},
    },
};
use kvorum_storage::{Blocking, cp_shard::ScanRange};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::task::JoinSet;

const MEMORY_BYTES_MAX: u64 = 1 << 30;
/// Of a thousand shard tasks, those that may use the mirror.
const MIRROR_PER_MILLE: u32 = 700;

pub(super) struct Queries {
    runner: Arc<ShardRunner>,
    env: MirrorEnv,
    mirrors: Mutex<BTreeMap<(NodeId, ShardId), Arc<Mirror>>>,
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
        let mut clauses = Clauses::default();
        clauses.aggregates = AGGREGATES;
        clauses.filter = FILTER;
        clauses.group_by = GROUP_BY;
        let text = Statement::of_clauses(clauses, Statement::TERMS_MAX).map_err(failed)?;
        let plan = Arc::new(Plan::new(text, &[], None).map_err(failed)?);
        let level = store.level(ReadLevel::Quorum);
        let task = Task { plan, job: Job::Aggregate, kinds: Vec::new(), executor: KernelChoice::Cpu, level, at: None };
        let result = coordinator::aggregate(&self.runner, &Dispatch(self, store), task).await.map_err(failed)?;
        let group = |row: &Vec<Value>| match &row[..] {
            [Value::Text(name), Value::I64(count), Value::I64(sum)] => (name.to_string(), *count, *sum),
            row => (format!("{row:?}"), 1, 0),
        };
        let receipts = result.shards.into_iter().map(|(receipt, ..)| receipt);
        Ok((result.answer.rows().iter().map(group).collect(), receipts.collect()))
    }

    /// The replica's mirror, which starts with the first query and ends with its node.
    fn mirror(
        &self,
        shard: ShardId,
        Replica { node, boot, replicator, .. }: &Replica,
        spec: MirrorSpec,
    ) -> Arc<Mirror> {
        let mut mirrors = self.mirrors.lock();
        if let Some(mirror) = mirrors.get(&(*node, shard)).filter(|mirror| mirror.is_of(replicator, &spec)) {
            return mirror.clone();
        }
        let mirror = Mirror::new(replicator.clone(), spec, self.env.clone());
        let boot = boot.clone();
        mirrors.insert((*node, shard), mirror.clone());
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

struct Dispatch<'a>(&'a Queries, &'a SimStore);

impl Shards for Dispatch<'_> {
    fn count(&self) -> usize {
        self.1.shards.len()
    }

    async fn run(&self, index: usize, task: Task) -> Result<ShardOutput, QueryFailure> {
        let Dispatch(queries, store) = *self;
        let id = store.shards[index];
        let mode = store.keyspace.mode;
        let sharding = store.keyspace.sharding;
        let mut rng = store.rng();
        for _ in 0..ATTEMPTS_MAX {
            let Ok(replica) = store.any_replica(id, &mut rng) else { break };
            let spec = MirrorSpec { mode, sharding, schema: None };
            let mirror = rng.hits(MIRROR_PER_MILLE).then(|| queries.mirror(id, &replica, spec));
            let replicator = replica.replicator;
            let snapshots = replica.snapshots;
            let range = ScanRange::default();
            let shard =
                LocalShard { id, replicator, snapshots, mirror, mode, sharding, range, keys: None, context: context() };
            match store.call(replica.node, &replica.boot, queries.runner.run(shard, task.clone())).await {
                Some(Err(failure)) if failure.is_transient() => {}
                Some(outcome) => return outcome,
                None => {}
            }
        }
        Err(QueryFailure::ShardUnavailable { shard: id, why: "no replica answered".to_owned() })
    }
}
