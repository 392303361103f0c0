//! Invariants checked at every step of a simulation.
//!
//! The observer reads the status that each node reports and keeps its observations across restarts. Dropped shards are
//! ignored.

pub(crate) mod ap_acks;
mod ap_convergence;
pub mod ap_dots;
pub mod ap_handoff;
pub mod ap_history;
pub(crate) mod ap_values;
pub mod changelog;
pub mod convergence;
pub mod crdt_history;
pub mod leadership;
pub mod leaked_data;
pub mod log_matching;
mod progress;
mod quiescence;
pub(crate) mod read_proof;
mod read_quorum;
mod splits;
pub mod staleness;
mod transactions;
mod transfers;

use super::{env::network::Network, rare_states::RareState, scenario::conversions::is_converted, trace::EventTrace};
use ap_dots::DotChecker;
use ap_handoff::Handoff;
use kvorum_api::{KeyspaceId, LogPosition, MergeRule, Mode, NodeId, ReplicaId, ShardId};
use kvorum_consensus::{
    Node,
    ap::ApReplica,
    metadata::{ClusterMap, METADATA_KEYSPACE, METADATA_SHARD, ShardRow},
    replicator::{ReplicaStatus, Role},
};
use kvorum_storage::Journal;
use leadership::{LeadershipChecker, ReplicaSample};
use log_matching::LogMatchingChecker;
use read_quorum::RunningGroup;
use splits::SplitChecker;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicUsize},
};
use transactions::LockTableChecker;
use transfers::TransferChecker;

/// A running node, as the observer sees it.
pub struct ObservedNode<'a> {
    pub id: NodeId,
    pub node: &'a Node,
    pub journal: &'a dyn Journal,
    /// Whether a disk failure was injected.
    pub has_failed: bool,
    /// Whether the machine lost its data, so that peers should refuse it.
    pub has_lost_data: bool,
    /// Whether its engine has unreadable rows.
    pub is_damaged: bool,
}

/// Everything observed of the nodes so far.
pub struct Observer {
    leadership: LeadershipChecker,
    logs: LogMatchingChecker,
    dots: DotChecker,
    handoff: Handoff,
    lock_tables: LockTableChecker,
    transfers: TransferChecker,
    pub(super) splits: SplitChecker,
    /// Every AP shard that was ever on a map.
    pub leaderless: BTreeSet<ShardId>,
    /// The LWW shards among them, where a version identifies one write. The checks of dots know only one shard, so
    /// those of the converted keyspace are left out.
    lww: BTreeSet<ShardId>,
    /// The AP replicas that have learnt of their replacement.
    departed: BTreeSet<ReplicaId>,
    /// The rolling hash at each position.
    hashes: BTreeMap<(ShardId, LogPosition), (u128, NodeId)>,
    /// The map at each revision.
    maps: BTreeMap<u64, (Arc<ClusterMap>, NodeId)>,
    /// The last observed map revision of each running node.
    revisions: BTreeMap<NodeId, u64>,
    /// Whether each replica was hibernated when last observed.
    hibernated: BTreeMap<(NodeId, ShardId), bool>,
    /// Names of keyspaces that were ever on a map.
    pub names: BTreeSet<String>,
    /// Every shard that was ever on a map.
    pub shards: BTreeMap<ShardId, KeyspaceId>,
    /// Number of times a replica was seen to hibernate.
    pub hibernations: usize,
    /// Number of times a replica was seen to wake.
    pub wakeups: usize,
    /// Number of times a cross-shard batch waited for the CPU to become idle.
    pub idle_waits: Arc<AtomicUsize>,
    /// Lookups that an index answered with rows.
    pub index_lookups: Arc<AtomicUsize>,
}

impl Default for Observer {
    fn default() -> Self {
        Observer {
            leadership: LeadershipChecker::default(),
            logs: LogMatchingChecker::default(),
            dots: DotChecker::default(),
            handoff: Handoff::default(),
            lock_tables: LockTableChecker::default(),
            transfers: TransferChecker::default(),
            splits: SplitChecker::default(),
            leaderless: BTreeSet::new(),
            lww: BTreeSet::new(),
            departed: BTreeSet::new(),
            hashes: BTreeMap::new(),
            maps: BTreeMap::new(),
            revisions: BTreeMap::new(),
            hibernated: BTreeMap::new(),
            names: BTreeSet::new(),
            shards: BTreeMap::from([(METADATA_SHARD, METADATA_KEYSPACE)]),
            hibernations: 0,
            wakeups: 0,
            idle_waits: Arc::default(),
            index_lookups: Arc::default(),
        }
    }
}

