//! The Pub/Sub messages between nodes. `docs/internals/peers.md` lists their bytes.

use crate::publication::{Kind, Message, Publication};
use bytes::Bytes;
use kvorum_api::{NodeId, StartCount};
use kvorum_storage::{message, record, tagged};
use std::{collections::BTreeSet, sync::Arc};

const FORMAT: u8 = 1;

/// A place among the messages from one node to another. Each run of the sender counts from 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub start: StartCount,
    pub number: u64,
}

/// Consecutive messages. Without any, it only states the sender's position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    pub from: NodeId,
    pub first: Position,
    /// The receiver has answered for the numbers below this, perhaps in an earlier run.
    pub confirmed: u64,
    pub messages: Vec<Arc<Message>>,
}

/// The answer to a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// One count for each message that was handled. The sender sends the rest again.
    pub receivers: Vec<u64>,
    /// Whether the receiver has no subscribers, and grants an idle lease.
    pub is_idle: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection {
    All,
    Matching(Bytes),
    Named(BTreeSet<Bytes>),
}

/// A request for the subscriptions of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    pub kind: Kind,
    /// The keyspaces and prefixes that the caller may read. An empty keyspace stands for all.
    pub scopes: Vec<(String, Bytes)>,
    pub selection: Selection,
}

/// The subscribers of one name in one keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub keyspace: String,
    pub name: Bytes,
    pub subscribers: u64,
}

/// The answer to a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listing {
    Rows(Vec<Row>),
    TooLarge,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Deliver(Batch),
    /// This node is about to have a subscriber. The answer is the position of the next message to it.
    EndLease(NodeId),
    List(Query),
}

tagged!(Kind { 0 => Channel {}, 1 => Pattern {}, 2 => Shard {} });
record!(Message { kind, keyspace, audience, channel, payload });
record!(Publication { reply, message } skip { command: 0, db: 0 });
record!(Position { start, number });
record!(Batch { from, first, confirmed, messages });
record!(Receipt { receivers, is_idle });
tagged!(Selection { 0 => All {}, 1 => Matching { 0: pattern }, 2 => Named { 0: names } });
record!(Query { kind, scopes, selection });
record!(Row { keyspace, name, subscribers });
tagged!(Listing { 0 => Rows { 0: rows }, 1 => TooLarge {} });
tagged!(Request { 0 => Deliver { 0: batch }, 1 => EndLease { 0: node }, 2 => List { 0: query } });

message!(Request, FORMAT, "Pub/Sub request");
message!(Receipt, FORMAT, "Pub/Sub receipt");
message!(Position, FORMAT, "Pub/Sub position");
message!(Listing, FORMAT, "Pub/Sub listing");

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    fn batch(payloads: Vec<Vec<u8>>) -> Request {
        let message = |payload: Vec<u8>| Message {
            kind: Kind::Shard,
            keyspace: "a".to_owned(),
            audience: vec!["b".to_owned()],
            channel: Bytes::from_static(b"c"),
            payload: payload.into(),
        };
        let messages = payloads.into_iter().map(message).map(Arc::new).collect();
        let first = Position { start: StartCount(3), number: 5 };
        Request::Deliver(Batch { from: NodeId(2), first, confirmed: 4, messages })
    }

    #[test]
    fn golden_bytes() {
        let scopes = vec![("a".to_owned(), Bytes::from_static(b"b"))];
        let query = Query { kind: Kind::Channel, scopes, selection: Selection::Matching(Bytes::from_static(b"*")) };
        let row = Row { keyspace: "a".to_owned(), name: Bytes::from_static(b"c"), subscribers: 2 };
        let cases = [
            (
                batch(vec![b"d".to_vec()]).encode(),
                "01 00 0000000000000002 0000000000000003 0000000000000005 0000000000000004 00000001 02 0000000161 \
                 00000001 0000000162 0000000163 0000000164",
            ),
            (Request::EndLease(NodeId(2)).encode(), "01 01 0000000000000002"),
            (Request::List(query).encode(), "01 02 00 00000001 0000000161 0000000162 01 000000012a"),
            (Receipt { receivers: vec![7], is_idle: true }.encode(), "01 00000001 0000000000000007 01"),
            (Position { start: StartCount(3), number: 5 }.encode(), "01 0000000000000003 0000000000000005"),
            (Listing::Rows(vec![row]).encode(), "01 00 00000001 0000000161 0000000163 0000000000000002"),
            (Listing::TooLarge.encode(), "01 01"),
        ];
        for (bytes, expected) in cases {
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(hex, expected.replace(' ', ""));
        }
    }

    #[test]
    fn fuzz_a_decoded_request_survives_a_round_trip() {
        bolero::check!().with_iterations(5_000).with_max_len(64).for_each(|input: &[u8]| {
            let small = input.iter().map(|byte| byte % 8 / 3);
            let bytes: Bytes = std::iter::once(FORMAT).chain(small).collect();
            drop(Receipt::decode(bytes.clone()));
            drop(Listing::decode(bytes.clone()));
            if let Ok(request) = Request::decode(bytes) {
                assert_eq!(Request::decode(request.encode()).unwrap(), request);
            }
        });
    }

    proptest! {
        #[test]
        fn batch_round_trips(payloads in vec(vec(any::<u8>(), 0..20), 0..5)) {
            let request = batch(payloads);
            prop_assert_eq!(Request::decode(request.encode()).unwrap(), request);
        }
    }
}
