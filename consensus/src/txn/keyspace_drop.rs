//! Drops a keyspace without tearing a transaction: freezes its shards, drains what other keyspaces depend on, and then
//! hides the name.
//!
//! **Invariant.** Unless the drop is forced, every shard has answered from behind its freeze that it shares no
//! transaction with another keyspace. A drop that fails is cancelled, which ends the freeze.

use super::{
    LIST_CONCURRENCY,
    coordinator::{BACKGROUND_TIMEOUT, Coordinator},
    router::Router,
    wire::{Answer, Call, ShardError, Wait},
};
use crate::metadata::{
    ClusterMap, DropCommand, DropId, KeyspaceRow, MetadataCommand, ShardStage, service::drop_timers::FROZEN_MAX,
};
use futures::{StreamExt as _, stream};
use kvorum_api::{AdminError, Effect, KeyspaceId, Mode, ShardId};
use kvorum_storage::txn::{Pending, PendingState, TxnCommand, TxnId};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout_at},
};

/// How long a shard may take to answer, and its transactions to finish. It covers an election and the resolver.
const DRAIN_WAIT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Obstacles that a forced drop reports.
const SKIPPED_MAX: usize = 100;

/// How to drop a keyspace.
#[derive(Clone, Debug)]
pub struct DropRequest {
    pub name: String,
    /// Purges it at once.
    pub is_immediate: bool,
    /// Goes ahead even if a shard cannot be drained.
    pub is_forced: bool,
}

/// A finished drop.
#[derive(Clone, Debug)]
pub struct DropOutcome {
    pub keyspace: KeyspaceId,
    /// The first map revision without the name.
    pub revision: u64,
    /// How long it can be undone; zero if it is final.
    pub kept_for: Duration,
    /// What a forced drop went past.
    pub skipped: Vec<String>,
}

/// Why a shard is not drained.
#[derive(Clone, Copy)]
enum Obstacle {
    Silent(ShardId),
    Decision(ShardId, TxnId),
    Intent(ShardId, TxnId),
}

impl Obstacle {
    fn shard(self) -> ShardId {
        let (Obstacle::Silent(shard) | Obstacle::Decision(shard, _) | Obstacle::Intent(shard, _)) = self;
        shard
    }

    fn describe(self) -> String {
        match self {
            Obstacle::Silent(shard) => {
                format!("shard {shard} does not answer, and may hold the decision of a transaction")
            }
            Obstacle::Decision(shard, id) => {
                format!("shard {shard} holds the decision of transaction {id}, which another keyspace has not learned")
            }
            Obstacle::Intent(shard, id) => {
                format!("shard {shard} waits for another keyspace to decide transaction {id}")
            }
        }
    }

    fn refusal(self, name: &str) -> AdminError {
        let remedy = match self {
            Obstacle::Silent(_) => "start its nodes".to_owned(),
            Obstacle::Decision(..) | Obstacle::Intent(..) => format!("wait until `kvctl txn list -k {name}` is empty"),
        };
        let problem = format!(
            "{name} was not dropped, because {}: {remedy}, or pass --force, which may leave a transaction half applied",
            self.describe()
        );
        AdminError::Invalid { field: "name", problem }
    }
}

/// What shards have answered.
#[derive(Default)]
struct Findings {
    obstacles: Vec<Obstacle>,
    /// The children of those that were split.
    children: Vec<ShardId>,
}

/// Runs a drop in a task of its own, so that a caller that goes away leaves no keyspace frozen.
pub(super) async fn run(
    coordinator: &Arc<Coordinator>,
    request: DropRequest,
    time_limit: Duration,
) -> Result<DropOutcome, AdminError> {
    let (sender, receiver) = oneshot::channel();
    let owner = coordinator.clone();
    coordinator.spawn(async move {
        let start = Instant::now();
        // The rest of the time is for the last change of the map.
        let drain_deadline = start + time_limit.min(FROZEN_MAX) * 2 / 3;
        let attempt = DropAttempt { router: &owner.router, request, drain_deadline, deadline: start + time_limit };
        drop(sender.send(attempt.run().await));
    });
    let stopping = |_| AdminError::Unavailable { why: "the node is stopping".to_owned(), effect: Effect::Unknown };
    receiver.await.map_err(stopping)?
}

struct DropAttempt<'a> {
    router: &'a Router,
    request: DropRequest,
    drain_deadline: Instant,
    deadline: Instant,
}

