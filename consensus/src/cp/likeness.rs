//! Likeness: whether replicas have become the same by the same log.
//!
//! ```text
//!   leader, while something is applied ── the hash behind each of my last entries ──▶ follower: behind those I know?
//!                   both name the one that differs ◀── alike │ not │ I know none of them
//! ```
//!
//! Every replica decides anew what an entry comes to. Should one ever decide otherwise, by a defect of this program or
//! of the machine, nothing else would tell: until it leads, and what was acknowledged is gone.
//!
//! **Invariant.** Hashes are compared only behind the same entry. Once they differ they differ behind all that follow,
//! until a snapshot replaces everything.
//!
//! **Deliberately absent.** A judgement: who of them is right, a person has to find out.

use super::{
    codec::likeness::{
        AppliedHash, HashCheckResult, decode_hash_check_request, decode_hash_check_result, encode_hash_check_request,
        encode_hash_check_result,
    },
    core::RaftRole,
    figures,
    group::Group,
};
use crate::{
    message::{MessageKind, Outgoing},
    transport::Lane,
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::ReplicaId;
use parking_lot::Mutex;
use std::{collections::VecDeque, time::Duration};
use tokio::time::Instant;

/// How often a leader asks, as long as it applies something.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Entries behind which the hash is remembered. Replicas apply several at a time, and not the same ones.
const HASHES_MAX: usize = 16;

/// What a replica remembers of its own hashes, and whether another one's differed.
pub(crate) struct HashHistory {
    state: Mutex<HistoryState>,
}

struct HistoryState {
    /// Oldest first.
    recent: VecDeque<AppliedHash>,
    /// Behind this entry everybody was alike.
    matched_at: Option<u64>,
    last_check: Instant,
    /// The other replica, and what differs.
    difference: Option<(u64, String)>,
}

impl HashHistory {
    /// Of a replica that stands here.
    pub(crate) fn new(applied: Option<AppliedHash>) -> Self {
        let recent = applied.into_iter().collect();
        HashHistory {
            state: Mutex::new(HistoryState { recent, matched_at: None, last_check: Instant::now(), difference: None }),
        }
    }

    /// Something was applied, up to here.
    pub(crate) fn record(&self, applied: Option<AppliedHash>) {
        let mut state = self.state.lock();
        if state.recent.len() == HASHES_MAX {
            state.recent.pop_front();
        }
        state.recent.extend(applied);
    }

    /// Everything was replaced, by what another replica has here.
    pub(crate) fn reset(&self, applied: Option<AppliedHash>) {
        *self.state.lock() = HashHistory::new(applied).state.into_inner();
    }

    /// What differs, for people.
    pub(crate) fn difference(&self) -> Option<String> {
        self.state.lock().difference.as_ref().map(|(_, what)| what.clone())
    }

    /// What to ask about, if it is time and there is something new.
    fn next_request(&self) -> Option<Vec<AppliedHash>> {
        let mut state = self.state.lock();
        let newest = state.recent.back()?.0;
        if state.last_check.elapsed() < CHECK_INTERVAL || state.matched_at >= Some(newest) {
            return None;
        }
        state.last_check = Instant::now();
        Some(state.recent.iter().copied().collect())
    }

    /// Compares what another replica has with what is here.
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

    /// Remembers a difference from another replica; says whether it is the first.
    fn record_difference(&self, other: u64, what: String) -> bool {
        self.state.lock().difference.replace((other, what)).is_none()
    }

    /// Forgets a difference from a replica that is alike by now, or gone.
    fn clear_difference(&self, is_resolved: impl FnOnce(u64) -> bool) {
        self.state.lock().difference.take_if(|(other, _)| is_resolved(*other));
    }
}

impl Group {
    /// Asks the followers whether they have become the same, if this replica leads and has applied something since.
    pub async fn check_consistency(&self) {
        if !matches!(self.core.role(), RaftRole::Leader { .. }) {
            return;
        }
        let Some(request) = self.core.store.hash_history.next_request() else { return };
        let me = self.core.replica.0;
        let others = self.core.with_metrics(|metrics| {
            let members = metrics.membership_config.nodes().map(|(replica, _)| *replica);
            members.filter(|replica| *replica != me).collect::<Vec<_>>()
        });
        let payload = encode_hash_check_request(&request);
        let peer = others.unwrap_or_default().into_iter().map(|other| {
            let payload = payload.clone();
            async move { (other, self.send_hash_check(other, payload).await) }
        });
        let results = join_all(peer).await;
        let history = &self.core.store.hash_history;
        if results.iter().all(|(_, result)| *result == HashCheckResult::Match) {
            history.state.lock().matched_at = request.last().map(|(index, _)| *index);
        }
        history.clear_difference(|other| {
            results.iter().all(|(peer, found)| *peer != other || *found == HashCheckResult::Match)
        });
        for (other, result) in results {
            if let HashCheckResult::Differs(index) = result {
                self.report_difference(
                    other,
                    format!("replica {other} differs from it, its leader, behind entry {index}"),
                );
            }
        }
    }

    /// Nobody's answer says nothing.
    async fn send_hash_check(&self, other: u64, payload: Bytes) -> HashCheckResult {
        let Some(to) = self.core.node_of(other) else { return HashCheckResult::Unknown };
        let call = self.core.context.peers.call(Outgoing {
            to,
            lane: Lane::Control,
            group: self.core.group,
            from_replica: self.core.replica,
            to_replica: ReplicaId(other),
            kind: MessageKind::HashCheck,
            payload,
            timeout: self.core.context.timing.election_min,
        });
        call.await.ok().and_then(|response| decode_hash_check_result(response).ok()).unwrap_or(HashCheckResult::Unknown)
    }

    /// Answers a leader that asks.
    pub(super) fn handle_hash_check(&self, from: u64, payload: Bytes) -> Result<Bytes, String> {
        let request = decode_hash_check_request(payload).map_err(|error| error.to_string())?;
        let result = self.core.store.hash_history.compare(&request);
        match result {
            HashCheckResult::Differs(index) => {
                self.report_difference(
                    from,
                    format!("it differs from its leader, replica {from}, behind entry {index}"),
                );
            }
            HashCheckResult::Match => self.core.store.hash_history.clear_difference(|_| true),
            HashCheckResult::Unknown => {}
        }
        Ok(encode_hash_check_result(result))
    }

    fn report_difference(&self, other: u64, why: String) {
        if self.core.store.hash_history.record_difference(other, why.clone()) {
            figures::difference_found();
            tracing::error!(shard = %self.core.shard_id(), replica = %self.core.replica, why, "replicas differ");
        }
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
        assert_eq!(history.compare(&[(3, 31)]), HashCheckResult::Unknown, "what was before the snapshot is no more");
    }

    #[tokio::test(start_paused = true)]
    async fn difference_is_cleared_when_that_replica_matches() {
        let history = history_of([(1, 10)]);
        assert!(
            history.record_difference(5, "it differs".to_owned())
                && !history.record_difference(5, "it differs".to_owned())
        );
        history.clear_difference(|other| other != 5);
        assert!(history.difference().is_some(), "another one is well");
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
        assert!(history.next_request().is_some(), "nobody has said that it is alike");
        history.state.lock().matched_at = Some(40);
        tokio::time::advance(CHECK_INTERVAL).await;
        assert_eq!(history.next_request(), None);
    }
}
