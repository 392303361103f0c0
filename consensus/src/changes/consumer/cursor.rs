//! What a leader keeps in memory about one consumer in one shard: its position, and the lease of its batch.
//!
//! **Invariant.** A batch starts at the position, and only the batch that was handed out last can move it. An older one
//! must not: the newer batch may have taken keys back to values that the changes in between have overwritten.

use kvorum_storage::{consumer::ConsumerPosition, planted};
use std::time::Duration;
use tokio::{sync::watch, time::Instant};

/// The batch that was handed out last.
struct Lease {
    id: u64,
    end: ConsumerPosition,
    until: Instant,
}

/// Valid for one run of the consumer and one term of the leader.
pub(super) struct Cursor {
    pub(super) run: u64,
    pub(super) term: u64,
    /// What is acknowledged. The shard's row follows it.
    position: ConsumerPosition,
    lease: Option<Lease>,
    /// So that a repeated acknowledgement gets the same answer.
    acknowledged_lease: Option<u64>,
    /// Whether an event with the consumer's prefix is known to come first after the position.
    pub(super) is_at_event: bool,
    /// When a task was started that has yet to log the position.
    pub(super) logging_since: Option<Instant>,
    /// Changes when a lease ends early or gets another end.
    lease_changes: watch::Sender<()>,
}

impl Cursor {
    pub(super) fn new(run: u64, term: u64, position: ConsumerPosition) -> Self {
        Cursor {
            run,
            term,
            position,
            lease: None,
            acknowledged_lease: None,
            is_at_event: false,
            logging_since: None,
            lease_changes: watch::Sender::new(()),
        }
    }

    pub(super) fn position(&self) -> &ConsumerPosition {
        &self.position
    }

    /// When the lease ends, unless there is none or it has ended.
    pub(super) fn leased_until(&self, now: Instant) -> Option<Instant> {
        let lease = self.lease.as_ref()?;
        (lease.until > now).then_some(lease.until)
    }

    pub(super) fn watch_lease(&self) -> watch::Receiver<()> {
        self.lease_changes.subscribe()
    }

    /// Whether the row at `logged` is behind.
    pub(super) fn is_ahead_of(&self, logged: &ConsumerPosition) -> bool {
        is_ahead(&self.position, logged)
    }

    /// Moves to `end`. Everything before it must be acknowledged, or of no interest to the consumer.
    pub(super) fn advance(&mut self, end: &ConsumerPosition) {
        self.position.advance(end);
        self.is_at_event = false;
    }

    /// Records that the batch from the position to `end` is handed out.
    pub(super) fn grant(&mut self, id: u64, end: ConsumerPosition, until: Instant) {
        if planted!("ack-before-delivery") {
            self.advance(&end);
        }
        self.lease = Some(Lease { id, end, until });
    }

    /// Acknowledges a batch, also after its lease has ended. Returns false if another was handed out since.
    pub(super) fn acknowledge(&mut self, id: u64) -> bool {
        if let Some(lease) = self.lease.take_if(|lease| lease.id == id) {
            self.advance(&lease.end);
            self.acknowledged_lease = Some(id);
            self.lease_changes.send_replace(());
        }
        self.acknowledged_lease == Some(id)
    }

    /// Acknowledges the part of a batch before `position`, and keeps its lease. Returns false as [`Cursor::hold`] does,
    /// and for a position beyond the batch.
    pub(super) fn acknowledge_part(&mut self, id: u64, position: &ConsumerPosition) -> bool {
        let is_within = self.lease.as_ref().is_some_and(|lease| lease.id == id && !is_ahead(position, &lease.end));
        if is_within {
            self.advance(position);
        }
        is_within
    }

    /// Makes sure that a lease that has ended is not extended. Returns false if the lease still runs.
    pub(super) fn revoke_ended_lease(&mut self, now: Instant) -> bool {
        self.lease.take_if(|lease| lease.until <= now);
        self.lease.is_none()
    }

    /// Makes a lease end after `duration`. Returns false if its batch was acknowledged or replaced.
    pub(super) fn hold(&mut self, id: u64, duration: Duration, now: Instant) -> bool {
        let Some(lease) = self.lease.as_mut().filter(|lease| lease.id == id) else { return false };
        lease.until = now + duration;
        self.lease_changes.send_replace(());
        true
    }
}

fn is_ahead(position: &ConsumerPosition, other: &ConsumerPosition) -> bool {
    let mut advanced = other.clone();
    advanced.advance(position);
    advanced != *other
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(next_seq: u64) -> ConsumerPosition {
        ConsumerPosition { next_seq, scan: None }
    }

    #[test]
    fn only_the_newest_batch_moves_the_position() {
        let now = Instant::now();
        let mut cursor = Cursor::new(1, 1, at(10));
        cursor.grant(1, at(30), now);
        cursor.grant(2, at(20), now + SECOND);
        assert!(!cursor.acknowledge(1));
        assert!(!cursor.hold(1, Duration::ZERO, now));
        assert_eq!(cursor.position(), &at(10));
        assert_eq!(cursor.leased_until(now), Some(now + SECOND));
        assert!(cursor.acknowledge(2));
        assert!(cursor.acknowledge(2), "a retry gets the same answer");
        assert_eq!(cursor.position(), &at(20));
        assert!(cursor.is_ahead_of(&at(10)));
        assert!(!cursor.is_ahead_of(&at(20)));
    }

    #[test]
    fn part_of_the_newest_batch_moves_the_position_and_keeps_the_lease() {
        let now = Instant::now();
        let mut cursor = Cursor::new(1, 1, at(10));
        cursor.grant(1, at(30), now);
        cursor.grant(2, at(20), now + SECOND);
        assert!(!cursor.acknowledge_part(1, &at(15)));
        assert!(!cursor.acknowledge_part(2, &at(25)));
        assert_eq!(cursor.position(), &at(10));
        assert!(cursor.acknowledge_part(2, &at(15)));
        assert_eq!(cursor.position(), &at(15));
        assert_eq!(cursor.leased_until(now), Some(now + SECOND));
        assert!(cursor.acknowledge(2));
        assert_eq!(cursor.position(), &at(20));
    }

    #[test]
    fn revoked_lease_cannot_be_extended() {
        let now = Instant::now();
        let mut cursor = Cursor::new(1, 1, at(10));
        cursor.grant(1, at(20), now + SECOND);
        assert!(!cursor.revoke_ended_lease(now));
        assert!(cursor.hold(1, SECOND, now));
        assert!(cursor.revoke_ended_lease(now + SECOND));
        assert!(!cursor.hold(1, SECOND, now + SECOND));
    }

    #[test]
    fn ended_lease_frees_the_shard_and_can_still_be_acknowledged() {
        let now = Instant::now();
        let mut cursor = Cursor::new(1, 1, at(10));
        cursor.grant(1, at(20), now + SECOND);
        assert_eq!(cursor.leased_until(now + SECOND), None);
        assert!(cursor.hold(1, Duration::ZERO, now));
        assert_eq!(cursor.leased_until(now), None);
        assert!(cursor.acknowledge(1));
        assert_eq!(cursor.position(), &at(20));
    }
}
