//! Gray failure detection: a node is degraded while it makes much less progress than its peers.
//!
//! Every handshake carries the sender's sync time and how many nodes it reaches, and each node compares itself with
//! those reports. The comparison is relative, so if all nodes are slow, or all have lost the same node, none is
//! degraded. A verdict changes only after the opposite has held for some seconds.
//!
//! A degraded node hands its leaderships to replicas that are not, and gets none back. With one broken link, both of
//! its ends are degraded, so the leaders move to nodes that both ends reach. A node with a slow disk also leaves AP
//! writes to the other replicas.
//!
//! **Invariant.** The verdict is a preference. A degraded node still votes, campaigns, and leads if no other can.

use crate::{
    net::handshake::{HealthReport, majority},
    shared::context::NodeContext,
};
use kvorum_api::{NodeId, text::named};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// A disk is slow if its syncs take this long, and `SLOW_RATIO` times as long as those of a majority. It stays slow
/// down to half of both.
const SLOW_SYNC_MIN: Duration = Duration::from_millis(100);
const SLOW_RATIO: u32 = 8;

/// For how many maximum election timeouts a symptom must last before the node counts as degraded.
const ONSET_TIMEOUTS: u32 = 2;

/// For how many it must be absent before the node has recovered.
const RECOVERY_TIMEOUTS: u32 = 4;

/// A verdict with hysteresis.
#[derive(Default)]
struct Verdict {
    /// The symptom with which it began.
    reason: Option<String>,
    /// Since when every observation has contradicted it.
    contradicted_since: Option<Instant>,
}

impl Verdict {
    fn observe(&mut self, symptom: Option<String>, election_max: Duration) -> Option<String> {
        let delay = election_max * if self.reason.is_some() { RECOVERY_TIMEOUTS } else { ONSET_TIMEOUTS };
        if symptom.is_some() == self.reason.is_some() {
            self.contradicted_since = None;
        } else if self.contradicted_since.get_or_insert_with(Instant::now).elapsed() >= delay {
            *self = Verdict { reason: symptom, contradicted_since: None };
        }
        self.reason.clone()
    }
}

/// Keeps the conditions `slow_disk` and `broken_link` of a node's health current.
#[derive(Default)]
pub(super) struct DegradationMonitor {
    slow_disk: Mutex<Verdict>,
    broken_link: Mutex<Verdict>,
}

impl DegradationMonitor {
    pub(super) fn check(&self, context: &NodeContext, own: HealthReport) {
        let mut reports = BTreeMap::new();
        let mut lost = Vec::new();
        let relayed = context.env.transport.relayed_nodes();
        for (node, state) in context.peers.peer_states() {
            if context.liveness.is_lost(node) || relayed.contains(&node) {
                lost.push(node);
            } else if let Some(report) = state.hello.and_then(|(hello, _)| hello.report) {
                reports.insert(node, report);
            }
        }
        let node_count = context.peers.quorum_nodes().len() + 1;
        let mut slow_disk = self.slow_disk.lock();
        let symptom = slow_syncs(own, &reports, node_count, slow_disk.reason.is_some());
        let fit_peers = reports.iter().filter(|(_, report)| report.is_fit).map(|(node, _)| *node).collect();
        let election_max = context.timing.election_max;
        context.health.set_slow_disk(slow_disk.observe(symptom, election_max), fit_peers);
        let symptom = missing_links(own, &reports, &lost);
        context.health.set_broken_link(self.broken_link.lock().observe(symptom, election_max));
    }
}

/// Compares with a majority of the cluster, so that at most a minority is ever slow.
fn slow_syncs(
    own: HealthReport,
    reports: &BTreeMap<NodeId, HealthReport>,
    node_count: usize,
    is_slow: bool,
) -> Option<String> {
    let mut times: Vec<Duration> = reports.values().map(|report| report.sync_time).collect();
    times.sort_unstable();
    let usual = *times.get(majority(node_count) - 1)?;
    let mut threshold = SLOW_SYNC_MIN.max(usual * SLOW_RATIO);
    if is_slow {
        threshold /= 2;
    }
    if own.sync_time < threshold {
        return None;
    }
    let own_ms = own.sync_time.as_millis();
    Some(format!("a sync took {own_ms} ms here, and at most {} ms on a majority of the nodes", usual.as_millis() + 1))
}

fn missing_links(own: HealthReport, reports: &BTreeMap<NodeId, HealthReport>, lost: &[NodeId]) -> Option<String> {
    let (better, _) = reports.iter().find(|(_, report)| report.peers_reached > own.peers_reached)?;
    if lost.is_empty() {
        // Its map lacks a node that has just joined, or the other's still has one that has left.
        return None;
    }
    Some(format!("it does not reach {}, and node {better} reaches more nodes", named("node", lost)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(sync_ms: u64, peers_reached: u16) -> HealthReport {
        HealthReport { sync_time: Duration::from_millis(sync_ms), peers_reached, is_fit: true, is_degraded: false }
    }

    #[test]
    fn disk_is_slow_only_beside_a_fast_majority() {
        for (own_ms, others_ms, node_count, was_slow, expected) in [
            (1_000, &[1, 2][..], 3, false, true),
            (99, &[1, 2], 3, false, false),
            (99, &[1, 2], 3, true, true),
            (49, &[1, 2], 3, true, false),
            (1_000, &[900, 1_100], 3, false, false),
            (1_000, &[1, 1_000], 3, false, false),
            (1_000, &[1], 3, false, false),
            (1_000, &[1, 1_000, 1, 1], 5, false, true),
            (1_000, &[], 1, false, false),
        ] {
            let reports = (2..).zip(others_ms).map(|(node, ms)| (NodeId(node), report(*ms, 2))).collect();
            let symptom = slow_syncs(report(own_ms, 2), &reports, node_count, was_slow);
            assert_eq!(symptom.is_some(), expected, "{own_ms} beside {others_ms:?}");
        }
    }

    #[test]
    fn node_that_all_have_lost_is_no_broken_link() {
        let third = |peers_reached| BTreeMap::from([(NodeId(3), report(1, peers_reached))]);
        assert_eq!(missing_links(report(1, 1), &third(1), &[NodeId(2)]), None);
        let why = missing_links(report(1, 1), &third(2), &[NodeId(2)]).unwrap();
        assert_eq!(why, "it does not reach node 2, and node 3 reaches more nodes");
    }

    #[tokio::test(start_paused = true)]
    async fn intermittent_symptom_changes_no_verdict() {
        let mut verdict = Verdict::default();
        let mut observe = async |has_symptom: bool, seconds: u32| {
            for _ in 0..seconds {
                tokio::time::advance(Duration::from_secs(1)).await;
                verdict.observe(has_symptom.then(String::new), Duration::from_millis(1_500));
            }
            verdict.reason.is_some()
        };
        assert!(!observe(true, 3).await && !observe(false, 1).await && !observe(true, 3).await);
        assert!(observe(true, 1).await);
        assert!(observe(false, 6).await && observe(true, 1).await && observe(false, 6).await);
        assert!(!observe(false, 1).await);
    }
}
