//! Serves a consumer's calls on the leader of a shard: hands out batches, takes acknowledgements and logs them.
//!
//! **Invariant.** A batch is handed out only by a leader that has confirmed its term, and a cursor starts from the row
//! as that term found it. A consumer that waits for changes keeps no shard awake.

use super::{
    cursor::Cursor,
    wire::{LeasedBatch, ShardError},
};
use crate::{
    changes::feed::check_majority,
    cp::{Group, hibernate::last_leader},
    metadata::{ClusterMap, ConsumerRow, MetadataService},
    replicas::{CpReplica, ReplicaRegistry, RequiredRole, hibernate::policy::Waker},
    replicator::RequestContext,
    shared::{context::NodeContext, load::mix},
};
use bytes::Bytes;
use kvorum_api::{
    ReadLevel, ShardId,
    consumer::{BacklogPolicy, ConsumerId, Start},
    limits::CONSUMER_BATCH_BYTES_MAX,
};
use kvorum_storage::{
    Command, Outcome,
    changelog::ChangesError,
    consumer::{
        ConsumerAction, ConsumerBatch, ConsumerCommand, ConsumerPosition, ConsumerRead, ConsumerRow as ShardRow,
        FullPolicy, LossCause, OLDEST_SEQ, StartAt,
    },
    planted,
    txn::TxnOutcome,
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until, timeout_at},
};

/// Acknowledgements within this time share one log entry.
const ACK_DELAY: Duration = Duration::from_millis(100);

/// The timeout of logging a position. The background task repeats it.
const ACK_TIMEOUT: Duration = Duration::from_secs(2);

/// A consumer and a shard.
pub(super) type Key = (ConsumerId, ShardId);

/// The shards' side of consumers on one node.
pub(super) struct Leader {
    pub(super) context: Arc<NodeContext>,
    pub(super) replicas: Arc<ReplicaRegistry>,
    pub(super) metadata: Arc<MetadataService>,
    /// Starts the next round of the background task at once.
    pub(super) work: Arc<Notify>,
    cursors: Mutex<BTreeMap<Key, Cursor>>,
    /// Counts from a random number. An acknowledgement names only its lease and may reach any later leader, so the
    /// numbers of different nodes and process runs must differ, which timestamps need not.
    next_lease: AtomicU64,
}

impl Leader {
    pub(super) fn new(replicas: Arc<ReplicaRegistry>, metadata: Arc<MetadataService>) -> Self {
        let context = replicas.context.clone();
        let parts = [context.env.seed, context.actor.node.0, context.actor.start.0];
        let next_lease = AtomicU64::new(parts.iter().fold(0, |mixed, part| mix(mixed ^ part)));
        Leader { context, replicas, metadata, work: Arc::default(), cursors: Mutex::default(), next_lease }
    }

    /// Runs `work` on the cursor, if there is one for this run and the replica's current term.
    pub(super) fn with_cursor<T>(
        &self,
        replica: &CpReplica,
        id: ConsumerId,
        run: u64,
        work: impl FnOnce(&mut Cursor) -> T,
    ) -> Option<T> {
        let term = term_of(replica);
        let mut cursors = self.cursors.lock();
        let cursor = cursors.get_mut(&(id, replica.shard_id()))?;
        (cursor.run == run && cursor.term == term).then(|| work(cursor))
    }

    /// What is acknowledged, whether it is logged or not.
    pub(super) fn position(&self, replica: &CpReplica, id: ConsumerId, row: &ShardRow) -> ConsumerPosition {
        let position = self.with_cursor(replica, id, row.run, |cursor| cursor.position().clone());
        position.unwrap_or_else(|| row.position.clone())
    }

    /// Drops the cursors of earlier terms, and of runs that their shards no longer have.
    pub(super) fn forget_ended_cursors(&self) {
        self.cursors.lock().retain(|(id, shard), cursor| {
            let Some(replica) = self.replicas.get((*shard).into()) else { return false };
            cursor.term == term_of(&replica) && row_of(&replica, *id, cursor.run).is_some()
        });
    }

    /// Gives the shard a row for the consumer's run, and the row its first change, unless they have them.
    pub(super) async fn open(&self, replica: &CpReplica, id: ConsumerId, deadline: Instant) -> Result<(), ShardError> {
        let map = self.metadata.map();
        let Some(consumer) = map.consumers.get(&id) else {
            return Err(ShardError::Unavailable("the consumer was dropped".to_owned()));
        };
        // An applied row is committed, so any replica can tell.
        let is_open = replica.shard().consumers().get(&id.0).is_some_and(|row| row.run >= consumer.run);
        if !is_open && children_of(&map, replica).is_none() {
            log(replica, open_command(consumer), deadline).await?;
        }
        if let Some(command) = start_command(replica, id, consumer.run) {
            log(replica, command, deadline).await?;
        }
        match children_of(&map, replica) {
            Some([low, high]) => Err(ShardError::Split(low, high)),
            None => Ok(()),
        }
    }

