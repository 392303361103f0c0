//! Wire format of metadata commands: a tag (1) followed by the fields in order.
//!
//! **Invariant.** Decoding never panics. Numbers are append-only.

use super::{option, put_option};
use crate::metadata::{
    ClusterVersion, KeyspaceSpec, MetadataCommand, OperatorResult, OperatorSpec, OptionsSpec,
    codec::{
        ack, ack_number, images, level, merge, merge_number, mode, mode_number, node_state, node_state_number,
        put_level,
        recovery::{put_recovery, put_recovery_id, recovery, recovery_id},
        shard::{addresses, origin, put_addresses, put_origin},
        sharding, sharding_number, text,
    },
    plan::recovery::Recovery,
};
use bytes::Bytes;
use kvorum_api::{NodeId, OperatorId, ShardId};
use kvorum_storage::{
    StorageError,
    codec::{Reader, Writer},
};

/// Keyspace options, followed by the create or alter command that they belong to.
const WITH_OPTIONS: u8 = 17;

pub(crate) fn put_command(writer: &mut Writer, command: &MetadataCommand) {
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
        MetadataCommand::Recover(request) => {
            writer.u8(14);
            put_recovery_id(writer, request.row.id);
            put_recovery(writer, &request.row);
            put_addresses(writer, &request.metadata);
            put_option(writer, request.newest_known_map.as_ref(), |writer, known| writer.bytes(known));
        }
        MetadataCommand::ShardsReady { shards } => {
            writer.u8(6);
            writer.count(shards.len());
            shards.iter().for_each(|shard| writer.u64(shard.0));
        }
    }
}

pub(crate) fn command(reader: &mut Reader) -> Result<MetadataCommand, StorageError> {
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
        14 => {
            let id = recovery_id(reader)?;
            let (row, metadata) = (recovery(reader, id)?, addresses(reader)?);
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

pub(crate) fn put_operator_spec(writer: &mut Writer, spec: OperatorSpec) {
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

pub(crate) fn operator_spec(reader: &mut Reader) -> Result<OperatorSpec, StorageError> {
    let (number, node) = (reader.u8()?, NodeId(reader.u64()?));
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
    let (merge, interval_ms) = (option(reader, merge)?, option(reader, |reader| reader.u32())?);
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
