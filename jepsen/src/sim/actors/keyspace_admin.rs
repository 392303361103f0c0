//! Simulated keyspace administrator: creates, alters and drops keyspaces.
//!
//! It records each outcome in a ledger, which is compared with the cluster map after healing.
//!
//! **Invariant.** Each name is created only once, so an "already exists" error is a violation.

use super::cp_client::WorkloadContext;
use crate::sim::{
    env::{network::Boot, rng::SimRng},
    scenario,
};
use kvorum_api::{AdminError, Effect, KeyspaceId, NodeId};
use kvorum_consensus::{
    Node, Replicator,
    metadata::{ClusterMap, KeyspaceSpec, MetadataCommand},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Timeout of one metadata command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum number of this actor's keyspaces that exist at once.
const KEYSPACES_MAX: usize = 3;

/// The reported outcome of a keyspace command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Applied.
    Done,
    /// Definitely not applied.
    Denied,
    /// May have been applied.
    Unknown,
}

/// The outcomes of all keyspace commands.
#[derive(Default)]
pub struct KeyspaceLedger {
    /// Outcome of each create.
    pub created: BTreeMap<String, Outcome>,
    /// Outcome of each drop.
    pub dropped: BTreeMap<String, Outcome>,
    /// Keyspaces that are or may be dropped.
    pub dropping: BTreeSet<KeyspaceId>,
    /// Handles to replicas of dropped keyspaces, such as a request in flight would hold.
    pub dropped_replicas: Vec<DroppedReplica>,
}

/// A handle to a replica that should be gone.
pub struct DroppedReplica {
    pub node: NodeId,
    pub boot: Boot,
    pub keyspace: KeyspaceId,
    pub replica: Arc<dyn Replicator>,
}

impl KeyspaceLedger {
    /// Records that another actor may drop the keyspace, so an earlier refused drop no longer implies that it exists.
    pub fn may_be_dropped(&mut self, name: &str) {
        let dropped = self.dropped.entry(name.to_owned()).or_insert(Outcome::Unknown);
        if *dropped == Outcome::Denied {
            *dropped = Outcome::Unknown;
        }
    }

    /// Checks the outcomes against the newest map and the names that were `ever` on a map.
    #[must_use]
    pub fn violations(&self, newest: &ClusterMap, ever: &BTreeSet<String>) -> Vec<String> {
        let mut found = Vec::new();
        for (name, created) in &self.created {
            let dropped = self.dropped.get(name);
            let exists = newest.keyspace(name).is_some();
            match created {
                Outcome::Done if !exists && dropped.is_none_or(|dropped| *dropped == Outcome::Denied) => {
                    found.push(format!("keyspace {name} was created, and is gone"));
                }
                Outcome::Denied if ever.contains(name) => {
                    found.push(format!("keyspace {name} was refused with proof, and was there"));
                }
                Outcome::Done | Outcome::Denied | Outcome::Unknown => {}
            }
            if exists && dropped == Some(&Outcome::Done) {
                found.push(format!("keyspace {name} was dropped, and is there"));
            }
        }
        found
    }
}

/// Issues random keyspace commands.
pub struct KeyspaceAdmin {
    ctx: WorkloadContext,
    rng: SimRng,
    count: u64,
}

impl KeyspaceAdmin {
    pub fn new(seed: u64, ctx: WorkloadContext) -> Self {
        KeyspaceAdmin { ctx, rng: SimRng::new(seed, "steward"), count: 0 }
    }

    /// Runs until the workload ends.
    pub async fn run(mut self) {
        while Instant::now() < self.ctx.until {
            tokio::select! {
                biased;
                () = self.ctx.change_metadata.notified() => {}
                () = sleep(self.rng.millis(500..4_000)) => {}
            }
            let node = *self.rng.pick(&self.ctx.nodes());
            let Some((node, boot)) = self.ctx.network.node(node) else { continue };
            let map = node.map();
            let mine: Vec<String> = {
                let ledger = self.ctx.ledger.lock();
                let names = map.keyspaces.values().map(|row| &row.name);
                names.filter(|name| ledger.created.contains_key(*name)).cloned().collect()
            };
            match self.rng.within(0..10) {
                0..=5 if mine.len() < KEYSPACES_MAX => self.create(&node, &boot).await,
                0..=7 if !mine.is_empty() => {
                    let name = self.rng.pick(&mine).clone();
                    self.drop_keyspace(&node, &boot, &map, name).await;
                }
                _ => self.alter(&node, &boot, &map).await,
            }
        }
    }