    /// Waits until [`Leader::take`] may return a batch or an error. Returns false at `until`.
    pub(super) async fn wait(&self, replica: &CpReplica, id: ConsumerId, until: Instant) -> Result<bool, ShardError> {
        let mut applied = replica.shard().watch_applied();
        let mut maps = self.metadata.watch();
        loop {
            applied.mark_unchanged();
            let map = maps.borrow_and_update().clone();
            check_serves(replica)?;
            let mut lease = None;
            if let Some(consumer) = delivering(&map, id) {
                let now = Instant::now();
                let leased = |cursor: &mut Cursor| cursor.leased_until(now).map(|end| (end, cursor.watch_lease()));
                lease = self.with_cursor(replica, id, consumer.run, leased).flatten();
                let is_lost = || row_of(replica, id, consumer.run).is_some_and(|row| row.lost.is_some());
                if lease.is_none() && self.has_work(replica, &map, consumer) || lease.is_some() && is_lost() {
                    return Ok(true);
                }
            }
            drop(map);
            if Instant::now() >= until {
                return Ok(false);
            }
            let shard_changed = async {
                match lease {
                    Some((end, mut changes)) => drop(timeout_at(end, changes.changed()).await),
                    None => drop(applied.changed().await),
                }
            };
            tokio::select! {
                biased;
                () = shard_changed => {}
                _ = maps.changed() => {}
                () = sleep_until(until) => {}
            }
        }
    }

    fn has_work(&self, replica: &CpReplica, map: &ClusterMap, consumer: &ConsumerRow) -> bool {
        if replica.is_hibernated() && !replica.is_hibernated_and_current() {
            return true;
        }
        match replica.shard().consumers().get(&consumer.id.0) {
            Some(row) if row.run > consumer.run => false,
            Some(row) if row.run == consumer.run => {
                row.lost.is_some()
                    || !is_waiting(row) && replica.shard().has_backlog(&self.position(replica, consumer.id, row))
            }
            Some(_) | None => children_of(map, replica).is_none(),
        }
    }

    /// Leases the next batch. There is none while another is leased, or if nothing is unacknowledged.
    ///
    /// The batch is read without the cursor's lock, and leased only if the cursor is still where the read began;
    /// otherwise the read starts again. A batch that the prefix has emptied advances the cursor without a lease, and
    /// the next one is read, for up to a quarter of the call's time.
    pub(super) async fn take(
        self: &Arc<Self>,
        replica: &Arc<CpReplica>,
        id: ConsumerId,
        events_max: usize,
        lease: Duration,
        deadline: Instant,
    ) -> Result<Option<LeasedBatch>, ShardError> {
        let map = self.metadata.map();
        let Some(consumer) = delivering(&map, id) else { return Ok(None) };
        let run = consumer.run;
        // The rest of the time is for one read, and for the answer.
        let skip_until = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 4;
        match self.open(replica, id, deadline).await {
            Ok(()) | Err(ShardError::Split(..)) => {}
            Err(error) => return Err(error),
        }
        loop {
            let Some(from) = self.start_reading(replica, consumer, deadline).await? else { return Ok(None) };
            let batch = self.read(replica, &map, consumer, &from, events_max).await?;
            let is_empty = batch.changes.is_empty() && batch.rows.is_empty();
            let lease_id = self.next_lease.fetch_add(1, Ordering::Relaxed);
            let now = Instant::now();
            let has_moved = self.with_cursor(replica, id, run, |cursor| {
                if cursor.leased_until(now).is_some() || *cursor.position() != from {
                    return true;
                }
                // A seal during the read has passed the scan on to the children, which may be delivering already.
                if !batch.rows.is_empty() && replica.shard().sealed().is_some() {
                    return true;
                }
                if is_empty {
                    cursor.advance(&batch.end);
                } else {
                    cursor.grant(lease_id, batch.end.clone(), now + lease);
                }
                false
            });
            self.log_position_soon(replica, id, run);
            if has_moved == Some(false) && !is_empty {
                let ConsumerBatch { changes, rows, end } = batch;
                return Ok(Some(LeasedBatch { run, lease: lease_id, next_seq: end.next_seq, changes, rows }));
            }
            if has_moved == Some(false) && batch.end == from || now >= skip_until {
                return Ok(None);
            }
        }
    }

