//! Wire format of the metadata RPCs.
//!
//! ```text
//!   request  │ 2 │ 0: get leader  1: execute │ timeout ms (4) │ command  2: dry run │ command  3: shard sizes
//!   response │ 2 │ 0: is leader  1: not leader │ flags │ leader?  2: done │ reply  3: refused │ error
//!            │   │ 4: not done │ why  5: unknown │ why  6: dry run  7: shard sizes
//!   sync     │ 2 │ revision (8) │ serial (8) │ flags │ page of revision (8), from byte (8)?
//!   update   │ 2 │ 0: none  1: edits up to │ revision (8) │ (key, flags, value?) …
//!            │   │ 2: page │ revision (8) │ total (8) │ bytes
//! ```
//!
//! **Invariant.** Decoding never panics. Numbers are append-only.

mod command;
mod dry_run;

use super::{MetadataCommand, MetadataReply, codec::text, model::RowEdit, scheduler::dry_run::DryRun};
use bytes::Bytes;
use command::{command, put_command};
use dry_run::{dry_run, put_dry_run, put_shard_sizes, shard_sizes};
use kvorum_api::{AdminError, Effect, KeyspaceId, NodeId, OperatorId, ShardId};
use kvorum_storage::{
    StorageError,
    codec::{Reader, Writer},
};
use std::{collections::BTreeMap, time::Duration};

const FORMAT: u8 = 2;

/// The fields that an error may name. Any other, such as a newer build's, is decoded as `request`.
const FIELDS: [&str; 27] = [
    "name",
    "mode",
    "shard_by",
    "shards",
    "split_at",
    "replicas",
    "read_level",
    "value_bytes_max",
    "nodes",
    "client",
    "peer",
    "zone",
    "directory",
    "wish",
    "request",
    "shard",
    "from",
    "to",
    "operator",
    "node",
    "build",
    "behaviour",
    "write_ack",
    "changes",
    "leases",
    "merge",
    "durability",
];

/// A request to a metadata replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MetadataRequest {
    /// Sent before any command, so that a failed search for the leader has no effect.
    GetLeader,
    /// Runs a command within this timeout.
    Execute(MetadataCommand, Duration),
    /// Computes a command's effects without applying it.
    DryRun(MetadataCommand),
    /// Requests the sizes of the receiver's replicas.
    ShardSizes,
}

/// The response to a metadata request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MetadataResponse {
    /// The receiver is the leader.
    IsLeader,
    /// The receiver is not the leader; it suggests this node.
    NotLeader(Option<NodeId>),
    /// The result of a command.
    CommandResult(CommandResult),
    /// The result of a dry run.
    DryRun(DryRun),
    /// Approximate bytes of the receiver's replicas.
    ShardSizes(BTreeMap<ShardId, u64>),
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CommandResult {
    /// The change is committed.
    Done(MetadataReply),
    /// The command is invalid.
    Refused(AdminError),
    /// The command had no effect and never will.
    NotDone(String),
    /// The command may have taken effect, or still may.
    Unknown(String),
}

/// Requests the changes since the sender's map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SyncRequest {
    /// The revision of the sender's map.
    pub(super) revision: u64,
    /// The serial of the sender's map, to detect a different history.
    pub(super) serial: u64,
    /// Requests the next page of a whole map: its revision and the byte offset.
    pub(super) page: Option<(u64, u64)>,
}

/// The response to a sync request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MapUpdate {
    /// No changes yet.
    Nothing,
    /// The new revision and the edits that lead to it.
    Edits(u64, Vec<RowEdit>),
    /// One page of the whole map.
    Page {
        /// The map's revision.
        revision: u64,
        /// Size of the whole encoding in bytes.
        total: u64,
        /// This page.
        bytes: Bytes,
    },
}

impl MetadataRequest {
    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 64);
        match self {
            MetadataRequest::GetLeader => writer.u8(0),
            MetadataRequest::Execute(command, timeout) => {
                writer.u8(1);
                writer.u32(u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX));
                put_command(&mut writer, command);
            }
            MetadataRequest::DryRun(command) => {
                writer.u8(2);
                put_command(&mut writer, command);
            }
            MetadataRequest::ShardSizes => writer.u8(3),
        }
        writer.finish()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("metadata request", bytes, FORMAT)?;
        let request = match reader.u8()? {
            0 => MetadataRequest::GetLeader,
            1 => {
                let timeout = Duration::from_millis(reader.u32()?.into());
                MetadataRequest::Execute(command(&mut reader)?, timeout)
            }
            2 => MetadataRequest::DryRun(command(&mut reader)?),
            3 => MetadataRequest::ShardSizes,
            other => return Err(reader.format_error(format!("request {other}"))),
        };
        reader.end()?;
        Ok(request)
    }
}

