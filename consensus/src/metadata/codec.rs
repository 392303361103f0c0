//! Encoding of metadata rows and of the whole cluster map.
//!
//! ```text
//!   key     n │ node (8)      k │ keyspace (4)      s │ shard (8)      o │ operator (8)      m      b      i
//!           r │ stamp (8) │ node (8)      a │ id (16)      p │ parent shard (8)      c │ consumer (8)      d
//!   node     │ 2 │ client │ peer │ zone │ directory (16) │ state │ version (4) │ build       format 1: up to directory
//!   keyspace │ 1 │ name │ mode │ sharding │ replicas (4) │ level (1), ms (8) │ limits (4 × 8) │ images │ flags
//!            │ created (8)                       CP; AP is format 2, with the acknowledgement (1) behind,
//!            │                                   and format 3, with the merge rule (1) and the interval (4) behind
//!            │                                   that, unless it is lww and 0; format 4 (any mode with options)
//!            │                                   has all three, then │ flags │ row cache │ schema; format 5 adds
//!            │                                   the drop state, format 6 the history settings (3 × 8),
//!            │                                   format 7 the indexes: count (4), then id (8) │ field │ type,
//!            │                                   format 8 the bound (3 × 8) │ count (4) │ (shard (8), share (8)) …,
//!            │                                   format 9 (any mode) the layout, format 10 the shares of the history,
//!            │                                   format 11 the eviction policy (1), and format 12 (any mode) the
//!            │                                   conversion state and the zone options; format 13 is format 12 with a
//!            │                                   replica count that was not chosen
//!   (sharding) │ 1 = range, 2 = hash, or 3 = hash of a partition key │ delimiter, with 3
//!   (layout) │ split mode │ split bytes (8) │ notice │ serial (8)? │ delimiter │ count (4) │ (prefix, zones) …
//!            │ leader zone │ leader mode │ spread by load
//!   counters │ 2 │ serial (8) │ node (8) │ keyspace (4) │ shard (8) │ replica (8) │ operator (8)
//!            │                                                                       format 1: up to replica
//!   version  │ 1 │ cluster version (4)
//!   shard    │ 2 │ keyspace (4) │ flags │ start │ end? │ epoch (8) │ incarnation (4) │ initial │ preferred leader (8)
//!            │ stage │ replicas                             format 1: without replicas, which equal initial
//!            │                                format 3 adds │ flags │ parent (8)? │ flags │ children (16)?
//!            │                                format 4 is format 3 with a pinned leader
//!            │                                format 5 is format 3, then the departed replicas, as `initial`
//!   split    │ 1 │ keyspace (4) │ flags │ start │ end? │ incarnation (4) │ flags │ parent (8)? │ children (16)
//!            │ sealed ms (8) │ next replica (8)
//!   metadata │ 2 │ replicas                                 format 1: initial
//!   operator │ 1 │ shard (8) │ task │ origin │ cause │ state │ why? │ created (8) │ ended (8)
//!   recovery │ 1 │ lost: count (4), node (8) … │ at ms (8) │ revision (8) │ count (4) │ shard …
//!            │                                                    format 2 adds the torn transactions
//!   (shard)  │ id (8) │ flags: 1 source │ source (8), node (8)? │ successor (8) │ term (8), index (8) │ committed (8)
//!            │ written ms (8) │ voters (4) │ lost (4)
//!   redis    │ 1 │ count (4) │ (number (4) │ keyspace name?) …
//!   access   │ 1 │ byte string
//!   consumer │ 1 │ name │ keyspace (4) │ prefix │ start │ (sink, kind)? │ dead letter? │ when full │ paused │ run (8)
//!            │ cause │ created (8)      │ 2 │ … │ table
//!   map      │ 1 │ revision (8) │ count (4) │ (key, value) …
//! ```
//!
//! Byte strings have a 4-byte length prefix. `initial` (the initial members) is a count (4) and pairs of replica (8)
//! and node (8); `replicas` adds a state (1) to each. A task is a tag (1) and its arguments.
//!
//! **Invariant.** Decoding never panics. Numbers are append-only. A key with an unknown prefix comes from a newer build
//! and is skipped. A value in an unknown format is an error, because a partial map is unusable.

use super::{
    BoundOptions, ConsumerRow, ConvertState, DropState, HistoryOptions, KeyspaceOptions, LayoutOptions, SplitRow,
    ZoneOptions,
    model::{
        ClusterMap, ClusterVersion, Counters, KeyspaceRow, NodeRow, NodeState, ReplicaRow, ReplicaState, Row, RowEdit,
        RowKey, ShardRow, ShardStage,
        operator::{OperatorRow, OperatorState, Origin, Task},
        recovery::{RecoveredShard, RecoveryId, RecoveryRow},
    },
};
use bytes::Bytes;
use kvorum_api::{
    EvictionPolicy, KeyspaceId, LeaderMode, Limits, MergeRule, Mode, NodeId, OperatorId, PlacementRange, ReadLevel,
    ReplicaId, ShardId, Sharding, SplitMode, WriteAck, partition::Delimiter,
};
use kvorum_storage::{
    StorageError,
    codec::{
        Reader, Writer,
        field::{DecodeResult, Field},
        flag,
    },
    command::ChangeImages,
    record, tagged,
};
use std::time::Duration;

/// The format of maps this build writes.
const FORMAT: u8 = 1;

/// The newest format of a row that this build knows.
const ROW_FORMAT_MAX: u8 = 13;

/// Flags of a membership change.
const ADDS: u8 = 1;
const REMOVES: u8 = 2;

/// The layout of other crates' types in metadata.
pub(crate) enum Meta {}

/// The layout of a row in format 1. Its id is in its key, and later formats append the other skipped fields.
enum Format1 {}

tagged!(RowKey {
    b'n' => Node { 0: id },
    b'k' => Keyspace { 0: id },
    b's' => Shard { 0: id },
    b'o' => Operator { 0: id },
    b'r' => Recovery { 0: id },
    b'a' => Access { 0: id },
    b'p' => Split { 0: id },
    b'c' => Consumer { 0: id },
    b'd' => RedisDatabases {},
    b'm' => Metadata {},
    b'i' => Counters {},
    b'b' => ClusterVersion {},
});

record!(NodeRow as Format1 { client, peer, zone, directory } skip {
    node: NodeId::default(),
    state: NodeState::Active,
    feature_version: ClusterVersion(1),
    build: String::new(),
});
record!(KeyspaceRow as Format1 {
    name, mode, sharding as Meta, replicas, read_level, limits, images, has_leases, created_ms
} skip {
    id: KeyspaceId::default(),
    write_ack: WriteAck::Quorum,
    merge: MergeRule::Lww,
    interval_ms: 0,
    options: KeyspaceOptions::default(),
});
record!(ShardRow as Format1 {
    keyspace, range as Meta, epoch, incarnation, initial_members, preferred_leader, stage
} skip {
    shard: ShardId::default(),
    replicas: Vec::new(),
    departed: Vec::new(),
    parent: None,
    is_leader_pinned: false,
    children: None,
});
record!(SplitRow as Format1 {
    keyspace, range as Meta, incarnation, parent, children as Meta, sealed_ms, next_replica
} skip { shard: ShardId::default() });
record!(OperatorRow as Format1 { shard, task, origin, cause, state, created_ms, ended_ms } skip {
    id: OperatorId::default(),
});
record!(RecoveryRow as Format1 { lost, at_ms, revision, shards } skip { id: RecoveryId::default(), torn: None });
record!(Counters as Format1 { serial, next_node, next_keyspace, next_shard, next_replica } skip {
    next_operator: OperatorId(1),
});

