//! Round-trip, fuzz and golden-bytes tests of the metadata wire format.

use super::{
    super::codec::tests::{
        any_ack, any_images, any_level, any_merge, any_node_state, any_origin, any_recovery, any_row,
    },
    *,
};
use crate::metadata::{ClusterVersion, KeyspaceSpec, OperatorResult, OperatorSpec, PlannedMove, Recovery, Row, RowKey};
use kvorum_api::{KeyspaceId, Mode, ReplicaId, ShardId, Sharding};
use kvorum_storage::mutate::raw_and_mutated;
use proptest::{collection::vec, option, prelude::*};

fn any_keyspace_spec() -> impl Strategy<Value = KeyspaceSpec> {
    let shape = (option::of(any::<bool>()), option::of(any::<bool>()), any::<Option<u32>>(), any::<Option<u32>>());
    let points = vec(vec(any::<u8>(), 0..5).prop_map(Bytes::from), 0..4);
    let (ack, images) =
        ((option::of(any_ack()), option::of(any_merge()), any::<Option<u32>>()), option::of(any_images()));
    let rest = (option::of(any_level()), any::<Option<u64>>(), images, any::<Option<bool>>(), ack);
    (shape, points, rest).prop_map(|((mode, sharding, shards, replicas), split_at, rest)| KeyspaceSpec {
        mode: mode.map(|is_cp| if is_cp { Mode::Cp } else { Mode::Ap }),
        sharding: sharding.map(|is_hash| if is_hash { Sharding::Hash } else { Sharding::Range }),
        shards,
        split_at,
        replicas,
        read_level: rest.0,
        value_bytes_max: rest.1,
        images: rest.2,
        has_leases: rest.3,
        write_ack: rest.4.0,
        merge: rest.4.1,
        interval_ms: rest.4.2,
        options: crate::metadata::OptionsSpec {
            drop_changelog: sharding == Some(true),
            columnar: mode,
            schema: shards.map(|shards| shards.to_string()),
            row_cache: replicas.and_then(|number| kvorum_api::RowCachePolicy::from_number(number as u8 % 4)),
        },
    })
}

fn any_operator_spec() -> impl Strategy<Value = OperatorSpec> {
    let node = || any::<u64>().prop_map(NodeId);
    prop_oneof![
        (node(), node()).prop_map(|(from, to)| OperatorSpec::Move { from, to }),
        node().prop_map(OperatorSpec::Add),
        node().prop_map(OperatorSpec::Remove),
        node().prop_map(OperatorSpec::Lead),
    ]
}

fn any_operator_result() -> impl Strategy<Value = OperatorResult> {
    prop_oneof![Just(OperatorResult::Done), Just(OperatorResult::Cancelled), ".{0,5}".prop_map(OperatorResult::Failed)]
}

fn any_command() -> impl Strategy<Value = MetadataCommand> {
    let location = (".{0,5}", ".{0,5}", ".{0,5}");
    prop_oneof![
        (".{0,5}", any_keyspace_spec()).prop_map(|(name, spec)| MetadataCommand::CreateKeyspace { name, spec }),
        (".{0,5}", any_keyspace_spec()).prop_map(|(name, spec)| MetadataCommand::AlterKeyspace { name, spec }),
        ".{0,5}".prop_map(|name| MetadataCommand::DropKeyspace { name }),
        (any::<u128>(), location).prop_map(|(directory, (client, peer, zone))| MetadataCommand::Join {
            directory,
            client,
            peer,
            zone
        }),
        (any::<u64>(), location, any::<u32>(), ".{0,5}").prop_map(|(node, (client, peer, zone), version, build)| {
            MetadataCommand::Announce {
                node: NodeId(node),
                client,
                peer,
                zone,
                feature_version: ClusterVersion(version),
                build,
            }
        }),
        (any::<u64>(), any_operator_spec(), any_origin(), ".{0,5}").prop_map(|(shard, spec, origin, cause)| {
            MetadataCommand::Operate { shard: ShardId(shard), spec, origin, cause }
        }),
        any::<u64>().prop_map(|id| MetadataCommand::CancelOperator { operator: OperatorId(id) }),
        (any::<u64>(), any_operator_result())
            .prop_map(|(id, result)| MetadataCommand::OperatorEnded { operator: OperatorId(id), result }),
        (any::<u64>(), any_node_state())
            .prop_map(|(node, state)| MetadataCommand::SetNodeState { node: NodeId(node), state }),
        any::<u32>().prop_map(|version| MetadataCommand::RaiseFeatureVersion {
            feature_version: Some(version).filter(|version| *version > 0).map(ClusterVersion),
        }),
        (any_recovery(), vec(any::<(u64, u64)>(), 0..3), option::of(vec(any::<u8>(), 0..5))).prop_map(
            |(row, metadata, known)| {
                let metadata = metadata.into_iter().map(|(replica, node)| (ReplicaId(replica), NodeId(node))).collect();
                MetadataCommand::Recover(Box::new(Recovery { row, metadata, newest_known_map: known.map(Bytes::from) }))
            }
        ),
        vec(any::<u64>().prop_map(ShardId), 0..5).prop_map(|shards| MetadataCommand::ShardsReady { shards }),
    ]
}

