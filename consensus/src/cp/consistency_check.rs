//! Replica consistency check: compares the rolling apply hashes of a group's replicas.
//!
//! ```text
//!   leader, while entries are applied ── hashes after its recent entries ──▶ follower compares those it has
//!                   both report a mismatch ◀── match │ differs │ unknown
//! ```
//!
//! Each replica evaluates every entry independently. If a bug or a hardware fault made one diverge, nothing else would
//! reveal it until it became leader and acknowledged writes were lost.
//!
//! **Invariant.** Hashes are compared only at the same index. Once they differ, they differ at all later indexes until
//! a snapshot replaces the data.
//!
//! The check does not decide which replica is right. An administrator has to.

use super::{
    codec::consistency_check::{AppliedHash, HashCheckResult, decode_hash_check_request, encode_hash_check_request},
    metrics,
    state::{GroupState, RaftRole},
};
use crate::{
    cp::error::RpcError,
    net::{
        message::{MessageKind, Outgoing},
        transport::Lane,
    },
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::ReplicaId;
use parking_lot::Mutex;
use std::{collections::VecDeque, time::Duration};
use tokio::time::Instant;

/// The interval between checks, while the leader is applying entries.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How many recent hashes are kept. Replicas apply in batches with different boundaries, so one is not enough.
const HASHES_MAX: usize = 16;

/// A replica's recent apply hashes, and any divergence found.
pub(crate) struct HashHistory {
    state: Mutex<HistoryState>,
}

struct HistoryState {
    /// Oldest first.
    recent: VecDeque<AppliedHash>,
    /// The last index at which all replicas matched.
    matched_at: Option<u64>,
    last_check: Instant,
    /// The diverged replica and a description.
    difference: Option<(u64, String)>,
}

impl HashHistory {
    /// Starts from the replica's applied index and hash.
    pub(crate) fn new(applied: Option<AppliedHash>) -> Self {
        let recent = applied.into_iter().collect();
        HashHistory {
            state: Mutex::new(HistoryState { recent, matched_at: None, last_check: Instant::now(), difference: None }),
        }
    }

    /// Records the index and hash after an apply batch.
    pub(crate) fn record(&self, applied: Option<AppliedHash>) {
        let mut state = self.state.lock();
        if state.recent.len() == HASHES_MAX {
            state.recent.pop_front();
        }
        state.recent.extend(applied);
    }

    /// Starts over after a snapshot install.
    pub(crate) fn reset(&self, applied: Option<AppliedHash>) {
        *self.state.lock() = HashHistory::new(applied).state.into_inner();
    }

    /// A description of the divergence, for status output.
    pub(crate) fn difference(&self) -> Option<String> {
        self.state.lock().difference.as_ref().map(|(_, what)| what.clone())
    }

    /// The hashes to send, if a check is due and entries were applied since the last match.
    fn next_request(&self) -> Option<Vec<AppliedHash>> {
        let mut state = self.state.lock();
        let newest = state.recent.back()?.0;
        if state.last_check.elapsed() < CHECK_INTERVAL || state.matched_at >= Some(newest) {
            return None;
        }
        state.last_check = Instant::now();
        Some(state.recent.iter().copied().collect())
    }

    /// Compares another replica's hashes with the local ones.
    fn compare(&self, others: &[AppliedHash]) -> HashCheckResult {
        let state = self.state.lock();
        let own = |index: u64| state.recent.iter().find(|(state, _)| *state == index).map(|(_, hash)| *hash);
        let common = others.iter().filter_map(|(index, hash)| Some((*index, own(*index)? == *hash)));
        common.fold(HashCheckResult::Unknown, |result, (index, is_match)| match (result, is_match) {
            (HashCheckResult::Differs(first), _) => HashCheckResult::Differs(first),
            (_, true) => HashCheckResult::Match,
            (_, false) => HashCheckResult::Differs(index),
        })
    }

    /// Records a divergence from `other`. Returns true if none was recorded before.
    fn record_difference(&self, other: u64, what: String) -> bool {
        self.state.lock().difference.replace((other, what)).is_none()
    }

    /// Clears the divergence if that replica matches again or was removed.
    fn clear_difference(&self, is_resolved: impl FnOnce(u64) -> bool) {
        self.state.lock().difference.take_if(|(other, _)| is_resolved(*other));
    }
}

/// Compares hashes with the followers, if this replica leads and a check is due.
pub(super) async fn check_consistency(core: &GroupState) {
    if !matches!(core.role(), RaftRole::Leader { .. }) {
        return;
    }
    let Some(request) = core.store.hash_history.next_request() else { return };
    let me = core.replica.0;
    let others = core.with_metrics(|metrics| {
        let members = metrics.membership_config.nodes().map(|(replica, _)| *replica);
        members.filter(|replica| *replica != me).collect::<Vec<_>>()
    });
    let payload = encode_hash_check_request(&request);
    let peer = others.unwrap_or_default().into_iter().map(|other| {
        let payload = payload.clone();
        async move { (other, send_hash_check(core, other, payload).await) }
    });
    let results = join_all(peer).await;
    let history = &core.store.hash_history;
    if results.iter().all(|(_, result)| *result == HashCheckResult::Match) {
        history.state.lock().matched_at = request.last().map(|(index, _)| *index);
    }
    history.clear_difference(|other| {
        results.iter().all(|(peer, found)| *peer != other || *found == HashCheckResult::Match)
    });
    for (other, result) in results {
        if let HashCheckResult::Differs(index) = result {
            report_difference(core, other, format!("replica {other} differs from it, the leader, after entry {index}"));
        }
    }
}

/// A failed call counts as `Unknown`.
async fn send_hash_check(core: &GroupState, other: u64, payload: Bytes) -> HashCheckResult {
    let Some(to) = core.node_of(other) else { return HashCheckResult::Unknown };
    let call = core.context.peers.call(Outgoing {
        to,
        lane: Lane::Control,
        group: core.group,
        from_replica: core.replica,
        to_replica: ReplicaId(other),
        kind: MessageKind::HashCheck,
        payload,
        timeout: core.context.timing.election_min,
    });
    call.await.ok().and_then(|response| HashCheckResult::decode(response).ok()).unwrap_or(HashCheckResult::Unknown)
}

/// Handles a leader's hash check.
pub(crate) fn handle_hash_check(core: &GroupState, from: u64, payload: Bytes) -> Result<Bytes, RpcError> {
    let request = decode_hash_check_request(payload).map_err(RpcError::Decode)?;
    let result = core.store.hash_history.compare(&request);
    match result {
        HashCheckResult::Differs(index) => {
            report_difference(core, from, format!("it differs from its leader, replica {from}, after entry {index}"));
        }
        HashCheckResult::Match => core.store.hash_history.clear_difference(|_| true),
        HashCheckResult::Unknown => {}
    }
    Ok(result.encode())
}

fn report_difference(core: &GroupState, other: u64, why: String) {
    if core.store.hash_history.record_difference(other, why.clone()) {
        metrics::difference_found();
        tracing::error!(shard = %core.shard_id(), replica = %core.replica, why, "replicas differ");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history_of(hashes: impl IntoIterator<Item = AppliedHash>) -> HashHistory {
        let history = HashHistory::new(None);
        hashes.into_iter().for_each(|hash| history.record(Some(hash)));
        history
    }

    #[tokio::test(start_paused = true)]
    async fn hashes_are_compared_only_at_the_same_index() {
        let history = history_of([(1, 10), (3, 30), (4, 40)]);
        assert_eq!(history.compare(&[(2, 0), (5, 0)]), HashCheckResult::Unknown);
        assert_eq!(history.compare(&[(2, 0), (3, 30)]), HashCheckResult::Match);
        assert_eq!(history.compare(&[(1, 10), (3, 31), (4, 41)]), HashCheckResult::Differs(3));
        history.reset(Some((9, 90)));
        assert_eq!(
            history.compare(&[(3, 31)]),
            HashCheckResult::Unknown,
            "hashes from before the snapshot are dropped"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn difference_is_cleared_when_that_replica_matches() {
        let history = history_of([(1, 10)]);
        assert!(
            history.record_difference(5, "it differs".to_owned())
                && !history.record_difference(5, "it differs".to_owned())
        );
        history.clear_difference(|other| other != 5);
        assert!(history.difference().is_some(), "a different replica matched");
        history.clear_difference(|other| other == 5);
        assert_eq!(history.difference(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn check_runs_at_its_interval_and_only_after_new_entries() {
        let history = history_of((1..=40).map(|index| (index, 0)));
        assert_eq!(history.next_request(), None, "not yet");
        tokio::time::advance(CHECK_INTERVAL).await;
        let request = history.next_request().unwrap();
        assert_eq!((request.len(), request[0].0, request[15].0), (HASHES_MAX, 25, 40));
        assert_eq!(history.next_request(), None);
        tokio::time::advance(CHECK_INTERVAL).await;
        assert!(history.next_request().is_some(), "no match was recorded yet");
        history.state.lock().matched_at = Some(40);
        tokio::time::advance(CHECK_INTERVAL).await;
        assert_eq!(history.next_request(), None);
    }
}
