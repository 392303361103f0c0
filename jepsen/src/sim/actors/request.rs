//! One request attempt from a simulated client to one node, routed by that node's cluster map.
//!
//! **Invariant.** A client never sees a response from a crashed process, or one that was lost in transit.

use super::cp_client::{Client, Session};
use crate::sim::{
    env::network::Boot,
    history::{Completion, Invocation, Key},
    invariants::read_proof::OpenRead,
    scenario::features::Feature,
};
use bytes::Bytes;
use kvorum_api::{Effect, NodeId, ReadError, ReadLevel, Receipt, SessionToken, Stamp, WriteError};
use kvorum_consensus::{
    Replicator, RequestContext, WriteResult,
    metadata::{ClusterMap, ShardRow},
};
use kvorum_storage::{Condition, Operation, Outcome, RequestId, WriteCommand};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// Timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// TTL of the values written by `Lend`.
const TTL_MS: u64 = 1_500;

/// Fills a large value.
const PADDING: u8 = b'~';

/// Outcome of one attempt.
pub enum Attempt {
    /// A definite result, with its receipt.
    Decided(Completion, Box<Receipt>),
    /// The request definitely had no effect.
    NotApplied,
    /// The request may have been applied.
    Indeterminate,
    /// The request may have been applied, and a retry cannot find out.
    Unrecoverable,
}

/// The replica that an attempt is sent to.
pub(crate) struct Target {
    pub(crate) node: NodeId,
    pub(crate) boot: Boot,
    pub(crate) replicator: Arc<dyn Replicator>,
    /// The placement key.
    pub(crate) placement: Bytes,
    pub(crate) context: RequestContext,
}

impl Client {
    pub(crate) async fn write(&mut self, key: &Key, op: &Invocation) -> Attempt {
        let Some(Target { node, boot, replicator, placement, context }) = self.pick_target(key, true).await else {
            return Attempt::NotApplied;
        };
        let stamp = context.stamp;
        let mut operation = operation(placement, op);
        if let Operation::Put { value, .. } = &mut operation
            && matches!(op, Invocation::Put(_))
        {
            self.pad(value);
        }
        if self.first_sent == Stamp::default() {
            self.first_sent = stamp;
        }
        let request = RequestId {
            client: u128::from(self.id),
            sequence: self.sequence,
            first_sent: self.first_sent,
            lowest_unanswered: self.sequence,
        };
        let command = WriteCommand { request: Some(request), principal: None, operations: vec![operation] };
        if self.rng.hits(10) {
            // Simulates a lost request, which the client cannot distinguish from a lost response.
            return Attempt::Indeterminate;
        }
        let outcome = tokio::select! {
            biased;
            () = boot.ended() => return Attempt::Indeterminate,
            outcome = replicator.write(command, context) => outcome,
        };
        if self.rng.hits(10) || !self.response_arrives(node, &boot).await {
            // Simulates a lost response.
            return Attempt::Indeterminate;
        }
        if outcome.is_ok() && self.ctx.loses_reply_across_split(&mut self.rng).await {
            return Attempt::Indeterminate;
        }
        match outcome {
            Ok(written) => self.on_written(key, written),
            Err(error) => {
                self.note_write_error(key, &error);
                if matches!(error, WriteError::RequestIdExpired { .. }) {
                    return Attempt::Unrecoverable;
                }
                match error.effect() {
                    Effect::None => Attempt::NotApplied,
                    Effect::Unknown => Attempt::Indeterminate,
                }
            }
        }
    }

    /// In scenarios with large values, makes one large now and then. Reads strip the padding, so histories stay small.
    fn pad(&mut self, value: &mut Bytes) {
        let now = Instant::now();
        let mut next_large_put = self.ctx.next_large_put.lock();
        if !self.ctx.scenario.has(Feature::LargeValues) || now < *next_large_put || now >= self.ctx.until {
            return;
        }
        *next_large_put = now + self.rng.millis(100..1_500);
        let mut padded = vec![PADDING; *self.rng.pick(&[64 << 10, 300 << 10, 1_000 << 10])];
        padded[..value.len()].copy_from_slice(value);
        *value = padded.into();
    }