record!(ClusterVersion { 0 });
record!(ReplicaRow { replica, node, state });
record!(RecoveryId { stamp, node });
record!(RecoveredShard { shard, source, successor, last, committed, written_ms, voters, lost });
record!(Limits as Meta { key_bytes_max, value_bytes_max, batch_operations_max, batch_bytes_max });

tagged!(Mode as Meta { 1 => Cp {}, 2 => Ap {} });
tagged!(Sharding as Meta { 1 => Range {}, 2 => Hash {}, 3 => Partitioned { 0: delimiter as Meta } });
tagged!(WriteAck as Meta { 1 => One {}, 2 => Quorum {}, 3 => All {}, 4 => LocalQuorum {} });
tagged!(SplitMode as Meta { 0 => Off {}, 1 => Manual {}, 2 => Auto {} });
tagged!(LeaderMode as Meta { 0 => Spread {}, 1 => Together {}, 2 => Auto {} });
tagged!(MergeRule as Meta { 0 => Lww {}, 1 => Siblings {}, 2 => Counter {}, 3 => Set {}, 4 => Typed {} });
tagged!(ChangeImages as Meta { 1 => Keys {}, 2 => New {}, 3 => NewAndOld {} });
tagged!(NodeState { 1 => Active {}, 2 => Draining {}, 3 => Forgetting {} });
tagged!(ShardStage { 1 => Creating {}, 2 => Ready {}, 3 => Pending {}, 4 => Starting {}, 5 => Retired {} });
tagged!(ReplicaState { 1 => Member {}, 2 => Joining {}, 3 => Leaving {} });
tagged!(Origin { 1 => User {}, 2 => Drain {}, 3 => Repair {}, 4 => Balance {}, 5 => Split {} });
tagged!(OperatorState {
    1 => Running {},
    2 => Cancelling {},
    3 => Done {},
    4 => Cancelled {},
    5 => Failed { 0: why },
});
tagged!(Task {
    2 => Lead { 0: node },
    3 => Split { children as Meta },
} put(writer) {
    Task::Change { add, remove } => put_change(writer, *add, *remove),
} get(reader) {
    1 => change(reader)?,
});

impl Field<Meta> for Delimiter {
    fn put(&self, writer: &mut Writer) {
        writer.bytes(self.as_bytes());
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let bytes = reader.bytes()?;
        Delimiter::new(&bytes).ok_or_else(|| reader.format_error(format!("a delimiter of {} bytes", bytes.len())))
    }
}

impl RowKey {
    /// The key in group 0.
    #[must_use]
    pub fn encode(self) -> Bytes {
        let mut writer = Writer::with_capacity(9);
        self.put(&mut writer);
        writer.finish()
    }

    /// Decodes a key; `None` for a kind of row that this build does not know.
    #[must_use]
    pub fn decode(key: &[u8]) -> Option<Self> {
        Reader::without_format("metadata key", Bytes::copy_from_slice(key)).last_field().ok()
    }
}

impl Row {
    /// The value in group 0.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let format = self.format();
        let mut writer = Writer::new(format, 96);
        match self {
            Row::Node(row) => {
                row.put(&mut writer);
                row.state.put(&mut writer);
                row.feature_version.put(&mut writer);
                row.build.put(&mut writer);
            }
            Row::Keyspace(row) => put_keyspace(&mut writer, format, row),
            Row::Shard(row) => {
                row.put(&mut writer);
                row.replicas.put(&mut writer);
                if format >= 3 {
                    row.parent.put(&mut writer);
                    Field::<Meta>::put(&row.children, &mut writer);
                }
                if format >= 5 {
                    row.departed.put(&mut writer);
                }
            }
            Row::Split(row) => row.put(&mut writer),
            Row::Consumer(row) => {
                row.put(&mut writer);
                if let Some(table) = &row.table {
                    writer.bytes(table.as_bytes());
                }
            }
            Row::Metadata(replicas) => replicas.put(&mut writer),
            Row::Operator(row) => row.put(&mut writer),
            Row::RedisDatabases(databases) => databases.put(&mut writer),
            Row::ClusterVersion(version) => version.put(&mut writer),
            Row::Recovery(row) => put_recovery(&mut writer, row),
            Row::Access(_, value) => value.put(&mut writer),
            Row::Counters(counters) => {
                counters.put(&mut writer);
                counters.next_operator.put(&mut writer);
            }
        }
        writer.finish()
    }

    /// The format this build writes it in.
    fn format(&self) -> u8 {
        match self {
            Row::Keyspace(row) if row.options.has_default_replicas => 13,
            Row::Keyspace(row) if row.options.convert != ConvertState::default() => 12,
            Row::Keyspace(row) if row.options.zones != ZoneOptions::default() => 12,
            Row::Keyspace(row) if row.options.bound.eviction != EvictionPolicy::Safe => 11,
            Row::Keyspace(row) if !row.options.history_shares.is_empty() => 10,
            Row::Keyspace(row) if row.options.layout != LayoutOptions::default() => 9,
            Row::Keyspace(row) if row.options.bound != BoundOptions::default() => 8,
            Row::Keyspace(row) if !row.options.indexes.is_empty() => 7,
            Row::Keyspace(row) if row.options.history != HistoryOptions::default() => 6,
            Row::Keyspace(row) if row.options.drop != DropState::default() => 5,
            Row::Keyspace(row) if row.options != KeyspaceOptions::default() => 4,
            // Use the lowest format that fits, so that an older build refuses only the rows it cannot represent.
            Row::Keyspace(row) if row.merge != MergeRule::Lww || row.interval_ms > 0 => 3,
            Row::Keyspace(row) if row.mode == Mode::Ap => 2,
            Row::Recovery(row) if row.torn.is_some() => 2,
            // Only AP shards have departed replicas, and they have no leader to pin.
            Row::Shard(row) if !row.departed.is_empty() => 5,
            Row::Shard(row) if row.is_leader_pinned => 4,
            Row::Shard(row) if row.parent.is_some() || row.children.is_some() => 3,
            Row::Consumer(row) if row.table.is_some() => 2,
            Row::Split(_) | Row::Consumer(_) => 1,
            Row::Keyspace(_) | Row::Operator(_) | Row::ClusterVersion(_) | Row::Recovery(_) | Row::Access(..) => 1,
            Row::RedisDatabases(_) => 1,
            Row::Node(_) | Row::Shard(_) | Row::Metadata(_) | Row::Counters(_) => 2,
        }
    }

    /// Decodes a value.
    ///
    /// # Errors
    /// An unknown format or malformed bytes.
    pub fn decode(key: RowKey, value: Bytes) -> Result<Self, StorageError> {
        let (mut reader, format) = Reader::open_up_to("metadata row", value, ROW_FORMAT_MAX)?;
        let reader = &mut reader;
        let row = match key {
            RowKey::Node(node) => {
                let mut row = NodeRow { node, ..Field::get(reader)? };
                if format >= 2 {
                    row.state = Field::get(reader)?;
                    row.feature_version = Field::get(reader)?;
                    row.build = Field::get(reader)?;
                }
                Row::Node(row)
            }
            RowKey::Keyspace(id) => Row::Keyspace(keyspace(reader, format, id)?),
            RowKey::Shard(shard) => {
                let mut row = ShardRow { shard, is_leader_pinned: format == 4, ..Field::get(reader)? };
                row.replicas =
                    if format == 1 { ReplicaRow::members(&row.initial_members) } else { Field::get(reader)? };
                if format >= 3 {
                    row.parent = Field::get(reader)?;
                    row.children = Field::<Meta>::get(reader)?;
                }
                if format >= 5 {
                    row.departed = Field::get(reader)?;
                }
                Row::Shard(row)
            }
            RowKey::Split(shard) => Row::Split(SplitRow { shard, ..Field::get(reader)? }),
            RowKey::Consumer(id) => {
                let row = ConsumerRow::get(reader)?;
                let table = if format >= 2 { Some(<String as Field>::get(reader)?) } else { None };
                Row::Consumer(ConsumerRow { id, table, prefix: unshared(&row.prefix), ..row })
            }
            RowKey::Metadata if format == 1 => Row::Metadata(ReplicaRow::members(&Vec::<Address>::get(reader)?)),
            RowKey::Metadata => Row::Metadata(Field::get(reader)?),
            RowKey::Operator(id) => Row::Operator(OperatorRow { id, ..Field::get(reader)? }),
            RowKey::ClusterVersion => Row::ClusterVersion(Field::get(reader)?),
            RowKey::RedisDatabases => Row::RedisDatabases(Field::get(reader)?),
            RowKey::Recovery(id) => Row::Recovery(recovery(reader, id, format >= 2)?),
            RowKey::Access(id) => Row::Access(id, unshared(&reader.bytes()?)),
            RowKey::Counters => {
                let mut counters = Counters::get(reader)?;
                if format >= 2 {
                    counters.next_operator = Field::get(reader)?;
                }
                Row::Counters(counters)
            }
        };
        reader.end()?;
        if row.format() < format {
            return Err(reader.format_error(format!("format {format}")));
        }
        Ok(row)
    }
}

