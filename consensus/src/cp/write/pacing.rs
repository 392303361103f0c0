//! Proposal pacing: how many entries a leader keeps in flight, and how far apart.
//!
//! With a near majority, few large entries are cheapest. With a distant one, a command that waits for a free slot loses
//! much of a round trip, so there are more slots, and the entries are spread evenly over the round trip.

use crate::cp::state::GroupState;
use std::time::Duration;
use tokio::time::Instant;

/// A majority with at least this round trip is distant.
const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(20);

/// How many times `proposals_in_flight_max` may be in flight to a distant majority.
const DISTANT_FACTOR: usize = 4;

const VALID_FOR: Duration = Duration::from_secs(1);

pub(super) struct Pacing {
    pub(super) in_flight_max: usize,
    /// After this time, an entry is proposed even if it is smaller than those in flight.
    pub(super) wait_max: Duration,
    pub(super) is_distant: bool,
    pub(super) valid_until: Instant,
}

impl Pacing {
    pub(super) fn of(core: &GroupState) -> Self {
        let mut in_flight_max = core.context.size_limits.proposals_in_flight_max.max(1);
        let mut wait_max = core.context.timing.election_min;
        let round_trip = majority_round_trip(core).unwrap_or_default();
        let is_distant = round_trip >= DISTANT_ROUND_TRIP;
        if is_distant {
            in_flight_max *= DISTANT_FACTOR;
            // One slot is spare, since a commit takes longer than a round trip.
            wait_max = round_trip / (in_flight_max as u32 - 1);
        }
        Pacing { in_flight_max, wait_max, is_distant, valid_until: Instant::now() + VALID_FOR }
    }
}

/// The round trip to the nearest majority of live voters.
fn majority_round_trip(core: &GroupState) -> Option<Duration> {
    let round_trip_of = |voter: u64| {
        let node = core.node_of(voter).filter(|node| !core.context.liveness.is_lost(*node))?;
        Some(core.context.peers.round_trip(node))
    };
    let covers_majority =
        |limit: &Duration| core.is_quorum(|voter| round_trip_of(voter).is_some_and(|it| it <= *limit));
    let membership = core.with_metrics(|metrics| metrics.membership_config.clone())?;
    membership.voter_ids().filter_map(round_trip_of).filter(covers_majority).min()
}
