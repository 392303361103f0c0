//! Links that hold messages and release them late, as a stalled connection does.
//!
//! **Invariant.** A hold loses nothing, and releases the messages of one flow in the order of their arrival.

use crate::sim::scenario::faults::{CutId, Links};
use kvorum_api::NodeId;
use kvorum_consensus::Lane;
use std::collections::{BTreeMap, VecDeque};
use tokio::sync::oneshot;

/// One direction of a lane's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    Requests,
    Replies,
}

/// The messages that travel one way on one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    pub caller: NodeId,
    pub callee: NodeId,
    pub lane: Lane,
    pub direction: Direction,
}

impl Flow {
    /// The directed link that carries it.
    #[must_use]
    pub fn link(self) -> (NodeId, NodeId) {
        match self.direction {
            Direction::Requests => (self.caller, self.callee),
            Direction::Replies => (self.callee, self.caller),
        }
    }
}

/// Which messages of a pair of nodes are held. `None` selects all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub lane: Option<Lane>,
    pub direction: Option<Direction>,
}

struct Hold {
    /// As (caller, callee).
    pairs: Links,
    traffic: Traffic,
    /// Dropping a sender releases its message.
    held: BTreeMap<Flow, VecDeque<oneshot::Sender<()>>>,
}

impl Hold {
    fn selects(&self, flow: Flow) -> bool {
        self.pairs.contains(&(flow.caller, flow.callee))
            && self.traffic.lane.is_none_or(|lane| lane == flow.lane)
            && self.traffic.direction.is_none_or(|direction| direction == flow.direction)
    }
}

/// The holds that are in force. A message passes them in the order of their ids.
#[derive(Default)]
pub struct Holds(BTreeMap<CutId, Hold>);

impl Holds {
    pub fn begin(&mut self, id: CutId, pairs: Links, traffic: Traffic) {
        self.0.insert(id, Hold { pairs, traffic, held: BTreeMap::new() });
    }

    /// Ends a hold, and releases all its messages.
    pub fn end(&mut self, id: CutId) {
        self.0.remove(&id);
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether anything is held on the connections of `caller` to `callee`.
    #[must_use]
    pub fn affects(&self, caller: NodeId, callee: NodeId) -> bool {
        self.0.values().any(|hold| hold.pairs.contains(&(caller, callee)))
    }

    /// Queues a message at the first hold from the id `first` on that selects it. The receiver closes at its release.
    pub fn enter(&mut self, flow: Flow, first: CutId) -> Option<(CutId, oneshot::Receiver<()>)> {
        let (id, hold) = self.0.range_mut(first..).find(|(_, hold)| hold.selects(flow))?;
        let (release, released) = oneshot::channel();
        hold.held.entry(flow).or_default().push_back(release);
        Some((*id, released))
    }

    /// Releases messages of the flow that `draw` selects: the oldest if it is even, and otherwise all so far.
    pub fn release(&mut self, id: CutId, draw: u64) {
        let Some(hold) = self.0.get_mut(&id) else { return };
        for queue in hold.held.values_mut() {
            queue.retain(|release| !release.is_closed());
        }
        hold.held.retain(|_, queue| !queue.is_empty());
        let at = (draw / 2) as usize % hold.held.len().max(1);
        let Some(queue) = hold.held.values_mut().nth(at) else { return };
        if draw.is_multiple_of(2) {
            queue.pop_front();
        } else {
            queue.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot::error::TryRecvError;

    #[test]
    fn one_direction_of_one_lane_is_held_and_released_singly() {
        let flow = Flow { caller: NodeId(1), callee: NodeId(2), lane: Lane::Data, direction: Direction::Replies };
        let traffic = Traffic { lane: Some(flow.lane), direction: Some(flow.direction) };
        let mut holds = Holds::default();
        holds.begin(7, [(flow.caller, flow.callee)].into(), traffic);
        assert!(holds.enter(Flow { lane: Lane::Control, ..flow }, 0).is_none());
        assert!(holds.enter(Flow { direction: Direction::Requests, ..flow }, 0).is_none());
        let (_, mut first) = holds.enter(flow, 0).unwrap();
        let (_, mut second) = holds.enter(flow, 0).unwrap();
        holds.release(7, 0);
        assert_eq!(first.try_recv(), Err(TryRecvError::Closed));
        assert_eq!(second.try_recv(), Err(TryRecvError::Empty));
        holds.end(7);
        assert_eq!(second.try_recv(), Err(TryRecvError::Closed));
    }
}
