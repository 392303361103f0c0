//! Write operations and their conditions.

use super::into_bytes::IntoBytes;
use bytes::Bytes;
use kvorum_api::{Expiry, Refused, Version, limits, proto};
use std::time::Duration;

/// What must hold for an operation to happen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// The entry has exactly this version.
    Version(Version),
    /// The entry has exactly this value.
    Value(Bytes),
}

impl Condition {
    pub(crate) fn into_proto(self) -> proto::Condition {
        use proto::condition::{Absent, Kind, Present};
        let kind = match self {
            Condition::Absent => Kind::Absent(Absent {}),
            Condition::Present => Kind::Present(Present {}),
            Condition::Version(version) => Kind::Version(proto::Version {
                stamp: version.stamp.0,
                node: version.actor.node.0,
                start: version.actor.start.0,
            }),
            Condition::Value(value) => Kind::Value(value),
        };
        proto::Condition { kind: Some(kind) }
    }
}

/// Stores a value.
#[derive(Clone, Debug)]
pub struct Put(pub(crate) proto::Put);

/// Removes a key. Succeeds if the key is absent.
#[derive(Clone, Debug)]
pub struct Delete(pub(crate) proto::Delete);

/// Adds to a decimal 64-bit signed integer; an absent key counts from 0.
#[derive(Clone, Debug)]
pub struct Increment(pub(crate) proto::Increment);

/// Changes the expiry of a key, and keeps its value. In a batch or a transaction, an absent key fails it as a condition
/// would.
#[derive(Clone, Debug)]
pub struct Touch(pub(crate) proto::Touch);

pub(crate) fn ttl_ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1)
}

impl Put {
    /// Stores `value` under `key`.
    pub fn new(key: impl IntoBytes, value: impl IntoBytes) -> Self {
        Put(proto::Put { key: key.into_bytes(), value: value.into_bytes(), ..proto::Put::default() })
    }

    /// Sets the time to live: the entry is kept at least this long. The minimum is 1 ms.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.0.ttl_ms = Some(ttl_ms(ttl));
        self
    }

    /// Makes the entry expire at this Unix time, in place of a time to live.
    #[must_use]
    pub fn expires_at_ms(mut self, unix_ms: u64) -> Self {
        self.0.ttl_ms = Some(Expiry::At(unix_ms.min(i64::MAX as u64)).ttl_ms());
        self
    }

    /// Applies the put only if `condition` holds.
    #[must_use]
    pub fn condition(mut self, condition: Condition) -> Self {
        self.0.condition = Some(condition.into_proto());
        self
    }

    /// Returns the previous entry in the response.
    #[must_use]
    pub fn return_previous(mut self) -> Self {
        self.0.return_previous = true;
        self
    }

    /// Sets the causal context: the write replaces the siblings that were read.
    pub(crate) fn with_context(mut self, context: impl IntoBytes) -> Self {
        let kind = Some(proto::condition::Kind::Context(context.into_bytes()));
        self.0.condition = Some(proto::Condition { kind });
        self
    }
}

impl Delete {
    /// Removes `key`.
    pub fn new(key: impl IntoBytes) -> Self {
        Delete(proto::Delete { key: key.into_bytes(), ..proto::Delete::default() })
    }

    /// Applies the delete only if `condition` holds.
    #[must_use]
    pub fn condition(mut self, condition: Condition) -> Self {
        self.0.condition = Some(condition.into_proto());
        self
    }

    /// Returns the previous entry in the response.
    #[must_use]
    pub fn return_previous(mut self) -> Self {
        self.0.return_previous = true;
        self
    }

    /// Sets the causal context: the write removes the siblings that were read.
    pub(crate) fn with_context(mut self, context: impl IntoBytes) -> Self {
        let kind = Some(proto::condition::Kind::Context(context.into_bytes()));
        self.0.condition = Some(proto::Condition { kind });
        self
    }
}

impl Increment {
    /// Adds `delta` to the number under `key`.
    pub fn new(key: impl IntoBytes, delta: i64) -> Self {
        Increment(proto::Increment { key: key.into_bytes(), delta, ..proto::Increment::default() })
    }

    /// Returns the previous entry in the response.
    #[must_use]
    pub fn return_previous(mut self) -> Self {
        self.0.return_previous = true;
        self
    }
}

impl Touch {
    /// Gives `key` this time to live, from now. The minimum is 1 ms.
    pub fn new(key: impl IntoBytes, ttl: Duration) -> Self {
        Touch(proto::Touch { key: key.into_bytes(), ttl_ms: Some(ttl_ms(ttl)), if_version: None })
    }

    /// Removes the expiry of `key`, or gives it the keyspace's default time to live.
    pub fn persist(key: impl IntoBytes) -> Self {
        Touch(proto::Touch { key: key.into_bytes(), ..proto::Touch::default() })
    }
}

/// One operation of an atomic batch.
#[derive(Clone, Debug)]
pub struct Operation(pub(crate) proto::Operation);

impl From<Put> for Operation {
    fn from(put: Put) -> Self {
        Operation(proto::Operation { kind: Some(proto::operation::Kind::Put(put.0)) })
    }
}

impl From<Delete> for Operation {
    fn from(delete: Delete) -> Self {
        Operation(proto::Operation { kind: Some(proto::operation::Kind::Delete(delete.0)) })
    }
}

impl From<Increment> for Operation {
    fn from(increment: Increment) -> Self {
        Operation(proto::Operation { kind: Some(proto::operation::Kind::Increment(increment.0)) })
    }
}

impl From<Touch> for Operation {
    fn from(touch: Touch) -> Self {
        Operation(proto::Operation { kind: Some(proto::operation::Kind::Touch(touch.0)) })
    }
}

/// Checks the limits common to all keyspaces. Servers enforce per-keyspace limits.
pub(crate) fn check_key(key: &[u8]) -> Result<(), Refused> {
    match key.len() {
        0 => Err(Refused::KeyEmpty),
        length if length > limits::KEY_BYTES_MAX => Err(Refused::OverLimit {
            field: "key",
            actual: length as u64,
            limit: "key_bytes_max",
            max: limits::KEY_BYTES_MAX as u64,
            fix: "use a shorter key",
        }),
        _ => Ok(()),
    }
}

/// See [`check_key`].
pub(crate) fn check_value(value: &[u8]) -> Result<(), Refused> {
    if value.len() <= limits::VALUE_BYTES_CEILING {
        return Ok(());
    }
    Err(Refused::OverLimit {
        field: "value",
        actual: value.len() as u64,
        limit: "value_bytes_ceiling",
        max: limits::VALUE_BYTES_CEILING as u64,
        fix: "split the value",
    })
}
