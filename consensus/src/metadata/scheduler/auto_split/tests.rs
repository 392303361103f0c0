//! Runs the policy together with the balancer against sampled workloads, in a cluster whose operators end at once.

use super::*;
use crate::{
    metadata::{
        KeyspaceSpec, LayoutSpec, LeaderMode, OperatorResult, OperatorSpec, SplitCommand,
        plan::{
            plan,
            split_tests::{FIRST, KEYSPACE, cluster_with, operate, report_ready, with_layout, with_mode},
        },
        scheduler::{ClusterStats, balance, tests::ENABLED},
    },
    shared::load::{SAMPLE_INTERVAL, mix, report::LeaderLoad},
};
use kvorum_api::Sharding;

/// Gives a request's key from the number of its window and a random number below 1.
type Workload = fn(u64, f64) -> String;

/// Zipf with exponent 1 over a million keys, of which the first is the hottest.
const ZIPF: Workload = |_, random| format!("{:07}", 1e6_f64.powf(random) as u64);
const UNIFORM: Workload = |_, random| format!("{:07}", (random * 1e6) as u64);

/// The requests a second that use all of a node's CPU.
const NODE_CAPACITY: u64 = 20_000;

struct Simulation {
    map: ClusterMap,
    policy: AutoSplitPolicy,
    window: u64,
    oversized: Vec<OversizedShard>,
    /// The requests a second that each node served in the last window.
    served: BTreeMap<NodeId, u64>,
}

impl Simulation {
    fn new(zones: &[u64], spec: KeyspaceSpec) -> Self {
        let map = cluster_with(zones, spec);
        Simulation {
            map,
            policy: AutoSplitPolicy::default(),
            window: 0,
            oversized: Vec::new(),
            served: BTreeMap::new(),
        }
    }

    fn auto(nodes: usize) -> Self {
        Simulation::new(&vec![0; nodes], with_mode(SplitMode::Auto))
    }

    fn now_ms(&self) -> u64 {
        1_000_000 + self.window * SplitConfig::default().window.as_millis() as u64
    }

    fn apply(&mut self, command: &MetadataCommand) {
        let planned = plan(&self.map, command, self.now_ms(), &BTreeSet::new());
        for edit in planned.unwrap_or_else(|error| panic!("{command:?}: {error}")).edits {
            self.map.apply(edit);
        }
    }

    fn end_operators(&mut self, result: &OperatorResult) {
        let open: Vec<_> = self.map.operators.values().filter(|row| row.is_open()).map(|row| row.id).collect();
        for operator in open {
            self.apply(&MetadataCommand::OperatorEnded { operator, result: result.clone() });
        }
        report_ready(&mut self.map);
    }

    fn sample(&mut self, rate: u64, workload: Workload) -> BTreeMap<NodeId, WindowLoad> {
        let seconds = SplitConfig::default().window.as_secs();
        let sharding = self.map.keyspaces[&KEYSPACE].sharding;
        let mut samples: BTreeMap<ShardId, Vec<Bytes>> = BTreeMap::new();
        for number in 0..rate * seconds / SAMPLE_INTERVAL {
            let random = mix((self.window << 32) + number) as f64 / u64::MAX as f64;
            let key = sharding.placement_key(&workload(self.window, random).into());
            samples.entry(self.map.shard_of(KEYSPACE, &key).unwrap().shard).or_default().push(key);
        }
        let mut loads: BTreeMap<_, _> = self.map.nodes.keys().map(|node| (*node, WindowLoad::default())).collect();
        self.served.clear();
        for (shard, mut keys) in samples {
            let leader = self.map.shards[&shard].preferred_leader;
            let requests = keys.len() as u64 * SAMPLE_INTERVAL / seconds;
            *self.served.entry(leader).or_default() += requests;
            keys.truncate(64);
            let load = loads.get_mut(&leader).unwrap();
            load.leaders.push(LeaderLoad { shard, requests, keys });
            load.cpu_percent = (100 * self.served[&leader] / NODE_CAPACITY).min(100) as u32;
        }
        loads
    }

