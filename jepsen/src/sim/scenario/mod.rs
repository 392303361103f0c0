//! Scenario generation: derives the cluster size, keyspaces and workload parameters from a seed.
//!
//! **Invariant.** The scenario is a pure function of the seed and is printed with every run.

pub mod ap;
pub(crate) mod ap_faults;
pub mod consumers;
pub mod conversions;
pub mod crdt;
mod damage;
pub mod fault_schedule;
pub mod faults;
pub mod features;
pub mod high_load;
mod lasting_faults;
pub mod membership;
mod settings;
pub mod splits;
pub mod wrong_clock;

use super::{
    env::{machine::timing_at, rng::SimRng},
    feed, snapshot,
    txn::TxnScenario,
};
use ap::ApScenario;
use bytes::Bytes;
use consumers::ConsumerScenario;
use conversions::ConversionScenario;
use features::Feature;
use high_load::HighLoad;
use kvorum_api::{Mode, NodeId, Sharding};
use kvorum_consensus::{
    metadata::{KeyspaceSpec, LeaderMode, SplitMode},
    node::{SizeLimits, Timing},
};
use kvorum_storage::{command::ChangeImages, journal::JournalOptions};
use membership::{Loss, MembershipScenario};
use settings::NodeSettings;
use splits::SplitScenario;
use std::{collections::BTreeSet, fmt, time::Duration};
use wrong_clock::WrongClock;

/// First letters of keys. Range split points lie between them.
pub const LETTERS: [char; 3] = ['b', 'm', 't'];

/// Possible split points of a range keyspace.
const SPLIT_POINTS: [&str; 2] = ["h", "p"];

/// Share of scenarios with more than three nodes.
const LARGE_PER_MILLE: u32 = 250;

/// Number of clients, except under high load.
const CLIENTS: u64 = 5;

/// How long nodes must be silent before an unsafe recovery may declare them lost.
pub(super) const RECOVER_AFTER: Duration = Duration::from_secs(3);

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Scenario {
    features: BTreeSet<Feature>,
    /// By node; empty if all have the defaults.
    settings: Vec<NodeSettings>,
    /// Number of initial members.
    pub nodes: u64,
    /// Membership changes, if any.
    pub membership: Option<MembershipScenario>,
    /// The AP workload, if any.
    pub leaderless: Option<ApScenario>,
    /// The watch, cache and aggregate workloads that run.
    pub feed: Vec<&'static feed::Spec>,
    /// The transaction workloads, if any.
    pub txn: Option<TxnScenario>,
    /// The snapshot workload, if it runs.
    pub snapshot: Option<&'static feed::Spec>,
    /// Shard splits, if any.
    pub splits: Option<SplitScenario>,
    /// Consumers of the changelog, if any.
    pub consumers: Option<ConsumerScenario>,
    /// Conversions of a keyspace, if any.
    pub conversions: Option<ConversionScenario>,
    /// The node that boots with a wrong clock, if any.
    pub wrong_clock: Option<WrongClock>,
    /// High-load parameters, if any.
    pub high_load: Option<HighLoad>,
    /// Number of CP clients.
    pub clients: u64,
    /// Registers per first letter.
    pub registers: u64,
    pub changelog_readers: u64,
    /// Size that changelogs are trimmed to; `None` disables trimming.
    pub changelog_bytes: Option<u64>,
    /// Retained log size. A small value forces log purges and snapshot transfers.
    pub log_bytes: u64,
    /// Idle time after which a group hibernates; 0 disables hibernation.
    pub hibernate_after: Duration,
    /// The initial keyspaces that the CP workloads share.
    pub keyspaces: Vec<(String, KeyspaceSpec)>,
    /// Maximum think time between two requests of a client.
    pub think_ms_max: u64,
    /// Length of a phase, during which clients mostly use one keyspace.
    pub phase_ms: u64,
    /// Number of read-mostly clients.
    pub readers: u64,
    /// Small segments exercise recycling, and small caches exercise disk reads.
    pub journal: JournalOptions,
    /// Rate of each node's monotonic clock (1000 is nominal). It scales the node's timeouts.
    pub rates_per_mille: Vec<u32>,
}

