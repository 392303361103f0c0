//! Sink workers: one for each consumer with a sink and each shard that this node leads.
//!
//! ```text
//!   fetch ─▶ deliver ─┬─ confirmed ─▶ ack
//!              ▲      ├─ failed ────▶ back off, and try again
//!              └──────┴─ rejected ──▶ halve the batch; a single event goes to the dead-letter keyspace
//! ```
//!
//! **Invariant.** A batch is acknowledged only once each of its events is in the sink or in the dead-letter keyspace.

mod dead_letter;
mod outlet;
mod scan_end;
mod worker;

use crate::{config::ConfigError, frontend::Frontend};
use kvorum_api::{
    ShardId,
    consumer::{ConsumerId, Start},
};
use kvorum_consensus::metadata::{ClusterMap, ConsumerRow};
use kvorum_sinks::{SinkConfig, Source};
use outlet::Outlet;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
    time::sleep,
};

/// How often leadership is checked, while a consumer has a sink.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The consumers and shards that this node must deliver.
type Assignments = BTreeSet<(ConsumerId, ShardId)>;

/// The sinks of the node's configuration.
pub struct Sinks {
    outlets: BTreeMap<String, Arc<Outlet>>,
}

impl Sinks {
    /// Contacts no receiver, so a node starts while one is down.
    ///
    /// # Errors
    /// A sink has an invalid address, or names a file that cannot be used.
    pub fn open(configs: &BTreeMap<String, SinkConfig>) -> Result<Self, ConfigError> {
        let mut outlets = BTreeMap::new();
        for (name, config) in configs {
            let outlet = Outlet::open(name, config)
                .map_err(|error| ConfigError::invalid(format!("sinks.{name}"), format!("cannot be used: {error}")))?;
            outlets.insert(name.clone(), Arc::new(outlet));
        }
        Ok(Sinks { outlets })
    }

    /// Starts workers as this node comes to lead shards. A worker ends by itself when its assignment does.
    pub async fn run(self, frontend: Arc<Frontend>) {
        let mut maps = frontend.node.watch_map();
        let mut supervisor = Supervisor {
            sinks: self,
            frontend,
            assignments: watch::Sender::new(Assignments::new()),
            tasks: JoinSet::new(),
            workers: BTreeMap::new(),
            scan_ends: BTreeMap::new(),
        };
        loop {
            let map = Arc::clone(&maps.borrow_and_update());
            supervisor.reconcile(&map);
            if map.consumers.values().any(|row| row.sink.is_some()) {
                sleep(POLL_INTERVAL).await;
            } else if maps.changed().await.is_err() {
                return;
            }
        }
    }

    /// The consumer's sink, or a message that says why this node cannot deliver to it.
    fn outlet_of(&self, row: &ConsumerRow) -> Result<Arc<Outlet>, String> {
        let Some(sink) = &row.sink else { return Err("the consumer has no sink".to_owned()) };
        match self.outlets.get(&sink.name) {
            Some(outlet) if outlet.config.target.kind() == sink.kind => Ok(outlet.clone()),
            _ => Err(format!(
                "the node's configuration has no [sinks.{}] of kind {}: add it on every node, and restart them",
                sink.name, sink.kind
            )),
        }
    }
}

struct Supervisor {
    sinks: Sinks,
    frontend: Arc<Frontend>,
    assignments: watch::Sender<Assignments>,
    tasks: JoinSet<()>,
    workers: BTreeMap<(ConsumerId, ShardId), AbortHandle>,
    /// By consumer and run. A finished task stays, so that it is not started again.
    scan_ends: BTreeMap<(ConsumerId, u64), AbortHandle>,
}

impl Supervisor {
    fn reconcile(&mut self, map: &ClusterMap) {
        while self.tasks.try_join_next().is_some() {}
        self.workers.retain(|_, task| !task.is_finished());
        let assignments: Assignments = self.frontend.node.consumers().sink_shards().into_iter().collect();
        if *self.assignments.borrow() != assignments {
            self.assignments.send_replace(assignments.clone());
        }
        for &(id, shard) in &assignments {
            if self.workers.contains_key(&(id, shard)) {
                continue;
            }
            let Some(row) = map.consumers.get(&id) else { continue };
            let assignment = self.assignment(map, row, shard);
            self.workers.insert((id, shard), self.tasks.spawn(worker::run(assignment, self.sinks.outlet_of(row))));
        }
        self.reconcile_scan_ends(map, &assignments);
    }

    /// The leader of a keyspace's first shard tells the sink that a scan has ended.
    fn reconcile_scan_ends(&mut self, map: &ClusterMap, assignments: &Assignments) {
        let mut previous = std::mem::take(&mut self.scan_ends);
        for row in map.consumers.values().filter(|row| row.start == Start::Initial) {
            let Ok(outlet) = self.sinks.outlet_of(row) else { continue };
            if !outlet.needs_scan_end() {
                continue;
            }
            let Some(first) = map.shards_of(row.keyspace).first().map(|shard| shard.shard) else { continue };
            if !assignments.contains(&(row.id, first)) {
                continue;
            }
            let task = match previous.remove(&(row.id, row.run)) {
                Some(task) => task,
                None => {
                    let assignment = self.assignment(map, row, first);
                    self.tasks.spawn(scan_end::announce(assignment, outlet))
                }
            };
            self.scan_ends.insert((row.id, row.run), task);
        }
        previous.values().for_each(AbortHandle::abort);
    }

    fn assignment(&self, map: &ClusterMap, row: &ConsumerRow, shard: ShardId) -> worker::Assignment {
        let keyspace = map.keyspaces.get(&row.keyspace).map(|keyspace| keyspace.name.clone()).unwrap_or_default();
        worker::Assignment {
            frontend: self.frontend.clone(),
            assignments: self.assignments.subscribe(),
            id: row.id,
            shard,
            source: Source { consumer: row.name.clone(), keyspace, prefix: row.prefix.clone(), run: row.run },
            problem: None,
        }
    }
}
