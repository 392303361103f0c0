//! Simulated membership changes: machines that join, lose their data and are replaced.
//!
//! - A new machine retries its join until it gets a fresh node id.
//! - A machine that lost its data restarts under its old id and is refused. The id is removed and a new machine joins.
//! - A machine that is gone is removed. It later returns and is refused.
//!
//! **Invariant.** A node that lost its data never serves under its old id. The run ends with as many machines as the
//! scenario specifies.
//!
//! The quiescence checks cover the final state of replicas and operators.

use super::keyspace_admin::KeyspaceLedger;
use crate::sim::{
    env::{
        machine::{Image, Machine, node_row},
        network::Network,
        rng::SimRng,
    },
    scenario::{
        faults::{Fault, between},
        membership::Loss,
    },
    trace::EventTrace,
    world::World,
};
use kvorum_api::{NodeId, ShardId};
use kvorum_consensus::{
    cp::Members as Voters,
    metadata::{BootstrapConfig, ClusterMap, MetadataCommand, NodeRow, NodeState},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// Timeout of one metadata command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);

/// Current members, lost machines and pending admin tasks.
pub(crate) struct Membership {
    rng: SimRng,
    /// The nodes that clients may contact.
    pub(crate) current: Arc<Mutex<Vec<NodeId>>>,
    tasks: Arc<Mutex<AdminTasks>>,
    directories: u128,
    /// Nodes that lost their data and have not been refused yet.
    lost: BTreeMap<NodeId, Loss>,
    /// Those of `lost` that need not be refused: peers may never have seen what they lost.
    undetectable: BTreeSet<NodeId>,
    /// Machines that must not be started.
    pub(crate) stopped: BTreeSet<NodeId>,
    images: BTreeMap<NodeId, Image>,
    /// A fault to inject once a membership change reaches the stage.
    armed_fault: Option<(Stage, Fault)>,
    /// Outcomes of keyspace commands.
    pub(crate) ledger: Arc<Mutex<KeyspaceLedger>>,
}

/// Progress of a shard's membership change.
#[derive(Clone, Copy, Debug)]
enum Stage {
    /// An operator is open.
    Anywhere,
    /// The shard has a learner.
    Learner,
    /// The shard is in joint consensus.
    Joint,
}

impl Stage {
    fn from_draw(draw: u64) -> Self {
        [Stage::Anywhere, Stage::Learner, Stage::Learner, Stage::Joint][(draw / 8 % 4) as usize]
    }
}

/// Pending and finished admin tasks.
#[derive(Default)]
struct AdminTasks {
    /// The last response of each pending task, by name.
    open: BTreeMap<String, String>,
    /// Nodes that have joined, with their initial map.
    joined: Vec<(NodeId, Arc<ClusterMap>)>,
    /// Nodes that were removed.
    removed: Vec<NodeId>,
}

/// A join or removal that is retried until it succeeds.
struct AdminTask {
    name: String,
    rng: SimRng,
    network: Arc<Network>,
    trace: EventTrace,
    current: Arc<Mutex<Vec<NodeId>>>,
    tasks: Arc<Mutex<AdminTasks>>,
}

impl Membership {
    pub(crate) fn new(seed: u64, initial_members: Vec<NodeId>) -> Self {
        Membership {
            rng: SimRng::new(seed, "errands"),
            current: Arc::new(Mutex::new(initial_members)),
            tasks: Arc::default(),
            directories: 0,
            lost: BTreeMap::new(),
            undetectable: BTreeSet::new(),
            stopped: BTreeSet::new(),
            images: BTreeMap::new(),
            armed_fault: None,
            ledger: Arc::default(),
        }
    }

    /// Whether a machine lost its data and has not been refused yet.
    pub(crate) fn has_lost_data(&self, id: NodeId) -> bool {
        self.lost.contains_key(&id)
    }

    /// Describes what is outstanding: pending tasks, lost nodes not yet refused, joined nodes not yet started.
    pub(crate) fn outstanding(&self) -> Vec<String> {
        let tasks = self.tasks.lock();
        let open = tasks.open.iter().map(|(name, response)| format!("{name}: {response}"));
        let must_be_refused = self.lost.iter().filter(|(node, _)| !self.undetectable.contains(node));
        let lost = must_be_refused.map(|(node, loss)| format!("node {node} ({loss:?}) was not refused"));
        let joined = tasks.joined.iter().map(|(node, _)| format!("node {node} was let in and does not run"));
        open.chain(lost).chain(joined).collect()
    }
}

impl World {
    /// Injects a membership fault.
    pub(crate) fn inject_membership_fault(&mut self, fault: Fault) {
        match fault {
            Fault::Join => self.add_machine(),
            Fault::TakeImage(node) => {
                let image = self.machine(node).image();
                self.members.images.insert(node, image);
            }
            Fault::LoseData(node, loss) => self.lose_data(node, loss),
            Fault::CrashLeaderInChange(draw) | Fault::CrashNewReplica(draw) | Fault::CutLeaderInChange(_, draw) => {
                self.members.armed_fault = Some((Stage::from_draw(draw), fault));
                self.fire_armed_fault();
            }
            other => unreachable!("not a membership fault: {other}"),
        }
    }

    /// Injects the armed fault if a membership change has reached its stage.
    fn fire_armed_fault(&mut self) {
        let Some((stage, fault)) = self.members.armed_fault.clone() else { return };
        let Some(map) = self.observer.newest_map() else { return };
        let open = map.operators.values().filter(|row| row.is_open());
        let Some((operator, leader)) =
            open.filter_map(|row| Some((row.clone(), self.leader_at(row.shard, stage)?))).next()
        else {
            return;
        };
        self.members.armed_fault = None;
        let newcomer = operator.task.added().map(|(_, node)| node);
        self.trace.event(format_args!("operator {} is at {stage:?}: {fault}", operator.id));
        match fault {
            Fault::CutLeaderInChange(cut, draw) => {
                let side: Vec<NodeId> = [leader].into_iter().chain(newcomer.filter(|_| draw % 4 != 0)).collect();
                let links = between(&side, &self.members.current.lock());
                self.network.cut(cut, links);
            }
            Fault::CrashNewReplica(_) => {
                let node = newcomer.or(operator.task.removed().map(|(_, node)| node));
                if let Some(node) = node.filter(|node| self.machines.contains_key(node)) {
                    self.cut_power(node);
                }
            }
            _ => self.cut_power(leader),
        }
    }

    /// Cancels the armed fault.
    pub(crate) fn disarm_fault(&mut self) {
        self.members.armed_fault = None;
    }

    /// The shard's leader, if its membership change has reached `stage`.
    fn leader_at(&self, shard: ShardId, stage: Stage) -> Option<NodeId> {
        let leader = self.leader_of(shard)?;
        let state = self.machines.get(&leader)?.running.as_ref()?.node.replica(shard)?.shard().state();
        let is_reached = match (stage, Voters::applied(&state)?) {
            (Stage::Anywhere, _) => true,
            (Stage::Learner, members) => !members.learners.is_empty(),
            (Stage::Joint, members) => members.voters.len() > 1,
        };
        is_reached.then_some(leader)
    }

    /// Starts the join of a new machine.
    fn add_machine(&mut self) {
        self.members.directories += 1;
        let directory = self.members.directories;
        let task = self.new_admin_task(format!("machine {directory} requests to join"));
        self.background.spawn(task.join(directory));
    }

    fn lose_data(&mut self, node: NodeId, loss: Loss) {
        self.crash(node);
        self.observer.on_data_loss(node);
        self.members.lost.insert(node, loss);
        match loss {
            Loss::Wiped => self.machine(node).wipe(),
            Loss::Restored => {
                if let Some(image) = self.members.images.remove(&node) {
                    if !image.is_outdated(self.network.progress_seen_by_peers(node)) {
                        self.trace
                            .event(format_args!("perhaps no peer has seen node {node} since its disk was copied"));
                        self.members.undetectable.insert(node);
                    }
                    self.machine(node).restore(image);
                }
            }
            Loss::Left => {
                self.members.stopped.insert(node);
                self.add_machine();
                return self.remove_node(node);
            }
        }
        self.start(node);
    }

    fn remove_node(&mut self, node: NodeId) {
        let task = self.new_admin_task(format!("node {node} is to be forgotten"));
        self.background.spawn(task.remove_node(node));
    }

    fn new_admin_task(&mut self, name: String) -> AdminTask {
        let members = &mut self.members;
        members.tasks.lock().open.insert(name.clone(), "not requested yet".to_owned());
        AdminTask {
            name,
            rng: SimRng::new(members.rng.any(), "errand"),
            network: Arc::clone(&self.network),
            trace: self.trace.clone(),
            current: Arc::clone(&members.current),
            tasks: Arc::clone(&members.tasks),
        }
    }

    /// Starts joined nodes, restarts removed ones, and discards refused ones.
    pub(crate) fn update_members(&mut self) {
        let (joined, removed) = {
            let mut tasks = self.members.tasks.lock();
            (std::mem::take(&mut tasks.joined), std::mem::take(&mut tasks.removed))
        };
        for (id, map) in joined {
            let row = NodeRow { directory: 0, ..node_row(id) };
            let bootstrap = BootstrapConfig { nodes: vec![row], keyspaces: Vec::new() };
            let machine = Machine::joined(self.started_at, self.scenario.journal.clone(), bootstrap, map);
            self.machines.insert(id, machine);
            self.members.current.lock().push(id);
            self.start(id);
        }
        self.fire_armed_fault();
        for id in removed {
            if self.members.stopped.remove(&id) {
                self.start(id);
            }
        }
        let refused = self.members.lost.iter().filter_map(|(id, loss)| {
            let why = self.machines.get(id)?.running.as_ref()?.node.status().refused?;
            Some((*id, *loss, why))
        });
        for (id, loss, why) in refused.collect::<Vec<_>>() {
            self.trace.event(format_args!("node {id} ends, for it is refused: {why}"));
            self.cut_power(id);
            self.machines.remove(&id);
            self.members.current.lock().retain(|current| *current != id);
            self.members.lost.remove(&id);
            if loss != Loss::Left {
                self.add_machine();
                self.remove_node(id);
            }
        }
    }

    /// Recommissions draining nodes if too few are active, or at random, so that every operator can finish.
    pub(crate) async fn recommission_drained(&mut self) {
        let deadline = Instant::now() + 10 * COMMAND_TIMEOUT;
        let is_forced = self.members.rng.hits(500);
        while Instant::now() < deadline {
            self.check_invariants();
            let Some(map) = self.observer.newest_map().cloned() else { return };
            let drained = |row: &&NodeRow| row.state == NodeState::Draining;
            // A lost machine is active in the map until it is removed, which needs enough other nodes.
            let is_usable = |node| self.machines.contains_key(node) && !self.members.has_lost_data(*node);
            let active =
                map.nodes.values().filter(|row| row.state == NodeState::Active && is_usable(&row.node)).count();
            let most = map.keyspaces.values().map(|row| row.replicas as usize).max().unwrap_or(0);
            let Some(node) = map.nodes.values().find(drained).map(|row| row.node) else { return };
            if active >= most.max(3) && !is_forced {
                return;
            }
            let random_node = *self.members.rng.pick(&self.members.current.lock().clone());
            let command = MetadataCommand::SetNodeState { node, state: NodeState::Active };
            if let Some((contact, _)) = self.network.node(random_node) {
                let result = contact.change_metadata(command, COMMAND_TIMEOUT).await;
                self.trace.event(format_args!("node {node} is taken back: {result:?}"));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
}

impl AdminTask {
    /// Waits a random time, then sends a command to a random node.
    async fn submit(&mut self, command: MetadataCommand) -> Option<(Arc<kvorum_consensus::Node>, NodeId)> {
        sleep(self.rng.millis(100..800)).await;
        let current = self.current.lock().clone();
        let (node, boot) = self.network.node(*self.rng.pick(&current))?;
        let result = tokio::select! {
            biased;
            () = boot.ended() => return None,
            result = timeout(2 * COMMAND_TIMEOUT, node.change_metadata(command, COMMAND_TIMEOUT)) => result.ok()?,
        };
        self.trace.event(format_args!("{}: {result:?}", self.name));
        match result {
            Ok(reply) => Some((node, reply.node.unwrap_or_default())),
            Err(error) => {
                self.tasks.lock().open.insert(self.name.clone(), error.to_string());
                None
            }
        }
    }

    /// Retries until this directory has joined. Sometimes joins twice, as after a lost response.
    async fn join(mut self, directory: u128) {
        let mut again = self.rng.within(1..3);
        loop {
            let place = |port: u32| format!("machine-{directory}:{port}");
            let client = place(1);
            let peer = place(2);
            let zone = String::new();
            let join = MetadataCommand::Join { directory, client, peer, zone };
            let Some((node, id)) = self.submit(join).await else { continue };
            let map = node.map();
            // The real join handler responds with a map that contains the new node.
            let Some(row) = map.nodes.get(&id) else { continue };
            assert_eq!(row.directory, directory, "node {id} belongs to another directory");
            again -= 1;
            if again == 0 {
                let mut tasks = self.tasks.lock();
                tasks.open.remove(&self.name);
                return tasks.joined.push((id, map));
            }
        }
    }

    /// Retries until the node is removed from the cluster.
    async fn remove_node(mut self, id: NodeId) {
        loop {
            let current = self.current.lock().clone();
            let random_node = self.network.node(*self.rng.pick(&current));
            if random_node.is_some_and(|(node, _)| node.map().was_removed(id)) {
                let mut tasks = self.tasks.lock();
                tasks.open.remove(&self.name);
                return tasks.removed.push(id);
            }
            self.submit(MetadataCommand::SetNodeState { node: id, state: NodeState::Forgetting }).await;
        }
    }
}