impl MetadataResponse {
    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 64);
        match self {
            MetadataResponse::IsLeader => writer.u8(0),
            MetadataResponse::NotLeader(leader) => {
                writer.u8(1);
                put_option(&mut writer, leader.as_ref(), |writer, node| writer.u64(node.0));
            }
            MetadataResponse::CommandResult(CommandResult::Done(reply)) => {
                writer.u8(2);
                writer.u64(reply.revision);
                put_option(&mut writer, reply.keyspace.as_ref(), |writer, keyspace| writer.u32(keyspace.0));
                put_option(&mut writer, reply.node.as_ref(), |writer, node| writer.u64(node.0));
                put_option(&mut writer, reply.operator.as_ref(), |writer, operator| writer.u64(operator.0));
            }
            MetadataResponse::CommandResult(CommandResult::Refused(error)) => {
                writer.u8(3);
                put_error(&mut writer, error);
            }
            MetadataResponse::CommandResult(CommandResult::NotDone(why)) => {
                writer.u8(4);
                writer.bytes(why.as_bytes());
            }
            MetadataResponse::CommandResult(CommandResult::Unknown(why)) => {
                writer.u8(5);
                writer.bytes(why.as_bytes());
            }
            MetadataResponse::DryRun(result) => {
                writer.u8(6);
                put_dry_run(&mut writer, result);
            }
            MetadataResponse::ShardSizes(sizes) => {
                writer.u8(7);
                put_shard_sizes(&mut writer, sizes);
            }
        }
        writer.finish()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("metadata response", bytes, FORMAT)?;
        let response = match reader.u8()? {
            0 => MetadataResponse::IsLeader,
            1 => MetadataResponse::NotLeader(option(&mut reader, |reader| reader.u64().map(NodeId))?),
            2 => MetadataResponse::CommandResult(CommandResult::Done(MetadataReply {
                revision: reader.u64()?,
                keyspace: option(&mut reader, |reader| reader.u32().map(KeyspaceId))?,
                node: option(&mut reader, |reader| reader.u64().map(NodeId))?,
                operator: option(&mut reader, |reader| reader.u64().map(OperatorId))?,
            })),
            3 => MetadataResponse::CommandResult(CommandResult::Refused(error(&mut reader)?)),
            4 => MetadataResponse::CommandResult(CommandResult::NotDone(text(&mut reader)?)),
            5 => MetadataResponse::CommandResult(CommandResult::Unknown(text(&mut reader)?)),
            6 => MetadataResponse::DryRun(dry_run(&mut reader)?),
            7 => MetadataResponse::ShardSizes(shard_sizes(&mut reader)?),
            other => return Err(reader.format_error(format!("response {other}"))),
        };
        reader.end()?;
        Ok(response)
    }
}

impl SyncRequest {
    pub(super) fn encode(self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 40);
        writer.u64(self.revision);
        writer.u64(self.serial);
        put_option(&mut writer, self.page.as_ref(), |writer, (revision, from)| {
            writer.u64(*revision);
            writer.u64(*from);
        });
        writer.finish()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("metadata sync request", bytes, FORMAT)?;
        let request = SyncRequest {
            revision: reader.u64()?,
            serial: reader.u64()?,
            page: option(&mut reader, |reader| Ok((reader.u64()?, reader.u64()?)))?,
        };
        reader.end()?;
        Ok(request)
    }
}

impl MapUpdate {
    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 64);
        match self {
            MapUpdate::Nothing => writer.u8(0),
            MapUpdate::Edits(revision, edits) => {
                writer.u8(1);
                writer.u64(*revision);
                writer.count(edits.len());
                for edit in edits {
                    let (key, row) = match edit {
                        RowEdit::Put(row) => (row.key(), Some(row.encode())),
                        RowEdit::Remove(key) => (*key, None),
                    };
                    writer.bytes(&key.encode());
                    put_option(&mut writer, row.as_ref(), |writer, row| writer.bytes(row));
                }
            }
            MapUpdate::Page { revision, total, bytes } => {
                writer.u8(2);
                writer.u64(*revision);
                writer.u64(*total);
                writer.bytes(bytes);
            }
        }
        writer.finish()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("map update", bytes, FORMAT)?;
        let update = match reader.u8()? {
            0 => MapUpdate::Nothing,
            1 => {
                let revision = reader.u64()?;
                let mut edits = Vec::new();
                for _ in 0..reader.count(5)? {
                    let (key, value) = (reader.bytes()?, option(&mut reader, |reader| reader.bytes())?);
                    edits.extend(RowEdit::of_change(&key, value)?);
                }
                MapUpdate::Edits(revision, edits)
            }
            2 => MapUpdate::Page { revision: reader.u64()?, total: reader.u64()?, bytes: reader.bytes()? },
            other => return Err(reader.format_error(format!("map update {other}"))),
        };
        reader.end()?;
        Ok(update)
    }
}

pub(super) fn put_option<T>(writer: &mut Writer, value: Option<&T>, put: impl FnOnce(&mut Writer, &T)) {
    writer.u8(value.is_some().into());
    if let Some(value) = value {
        put(writer, value);
    }
}

