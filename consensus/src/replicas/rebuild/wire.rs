//! The messages with which a damaged replica fetches rows from another.

use crate::{
    net::{
        peers::{CallError, MessageKind, Outgoing},
        transport::Lane,
    },
    shared::{config::ReplicaRow, context::NodeContext},
};
use bytes::Bytes;
use kvorum_api::{LogPosition, ReplicaId, ShardId};
use kvorum_storage::{codec::field::Plain, message, record, tagged};
use std::time::Duration;

const FORMAT: u8 = 1;

/// The time for one reply, which has up to a few MiB.
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FetchRequest {
    /// CP: a chunk of a snapshot. Number 0 takes the snapshot, at `applied_min` or later.
    Chunk { session: u64, number: u64, applied_min: Option<LogPosition> },
    /// AP: the first rows of a range.
    Rows { start: Bytes, end: Option<Bytes> },
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ChunkReply {
    /// The sender's current term.
    pub(super) term: u64,
    /// `None` after the last.
    pub(super) chunk: Option<Bytes>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct RowsReply {
    /// An encoded `ApRecord`.
    pub(super) record: Bytes,
    /// Where its rows end.
    pub(super) end: Option<Bytes>,
    /// Whether a crash may have cost the sender writes that it has acknowledged.
    pub(super) needs_repair: bool,
}

tagged!(FetchRequest { 0 => Chunk { session, number, applied_min as Plain }, 1 => Rows { start, end } });
record!(ChunkReply { term, chunk });
record!(RowsReply { record, end, needs_repair });
message!(FetchRequest, FORMAT, "request for rows");
message!(ChunkReply, FORMAT, "fetched chunk");
message!(RowsReply, FORMAT, "fetched rows");

impl FetchRequest {
    pub(super) async fn send(
        &self,
        context: &NodeContext,
        shard: ShardId,
        from: ReplicaId,
        to: &ReplicaRow,
    ) -> Result<Bytes, CallError> {
        let request = Outgoing {
            to: to.node,
            lane: Lane::Bulk,
            group: shard.into(),
            from_replica: from,
            to_replica: to.replica,
            kind: MessageKind::FetchRows,
            payload: self.encode(),
            timeout: FETCH_TIMEOUT,
        };
        context.peers.call(request).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::golden::golden;

    #[test]
    fn messages_have_golden_bytes() {
        let applied_min = Some(LogPosition { term: 4, index: 5 });
        let key = || Bytes::from_static(&[7]);
        for (request, bytes) in [
            (FetchRequest::Chunk { session: 2, number: 3, applied_min }, "1 0 u64:2 u64:3 1 u64:4 u64:5"),
            (FetchRequest::Rows { start: key(), end: None }, "1 1 u32:1 7 0"),
        ] {
            assert_eq!(request.encode(), golden(bytes));
            assert_eq!(FetchRequest::decode(golden(bytes)), Ok(request));
        }
        assert_eq!(ChunkReply { term: 2, chunk: Some(key()) }.encode(), golden("1 u64:2 1 u32:1 7"));
        assert_eq!(RowsReply { record: key(), end: None, needs_repair: true }.encode(), golden("1 u32:1 7 0 1"));
    }
}
