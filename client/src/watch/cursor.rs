//! The cursor of a watch: its position in every shard, as text that can be stored and resumed from.
//!
//! ```text
//!   base64url( format │ protobuf body │ checksum (4) )      format 1: a plain watch; 2: one of whole transactions
//! ```
//!
//! A cursor names a shard that was split until the watch has delivered all its changes, and its children from then on.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use kvorum_api::{
    KeyFilter, KeyspaceId, ShardId, SnapshotId, Stamp, WatchPosition,
    ordered_watch::{MergePosition, ShardSeqs},
    proto,
};
use prost::Message;
use std::{fmt, str::FromStr, sync::Arc};
use thiserror::Error;

const PLAIN_FORMAT: u8 = 1;
const ORDERED_FORMAT: u8 = 2;
/// Characters of a cursor: far more than 4,096 shards need.
const TEXT_BYTES_MAX: usize = 16 << 20;

/// An opaque position of a watch. Store it as text, and pass it to [`super::Watch::from`] to resume.
#[derive(Clone, PartialEq, Eq)]
pub struct Cursor {
    pub(super) scope: Arc<Scope>,
    /// Of a plain watch: one for each shard of the scope.
    pub(super) positions: Arc<Vec<WatchPosition>>,
    pub(super) ordered: Option<Arc<OrderedCursor>>,
}

/// The position of a watch of whole transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OrderedCursor {
    pub(super) position: MergePosition,
    /// While initial rows are still to come.
    pub(super) rows: Option<InitialRows>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InitialRows {
    pub(super) snapshot: SnapshotId,
    /// The key of the last row so far; empty before the first.
    pub(super) after: Bytes,
}

/// What a watch covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Scope {
    /// A hash of the cluster's id.
    pub(super) cluster: u32,
    pub(super) keyspace: KeyspaceId,
    /// A hash of the key or prefix.
    pub(super) filter: u32,
    pub(super) shards: Vec<ShardScope>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ShardScope {
    pub(super) id: ShardId,
    pub(super) incarnation: u32,
    /// The first placement key of the shard.
    pub(super) start: Bytes,
}

/// Why a cursor cannot be used.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum CursorError {
    /// The text is not a cursor, or not all of one.
    #[error("the cursor is damaged or incomplete: pass it exactly as a watch printed it")]
    Damaged,
    /// A newer release wrote it.
    #[error("the cursor has format {0}, which this build does not know: use a newer client")]
    UnknownFormat(u8),
    /// It was made by a watch of something else.
    #[error("the cursor belongs to another {0}: watch what it was made for, or start again with the initial rows")]
    Foreign(&'static str),
    /// The shard lost a majority and was recovered: its changes are no longer those that the cursor counts.
    #[error(
        "shard {0} was recovered after the cursor was made, and may have lost changes: start again with the initial rows"
    )]
    Recovered(ShardId),
}

#[derive(Message)]
struct Body {
    #[prost(fixed32, tag = "1")]
    cluster: u32,
    #[prost(uint32, tag = "2")]
    keyspace: u32,
    #[prost(fixed32, tag = "3")]
    filter: u32,
    #[prost(message, repeated, tag = "4")]
    shards: Vec<ShardBody>,
    #[prost(message, optional, tag = "5")]
    ordered: Option<OrderedBody>,
}

#[derive(Message)]
struct OrderedBody {
    #[prost(message, required, tag = "1")]
    after: proto::CommitOrder,
    #[prost(fixed64, tag = "2")]
    start: u64,
    /// Empty without initial rows.
    #[prost(string, tag = "3")]
    snapshot: String,
    #[prost(bytes = "bytes", tag = "4")]
    row_after: Bytes,
}

#[derive(Message)]
struct ShardBody {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint32, tag = "2")]
    incarnation: u32,
    #[prost(bytes = "bytes", tag = "3")]
    start: Bytes,
    #[prost(message, required, tag = "4")]
    position: proto::ShardPosition,
    #[prost(uint64, tag = "5")]
    expiry_seq: u64,
}

impl Scope {
    pub(super) fn new(cluster: &str, keyspace: KeyspaceId, filter: &KeyFilter, shards: Vec<ShardScope>) -> Self {
        let filter = crc32fast::hash(&[&[u8::from(filter.is_prefix)], &filter.key[..]].concat());
        Scope { cluster: crc32fast::hash(cluster.as_bytes()), keyspace, filter, shards }
    }

