//! A consumer's state and lag in one shard, with what its sink's worker has reported.

use super::leader::{Key, Leader, children_of, is_in_charge, row_of};
use crate::{metadata::ConsumerRow, replicas::CpReplica};
use kvorum_api::{
    ShardId,
    consumer::{ConsumerState, ShardStatus},
};
use kvorum_storage::changelog::ChangesError;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Why a sink's worker makes no progress in a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SinkProblem {
    /// Whether it needs an administrator. Otherwise the worker keeps trying.
    pub is_stopped: bool,
    /// Shown to users, so it must hold no secret.
    pub message: String,
}

/// What the worker of one run in one shard has reported.
#[derive(Clone, Default)]
pub(super) struct SinkReport {
    run: u64,
    pub(super) problem: Option<SinkProblem>,
    pub(super) dead_letters: u64,
}

/// The reports of this node's workers.
#[derive(Default)]
pub(super) struct SinkReports(Mutex<BTreeMap<Key, SinkReport>>);

impl SinkReports {
    pub(super) fn update(&self, key: Key, run: u64, change: impl FnOnce(&mut SinkReport)) {
        let mut reports = self.0.lock();
        let report = reports.entry(key).or_default();
        if report.run != run {
            *report = SinkReport { run, ..SinkReport::default() };
        }
        change(report);
    }

    fn get(&self, key: Key, run: u64) -> SinkReport {
        self.0.lock().get(&key).filter(|report| report.run == run).cloned().unwrap_or_default()
    }

    /// Drops those of dropped consumers, and of shards that another node delivers.
    pub(super) fn forget_ended(&self, leader: &Leader) {
        let map = leader.metadata.map();
        self.0.lock().retain(|(id, shard), _| {
            map.consumers.contains_key(id) && leader.replicas.get((*shard).into()).is_some_and(|it| is_in_charge(&it))
        });
    }
}

/// The status of a shard that did not report. Its scan counts as unfinished.
pub(super) fn unavailable(shard: ShardId, why: String) -> ShardStatus {
    let mut status = ShardStatus::new(shard, ConsumerState::Unavailable);
    status.message = why;
    status.is_scanning = true;
    status
}

/// The status according to this replica; `None` if it is sealed and has nothing more to deliver. Wakes no shard.
pub(super) async fn shard_status(
    leader: &Leader,
    sinks: &SinkReports,
    replica: &CpReplica,
    consumer: &ConsumerRow,
) -> Option<ShardStatus> {
    let shard = replica.shard().clone();
    let Some(row) = row_of(replica, consumer.id, consumer.run) else {
        let why = "the shard has not started the consumer's run yet".to_owned();
        return children_of(&leader.metadata.map(), replica).is_none().then(|| unavailable(replica.shard_id(), why));
    };
    let position = leader.position(replica, consumer.id, &row);
    let sink = sinks.get((consumer.id, replica.shard_id()), row.run);
    let mut status = ShardStatus::new(replica.shard_id(), ConsumerState::Active);
    status.leader = Some(leader.context.me());
    status.next_seq = position.next_seq;
    // The logged position: a scan that counts as finished must not start again after a failover.
    status.is_scanning = row.position.scan.is_some();
    status.dead_letters = sink.dead_letters;
    if let Some(cause) = row.lost {
        status.state = ConsumerState::Lost;
        status.message = cause.to_string();
        return Some(status);
    }
    if shard.refusing_consumer() == Some(consumer.id.0) {
        status.state = ConsumerState::Full;
        status.message = "its backlog has reached storage.change_bytes_max, so the shard refuses writes".to_owned();
        if let Some(problem) = sink.problem {
            status.message = format!("{}; {}", status.message, problem.message);
        }
    } else if consumer.is_paused {
        status.state = ConsumerState::Paused;
    } else if let Some(problem) = sink.problem {
        status.state = if problem.is_stopped { ConsumerState::Stopped } else { ConsumerState::Retrying };
        status.message = problem.message;
    } else if row.waits_for_parent {
        status.state = ConsumerState::Waiting;
    } else if status.is_scanning {
        status.state = ConsumerState::Scanning;
    }
    if !shard.has_backlog(&position) {
        return Some(status);
    }
    let bytes_max = leader.context.size_limits.change_bytes_max.max(1);
    status.backlog_percent = (shard.backlog_bytes(&position).saturating_mul(100) / bytes_max).min(100) as u8;
    let head = shard.state().change_next_seq;
    match leader.context.env.blocking.run(move || shard.backlog(&position)).await {
        Ok(backlog) => {
            status.lag_changes = backlog.changes;
            let now_ms = leader.context.hlc.physical_ms();
            status.lag_ms = backlog.oldest_time_ms.map_or(0, |time_ms| now_ms.saturating_sub(time_ms));
        }
        // Either an acknowledgement came in between, or the next fetch marks the consumer lost.
        Err(ChangesError::Truncated { .. }) => status.lag_changes = head.saturating_sub(status.next_seq),
        Err(error) => return Some(unavailable(replica.shard_id(), format!("its changes cannot be read: {error}"))),
    }
    Some(status)
}
