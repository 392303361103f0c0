//! How an operation of a transaction names its keyspace and its range of keys.

use crate::{
    Cp, IntoBytes, Keyspace, Session,
    kv::{session::SessionState, write::WriteContext},
};
use bytes::Bytes;
use kvorum_api::{prefix_end, proto};
use std::{
    ops::{Range, RangeFrom, RangeFull},
    sync::Arc,
};

/// A CP keyspace: its name, a [`Keyspace`] handle or a [`Session`]. After a commit, the session of a handle (explicit
/// or implicit) reflects the transaction.
#[derive(Clone, Debug)]
pub struct KeyspaceRef {
    pub(super) name: Arc<str>,
    pub(super) session: Option<Arc<SessionState>>,
}

impl KeyspaceRef {
    pub(super) fn of(context: WriteContext) -> Self {
        KeyspaceRef { name: context.keyspace, session: context.session.or(Some(context.implicit_session)) }
    }

    /// Records its session, if it has one that `sessions` lacks.
    pub(super) fn add_to(self, sessions: &mut Vec<KeyspaceRef>) {
        let Some(session) = &self.session else { return };
        if !sessions.iter().filter_map(|known| known.session.as_ref()).any(|known| Arc::ptr_eq(known, session)) {
            sessions.push(self);
        }
    }
}

impl From<&str> for KeyspaceRef {
    fn from(name: &str) -> Self {
        KeyspaceRef { name: name.into(), session: None }
    }
}

impl From<&String> for KeyspaceRef {
    fn from(name: &String) -> Self {
        name.as_str().into()
    }
}

impl From<&Keyspace<Cp>> for KeyspaceRef {
    fn from(keyspace: &Keyspace<Cp>) -> Self {
        KeyspaceRef::of(keyspace.write_context())
    }
}

impl From<&Session<Cp>> for KeyspaceRef {
    fn from(session: &Session<Cp>) -> Self {
        (&**session).into()
    }
}

/// The keys of a scan: `"a".."b"`, `"a"..`, `..` or [`KeyRange::prefix`]. An empty end means the last key.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRange {
    pub(super) start: Bytes,
    pub(super) end: Bytes,
}

impl KeyRange {
    /// The keys that start with `prefix`.
    pub fn prefix(prefix: impl IntoBytes) -> Self {
        let start = prefix.into_bytes();
        KeyRange { end: prefix_end(&start).map(Bytes::from).unwrap_or_default(), start }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && (self.end.is_empty() || *key < *self.end)
    }

    pub(super) fn into_proto(self) -> proto::KeyRange {
        proto::KeyRange { start: self.start, end: self.end }
    }
}

impl<K: IntoBytes> From<Range<K>> for KeyRange {
    fn from(range: Range<K>) -> Self {
        KeyRange { start: range.start.into_bytes(), end: range.end.into_bytes() }
    }
}

impl<K: IntoBytes> From<RangeFrom<K>> for KeyRange {
    fn from(range: RangeFrom<K>) -> Self {
        KeyRange { start: range.start.into_bytes(), end: Bytes::new() }
    }
}

impl From<RangeFull> for KeyRange {
    fn from(_: RangeFull) -> Self {
        KeyRange::default()
    }
}