    /// Runs the policy for one window, and starts its operators. Returns how many.
    fn decide(&mut self, rate: u64, workload: Workload) -> usize {
        self.window += 1;
        let loads = self.sample(rate, workload);
        let now_ms = self.now_ms();
        let decisions = self.policy.step(&PolicyInput {
            map: &self.map,
            config: SplitConfig::default(),
            moves_max: ENABLED.moves_max,
            now_ms,
            lost: &BTreeSet::new(),
            loads: &loads,
            oversized: &self.oversized,
        });
        let mut commands = decisions.moves;
        commands.extend(decisions.switches);
        for (_, request) in decisions.splits {
            commands.push(MetadataCommand::Split(SplitCommand::Begin(request)));
        }
        for command in &commands {
            self.apply(command);
        }
        commands.len()
    }

    /// Returns how many operators the policy and the balancer started.
    fn run(&mut self, windows: u64, rate: u64, workload: Workload) -> usize {
        let mut operators = 0;
        for _ in 0..windows {
            operators += self.decide(rate, workload);
            self.end_operators(&OperatorResult::Done);
            let stats = ClusterStats { busy: self.policy.placed_shards(&self.map), ..ClusterStats::default() };
            for command in balance(&self.map, &stats, ENABLED).commands {
                operators += 1;
                self.apply(&command);
            }
            self.end_operators(&OperatorResult::Done);
        }
        operators
    }

    fn shards(&self) -> usize {
        self.map.shard_count(KEYSPACE)
    }

    /// The busiest node's requests as a multiple of an even share among `nodes`.
    fn spread(&self, nodes: usize) -> f64 {
        *self.served.values().max().unwrap() as f64 * nodes as f64 / self.served.values().sum::<u64>() as f64
    }
}

#[test]
fn zipf_load_ends_evenly_spread_and_stays_there() {
    let hashed = KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(1), ..with_mode(SplitMode::Auto) };
    let clusters = [
        Simulation::auto(3),
        Simulation::auto(5),
        Simulation::new(&[0, 1, 2, 0, 1, 2], with_mode(SplitMode::Auto)),
        Simulation::new(&[0; 5], hashed),
    ];
    for mut cluster in clusters {
        let nodes = cluster.map.nodes.len();
        cluster.run(60, 20_000, ZIPF);
        assert!(cluster.spread(nodes) < 1.5, "{:?}", cluster.served);
        assert!(cluster.shards() <= 4 * nodes, "{} shards on {nodes} nodes", cluster.shards());
        cluster.run(40, 20_000, ZIPF);
        let late = cluster.run(100, 20_000, ZIPF);
        assert!(late <= 2 && cluster.spread(nodes) < 1.5, "{late} late operators, {:?}", cluster.served);
    }
}

#[test]
fn loads_that_no_split_helps_cause_none() {
    let one_key: Workload = |window, random| if random < 0.9 { "0500000".to_owned() } else { UNIFORM(window, random) };
    let tail: Workload = |window, random| format!("{:09}", ((window as f64 + random) * 1e5) as u64);
    for (name, rate, workload) in [("one key", 20_000, one_key), ("tail", 20_000, tail), ("quiet", 500, UNIFORM)] {
        let mut cluster = Simulation::auto(3);
        assert_eq!(cluster.run(100, rate, workload), 0, "{name}");
    }
    assert_eq!(Simulation::auto(1).run(20, 20_000, UNIFORM), 0, "there is no other node");
    assert_eq!(Simulation::new(&[0; 3], with_mode(SplitMode::Manual)).run(20, 20_000, UNIFORM), 0);
}

#[test]
fn slowly_advancing_load_splits_rarely() {
    let recent_keys: Workload = |window, random| format!("{:09}", ((window as f64 + 15.0 * random) * 1e5) as u64);
    let mut cluster = Simulation::auto(3);
    cluster.run(180, 20_000, recent_keys);
    assert!(cluster.shards() <= 20, "{} shards after half an hour", cluster.shards());
}