    /// Moves a consumer past the changes outside its prefix, without a fetch.
    pub(super) async fn skip_unwanted(
        self: &Arc<Self>,
        replica: &Arc<CpReplica>,
        id: ConsumerId,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let map = self.metadata.map();
        let Some(consumer) = map.consumers.get(&id) else { return Ok(()) };
        let skip_until = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
        let head = replica.shard().state().change_next_seq;
        while let Some(from) = self.start_reading(replica, consumer, deadline).await? {
            let only_changes = ConsumerPosition { next_seq: from.next_seq, scan: None };
            let batch = self.read(replica, &map, consumer, &only_changes, 1).await?;
            let next_seq = batch.changes.first().map_or(batch.end.next_seq, |change| change.seq);
            let is_at_event = !batch.changes.is_empty();
            self.with_cursor(replica, id, consumer.run, |cursor| {
                if *cursor.position() == from {
                    cursor.advance(&ConsumerPosition { next_seq, scan: from.scan.clone() });
                    cursor.is_at_event = is_at_event;
                }
            });
            self.log_position_soon(replica, id, consumer.run);
            if is_at_event || next_seq >= head || next_seq == from.next_seq || Instant::now() >= skip_until {
                break;
            }
        }
        Ok(())
    }

    /// Confirms the leadership, and returns where the next batch starts; `None` if none may be handed out now.
    async fn start_reading(
        &self,
        replica: &CpReplica,
        consumer: &ConsumerRow,
        deadline: Instant,
    ) -> Result<Option<ConsumerPosition>, ShardError> {
        let term = replica.hibernation.tenure_start(confirm_leadership(replica, deadline).await?);
        let Some(row) = row_of(replica, consumer.id, consumer.run) else { return Ok(None) };
        if row.lost.is_some() {
            return Err(ShardError::Lost);
        }
        if is_waiting(&row) || row.position.next_seq == OLDEST_SEQ {
            return Ok(None);
        }
        let mut cursors = self.cursors.lock();
        let new_cursor = || Cursor::new(row.run, term, row.position.clone());
        let cursor = cursors.entry((consumer.id, replica.shard_id())).or_insert_with(new_cursor);
        if cursor.term > term || cursor.run > row.run {
            return Ok(None);
        }
        if cursor.term < term || cursor.run < row.run {
            *cursor = new_cursor();
        }
        if cursor.leased_until(Instant::now()).is_some() || !replica.shard().has_backlog(cursor.position()) {
            return Ok(None);
        }
        Ok(Some(cursor.position().clone()))
    }

    /// Reads a batch. Marks the consumer lost if this replica lacks changes that the row still needs.
    async fn read(
        &self,
        replica: &CpReplica,
        map: &ClusterMap,
        consumer: &ConsumerRow,
        from: &ConsumerPosition,
        events_max: usize,
    ) -> Result<ConsumerBatch, ShardError> {
        let Some(keyspace) = map.keyspaces.get(&consumer.keyspace) else {
            return Err(ShardError::Unavailable("its keyspace was purged".to_owned()));
        };
        let read = ConsumerRead {
            from: from.clone(),
            sharding: keyspace.sharding,
            prefix: consumer.prefix.clone(),
            events_max,
            bytes_max: CONSUMER_BATCH_BYTES_MAX,
        };
        let shard = replica.shard().clone();
        let error = match self.context.env.blocking.run(move || shard.read_for_consumer(&read)).await {
            Ok(batch) => return Ok(batch),
            Err(error) => error,
        };
        if let ChangesError::Truncated { oldest } = error
            && let Some(row) = row_of(replica, consumer.id, consumer.run)
            && row.position.next_seq <= from.next_seq
            && self.position(replica, consumer.id, &row).next_seq < oldest
        {
            let action = ConsumerAction::MarkLost(LossCause::ChangesMissing);
            let command = ConsumerCommand { id: consumer.id.0, run: consumer.run, action };
            log(replica, command, Instant::now() + ACK_TIMEOUT).await?;
            return Err(ShardError::Lost);
        }
        Err(ShardError::Unavailable(format!("its changes cannot be read: {error}")))
    }