impl RowEdit {
    /// Converts a change of the metadata group into a map edit; `None` for an unknown kind of row.
    ///
    /// # Errors
    /// As [`Row::decode`].
    pub fn of_change(key: &[u8], value: Option<Bytes>) -> Result<Option<Self>, StorageError> {
        let Some(key) = RowKey::decode(key) else { return Ok(None) };
        match value {
            Some(value) => Ok(Some(RowEdit::Put(Row::decode(key, value)?))),
            None => Ok(Some(RowEdit::Remove(key))),
        }
    }
}

impl ClusterMap {
    /// Encodes the map, for the node's map file and for a full sync.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let rows: Vec<Row> = self.rows().collect();
        let mut writer = Writer::new(FORMAT, 16 + rows.len() * 112);
        writer.u64(self.revision);
        writer.count(rows.len());
        for row in rows {
            writer.bytes(&row.key().encode());
            writer.bytes(&row.encode());
        }
        writer.finish()
    }

    /// Decodes a map.
    ///
    /// # Errors
    /// As [`Row::decode`].
    pub fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("cluster map", bytes, FORMAT)?;
        let mut map = ClusterMap { revision: reader.u64()?, ..ClusterMap::default() };
        for _ in 0..reader.count(8)? {
            let key = reader.bytes()?;
            let value = reader.bytes()?;
            if let Some(edit) = RowEdit::of_change(&key, Some(value))? {
                map.apply(edit);
            }
        }
        reader.end()?;
        Ok(map)
    }
}