#[test]
fn bursts_cause_no_split() {
    let mut cluster = Simulation::auto(3);
    for _ in 0..10 {
        assert_eq!(cluster.run(2, 20_000, UNIFORM) + cluster.run(1, 100, UNIFORM), 0);
    }
    cluster.run(3, 20_000, UNIFORM);
    assert_eq!(cluster.shards(), 2);
}

#[test]
fn split_point_is_no_longer_than_it_must_be() {
    let mut cluster = Simulation::auto(3);
    cluster.run(3, 20_000, |_, random| if random < 0.5 { "user/anna" } else { "user/bruno" }.to_owned());
    assert_eq!(cluster.map.shards_of(KEYSPACE)[1].range.start, "user/b");
}

#[test]
fn kept_together_prefixes_stay_whole() {
    let layout = LayoutSpec { split: Some(SplitMode::Auto), keep_together: Some("/".into()), ..LayoutSpec::default() };
    let mut cluster = Simulation::new(&[0; 3], with_layout(layout));
    assert_eq!(cluster.run(20, 20_000, |_, random| format!("a/{random}")), 0);
    cluster.run(40, 20_000, |_, random| format!("t{}/{random}", (random * 9.0) as u64));
    assert!(cluster.spread(3) < 1.5, "{:?}", cluster.served);
    assert!(cluster.map.shards_of(KEYSPACE)[1..].iter().all(|row| row.range.start.len() <= "t0".len()));
}

#[test]
fn leaders_stay_in_their_zone() {
    let layout = LayoutSpec { split: Some(SplitMode::Auto), leader_zone: Some("z0".into()), ..LayoutSpec::default() };
    let mut cluster = Simulation::new(&[0, 0, 1, 2], with_layout(layout));
    cluster.run(60, 20_000, ZIPF);
    assert_eq!(cluster.served.keys().copied().collect::<Vec<_>>(), [NodeId(1), NodeId(2)]);
    assert!(cluster.spread(2) < 1.5, "{:?}", cluster.served);
    assert_eq!(cluster.run(40, 20_000, ZIPF), 0);
}

#[test]
fn splits_by_size_are_capped_and_pause_after_a_failure() {
    let split_at = vec![Bytes::from("b"), Bytes::from("c")];
    let mut cluster = Simulation::new(&[0; 3], KeyspaceSpec { split_at, ..with_mode(SplitMode::Auto) });
    cluster.oversized = vec![OversizedShard { shard: FIRST, bytes: 511 << 20, point: "am".into() }];
    assert_eq!(cluster.decide(0, UNIFORM), 0, "it was counted against a lower limit");
    cluster.oversized.clear();
    for (row, point) in cluster.map.shards_of(KEYSPACE).into_iter().zip(["am", "bm", "cm"]) {
        cluster.oversized.push(OversizedShard { shard: row.shard, bytes: 512 << 20, point: point.into() });
    }
    assert_eq!(cluster.decide(0, UNIFORM), 2);
    assert_eq!(cluster.decide(0, UNIFORM), 0, "two are open");
    cluster.end_operators(&OperatorResult::Cancelled);
    cluster.run(RETRY_WINDOWS - 1, 0, UNIFORM);
    assert_eq!(cluster.shards(), 4, "only the third has split");
    cluster.run(1, 0, UNIFORM);
    assert_eq!(cluster.shards(), 6);
}

fn with_leaders(leaders: LeaderMode, split: SplitMode, shards: u32) -> Simulation {
    let layout = LayoutSpec { leaders: Some(leaders), split: Some(split), ..LayoutSpec::default() };
    Simulation::new(
        &[0; 3],
        KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(shards), ..with_layout(layout) },
    )
}

