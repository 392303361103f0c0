//! Carries a watch in version order in the messages of `ShardWatch`.

use super::{CommitOrder, OrderedPosition, ShardCommit};
use crate::{Actor, NodeId, Stamp, StartCount, Version, proto};
use prost::Message as _;

/// Begins no version vector, so a node that does not know this kind of watch refuses the position.
const PREFIX: [u8; 2] = [0xff, 0xff];

fn version_to_proto(version: Version) -> proto::Version {
    proto::Version { stamp: version.stamp.0, node: version.actor.node.0, start: version.actor.start.0 }
}

fn version_from_proto(version: proto::Version) -> Version {
    let actor = Actor { node: NodeId(version.node), start: StartCount(version.start) };
    Version { stamp: Stamp(version.stamp), actor }
}

impl From<CommitOrder> for proto::CommitOrder {
    fn from(order: CommitOrder) -> Self {
        proto::CommitOrder {
            version: Some(version_to_proto(order.version)),
            transaction: order.transaction.map(version_to_proto),
            shard: order.shard,
            seq: order.seq,
        }
    }
}

impl From<proto::CommitOrder> for CommitOrder {
    fn from(order: proto::CommitOrder) -> Self {
        CommitOrder {
            version: version_from_proto(order.version.unwrap_or_default()),
            transaction: order.transaction.map(version_from_proto),
            shard: order.shard,
            seq: order.seq,
        }
    }
}

impl OrderedPosition {
    /// The protocol's form, with the fields of `state` that are not part of the position.
    #[must_use]
    pub fn to_proto(&self, state: proto::OrderedState) -> proto::ShardPosition {
        let after = Some(self.after.into());
        let state = proto::OrderedState { after, start: self.start.0, expiry_seq: self.expiry_seq, ..state };
        let delivered = [&PREFIX[..], &state.encode_to_vec()[..]].concat().into();
        proto::ShardPosition { next_seq: self.next_seq, delivered, ..Default::default() }
    }

    /// Reads the protocol's form; `None` if it is damaged, or that of a plain watch.
    #[must_use]
    pub fn from_proto(position: &proto::ShardPosition) -> Option<(Self, proto::OrderedState)> {
        let state = proto::OrderedState::decode(position.delivered.strip_prefix(&PREFIX[..])?).ok()?;
        let position = OrderedPosition {
            after: state.after?.into(),
            start: Stamp(state.start),
            next_seq: position.next_seq,
            expiry_seq: state.expiry_seq,
        };
        Some((position, state))
    }
}

impl<T> ShardCommit<T> {
    /// Everything but its changes.
    #[must_use]
    pub fn header(&self) -> proto::OrderedCommit {
        let events = self.changes.len() as u32;
        proto::OrderedCommit { order: Some(self.order.into()), events, expiry_seq: self.expiry_seq }
    }

    /// Groups an update's events; `None` if the headers do not fit them.
    #[must_use]
    pub fn group(headers: &[proto::OrderedCommit], events: Vec<T>) -> Option<Vec<Self>> {
        if headers.iter().map(|header| u64::from(header.events)).sum::<u64>() != events.len() as u64 {
            return None;
        }
        let mut events = events.into_iter();
        let mut commits = Vec::with_capacity(headers.len());
        for header in headers {
            let changes = events.by_ref().take(header.events as usize).collect();
            commits.push(ShardCommit { order: header.order?.into(), expiry_seq: header.expiry_seq, changes });
        }
        Some(commits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::WatchPosition;

    #[test]
    fn position_round_trips_and_is_no_plain_position() {
        let after = CommitOrder { transaction: Some(Version::default()), seq: 2, ..CommitOrder::end_of(Stamp(7)) };
        let position = OrderedPosition { after, start: Stamp(3), next_seq: 4, expiry_seq: 5 };
        let sent = position.to_proto(proto::OrderedState { resolved_every_ms: 6, ..Default::default() });
        let (read, state) = OrderedPosition::from_proto(&sent).unwrap();
        assert_eq!((read, state.resolved_every_ms), (position, 6));
        assert_eq!(WatchPosition::from_proto(&sent), None);
        assert_eq!(OrderedPosition::from_proto(&proto::ShardPosition::default()), None);
    }

    #[test]
    fn headers_must_cover_exactly_the_events() {
        let commit = ShardCommit { order: CommitOrder::end_of(Stamp(7)), expiry_seq: Some(1), changes: vec!['a', 'b'] };
        let headers = [commit.header()];
        assert_eq!(ShardCommit::group(&headers, vec!['a', 'b']), Some(vec![commit]));
        assert_eq!(ShardCommit::group(&headers, vec!['a']), None);
        assert_eq!(ShardCommit::group(&headers, vec!['a', 'b', 'c']), None);
    }
}
