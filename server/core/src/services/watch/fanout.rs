//! Fan-out: one update, built and encoded once, for all idle subscriptions of a key or a prefix.
//!
//! Only CP subscriptions share updates. An AP position differs from one subscription to the next.
//!
//! **Invariant.** Each subscription gets the events and the position that it would have sent itself, within its window.
//! Nothing here waits: a subscription without room is left out, and reads the changes itself.

use super::subscription::{Format, Sink, update_of};
use crate::{error::Error, frontend::AcceptedSummaries, memory::Charge};
use bytes::Bytes;
use kvorum_api::proto;
use kvorum_consensus::changes::feed::{Change, ChangeKind, WatchEvent};
use prost::Message as _;
use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::{Arc, OnceLock},
};
use tokio::sync::mpsc::OwnedPermit;

/// An item in the queue of a watch stream.
pub enum Outgoing {
    /// For the subscription that it names. A large one is charged to the connection.
    Single(Box<proto::ShardUpdate>, Option<Charge>),
    /// For each of these subscriptions.
    Shared { update: Arc<SharedUpdate>, ids: Vec<u64> },
}

impl From<proto::ShardUpdate> for Outgoing {
    fn from(update: proto::ShardUpdate) -> Self {
        Outgoing::Single(Box::new(update), None)
    }
}

/// An update without an id.
pub struct SharedUpdate {
    update: proto::ShardUpdate,
    /// One encoding for each variant of [`AcceptedSummaries`].
    encoded: [OnceLock<Bytes>; 3],
}

impl SharedUpdate {
    /// Its fields in protobuf. The first stream that needs them encodes them.
    #[must_use]
    pub fn encoded(&self, summaries: AcceptedSummaries) -> Bytes {
        let encoded = self.encoded[summaries as usize].get_or_init(|| {
            let mut update = self.update.clone();
            summaries.screen_events(&mut update.events);
            update.encode_to_vec().into()
        });
        encoded.clone()
    }
}

/// Collects the subscriptions that get the same changes.
pub(super) struct Fanout<'a> {
    changes: Vec<&'a Change>,
    /// The position after the changes.
    next_seq: u64,
    updates: BTreeMap<Format, Arc<SharedUpdate>>,
    /// By stream and format.
    recipients: BTreeMap<(u64, Format), Recipients>,
}

/// Subscriptions of one stream. Together they take one place in its queue.
struct Recipients {
    permit: OwnedPermit<Result<Outgoing, Error>>,
    update: Arc<SharedUpdate>,
    ids: Vec<u64>,
}

impl<'a> Fanout<'a> {
    /// `None` if a change lacks its value, which only a subscription can look up.
    pub(super) fn new(changes: Vec<&'a Change>, next_seq: u64) -> Option<Self> {
        for change in &changes {
            if change.new.is_none() && matches!(change.kind, ChangeKind::Insert | ChangeKind::Modify) {
                return None;
            }
        }
        Some(Fanout { changes, next_seq, updates: BTreeMap::new(), recipients: BTreeMap::new() })
    }

    /// Adds a subscription and charges its window. Returns false if the window or its stream's queue is full.
    pub(super) fn add(&mut self, sink: &Sink) -> bool {
        if !sink.control.has_credit() {
            return false;
        }
        let recipients = match self.recipients.entry((sink.stream, sink.format)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let Ok(permit) = sink.updates.clone().try_reserve_owned() else { return false };
                let update = self.updates.entry(sink.format);
                let update = update.or_insert_with(|| build(sink, &self.changes, self.next_seq));
                entry.insert(Recipients { permit, update: update.clone(), ids: Vec::new() })
            }
        };
        recipients.ids.push(sink.id);
        sink.control.charge(recipients.update.update.bytes);
        true
    }

    /// Queues the update for every subscription that was added.
    pub(super) fn send(self) {
        for Recipients { permit, update, ids } in self.recipients.into_values() {
            permit.send(Ok(Outgoing::Shared { update, ids }));
        }
    }
}

fn build(sink: &Sink, changes: &[&Change], next_seq: u64) -> Arc<SharedUpdate> {
    let mut events = Vec::with_capacity(changes.len());
    for &change in changes {
        events.push(sink.encode(WatchEvent { change: change.clone(), is_initial: false, dot: None }));
    }
    let position = proto::ShardPosition { next_seq, ..Default::default() };
    let update = update_of(events, position);
    Arc::new(SharedUpdate { update, encoded: Default::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::collection::{Descriptor, Kind, Paging};

    #[test]
    fn only_subscribers_that_ask_for_summaries_get_them() {
        let paging = Some(Paging { generation: 1, page_bytes: 2, root: Bytes::new() });
        let values = vec![Descriptor { kind: Kind::List, count: 3, paging }.encode()];
        let entry = proto::Entry { value: "{}".into(), values, ..Default::default() };
        let event = proto::WatchEvent { entry: Some(entry), has_value: true, ..Default::default() };
        let update = update_of(vec![event], proto::ShardPosition::default());
        let shared = SharedUpdate { update, encoded: Default::default() };
        for summaries in [AcceptedSummaries::All, AcceptedSummaries::None, AcceptedSummaries::Collections] {
            let event = proto::ShardUpdate::decode(shared.encoded(summaries)).unwrap().events.remove(0);
            assert_eq!(event.has_value, summaries != AcceptedSummaries::None);
            assert_eq!(event.entry.unwrap().value.is_empty(), !event.has_value);
        }
    }
}