    fn on_written(&mut self, key: &Key, written: WriteResult) -> Attempt {
        self.apply_receipt(key, &written.receipt);
        match written.outcome {
            Outcome::Written { applied: false, .. } => Attempt::Decided(Completion::Failed, Box::new(written.receipt)),
            Outcome::Written { results, .. } => {
                let result = results.into_iter().next().expect("one operation, one result");
                let version = result.version.expect("an applied write has a version");
                Attempt::Decided(Completion::Applied(version, result.number), Box::new(written.receipt))
            }
            Outcome::RequestIdExpired { .. } => Attempt::Unrecoverable,
            other => {
                self.ctx.report_violation(format!("a write was answered with {other:?}"));
                Attempt::Unrecoverable
            }
        }
    }

    /// Attempts a read. Also returns the staleness bound from the receipt, if it has one.
    pub(crate) async fn read(&mut self, key: &Key, level: ReadLevel) -> (Attempt, Option<Duration>) {
        let needs_leader = level == ReadLevel::Linearizable;
        let Some(Target { node, boot, replicator, placement, context }) = self.pick_target(key, needs_leader).await
        else {
            return (Attempt::NotApplied, None);
        };
        let read = needs_leader.then(|| OpenRead::begin(&self.ctx, node, replicator.status().shard));
        let outcome = tokio::select! {
            biased;
            () = boot.ended() => return (Attempt::NotApplied, None),
            outcome = replicator.get(placement, level, context) => outcome,
        };
        if let Some(read) = read
            && outcome.is_ok()
        {
            read.check_proof(&self.ctx);
        }
        if !self.response_arrives(node, &boot).await {
            return (Attempt::NotApplied, None);
        }
        match outcome {
            Ok(found) => {
                self.apply_receipt(key, &found.receipt);
                if found.receipt.level != Some(level) {
                    self.ctx.report_violation(format!("a read at {level} was answered at {:?}", found.receipt.level));
                }
                let within = found.receipt.staleness.filter(|_| !needs_leader);
                let entry = found.entry.and_then(|entry| Some((entry.version, without_padding(&entry.value?))));
                (Attempt::Decided(Completion::Found(entry), Box::new(found.receipt)), within)
            }
            Err(error) => {
                self.ctx.trace.event(format_args!("client {} read error: {error}", self.id));
                match error {
                    ReadError::NotLeader { leader: Some(hint), .. } => self.remember_leader(key, hint.node),
                    _ => self.forget_leader(key),
                }
                (Attempt::NotApplied, None)
            }
        }
    }

    /// Picks a node and returns its replica of the key's shard. Like the real frontend, this requires that the node is
    /// up, knows the shard and accepts the client's stamp. A refused stamp came from a node with a skewed clock, so
    /// the client drops it and repeats the handshake.
    pub(crate) async fn pick_target(&mut self, key: &Key, needs_leader: bool) -> Option<Target> {
        sleep(self.rng.millis(0..3)).await;
        let random_node = *self.rng.pick(&self.ctx.nodes());
        let node_id = match self.leaders.get(key) {
            Some(leader) if needs_leader => *leader,
            _ if needs_leader => self.default_node,
            _ => random_node,
        };
        // A paused machine does not respond: try another node.
        if timeout(ATTEMPT_TIMEOUT, self.ctx.network.wait_unpaused(node_id)).await.is_err() {
            self.forget_leader(key);
            return None;
        }
        let reached = self.ctx.network.node(node_id).and_then(|(node, boot)| {
            let map = node.metadata().routing_map();
            let placement = map.keyspaces.get(&key.keyspace)?.sharding.placement_key(&key.name);
            let row = map.shard_of(key.keyspace, &placement)?;
            let holders: Vec<NodeId> =
                row.replicas.iter().filter(|replica| replica.is_member()).map(|replica| replica.node).collect();
            let session = self.sessions.get(&key.keyspace).map(|session| token_for(session, &map, row));
            Some((node.replicator(row.shard), (placement, row.epoch, holders, session), node, boot))
        });
        let Some((replicator, (placement, epoch, holders, session), node, boot)) = reached else {
            self.forget_leader(key);
            return None;
        };
        let Some(replicator) = replicator else {
            // Any node can redirect the client to a replica.
            let holder = *self.rng.pick(&holders);
            self.forget_leader(key);
            self.remember_leader(key, holder);
            return None;
        };
        let (given, at) = *self.stamp.get_or_insert_with(|| (node.stamp(), Instant::now()));
        let stamp = Stamp(given.0 + Stamp::from_ms(at.elapsed().as_millis() as u64).0);
        if node.observe(stamp).is_err() {
            self.ctx.trace.event(format_args!("client {} is refused for its stamp {stamp}", self.id));
            self.stamp = None;
            return None;
        }
        let context =
            RequestContext { timeout: ATTEMPT_TIMEOUT, stamp, session, epoch: Some(epoch), ..Default::default() };
        Some(Target { node: node_id, boot, replicator, placement, context })
    }

