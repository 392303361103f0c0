//! Progress during faults: a connected majority commits within ten timeouts.
//!
//! The faults stay as they are while this is checked. A node is *working* if it runs, is not paused, has its data, can
//! write to its disk and has a clock near true time. Its disk may be slow, or below the low-water mark. A *connected
//! majority* is a set of working nodes with no cut, hold or bandwidth limit between any two, which is a majority of the
//! cluster (a node needs one to start, and to check its clock) and of each voter set of the shard. Nothing is assumed
//! about the other nodes: they may disturb the majority in any way.
//!
//! One *timeout* is the longest election timeout of any node, plus the syncs and message delays of an election at their
//! slowest. Random loss allows no bound, so it ends before the check; delay, duplication and reordering stay.

use crate::sim::{
    actors::{bootstrap::shard_in, cp_client::WorkloadContext, probe},
    env::network::LinkFaults,
    rare_states::RareState,
    scenario::ap,
    world::World,
};
use kvorum_api::{NodeId, ReplicaId, ShardId, limits::CLOCK_OFFSET_MS_MAX};
use kvorum_consensus::{
    Replicator as _,
    cp::Members,
    metadata::{ClusterMap, METADATA_SHARD},
};
use kvorum_storage::txn::{Footprint, Pending, PendingState};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::{task::JoinSet, time::Instant};

const TIMEOUTS_MAX: u32 = 10;

/// A candidate and then its voter save a vote, each behind a sync that is under way.
const SYNCS_PER_ELECTION: u64 = 4;

