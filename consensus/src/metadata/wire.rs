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
    codec::{Meta, put_recovery, recovery, unshared},
    model::RowEdit,
    plan::recovery::Recovery,
    scheduler::dry_run::{DryRun, PlannedMove},
};
use bytes::Bytes;
use kvorum_api::{AdminError, Effect, NodeId, ShardId, keyspace_options::OPTIONS};
use kvorum_storage::{
    codec::{
        Reader, Writer,
        field::{DecodeResult, Field},
    },
    message, record, tagged,
};
use std::{collections::BTreeMap, time::Duration};

const FORMAT: u8 = 2;

/// The fields that an error may name, beside [`OPTIONS`]. Any other, such as a newer build's, is decoded as `request`.
const FIELDS: [&str; 47] = [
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
    "lost",
    "history",
    "history_bytes_max",
    "index",
    "max_bytes",
    "default_ttl",
    "split",
    "split_bytes",
    "keep_together",
    "region",
    "leader_zone",
    "at",
    "consumer",
    "keyspace",
    "prefix",
    "sink",
    "dead_letter",
    "leaders",
    "eviction",
    "conditions",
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

message!(MetadataRequest, FORMAT, "metadata request");
message!(MetadataResponse, FORMAT, "metadata response");
message!(SyncRequest, FORMAT, "metadata sync request");
message!(MapUpdate, FORMAT, "map update");

tagged!(MetadataRequest {
    0 => GetLeader {},
    1 => Execute { 1: timeout as Millis32, 0: command },
    2 => DryRun { 0: command },
    3 => ShardSizes {},
    4 => CountedBytes {},
    5 => WaitForRevision { 0: revision },
});
tagged!(MetadataResponse {
    0 => IsLeader {},
    1 => NotLeader { 0: leader },
    6 => DryRun { 0: result },
    7 => ShardSizes { 0: sizes },
    8 => HasRevision {},
} put(writer) {
    Self::CommandResult(CommandResult::Done(reply)) => put_tagged(writer, 2, reply),
    Self::CommandResult(CommandResult::Refused(error)) => put_tagged(writer, 3, error),
    Self::CommandResult(CommandResult::NotDone(why)) => put_tagged(writer, 4, why),
    Self::CommandResult(CommandResult::Unknown(why)) => put_tagged(writer, 5, why),
} get(reader) {
    2 => Self::CommandResult(CommandResult::Done(Field::get(reader)?)),
    3 => Self::CommandResult(CommandResult::Refused(Field::get(reader)?)),
    4 => Self::CommandResult(CommandResult::NotDone(Field::get(reader)?)),
    5 => Self::CommandResult(CommandResult::Unknown(Field::get(reader)?)),
});
record!(SyncRequest { revision, serial, page });
tagged!(MapUpdate {
    0 => Nothing {},
    1 => Edits { 0: revision, 1: edits as Meta },
    2 => Page { revision, total, bytes },
});

tagged!(MetadataCommand {
    3 => DropKeyspace { name },
    4 => Join { directory, client, peer, zone },
    5 => Announce { node, client, peer, zone, feature_version, build },
    6 => ShardsReady { shards },
    7 => Operate { shard, spec, origin, cause },
    8 => CancelOperator { operator },
    9 => OperatorEnded { operator, result },
    10 => SetNodeState { node, state },
    11 => RaiseFeatureVersion { feature_version as ZeroIsNone },
    18 => ChangeAccess { 0: change },
    19 => RecordBackup { 0: times },
    20 => FinishRestore { 0: keyspace, 1: name },
    21 => Drop { 0: command },
    23 => ConfigureHistory { name, keep_ms, bytes_max },
    24 => CreateIndex { keyspace, field, kind },
    25 => DropIndex { keyspace, field },
    26 => ConfigureBound { name, bytes_max, default_ttl_ms },
    27 => ShareBound { keyspace, changed_ms, shares },
    28 => Split { 0: command },
    29 => Consumer { 0: change },
    30 => Leaders { 0: command },
    32 => ShareHistory { keyspace, changed_ms, shares },
    33 => ConfigureEviction { name, policy },
    34 => Convert { 0: command },
    35 => HandedOver { shard, replica, epoch },
    36 => RaiseReplicas { keyspace },
    37 => RecordContinuousBackup { 0: times },
    38 => SeedRedisDatabases { 0: listed },
} put(writer) {
    Self::CreateKeyspace { name, spec } => put_keyspace_command(writer, &CREATE, name, spec),
    Self::AlterKeyspace { name, spec } => put_keyspace_command(writer, &ALTER, name, spec),
    Self::Recover(request) => put_recover(writer, request),
    Self::Batch(commands) => put_tagged(writer, BATCH, commands),
} get(reader) {
    tag @ (1 | 2 | 12 | 13 | 15 | 16) => keyspace_command(reader, tag, OptionsSpec::default())?,
    WITH_OPTIONS => keyspace_command_with_options(reader)?,
    tag @ (RECOVER | RECOVER_WITH_TORN) => recover(reader, tag)?,
    BATCH => batch(reader)?,
});

const RECOVER: u8 = 14;
const RECOVER_WITH_TORN: u8 = 22;
const BATCH: u8 = 31;

/// Keyspace options, followed by the create or alter command that they belong to.
const WITH_OPTIONS: u8 = 17;

/// The tags of a command that carries a [`KeyspaceSpec`]. The oldest that fits is used, so that older builds can
/// decode it.
struct SpecTags {
    plain: u8,
    /// The acknowledgement follows the spec.
    with_ack: u8,
    /// The merge rule, the interval, and whether an acknowledgement follows precede the spec.
    with_ap_fields: u8,
}

const CREATE: SpecTags = SpecTags { plain: 1, with_ack: 12, with_ap_fields: 15 };
const ALTER: SpecTags = SpecTags { plain: 2, with_ack: 13, with_ap_fields: 16 };

/// The layout of the fields that a spec has under every tag.
enum PlainSpec {}

record!(KeyspaceSpec as PlainSpec {
    mode, sharding as Meta, shards, split_at, replicas, read_level, value_bytes_max, images, has_leases
} skip {
    write_ack: None,
    merge: None,
    interval_ms: None,
    options: OptionsSpec::default(),
});
record!(MetadataReply { revision, keyspace, node, operator });
record!(AccessChange { serial, edits });
record!(DryRun { moves, blocked });
record!(PlannedMove { shard, spec, bytes, tolerance_before, tolerance_during });

tagged!(OperatorSpec { 1 => Move { to, from }, 2 => Add { 0: to }, 3 => Remove { 0: from }, 4 => Lead { 0: node } });
tagged!(OperatorResult { 1 => Done {}, 2 => Cancelled {}, 3 => Failed { 0: why } });
tagged!(Effect as Meta { 0 => None {}, 1 => Unknown {} });
tagged!(AdminError as Meta {
    2 => Exists { what },
    3 => NotFound { what },
    4 => WrongKey {},
    5 => Unavailable { effect, why },
} put(writer) {
    Self::Invalid { field, problem } => put_tagged(writer, 1, &(field.to_string(), problem.clone())),
    // A refusal, or any other error without a tag of its own, travels as an invalid request.
    other => put_tagged(writer, 1, &("request".to_owned(), other.to_string())),
} get(reader) {
    1 => invalid(reader)?,
});

fn put_tagged<Layout>(writer: &mut Writer, tag: u8, value: &impl Field<Layout>) {
    writer.u8(tag);
    value.put(writer);
}

fn invalid(reader: &mut Reader) -> DecodeResult<AdminError> {
    let field = String::get(reader)?;
    let mut known = FIELDS.into_iter().chain(OPTIONS.iter().map(|option| option.name));
    let field = known.find(|known| *known == field).unwrap_or("request");
    Ok(AdminError::Invalid { field, problem: Field::get(reader)? })
}

fn put_recover(writer: &mut Writer, request: &Recovery) {
    writer.u8(if request.row.torn.is_some() { RECOVER_WITH_TORN } else { RECOVER });
    request.row.id.put(writer);
    put_recovery(writer, &request.row);
    request.metadata.put(writer);
    request.newest_known_map.put(writer);
}

fn recover(reader: &mut Reader, tag: u8) -> DecodeResult<MetadataCommand> {
    let id = Field::get(reader)?;
    let row = recovery(reader, id, tag == RECOVER_WITH_TORN)?;
    let request = Recovery { row, metadata: Field::get(reader)?, newest_known_map: Field::get(reader)? };
    Ok(MetadataCommand::Recover(Box::new(request)))
}

fn put_keyspace_command(writer: &mut Writer, tags: &SpecTags, name: &str, spec: &KeyspaceSpec) {
    if spec.options != OptionsSpec::default() {
        put_tagged(writer, WITH_OPTIONS, &spec.options);
    }
    let has_ap_fields = spec.merge.is_some() || spec.interval_ms.is_some();
    writer.u8(match spec.write_ack {
        _ if has_ap_fields => tags.with_ap_fields,
        Some(_) => tags.with_ack,
        None => tags.plain,
    });
    writer.bytes(name.as_bytes());
    if has_ap_fields {
        spec.merge.put(writer);
        spec.interval_ms.put(writer);
        spec.write_ack.is_some().put(writer);
    }
    spec.put(writer);
    if let Some(ack) = spec.write_ack {
        ack.put(writer);
    }
}

fn batch(reader: &mut Reader) -> DecodeResult<MetadataCommand> {
    let mut commands = Vec::new();
    for _ in 0..reader.count(1)? {
        // Nesting could exhaust the stack.
        if reader.clone().u8()? == BATCH {
            return Err(reader.format_error("a batch within a batch"));
        }
        commands.push(Field::get(reader)?);
    }
    Ok(MetadataCommand::Batch(commands))
}

fn keyspace_command_with_options(reader: &mut Reader) -> DecodeResult<MetadataCommand> {
    let options = Field::get(reader)?;
    let tag = reader.u8()?;
    keyspace_command(reader, tag, options)
}

fn keyspace_command(reader: &mut Reader, tag: u8, options: OptionsSpec) -> DecodeResult<MetadataCommand> {
    let has_tag = |tags: &SpecTags| [tags.plain, tags.with_ack, tags.with_ap_fields].contains(&tag);
    let Some(tags) = [CREATE, ALTER].into_iter().find(has_tag) else {
        return Err(reader.format_error(format!("options for command {tag}")));
    };
    let name = Field::get(reader)?;
    let mut merge = None;
    let mut interval_ms = None;
    let mut has_ack = tag == tags.with_ack;
    if tag == tags.with_ap_fields {
        merge = Field::get(reader)?;
        interval_ms = Field::get(reader)?;
        if merge.is_none() && interval_ms.is_none() {
            return Err(reader.format_error("an extended keyspace spec without a merge rule or interval"));
        }
        has_ack = Field::get(reader)?;
    }
    let mut spec = KeyspaceSpec { merge, interval_ms, options, ..Field::get(reader)? };
    spec.split_at = spec.split_at.iter().map(|point| unshared(point)).collect();
    if has_ack {
        spec.write_ack = Some(Field::get(reader)?);
    }
    if has_tag(&CREATE) {
        Ok(MetadataCommand::CreateKeyspace { name, spec })
    } else {
        Ok(MetadataCommand::AlterKeyspace { name, spec })
    }
}

/// A whole spec, in a command that no older build reads.
impl Field<Meta> for Box<KeyspaceSpec> {
    fn put(&self, writer: &mut Writer) {
        <KeyspaceSpec as Field<PlainSpec>>::put(self, writer);
        self.write_ack.put(writer);
        self.merge.put(writer);
        self.interval_ms.put(writer);
        let has_options = self.options != OptionsSpec::default();
        has_options.put(writer);
        if has_options {
            self.options.put(writer);
        }
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let mut spec = <KeyspaceSpec as Field<PlainSpec>>::get(reader)?;
        spec.split_at = spec.split_at.iter().map(|point| unshared(point)).collect();
        spec.write_ack = Field::get(reader)?;
        spec.merge = Field::get(reader)?;
        spec.interval_ms = Field::get(reader)?;
        if bool::get(reader)? {
            spec.options = Field::get(reader)?;
        }
        Ok(Box::new(spec))
    }
}

/// Edits travel as keys with optional values. Those of an unknown kind of row are skipped.
impl Field<Meta> for Vec<RowEdit> {
    fn put(&self, writer: &mut Writer) {
        writer.count(self.len());
        for edit in self {
            match edit {
                RowEdit::Put(row) => (row.key().encode(), Some(row.encode())).put(writer),
                RowEdit::Remove(key) => (key.encode(), None::<Bytes>).put(writer),
            }
        }
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let changes: Vec<(Bytes, Option<Bytes>)> = Field::get(reader)?;
        changes.into_iter().filter_map(|(key, value)| RowEdit::of_change(&key, value).transpose()).collect()
    }
}

/// The layout of a duration as milliseconds in 4 bytes, saturating.
enum Millis32 {}

impl Field<Millis32> for Duration {
    fn put(&self, writer: &mut Writer) {
        writer.u32(u32::try_from(self.as_millis()).unwrap_or(u32::MAX));
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok(Duration::from_millis(reader.u32()?.into()))
    }
}

/// The layout of an optional feature version without a flag: versions start at 1.
enum ZeroIsNone {}

impl Field<ZeroIsNone> for Option<ClusterVersion> {
    fn put(&self, writer: &mut Writer) {
        writer.u32(self.map_or(0, |version| version.0));
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok(match reader.u32()? {
            0 => None,
            version => Some(ClusterVersion(version)),
        })
    }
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
        ClusterVersion, ConvertCommand, KeyspaceSpec, OperatorResult, OperatorSpec, PlannedMove, Recovery, Row, RowKey,
    };
    use kvorum_api::{KeyspaceId, Mode, OperatorId, ReplicaId, ShardId, Sharding};
    use kvorum_storage::{golden::golden, mutate::raw_and_mutated};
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
                zone_replicas: replicas.map(|count| vec![("eu".to_owned(), count)]),
                reads_locally: rest.3,
                is_resident: mode,
                redis_db: replicas.map(kvorum_api::RedisNumbers::from),
                write_order: mode
                    .and_then(|is_clock| kvorum_api::WriteOrder::parse(if is_clock { "clock" } else { "quorum" })),
                conditions: rest
                    .3
                    .map(|is_on| if is_on { kvorum_api::Conditions::Relaxed } else { kvorum_api::Conditions::Exact }),
                schema: shards.map(|shards| shards.to_string()),
                row_cache: replicas.and_then(|number| kvorum_api::RowCachePolicy::from_number(number as u8 % 4)),
                layout: crate::metadata::LayoutSpec {
                    split_bytes: rest.1,
                    leader_zone: shards.map(|shards| shards.to_string()),
                    ..Default::default()
                },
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
            (any_keyspace_spec(), any::<u64>()).prop_map(|(spec, rate)| {
                let spec = Box::new(spec);
                MetadataCommand::Convert(ConvertCommand::Begin { source: KeyspaceId(1), spec, rate, pause_ms_max: 2 })
            }),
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

    fn assert_command_bytes(command: MetadataCommand, words: &str) {
        let request = MetadataRequest::DryRun(command);
        let bytes = golden(&format!("2 2 {words}"));
        assert_eq!(request.encode(), bytes, "{request:?}");
        assert_eq!(MetadataRequest::decode(bytes), Ok(request));
    }

    #[test]
    fn conversion_golden_bytes() {
        let source = KeyspaceId(1);
        let target = KeyspaceId(2);
        let step = crate::metadata::ConversionStep { source, target, fence: kvorum_storage::fence::Fence(6) };
        let zone_replicas = Some(vec![("eu".to_owned(), 3)]);
        let options = OptionsSpec { zone_replicas, reads_locally: Some(true), ..OptionsSpec::default() };
        let spec = Box::new(KeyspaceSpec { mode: Some(Mode::Ap), interval_ms: Some(7), options, ..Default::default() });
        let begin = "1 u32:1  1 2 0 0 u32:0 0 0 0 0 0  0 0 1 u32:7 \
                     1 128 0 0 0 1 u32:1 text:eu u32:3 1 1 0  u64:4 u64:5";
        let swap = ConvertCommand::Swap { step, floor: kvorum_api::Stamp(3), keep_ms: 4, pause_ms: 5 };
        for (command, words) in [
            (ConvertCommand::Begin { source, spec, rate: 4, pause_ms_max: 5 }, begin),
            (ConvertCommand::Pause(step), "2 u32:1 u32:2 u64:6"),
            (ConvertCommand::Resume(step), "3 u32:1 u32:2 u64:6"),
            (ConvertCommand::Restart(step), "4 u32:1 u32:2 u64:6"),
            (swap, "5 u32:1 u32:2 u64:6 u64:3 u64:4 u64:5"),
            (ConvertCommand::Cancel { first_target: target, why: "why".to_owned() }, "6 u32:2 text:why"),
            (ConvertCommand::Forget { predecessor: source }, "7 u32:1"),
            (ConvertCommand::SetReadOnly { name: "k".to_owned(), is_read_only: true }, "8 text:k 1"),
            (ConvertCommand::Claim { target, node: NodeId(3), boot_nonce: 4 }, "9 u32:2 u64:3 u64:4"),
        ] {
            assert_command_bytes(MetadataCommand::Convert(command), &format!("34 {words}"));
        }
    }

    #[test]
    fn command_golden_bytes() {
        use crate::metadata::{DropCommand, NodeState, Origin};
        use MetadataCommand as Command;
        let node = NodeId(1);
        let operator = OperatorId(2);
        let join = Command::Join { directory: 3, client: "c".into(), peer: "p".into(), zone: "z".into() };
        assert_command_bytes(join, "4 u128:3 text:c text:p text:z");
        let announce = Command::Announce {
            node,
            client: "c".into(),
            peer: "p".into(),
            zone: "z".into(),
            feature_version: ClusterVersion(4),
            build: "b".into(),
        };
        assert_command_bytes(announce, "5 u64:1 text:c text:p text:z u32:4 text:b");
        assert_command_bytes(Command::ShardsReady { shards: vec![ShardId(7)] }, "6 u32:1 u64:7");
        let handed_over = Command::HandedOver { shard: ShardId(7), replica: kvorum_api::ReplicaId(8), epoch: 9 };
        assert_command_bytes(handed_over, "35 u64:7 u64:8 u64:9");
        for (spec, origin, words) in [
            (OperatorSpec::Move { from: node, to: NodeId(2) }, Origin::User, "1 u64:2 u64:1 1"),
            (OperatorSpec::Add(node), Origin::Drain, "2 u64:1 2"),
            (OperatorSpec::Remove(node), Origin::Repair, "3 u64:1 3"),
            (OperatorSpec::Lead(node), Origin::Balance, "4 u64:1 4"),
        ] {
            let operate = Command::Operate { shard: ShardId(7), spec, origin, cause: "why".into() };
            assert_command_bytes(operate, &format!("7 u64:7 {words} text:why"));
        }
        assert_command_bytes(Command::CancelOperator { operator }, "8 u64:2");
        let ended = |result| Command::OperatorEnded { operator, result };
        assert_command_bytes(ended(OperatorResult::Done), "9 u64:2 1");
        assert_command_bytes(ended(OperatorResult::Cancelled), "9 u64:2 2");
        assert_command_bytes(ended(OperatorResult::Failed("no".into())), "9 u64:2 3 text:no");
        for (state, number) in [NodeState::Active, NodeState::Draining, NodeState::Forgetting].into_iter().zip(1..) {
            assert_command_bytes(Command::SetNodeState { node, state }, &format!("10 u64:1 {number}"));
        }
        assert_command_bytes(Command::RaiseFeatureVersion { feature_version: None }, "11 u32:0");
        assert_command_bytes(Command::RaiseFeatureVersion { feature_version: Some(ClusterVersion(4)) }, "11 u32:4");
        let change = AccessChange { serial: 3, edits: vec![(4, Some("v".into())), (5, None)] };
        assert_command_bytes(Command::ChangeAccess(change), "18 u64:3 u32:2 u128:4 1 text:v u128:5 0");
        assert_command_bytes(Command::RecordBackup(vec![(KeyspaceId(2), 3)]), "19 u32:1 u32:2 u64:3");
        assert_command_bytes(Command::RecordContinuousBackup(vec![(KeyspaceId(2), 3)]), "37 u32:1 u32:2 u64:3");
        assert_command_bytes(Command::FinishRestore(KeyspaceId(2), "k".into()), "20 u32:2 text:k");
        assert_command_bytes(Command::Drop(DropCommand::Begin { name: "k".into() }), "21 2 text:k");
        let history = Command::ConfigureHistory { name: "k".into(), keep_ms: Some(5), bytes_max: None };
        assert_command_bytes(history, "23 text:k 1 u64:5 0");
        let create = Command::CreateIndex { keyspace: "k".into(), field: "f".into(), kind: "t".into() };
        assert_command_bytes(create, "24 text:k text:f text:t");
        assert_command_bytes(Command::DropIndex { keyspace: "k".into(), field: "f".into() }, "25 text:k text:f");
        let bound = Command::ConfigureBound { name: "k".into(), bytes_max: Some(5), default_ttl_ms: None };
        assert_command_bytes(bound, "26 text:k 1 u64:5 0");
        let policy = kvorum_api::EvictionPolicy::VolatileLru;
        assert_command_bytes(Command::ConfigureEviction { name: "k".into(), policy }, "33 text:k 2");
        assert_command_bytes(Command::RaiseReplicas { keyspace: KeyspaceId(2) }, "36 u32:2");
        let shares = Command::ShareBound { keyspace: KeyspaceId(2), changed_ms: 3, shares: [(ShardId(4), 5)].into() };
        assert_command_bytes(shares, "27 u32:2 u64:3 u32:1 u64:4 u64:5");
        let shares = Command::ShareHistory { keyspace: KeyspaceId(2), changed_ms: 3, shares: [(ShardId(4), 5)].into() };
        assert_command_bytes(shares, "32 u32:2 u64:3 u32:1 u64:4 u64:5");
    }

    #[test]
    fn split_command_golden_bytes() {
        use crate::metadata::{LayoutSpec, LostSplit, Origin, SplitCommand, SplitMode, SplitRequest};
        let keyspace = KeyspaceId(2);
        let children = vec![(ShardId(8), vec![(ReplicaId(5), NodeId(6))])];
        let lost = LostSplit { shard: ShardId(7), at: "m".into(), children };
        let request =
            SplitRequest { shard: ShardId(7), at: Some("m".into()), origin: Origin::User, cause: "why".into() };
        for (command, words) in [
            (SplitCommand::Allow(keyspace), "28 1 u32:2"),
            (SplitCommand::Confirm { keyspace, serial: 3 }, "28 2 u32:2 u64:3"),
            (SplitCommand::Begin(request), "28 3 u64:7 1 text:m 1 text:why"),
            (SplitCommand::RemoveParent(ShardId(7)), "28 4 u64:7"),
            (SplitCommand::Restore(lost), "28 5 u64:7 text:m u32:1 u64:8 u32:1 u64:5 u64:6"),
        ] {
            assert_command_bytes(MetadataCommand::Split(command), words);
        }
        let layout = LayoutSpec { split: Some(SplitMode::Manual), leader_zone: Some("a".into()), ..Default::default() };
        let spec =
            KeyspaceSpec { options: OptionsSpec { layout, ..OptionsSpec::default() }, ..KeyspaceSpec::default() };
        let alter = MetadataCommand::AlterKeyspace { name: "k".into(), spec };
        assert_command_bytes(alter, "17 16 0 0 0 1 1 0 0 0 1 text:a 0 2 text:k 0 0 0 u32:0 0 0 0 0 0");
    }

    #[test]
    fn leader_command_golden_bytes() {
        use crate::metadata::LeaderCommand;
        assert_command_bytes(MetadataCommand::Leaders(LeaderCommand::Unpin(ShardId(7))), "30 1 u64:7");
        let spread = LeaderCommand::SetSpread { keyspace: KeyspaceId(2), is_spread: true };
        assert_command_bytes(MetadataCommand::Leaders(spread), "30 2 u32:2 1");
    }

    #[test]
    fn recover_command_golden_bytes() {
        use crate::metadata::{RecoveryId, RecoveryRow, TornTransactions};
        let recover = |torn| {
            let id = RecoveryId { stamp: kvorum_api::Stamp(3), node: NodeId(1) };
            let row = RecoveryRow { id, lost: [NodeId(2)].into(), at_ms: 4, revision: 5, shards: Vec::new(), torn };
            let metadata = vec![(ReplicaId(6), NodeId(7))];
            MetadataCommand::Recover(Box::new(Recovery { row, metadata, newest_known_map: Some("m".into()) }))
        };
        let row = "u64:3 u64:1 u32:1 u64:2 u64:4 u64:5 u32:0";
        let rest = "u32:1 u64:6 u64:7 1 text:m";
        assert_command_bytes(recover(None), &format!("14 {row} {rest}"));
        let torn = TornTransactions { omitted: 8, ..TornTransactions::default() };
        assert_command_bytes(recover(Some(torn)), &format!("22 {row} u32:0 u64:8 u32:0 {rest}"));
    }

    #[test]
    fn batch_golden_bytes() {
        let drop = MetadataCommand::DropKeyspace { name: "k".into() };
        let batch = MetadataCommand::Batch(vec![drop.clone(), drop]);
        assert_command_bytes(batch.clone(), "31 u32:2 3 text:k 3 text:k");
        let nested = kvorum_storage::codec::field::encode(1, &MetadataCommand::Batch(vec![batch]));
        assert!(kvorum_storage::codec::field::decode::<MetadataCommand, _>("command", nested, 1).is_err());
    }

    #[test]
    fn keyspace_command_golden_bytes() {
        use kvorum_api::{MergeRule, ReadLevel, RowCachePolicy, WriteAck};
        let plain = KeyspaceSpec {
            mode: Some(Mode::Ap),
            sharding: Some(Sharding::Range),
            shards: Some(3),
            split_at: vec!["m".into()],
            replicas: Some(5),
            read_level: Some(ReadLevel::Quorum),
            value_bytes_max: Some(9),
            images: Some(kvorum_storage::command::ChangeImages::New),
            has_leases: Some(false),
            ..KeyspaceSpec::default()
        };
        let fields = "1 2  1 1  1 u32:3  u32:1 text:m  1 u32:5  1 6 u64:0  1 u64:9  1 2  1 0";
        let with_ack = KeyspaceSpec { write_ack: Some(WriteAck::LocalQuorum), ..plain.clone() };
        let with_merge = KeyspaceSpec { merge: Some(MergeRule::Counter), ..plain.clone() };
        let with_interval = KeyspaceSpec { interval_ms: Some(7), write_ack: Some(WriteAck::One), ..plain.clone() };
        let options = OptionsSpec {
            drop_changelog: true,
            columnar: Some(true),
            schema: Some("s".into()),
            row_cache: Some(RowCachePolicy::WriteAround),
            write_order: None,
            is_restoring: true,
            ..OptionsSpec::default()
        };
        for (spec, create, alter, words) in [
            (plain, 1, 2, format!("text:k {fields}")),
            (with_ack, 12, 13, format!("text:k {fields} 4")),
            (with_merge, 15, 16, format!("text:k 1 2 0 0 {fields}")),
            (with_interval, 15, 16, format!("text:k 0 1 u32:7 1 {fields} 1")),
        ] {
            let with_options = KeyspaceSpec { options: options.clone(), ..spec.clone() };
            for (spec, prefix) in [(spec, ""), (with_options, "17 5 1 1 1 2 1 text:s")] {
                let command = MetadataCommand::CreateKeyspace { name: "k".into(), spec: spec.clone() };
                assert_command_bytes(command, &format!("{prefix} {create} {words}"));
                let command = MetadataCommand::AlterKeyspace { name: "k".into(), spec };
                assert_command_bytes(command, &format!("{prefix} {alter} {words}"));
            }
        }
    }

    #[test]
    fn request_response_and_update_golden_bytes() {
        for (request, words) in [
            (MetadataRequest::GetLeader, "2 0"),
            (MetadataRequest::ShardSizes, "2 3"),
            (MetadataRequest::CountedBytes, "2 4"),
            (MetadataRequest::WaitForRevision(7), "2 5 u64:7"),
        ] {
            assert_eq!(request.encode(), golden(words));
            assert_eq!(MetadataRequest::decode(golden(words)), Ok(request));
        }
        let result = MetadataResponse::CommandResult;
        let refused = |error| result(CommandResult::Refused(error));
        let reply = MetadataReply {
            revision: 1,
            keyspace: Some(KeyspaceId(2)),
            node: Some(NodeId(3)),
            operator: Some(OperatorId(4)),
        };
        let spec = OperatorSpec::Add(NodeId(2));
        let moves =
            vec![PlannedMove { shard: ShardId(7), spec, bytes: Some(3), tolerance_before: 4, tolerance_during: 5 }];
        let dry_run = MetadataResponse::DryRun(DryRun { moves, blocked: vec!["b".into()] });
        for (response, words) in [
            (MetadataResponse::IsLeader, "2 0"),
            (result(CommandResult::Done(reply)), "2 2 u64:1 1 u32:2 1 u64:3 1 u64:4"),
            (refused(AdminError::Invalid { field: "name", problem: "p".into() }), "2 3 1 text:name text:p"),
            (refused(AdminError::Exists { what: "w".into() }), "2 3 2 text:w"),
            (refused(AdminError::NotFound { what: "w".into() }), "2 3 3 text:w"),
            (refused(AdminError::WrongKey), "2 3 4"),
            (refused(AdminError::Unavailable { why: "w".into(), effect: Effect::None }), "2 3 5 0 text:w"),
            (refused(AdminError::Unavailable { why: "w".into(), effect: Effect::Unknown }), "2 3 5 1 text:w"),
            (result(CommandResult::NotDone("w".into())), "2 4 text:w"),
            (result(CommandResult::Unknown("w".into())), "2 5 text:w"),
            (dry_run, "2 6 u32:1 u64:7 2 u64:2 1 u64:3 u32:4 u32:5 u32:1 text:b"),
            (MetadataResponse::ShardSizes([(ShardId(7), 8)].into()), "2 7 u32:1 u64:7 u64:8"),
            (MetadataResponse::HasRevision, "2 8"),
        ] {
            assert_eq!(response.encode(), golden(words), "{response:?}");
            assert_eq!(MetadataResponse::decode(golden(words)), Ok(response));
        }
        let sync = SyncRequest { revision: 2, serial: 3, page: Some((4, 5)) };
        assert_eq!(sync.encode(), golden("2 u64:2 u64:3 1 u64:4 u64:5"));
        assert_eq!(MapUpdate::Nothing.encode(), golden("2 0"));
        let edits = vec![RowEdit::Put(Row::ClusterVersion(ClusterVersion(4))), RowEdit::Remove(RowKey::Counters)];
        let update = MapUpdate::Edits(6, edits);
        assert_eq!(update.encode(), golden("2 1 u64:6 u32:2 text:b 1 u32:5 1 u32:4 text:i 0"));
        let with_unknown_row = golden("2 1 u64:6 u32:3 text:b 1 u32:5 1 u32:4 text:z 1 text:? text:i 0");
        assert_eq!(MapUpdate::decode(with_unknown_row), Ok(update));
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
