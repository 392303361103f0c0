//! Wire format of the metadata RPCs.
//!
//! ```text
//!   request  │ 2 │ 0: get leader  1: execute │ timeout ms (4) │ command  2: dry run │ command  3: shard sizes
//!            │   │ 4: counted bytes  5: wait for │ revision (8)
//!   response │ 2 │ 0: is leader  1: not leader │ flags │ leader?  2: done │ reply  3: refused │ error
//!            │   │ 4: not done │ why  5: unknown │ why  6: dry run  7: shard sizes  8: has revision
//!   sync     │ 2 │ revision (8) │ serial (8) │ flags │ page of revision (8), from byte (8)?
//!   update   │ 2 │ 0: none  1: edits up to │ revision (8) │ (key, flags, value?) …
//!            │   │ 2: page │ revision (8) │ total (8) │ bytes
//!   command  │ tag (1) │ its fields in order
//!   dry run  │ count │ (shard (8) │ spec │ bytes? │ tolerance before (4) │ during (4)) … │ count │ blocked …
//!   sizes    │ count │ (shard (8) │ bytes (8)) …
//! ```
//!
//! **Invariant.** Decoding never panics. Numbers are append-only.

use super::{
    AccessChange, ClusterVersion, KeyspaceSpec, MetadataCommand, MetadataReply, OperatorResult, OperatorSpec,
    OptionsSpec,
    codec::{
        ack, ack_number, addresses, images, level, merge, merge_number, mode, mode_number, node_state,
        node_state_number, origin, put_addresses, put_level, put_origin, put_recovery, put_recovery_id, recovery,
        recovery_id, sharding, sharding_number, text,
    },
    model::RowEdit,
    plan::recovery::Recovery,
    scheduler::dry_run::{DryRun, PlannedMove},
};
use bytes::Bytes;
use kvorum_api::{AdminError, Effect, KeyspaceId, NodeId, OperatorId, ShardId};
use kvorum_storage::{
    StorageError,
    codec::{Reader, Writer, field::Field},
};
use std::{collections::BTreeMap, time::Duration};

const FORMAT: u8 = 2;

