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

use super::{
    MetadataCommand, MetadataReply,
    codec::text,
    forecast::DryRun,
    map::RowEdit,
    wire_command::{command, put_command},
    wire_forecast::{dry_run, put_dry_run, put_shard_sizes, shard_sizes},
};
use bytes::Bytes;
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
pub(super) enum MetadataRequest {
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
pub(super) enum MetadataResponse {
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
pub(super) enum CommandResult {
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
                    let (key, value) = (reader.bytes()?, option(&mut reader, Reader::bytes)?);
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
#[path = "wire_tests.rs"]
mod tests;
