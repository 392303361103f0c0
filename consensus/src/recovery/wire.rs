//! Wire format of the unsafe recovery RPCs.
//!
//! ```text
//!   request   │ 1 │ 0: report │ lost   1: fence │ recovery (8, 8) │ lost   2: force new group │ recovery │ shard
//!             │   │ 3: traces │ from ms (8) │ to ms (8)                                    from feature version 5
//!   traces    │ 1 │ count (4) │ (shard (8) │ fresh ms (8) │ complete from ms (8) │ count (4) │ (id (24) │ trace) …) …
//!   report    │ 1 │ fenced │ nodes │ revision (8) │ unreachable: count (4), node (8), ms (8) … │ replicas: count (4) …
//!   replica   shard (8) │ replica (8) │ flags: 1 has logged │ term, index (8 each) │ committed (8) │ written ms (8)
//!             │ voters: sets (4), per set: count (4), replica (8), node (8) …
//!   fenced    │ 1 │ recovery (8, 8) │ lost │ flags: 1 metadata │ recovered shard?
//! ```
//!
//! A node list is a count (4) and an id (8) each.
//!
//! **Invariant.** Decoding never panics. Numbers are append-only.

use super::{
    NodeReport, ReplicaReport,
    traces::{ReplicaTraces, Window},
};
use crate::metadata::{RecoveredShard, RecoveryId};
use bytes::Bytes;
use kvorum_api::{LogPosition, NodeId};
use kvorum_storage::{
    codec::{
        Reader, Writer,
        field::{DecodeResult, Field, decode, encode_list},
    },
    message, record, tagged,
};
use std::{collections::BTreeSet, time::Duration};

const FORMAT: u8 = 1;

/// A request to a surviving node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RecoveryRequest {
    /// Reports its replicas, and how long these nodes have been unreachable.
    Report(BTreeSet<NodeId>),
    /// Fences these nodes off, then reports.
    Fence(RecoveryId, BTreeSet<NodeId>),
    /// Forces a new group on its metadata replica.
    ForceNewGroup(RecoveryId, RecoveredShard),
    /// Reports the transactions of this time instead of its replicas.
    Traces(Window),
}

message!(RecoveryRequest, FORMAT, "recovery request");
message!(NodeReport, FORMAT, "node report");

tagged!(RecoveryRequest {
    0 => Report { 0: lost },
    1 => Fence { 0: id, 1: lost },
    2 => ForceNewGroup { 0: id, 1: recovered },
    3 => Traces { 0: window },
});
record!(NodeReport { fenced, nodes, revision, unreachable_for as Millis, replicas });
record!(ReplicaReport { shard, replica, last as FixedSize, committed, written_ms, voters });

pub(super) fn encode_traces(replicas: &[ReplicaTraces]) -> Bytes {
    encode_list(FORMAT, replicas)
}

pub(super) fn decode_traces(bytes: Bytes) -> DecodeResult<Vec<ReplicaTraces>> {
    decode("transaction traces", bytes, FORMAT)
}

/// The layout of a duration as milliseconds in 8 bytes, saturating.
enum Millis {}

impl Field<Millis> for Duration {
    const BYTES_MIN: usize = 8;

    fn put(&self, writer: &mut Writer) {
        writer.u64(u64::try_from(self.as_millis()).unwrap_or(u64::MAX));
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok(Duration::from_millis(reader.u64()?))
    }
}

/// The layout of an optional position whose bytes follow the flag even if there is none.
enum FixedSize {}

impl Field<FixedSize> for Option<LogPosition> {
    const BYTES_MIN: usize = 17;

