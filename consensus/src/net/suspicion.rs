//! Early failure detector: suspects a node that has sent nothing for three heartbeats and four measured round trips.
//!
//! Any message on any lane counts as contact, so a busy shard, a slow disk or a large append in transit causes no
//! suspicion. A timeout this short suits only steady machines and links. So it is suspended for a while for a node that
//! was suspected and is heard again, and for all nodes after this process has stalled, when their messages may be
//! waiting unread. [`Liveness`](super::liveness::Liveness) and the election timer apply regardless.
//!
//! **Invariant.** Suspicion is a hint, never a proof. Raft stays safe if it is wrong.

use super::{liveness::SILENCE_MAX, peers::PeerState};
use crate::shared::config::Timing;
use kvorum_api::NodeId;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

const HEARTBEATS: u32 = 3;
const ROUND_TRIPS: u32 = 4;

/// Shorter heartbeats shorten neither TCP's retransmissions nor the gap between the handshakes of idle nodes.
const TIMEOUT_MIN: Duration = Duration::from_millis(750);

/// A leader's node that has been quiet this long is sent a handshake, which it can answer well before [`TIMEOUT_MIN`].
/// Its heartbeats may be late, or configured to be rarer than this node's.
pub(crate) const PROBE_AFTER: Duration = Duration::from_millis(300);

/// A longer gap between two observations means that this process was paused or starved of CPU.
const OBSERVATION_GAP_MAX: Duration = Duration::from_millis(300);

/// How long detection is suspended after a stall or a false suspicion.
const SUSPENSION: Duration = Duration::from_secs(60);

/// Finds the nodes that have just fallen silent.
#[derive(Default)]
pub(crate) struct SuspicionDetector {
    observed_at: Option<Instant>,
    /// When this process last stalled.
    stalled_at: Option<Instant>,
    /// When each node was last found silent beyond its timeout, if that was within [`SUSPENSION`].
    silent_at: BTreeMap<NodeId, Instant>,
}

impl SuspicionDetector {
    /// Returns the newly suspected nodes. Call it well within every [`OBSERVATION_GAP_MAX`].
    pub(crate) fn observe(&mut self, peers: &BTreeMap<NodeId, PeerState>, timing: &Timing) -> Vec<NodeId> {
        let now = Instant::now();
        if self.observed_at.is_some_and(|at| now - at > OBSERVATION_GAP_MAX) {
            self.stalled_at = Some(now);
        }
        self.observed_at = Some(now);
        let mut suspected = Vec::new();
        if self.stalled_at.is_some_and(|at| now - at < SUSPENSION) {
            return suspected;
        }
        self.silent_at.retain(|_, at| now - *at < SUSPENSION);
        for (node, peer) in peers {
            if is_silent(peer, timing) && self.silent_at.insert(*node, now).is_none() {
                suspected.push(*node);
            }
        }
        suspected
    }
}

fn is_silent(peer: &PeerState, timing: &Timing) -> bool {
    // Without a handshake the round trip is unknown. An exit is handled at once, and says nothing about the link.
    if peer.hello.is_none() || peer.has_exited {
        return false;
    }
    let Some(timeout) = suspicion_timeout(timing, peer.round_trip) else { return false };
    peer.last_contact.is_some_and(|at| at.elapsed() > timeout)
}

/// `None` if an operator has raised the election timeout to tolerate pauses, or if the node would be lost first.
fn suspicion_timeout(timing: &Timing, round_trip: Duration) -> Option<Duration> {
    let default = Timing::default();
    if timing.election_min > default.election_min || timing.election_max > default.election_max {
        return None;
    }
    let timeout = TIMEOUT_MIN.max(HEARTBEATS * timing.heartbeat) + ROUND_TRIPS * round_trip;
    if timeout < SILENCE_MAX { Some(timeout) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::handshake::Handshake;
    use tokio::time::advance;

    const MS: Duration = Duration::from_millis(1);

    fn just_heard() -> PeerState {
        let now = Instant::now();
        PeerState { last_contact: Some(now), hello: Some((Handshake::default(), now)), ..PeerState::default() }
    }

    /// Observes an unchanging peer every 100 ms. Returns the rounds that suspected it.
    async fn suspecting_rounds(detector: &mut SuspicionDetector, peer: PeerState, rounds: u32) -> Vec<u32> {
        let peers = BTreeMap::from([(NodeId(2), peer)]);
        let mut suspecting = Vec::new();
        for round in 1..=rounds {
            advance(100 * MS).await;
            if !detector.observe(&peers, &Timing::default()).is_empty() {
                suspecting.push(round);
            }
        }
        suspecting
    }

    async fn pass_suspension(detector: &mut SuspicionDetector) {
        let start = Instant::now();
        while start.elapsed() < SUSPENSION {
            assert!(suspecting_rounds(detector, just_heard(), 7).await.is_empty());
        }
    }

    #[test]
    fn timeout_follows_the_round_trip_and_the_settings() {
        let default = Timing::default();
        assert_eq!(suspicion_timeout(&default, MS), Some(754 * MS));
        assert_eq!(suspicion_timeout(&default, 60 * MS), Some(990 * MS));
        assert_eq!(suspicion_timeout(&default, 400 * MS), None);
        assert_eq!(suspicion_timeout(&Timing { heartbeat: 50 * MS, ..default }, MS), Some(754 * MS));
        assert_eq!(suspicion_timeout(&Timing { heartbeat: 400 * MS, ..default }, MS), Some(1_204 * MS));
        assert_eq!(suspicion_timeout(&Timing { election_min: 1_200 * MS, ..default }, MS), None);
        assert_eq!(suspicion_timeout(&Timing { election_max: 2_000 * MS, ..default }, MS), None);
    }

    #[tokio::test(start_paused = true)]
    async fn node_is_suspected_once_until_it_has_been_steady() {
        let mut detector = SuspicionDetector::default();
        assert_eq!(suspecting_rounds(&mut detector, just_heard(), 1_000).await, [8]);
        assert!(suspecting_rounds(&mut detector, just_heard(), 20).await.is_empty());
        pass_suspension(&mut detector).await;
        assert_eq!(suspecting_rounds(&mut detector, just_heard(), 20).await, [8]);
    }

    #[tokio::test(start_paused = true)]
    async fn own_pause_suspends_detection() {
        let mut detector = SuspicionDetector::default();
        let peer = just_heard();
        assert!(suspecting_rounds(&mut detector, peer.clone(), 1).await.is_empty());
        advance(250 * MS).await;
        assert!(suspecting_rounds(&mut detector, peer, 20).await.is_empty());
        pass_suspension(&mut detector).await;
        assert_eq!(suspecting_rounds(&mut detector, just_heard(), 20).await, [8]);
    }

    #[tokio::test(start_paused = true)]
    async fn unmeasured_or_exited_node_is_not_suspected() {
        let mut detector = SuspicionDetector::default();
        for peer in [PeerState { hello: None, ..just_heard() }, PeerState { has_exited: true, ..just_heard() }] {
            assert!(suspecting_rounds(&mut detector, peer, 20).await.is_empty());
        }
    }
}
