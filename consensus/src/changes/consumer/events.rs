//! Turns the changes and rows of a batch into a consumer's events, and an event back into a position.

use super::wire::LeasedBatch;
use crate::metadata::KeyspaceRow;
use bytes::Bytes;
use kvorum_api::{
    ShardId, Sharding,
    consumer::{Batch, BatchToken, CollectionSummary, ConsumerId, Event, EventKind, Image, Position},
};
use kvorum_storage::{Entry, changelog::ChangeKind, consumer::ConsumerPosition};
use std::sync::Arc;

/// The batch as its consumer gets it.
pub(super) fn to_batch(consumer: ConsumerId, keyspace: &KeyspaceRow, shard: ShardId, leased: LeasedBatch) -> Batch {
    let mut blank = Event::default();
    blank.run = leased.run;
    blank.shard = shard;
    blank.keyspace = Arc::from(keyspace.name.as_str());
    let mut events = Vec::with_capacity(leased.changes.len() + leased.rows.len());
    for change in leased.changes {
        let mut event = blank.clone();
        event.seq = Some(change.seq);
        event.key = keyspace.sharding.key(&change.key);
        event.kind = match change.kind {
            ChangeKind::Insert => EventKind::Insert,
            ChangeKind::Modify => EventKind::Modify,
            ChangeKind::Remove | ChangeKind::RemoveAbsent => EventKind::Remove,
            ChangeKind::Expire => EventKind::Expire,
        };
        event.version = change.version;
        event.time_ms = change.time_ms;
        event.new = change.new.and_then(to_image);
        event.old = change.old.and_then(to_image);
        event.principal = String::from_utf8_lossy(&change.principal).into_owned();
        event.transaction = change.transaction.map(|id| id.to_string()).unwrap_or_default();
        events.push(event);
    }
    for row in leased.rows {
        let mut event = blank.clone();
        event.key = keyspace.sharding.key(&row.key);
        event.version = row.entry.version;
        event.time_ms = row.entry.version.stamp.ms();
        event.new = to_image(row.entry);
        events.push(event);
    }
    // The scan's position stays with the leader: it may be a key outside the prefix.
    let end = Position { next_seq: leased.next_seq, scan_after: None };
    Batch::new(BatchToken::new(consumer, leased.run, shard, leased.lease, end), events)
}

/// The position at which the event of the token's batch with this seq and key comes first.
pub(super) fn position_of(seq: Option<u64>, key: &Bytes, token: &BatchToken, sharding: Sharding) -> ConsumerPosition {
    match seq {
        // The empty key advances no scan, and restarts none.
        Some(seq) => ConsumerPosition { next_seq: seq, scan: Some(Bytes::new()) },
        // The rows follow all changes of the batch.
        None => ConsumerPosition { next_seq: token.end.next_seq, scan: Some(sharding.placement_key(key)) },
    }
}

fn to_image(entry: Entry) -> Option<Image> {
    let expires_ms = entry.own_expires_ms();
    let mut image = Image::new(entry.value?, entry.version);
    image.expires_ms = expires_ms;
    image.collection = entry.collection.as_deref().map(CollectionSummary::from);
    Some(image)
}
