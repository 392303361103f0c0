//! Enforces layout options: splits at the boundaries of regions, moves replicas into their regions, and moves leaders
//! into their zone.
//!
//! **Invariant.** No other rule of the balancer moves a replica out of its region or a leader out of its zone.

use super::{BalanceState, LEADER_TRANSFERS_MAX};
use crate::metadata::{
    MetadataCommand, NodeState, OperatorSpec, Origin, ShardRow, ShardStage, SplitCommand, SplitNotice, SplitRequest,
    check_split,
};
use kvorum_api::{NodeId, ShardId};

impl BalanceState<'_> {
    /// Splits the shards that lie partly inside a region.
    pub(super) fn split_at_regions(&mut self) {
        let map = self.map;
        for keyspace in map.keyspaces.values() {
            let layout = &keyspace.options.layout;
            if layout.notice != SplitNotice::Known || keyspace.is_frozen() || keyspace.options.is_restoring {
                continue;
            }
            for boundary in layout.region_boundaries() {
                let Some(row) = map.shard_of(keyspace.id, &boundary) else { continue };
                let shard = row.shard;
                if row.range.start == boundary || !self.is_idle(shard) {
                    continue;
                }
                // A cause names no key, because callers who may only monitor can read it.
                let cause = "a region begins or ends inside it".to_owned();
                if let Err(why) = check_split(map, shard, Some(&boundary), &self.lost) {
                    self.output.blocked.push(format!("shard {shard}: {cause}, and {why}"));
                    continue;
                }
                let request = SplitRequest { shard, at: Some(boundary), origin: Origin::Repair, cause };
                self.busy.insert(shard);
                self.output.commands.push(MetadataCommand::Split(SplitCommand::Begin(request)));
            }
        }
    }

    /// Also restores the counts by zone after a node has changed its zone.
    pub(super) fn move_into_regions(&mut self) {
        let map = self.map;
        for row in map.serving_shards() {
            let shard = row.shard;
            let region = map.region_of(shard);
            if region.is_none() && map.zone_counts_of(shard).is_none() {
                continue;
            }
            let mut holders = row.replicas.iter().map(|replica| replica.node);
            let Some(from) = holders.find(|node| map.is_misplaced(shard, *node)) else { continue };
            if !self.is_idle(shard) || map.drop_of(shard).is_some() {
                continue;
            }
            let cause = match region {
                Some(region) => format!("node {from} is outside its region (zones {})", region.zones.join(", ")),
                None => format!("it has too many replicas in zone {:?}", self.zone(from)),
            };
            // Not a repair, which would leave the data of an AP replica behind if its node is down for a moment.
            match self.best_target(shard, from) {
                Ok(to) => self.propose(shard, OperatorSpec::Move { from, to }, Origin::Balance, cause),
                Err(why) => self.output.blocked.push(format!("shard {shard}: {cause}, and {why}")),
            }
        }
    }

    /// Gives each shard a replica in its leader zone, and then makes that its preferred leader.
    pub(super) fn move_into_leader_zones(&mut self) {
        let map = self.map;
        let mut leads = self.leads();
        let mut transfers = 0;
        for row in map.serving_shards().filter(|row| row.stage == ShardStage::Ready) {
            let shard = row.shard;
            let Some(zone) = map.leader_zone_of(shard) else { continue };
            if self.zone(row.preferred_leader) == zone || !self.is_idle(shard) || map.drop_of(shard).is_some() {
                continue;
            }
            let cause = format!("its leader should be in zone {zone:?}");
            let inside = row.replicas.iter().map(|replica| replica.node).filter(|node| self.zone(*node) == zone);
            let inside: Vec<NodeId> = inside.collect();
            if inside.is_empty() {
                self.move_one_replica_to(zone, row, cause);
                continue;
            }
            let available = inside.into_iter().filter(|node| self.is_available(*node) && !self.refusing.contains(node));
            let Some(to) = available.min_by_key(|node| (leads[node], *node)) else { continue };
            if transfers < LEADER_TRANSFERS_MAX {
                transfers += 1;
                *leads.entry(to).or_default() += 1;
                self.propose(shard, OperatorSpec::Lead(to), Origin::Balance, cause);
            }
        }
    }

    fn move_one_replica_to(&mut self, zone: &str, row: &ShardRow, cause: String) {
        let holders = row.replicas.iter().map(|replica| replica.node);
        let from = holders.max_by_key(|node| {
            (self.lost.contains(node), self.same_zone_count(&row.replicas, *node), self.loads[node], *node)
        });
        let Some(from) = from else { return };
        if let Ok(to) = self.best_target(row.shard, from)
            && self.zone(to) == zone
        {
            self.propose(row.shard, OperatorSpec::Move { from, to }, Origin::Balance, cause);
        }
    }

    /// Whether the shard would have no replica in its leader zone if the one on `from` moved to `to`.
    pub(super) fn misses_leader_zone(&self, shard: ShardId, from: NodeId, to: NodeId) -> bool {
        let Some(zone) = self.map.leader_zone_of(shard) else { return false };
        let mut staying = self.map.replicas_of(shard).iter().filter(|row| row.node != from);
        self.zone(to) != zone && staying.all(|row| self.zone(row.node) != zone)
    }

    pub(super) fn is_available(&self, node: NodeId) -> bool {
        !self.lost.contains(&node) && self.map.nodes.get(&node).is_some_and(|row| row.state == NodeState::Active)
    }
}