    /// Checks that a watch of this scope can continue one of `other`.
    pub(super) fn continues(&self, other: &Scope) -> Result<(), CursorError> {
        let ids = |scope: &Scope| scope.shards.iter().map(|shard| shard.id).collect::<Vec<_>>();
        // Every child of a split has a later incarnation than its parent.
        let may_be_split = self.shards.iter().chain(&other.shards).any(|shard| shard.incarnation > 0);
        let is_ordered = other.shards.is_sorted_by(|left, right| left.start < right.start);
        let may_be_related = may_be_split && is_ordered && !other.shards.is_empty();
        let differences = [
            ("cluster", self.cluster != other.cluster),
            ("keyspace", self.keyspace != other.keyspace),
            ("key or prefix", self.filter != other.filter),
            ("set of shards", ids(self) != ids(other) && !may_be_related),
        ];
        if let Some((what, _)) = differences.into_iter().find(|(_, differs)| *differs) {
            return Err(CursorError::Foreign(what));
        }
        for then in &other.shards {
            let now = self.shards.get(self.index_of(then));
            if now.is_some_and(|now| now.id == then.id && now.incarnation > then.incarnation) {
                return Err(CursorError::Recovered(then.id));
            }
        }
        Ok(())
    }

    /// The place of one of its shards.
    pub(super) fn index_of(&self, shard: &ShardScope) -> usize {
        self.shards.partition_point(|other| other.start < shard.start)
    }

    /// The same with other shards.
    pub(super) fn with_shards(&self, shards: Vec<ShardScope>) -> Self {
        Scope { cluster: self.cluster, keyspace: self.keyspace, filter: self.filter, shards }
    }
}

impl Cursor {
    pub(super) fn of_ordered(scope: Arc<Scope>, ordered: OrderedCursor) -> Self {
        Cursor { scope, positions: Arc::default(), ordered: Some(Arc::new(ordered)) }
    }

    pub(super) fn position_mut(&mut self, shard: usize) -> &mut WatchPosition {
        &mut Arc::make_mut(&mut self.positions)[shard]
    }

    pub(super) fn plain(&self) -> Result<&[WatchPosition], CursorError> {
        match self.ordered {
            None => Ok(&self.positions),
            Some(_) => Err(CursorError::Foreign("kind of watch, one of whole transactions")),
        }
    }

    pub(super) fn ordered(&self) -> Result<&OrderedCursor, CursorError> {
        self.ordered.as_deref().ok_or(CursorError::Foreign("kind of watch, one without whole transactions"))
    }

    fn body(&self) -> Body {
        let mut shards = Vec::new();
        for (index, shard) in self.scope.shards.iter().enumerate() {
            let (position, expiry_seq) = match &self.ordered {
                None => (proto::ShardPosition::from(&self.positions[index]), 0),
                Some(ordered) => {
                    let ShardSeqs { next_seq, expiry_seq } = ordered.position.shards[index];
                    (proto::ShardPosition { next_seq, ..Default::default() }, expiry_seq)
                }
            };
            let start = shard.start.clone();
            shards.push(ShardBody { id: shard.id.0, incarnation: shard.incarnation, start, position, expiry_seq });
        }
        let ordered = self.ordered.as_deref().map(|OrderedCursor { position, rows }| OrderedBody {
            after: position.after.into(),
            start: position.start.0,
            snapshot: rows.as_ref().map(|rows| rows.snapshot.to_string()).unwrap_or_default(),
            row_after: rows.as_ref().map(|rows| rows.after.clone()).unwrap_or_default(),
        });
        let Scope { cluster, keyspace, filter, .. } = *self.scope;
        Body { cluster, keyspace: keyspace.0, filter, shards, ordered }
    }

    fn from_body(body: Body) -> Option<Self> {
        let scope_of = |shard: &ShardBody| ShardScope {
            id: ShardId(shard.id),
            incarnation: shard.incarnation,
            start: shard.start.clone(),
        };
        let shards = body.shards.iter().map(scope_of).collect();
        let keyspace = KeyspaceId(body.keyspace);
        let scope = Arc::new(Scope { cluster: body.cluster, keyspace, filter: body.filter, shards });
        let Some(OrderedBody { after, start, snapshot, row_after }) = body.ordered else {
            let positions = body.shards.iter().map(|shard| WatchPosition::from_proto(&shard.position));
            return Some(Cursor { scope, positions: Arc::new(positions.collect::<Option<_>>()?), ordered: None });
        };
        let seqs = |shard: &ShardBody| ShardSeqs { next_seq: shard.position.next_seq, expiry_seq: shard.expiry_seq };
        let shards = body.shards.iter().map(seqs).collect();
        let position = MergePosition { after: after.into(), start: Stamp(start), shards };
        let rows = match snapshot.as_str() {
            "" => None,
            id => Some(InitialRows { snapshot: id.parse().ok()?, after: row_after }),
        };
        Some(Cursor::of_ordered(scope, OrderedCursor { position, rows }))
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = vec![if self.ordered.is_some() { ORDERED_FORMAT } else { PLAIN_FORMAT }];
        bytes.extend(self.body().encode_to_vec());
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl fmt::Debug for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cursor({self})")
    }
}

