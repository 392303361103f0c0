//! Renewals: a coordinator shows each shard which of its transactions still run, so that no resolver aborts them.
//!
//! **Invariant.** The transactions of one shard share their messages, so a backlog adds few of those.

use super::{coordinator::Coordinator, wire::Call};
use kvorum_api::{Feature, ShardId};
use kvorum_storage::txn::TxnId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// How long a renewal may take.
pub(super) const RENEWAL_TIMEOUT: Duration = Duration::from_millis(500);

/// A little less than two rounds, so that every second round renews a transaction.
const RENEW_AFTER: Duration = Duration::from_millis(400);

/// Keeps a message on the data lane, where no snapshot delays it.
const IDS_PER_MESSAGE_MAX: usize = 64;

/// The running transactions, each with its shards and the time of its next renewal.
#[derive(Default)]
pub(super) struct Renewals(Mutex<BTreeMap<TxnId, (Vec<ShardId>, Instant)>>);

/// A transaction is renewed until this is dropped.
pub(super) struct Registration<'a> {
    renewals: &'a Renewals,
    id: TxnId,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.renewals.0.lock().remove(&self.id);
    }
}

impl Renewals {
    pub(super) fn register(&self, id: TxnId, shards: &[ShardId]) -> Registration<'_> {
        self.0.lock().insert(id, (shards.to_vec(), Instant::now() + RENEW_AFTER));
        Registration { renewals: self, id }
    }

    /// The calls that are due.
    fn take_due(&self, may_batch: bool) -> Vec<(ShardId, Call)> {
        let now = Instant::now();
        let mut by_shard = BTreeMap::<ShardId, Vec<TxnId>>::new();
        for (id, (shards, due_at)) in self.0.lock().iter_mut() {
            if *due_at <= now {
                *due_at = now + RENEW_AFTER;
                for shard in &*shards {
                    by_shard.entry(*shard).or_default().push(*id);
                }
            }
        }
        let mut calls = Vec::new();
        for (shard, ids) in by_shard {
            if may_batch {
                calls.extend(ids.chunks(IDS_PER_MESSAGE_MAX).map(|ids| (shard, Call::RenewAll(ids.to_vec()))));
            } else {
                calls.extend(ids.into_iter().map(|id| (shard, Call::Renew(id, false))));
            }
        }
        calls
    }
}

/// Sends the renewals that are due. Called every 250 ms.
pub(super) fn run_round(coordinator: &Arc<Coordinator>) {
    let may_batch = coordinator.router.map().has(Feature::BatchedRenewals);
    for (shard, call) in coordinator.renewals.take_due(may_batch) {
        let me = coordinator.clone();
        coordinator.spawn(async move { drop(me.router.call(shard, &call, Instant::now() + RENEWAL_TIMEOUT).await) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::{router::DATA_LANE_BYTES_MAX, wire::encode_call};
    use kvorum_api::{Stamp, Version};

    #[tokio::test(start_paused = true)]
    async fn running_transactions_share_messages_once_all_nodes_read_them() {
        let renewals = Renewals::default();
        let id = |number| TxnId(Version { stamp: Stamp(number), ..Version::default() });
        let running: Vec<_> = (0..100).map(|number| renewals.register(id(number), &[ShardId(1), ShardId(2)])).collect();
        assert!(renewals.take_due(true).is_empty());
        tokio::time::sleep(RENEW_AFTER).await;
        let calls = renewals.take_due(true);
        assert_eq!(calls.len(), 4);
        assert!(calls.iter().all(|(shard, call)| encode_call(*shard, RENEW_AFTER, call).len() <= DATA_LANE_BYTES_MAX));
        tokio::time::sleep(RENEW_AFTER).await;
        assert_eq!(renewals.take_due(false).len(), 200);
        drop(running);
        tokio::time::sleep(RENEW_AFTER).await;
        assert!(renewals.take_due(true).is_empty());
    }
}