    async fn create(&mut self, node: &Arc<Node>, boot: &Boot) {
        self.count += 1;
        let name = format!("made-{}", self.count);
        let spec = if self.rng.hits(500) {
            scenario::hashed_keyspace(&mut self.rng)
        } else {
            scenario::single_shard_keyspace(&mut self.rng)
        };
        // No single-replica keyspaces if a machine will lose its data.
        let may_be_alone = self.ctx.scenario.membership.as_ref().is_none_or(|membership| membership.loss.is_none());
        let replicas = if self.rng.hits(200) && may_be_alone { Some(1) } else { None };
        // Sometimes use five replicas if there are enough nodes, also once a lost one is removed.
        let keeps_five = self.ctx.scenario.membership.as_ref().is_none_or(|membership| membership.total_nodes() >= 5);
        let is_large = self.ctx.nodes().len() >= 5 && keeps_five && replicas.is_none() && self.rng.hits(500);
        let replicas = if is_large { Some(5) } else { replicas };
        let command = MetadataCommand::CreateKeyspace { name: name.clone(), spec: KeyspaceSpec { replicas, ..spec } };
        let (outcome, error) = self.change(node, boot, command).await;
        if matches!(error, Some(AdminError::Exists { .. })) {
            self.ctx
                .report_violation(format!("keyspace {name}, which was asked for once, is said to be there already"));
        }
        self.ctx.ledger.lock().created.insert(name, outcome);
    }

    async fn drop_keyspace(&mut self, node: &Arc<Node>, boot: &Boot, map: &ClusterMap, name: String) {
        let Some(keyspace) = map.keyspace(&name).map(|row| row.id) else { return };
        self.save_replica_handles(map, keyspace);
        let command = MetadataCommand::DropKeyspace { name: name.clone() };
        let (outcome, error) = self.change(node, boot, command).await;
        let mut ledger = self.ctx.ledger.lock();
        let before = ledger.dropped.get(&name).copied();
        // An earlier attempt may have succeeded, so a refusal does not imply that the keyspace exists.
        let outcome = match (before, outcome, &error) {
            (Some(Outcome::Unknown), Outcome::Denied, Some(AdminError::NotFound { .. })) => Outcome::Done,
            (Some(Outcome::Unknown), Outcome::Denied, _) => Outcome::Unknown,
            (Some(Outcome::Done), _, _) => Outcome::Done,
            (_, outcome, _) => outcome,
        };
        ledger.dropped.insert(name, outcome);
    }

    /// Saves handles to the replicas of a keyspace that is about to be dropped.
    fn save_replica_handles(&self, map: &ClusterMap, keyspace: KeyspaceId) {
        let mut ledger = self.ctx.ledger.lock();
        ledger.dropping.insert(keyspace);
        for id in self.ctx.nodes() {
            let Some((node, boot)) = self.ctx.network.node(id) else { continue };
            for row in map.shards_of(keyspace) {
                if let Some(replica) = node.replicator(row.shard) {
                    ledger.dropped_replicas.push(DroppedReplica { node: id, boot: boot.clone(), keyspace, replica });
                }
            }
        }
    }

    async fn alter(&mut self, node: &Arc<Node>, boot: &Boot, map: &ClusterMap) {
        let names: Vec<String> = map.keyspaces.values().map(|row| row.name.clone()).collect();
        if names.is_empty() {
            return;
        }
        let name = self.rng.pick(&names).clone();
        let spec = KeyspaceSpec { has_leases: Some(self.rng.hits(500)), ..KeyspaceSpec::default() };
        self.change(node, boot, MetadataCommand::AlterKeyspace { name, spec }).await;
    }

    async fn change(
        &mut self,
        node: &Arc<Node>,
        boot: &Boot,
        command: MetadataCommand,
    ) -> (Outcome, Option<AdminError>) {
        self.ctx.trace.event(format_args!("the keyspace admin requests {command:?}"));
        let result = tokio::select! {
            biased;
            () = boot.ended() => None,
            result = node.change_metadata(command, COMMAND_TIMEOUT) => Some(result),
        };
        self.ctx.trace.event(format_args!("the keyspace admin gets {result:?}"));
        match result {
            None => (Outcome::Unknown, None),
            Some(Ok(_)) => (Outcome::Done, None),
            Some(Err(error)) => match error.effect() {
                Effect::None => (Outcome::Denied, Some(error)),
                Effect::Unknown => (Outcome::Unknown, Some(error)),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger(created: Outcome, dropped: Option<Outcome>) -> KeyspaceLedger {
        let name = || "made-1".to_owned();
        KeyspaceLedger {
            created: BTreeMap::from([(name(), created)]),
            dropped: dropped.map(|dropped| (name(), dropped)).into_iter().collect(),
            ..KeyspaceLedger::default()
        }
    }

    #[test]
    fn ledger_outcomes_must_match_the_map() {
        let nothing = ClusterMap::default();
        let never = BTreeSet::new();
        let run_check = |created, dropped| ledger(created, dropped).violations(&nothing, &never).join("\n");
        assert!(run_check(Outcome::Done, None).contains("is gone"));
        assert!(run_check(Outcome::Done, Some(Outcome::Denied)).contains("is gone"));
        assert_eq!(run_check(Outcome::Done, Some(Outcome::Done)), "");
        assert_eq!(run_check(Outcome::Done, Some(Outcome::Unknown)), "");
        assert_eq!(run_check(Outcome::Unknown, None), "");
        let mut outcomes = ledger(Outcome::Done, Some(Outcome::Denied));
        outcomes.may_be_dropped("made-1");
        assert_eq!(outcomes.violations(&nothing, &never), Vec::<String>::new(), "another actor dropped it later");
        let ever = BTreeSet::from(["made-1".to_owned()]);
        assert!(ledger(Outcome::Denied, None).violations(&nothing, &ever).join("\n").contains("with proof"));
    }
}