impl FromStr for Cursor {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Self, CursorError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(CursorError::Damaged);
        }
        let bytes = URL_SAFE_NO_PAD.decode(text.trim()).map_err(|_| CursorError::Damaged)?;
        let checked = bytes.split_last_chunk().filter(|(body, sum)| crc32fast::hash(body).to_be_bytes() == **sum);
        let body = match checked.and_then(|(body, _)| body.split_first()) {
            Some((&(PLAIN_FORMAT | ORDERED_FORMAT), body)) => Body::decode(body).map_err(|_| CursorError::Damaged)?,
            Some((format, _)) => return Err(CursorError::UnknownFormat(*format)),
            None => return Err(CursorError::Damaged),
        };
        Cursor::from_body(body).ok_or(CursorError::Damaged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{Actor, NodeId, StartCount};

    fn scope(cluster: &str, keyspace: u32, prefix: &'static str, incarnation: u32) -> Scope {
        let shard = |id, start: &'static str| ShardScope { id: ShardId(id), incarnation, start: start.into() };
        Scope::new(
            cluster,
            KeyspaceId(keyspace),
            &KeyFilter::new(prefix.into(), true),
            vec![shard(4, ""), shard(5, "m")],
        )
    }

    fn cursor() -> Cursor {
        let mut first = WatchPosition::default();
        let mut second = WatchPosition::default();
        first.next_seq = 300;
        first.snapshot_after = Some("k".into());
        second.delivered.add_run(Actor { node: NodeId(2), start: StartCount(1) }, 1, 9);
        Cursor { scope: Arc::new(scope("c", 7, "", 0)), positions: Arc::new(vec![first, second]), ordered: None }
    }

    #[test]
    fn format_1_golden_text() {
        let text =
            "AQ1v37kGEAcdG98FpSIKCAQiBgisAiIBayItCAUaAW0iJhIkAAEAAAAAAAAAAgAAAAAAAAABAAEAAAAAAAAAAQAAAAAAAAAJfHq2Fg";
        assert_eq!(cursor().to_string(), text);
        assert_eq!(text.parse(), Ok(cursor()));
    }

    #[test]
    fn format_2_golden_text() {
        let shards = vec![ShardSeqs { next_seq: 300, expiry_seq: 7 }, ShardSeqs { next_seq: 1, expiry_seq: 0 }];
        let position = MergePosition { shards, ..MergePosition::default() }.after_snapshot(Stamp(9));
        let snapshot = "snap-017d80ca730102030405060708ac0202094ecd".parse().unwrap();
        let rows = Some(InitialRows { snapshot, after: "k".into() });
        let ordered = Cursor::of_ordered(Arc::new(scope("c", 7, "", 0)), OrderedCursor { position, rows });
        let text = "Ag1v37kGEAcdG98FpSIJCAQiAwisAigHIgkIBRoBbSICCAEqRgoLCgkJCgAAAAAAAAARCQAAAAAAAAAaK3NuYXAtMD\
                    E3ZDgwY2E3MzAxMDIwMzA0MDUwNjA3MDhhYzAyMDIwOTRlY2QiAWv2yO6s";
        assert_eq!(ordered.to_string(), text);
        assert_eq!(text.parse(), Ok(ordered.clone()));
        assert!(ordered.plain().is_err() && cursor().ordered().is_err());
    }

    #[test]
    fn any_cut_or_changed_character_is_refused() {
        let text = cursor().to_string();
        for place in 0..text.len() {
            assert_eq!(text[..place].parse::<Cursor>(), Err(CursorError::Damaged));
            let other = if &text[place..=place] == "A" { "B" } else { "A" };
            let changed = format!("{}{other}{}", &text[..place], &text[place + 1..]);
            assert_eq!(changed.parse::<Cursor>(), Err(CursorError::Damaged));
        }
    }

    #[test]
    fn cursor_of_another_scope_is_refused_by_name() {
        let made = scope("c", 7, "a", 0);
        assert_eq!(scope("c", 7, "a", 0).continues(&made), Ok(()));
        assert_eq!(scope("d", 7, "a", 0).continues(&made), Err(CursorError::Foreign("cluster")));
        assert_eq!(scope("c", 8, "a", 0).continues(&made), Err(CursorError::Foreign("keyspace")));
        assert_eq!(scope("c", 7, "b", 0).continues(&made), Err(CursorError::Foreign("key or prefix")));
        assert_eq!(scope("c", 7, "a", 1).continues(&made), Err(CursorError::Recovered(ShardId(4))));
    }

    #[test]
    fn cursor_of_other_shards_is_accepted_only_after_a_split() {
        let shard =
            |id, incarnation, start: &'static str| ShardScope { id: ShardId(id), incarnation, start: start.into() };
        let made = scope("c", 7, "a", 0);
        let split = made.with_shards(vec![shard(6, 1, ""), shard(7, 1, "f"), shard(5, 0, "m")]);
        assert_eq!(split.continues(&made), Ok(()));
        assert_eq!(made.continues(&split), Ok(()), "the client's map may be older than the cursor");
        let recovered = made.with_shards(vec![shard(6, 1, ""), shard(7, 1, "f"), shard(5, 1, "m")]);
        assert_eq!(recovered.continues(&made), Err(CursorError::Recovered(ShardId(5))));
        let other = made.with_shards(vec![shard(4, 0, "")]);
        assert_eq!(other.continues(&made), Err(CursorError::Foreign("set of shards")));
    }
}