    /// Whether the node's response arrives. A pause delays it, possibly past the timeout.
    pub(crate) async fn response_arrives(&self, node: NodeId, boot: &Boot) -> bool {
        timeout(ATTEMPT_TIMEOUT, self.ctx.network.wait_unpaused(node)).await.is_ok() && boot.is_running()
    }

    fn note_write_error(&mut self, key: &Key, error: &WriteError) {
        self.ctx.trace.event(format_args!("client {} write error: {error}", self.id));
        match error {
            WriteError::NotLeader { leader: Some(hint), .. } => self.remember_leader(key, hint.node),
            _ => self.forget_leader(key),
        }
    }

    fn remember_leader(&mut self, key: &Key, leader: NodeId) {
        self.leaders.insert(key.clone(), leader);
    }

    fn forget_leader(&mut self, key: &Key) {
        self.leaders.remove(key);
        self.switch_node();
    }

    /// Advances the session token and the client's stamp from a receipt.
    pub(crate) fn apply_receipt(&mut self, key: &Key, receipt: &Receipt) {
        let seen = SessionToken::of(key.keyspace, receipt);
        let session = self.sessions.entry(key.keyspace);
        let name = format!("c{}-{}", self.id, self.sequence);
        let session = session.or_insert_with(|| Session::new(key.keyspace, name));
        session.token.merge(&seen);
        let stamp = receipt.stamp;
        let is_newer = self
            .stamp
            .is_none_or(|(given, at)| stamp > Stamp(given.0 + Stamp::from_ms(at.elapsed().as_millis() as u64).0));
        if is_newer {
            self.stamp = Some((stamp, Instant::now()));
        }
    }
}

/// The token that the frontend gives a replica. If the session may have written to a child of the shard that this node
/// does not know yet, the replica must catch up with its leader, and so learns of the seal.
fn token_for(session: &Session, map: &ClusterMap, row: &ShardRow) -> SessionToken {
    let mut token = session.token.clone();
    let allows_splits = map.keyspaces.get(&row.keyspace).is_some_and(|it| it.options.layout.allows_splits());
    let knows_all = token.shard_ids().all(|shard| shard < map.counters.next_shard);
    if allows_splits && (!knows_all || row.children.is_some()) {
        token.raise_floor(Stamp(u64::MAX));
    }
    token
}

fn without_padding(value: &Bytes) -> Bytes {
    let length = value.iter().position(|byte| *byte == PADDING).unwrap_or(value.len());
    Bytes::copy_from_slice(&value[..length])
}

fn operation(key: Bytes, op: &Invocation) -> Operation {
    let put = |value: &Bytes, condition, ttl_ms| Operation::Put {
        key: key.clone(),
        value: value.clone(),
        ttl_ms,
        condition,
        return_previous: false,
    };
    match op {
        Invocation::Put(value) => put(value, Condition::Always, None),
        Invocation::Lend(value) => put(value, Condition::Always, Some(TTL_MS)),
        Invocation::Swap(None, value) => put(value, Condition::Absent, None),
        Invocation::Swap(Some((version, _)), value) => put(value, Condition::Version(*version), None),
        Invocation::Increment => Operation::Increment { key, delta: 1, return_previous: false },
        Invocation::Read(_) => unreachable!("reads are not written"),
    }
}
