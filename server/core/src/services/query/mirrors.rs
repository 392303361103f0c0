//! The mirrors of a node: one for each local replica of a columnar keyspace, following the cluster map.

use super::{
    mirror::{Mirror, MirrorEnv, MirrorSpec, MirrorStatus},
    shard::check_merge_rule,
};
use crate::frontend::Frontend;
use kvorum_analytics::keyspace::parse_schema;
use kvorum_api::ShardId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    task::{AbortHandle, JoinSet},
    time::sleep,
};

/// A replica is created some time after the map names it, so the map alone does not determine when to look again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

pub struct Mirrors {
    env: MirrorEnv,
    running: Mutex<BTreeMap<ShardId, (Arc<Mirror>, AbortHandle)>>,
}

impl Mirrors {
    pub fn new(env: MirrorEnv) -> Self {
        Mirrors { env, running: Mutex::default() }
    }

    pub fn get(&self, shard: ShardId) -> Option<Arc<Mirror>> {
        self.running.lock().get(&shard).map(|(mirror, _)| mirror.clone())
    }

    pub fn statuses(&self) -> Vec<(ShardId, MirrorStatus)> {
        self.running.lock().iter().map(|(shard, (mirror, _))| (*shard, mirror.status())).collect()
    }

    pub async fn maintain(&self, frontend: &Frontend) {
        let mut maps = frontend.node.metadata().watch_routing();
        let mut tasks = JoinSet::new();
        loop {
            let map = Arc::clone(&maps.borrow_and_update());
            frontend.router.update(&map);
            let has_columnar = self.reconcile(frontend, &mut tasks);
            tokio::select! {
                biased;
                changed = maps.changed() => if changed.is_err() { return },
                Some(_) = tasks.join_next() => sleep(RECHECK_INTERVAL).await,
                () = sleep(RECHECK_INTERVAL), if has_columnar => {}
            }
        }
    }

    /// Starts and stops mirrors. Returns whether any keyspace is columnar.
    fn reconcile(&self, frontend: &Frontend, tasks: &mut JoinSet<()>) -> bool {
        while tasks.try_join_next().is_some() {}
        let table = frontend.router.table();
        let mut running = self.running.lock();
        let mut previous = std::mem::take(&mut *running);
        let mut has_columnar = false;
        for keyspace in table.keyspaces().filter(|keyspace| keyspace.row.options.columnar) {
            let row = &keyspace.row;
            // Queries report both of these errors.
            let (Ok(schema), Ok(())) = (parse_schema(&row.options.schema), check_merge_rule(row.merge)) else {
                continue;
            };
            let spec = MirrorSpec { mode: row.mode, sharding: row.sharding, schema };
            has_columnar = true;
            for shard in keyspace.shards().iter().filter(|route| route.is_local()).map(|route| route.row.shard) {
                let Some(replicator) = frontend.node.replicator(shard) else { continue };
                let is_current = |(mirror, task): &(Arc<Mirror>, AbortHandle)| {
                    mirror.is_of(&replicator, &spec) && !task.is_finished()
                };
                if previous.get(&shard).is_some_and(is_current) {
                    running.extend(previous.remove_entry(&shard));
                } else {
                    let mirror = Mirror::new(replicator, spec.clone(), self.env.clone());
                    running.insert(shard, (mirror.clone(), tasks.spawn(mirror.run())));
                }
            }
        }
        for (_, task) in previous.values() {
            task.abort();
        }
        has_columnar
    }
}