/// The fields that an error may name. Any other, such as a newer build's, is decoded as `request`.
const FIELDS: [&str; 31] = [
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
    "columnar",
    "schema",
    "row_cache",
    "lost",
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
    /// Requests the bytes of the receiver's replicas in keyspaces with a quota.
    CountedBytes,
    /// Is answered once the receiver's map has this revision.
    WaitForRevision(u64),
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
    /// The receiver's map has the revision.
    HasRevision,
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
            MetadataRequest::CountedBytes => writer.u8(4),
            MetadataRequest::WaitForRevision(revision) => {
                writer.u8(5);
                writer.u64(*revision);
            }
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
            4 => MetadataRequest::CountedBytes,
            5 => MetadataRequest::WaitForRevision(reader.u64()?),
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
            MetadataResponse::HasRevision => writer.u8(8),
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
            8 => MetadataResponse::HasRevision,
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
                    let key = reader.bytes()?;
                    let value = option(&mut reader, |reader| reader.bytes())?;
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
            let field = text(reader)?;
            let problem = text(reader)?;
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

/// Keyspace options, followed by the create or alter command that they belong to.
const WITH_OPTIONS: u8 = 17;

fn put_command(writer: &mut Writer, command: &MetadataCommand) {
    let put_node = |writer: &mut Writer, texts: [&String; 3]| {
        texts.into_iter().for_each(|text| writer.bytes(text.as_bytes()));
    };
    match command {
        // Use the oldest tag that fits the spec, so that older builds can decode it.
        MetadataCommand::CreateKeyspace { name, spec } => put_named_spec(writer, [1, 12, 15], name, spec),
        MetadataCommand::AlterKeyspace { name, spec } => put_named_spec(writer, [2, 13, 16], name, spec),
        MetadataCommand::DropKeyspace { name } => {
            writer.u8(3);
            writer.bytes(name.as_bytes());
        }
        MetadataCommand::Join { directory, client, peer, zone } => {
            writer.u8(4);
            writer.u128(*directory);
            put_node(writer, [client, peer, zone]);
        }
        MetadataCommand::Announce { node, client, peer, zone, feature_version, build } => {
            writer.u8(5);
            writer.u64(node.0);
            put_node(writer, [client, peer, zone]);
            writer.u32(feature_version.0);
            writer.bytes(build.as_bytes());
        }
        MetadataCommand::Operate { shard, spec, origin, cause } => {
            writer.u8(7);
            writer.u64(shard.0);
            put_operator_spec(writer, *spec);
            put_origin(writer, *origin);
            writer.bytes(cause.as_bytes());
        }
        MetadataCommand::CancelOperator { operator } => {
            writer.u8(8);
            writer.u64(operator.0);
        }
        MetadataCommand::OperatorEnded { operator, result } => {
            writer.u8(9);
            writer.u64(operator.0);
            put_operator_result(writer, result);
        }
        MetadataCommand::SetNodeState { node, state } => {
            writer.u8(10);
            writer.u64(node.0);
            writer.u8(node_state_number(*state));
        }
        MetadataCommand::RaiseFeatureVersion { feature_version } => {
            writer.u8(11);
            // Feature versions start at 1, so 0 means `None`.
            writer.u32(feature_version.map_or(0, |feature_version| feature_version.0));
        }
        MetadataCommand::Recover(request) => put_recover(writer, request),
        MetadataCommand::ChangeAccess(change) => {
            writer.u8(18);
            put_access_change(writer, change);
        }
        MetadataCommand::Drop(command) => {
            writer.u8(21);
            command.put(writer);
        }
        MetadataCommand::RecordBackup(times) => put_backup_times(writer, times),
        MetadataCommand::FinishRestore(keyspace, name) => put_finish_restore(writer, *keyspace, name),
        MetadataCommand::ShardsReady { shards } => {
            writer.u8(6);
            writer.count(shards.len());
            shards.iter().for_each(|shard| writer.u64(shard.0));
        }
    }
}

fn put_recover(writer: &mut Writer, request: &Recovery) {
    writer.u8(if request.row.torn.is_some() { 22 } else { 14 });
    put_recovery_id(writer, request.row.id);
    put_recovery(writer, &request.row);
    request.row.torn.iter().for_each(|torn| torn.put(writer));
    put_addresses(writer, &request.metadata);
    put_option(writer, request.newest_known_map.as_ref(), |writer, known| writer.bytes(known));
}

fn put_backup_times(writer: &mut Writer, times: &[(KeyspaceId, u64)]) {
    writer.u8(19);
    writer.count(times.len());
    for (keyspace, time_ms) in times {
        writer.u32(keyspace.0);
        writer.u64(*time_ms);
    }
}

fn backup_times(reader: &mut Reader) -> Result<Vec<(KeyspaceId, u64)>, StorageError> {
    (0..reader.count(12)?).map(|_| Ok((KeyspaceId(reader.u32()?), reader.u64()?))).collect()
}

fn put_finish_restore(writer: &mut Writer, keyspace: KeyspaceId, name: &str) {
    writer.u8(20);
    writer.u32(keyspace.0);
    writer.bytes(name.as_bytes());
}

fn put_access_change(writer: &mut Writer, change: &AccessChange) {
    writer.u64(change.serial);
    writer.count(change.edits.len());
    for (id, value) in &change.edits {
        writer.u128(*id);
        put_option(writer, value.as_ref(), |writer, value| writer.bytes(value));
    }
}

fn access_change(reader: &mut Reader) -> Result<AccessChange, StorageError> {
    let serial = reader.u64()?;
    let edits = (0..reader.count(17)?).map(|_| Ok((reader.u128()?, option(reader, |reader| reader.bytes())?)));
    Ok(AccessChange { serial, edits: edits.collect::<Result<_, StorageError>>()? })
}

fn command(reader: &mut Reader) -> Result<MetadataCommand, StorageError> {
    Ok(match reader.u8()? {
        1 => MetadataCommand::CreateKeyspace { name: text(reader)?, spec: keyspace_spec(reader)? },
        2 => MetadataCommand::AlterKeyspace { name: text(reader)?, spec: keyspace_spec(reader)? },
        3 => MetadataCommand::DropKeyspace { name: text(reader)? },
        4 => MetadataCommand::Join {
            directory: reader.u128()?,
            client: text(reader)?,
            peer: text(reader)?,
            zone: text(reader)?,
        },
        5 => MetadataCommand::Announce {
            node: NodeId(reader.u64()?),
            client: text(reader)?,
            peer: text(reader)?,
            zone: text(reader)?,
            feature_version: ClusterVersion(reader.u32()?),
            build: text(reader)?,
        },
        7 => MetadataCommand::Operate {
            shard: ShardId(reader.u64()?),
            spec: operator_spec(reader)?,
            origin: origin(reader)?,
            cause: text(reader)?,
        },
        8 => MetadataCommand::CancelOperator { operator: OperatorId(reader.u64()?) },
        9 => MetadataCommand::OperatorEnded { operator: OperatorId(reader.u64()?), result: operator_result(reader)? },
        10 => MetadataCommand::SetNodeState { node: NodeId(reader.u64()?), state: node_state(reader)? },
        11 => {
            let feature_version =
                Some(reader.u32()?).filter(|feature_version| *feature_version > 0).map(ClusterVersion);
            MetadataCommand::RaiseFeatureVersion { feature_version }
        }
        tag @ (14 | 22) => {
            let id = recovery_id(reader)?;
            let mut row = recovery(reader, id)?;
            if tag == 22 {
                row.torn = Some(Field::get(reader)?);
            }
            let metadata = addresses(reader)?;
            let known = option(reader, |reader| reader.bytes())?;
            MetadataCommand::Recover(Box::new(Recovery { row, metadata, newest_known_map: known }))
        }
        6 => {
            let shards = (0..reader.count(8)?).map(|_| reader.u64().map(ShardId));
            MetadataCommand::ShardsReady { shards: shards.collect::<Result<_, _>>()? }
        }
        12 => MetadataCommand::CreateKeyspace { name: text(reader)?, spec: spec_with_ack(reader)? },
        13 => MetadataCommand::AlterKeyspace { name: text(reader)?, spec: spec_with_ack(reader)? },
        15 => MetadataCommand::CreateKeyspace { name: text(reader)?, spec: spec_with_ap_fields(reader)? },
        16 => MetadataCommand::AlterKeyspace { name: text(reader)?, spec: spec_with_ap_fields(reader)? },
        18 => MetadataCommand::ChangeAccess(access_change(reader)?),
        19 => MetadataCommand::RecordBackup(backup_times(reader)?),
        20 => MetadataCommand::FinishRestore(KeyspaceId(reader.u32()?), text(reader)?),
        21 => MetadataCommand::Drop(Field::get(reader)?),
        WITH_OPTIONS => {
            let options = OptionsSpec::decode(reader)?;
            let (is_create, name, spec) = match reader.u8()? {
                number @ (1 | 2) => (number == 1, text(reader)?, keyspace_spec(reader)?),
                number @ (12 | 13) => (number == 12, text(reader)?, spec_with_ack(reader)?),
                number @ (15 | 16) => (number == 15, text(reader)?, spec_with_ap_fields(reader)?),
                other => return Err(reader.format_error(format!("options for command {other}"))),
            };
            let spec = KeyspaceSpec { options, ..spec };
            match is_create {
                true => MetadataCommand::CreateKeyspace { name, spec },
                false => MetadataCommand::AlterKeyspace { name, spec },
            }
        }
        other => return Err(reader.format_error(format!("command {other}"))),
    })
}

fn put_operator_spec(writer: &mut Writer, spec: OperatorSpec) {
    let (number, node) = match spec {
        OperatorSpec::Move { to, .. } => (1, to),
        OperatorSpec::Add(to) => (2, to),
        OperatorSpec::Remove(from) => (3, from),
        OperatorSpec::Lead(node) => (4, node),
    };
    writer.u8(number);
    writer.u64(node.0);
    if let OperatorSpec::Move { from, .. } = spec {
        writer.u64(from.0);
    }
}

fn operator_spec(reader: &mut Reader) -> Result<OperatorSpec, StorageError> {
    let number = reader.u8()?;
    let node = NodeId(reader.u64()?);
    Ok(match number {
        1 => OperatorSpec::Move { to: node, from: NodeId(reader.u64()?) },
        2 => OperatorSpec::Add(node),
        3 => OperatorSpec::Remove(node),
        4 => OperatorSpec::Lead(node),
        other => return Err(reader.format_error(format!("operator spec {other}"))),
    })
}

fn put_operator_result(writer: &mut Writer, result: &OperatorResult) {
    match result {
        OperatorResult::Done => writer.u8(1),
        OperatorResult::Cancelled => writer.u8(2),
        OperatorResult::Failed(why) => {
            writer.u8(3);
            writer.bytes(why.as_bytes());
        }
    }
}

fn operator_result(reader: &mut Reader) -> Result<OperatorResult, StorageError> {
    Ok(match reader.u8()? {
        1 => OperatorResult::Done,
        2 => OperatorResult::Cancelled,
        3 => OperatorResult::Failed(text(reader)?),
        other => return Err(reader.format_error(format!("operator result {other}"))),
    })
}

/// The three tags are for a plain spec, one with an acknowledgement, and one with a merge rule or interval.
fn put_named_spec(writer: &mut Writer, [plain, with_ack, with_ap_fields]: [u8; 3], name: &str, spec: &KeyspaceSpec) {
    if spec.options != OptionsSpec::default() {
        writer.u8(WITH_OPTIONS);
        spec.options.encode(writer);
    }
    let has_ap_fields = spec.merge.is_some() || spec.interval_ms.is_some();
    writer.u8(match spec.write_ack {
        _ if has_ap_fields => with_ap_fields,
        Some(_) => with_ack,
        None => plain,
    });
    writer.bytes(name.as_bytes());
    if has_ap_fields {
        put_option(writer, spec.merge.as_ref(), |writer, rule| writer.u8(merge_number(*rule)));
        put_option(writer, spec.interval_ms.as_ref(), |writer, interval_ms| writer.u32(*interval_ms));
        writer.u8(spec.write_ack.is_some().into());
    }
    put_keyspace_spec(writer, spec);
}

fn put_keyspace_spec(writer: &mut Writer, spec: &KeyspaceSpec) {
    put_option(writer, spec.mode.as_ref(), |writer, mode| writer.u8(mode_number(*mode)));
    put_option(writer, spec.sharding.as_ref(), |writer, sharding| writer.u8(sharding_number(*sharding)));
    put_option(writer, spec.shards.as_ref(), |writer, shards| writer.u32(*shards));
    writer.count(spec.split_at.len());
    spec.split_at.iter().for_each(|point| writer.bytes(point));
    put_option(writer, spec.replicas.as_ref(), |writer, replicas| writer.u32(*replicas));
    put_option(writer, spec.read_level.as_ref(), |writer, level| put_level(writer, *level));
    put_option(writer, spec.value_bytes_max.as_ref(), |writer, bytes| writer.u64(*bytes));
    put_option(writer, spec.images.as_ref(), |writer, images| writer.u8(*images as u8));
    put_option(writer, spec.has_leases.as_ref(), |writer, leases| writer.u8((*leases).into()));
    spec.write_ack.iter().for_each(|ack| writer.u8(ack_number(*ack)));
}

fn keyspace_spec(reader: &mut Reader) -> Result<KeyspaceSpec, StorageError> {
    Ok(KeyspaceSpec {
        mode: option(reader, mode)?,
        sharding: option(reader, sharding)?,
        shards: option(reader, |reader| reader.u32())?,
        // Copied, so that a shard's range does not pin the message buffer.
        split_at: (0..reader.count(4)?)
            .map(|_| reader.bytes().map(|point| Bytes::copy_from_slice(&point)))
            .collect::<Result<_, _>>()?,
        replicas: option(reader, |reader| reader.u32())?,
        read_level: option(reader, level)?,
        value_bytes_max: option(reader, |reader| reader.u64())?,
        images: option(reader, images)?,
        has_leases: option(reader, |reader| Ok(reader.flags(1)? == 1))?,
        write_ack: None,
        merge: None,
        interval_ms: None,
        options: OptionsSpec::default(),
    })
}

fn spec_with_ap_fields(reader: &mut Reader) -> Result<KeyspaceSpec, StorageError> {
    let merge = option(reader, merge)?;
    let interval_ms = option(reader, |reader| reader.u32())?;
    if merge.is_none() && interval_ms.is_none() {
        return Err(reader.format_error("an extended keyspace spec without a merge rule or interval"));
    }
    let has_ack = reader.flags(1)? == 1;
    let spec = if has_ack { spec_with_ack(reader)? } else { keyspace_spec(reader)? };
    Ok(KeyspaceSpec { merge, interval_ms, ..spec })
}

fn spec_with_ack(reader: &mut Reader) -> Result<KeyspaceSpec, StorageError> {
    let spec = keyspace_spec(reader)?;
    Ok(KeyspaceSpec { write_ack: Some(ack(reader)?), ..spec })
}

fn put_dry_run(writer: &mut Writer, result: &DryRun) {
    writer.count(result.moves.len());
    for planned in &result.moves {
        writer.u64(planned.shard.0);
        put_operator_spec(writer, planned.spec);
        put_option(writer, planned.bytes.as_ref(), |writer, bytes| writer.u64(*bytes));
        writer.u32(planned.tolerance_before);
        writer.u32(planned.tolerance_during);
    }
    writer.count(result.blocked.len());
    result.blocked.iter().for_each(|why| writer.bytes(why.as_bytes()));
}

fn dry_run(reader: &mut Reader) -> Result<DryRun, StorageError> {
    let mut moves = Vec::new();
    for _ in 0..reader.count(26)? {
        moves.push(PlannedMove {
            shard: ShardId(reader.u64()?),
            spec: operator_spec(reader)?,
            bytes: option(reader, |reader| reader.u64())?,
            tolerance_before: reader.u32()?,
            tolerance_during: reader.u32()?,
        });
    }
    let mut blocked = Vec::new();
    for _ in 0..reader.count(4)? {
        blocked.push(text(reader)?);
    }
    Ok(DryRun { moves, blocked })
}

fn put_shard_sizes(writer: &mut Writer, sizes: &BTreeMap<ShardId, u64>) {
    writer.count(sizes.len());
    for (shard, bytes) in sizes {
        writer.u64(shard.0);
        writer.u64(*bytes);
    }
}

fn shard_sizes(reader: &mut Reader) -> Result<BTreeMap<ShardId, u64>, StorageError> {
    let count = reader.count(16)?;
    (0..count).map(|_| Ok((ShardId(reader.u64()?), reader.u64()?))).collect()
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
        let ack = (option::of(any_ack()), option::of(any_merge()), any::<Option<u32>>());
        let images = option::of(any_images());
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
                is_restoring: mode == Some(true),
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
            any::<(u32, u64)>()
                .prop_map(|(id, time_ms)| MetadataCommand::RecordBackup(vec![(KeyspaceId(id), time_ms)])),
            any::<(u32, String)>().prop_map(|(id, name)| MetadataCommand::FinishRestore(KeyspaceId(id), name)),
            any::<(u64, u128, String)>().prop_map(|(serial, id, value)| {
                let edits = vec![(id, Some(Bytes::from(value))), (!id, None)];
                MetadataCommand::ChangeAccess(AccessChange { serial, edits })
            }),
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

    #[test]
    fn forwarded_error_keeps_the_field_of_an_option_or_recovery() {
        for field in ["columnar", "schema", "row_cache", "changes", "lost"] {
            let error = AdminError::Invalid { field, problem: "problem".into() };
            let response = MetadataResponse::CommandResult(CommandResult::Refused(error));
            assert_eq!(MetadataResponse::decode(response.encode()).unwrap(), response);
        }
    }
}
