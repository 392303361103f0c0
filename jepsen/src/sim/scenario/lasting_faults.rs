//! Rounds of faults that do not heal until every connected majority has committed.
//!
//! Scheduled faults end within seconds, which hides a cluster that would never elect a leader. A round picks a shard
//! and combines three independent draws while it is written: a handicap, a follower that lags, and a fault of the
//! leader. The rounds follow the final checks, because waiting costs little once the clients have stopped.

use super::{
    fault_schedule::one_lane,
    faults::{CutId, Fault, around, healing, outbound},
    features::Feature,
};
use crate::sim::{
    actors::{cp_client::WorkloadContext, probe},
    env::{
        holds::{Direction, Traffic},
        network::LinkFaults,
        rng::SimRng,
    },
    invariants::read_proof,
    world::World,
};
use kvorum_api::{NodeId, ShardId};
use kvorum_consensus::Lane;
use std::cmp::Reverse;
use tokio::{task::JoinSet, time::Instant};

const HANDICAP: CutId = 1;
const LAG: CutId = 2;
const LEADER_FAULT: CutId = 3;

/// Rounds with [`Feature::Elections`]. Other runs have one.
const ROUNDS_MAX: usize = 6;

/// The nodes of one round.
struct Targets {
    shard: ShardId,
    leader: NodeId,
    handicapped: NodeId,
    lagging: NodeId,
    all: Vec<NodeId>,
}

impl World {
    /// Runs the rounds. The faults of the last one never heal.
    pub(in crate::sim) async fn run_lasting_faults(&mut self, ctx: &WorkloadContext) {
        let mut rng = SimRng::new(self.seed, "lasting faults");
        let rounds = if self.scenario.has(Feature::Elections) { ROUNDS_MAX } else { 1 };
        for _ in 0..rounds {
            self.inject_all(healing(&ctx.nodes()), ctx);
            self.check_progress(ctx).await;
            let Some(targets) = self.draw_targets(&mut rng, ctx) else { continue };
            let mut clients = JoinSet::new();
            clients.spawn(read_proof::keep_reads_pending(ctx.clone()));
            clients.spawn(probe::keep_writing(ctx.clone(), targets.leader, targets.shard));
            self.inject_all(handicap(&mut rng, &targets), ctx);
            if rng.hits(700) {
                let entries = Traffic { lane: Some(Lane::Data), direction: Some(Direction::Requests) };
                self.inject(Fault::Hold(LAG, [(targets.leader, targets.lagging)].into(), entries), ctx);
            }
            self.check_until(Instant::now() + rng.millis(300..2_500)).await;
            self.inject(leader_fault(&mut rng, &targets), ctx);
            self.check_until(Instant::now() + rng.millis(50..300)).await;
            self.check_progress(ctx).await;
        }
    }

    /// `None` unless a shard has a leader and two followers.
    fn draw_targets(&self, rng: &mut SimRng, ctx: &WorkloadContext) -> Option<Targets> {
        let map = self.observer.newest_map()?;
        let mut shards = probe::writable_shards(map, &self.scenario);
        rng.shuffle(&mut shards);
        // A leader with longer timeouts than its followers is the last to notice a fault, and seldom leads.
        if self.seed.is_multiple_of(2) {
            let leader_timeout = |shard| self.leader_of(shard).map(|leader| self.scenario.timing(leader).election_min);
            shards.sort_by_key(|shard| Reverse(leader_timeout(*shard)));
        }
        shards.into_iter().find_map(|shard| {
            let leader = self.leader_of(shard)?;
            let mut followers: Vec<NodeId> = map.replicas_of(shard).iter().map(|row| row.node).collect();
            followers.retain(|node| *node != leader);
            rng.shuffle(&mut followers);
            let [handicapped, lagging, ..] = followers[..] else { return None };
            Some(Targets { shard, leader, handicapped, lagging, all: ctx.nodes() })
        })
    }
}

fn handicap(rng: &mut SimRng, targets: &Targets) -> Vec<Fault> {
    let node = targets.handicapped;
    match rng.within(0..10) {
        0..=2 => vec![Fault::LowDisk(node, true)],
        3..=4 => {
            let sync_ms = *rng.pick(&[300, 600, 1_100, 1_100, 1_400]);
            targets.all.iter().map(|node| Fault::SlowDisk(*node, sync_ms)).collect()
        }
        5 => vec![Fault::SlowDisk(node, rng.within(100..2_000))],
        6 => vec![Fault::SetLinkFaults(LinkFaults { delay_ms_max: rng.within(20..150), ..LinkFaults::NONE })],
        // A smaller cluster would have no majority left once its leader fails.
        7..=8 if targets.all.len() >= 5 => vec![Fault::Crash(node)],
        7 => vec![Fault::Throttle(HANDICAP, [(targets.leader, node)].into(), 32 << 10)],
        _ => Vec::new(),
    }
}

fn leader_fault(rng: &mut SimRng, targets: &Targets) -> Fault {
    let leader = targets.leader;
    let mut links = around(leader, &targets.all);
    match rng.within(0..10) {
        0..=1 => return Fault::Crash(leader),
        2 => return Fault::Pause(leader, true),
        3 => return Fault::Hold(LEADER_FAULT, outbound(leader, &targets.all), one_lane(rng)),
        4..=5 => return Fault::TransferShard(targets.shard, targets.lagging),
        // It can send, and receives nothing.
        6 => links.retain(|(_, to)| *to == leader),
        // It reaches one follower.
        7 => links.retain(|(from, to)| ![*from, *to].contains(&targets.lagging)),
        _ => {}
    }
    Fault::Cut(LEADER_FAULT, links)
}