pub(super) fn option<T>(
    reader: &mut Reader,
    read: impl FnOnce(&mut Reader) -> Result<T, StorageError>,
) -> Result<Option<T>, StorageError> {
    if reader.flags(1)? == 1 { read(reader).map(Some) } else { Ok(None) }
}

fn put_error(writer: &mut Writer, error: &AdminError) {
    match error {
        AdminError::Invalid { field, problem } => {
            writer.u8(1);
            writer.bytes(field.as_bytes());
            writer.bytes(problem.as_bytes());
        }
        AdminError::Refused(refused) => {
            writer.u8(1);
            writer.bytes(b"request");
            writer.bytes(refused.to_string().as_bytes());
        }
        AdminError::Exists { what } => {
            writer.u8(2);
            writer.bytes(what.as_bytes());
        }
        AdminError::NotFound { what } => {
            writer.u8(3);
            writer.bytes(what.as_bytes());
        }
        AdminError::WrongKey => writer.u8(4),
        AdminError::Unavailable { why, effect } => {
            writer.u8(5);
            writer.u8(match effect {
                Effect::None => 0,
                Effect::Unknown => 1,
            });
            writer.bytes(why.as_bytes());
        }
    }
}

fn error(reader: &mut Reader) -> Result<AdminError, StorageError> {
    Ok(match reader.u8()? {
        1 => {
            let (field, problem) = (text(reader)?, text(reader)?);
            let field = FIELDS.into_iter().find(|known| *known == field).unwrap_or("request");
            AdminError::Invalid { field, problem }
        }
        2 => AdminError::Exists { what: text(reader)? },
        3 => AdminError::NotFound { what: text(reader)? },
        4 => AdminError::WrongKey,
        5 => {
            let effect = if reader.flags(1)? == 1 { Effect::Unknown } else { Effect::None };
            AdminError::Unavailable { why: text(reader)?, effect }
        }
        other => return Err(reader.format_error(format!("error {other}"))),
    })
}

#[cfg(test)]
mod tests {
    use super::{
        super::codec::tests::{
            any_ack, any_images, any_level, any_merge, any_node_state, any_origin, any_recovery, any_row,
        },
        *,
    };
    use crate::metadata::{
        ClusterVersion, KeyspaceSpec, OperatorResult, OperatorSpec, PlannedMove, Recovery, Row, RowKey,
    };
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
        prop_oneof![
            Just(OperatorResult::Done),
            Just(OperatorResult::Cancelled),
            ".{0,5}".prop_map(OperatorResult::Failed)
        ]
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
            (any::<u64>(), location, any::<u32>(), ".{0,5}").prop_map(
                |(node, (client, peer, zone), version, build)| {
                    MetadataCommand::Announce {
                        node: NodeId(node),
                        client,
                        peer,
                        zone,
                        feature_version: ClusterVersion(version),
                        build,
                    }
                }
            ),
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
                    let metadata =
                        metadata.into_iter().map(|(replica, node)| (ReplicaId(replica), NodeId(node))).collect();
                    MetadataCommand::Recover(Box::new(Recovery {
                        row,
                        metadata,
                        newest_known_map: known.map(Bytes::from),
                    }))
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
            (0..FIELDS.len(), ".{0,5}")
                .prop_map(|(field, problem)| AdminError::Invalid { field: FIELDS[field], problem }),
            ".{0,5}".prop_map(|what| AdminError::Exists { what }),
            ".{0,5}".prop_map(|what| AdminError::NotFound { what }),
            Just(AdminError::WrongKey),
            unavailable,
        ];
        let reply =
            (any::<u64>(), any::<Option<u32>>(), any::<Option<u64>>()).prop_map(|(revision, keyspace, node)| {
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
        let spec = KeyspaceSpec {
            mode: Some(Mode::Cp),
            shards: Some(3),
            split_at: vec!["m".into()],
            ..KeyspaceSpec::default()
        };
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
            MapUpdate::Edits(6, vec![RowEdit::Put(Row::Metadata(Vec::new())), RowEdit::Remove(RowKey::Counters)])
                .encode(),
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
        let drop = MetadataRequest::Execute(
            MetadataCommand::DropKeyspace { name: "k".to_owned() },
            Duration::from_millis(258),
        );
        assert_eq!(drop.encode(), &[2, 1, 0, 0, 1, 2, 3, 0, 0, 0, 1, b'k'][..]);
        let not_leader = MetadataResponse::NotLeader(Some(NodeId(7)));
        assert_eq!(not_leader.encode(), &[2, 1, 1, 0, 0, 0, 0, 0, 0, 0, 7][..]);
        let sync = SyncRequest { revision: 2, serial: 3, page: None };
        assert_eq!(sync.encode(), &[2, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0][..]);
        let page = MapUpdate::Page { revision: 1, total: 2, bytes: Bytes::from_static(b"x") };
        let expected = [2, 2, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 1, b'x'];
        assert_eq!(page.encode(), &expected[..]);
    }
}