impl Observer {
    /// Checks all running nodes at one instant and returns the violations.
    pub fn check<'a>(
        &mut self,
        nodes: impl Iterator<Item = ObservedNode<'a>>,
        network: &Network,
        trace: &EventTrace,
    ) -> Vec<String> {
        let mut found = network.take_early_acks();
        let mut seen = Vec::new();
        let mut durable = BTreeMap::new();
        let mut groups = Vec::new();
        for observed in nodes {
            let first = seen.len();
            found.extend(self.check_node(&observed, &mut seen));
            groups.extend(seen[first..].iter().filter(|_| !observed.has_lost_data).filter_map(|sample| {
                let ReplicaStatus { shard, role, term, .. } = sample.status;
                let group = observed.node.replica(shard)?.group()?;
                Some(RunningGroup {
                    node: observed.id,
                    shard,
                    leader_term: (role == Role::Leader).then_some(term),
                    group,
                })
            }));
            found.extend(self.logs.check(observed.id, observed.journal));
            for replica in observed.node.replicas().held_ap_replicas() {
                if replica.is_departed() && self.departed.insert(replica.id()) {
                    trace.reach(RareState::DepartedReplica);
                }
            }
            let has_interval = |replica: &ApReplica| !replica.config().ap.interval.is_zero();
            for replica in observed.node.replicas().ap_replicas() {
                if !self.lww.contains(&replica.shard_id()) {
                    continue;
                }
                // Rows may go back after a disk restore, or if they were acknowledged from memory.
                let has_durable_rows = !observed.has_lost_data && !has_interval(&replica);
                let (violations, writes) = self.dots.check(observed.id, &replica, observed.journal, has_durable_rows);
                found.extend(violations);
                if has_durable_rows {
                    self.handoff.note(observed.id, &replica, &writes);
                    durable.insert(replica.id(), replica);
                }
            }
        }
        found.extend(self.handoff.check(&durable));
        seen.retain(|seen: &ReplicaSample| !self.is_dropped(seen.status.shard));
        found.extend(self.leadership.check(&seen));
        groups.retain(|group| !self.is_dropped(group.shard));
        found.extend(read_quorum::check(&groups));
        if groups.iter().any(|it| it.leader_term.is_some() && it.group.voter_sets().len() > 1) {
            trace.reach(RareState::JointConsensus);
        }
        self.transfers.observe(&seen);
        for (sent_at, request) in network.take_transfers() {
            found.extend(self.transfers.check(sent_at, &request, trace));
        }
        network.set_deposed(leadership::deposed(&seen));
        found
    }

    fn check_node(&mut self, observed: &ObservedNode<'_>, seen: &mut Vec<ReplicaSample>) -> Vec<String> {
        let ObservedNode { id, node, .. } = *observed;
        let status = node.status();
        let mut found = Vec::new();
        if let Some(why) = status.refused
            && !observed.has_lost_data
        {
            found.push(format!("honest node {id} was refused: {why}"));
        }
        if !observed.has_failed
            && !observed.has_lost_data
            && let Some(poison) = status.degraded.iter().find(|cause| cause.starts_with("poisoned"))
        {
            found.push(format!("node {id} is {poison}, and its disk never failed"));
        }
        found.extend(self.check_map(id, &node.map()));
        for replica in &status.replicas {
            if !self.is_dropped(replica.shard) {
                self.check_replica(id, replica, &mut found);
                found.extend(node.replica(replica.shard).and_then(|replica| self.lock_tables.check(id, &replica)));
            }
        }
        if let Some(map) = self.newest_map().cloned()
            && !observed.has_lost_data
        {
            found.extend(self.splits.check(id, &status.replicas, &map));
            found.extend(self.splits.check_kept_rows(id, node, &status.replicas, &map));
        }
        seen.extend(status.replicas.into_iter().map(|status| {
            let leads = status.role == Role::Leader;
            let trusted_term = node.replica(status.shard).filter(|_| leads).and_then(|replica| replica.lease_term());
            ReplicaSample { node: id, status, trusted_term, is_damaged: observed.is_damaged }
        }));
        found
    }

    /// Resets the per-boot state of a node.
    pub fn on_crash(&mut self, id: NodeId) {
        self.revisions.remove(&id);
        self.splits.on_crash(id);
        self.leadership.on_crash(id);
        self.logs.on_crash(id);
        self.dots.on_crash(id);
        self.handoff.forget_run(id);
        self.hibernated.retain(|(node, _), _| *node != id);
    }

    /// Forgets the terms, logs and maps so far, which an unsafe recovery need not continue.
    pub fn on_recovery(&mut self) {
        self.leadership = LeadershipChecker::default();
        self.logs = LogMatchingChecker::default();
        self.lock_tables = LockTableChecker::default();
        self.handoff = Handoff::default();
        self.hashes.clear();
        self.maps.clear();
        self.revisions.clear();
    }

    /// Resets the state of a machine that lost its data.
    pub fn on_data_loss(&mut self, id: NodeId) {
        self.dots.on_data_loss(id);
        self.on_crash(id);
        self.leadership.on_data_loss(id);
    }

    /// Whether the newest map has this replica of the shard or, for `None`, any replica on `node`.
    pub fn is_on_map(&self, node: NodeId, shard: ShardId, replica: Option<ReplicaId>) -> bool {
        let Some(map) = self.newest_map() else { return true };
        match replica {
            Some(replica) => map.replicas_of(shard).iter().any(|row| row.replica == replica),
            None => map.replica_on(shard, node).is_some(),
        }
    }

    /// The shards of the newest map whose keyspace has interval durability.
    pub fn interval_shards(&self) -> Vec<ShardId> {
        let Some(map) = self.newest_map() else { return Vec::new() };
        let has_interval = |row: &&ShardRow| map.keyspaces.get(&row.keyspace).is_some_and(|it| it.interval_ms > 0);
        map.shards.values().filter(has_interval).map(|row| row.shard).collect()
    }

    /// The newest map that any node had.
    pub fn newest_map(&self) -> Option<&Arc<ClusterMap>> {
        self.maps.last_key_value().map(|(_, (map, _))| map)
    }

    /// Whether the shard is absent from the newest map.
    pub fn is_dropped(&self, shard: ShardId) -> bool {
        shard != METADATA_SHARD && self.newest_map().is_none_or(|map| !map.shards.contains_key(&shard))
    }

    /// The highest index of a shard known to be committed.
    pub fn committed_index(&self, shard: ShardId) -> u64 {
        self.leadership.committed_index(shard)
    }

    /// Checks that a node's map never goes back and equals other maps of the same revision.
    pub fn check_map(&mut self, id: NodeId, map: &Arc<ClusterMap>) -> Vec<String> {
        let mut found = Vec::new();
        let before = self.revisions.insert(id, map.revision).unwrap_or(0);
        if map.revision < before {
            found.push(format!("the map of node {id} went back from revision {before} to {}", map.revision));
        }
        if !map.is_bootstrapped() || (before == map.revision && self.maps.contains_key(&before)) {
            return found;
        }
        let (known, first) = self.maps.entry(map.revision).or_insert_with(|| (Arc::clone(map), id));
        if known != map {
            found.push(format!("nodes {first} and {id} have different maps of revision {}", map.revision));
        }
        found.extend(splits::check_coverage(map));
        self.shards.extend(map.shards.values().map(|row| (row.shard, row.keyspace)));
        let ap = |row: &ShardRow| {
            let keyspace = map.keyspaces.get(&row.keyspace).filter(|keyspace| keyspace.mode == Mode::Ap)?;
            Some((row.shard, keyspace.merge == MergeRule::Lww && !is_converted(keyspace)))
        };
        for (shard, has_checked_dots) in map.shards.values().filter_map(ap) {
            self.leaderless.insert(shard);
            if has_checked_dots {
                self.lww.insert(shard);
            }
            self.logs.ignore(shard.into());
        }
        self.names.extend(map.keyspaces.values().map(|row| row.name.clone()));
        found
    }

    fn check_replica(&mut self, id: NodeId, replica: &ReplicaStatus, found: &mut Vec<String>) {
        let shard = replica.shard;
        let is_hibernated = replica.role == Role::Closed;
        if let Some(was_hibernated) = self.hibernated.insert((id, shard), is_hibernated) {
            self.hibernations += usize::from(is_hibernated && !was_hibernated);
            self.wakeups += usize::from(was_hibernated && !is_hibernated);
        }
        let state = &replica.state;
        let Some(position) = state.applied.position else { return };
        if state.is_installing {
            return;
        }
        let (hash, first) = *self.hashes.entry((shard, position)).or_insert((state.rolling_hash, id));
        if hash != state.rolling_hash {
            found.push(format!(
                "replicas of shard {shard} differ at {position}: node {first} had {hash:032x}, node {id} has {:032x}",
                state.rolling_hash
            ));
        }
    }
}

/// The applied position and hash of each replica of a node; `None` during a snapshot install.
pub fn positions(node: &Node) -> BTreeMap<ShardId, Option<(LogPosition, u128)>> {
    let position_of = |replica: &ReplicaStatus| {
        let state = &replica.state;
        state.applied.position.filter(|_| !state.is_installing).map(|position| (position, state.rolling_hash))
    };
    node.status().replicas.iter().map(|replica| (replica.shard, position_of(replica))).collect()
}
