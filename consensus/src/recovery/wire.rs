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
use crate::{
    hard_state::{fenced_nodes, put_fenced_nodes},
    metadata::{
        RecoveredShard, RecoveryId,
        codec::{nodes, put_nodes, put_recovered_shard, put_recovery_id, recovered_shard, recovery_id},
    },
};
use bytes::Bytes;
use kvorum_api::{NodeId, ReplicaId, ShardId};
use kvorum_storage::{
    StorageError,
    codec::{Reader, Writer, field::Field},
};
use std::{collections::BTreeSet, time::Duration};

const FORMAT: u8 = 1;

const HAS_LOGGED: u8 = 1;

/// Minimum encoded size of a replica report.
const REPLICA_REPORT_BYTES_MIN: usize = 53;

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

impl RecoveryRequest {
    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 64);
        match self {
            RecoveryRequest::Report(lost) => {
                writer.u8(0);
                put_nodes(&mut writer, lost);
            }
            RecoveryRequest::Fence(id, lost) => {
                writer.u8(1);
                put_recovery_id(&mut writer, *id);
                put_nodes(&mut writer, lost);
            }
            RecoveryRequest::ForceNewGroup(id, recovered) => {
                writer.u8(2);
                put_recovery_id(&mut writer, *id);
                put_recovered_shard(&mut writer, recovered);
            }
            RecoveryRequest::Traces(window) => {
                writer.u8(3);
                window.put(&mut writer);
            }
        }
        writer.finish()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("recovery request", bytes, FORMAT)?;
        let request = match reader.u8()? {
            0 => RecoveryRequest::Report(nodes(&mut reader)?),
            1 => RecoveryRequest::Fence(recovery_id(&mut reader)?, nodes(&mut reader)?),
            2 => RecoveryRequest::ForceNewGroup(recovery_id(&mut reader)?, recovered_shard(&mut reader)?),
            3 => RecoveryRequest::Traces(Window::get(&mut reader)?),
            other => return Err(reader.format_error(format!("request {other}"))),
        };
        reader.end()?;
        Ok(request)
    }
}

impl NodeReport {
    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 128 + self.replicas.len() * 128);
        put_fenced_nodes(&mut writer, &self.fenced);
        put_nodes(&mut writer, &self.nodes);
        writer.u64(self.revision);
        writer.count(self.unreachable_for.len());
        for (node, silence) in &self.unreachable_for {
            writer.u64(node.0);
            writer.u64(u64::try_from(silence.as_millis()).unwrap_or(u64::MAX));
        }
        writer.count(self.replicas.len());
        self.replicas.iter().for_each(|report| put_replica_report(&mut writer, report));
        writer.finish()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("node report", bytes, FORMAT)?;
        let fenced = fenced_nodes(&mut reader)?;
        let nodes = nodes(&mut reader)?;
        let revision = reader.u64()?;
        let silence = (0..reader.count(16)?).map(|_| {
            let node = NodeId(reader.u64()?);
            Ok((node, Duration::from_millis(reader.u64()?)))
        });
        let silence = silence.collect::<Result<_, StorageError>>()?;
        let replicas = (0..reader.count(REPLICA_REPORT_BYTES_MIN)?).map(|_| replica_report(&mut reader));
        let replicas = replicas.collect::<Result<_, _>>()?;
        reader.end()?;
        Ok(NodeReport { fenced, nodes, revision, unreachable_for: silence, replicas })
    }
}

pub(super) fn encode_traces(replicas: &[ReplicaTraces]) -> Bytes {
    let mut writer = Writer::new(FORMAT, 1_024);
    writer.count(replicas.len());
    replicas.iter().for_each(|replica| replica.put(&mut writer));
    writer.finish()
}

pub(super) fn decode_traces(bytes: Bytes) -> Result<Vec<ReplicaTraces>, StorageError> {
    let mut reader = Reader::open("transaction traces", bytes, FORMAT)?;
    let replicas = Field::get(&mut reader)?;
    reader.end()?;
    Ok(replicas)
}

fn put_replica_report(writer: &mut Writer, report: &ReplicaReport) {
    writer.u64(report.shard.0);
    writer.u64(report.replica.0);
    writer.u8(if report.last.is_some() { HAS_LOGGED } else { 0 });
    writer.position(report.last.unwrap_or_default());
    writer.u64(report.committed);
    writer.u64(report.written_ms);
    writer.count(report.voters.len());
    for set in &report.voters {
        writer.count(set.len());
        for (replica, node) in set {
            writer.u64(replica.0);
            writer.u64(node.0);
        }
    }
}

fn replica_report(reader: &mut Reader) -> Result<ReplicaReport, StorageError> {
    let shard = ShardId(reader.u64()?);
    let replica = ReplicaId(reader.u64()?);
    let has_logged = reader.flags(HAS_LOGGED)? & HAS_LOGGED != 0;
    let last = Some(reader.position()?).filter(|_| has_logged);
    let committed = reader.u64()?;
    let written_ms = reader.u64()?;
    let voter = |reader: &mut Reader| Ok((ReplicaId(reader.u64()?), NodeId(reader.u64()?)));
    let set = |reader: &mut Reader| (0..reader.count(16)?).map(|_| voter(reader)).collect::<Result<Vec<_>, _>>();
    let voters = (0..reader.count(4)?).map(|_| set(reader)).collect::<Result<_, StorageError>>()?;
    Ok(ReplicaReport { shard, replica, last, committed, written_ms, voters })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hard_state::FencedNodes;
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
