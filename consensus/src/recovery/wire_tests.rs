//! Round-trip, fuzz and golden-bytes tests of the recovery wire format.

use super::*;
use kvorum_api::{LogPosition, Stamp};
use kvorum_storage::mutate::raw_and_mutated;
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
            unreachable_for: silence.into_iter().map(|(node, ms)| (NodeId(node), Duration::from_millis(ms))).collect(),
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
        for request in [RecoveryRequest::Report(lost.clone()), RecoveryRequest::Fence(id, lost), RecoveryRequest::ForceNewGroup(id, recovered)] {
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
fn fuzz_decode_rejects_or_round_trips() {
    let lost = BTreeSet::from([NodeId(5)]);
    let replica_report = ReplicaReport { voters: vec![vec![(ReplicaId(1), NodeId(2))]], ..ReplicaReport::default() };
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