impl Scenario {
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Scenario::with_feature(seed, None)
    }

    /// The scenario of a seed, with the selected feature besides those that it draws.
    #[must_use]
    pub fn with_feature(seed: u64, selected: Option<Feature>) -> Self {
        let features = features::draw(seed, selected);
        let has = |feature| features.contains(&feature);
        let mut membership = MembershipScenario::new(seed).filter(|_| !has(Feature::ConversionsOnly));
        if let Some(membership) = &mut membership
            && membership.loss == Some(Loss::Restored)
            && has(Feature::Conversions)
        {
            // A disk image from before a swap has no fence, which no protocol can make up for.
            membership.loss = Some(Loss::Wiped);
        }
        if let Some(membership) = &mut membership
            && has(Feature::LargeValues)
        {
            // A move then takes about as long as with small values.
            membership.move_bytes_per_second *= 64;
        }
        let (nodes, replicas) = size(seed, membership.as_ref());
        let mut changelog_rng = SimRng::new(seed, "diaries");
        let mut rng = SimRng::new(seed, "drawn");
        let split_count = rng.within(0..1 + SPLIT_POINTS.len() as u64) as usize;
        let mut flights = KeyspaceSpec {
            split_at: SPLIT_POINTS[..split_count].iter().map(|point| Bytes::from_static(point.as_bytes())).collect(),
            replicas: replicas[0],
            ..random_options(&mut rng)
        };
        let high_load = HighLoad::new(seed);
        let orders = hashed_keyspace(&mut rng);
        let shards = high_load.map(|high_load| high_load.shards).or(orders.shards);
        let mut orders = KeyspaceSpec { replicas: replicas[1], shards, ..orders };
        let splits = has(Feature::Splits).then(|| SplitScenario::new(seed));
        if splits.is_some_and(|splits| splits.is_allowed_at_creation) {
            flights.options.layout.split = Some(SplitMode::Manual);
            orders.options.layout.split = Some(SplitMode::Manual);
        }
        if has(Feature::AutoLeaders) {
            flights.options.layout.leaders = Some(LeaderMode::Auto);
            orders.options.layout.leaders = Some(LeaderMode::Auto);
        }
        let leaderless = ApScenario::new(seed, membership.as_ref(), nodes);
        let consumers = has(Feature::Consumers).then(|| ConsumerScenario::new(seed));
        let mut keyspaces = vec![("flights".to_owned(), flights), ("orders".to_owned(), orders)];
        keyspaces.extend(consumers.map(|consumers| consumers.keyspace(replicas[0])));
        // Only trimming shows whether a consumer's changes are kept.
        let changelog_sizes = [consumers.map(|_| 0), Some(0), Some(1 << 10)];
        let log_bytes = *rng.pick(&[16 << 10, 64 << 10, 1 << 20]);
        let scenario = Scenario {
            nodes,
            high_load,
            clients: high_load.map_or(CLIENTS, |_| high_load::CLIENTS),
            registers: high_load.map_or(2, |_| high_load::REGISTERS),
            feed: feed::draw(seed, leaderless.as_ref().is_some_and(|scenario| scenario.interval_ms.is_none())),
            txn: has(Feature::Transactions).then(|| TxnScenario::new(seed)),
            snapshot: has(Feature::Snapshots).then_some(&snapshot::SPECS[0]),
            splits,
            consumers,
            conversions: has(Feature::Conversions).then(|| ConversionScenario::new(seed, replicas[0])),
            wrong_clock: WrongClock::new(seed, membership.as_ref(), leaderless.as_ref(), nodes),
            leaderless,
            membership,
            changelog_readers: changelog_rng.within(1..4),
            changelog_bytes: *changelog_rng.pick(&changelog_sizes),
            log_bytes: consumers.and_then(|consumers| consumers.log_bytes()).unwrap_or(log_bytes),
            hibernate_after: Duration::from_millis(*rng.pick(&[600, 1_000, 2_000, 4_000, 0])),
            keyspaces,
            think_ms_max: high_load.map_or(*rng.pick(&[20, 60, 300, 1_500]), |_| high_load::THINK_MS_MAX),
            phase_ms: *rng.pick(&[2_000, 4_000, 8_000]),
            readers: *rng.pick(&[0, 0, 2, 3]),
            journal: journal_options(&mut rng, &features),
            rates_per_mille: if rng.hits(300) {
                (0..nodes).map(|_| 900 + rng.within(0..200) as u32).collect()
            } else {
                vec![1_000; nodes as usize]
            },
            settings: if has(Feature::MixedSettings) { NodeSettings::draw(seed, nodes) } else { Vec::new() },
            features,
        };
        if scenario.has(Feature::ConversionsOnly) { scenario.without_other_workloads() } else { scenario }
    }

    fn without_other_workloads(self) -> Self {
        Scenario {
            leaderless: None,
            feed: Vec::new(),
            wrong_clock: None,
            high_load: None,
            clients: 0,
            changelog_readers: 0,
            // The probes need one keyspace that stays.
            keyspaces: vec![("flights".to_owned(), KeyspaceSpec::default())],
            // Or the old shards of every conversion would send heartbeats to the end.
            hibernate_after: self.hibernate_after.max(Duration::from_millis(600)),
            ..self
        }
    }
}