fn any_response() -> impl Strategy<Value = MetadataResponse> {
    let unavailable = (".{0,5}", any::<bool>()).prop_map(|(why, is_known)| AdminError::Unavailable {
        why,
        effect: if is_known { Effect::None } else { Effect::Unknown },
    });
    let error = prop_oneof![
        (0..FIELDS.len(), ".{0,5}").prop_map(|(field, problem)| AdminError::Invalid { field: FIELDS[field], problem }),
        ".{0,5}".prop_map(|what| AdminError::Exists { what }),
        ".{0,5}".prop_map(|what| AdminError::NotFound { what }),
        Just(AdminError::WrongKey),
        unavailable,
    ];
    let reply = (any::<u64>(), any::<Option<u32>>(), any::<Option<u64>>()).prop_map(|(revision, keyspace, node)| {
        let operator = node.map(OperatorId);
        MetadataReply { revision, keyspace: keyspace.map(KeyspaceId), node: node.map(NodeId), operator }
    });
    let planned_move = (any::<u64>(), any_operator_spec(), any::<Option<u64>>(), any::<(u32, u32)>()).prop_map(
        |(shard, spec, bytes, (tolerance_before, tolerance_during))| PlannedMove {
            shard: ShardId(shard),
            spec,
            bytes,
            tolerance_before,
            tolerance_during,
        },
    );
    prop_oneof![
        Just(MetadataResponse::IsLeader),
        any::<Option<u64>>().prop_map(|leader| MetadataResponse::NotLeader(leader.map(NodeId))),
        reply.prop_map(|reply| MetadataResponse::CommandResult(CommandResult::Done(reply))),
        error.prop_map(|error| MetadataResponse::CommandResult(CommandResult::Refused(error))),
        ".{0,5}".prop_map(|why| MetadataResponse::CommandResult(CommandResult::NotDone(why))),
        ".{0,5}".prop_map(|why| MetadataResponse::CommandResult(CommandResult::Unknown(why))),
        (vec(planned_move, 0..4), vec(".{0,5}", 0..3))
            .prop_map(|(moves, blocked)| MetadataResponse::DryRun(DryRun { moves, blocked })),
        vec(any::<(u64, u64)>(), 0..5).prop_map(|sizes| {
            MetadataResponse::ShardSizes(sizes.into_iter().map(|(shard, bytes)| (ShardId(shard), bytes)).collect())
        }),
    ]
}

fn any_update() -> impl Strategy<Value = MapUpdate> {
    let edit = (any_row(), any::<bool>())
        .prop_map(|(row, is_put)| if is_put { RowEdit::Put(row) } else { RowEdit::Remove(row.key()) });
    let page = (any::<u64>(), any::<u64>(), vec(any::<u8>(), 0..9));
    prop_oneof![
        Just(MapUpdate::Nothing),
        (any::<u64>(), vec(edit, 0..6)).prop_map(|(revision, edits)| MapUpdate::Edits(revision, edits)),
        page.prop_map(|(revision, total, bytes)| MapUpdate::Page { revision, total, bytes: Bytes::from(bytes) }),
    ]
}