    /// Applies a worker's call about its lease to the cursor. Returns whether `change` has accepted it.
    pub(super) fn settle(
        self: &Arc<Self>,
        replica: &Arc<CpReplica>,
        id: ConsumerId,
        change: impl FnOnce(&mut Cursor) -> bool,
    ) -> Result<bool, ShardError> {
        check_serves(replica)?;
        let Some(run) = replica.shard().consumers().get(&id.0).map(|row| row.run) else { return Ok(false) };
        let is_accepted = self.with_cursor(replica, id, run, change);
        self.log_position_soon(replica, id, run);
        Ok(is_accepted == Some(true))
    }

    /// Logs the cursor's position after [`ACK_DELAY`], if the row is behind it and no task is about to.
    pub(super) fn log_position_soon(self: &Arc<Self>, replica: &Arc<CpReplica>, id: ConsumerId, run: u64) {
        let Some(mut row) = row_of(replica, id, run).filter(|row| row.lost.is_none()) else { return };
        // The children continue the scan, so a sealed shard logs only the seq.
        if replica.shard().sealed().is_some() {
            row.position.scan = None;
        }
        let is_due = self.with_cursor(replica, id, run, |cursor| {
            let is_logging = cursor.logging_since.is_some_and(|since| since.elapsed() < ACK_TIMEOUT);
            let is_due = !is_logging && cursor.is_ahead_of(&row.position);
            if is_due {
                cursor.logging_since = Some(Instant::now());
            }
            is_due
        });
        if is_due != Some(true) {
            return;
        }
        let leader = self.clone();
        let replica = replica.clone();
        self.context.tasks.spawn(async move {
            // The children of a sealed shard wait for its last acknowledgement.
            if replica.shard().sealed().is_none() {
                sleep(ACK_DELAY).await;
            }
            if let Err(error) = leader.log_position(&replica, id, run).await {
                tracing::debug!(shard = %replica.shard_id(), consumer = id.0, %error, "cannot log an acknowledgement");
            } else if replica.shard().sealed().is_some() {
                leader.work.notify_one();
            }
        });
    }

    async fn log_position(&self, replica: &CpReplica, id: ConsumerId, run: u64) -> Result<(), ShardError> {
        // First the wake: if another replica has led since, the cursor's position must not be logged.
        let active = replica.acquire_group(RequiredRole::Leader, ACK_TIMEOUT).await;
        let position = self.with_cursor(replica, id, run, |cursor| {
            cursor.logging_since = None;
            cursor.position().clone()
        });
        let active = active.map_err(|error| replica.write_error(error, ACK_TIMEOUT))?;
        let Some(position) = position else { return Ok(()) };
        propose(&active.group, ConsumerCommand { id: id.0, run, action: ConsumerAction::Ack(position) }, ACK_TIMEOUT)
            .await
    }
}

/// The consumer, unless it is dropped or paused, or its keyspace is dropped.
pub(super) fn delivering(map: &ClusterMap, id: ConsumerId) -> Option<&ConsumerRow> {
    let consumer = map.consumers.get(&id)?;
    let is_delivering = !consumer.is_paused && !map.keyspaces.get(&consumer.keyspace)?.is_dropped();
    is_delivering.then_some(consumer)
}

/// The shard's row of this run.
pub(super) fn row_of(replica: &CpReplica, id: ConsumerId, run: u64) -> Option<ShardRow> {
    replica.shard().consumers().get(&id.0).filter(|row| row.run == run).cloned()
}

/// The shard's children, if it has split. After an unsafe recovery the map may know them before the shard is sealed.
pub(super) fn children_of(map: &ClusterMap, replica: &CpReplica) -> Option<[ShardId; 2]> {
    match replica.shard().sealed() {
        Some(sealed) => Some(sealed.children()),
        None => map.splits.get(&replica.shard_id()).map(|split| split.children),
    }
}

fn is_waiting(row: &ShardRow) -> bool {
    row.waits_for_parent && !planted!("child-delivers-early")
}

/// The term that a valid cursor has. Wakes from hibernation do not change it.
fn term_of(replica: &CpReplica) -> u64 {
    let running = replica.group().and_then(|group| group.core.saved_term());
    let term = running.unwrap_or_else(|| last_leader(&*replica.context.env.journal, replica.group_id()).0);
    replica.hibernation.tenure_start(term)
}

/// Whether the replica leads, or knows no other live replica that last led its hibernated group. Several replicas may
/// be in charge of a hibernated group, so that at least one is when they disagree on its last leader.
pub(super) fn is_in_charge(replica: &CpReplica) -> bool {
    match replica.group() {
        Some(group) => group.core.is_leading(),
        None => replica.is_hibernated() && matches!(replica.waker(), Waker::Here(_)),
    }
}