/// A pre-vote and a vote, there and back.
const MESSAGES_PER_ELECTION: u64 = 4;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl World {
    /// Writes to every shard that has a connected majority, through each node, and waits for an acknowledgement.
    pub(in crate::sim) async fn check_progress(&mut self, ctx: &WorkloadContext) {
        self.network.set_link_faults(LinkFaults { lost_per_mille: 0, ..self.network.link_faults() });
        let limit = TIMEOUTS_MAX * self.timeout();
        let mut waiting = BTreeMap::new();
        for shard in self.shards_with_majority(ctx) {
            let mut writers = JoinSet::new();
            for id in ctx.nodes() {
                let ctx = ctx.clone();
                writers.spawn(async move { probe::commit(&ctx, id, shard).await });
            }
            // Waking from hibernation begins a new term too, which is not rare.
            let is_awake = self.running().any(|(_, node)| node.replica(shard).is_some_and(|it| it.group().is_some()));
            let term = is_awake.then(|| self.observer.leadership.term(shard));
            waiting.insert(shard, (term, writers));
        }
        self.trace.event(format_args!("shards {:?} must commit within {limit:?}", waiting.keys()));
        let began = Instant::now();
        // A power failure that was armed earlier is a new fault.
        let since = |world: &World| world.crashes.last().map_or(began, |(_, at)| began.max(*at));
        while !waiting.is_empty() && since(self).elapsed() < limit {
            self.check_until(Instant::now() + POLL_INTERVAL).await;
            let judged = self.shards_with_majority(ctx);
            waiting.retain(|shard, (term, writers)| {
                let Some(Ok(commit_term)) = writers.try_join_next() else { return judged.contains(shard) };
                self.trace.event(format_args!("shard {shard} commits after {:?}", began.elapsed()));
                if term.is_some_and(|term| commit_term > term) {
                    self.count_election();
                }
                false
            });
        }
        for shard in waiting.into_keys() {
            self.report_violation(format!(
                "progress: shard {shard} has a connected majority, and commits nothing for {limit:?}: {}",
                self.describe_replicas(shard)
            ));
        }
    }

    fn timeout(&self) -> Duration {
        let election = self.running().map(|(id, _)| self.scenario.timing(id).election_max).max().unwrap_or_default();
        let sync_ms = self.running().map(|(id, _)| self.machines[&id].disk.sync_ms()).max().unwrap_or(0);
        let delay_ms = self.network.link_faults().delay_ms_max;
        election + Duration::from_millis(SYNCS_PER_ELECTION * sync_ms + MESSAGES_PER_ELECTION * delay_ms)
    }

    fn is_working(&self, id: NodeId) -> bool {
        let Some(machine) = self.machines.get(&id) else { return false };
        machine.running.is_some()
            && !self.network.is_paused(id)
            && !self.members.has_lost_data(id)
            && !machine.disk.has_failed()
            && !machine.disk.is_full()
            && !machine.disk.engine().is_damaged()
            && machine.clock.is_within(CLOCK_OFFSET_MS_MAX / 2)
    }

    /// Every set of working nodes that reach each other and are a majority of the cluster, and of its nodes with
    /// replicas, as each of them knows it.
    fn connected_majorities(&self) -> Vec<Vec<NodeId>> {
        let mut sets: Vec<Vec<NodeId>> = vec![Vec::new()];
        for id in self.machines.keys().copied().filter(|id| self.is_working(*id)) {
            for mut set in sets.clone() {
                if set.iter().all(|other| self.network.connects(id, *other)) {
                    set.push(id);
                    sets.push(set);
                }
            }
        }
        sets.retain(|set| {
            let mut maps = self.running().filter(|(id, _)| set.contains(id)).map(|(_, node)| node.map());
            maps.all(|map| {
                let holders = map.holders();
                let is_majority = set.iter().filter(|id| map.nodes.contains_key(id)).count() > map.nodes.len() / 2;
                is_majority && set.iter().filter(|id| holders.contains(id)).count() > holders.len() / 2
            })
        });
        sets
    }

    fn shards_with_majority(&self, ctx: &WorkloadContext) -> Vec<ShardId> {
        let Some(map) = self.observer.newest_map() else { return Vec::new() };
        let sets = self.connected_majorities();
        let mut shards = probe::writable_shards(map, &self.scenario);
        shards.retain(|shard| {
            // A move or a split may have to change the map before the shard can go on.
            let needs_metadata = map.operator_of(*shard).is_some();
            let suffices = |set: &Vec<NodeId>| {
                self.has_voters(set, *shard, map) && (!needs_metadata || self.has_voters(set, METADATA_SHARD, map))
            };
            !ctx.is_dropping(map.shards[shard].keyspace)
                && sets.iter().any(suffices)
                && !self.is_probe_in_doubt(*shard, map, &sets)
        });
        if sets.iter().any(|set| self.has_voters(set, METADATA_SHARD, map)) {
            shards.push(METADATA_SHARD);
        }
        // Only after the workload, whose checks know every AP write.
        if ctx.healed_at.get().is_some()
            && let Some(row) = shard_in(map, ap::NAME)
            && map.operator_of(row.shard).is_none()
            && sets.iter().any(|set| self.ap_replicas_that_count(set, row.shard) > row.replicas.len() / 2)
        {
            shards.push(row.shard);
        }
        shards
    }

    /// Whether the probe's key is in a locked range, beside a transaction whose primary shard has no majority.
    fn is_probe_in_doubt(&self, shard: ShardId, map: &ClusterMap, sets: &[Vec<NodeId>]) -> bool {
        let is_in_doubt = |pending: &Pending| match pending.state {
            PendingState::Prepared { primary } => !sets.iter().any(|set| self.has_voters(set, primary, map)),
            _ => false,
        };
        self.running().filter_map(|(_, node)| node.replica(shard)).any(|replica| {
            let is_locked = |write| !replica.shard().blockers(&Footprint::of_write(&write), None).is_empty();
            replica.shard().pending_transactions().iter().any(is_in_doubt)
                && probe::delete(map, shard).is_some_and(is_locked)
        })
    }

    /// With interval durability, a replica that crashed counts only once all its peers have repaired it.
    fn ap_replicas_that_count(&self, nodes: &[NodeId], shard: ShardId) -> usize {
        let running = self.running().filter(|(id, _)| nodes.contains(id));
        running.filter(|(_, node)| node.replicas().ap_replica(shard).is_some_and(|it| !it.needs_repair())).count()
    }

    /// Whether `nodes` hold a majority of the shard's members in the map, and of each voter set that they know.
    fn has_voters(&self, nodes: &[NodeId], shard: ShardId, map: &ClusterMap) -> bool {
        let members = map.replicas_of(shard).iter().filter(|row| row.is_member());
        let mut voter_sets: Vec<BTreeSet<ReplicaId>> = vec![members.map(|row| row.replica).collect()];
        let mut held = BTreeSet::new();
        for (id, node) in self.running().filter(|(id, _)| nodes.contains(id)) {
            let Some(replica) = node.replica(shard) else { continue };
            // While old rows are kept, a delete takes space too.
            if !self.machines[&id].is_low_on_disk || replica.shard().state().history.is_none() {
                held.insert(replica.id());
            }
            match replica.group() {
                Some(group) => voter_sets.extend(group.voter_sets()),
                None => {
                    voter_sets.extend(Members::applied(&replica.shard().state()).into_iter().flat_map(|it| it.voters))
                }
            }
        }
        voter_sets.iter().all(|voters| voters.intersection(&held).count() > voters.len() / 2)
    }

    fn count_election(&self) {
        if !self.network.has_faulty_link() && self.machines.keys().all(|id| self.is_working(*id)) {
            return;
        }
        self.trace.reach(RareState::ElectionUnderLastingFault);
        if self.machines.values().all(|machine| machine.disk.sync_ms() > 1_000) {
            self.trace.reach(RareState::ElectionWithSlowDisks);
        }
        if self.machines.values().any(|machine| machine.is_low_on_disk) {
            self.trace.reach(RareState::ElectionBesideLowDisk);
        }
    }

    fn describe_replicas(&self, shard: ShardId) -> String {
        let mut replicas = Vec::new();
        for (id, node) in self.running() {
            let Some(status) = node.replica(shard).map(|replica| replica.status()) else { continue };
            let degraded = node.status().degraded;
            replicas.push(format!(
                "node {id} is {:?} in term {} with a log to {} {degraded:?}",
                status.role, status.term, status.last_log_index
            ));
        }
        replicas.join("; ")
    }
}