impl DropAttempt<'_> {
    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    async fn run(&self) -> Result<DropOutcome, AdminError> {
        let metadata = &self.router.metadata;
        let row = self.begin().await?;
        let finished = self.finish(&row).await;
        if finished.is_err() {
            // If this fails too, the metadata leader cancels it later.
            let cancel = MetadataCommand::Drop(DropCommand::Cancel(row.drop_id()));
            drop(metadata.command(cancel, BACKGROUND_TIMEOUT).await);
        }
        finished
    }

    async fn begin(&self) -> Result<KeyspaceRow, AdminError> {
        let metadata = &self.router.metadata;
        let begin = MetadataCommand::Drop(DropCommand::Begin { name: self.request.name.clone() });
        let reply = metadata.command(begin, self.time_left()).await.map_err(|error| match error {
            // At worst it is frozen for a while.
            AdminError::Unavailable { why, .. } => AdminError::Unavailable { why, effect: Effect::None },
            other => other,
        })?;
        let mut maps = metadata.watch();
        drop(timeout_at(self.drain_deadline, maps.wait_for(|map| map.revision >= reply.revision)).await);
        let map = self.router.map();
        let row = reply.keyspace.and_then(|id| map.keyspaces.get(&id)).filter(|row| row.is_frozen());
        row.cloned().ok_or_else(|| AdminError::Unavailable {
            why: "this node's map does not show the start of the drop".to_owned(),
            effect: Effect::None,
        })
    }

    async fn finish(&self, row: &KeyspaceRow) -> Result<DropOutcome, AdminError> {
        let id = row.drop_id();
        // No user has the name of a restore's temporary keyspace: there is nothing to drain, and nothing to keep.
        let is_temporary = row.options.is_restoring;
        let obstacles = if row.mode == Mode::Cp && !is_temporary { self.drain(id).await } else { Vec::new() };
        if let Some(first) = obstacles.first()
            && !self.request.is_forced
        {
            return Err(first.refusal(&row.name));
        }
        let is_final = self.request.is_immediate || is_temporary;
        let kept_for = if is_final { Duration::ZERO } else { self.router.context.size_limits.drop_retention };
        let finish = DropCommand::Finish { id, keep_ms: kept_for.as_millis() as u64, is_forced: !obstacles.is_empty() };
        let reply = self.router.metadata.command(MetadataCommand::Drop(finish), self.time_left()).await?;
        let skipped: Vec<String> = obstacles.into_iter().take(SKIPPED_MAX).map(Obstacle::describe).collect();
        if !skipped.is_empty() {
            tracing::warn!(keyspace = row.name, ?skipped, "forced the drop of a keyspace");
        }
        Ok(DropOutcome { keyspace: row.id, revision: reply.revision, kept_for, skipped })
    }

    /// Freezes the shards and waits for their transactions. Returns what is left.
    async fn drain(&self, id: DropId) -> Vec<Obstacle> {
        // The answer to a logged command is current, unlike that to `Call::List`.
        let freeze = Call::Propose(Arc::new(TxnCommand::SetDropEpoch { epoch: id.epoch }), Wait::default());
        let until = self.drain_deadline.min(Instant::now() + DRAIN_WAIT);
        // A retired shard may still hold decisions.
        let map = self.router.map();
        let rows = map.shards.values().filter(|row| row.keyspace == id.keyspace && row.stage != ShardStage::Pending);
        let mut shards: Vec<ShardId> = rows.map(|row| row.shard).collect();
        let mut known: BTreeSet<ShardId> = shards.iter().copied().collect();
        loop {
            let Findings { obstacles, mut children } = self.ask(id.keyspace, shards, &freeze).await;
            children.retain(|child| known.insert(*child));
            if children.is_empty() {
                // Another round needs the time to be answered, or it would take a healthy shard for silent.
                if obstacles.is_empty() || Instant::now() + 3 * POLL_INTERVAL >= until {
                    return obstacles;
                }
                sleep(POLL_INTERVAL).await;
            }
            shards = obstacles.into_iter().map(Obstacle::shard).chain(children).collect();
            shards.dedup();
        }
    }

    /// Sends `call` to each shard. The obstacles are in the order of `shards`.
    async fn ask(&self, keyspace: KeyspaceId, shards: Vec<ShardId>, call: &Call) -> Findings {
        let ask = |shard| async move {
            let deadline = self.drain_deadline.min(Instant::now() + DRAIN_WAIT);
            (shard, self.router.call(shard, call, deadline).await.result)
        };
        let answers: Vec<_> = stream::iter(shards).map(ask).buffered(LIST_CONCURRENCY).collect().await;
        let map = self.router.map();
        let mut findings = Findings::default();
        for (shard, answer) in answers {
            let (parts, children) = match answer {
                Ok(Answer::Pending(parts)) => (parts, Vec::new()),
                Ok(Answer::SealedPending(parts, children)) => (parts, children),
                Err(ShardError::Dropped) if map.was_split(shard) => (Vec::new(), map.splits[&shard].children.to_vec()),
                Ok(_) | Err(_) => {
                    findings.obstacles.push(Obstacle::Silent(shard));
                    continue;
                }
            };
            findings.obstacles.extend(parts.iter().filter_map(|(pending, _)| obstacle(&map, keyspace, shard, pending)));
            findings.children.extend(children);
        }
        findings
    }
}

/// A transaction within the keyspace is no obstacle: it is purged whole, or finished by the shards that stay.
fn obstacle(map: &ClusterMap, keyspace: KeyspaceId, shard: ShardId, pending: &Pending) -> Option<Obstacle> {
    let is_foreign = |other: &ShardId| match map.shards.get(other) {
        Some(row) => row.keyspace != keyspace && map.drop_of(*other).is_none(),
        // It may be newer than this map.
        None => *other >= map.counters.next_shard,
    };
    match &pending.state {
        PendingState::Prepared { primary } if is_foreign(primary) => Some(Obstacle::Intent(shard, pending.id)),
        PendingState::Committed { participants, .. } if participants.iter().any(is_foreign) => {
            Some(Obstacle::Decision(shard, pending.id))
        }
        PendingState::Reserved | PendingState::Prepared { .. } | PendingState::Committed { .. } => None,
    }
}