/// Fails unless the replica leads, or would on a wake, and its node reaches a majority. It confirms nothing.
pub(super) fn check_serves(replica: &CpReplica) -> Result<(), ShardError> {
    if let Some(why) = replica.stop_reason() {
        return Err(ShardError::Unavailable(why));
    }
    check_majority(&replica.context, &replica.assignment().config)?;
    match replica.group() {
        Some(group) if group.core.is_leading() => Ok(()),
        Some(group) => Err(ShardError::NotLeader(group.core.known_leader().1.and_then(|it| replica.node_of(it)))),
        None => match replica.waker() {
            Waker::Elsewhere(node) => Err(ShardError::NotLeader(Some(node))),
            Waker::Here(_) => Ok(()),
        },
    }
}

/// Wakes the group, and returns its term once this replica has applied all that was committed before the call.
pub(super) async fn confirm_leadership(replica: &CpReplica, deadline: Instant) -> Result<u64, ShardError> {
    let timeout = deadline.saturating_duration_since(Instant::now());
    replica.hibernation.touch();
    let active = replica.acquire_group(RequiredRole::Leader, timeout).await;
    let active = active.map_err(|error| replica.write_error(error, timeout))?;
    let (term, _) = active.group.core.known_leader();
    let context = RequestContext { timeout: deadline.saturating_duration_since(Instant::now()), ..Default::default() };
    // Unlike a read barrier, this waits for no lock and works on a sealed shard.
    active.group.reads.read(ReadLevel::Linearizable, &context, || ready(Ok(()))).await?;
    if active.group.core.known_leader().0 == term { Ok(term) } else { Err(ShardError::NotLeader(None)) }
}

/// The command that opens the consumer's run in a shard.
pub(super) fn open_command(consumer: &ConsumerRow) -> ConsumerCommand {
    let start = match consumer.start {
        Start::Begin => StartAt::Begin,
        Start::Initial => StartAt::Initial,
        _ => StartAt::Now,
    };
    let action = ConsumerAction::Open { start, when_full: full_policy(consumer) };
    ConsumerCommand { id: consumer.id.0, run: consumer.run, action }
}

pub(super) fn full_policy(consumer: &ConsumerRow) -> FullPolicy {
    if consumer.when_full == BacklogPolicy::Refuse { FullPolicy::Refuse } else { FullPolicy::Lose }
}

/// The command that starts a run from `begin` at this replica's oldest change, if its row has no start yet. Such a row
/// stops trimming, so the change is still there when the command is applied.
pub(super) fn start_command(replica: &CpReplica, id: ConsumerId, run: u64) -> Option<ConsumerCommand> {
    let row = row_of(replica, id, run)?;
    if row.position.next_seq != OLDEST_SEQ {
        return None;
    }
    let action = ConsumerAction::SetStart(replica.shard().state().change_oldest_seq);
    Some(ConsumerCommand { id: id.0, run, action })
}

/// Logs a command, after waking the group if necessary.
pub(super) async fn log(replica: &CpReplica, command: ConsumerCommand, deadline: Instant) -> Result<(), ShardError> {
    let timeout = deadline.saturating_duration_since(Instant::now());
    replica.hibernation.touch();
    let active = replica.acquire_group(RequiredRole::Leader, timeout).await;
    let active = active.map_err(|error| replica.write_error(error, timeout))?;
    let consumer = command.id;
    let loss = if let ConsumerAction::MarkLost(cause) = command.action { Some(cause) } else { None };
    propose(&active.group, command, deadline.saturating_duration_since(Instant::now())).await?;
    if let Some(cause) = loss {
        tracing::error!(shard = %replica.shard_id(), consumer, %cause, "a consumer is lost, and needs a reset");
    }
    Ok(())
}

async fn propose(group: &Group, command: ConsumerCommand, timeout: Duration) -> Result<(), ShardError> {
    let command = Command::Consumer(command);
    match group.writes.propose(command, timeout, Bytes::new()).await?.outcome {
        Outcome::Txn(outcome) if matches!(*outcome, TxnOutcome::KeepsOnlyKeys) => {
            Err(ShardError::Unavailable("its changelog does not keep values yet".to_owned()))
        }
        Outcome::Txn(_) => Ok(()),
        // An `Open` that came after the seal. The children get their own.
        Outcome::OutOfRange { .. } if group.shard().sealed().is_some() => Ok(()),
        other => Err(ShardError::Unavailable(format!("a consumer's command had the outcome {other:?}"))),
    }
}
