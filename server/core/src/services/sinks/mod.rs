//! Sink workers: one for each consumer with a sink and each shard that this node leads.
//!
//! ```text
//!   fetch ─▶ schedule ─▶ deliver ─┬─ done ─────────────────────▶ ack
//!               ▲                 ├─ rejected ─▶ dead letter ──▶ ack; a replay delivers it later
//!               └─────────────────┴─ retry, conflict, timeout
//! ```
//!
//! **Invariant.** An event is acknowledged only once it and all before it are in the sink or are dead letters.

mod current_row;
pub(super) mod dead_letter;
pub(super) mod outlet;
pub(super) mod replay;
mod rolling_upgrade;
mod scan_end;
mod schedule;
mod table;
pub(super) mod table_switch;
mod worker;

use crate::{
    access::{Caller, Credential},
    config::ConfigError,
    frontend::Frontend,
};
use dead_letter::{CountLimits, DeadLetters};
use kvorum_api::{
    ShardId,
    consumer::{ConsumerId, Start},
};
use kvorum_consensus::metadata::{ClusterMap, ConsumerRow};
use kvorum_sinks::{SinkConfig, Source};
use outlet::Outlet;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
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

/// How often dead letters are counted for the metrics.
const COUNT_INTERVAL: Duration = Duration::from_secs(30);

/// The consumers and shards that this node must deliver.
type Assignments = BTreeSet<(ConsumerId, ShardId)>;

/// The sinks of the node's configuration.
pub struct Sinks {
    outlets: BTreeMap<String, Arc<Outlet>>,
    dead_letter_counts: Mutex<BTreeMap<String, u64>>,
}

impl Sinks {
    /// Contacts no receiver, so a node starts while one is down.
    ///
    /// # Errors
    /// A sink has an invalid address, or names a file that cannot be used.
    pub fn open(configs: &BTreeMap<String, SinkConfig>, data_directory: &Path) -> Result<Self, ConfigError> {
        let mut outlets = BTreeMap::new();
        for (name, config) in configs {
            let outlet = Outlet::open(name, config, data_directory)
                .map_err(|error| ConfigError::invalid(format!("sinks.{name}"), format!("cannot be used: {error}")))?;
            outlets.insert(name.clone(), Arc::new(outlet));
        }
        Ok(Sinks { outlets, dead_letter_counts: Mutex::default() })
    }

    /// Starts workers as this node comes to lead shards. A worker ends by itself when its assignment does.
    pub async fn run(self: Arc<Self>, frontend: Arc<Frontend>) {
        for outlet in self.outlets.values() {
            if let Some(receiver) = outlet.table() {
                receiver.attach(Arc::new(table::KeyspaceReader(Arc::downgrade(&frontend))));
            }
        }
        let mut maps = frontend.node.watch_map();
        let mut supervisor = Supervisor {
            sinks: self,
            frontend,
            assignments: watch::Sender::new(Assignments::new()),
            tasks: JoinSet::new(),
            workers: BTreeMap::new(),
            scan_ends: BTreeMap::new(),
            table_checks: BTreeSet::new(),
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

    /// Keeps counting the dead letters of the consumers whose first shard this node leads.
    pub async fn count_dead_letters(self: Arc<Self>, frontend: Arc<Frontend>) {
        if self.outlets.is_empty() {
            return;
        }
        loop {
            sleep(COUNT_INTERVAL).await;
            let map = frontend.node.map();
            let mut counts = BTreeMap::new();
            for (id, status) in Box::pin(frontend.node.consumers().local_status()).await {
                let Some(row) = map.consumers.get(&id) else { continue };
                if map.shards_of(row.keyspace).first().map(|first| first.shard) != Some(status.shard) {
                    continue;
                }
                let Some(letters) = DeadLetters::of(&frontend, row) else { continue };
                if let Some(count) = letters.with_stale_reads().count(CountLimits::METRIC).await {
                    counts.insert(row.name.clone(), count);
                }
            }
            *self.dead_letter_counts.lock() = counts;
        }
    }

    /// The last counts, by the consumer's name.
    pub(super) fn dead_letter_counts(&self) -> BTreeMap<String, u64> {
        self.dead_letter_counts.lock().clone()
    }

    /// The consumer's sink, or a message that says why this node cannot deliver to it.
    pub(super) fn outlet_of(&self, row: &ConsumerRow) -> Result<Arc<Outlet>, String> {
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

/// The node reads and writes as itself: the consumer's creator was an administrator of the cluster.
fn node_caller(frontend: &Frontend, call: &'static str) -> Caller {
    let mut caller = Caller::anonymous(frontend.access.clone(), call);
    caller.credential = Credential::Node(None);
    caller
}

struct Supervisor {
    sinks: Arc<Sinks>,
    frontend: Arc<Frontend>,
    assignments: watch::Sender<Assignments>,
    tasks: JoinSet<()>,
    workers: BTreeMap<(ConsumerId, ShardId), AbortHandle>,
    /// By consumer and run. A finished task stays, so that it is not started again.
    scan_ends: BTreeMap<(ConsumerId, u64), AbortHandle>,
    /// The consumers for which the check for another table has been started.
    table_checks: BTreeSet<ConsumerId>,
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
        for row in map.consumers.values().filter(|row| row.has_table()) {
            let Ok(outlet) = self.sinks.outlet_of(row) else { continue };
            if self.table_checks.insert(row.id) {
                self.tasks.spawn(table_switch::check_in_background(self.frontend.clone(), outlet, row.id));
            }
        }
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
            source: Source { consumer: row.name.clone(), keyspace, prefix: row.prefix.clone(), run: row.run, lease: 0 },
            problem: None,
            logged: None,
        }
    }
}
