//! The cursor of a watch: its position in every shard, as text that can be stored and resumed from.
//!
//! ```text
//!   base64url( format 1 │ protobuf body │ checksum (4) )
//! ```
//!
//! Each shard is named with the start of its key range, so that a cursor can outlive a split or merge.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use kvorum_api::{KeyFilter, KeyspaceId, ShardId, WatchPosition, proto};
use prost::Message;
use std::{fmt, str::FromStr, sync::Arc};
use thiserror::Error;

const FORMAT: u8 = 1;
/// Characters of a cursor: far more than 4,096 shards need.
const TEXT_BYTES_MAX: usize = 16 << 20;

/// An opaque position of a watch. Store it as text, and pass it to [`super::Watch::from`] to resume.
#[derive(Clone, PartialEq, Eq)]
pub struct Cursor {
    pub(super) scope: Arc<Scope>,
    /// One for each shard of the scope.
    pub(super) positions: Arc<Vec<WatchPosition>>,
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
}

impl Scope {
    pub(super) fn new(cluster: &str, keyspace: KeyspaceId, filter: &KeyFilter, shards: Vec<ShardScope>) -> Self {
        let filter = crc32fast::hash(&[&[u8::from(filter.is_prefix)], &filter.key[..]].concat());
        Scope { cluster: crc32fast::hash(cluster.as_bytes()), keyspace, filter, shards }
    }

    /// Checks that a watch of this scope can continue one of `other`.
    pub(super) fn continues(&self, other: &Scope) -> Result<(), CursorError> {
        let ids = |scope: &Scope| scope.shards.iter().map(|shard| shard.id).collect::<Vec<_>>();
        let differences = [
            ("cluster", self.cluster != other.cluster),
            ("keyspace", self.keyspace != other.keyspace),
            ("key or prefix", self.filter != other.filter),
            ("set of shards", ids(self) != ids(other)),
        ];
        if let Some((what, _)) = differences.into_iter().find(|(_, differs)| *differs) {
            return Err(CursorError::Foreign(what));
        }
        let recovered = self.shards.iter().zip(&other.shards).find(|(now, then)| now.incarnation > then.incarnation);
        match recovered {
            Some((shard, _)) => Err(CursorError::Recovered(shard.id)),
            None => Ok(()),
        }
    }
}

impl Cursor {
    pub(super) fn position_mut(&mut self, shard: usize) -> &mut WatchPosition {
        &mut Arc::make_mut(&mut self.positions)[shard]
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shards = self.scope.shards.iter().zip(&*self.positions).map(|(shard, position)| ShardBody {
            id: shard.id.0,
            incarnation: shard.incarnation,
            start: shard.start.clone(),
            position: position.into(),
        });
        let Scope { cluster, keyspace, filter, .. } = *self.scope;
        let mut bytes = vec![FORMAT];
        bytes.extend(Body { cluster, keyspace: keyspace.0, filter, shards: shards.collect() }.encode_to_vec());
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
            Some((&FORMAT, body)) => Body::decode(body).map_err(|_| CursorError::Damaged)?,
            Some((format, _)) => return Err(CursorError::UnknownFormat(*format)),
            None => return Err(CursorError::Damaged),
        };
        let positions: Option<_> = body.shards.iter().map(|shard| WatchPosition::from_proto(&shard.position)).collect();
        let scope_of =
            |shard: ShardBody| ShardScope { id: ShardId(shard.id), incarnation: shard.incarnation, start: shard.start };
        let shards = body.shards.into_iter().map(scope_of).collect();
        let scope = Scope { cluster: body.cluster, keyspace: KeyspaceId(body.keyspace), filter: body.filter, shards };
        Ok(Cursor { scope: Arc::new(scope), positions: Arc::new(positions.ok_or(CursorError::Damaged)?) })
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
        Cursor { scope: Arc::new(scope("c", 7, "", 0)), positions: Arc::new(vec![first, second]) }
    }

    #[test]
    fn format_1_golden_text() {
        let text =
            "AQ1v37kGEAcdG98FpSIKCAQiBgisAiIBayItCAUaAW0iJhIkAAEAAAAAAAAAAgAAAAAAAAABAAEAAAAAAAAAAQAAAAAAAAAJfHq2Fg";
        assert_eq!(cursor().to_string(), text);
        assert_eq!(text.parse(), Ok(cursor()));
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
}