    fn put(&self, writer: &mut Writer) {
        self.is_some().put(writer);
        self.unwrap_or_default().put(writer);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let is_some = bool::get(reader)?;
        let position = reader.position()?;
        Ok(is_some.then_some(position))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hard_state::FencedNodes;
    use kvorum_api::{ReplicaId, ShardId, Stamp};
    use kvorum_storage::{golden::golden, mutate::raw_and_mutated};
    use proptest::{
        collection::{btree_set, vec},
        option,
        prelude::*,
    };

    fn any_nodes() -> impl Strategy<Value = BTreeSet<NodeId>> {
        btree_set(any::<u64>().prop_map(NodeId), 0..4)
    }

    fn any_id() -> impl Strategy<Value = RecoveryId> {
        any::<(u64, u64)>().prop_map(|(stamp, node)| RecoveryId { stamp: Stamp(stamp), node: NodeId(node) })
    }

    pub(crate) fn any_recovered_shard() -> impl Strategy<Value = RecoveredShard> {
        let source = option::of(any::<(u64, u64)>());
        (any::<[u64; 4]>(), source, any::<(u64, u64)>(), any::<(u32, u32)>()).prop_map(
            |([shard, successor, committed, written_ms], source, (term, index), (voters, lost))| RecoveredShard {
                shard: ShardId(shard),
                source: source.map(|(source, node)| (ReplicaId(source), NodeId(node))),
                successor: ReplicaId(successor),
                last: LogPosition { term, index },
                committed,
                written_ms,
                voters,
                lost,
            },
        )
    }

    fn any_fenced_nodes() -> impl Strategy<Value = FencedNodes> {
        (any_id(), any_nodes(), option::of(any_recovered_shard())).prop_map(|(id, lost, metadata)| FencedNodes {
            id,
            lost,
            metadata,
        })
    }

    fn any_replica_report() -> impl Strategy<Value = ReplicaReport> {
        let voter = any::<(u64, u64)>().prop_map(|(replica, node)| (ReplicaId(replica), NodeId(node)));
        (any::<[u64; 4]>(), option::of(any::<(u64, u64)>()), vec(vec(voter, 0..4), 0..3)).prop_map(
            |([shard, replica, committed, written_ms], last, voters)| ReplicaReport {
                shard: ShardId(shard),
                replica: ReplicaId(replica),
                last: last.map(|(term, index)| LogPosition { term, index }),
                committed,
                written_ms,
                voters,
            },
        )
    }

    fn any_node_report() -> impl Strategy<Value = NodeReport> {
        let silence = vec(any::<(u64, u64)>(), 0..4);
        (any_fenced_nodes(), any_nodes(), any::<u64>(), silence, vec(any_replica_report(), 0..4)).prop_map(
            |(fenced, nodes, revision, silence, replicas)| NodeReport {
                fenced,
                nodes,
                revision,
                unreachable_for: silence
                    .into_iter()
                    .map(|(node, ms)| (NodeId(node), Duration::from_millis(ms)))
                    .collect(),
                replicas,
            },
        )
    }

    proptest! {
        #[test]
        fn requests_fenced_nodes_and_reports_round_trip(
            (id, lost, recovered) in (any_id(), any_nodes(), any_recovered_shard()),
            fenced in any_fenced_nodes(),
            report in any_node_report(),
        ) {
            for request in [
                RecoveryRequest::Report(lost.clone()),
                RecoveryRequest::Fence(id, lost),
                RecoveryRequest::ForceNewGroup(id, recovered),
            ] {
                prop_assert_eq!(RecoveryRequest::decode(request.encode()).unwrap(), request);
            }
            prop_assert_eq!(FencedNodes::decode(fenced.encode()).unwrap(), fenced);
            prop_assert_eq!(NodeReport::decode(report.encode()).unwrap(), report);
        }
    }

    /// The fenced nodes are stored in the journal, so this format must stay readable.
    #[test]
    fn format_1_golden_bytes() {
        let id = RecoveryId { stamp: Stamp(3), node: NodeId(4) };
        let fenced = FencedNodes { id, lost: BTreeSet::from([NodeId(5)]), metadata: None };
        let expected =
            [&[1][..], &3_u64.to_be_bytes(), &4_u64.to_be_bytes(), &1_u32.to_be_bytes(), &5_u64.to_be_bytes(), &[0]];
        assert_eq!(fenced.encode(), expected.concat());
    }

    #[test]
    fn request_and_report_golden_bytes() {
        let id = RecoveryId { stamp: Stamp(3), node: NodeId(4) };
        let lost = BTreeSet::from([NodeId(5)]);
        let last = LogPosition { term: 6, index: 90 };
        let recovered = RecoveredShard {
            shard: ShardId(7),
            source: None,
            successor: ReplicaId(9),
            last,
            committed: 80,
            written_ms: 70,
            voters: 3,
            lost: 2,
        };
        let shard = "u64:7 0 u64:9 u64:6 u64:90 u64:80 u64:70 u32:3 u32:2";
        for (request, words) in [
            (RecoveryRequest::Report(lost.clone()), "1 0 u32:1 u64:5".to_owned()),
            (RecoveryRequest::Fence(id, lost.clone()), "1 1 u64:3 u64:4 u32:1 u64:5".to_owned()),
            (RecoveryRequest::ForceNewGroup(id, recovered), format!("1 2 u64:3 u64:4 {shard}")),
        ] {
            assert_eq!(request.encode(), golden(&words), "{request:?}");
        }
        let logged = ReplicaReport {
            shard: ShardId(7),
            replica: ReplicaId(8),
            last: Some(last),
            committed: 80,
            written_ms: 70,
            voters: vec![vec![(ReplicaId(8), NodeId(1))]],
        };
        let report = NodeReport {
            fenced: FencedNodes { id, lost, metadata: Some(recovered) },
            nodes: [NodeId(1)].into(),
            revision: 2,
            unreachable_for: [(NodeId(5), Duration::from_secs(1))].into(),
            replicas: vec![logged, ReplicaReport::default()],
        };
        let bytes = golden(&format!(
            "1  u64:3 u64:4 u32:1 u64:5 1 {shard}  u32:1 u64:1  u64:2  u32:1 u64:5 u64:1000  u32:2
             u64:7 u64:8 1 u64:6 u64:90 u64:80 u64:70 u32:1 u32:1 u64:8 u64:1
             u64:0 u64:0 0 u64:0 u64:0 u64:0 u64:0 u32:0"
        ));
        assert_eq!(report.encode(), bytes);
        assert_eq!(NodeReport::decode(bytes), Ok(report));
    }

    #[test]
    fn traces_golden_bytes() {
        let request = RecoveryRequest::Traces(Window { from_ms: 4, to_ms: 5 });
        assert_eq!(request.encode(), [&[1, 3][..], &4_u64.to_be_bytes(), &5_u64.to_be_bytes()].concat());
        assert_eq!(RecoveryRequest::decode(request.encode()).unwrap(), request);
        let keys = vec!["k".into()];
        let trace = crate::recovery::traces::Trace { time_ms: 9, is_in_doubt: true, primary: None, keys };
        let traces = vec![(kvorum_storage::txn::TxnId(kvorum_api::Version::default()), trace)];
        let replicas = [ReplicaTraces { shard: ShardId(6), fresh_ms: 7, complete_from_ms: 8, traces }];
        let one = [0, 0, 0, 1];
        let [six, seven, eight, nine] = [6_u64, 7, 8, 9].map(u64::to_be_bytes);
        let expected = [&[1][..], &one, &six, &seven, &eight, &one, &[0; 24], &nine, &[1, 0], &one, &one, b"k"];
        assert_eq!(encode_traces(&replicas), expected.concat());
        assert_eq!(decode_traces(encode_traces(&replicas)).unwrap(), replicas);
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let lost = BTreeSet::from([NodeId(5)]);
        let replica_report =
            ReplicaReport { voters: vec![vec![(ReplicaId(1), NodeId(2))]], ..ReplicaReport::default() };
        let report = NodeReport { nodes: lost.clone(), replicas: vec![replica_report], ..NodeReport::default() };
        let valid = [RecoveryRequest::Report(lost).encode(), FencedNodes::default().encode(), report.encode()];
        bolero::check!().with_iterations(1_000).with_max_len(120).for_each(|input: &[u8]| {
            for bytes in valid.iter().flat_map(|valid| raw_and_mutated(valid, input)) {
                if let Ok(request) = RecoveryRequest::decode(bytes.clone()) {
                    assert_eq!(RecoveryRequest::decode(request.encode()).unwrap(), request);
                }
                if let Ok(fenced) = FencedNodes::decode(bytes.clone()) {
                    assert_eq!(FencedNodes::decode(fenced.encode()).unwrap(), fenced);
                }
                if let Ok(report) = NodeReport::decode(bytes) {
                    assert_eq!(NodeReport::decode(report.encode()).unwrap(), report);
                }
            }
        });
    }
}