proptest! {
    #[test]
    fn request_round_trips(command in any_command(), ms in any::<u32>()) {
        let request = MetadataRequest::Execute(command, Duration::from_millis(ms.into()));
        let MetadataRequest::Execute(command, _) = request.clone() else { unreachable!("just made") };
        prop_assert_eq!(MetadataRequest::decode(request.encode()).unwrap(), request);
        for request in [MetadataRequest::DryRun(command), MetadataRequest::GetLeader, MetadataRequest::ShardSizes] {
            prop_assert_eq!(MetadataRequest::decode(request.encode()).unwrap(), request);
        }
    }

    #[test]
    fn response_round_trips(response in any_response()) {
        prop_assert_eq!(MetadataResponse::decode(response.encode()).unwrap(), response);
    }

    #[test]
    fn sync_request_round_trips(
        revision in any::<u64>(), serial in any::<u64>(), page in any::<Option<(u64, u64)>>()
    ) {
        let sync = SyncRequest { revision, serial, page };
        prop_assert_eq!(SyncRequest::decode(sync.encode()).unwrap(), sync);
    }

    #[test]
    fn map_update_round_trips(update in any_update()) {
        prop_assert_eq!(MapUpdate::decode(update.encode()).unwrap(), update);
    }
}

/// Includes a valid format and tag followed by arbitrary bytes.
#[test]
fn fuzz_decode_rejects_or_round_trips() {
    let spec =
        KeyspaceSpec { mode: Some(Mode::Cp), shards: Some(3), split_at: vec!["m".into()], ..KeyspaceSpec::default() };
    let join =
        MetadataCommand::Join { directory: 1, client: "client".into(), peer: "peer".into(), zone: "zone".into() };
    let reply = MetadataReply { revision: 1, keyspace: Some(KeyspaceId(2)), node: None, operator: None };
    let invalid = AdminError::Invalid { field: FIELDS[0], problem: "problem".into() };
    let valid = [
        MetadataRequest::Execute(
            MetadataCommand::CreateKeyspace { name: "name".into(), spec },
            Duration::from_millis(7),
        )
        .encode(),
        MetadataRequest::Execute(join, Duration::from_millis(7)).encode(),
        MetadataResponse::CommandResult(CommandResult::Done(reply)).encode(),
        MetadataResponse::CommandResult(CommandResult::Refused(invalid)).encode(),
        SyncRequest { revision: 2, serial: 3, page: Some((4, 5)) }.encode(),
        MapUpdate::Edits(6, vec![RowEdit::Put(Row::Metadata(Vec::new())), RowEdit::Remove(RowKey::Counters)]).encode(),
        MapUpdate::Page { revision: 1, total: 2, bytes: Bytes::from_static(b"x") }.encode(),
    ];
    bolero::check!().with_iterations(2_000).with_max_len(200).for_each(|input: &[u8]| {
        let of_a_kind = Bytes::from([&[FORMAT, input.len() as u8 % 7], input].concat());
        for bytes in valid.iter().flat_map(|valid| raw_and_mutated(valid, input)).chain([of_a_kind]) {
            if let Ok(request) = MetadataRequest::decode(bytes.clone()) {
                assert_eq!(MetadataRequest::decode(request.encode()).unwrap(), request);
            }
            if let Ok(response) = MetadataResponse::decode(bytes.clone()) {
                assert_eq!(MetadataResponse::decode(response.encode()).unwrap(), response);
            }
            if let Ok(sync) = SyncRequest::decode(bytes.clone()) {
                assert_eq!(sync.encode(), bytes);
            }
            if let Ok(update) = MapUpdate::decode(bytes) {
                assert_eq!(MapUpdate::decode(update.encode()).unwrap(), update);
            }
        }
    });
}

#[test]
fn format_2_golden_bytes() {
    let drop =
        MetadataRequest::Execute(MetadataCommand::DropKeyspace { name: "k".to_owned() }, Duration::from_millis(258));
    assert_eq!(drop.encode(), &[2, 1, 0, 0, 1, 2, 3, 0, 0, 0, 1, b'k'][..]);
    let not_leader = MetadataResponse::NotLeader(Some(NodeId(7)));
    assert_eq!(not_leader.encode(), &[2, 1, 1, 0, 0, 0, 0, 0, 0, 0, 7][..]);
    let sync = SyncRequest { revision: 2, serial: 3, page: None };
    assert_eq!(sync.encode(), &[2, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0][..]);
    let page = MapUpdate::Page { revision: 1, total: 2, bytes: Bytes::from_static(b"x") };
    let expected = [2, 2, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 1, b'x'];
    assert_eq!(page.encode(), &expected[..]);
}