#[test]
fn auto_leaders_spread_at_the_cpu_limit_and_gather_well_below_it() {
    let mut cluster = with_leaders(LeaderMode::Auto, SplitMode::Off, 6);
    assert_eq!(cluster.run(5, 14_000, UNIFORM), 0, "70 % is below the limit");
    assert_eq!(cluster.run(2, 18_000, UNIFORM) + cluster.run(1, 14_000, UNIFORM), 0, "a burst");
    cluster.run(10, 18_000, UNIFORM);
    assert!(cluster.spread(3) < 1.3, "{:?}", cluster.served);
    assert_eq!(cluster.run(35, 14_000, UNIFORM), 0, "70 % is too close to the limit");
    cluster.run(29, 4_000, UNIFORM);
    assert_eq!(cluster.served.len(), 3);
    cluster.run(3, 4_000, UNIFORM);
    assert_eq!(cluster.served.len(), 1);
    assert_eq!(cluster.run(10, 4_000, UNIFORM), 0);
    assert_eq!(cluster.shards(), 6);
}

#[test]
fn shards_split_by_load_only_while_their_leaders_may_spread() {
    assert_eq!(with_leaders(LeaderMode::Together, SplitMode::Auto, 2).run(10, 20_000, UNIFORM), 0);
    let mut unsplit = with_leaders(LeaderMode::Auto, SplitMode::Off, 1);
    assert_eq!(unsplit.run(10, 20_000, UNIFORM), 1, "only the switch");
}

#[test]
fn hot_shard_with_auto_leaders_splits_far_below_the_cpu_limit() {
    let mut cluster = with_leaders(LeaderMode::Auto, SplitMode::Auto, 1);
    assert_eq!(cluster.run(10, 500, UNIFORM), 0);
    cluster.run(10, 4_000, UNIFORM);
    for _ in 0..40 {
        assert!(cluster.served.len() > 1, "{:?}", cluster.served);
        cluster.run(1, 4_000, UNIFORM);
    }
    cluster.run(35, 200, UNIFORM);
    assert_eq!(cluster.served.len(), 1);
}

#[test]
fn keyspaces_that_fill_a_node_jointly_spread_and_stay_so() {
    let mut cluster = with_leaders(LeaderMode::Auto, SplitMode::Off, 3);
    for number in 0..5 {
        let layout = LayoutSpec { leaders: Some(LeaderMode::Auto), ..LayoutSpec::default() };
        let spec = KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(3), ..with_layout(layout) };
        cluster.apply(&MetadataCommand::CreateKeyspace { name: format!("busy{number}"), spec });
    }
    let mut limit = CpuLimit::default();
    let mut switches = 0;
    for _ in 0..80 {
        let mut loads: BTreeMap<NodeId, WindowLoad> = BTreeMap::new();
        for row in cluster.map.shards.values().filter(|row| row.keyspace != KEYSPACE) {
            let node = if cluster.map.gathers_leader_of(row) { 1 } else { 1 + row.shard.0 % 3 };
            let load = loads.entry(NodeId(node)).or_default();
            load.leaders.push(LeaderLoad { shard: row.shard, requests: 1_200, keys: Vec::new() });
            load.cpu_percent += 6;
        }
        let commands = limit.step(&PolicyInput {
            map: &cluster.map,
            config: SplitConfig::default(),
            moves_max: ENABLED.moves_max,
            now_ms: 0,
            lost: &BTreeSet::new(),
            loads: &loads,
            oversized: &[],
        });
        switches += commands.len();
        for command in &commands {
            cluster.apply(command);
        }
    }
    assert_eq!(switches, 5);
    assert!(cluster.map.keeps_leaders_together(KEYSPACE), "it is idle");
}

#[test]
fn pinned_leader_is_not_moved_by_load() {
    let mut cluster = with_leaders(LeaderMode::Spread, SplitMode::Auto, 2);
    for shard in [FIRST, ShardId(2)] {
        cluster.apply(&operate(shard, OperatorSpec::Lead(NodeId(1))));
    }
    cluster.end_operators(&OperatorResult::Done);
    assert_eq!(cluster.run(35, 4_000, UNIFORM), 0);
}

#[test]
fn pinned_shard_is_not_split_by_load() {
    for is_pinned in [false, true] {
        let mut cluster = Simulation::auto(3);
        cluster.map.shards.get_mut(&FIRST).unwrap().is_leader_pinned = is_pinned;
        cluster.run(10, 20_000, UNIFORM);
        assert_eq!(cluster.shards() == 1, is_pinned);
    }
}
