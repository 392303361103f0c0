//! The invariants checked in every state of the model.

use super::{
    rules::Rules,
    state::{Mode, NODES, Replica, Set, World, has},
};

impl World {
    /// The first violated invariant, if any.
    pub fn violation(&self, rules: &Rules) -> Option<String> {
        (0..NODES)
            .filter(|node| self.replicas[*node].mode == Mode::Eligible)
            .find_map(|node| self.false_claim(node).or_else(|| self.resurrected(node)))
            .or_else(|| (0..=2).find_map(|epoch| self.stale_quorum(epoch, rules)))
            .or_else(|| self.lost_write())
            .or_else(|| self.diverged())
    }

    /// Whether `one` is `other` or newer.
    fn supersedes(&self, one: usize, other: usize) -> bool {
        one == other || self.is_newer(one, other, &Rules::ALL)
    }

    /// A version vector covers a write that the replica neither holds nor has superseded.
    fn false_claim(&self, node: usize) -> Option<String> {
        let replica = &self.replicas[node];
        let is_held = |dot: usize| match replica.held {
            Some(held) => self.supersedes(held, dot),
            None => self.collected.is_some_and(|collected| {
                self.supersedes(collected, dot) && self.writes[collected].stamp <= replica.watermark
            }),
        };
        let claimed = (0..self.writes.len()).filter(|dot| has(replica.covered, *dot));
        claimed.into_iter().find(|dot| !is_held(*dot)).map(|dot| format!("node {node} claims {dot} and has not got it"))
    }

    /// A value has reappeared after its tombstone was collected.
    fn resurrected(&self, node: usize) -> Option<String> {
        let (collected, held) = self.collected.zip(self.replicas[node].held)?;
        let is_back = self.is_newer(collected, held, &Rules::ALL);
        is_back.then(|| format!("node {node} holds {held}, which {collected} deleted"))
    }

    /// Two replicas have equal version vectors but different entries.
    fn diverged(&self) -> Option<String> {
        let is_gone =
            |held: &usize, watermark: u8| self.writes[*held].is_tombstone && self.writes[*held].stamp <= watermark;
        let eligible = (0..NODES).filter(|node| self.replicas[*node].mode == Mode::Eligible);
        let seen: Vec<(usize, &Replica)> = eligible.map(|node| (node, &self.replicas[node])).collect();
        let pairs = seen.iter().flat_map(|one| seen.iter().map(move |other| (one, other)));
        let differ = |(one, other): &(&(usize, &Replica), &(usize, &Replica))| {
            let watermark = one.1.watermark.max(other.1.watermark);
            let held = |replica: &Replica| replica.held.filter(|held| !is_gone(held, watermark));
            one.1.covered == other.1.covered && held(one.1) != held(other.1)
        };
        let (one, other) = pairs.into_iter().find(differ)?;
        Some(format!("nodes {} and {} cover the same and hold different things", one.0, other.0))
    }

    /// A write is on no replica any more, although no disk was lost.
    fn lost_write(&self) -> Option<String> {
        let is_there = |write: usize| {
            let held = self.replicas.iter().filter(|replica| replica.mode != Mode::Absent).filter_map(|it| it.held);
            held.chain(self.collected).any(|held| self.supersedes(held, write))
        };
        let is_complete = self.wipes + self.power_cuts == 0;
        let gone = (0..self.writes.len()).find(|write| is_complete && !is_there(*write));
        gone.map(|write| format!("write {write} is on no replica any more"))
    }

    /// A quorum lacks a write that was acknowledged at quorum.
    fn stale_quorum(&self, epoch: u8, rules: &Rules) -> Option<String> {
        let counts = |replica: &Replica| {
            let is_of_epoch = replica.epoch == epoch || !rules.epochs_are_compared;
            let is_eligible = replica.mode == Mode::Eligible || !rules.rebuilding_is_excluded;
            replica.mode != Mode::Absent && is_eligible && is_of_epoch
        };
        let counting: Set =
            World::members(epoch).filter(|node| counts(&self.replicas[*node])).fold(0, |set, node| set | 1 << node);
        let acknowledged = (0..self.writes.len()).filter(|write| self.writes[*write].is_acknowledged);
        for write in acknowledged {
            if self.collected.is_some_and(|collected| self.supersedes(collected, write)) {
                continue;
            }
            let knows = |node: &usize| self.replicas[*node].held.is_some_and(|held| self.supersedes(held, write));
            let missing = (0..NODES).filter(|node| has(counting, *node) && !knows(node));
            let missing: Set = missing.fold(0, |set, node| set | 1 << node);
            if World::is_quorum(missing, epoch) {
                return Some(format!("a quorum of epoch {epoch}, {missing:04b}, does not know {write}"));
            }
        }
        None
    }
}