/// The number of nodes and the replication factors of the initial keyspaces.
fn size(seed: u64, membership: Option<&MembershipScenario>) -> (u64, [Option<u32>; 2]) {
    let mut rng = SimRng::new(seed, "size");
    if let Some(membership) = membership {
        let replicas_max = if membership.initial_members >= 3 { 3 } else { 1 };
        let one =
            |rng: &mut SimRng| if rng.hits(200) && membership.loss.is_none() { Some(1) } else { Some(replicas_max) };
        return (membership.initial_members, [(); 2].map(|()| one(&mut rng)));
    }
    if !rng.hits(LARGE_PER_MILLE) {
        return (3, [None; 2]);
    }
    (5, [(); 2].map(|()| Some(*rng.pick(&[3, 5]))))
}

impl Scenario {
    #[must_use]
    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// The keyspaces that the cluster starts with.
    #[must_use]
    pub fn initial_keyspaces(&self) -> Vec<(String, KeyspaceSpec)> {
        let mut keyspaces = self.keyspaces.clone();
        if let Some(scenario) = &self.conversions {
            keyspaces.push((conversions::NAME.to_owned(), scenario.initial.clone()));
        }
        keyspaces
    }

    /// Share of the messages of transactions and conversions that arrive seconds late or lose their reply.
    #[must_use]
    pub fn stalled_per_mille(&self) -> u32 {
        match (&self.txn, &self.conversions) {
            (Some(txn), _) => txn.stalled_per_mille,
            (None, Some(conversions)) => conversions.stalled_per_mille,
            (None, None) => 0,
        }
    }

    /// The workloads that also run on real nodes.
    pub fn workloads(&self) -> impl Iterator<Item = &'static feed::Spec> {
        let drawn = self.feed.iter().chain(self.txn.iter().flat_map(|txn| &txn.workloads)).copied();
        drawn.chain(self.snapshot).chain(self.consumers.map(|_| &feed::consumer::SPECS[0]))
    }

    /// Whether the AP keyspace needs a changelog.
    #[must_use]
    pub fn has_ap_changelog(&self) -> bool {
        self.feed.iter().any(|workload| workload.mode == Mode::Ap)
    }

    /// Whether the AP keyspace acknowledges writes from memory.
    #[must_use]
    pub fn has_ap_interval(&self) -> bool {
        self.leaderless.as_ref().is_some_and(|scenario| scenario.interval_ms.is_some())
    }

    #[must_use]
    pub fn zone(&self, node: NodeId) -> &'static str {
        self.leaderless.as_ref().map_or("", |scenario| scenario.zones[node.0 as usize % scenario.zones.len()])
    }

    /// A node's limits for moving replicas and keeping changes.
    #[must_use]
    pub fn size_limits(&self) -> SizeLimits {
        let mut limits = SizeLimits { recover_after: RECOVER_AFTER, ..SizeLimits::default() };
        if self.splits.is_some_and(|splits| splits.awaits_removal) {
            limits.change_age_max = Duration::from_secs(300);
        }
        if let Some(bytes_max) = self.consumers.and_then(|consumers| consumers.change_bytes_max()) {
            limits.change_bytes_max = bytes_max;
        }
        let Some(MembershipScenario { balancer: rules, move_bytes_per_second, .. }) = self.membership else {
            return limits;
        };
        let erased_wait_max = Duration::from_secs(20);
        SizeLimits { balance: rules, move_bytes_per_second, erased_wait_max, ..limits }
    }

    /// A node's timeouts, scaled by its clock rate.
    #[must_use]
    pub fn timing(&self, id: NodeId) -> Timing {
        let timing = Timing::default();
        let rate = self.rates_per_mille[(id.0 - 1) as usize % self.rates_per_mille.len()];
        let gc_delay = self.leaderless.as_ref().map_or(timing.gc_grace, |gc_delay| gc_delay.gc_delay);
        let mut timing =
            Timing { hibernate_after: self.hibernate_after, gc_grace: gc_delay, ..timing_at(rate, timing) };
        if let Some(settings) = self.settings.get(id.0 as usize - 1) {
            settings.apply(&mut timing);
        }
        timing
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} nodes, {} bytes of log, groups hibernate after {:?}",
            self.nodes, self.log_bytes, self.hibernate_after
        )?;
        write!(f, ", clients think {} ms and stay {} ms", self.think_ms_max, self.phase_ms)?;
        write!(f, ", {} of them read, segments of {} bytes", self.readers, self.journal.segment_bytes)?;
        write!(f, ", {} cached, clocks at {:?} ‰", self.journal.cache_bytes_max, self.rates_per_mille)?;
        write!(f, ", {} changelog readers, changelogs ", self.changelog_readers)?;
        match self.changelog_bytes {
            None => write!(f, "not trimmed")?,
            Some(bytes) => write!(f, "trimmed to {bytes} bytes")?,
        }
        for feature in &self.features {
            write!(f, ", scenario {feature}")?;
        }
        for (node, settings) in (1..).zip(&self.settings) {
            write!(f, ", node {node} has {settings}")?;
        }
        if let Some(high_load) = &self.high_load {
            write!(f, ", {high_load}")?;
        }
        if let Some(membership) = &self.membership {
            write!(f, ", {membership}")?;
        }
        if let Some(leaderless) = &self.leaderless {
            write!(f, ", {leaderless}")?;
        }
        if let Some(wrong_clock) = &self.wrong_clock {
            write!(f, ", {wrong_clock}")?;
        }
        if let Some(splits) = &self.splits {
            write!(f, ", {splits}")?;
        }
        if let Some(consumers) = &self.consumers {
            write!(f, ", {consumers}")?;
        }
        if let Some(conversions) = &self.conversions {
            write!(f, ", {conversions}")?;
        }
        for workload in self.workloads() {
            write!(f, ", workload {}", workload.name)?;
        }
        if let Some(txn) = &self.txn {
            write!(f, ", {} ‰ of transaction messages stall", txn.stalled_per_mille)?;
        }
        for (name, spec) in &self.keyspaces {
            let shards = spec.shards.unwrap_or(spec.split_at.len() as u32 + 1);
            let leases = if spec.has_leases == Some(true) { " with leases" } else { "" };
            let replicas = spec.replicas.map(|replicas| format!(" on {replicas} nodes")).unwrap_or_default();
            write!(f, ", {name}: {} of {shards}{replicas}{leases}", spec.sharding.unwrap_or(Sharding::Range))?;
        }
        Ok(())
    }
}