/// A copy, so that a long-lived row does not pin the message or page that it was read from.
pub(super) fn unshared(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

fn put_keyspace(writer: &mut Writer, format: u8, row: &KeyspaceRow) {
    row.put(writer);
    if format >= 2 {
        row.write_ack.put(writer);
    }
    if format >= 3 {
        row.merge.put(writer);
        row.interval_ms.put(writer);
    }
    if format >= 4 {
        row.options.put(writer);
    }
    if format >= 5 {
        row.options.drop.put(writer);
    }
    if format >= 6 {
        row.options.history.put(writer);
    }
    if format >= 7 {
        row.options.indexes.put(writer);
    }
    if format >= 8 {
        row.options.bound.put(writer);
        row.options.bound_shares.put(writer);
    }
    if format >= 9 {
        row.options.layout.put(writer);
    }
    if format >= 10 {
        row.options.history_shares.put(writer);
    }
    if format >= 11 {
        row.options.bound.eviction.put(writer);
    }
    if format >= 12 {
        row.options.convert.put(writer);
        row.options.zones.put(writer);
    }
}

fn keyspace(reader: &mut Reader, format: u8, id: KeyspaceId) -> DecodeResult<KeyspaceRow> {
    let mut row = KeyspaceRow { id, ..Field::get(reader)? };
    if !matches!((row.mode, format), (Mode::Cp, 1 | 6..=8 | 10 | 11) | (Mode::Ap, 2 | 3) | (_, 4 | 5 | 9 | 12 | 13)) {
        return Err(reader.format_error(format!("a keyspace of mode {} in format {format}", row.mode)));
    }
    if format >= 2 {
        row.write_ack = Field::get(reader)?;
    }
    if format >= 3 {
        row.merge = Field::get(reader)?;
        row.interval_ms = Field::get(reader)?;
    }
    if format >= 4 {
        row.options = Field::get(reader)?;
    }
    if format >= 5 {
        row.options.drop = Field::get(reader)?;
    }
    if format >= 6 {
        row.options.history = Field::get(reader)?;
    }
    if format >= 7 {
        row.options.indexes = Field::get(reader)?;
    }
    if format >= 8 {
        row.options.bound = Field::get(reader)?;
        row.options.bound_shares = Field::get(reader)?;
    }
    if format >= 9 {
        row.options.layout = Field::get(reader)?;
    }
    if format >= 10 {
        row.options.history_shares = Field::get(reader)?;
    }
    if format >= 11 {
        row.options.bound.eviction = Field::get(reader)?;
    }
    if format >= 12 {
        row.options.convert = Field::get(reader)?;
        row.options.zones = Field::get(reader)?;
    }
    row.options.has_default_replicas = format == 13;
    Ok(row)
}

/// Writes a recovery without its id. The row's format or the command's tag says whether torn transactions follow.
pub(super) fn put_recovery(writer: &mut Writer, row: &RecoveryRow) {
    row.put(writer);
    if let Some(torn) = &row.torn {
        torn.put(writer);
    }
}

pub(super) fn recovery(reader: &mut Reader, id: RecoveryId, has_torn: bool) -> DecodeResult<RecoveryRow> {
    let mut row = RecoveryRow { id, ..Field::get(reader)? };
    if !row.shards.is_sorted_by_key(|recovered| recovered.shard) {
        return Err(reader.format_error("recovered shards out of order"));
    }
    if has_torn {
        row.torn = Some(Field::get(reader)?);
    }
    Ok(row)
}

type Address = (ReplicaId, NodeId);

fn put_change(writer: &mut Writer, add: Option<Address>, remove: Option<Address>) {
    writer.u8(1);
    writer.u8(flag(ADDS, add.is_some()) | flag(REMOVES, remove.is_some()));
    for address in [add, remove].into_iter().flatten() {
        address.put(writer);
    }
}

fn change(reader: &mut Reader) -> DecodeResult<Task> {
    let flags = reader.flags(ADDS | REMOVES)?;
    let add = if flags & ADDS != 0 { Some(Address::get(reader)?) } else { None };
    let remove = if flags & REMOVES != 0 { Some(Address::get(reader)?) } else { None };
    Ok(Task::Change { add, remove })
}

impl Field<Meta> for usize {
    fn put(&self, writer: &mut Writer) {
        writer.u64(*self as u64);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let size = reader.u64()?;
        usize::try_from(size).map_err(|_| reader.format_error(format!("a size of {size} bytes")))
    }
}

impl Field<Meta> for [ShardId; 2] {
    fn put(&self, writer: &mut Writer) {
        for shard in self {
            writer.u64(shard.0);
        }
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok([ShardId(reader.u64()?), ShardId(reader.u64()?)])
    }
}

impl Field<Meta> for PlacementRange {
    fn put(&self, writer: &mut Writer) {
        self.end.is_some().put(writer);
        self.start.put(writer);
        if let Some(end) = &self.end {
            end.put(writer);
        }
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let has_end = bool::get(reader)?;
        let start = unshared(&reader.bytes()?);
        let end = if has_end { Some(unshared(&reader.bytes()?)) } else { None };
        Ok(PlacementRange { start, end })
    }
}

/// Every level is followed by a bound in milliseconds, which only `Bounded` uses.
impl Field<Meta> for ReadLevel {
    fn put(&self, writer: &mut Writer) {
        let (number, ms) = match self {
            ReadLevel::Linearizable => (1, 0),
            ReadLevel::Session => (2, 0),
            ReadLevel::Bounded(bound) => (3, bound.as_millis() as u64),
            ReadLevel::Local => (4, 0),
            ReadLevel::One => (5, 0),
            ReadLevel::Quorum => (6, 0),
            ReadLevel::All => (7, 0),
        };
        writer.u8(number);
        writer.u64(ms);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let number = reader.u8()?;
        let ms = reader.u64()?;
        Ok(match number {
            1 => ReadLevel::Linearizable,
            2 => ReadLevel::Session,
            3 => ReadLevel::Bounded(Duration::from_millis(ms)),
            4 => ReadLevel::Local,
            5 => ReadLevel::One,
            6 => ReadLevel::Quorum,
            7 => ReadLevel::All,
            other => return Err(reader.format_error(format!("level {other}"))),
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use kvorum_api::{LogPosition, Stamp};
    use kvorum_storage::{golden::golden, mutate::raw_and_mutated};
    use proptest::{collection::vec, option, prelude::*};

    fn any_bytes() -> impl Strategy<Value = Bytes> {
        vec(any::<u8>(), 0..9).prop_map(Bytes::from)
    }

    fn any_address() -> impl Strategy<Value = (ReplicaId, NodeId)> {
        (any::<u64>(), any::<u64>()).prop_map(|(replica, node)| (ReplicaId(replica), NodeId(node)))
    }

    fn any_replicas() -> impl Strategy<Value = Vec<ReplicaRow>> {
        let replica_state =
            prop_oneof![Just(ReplicaState::Member), Just(ReplicaState::Joining), Just(ReplicaState::Leaving)];
        vec(
            (any_address(), replica_state).prop_map(|((replica, node), replica_state)| ReplicaRow {
                replica,
                node,
                state: replica_state,
            }),
            0..4,
        )
    }

    pub(crate) fn any_origin() -> impl Strategy<Value = Origin> {
        prop_oneof![Just(Origin::User), Just(Origin::Drain), Just(Origin::Repair), Just(Origin::Balance)]
    }

    fn any_operator() -> impl Strategy<Value = OperatorRow> {
        let change = (option::of(any_address()), option::of(any_address()))
            .prop_map(|(add, remove)| Task::Change { add, remove });
        let task = prop_oneof![change, any::<u64>().prop_map(|node| Task::Lead(NodeId(node)))];
        let state = prop_oneof![
            Just(OperatorState::Running),
            Just(OperatorState::Cancelling),
            Just(OperatorState::Done),
            Just(OperatorState::Cancelled),
            ".{0,9}".prop_map(OperatorState::Failed),
        ];
        let times = (any::<u64>(), any::<u64>());
        (any::<u64>(), any::<u64>(), task, any_origin(), ".{0,9}", state, times).prop_map(
            |(id, shard, task, origin, cause, state, (created_ms, ended_ms))| OperatorRow {
                id: OperatorId(id),
                shard: ShardId(shard),
                task,
                origin,
                cause,
                state,
                created_ms,
                ended_ms,
            },
        )
    }

    pub(crate) fn any_node_state() -> impl Strategy<Value = NodeState> {
        prop_oneof![Just(NodeState::Active), Just(NodeState::Draining), Just(NodeState::Forgetting)]
    }

    pub(crate) fn any_level() -> impl Strategy<Value = ReadLevel> {
        prop_oneof![
            Just(ReadLevel::Linearizable),
            Just(ReadLevel::Session),
            any::<u32>().prop_map(|ms| ReadLevel::Bounded(Duration::from_millis(ms.into()))),
            Just(ReadLevel::Local),
            Just(ReadLevel::One),
            Just(ReadLevel::Quorum),
            Just(ReadLevel::All),
        ]
    }

    pub(crate) fn any_ack() -> impl Strategy<Value = WriteAck> {
        proptest::sample::select(&WriteAck::ALL[..])
    }

    pub(crate) fn any_images() -> impl Strategy<Value = ChangeImages> {
        prop_oneof![Just(ChangeImages::Keys), Just(ChangeImages::New), Just(ChangeImages::NewAndOld)]
    }

    fn any_node() -> impl Strategy<Value = NodeRow> {
        let rest = (any_node_state(), any::<u32>(), ".{0,9}");
        (any::<u64>(), ".{0,9}", ".{0,9}", ".{0,9}", any::<u128>(), rest).prop_map(
            |(node, client, peer, zone, directory, (state, version, build))| NodeRow {
                node: NodeId(node),
                client,
                peer,
                zone,
                directory,
                state,
                feature_version: ClusterVersion(version),
                build,
            },
        )
    }

    pub(in crate::metadata) fn any_merge() -> impl Strategy<Value = MergeRule> {
        prop::sample::select(MergeRule::ALL.to_vec())
    }

    fn any_keyspace() -> impl Strategy<Value = KeyspaceRow> {
        // CP has one acknowledgement.
        let mode = prop_oneof![
            Just((Mode::Cp, WriteAck::Quorum, MergeRule::Lww, 0)),
            (any_ack(), any_merge(), any::<u32>()).prop_map(|(ack, merge, interval)| (Mode::Ap, ack, merge, interval)),
        ];
        let what = (mode, any::<bool>(), any_level(), any_images(), any::<bool>());
        let limits = (any::<u32>(), any::<u32>(), any::<u32>(), any::<u32>());
        (any::<u32>(), ".{0,9}", any::<u32>(), what, limits, any::<u64>()).prop_map(
            |(
                id,
                name,
                replicas,
                ((mode, write_ack, merge, interval_ms), is_hash, read_level, images, has_leases),
                limits,
                created_ms,
            )| {
                KeyspaceRow {
                    id: KeyspaceId(id),
                    name,
                    mode,
                    sharding: if is_hash { Sharding::Hash } else { Sharding::Range },
                    replicas,
                    read_level,
                    write_ack,
                    merge,
                    interval_ms,
                    limits: Limits {
                        key_bytes_max: limits.0 as usize,
                        value_bytes_max: limits.1 as usize,
                        batch_operations_max: limits.2 as usize,
                        batch_bytes_max: limits.3 as usize,
                    },
                    images,
                    has_leases,
                    options: KeyspaceOptions {
                        ap_changelog: created_ms & 1 == 1,
                        columnar: created_ms & 2 == 2,
                        ..KeyspaceOptions::default()
                    },
                    created_ms,
                }
            },
        )
    }

    fn any_shard() -> impl Strategy<Value = ShardRow> {
        let ids = (any::<u64>(), any::<u32>(), any::<u64>(), any::<u32>(), any::<u64>());
        let members = (vec(any_address(), 0..4), any_replicas());
        (ids, any_bytes(), option::of(any_bytes()), members, any::<bool>()).prop_map(
            |((shard, keyspace, epoch, incarnation, leader), start, end, (initial_members, replicas), is_ready)| {
                ShardRow {
                    shard: ShardId(shard),
                    keyspace: KeyspaceId(keyspace),
                    range: PlacementRange { start, end },
                    epoch,
                    incarnation,
                    departed: if epoch & 12 == 8 { initial_members.clone() } else { Vec::new() },
                    initial_members,
                    replicas,
                    preferred_leader: NodeId(leader),
                    is_leader_pinned: epoch & 4 == 4,
                    stage: if is_ready { ShardStage::Ready } else { ShardStage::Creating },
                    parent: (epoch & 1 == 1).then_some(ShardId(leader)),
                    children: (epoch & 2 == 2).then_some([ShardId(epoch), ShardId(leader)]),
                }
            },
        )
    }

    fn any_counters() -> impl Strategy<Value = Counters> {
        (any::<u64>(), any::<u64>(), any::<u32>(), any::<u64>(), any::<u64>(), any::<u64>()).prop_map(
            |(serial, node, keyspace, shard, replica, operator)| Counters {
                serial,
                next_node: NodeId(node),
                next_keyspace: KeyspaceId(keyspace),
                next_shard: ShardId(shard),
                next_replica: ReplicaId(replica),
                next_operator: OperatorId(operator),
            },
        )
    }

    pub(crate) fn any_recovery() -> impl Strategy<Value = RecoveryRow> {
        let recovered = (any::<[u64; 6]>(), option::of(any_address()), any::<(u32, u32)>()).prop_map(
            |([shard, successor, term, index, committed, written_ms], source, (voters, lost))| RecoveredShard {
                shard: ShardId(shard),
                source,
                successor: ReplicaId(successor),
                last: LogPosition { term, index },
                committed,
                written_ms,
                voters,
                lost,
            },
        );
        let lost = vec(any::<u64>().prop_map(NodeId), 0..3);
        (any::<[u64; 4]>(), lost, vec(recovered, 0..3)).prop_map(
            |([stamp, node, at_ms, revision], lost, mut shards)| {
                shards.sort_by_key(|recovered| recovered.shard);
                let id = RecoveryId { stamp: Stamp(stamp), node: NodeId(node) };
                RecoveryRow { id, lost: lost.into_iter().collect(), at_ms, revision, shards, torn: None }
            },
        )
    }

    pub(crate) fn any_row() -> impl Strategy<Value = Row> {
        prop_oneof![
            any_node().prop_map(Row::Node),
            any_keyspace().prop_map(Row::Keyspace),
            any_shard().prop_map(Row::Shard),
            any_replicas().prop_map(Row::Metadata),
            any_counters().prop_map(Row::Counters),
            any_operator().prop_map(Row::Operator),
            any::<u32>().prop_map(|version| Row::ClusterVersion(ClusterVersion(version))),
            any_recovery().prop_map(Row::Recovery),
        ]
    }

    fn any_map() -> impl Strategy<Value = ClusterMap> {
        (any::<u64>(), vec(any_row(), 0..20)).prop_map(|(revision, rows)| {
            let mut map = ClusterMap { revision, ..ClusterMap::default() };
            rows.into_iter().for_each(|row| map.apply(RowEdit::Put(row)));
            map
        })
    }

    proptest! {
        #[test]
        fn row_round_trips(row in any_row()) {
            let key = RowKey::decode(&row.key().encode());
            prop_assert_eq!(key, Some(row.key()));
            prop_assert_eq!(Row::decode(row.key(), row.encode()).unwrap(), row);
        }

        #[test]
        fn map_round_trips(map in any_map()) {
            prop_assert_eq!(ClusterMap::decode(map.encode()).unwrap(), map);
        }

        #[test]
        fn a_map_is_the_fold_of_its_rows(map in any_map()) {
            let mut folded = ClusterMap { revision: map.revision, ..ClusterMap::default() };
            map.rows().for_each(|row| folded.apply(RowEdit::Put(row)));
            prop_assert_eq!(&folded, &map);
            map.rows().for_each(|row| folded.apply(RowEdit::Remove(row.key())));
            prop_assert_eq!(folded, ClusterMap { revision: map.revision, ..ClusterMap::default() });
        }

        #[test]
        fn a_damaged_map_never_panics(map in any_map(), at in any::<prop::sample::Index>(), bit in 0..8_u32) {
            let mut bytes = map.encode().to_vec();
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            let _ = ClusterMap::decode(Bytes::from(bytes));
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let rows = [
            shard_7(),
            Row::Node(node_9()),
            orders(),
            Row::Metadata(vec![ReplicaRow::member((ReplicaId(5), NodeId(6)))]),
            Row::Counters(Counters::default()),
            Row::Operator(operator_3()),
            Row::ClusterVersion(ClusterVersion(1)),
            Row::Recovery(recovery_3()),
        ];
        let mut map = ClusterMap { revision: 8, ..ClusterMap::default() };
        rows.iter().for_each(|row| map.apply(RowEdit::Put(row.clone())));
        let rows = rows.map(|row| (row.key(), row.encode()));
        let map = map.encode();
        bolero::check!().with_iterations(1_000).with_max_len(200).for_each(|input: &[u8]| {
            let of_format = Bytes::from([&[1 + input.len() as u8 % 2], input].concat());
            for (key, row) in &rows {
                for bytes in raw_and_mutated(&key.encode(), input) {
                    if let Some(key) = RowKey::decode(&bytes) {
                        assert_eq!(key.encode(), bytes);
                    }
                }
                for bytes in raw_and_mutated(row, input).into_iter().chain([of_format.clone()]) {
                    if let Ok(row) = Row::decode(*key, bytes) {
                        assert_eq!(Row::decode(*key, row.encode()).unwrap(), row);
                    }
                }
            }
            for bytes in raw_and_mutated(&map, input).into_iter().chain([of_format]) {
                if let Ok(map) = ClusterMap::decode(bytes) {
                    assert_eq!(ClusterMap::decode(map.encode()).unwrap(), map);
                }
            }
        });
    }

    #[test]
    fn format_1_golden_bytes() {
        let Row::Shard(shard) = shard_7() else { panic!() };
        assert_eq!(RowKey::Shard(ShardId(7)).encode(), &[b's', 0, 0, 0, 0, 0, 0, 0, 7][..]);
        #[rustfmt::skip]
    let expected: &[u8] = &[
        1,  0, 0, 0, 2,  1,  0, 0, 0, 1, b'a',  0, 0, 0, 2, b'm', b'm',
        0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 4,
        0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 6,
        0, 0, 0, 0, 0, 0, 0, 6,  2,
    ];
        let without_replicas = ShardRow { replicas: vec![ReplicaRow::member((ReplicaId(5), NodeId(6)))], ..shard };
        let read = Row::decode(RowKey::Shard(ShardId(7)), Bytes::from_static(expected)).unwrap();
        assert_eq!(read, Row::Shard(without_replicas));

        assert_eq!(RowKey::Node(NodeId(9)).encode(), &[b'n', 0, 0, 0, 0, 0, 0, 0, 9][..]);
        #[rustfmt::skip]
    let expected: &[u8] = &[
        1,  0, 0, 0, 1, b'c',  0, 0, 0, 1, b'p',  0, 0, 0, 1, b'z',
        0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3,
    ];
        let read = Row::decode(RowKey::Node(NodeId(9)), Bytes::from_static(expected)).unwrap();
        let plain =
            NodeRow { state: NodeState::Active, feature_version: ClusterVersion(1), build: String::new(), ..node_9() };
        assert_eq!(read, Row::Node(plain));

        let keyspace = orders();
        assert_eq!(keyspace.key().encode(), &[b'k', 0, 0, 0, 2][..]);
        #[rustfmt::skip]
    let expected: &[u8] = &[
        1,  0, 0, 0, 6, b'o', b'r', b'd', b'e', b'r', b's',  1,  2,  0, 0, 0, 3,  3, 0, 0, 0, 0, 0, 0, 0, 200,
        0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 0, 0, 0, 0, 4,
        3,  1,  0, 0, 0, 0, 0, 0, 0, 5,
    ];
        assert_eq!(keyspace.encode(), expected);

        let metadata = vec![ReplicaRow::member((ReplicaId(1), NodeId(9)))];
        let map = ClusterMap { revision: 8, metadata, ..ClusterMap::default() };
        #[rustfmt::skip]
    let expected: &[u8] = &[
        1,  0, 0, 0, 0, 0, 0, 0, 8,  0, 0, 0, 2,
        0, 0, 0, 1, b'm',  0, 0, 0, 21,  1, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 9,
        0, 0, 0, 1, b'i',  0, 0, 0, 37,  1, 0, 0, 0, 0, 0, 0, 0, 0,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 1,
        0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 1,
    ];
        assert_eq!(ClusterMap::decode(Bytes::from_static(expected)).unwrap(), map);
    }

    #[test]
    fn partitioned_sharding_golden_bytes() {
        let Row::Keyspace(hashed) = orders() else { panic!() };
        let row = Row::Keyspace(KeyspaceRow { sharding: Sharding::Hash.keeping_together(b"::"), ..hashed });
        // The sharding follows the format, the name and the mode.
        let plain = orders().encode();
        let with_sharding = |bytes: &[u8]| Bytes::from([&plain[..12], bytes, &plain[13..]].concat());
        let expected = with_sharding(&[3, 0, 0, 0, 2, b':', b':']);
        assert_eq!(row.encode(), expected);
        assert_eq!(Row::decode(row.key(), expected).unwrap(), row);
        assert!(Row::decode(row.key(), with_sharding(&[3, 0, 0, 0, 0])).is_err());
    }

    /// Also covers keyspace formats 3 and 4, and the kinds of rows introduced with format 2.
    #[test]
    fn format_2_golden_bytes() {
        #[rustfmt::skip]
    let expected: &[u8] = &[
        2,  0, 0, 0, 2,  1,  0, 0, 0, 1, b'a',  0, 0, 0, 2, b'm', b'm',
        0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 4,
        0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 6,
        0, 0, 0, 0, 0, 0, 0, 6,  2,
        0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 6,  3,
        0, 0, 0, 0, 0, 0, 0, 8,  0, 0, 0, 0, 0, 0, 0, 9,  2,
    ];
        assert_eq!(shard_7().encode(), expected);
        #[rustfmt::skip]
    let expected: &[u8] = &[
        2,  0, 0, 0, 1, b'c',  0, 0, 0, 1, b'p',  0, 0, 0, 1, b'z',
        0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3,  2,  0, 0, 0, 4,  0, 0, 0, 1, b'b',
    ];
        assert_eq!(Row::Node(node_9()).encode(), expected);
        #[rustfmt::skip]
    let expected: &[u8] = &[
        1,  0, 0, 0, 0, 0, 0, 0, 7,  1, 3,  0, 0, 0, 0, 0, 0, 0, 8,  0, 0, 0, 0, 0, 0, 0, 9,
        0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 6,  2,  0, 0, 0, 3, b'w', b'h', b'y',
        5,  0, 0, 0, 2, b'n', b'o',  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,
    ];
        let Row::Keyspace(orders) = orders() else { panic!() };
        let carts = Row::Keyspace(KeyspaceRow { mode: Mode::Ap, write_ack: WriteAck::All, ..orders.clone() });
        let mut ap = Row::Keyspace(orders).encode().to_vec();
        // Differs in the format, the mode after the name, and one appended byte.
        ap[0] = 2;
        ap[11] = 2;
        ap.push(3);
        assert_eq!(carts.encode(), ap);
        assert_eq!(Row::decode(carts.key(), ap.clone().into()).unwrap(), carts);
        let Row::Keyspace(carts) = carts else { panic!() };
        let sets = Row::Keyspace(KeyspaceRow { merge: MergeRule::Set, interval_ms: 5, ..carts });
        ap[0] = 3;
        ap.extend([3, 0, 0, 0, 5]);
        assert_eq!(sets.encode(), ap);
        assert_eq!(Row::decode(sets.key(), ap.clone().into()).unwrap(), sets);
        let Row::Keyspace(sets) = sets else { panic!() };
        let row_cache = kvorum_api::RowCachePolicy::Off;
        let options = KeyspaceOptions {
            ap_changelog: true,
            columnar: true,
            schema: "a".to_owned(),
            row_cache,
            ..KeyspaceOptions::default()
        };
        let with_options = Row::Keyspace(KeyspaceRow { options, ..sets });
        ap[0] = 4;
        ap.extend([3, 3, 0, 0, 0, 1, b'a']);
        assert_eq!(with_options.encode(), ap);
        assert_eq!(Row::decode(with_options.key(), ap.into()).unwrap(), with_options);

        let operator = Row::Operator(operator_3());
        assert_eq!(operator.key().encode(), &[b'o', 0, 0, 0, 0, 0, 0, 0, 3][..]);
        assert_eq!(operator.encode(), expected);
        assert_eq!(RowKey::ClusterVersion.encode(), &b"b"[..]);
        assert_eq!(Row::ClusterVersion(ClusterVersion(4)).encode(), &[1, 0, 0, 0, 4][..]);
        let recovery = Row::Recovery(recovery_3());
        assert_eq!(recovery.key().encode(), &[b'r', 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 1][..]);
        #[rustfmt::skip]
    let expected: &[u8] = &[
        1,  0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 4,  0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 1,
        0, 0, 0, 0, 0, 0, 0, 7,  1,  0, 0, 0, 0, 0, 0, 0, 8,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 9,
        0, 0, 0, 0, 0, 0, 0, 6,  0, 0, 0, 0, 0, 0, 0, 90,  0, 0, 0, 0, 0, 0, 0, 80,  0, 0, 0, 0, 0, 0, 0, 70,
        0, 0, 0, 3,  0, 0, 0, 2,
    ];
        assert_eq!(recovery.encode(), expected);
    }

    #[test]
    fn counters_access_and_operator_golden_bytes() {
        let counters = Counters {
            serial: 1,
            next_node: NodeId(2),
            next_keyspace: KeyspaceId(3),
            next_shard: ShardId(4),
            next_replica: ReplicaId(5),
            next_operator: OperatorId(6),
        };
        let operator = |task, state| Row::Operator(OperatorRow { task, state, ..operator_3() });
        let address = Some((ReplicaId(8), NodeId(9)));
        let lead = Task::Lead(NodeId(9));
        let add = Task::Change { add: address, remove: None };
        let remove = Task::Change { add: None, remove: address };
        for (row, words) in [
            (Row::Counters(counters), "2 u64:1 u64:2 u32:3 u64:4 u64:5 u64:6"),
            (Row::Access(7, "v".into()), "1 text:v"),
            (Row::Metadata(vec![ReplicaRow::member((ReplicaId(5), NodeId(6)))]), "2 u32:1 u64:5 u64:6 1"),
            (operator(lead, OperatorState::Running), "1 u64:7 2 u64:9 2 text:why 1 u64:1 u64:2"),
            (operator(lead, OperatorState::Cancelling), "1 u64:7 2 u64:9 2 text:why 2 u64:1 u64:2"),
            (operator(add, OperatorState::Done), "1 u64:7 1 1 u64:8 u64:9 2 text:why 3 u64:1 u64:2"),
            (operator(remove, OperatorState::Cancelled), "1 u64:7 1 2 u64:8 u64:9 2 text:why 4 u64:1 u64:2"),
        ] {
            assert_eq!(row.encode(), golden(words), "{row:?}");
            assert_eq!(Row::decode(row.key(), golden(words)), Ok(row));
        }
        assert_eq!(RowKey::Access(7).encode(), golden("97 u128:7"));
    }

    #[test]
    fn drop_state_history_and_bound_golden_bytes() {
        let dropped = crate::metadata::UndoableDrop { at_ms: 7, left_ms: 9, is_forced: true, is_name_reused: false };
        let state = DropState { is_protected: false, epoch: 3, dropped: Some(dropped) };
        let state_bytes = [0, 0, 0, 0, 0, 0, 0, 0, 3, 1, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 9, 1, 0];
        let node = NodeRow::of_this_build(NodeId(1), "a:1".to_owned(), "a:2".to_owned(), String::new(), 0);
        let keyspaces = vec![("k".to_owned(), crate::metadata::KeyspaceSpec::default())];
        let config = crate::metadata::BootstrapConfig { nodes: vec![node], keyspaces };
        let mut map = ClusterMap::default();
        crate::metadata::plan::plan_bootstrap(&config, 0).unwrap().edits.into_iter().for_each(|edit| map.apply(edit));
        let mut row = map.keyspace("k").unwrap().clone();
        row.options.has_default_replicas = false;
        row.options.columnar = true;
        let format_4 = Row::Keyspace(row.clone()).encode();
        row.options.drop = state;
        let mut with_history = row.clone();
        let row = Row::Keyspace(row);
        let expected = [&[5], &format_4[1..], &state_bytes].concat();
        assert_eq!(row.encode(), expected);
        assert_eq!(Row::decode(row.key(), expected.into()).unwrap(), row);

        with_history.options.history = HistoryOptions { keep_ms: 1, bytes_max: 2, changed_ms: 3 };
        let mut with_bound = with_history.clone();
        let row = Row::Keyspace(with_history);
        let expected =
            [&[6], &format_4[1..], &state_bytes, [1_u64, 2, 3].map(u64::to_be_bytes).as_flattened()].concat();
        assert_eq!(row.encode(), expected);
        assert_eq!(Row::decode(row.key(), expected.into()).unwrap(), row);

        with_bound.options.bound =
            BoundOptions { bytes_max: 4, default_ttl_ms: 5, changed_ms: 6, ..Default::default() };
        with_bound.options.bound_shares.insert(ShardId(7), 3);
        let tail = kvorum_storage::golden::golden("u32:0 u64:4 u64:5 u64:6 u32:1 u64:7 u64:3");
        let expected = [&[8][..], &row.encode()[1..], &tail[..]].concat();
        let row = Row::Keyspace(with_bound);
        assert_eq!(row.encode(), expected);
        assert_eq!(Row::decode(row.key(), expected.into()).unwrap(), row);
    }

    #[test]
    fn split_and_layout_golden_bytes() {
        use crate::metadata::{Region, SplitNotice};
        let check = |row: Row, expected: Bytes| {
            assert_eq!(row.encode(), expected, "{row:?}");
            assert_eq!(Row::decode(row.key(), expected), Ok(row));
        };
        let children = [ShardId(8), ShardId(9)];
        let Row::Shard(shard) = shard_7() else { panic!() };
        let head = "3 u32:2 1 text:a text:mm u64:3 u32:4 u32:1 u64:5 u64:6 u64:6";
        for (stage, number) in [(ShardStage::Pending, 3), (ShardStage::Starting, 4), (ShardStage::Retired, 5)] {
            let row = ShardRow { stage, replicas: Vec::new(), parent: Some(ShardId(1)), ..shard.clone() };
            let row = ShardRow { children: Some(children), ..row };
            check(Row::Shard(row), golden(&format!("{head} {number} u32:0 1 u64:1 1 u64:8 u64:9")));
        }
        let pinned = ShardRow { is_leader_pinned: true, replicas: Vec::new(), ..shard.clone() };
        check(Row::Shard(pinned), golden(&format!("4{} 2 u32:0 0 0", &head[1..])));
        let departed = ShardRow { departed: vec![(ReplicaId(8), NodeId(9))], replicas: Vec::new(), ..shard.clone() };
        check(Row::Shard(departed), golden(&format!("5{} 2 u32:0 0 0 u32:1 u64:8 u64:9", &head[1..])));
        let operator = OperatorRow { task: Task::Split { children }, origin: Origin::Split, ..operator_3() };
        let operator = OperatorRow { state: OperatorState::Running, ..operator };
        check(Row::Operator(operator), golden("1 u64:7 3 u64:8 u64:9 5 text:why 1 u64:1 u64:2"));
        let split = SplitRow {
            shard: ShardId(7),
            keyspace: KeyspaceId(2),
            range: shard.range,
            incarnation: 4,
            parent: None,
            children,
            sealed_ms: 5,
            next_replica: ReplicaId(6),
        };
        check(Row::Split(split), golden("1 u32:2 1 text:a text:mm u32:4 0 u64:8 u64:9 u64:5 u64:6"));
        assert_eq!(RowKey::Split(ShardId(7)).encode(), golden("112 u64:7"));

        let Row::Keyspace(mut keyspace) = orders() else { panic!() };
        keyspace.options.bound.bytes_max = 4;
        let format_8 = Row::Keyspace(keyspace.clone()).encode();
        keyspace.options.layout = LayoutOptions {
            split: SplitMode::Auto,
            split_bytes: 3,
            notice: SplitNotice::Given(4),
            keep_together: "/".into(),
            regions: vec![Region { prefix: "eu/".into(), zones: vec!["a".to_owned()] }],
            leader_zone: "b".to_owned(),
            leaders: LeaderMode::Auto,
            is_spread_by_load: true,
        };
        let tail = golden("2 u64:3 1 u64:4 text:/ u32:1 text:eu/ u32:1 text:a text:b 2 1");
        check(Row::Keyspace(keyspace.clone()), [&[9][..], &format_8[1..], &tail[..]].concat().into());
        keyspace.options.history_shares.insert(ShardId(7), 3);
        let shares = golden("u32:1 u64:7 u64:3");
        check(Row::Keyspace(keyspace.clone()), [&[10][..], &format_8[1..], &tail[..], &shares[..]].concat().into());
        keyspace.options.bound.eviction = EvictionPolicy::NoEviction;
        check(Row::Keyspace(keyspace), [&[11][..], &format_8[1..], &tail[..], &shares[..], &[4][..]].concat().into());
    }

    #[test]
    fn conversion_and_zones_golden_bytes() {
        use crate::metadata::{Conversion, ConversionEnd, Predecessor};
        use kvorum_storage::fence::Fence;
        let Row::Keyspace(mut row) = orders() else { panic!() };
        row.options.bound.eviction = EvictionPolicy::NoEviction;
        let format_11 = Row::Keyspace(row.clone()).encode();
        let target = KeyspaceId(4);
        let first_target = KeyspaceId(3);
        let conversion = Conversion {
            target,
            first_target,
            rate: 5,
            pause_ms_max: 6,
            started_ms: 7,
            pauses: 8,
            restarts: 9,
            claims: [(NodeId(2), 3)].into(),
        };
        row.options.convert = ConvertState {
            fence: Fence(10),
            is_read_only: true,
            conversion: Some(conversion),
            converts: None,
            origin: Some(KeyspaceId(1)),
            was_cp: true,
            predecessors: vec![Predecessor { keyspace: KeyspaceId(1), fence: Fence(6), floor: Stamp(2) }],
            last: Some(ConversionEnd { first_target, cancelled: Some("why".to_owned()), pause_ms: 4 }),
        };
        row.options.zones =
            ZoneOptions { replicas: vec![("eu".to_owned(), 3)], reads_locally: true, is_resident: false };
        let tail = golden(
            "u64:10 1  1 u32:4 u32:3 u64:5 u64:6 u64:7 u32:8 u32:9 u32:1 u64:2 u64:3 \
             0  1 u32:1  1  u32:1 u32:1 u64:6 u64:2 \
             1 u32:3 1 text:why u64:4  u32:1 text:eu u32:3 1 0",
        );
        let expected = [&[12][..], &format_11[1..], &tail[..]].concat();
        let row = Row::Keyspace(row);
        assert_eq!(row.encode(), expected);
        assert_eq!(Row::decode(row.key(), expected.into()), Ok(row));
    }

    #[test]
    fn default_replicas_golden_bytes() {
        let Row::Keyspace(mut row) = orders() else { panic!() };
        row.options.zones.is_resident = true;
        let format_12 = Row::Keyspace(row.clone()).encode();
        row.options.has_default_replicas = true;
        let expected = [&[13][..], &format_12[1..]].concat();
        let row = Row::Keyspace(row);
        assert_eq!(row.encode(), expected);
        assert_eq!(Row::decode(row.key(), expected.into()), Ok(row));
    }

    #[test]
    fn torn_transactions_golden_bytes() {
        use crate::metadata::{TornTransaction, TornTransactions};
        let id = kvorum_storage::txn::TxnId(kvorum_api::Version::default());
        let transaction = TornTransaction { id, shards: vec![ShardId(7)], keys: vec![(ShardId(8), "k".into())] };
        let torn = TornTransactions { transactions: vec![transaction], omitted: 2, unexamined: vec![ShardId(9)] };
        let with_torn = Row::Recovery(RecoveryRow { torn: Some(torn), ..recovery_3() });
        let one = [0, 0, 0, 1];
        let [seven, eight, two, nine] = [7_u64, 8, 2, 9].map(u64::to_be_bytes);
        let tail = [&one[..], &[0; 24], &one, &seven, &one, &eight, &one, b"k", &two, &one, &nine].concat();
        let expected = [&[2], &Row::Recovery(recovery_3()).encode()[1..], &tail].concat();
        assert_eq!(with_torn.encode(), expected);
        assert_eq!(Row::decode(with_torn.key(), expected.into()).unwrap(), with_torn);
    }

    /// A newer build may store other kinds of rows.
    #[test]
    fn unknown_row_kind_is_skipped_and_unknown_format_rejected() {
        assert_eq!(RowEdit::of_change(b"z1", Some(Bytes::from_static(b"?"))).unwrap(), None);
        assert_eq!(RowEdit::of_change(b"n", None).unwrap(), None);
        let Row::Keyspace(orders) = orders() else { panic!() };
        for (mode, format) in [(Mode::Cp, 2), (Mode::Ap, 1)] {
            let row = Row::Keyspace(KeyspaceRow { mode, ..orders.clone() });
            let mut bytes = row.encode().to_vec();
            bytes[0] = format;
            assert!(Row::decode(row.key(), bytes.into()).is_err(), "a keyspace of mode {mode} has its own format");
        }
        let error = Row::decode(RowKey::Counters, Bytes::from_static(&[99])).unwrap_err();
        assert!(error.to_string().contains("format 99"), "{error}");
    }

    /// A recovery with something in every field.
    fn recovery_3() -> RecoveryRow {
        let recovered = RecoveredShard {
            shard: ShardId(7),
            source: Some((ReplicaId(8), NodeId(1))),
            successor: ReplicaId(9),
            last: LogPosition { term: 6, index: 90 },
            committed: 80,
            written_ms: 70,
            voters: 3,
            lost: 2,
        };
        let id = RecoveryId { stamp: Stamp(3), node: NodeId(1) };
        RecoveryRow { id, lost: [NodeId(2)].into(), at_ms: 4, revision: 5, shards: vec![recovered], torn: None }
    }

    /// A keyspace with something in every field.
    fn orders() -> Row {
        Row::Keyspace(KeyspaceRow {
            id: KeyspaceId(2),
            name: "orders".into(),
            mode: Mode::Cp,
            sharding: Sharding::Hash,
            replicas: 3,
            read_level: ReadLevel::Bounded(Duration::from_millis(200)),
            write_ack: WriteAck::Quorum,
            merge: MergeRule::Lww,
            interval_ms: 0,
            limits: Limits { key_bytes_max: 1, value_bytes_max: 2, batch_operations_max: 3, batch_bytes_max: 4 },
            images: ChangeImages::NewAndOld,
            has_leases: true,
            options: KeyspaceOptions::default(),
            created_ms: 5,
        })
    }

    /// A shard with something in every field.
    fn shard_7() -> Row {
        let staying = (ReplicaId(5), NodeId(6));
        let joining = (ReplicaId(8), NodeId(9));
        Row::Shard(ShardRow {
            shard: ShardId(7),
            keyspace: KeyspaceId(2),
            range: PlacementRange { start: Bytes::from_static(b"a"), end: Some(Bytes::from_static(b"mm")) },
            epoch: 3,
            incarnation: 4,
            initial_members: vec![staying],
            replicas: vec![
                ReplicaRow { state: ReplicaState::Leaving, ..ReplicaRow::member(staying) },
                ReplicaRow { state: ReplicaState::Joining, ..ReplicaRow::member(joining) },
            ],
            preferred_leader: NodeId(6),
            is_leader_pinned: false,
            departed: Vec::new(),
            stage: ShardStage::Ready,
            parent: None,
            children: None,
        })
    }

    /// A node with something in every field.
    fn node_9() -> NodeRow {
        NodeRow {
            node: NodeId(9),
            client: "c".into(),
            peer: "p".into(),
            zone: "z".into(),
            directory: 3,
            state: NodeState::Draining,
            feature_version: ClusterVersion(4),
            build: "b".into(),
        }
    }

    /// An operator with something in every field.
    fn operator_3() -> OperatorRow {
        OperatorRow {
            id: OperatorId(3),
            shard: ShardId(7),
            task: Task::Change { add: Some((ReplicaId(8), NodeId(9))), remove: Some((ReplicaId(5), NodeId(6))) },
            origin: Origin::Drain,
            cause: "why".into(),
            state: OperatorState::Failed("no".into()),
            created_ms: 1,
            ended_ms: 2,
        }
    }
}