/// A segment must hold the scenario's largest command, as `kvd` requires of its configuration. An unsafe recovery is
/// one command that rewrites the row of every shard.
fn journal_options(rng: &mut SimRng, features: &BTreeSet<Feature>) -> JournalOptions {
    let segment_bytes_min = if features.contains(&Feature::LargeValues) {
        4 << 20
    } else if features.contains(&Feature::Recovery) {
        64 << 10
    } else {
        0
    };
    let segment_bytes = segment_bytes_min.max(*rng.pick(&[16 << 10, 64 << 10, 4 << 20]));
    JournalOptions {
        segment_bytes,
        bytes_max: 4 * segment_bytes,
        cache_bytes_max: *rng.pick(&[1 << 10, 1 << 20]),
        ..JournalOptions::small()
    }
}

/// A keyspace sharded by hash.
pub fn hashed_keyspace(rng: &mut SimRng) -> KeyspaceSpec {
    let shards = Some(rng.within(2..5) as u32);
    KeyspaceSpec { sharding: Some(Sharding::Hash), shards, ..random_options(rng) }
}

/// A keyspace with one shard.
pub fn single_shard_keyspace(rng: &mut SimRng) -> KeyspaceSpec {
    random_options(rng)
}

fn random_options(rng: &mut SimRng) -> KeyspaceSpec {
    KeyspaceSpec {
        images: rng.hits(500).then_some(ChangeImages::NewAndOld),
        has_leases: Some(rng.hits(500)),
        ..KeyspaceSpec::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenarios_vary_by_seed_and_are_repeatable() {
        let scenario: Vec<String> = (0..40).map(|seed| Scenario::new(seed).to_string()).collect();
        let again: Vec<String> = (0..40).map(|seed| Scenario::new(seed).to_string()).collect();
        assert_eq!(scenario, again);
        for word in ["of 1", "of 2", "of 3", "of 4", "leases", "hibernate after 0ns", "16384 bytes", "on 5 nodes"] {
            assert!(scenario.iter().any(|scenario| scenario.contains(word)), "no world with {word:?}");
        }
        for word in ["1 changelog readers", "3 changelog readers", "not trimmed", "trimmed to 0", "crowded"] {
            assert!(scenario.iter().any(|scenario| scenario.contains(word)), "no world with {word:?}");
        }
    }

    #[test]
    fn about_one_scenario_in_four_has_five_nodes() {
        let large = (0..800).map(Scenario::new).filter(|scenario| scenario.nodes == 5 && scenario.membership.is_none());
        let large: Vec<Scenario> = large.collect();
        assert!((60..140).contains(&large.len()), "{} of about 400", large.len());
        assert!(large.iter().all(|scenario| scenario.rates_per_mille.len() == 5));
        let replicas = |wanted| large.iter().any(|scenario| scenario.keyspaces[0].1.replicas == Some(wanted));
        assert!(replicas(3) && replicas(5));
    }
}
