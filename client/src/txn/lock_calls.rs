//! The requests that a lock makes: attempts to take it, reads of its holder, and waits for one of its keys.

use super::{Leader, LeaseId, TxnError, rpc};
use crate::{
    Cp, Failure, FailureKind, IntoBytes, Keyspace,
    kv::{reply::version_from, write::with_timeout},
    retry::RetryPolicy,
    transport::rolling_upgrade,
    watch::{Event, WatchError, WatchStream},
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kvorum_api::{ReadLevel, Version, proto};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The key of a holder or a waiter, and the version that the lock gave it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LockKey {
    pub(super) key: Bytes,
    pub(super) version: Version,
}

/// The answer to an attempt.
pub(super) enum Turn {
    /// The lease holds the lock with this token.
    Held(u64, LockKey),
    /// Another attempt is worthwhile once this key has changed, or without a key after a moment.
    Waiting(Option<LockKey>),
}

/// One lock of a keyspace.
#[derive(Clone, Debug)]
pub(super) struct LockName {
    pub(super) keyspace: Keyspace<Cp>,
    pub(super) name: Bytes,
}

impl LockName {
    pub(super) fn new(keyspace: &Keyspace<Cp>, name: impl IntoBytes) -> Self {
        LockName { keyspace: keyspace.clone().with_level(ReadLevel::Linearizable), name: name.into_bytes() }
    }

    /// Takes the lock if it is the lease's turn. Otherwise the lease keeps a place in the queue.
    pub(super) async fn attempt(&self, lease: LeaseId, value: &Bytes) -> Result<Turn, TxnError> {
        let request = proto::LockRequest {
            keyspace: self.keyspace.name().to_owned(),
            name: self.name.clone(),
            lease: lease.get(),
            wait_ms: Some(0),
            value: value.clone(),
            after_token: 0,
            keeps_place: true,
        };
        let send = async |channel, budget| {
            rpc::leases(channel).lock(with_timeout(request.clone(), budget)).await.or_else(rolling_upgrade::busy_lock)
        };
        // A request that fails ends its lease, and with it whatever an attempt may have done.
        let mut reply = self.keyspace.lease_call(RetryPolicy::Always, send).await.map_err(Failure::without_effect)?;
        rolling_upgrade::add_version_of_lock(&self.keyspace, &mut reply).await?;
        let key = reply.version.map(|version| LockKey { key: reply.key, version: version_from(Some(version)) });
        match (reply.token, key) {
            (0, key) => Ok(Turn::Waiting(key)),
            (token, Some(key)) => Ok(Turn::Held(token, key)),
            (_, None) => Err(TxnError::LockLost),
        }
    }

    pub(super) async fn leader(&self) -> Result<Option<Leader>, TxnError> {
        let request = proto::GetLeaderRequest { keyspace: self.keyspace.name().to_owned(), name: self.name.clone() };
        let send = async |channel, budget| rpc::leases(channel).get_leader(with_timeout(request.clone(), budget)).await;
        let reply = self.keyspace.lease_call(RetryPolicy::Always, send).await?;
        Ok((reply.token != 0).then_some(Leader { token: reply.token, value: reply.value }))
    }

    /// Watches the keys under the lock's name, one of which changes whenever its holder does.
    pub(super) async fn watch(&self) -> Result<WatchStream, TxnError> {
        Ok(self.keyspace.watch_prefix([&self.name[..], b"/"].concat()).keys_only().await?)
    }

    /// Returns once the key no longer has its version. Reads it at least every `interval`, so that a watch that stalls
    /// or cannot be opened only delays this.
    pub(super) async fn until_changed(&self, key: &LockKey, interval: Duration) -> Result<(), TxnError> {
        let mut changes = None;
        loop {
            if changes.is_none() {
                let watch = self.keyspace.watch(key.key.clone()).keys_only();
                changes = timeout(interval, watch).await.ok().and_then(Result::ok);
            }
            match self.keyspace.get(key.key.clone()).await.map_err(TxnError::from) {
                Ok(reply) if reply.entry.as_ref().is_some_and(|entry| entry.version == key.version) => {}
                Ok(_) => return Ok(()),
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
            if let Some(stream) = &mut changes
                && !matches!(timeout(interval, next_change(stream)).await, Ok(Err(_)))
            {
                continue;
            }
            changes = None;
            sleep(interval.min(self.keyspace.read_context().inner.options.backoff_max)).await;
        }
    }
}

pub(super) async fn next_change(changes: &mut WatchStream) -> Result<(), WatchError> {
    while !matches!(changes.try_next().await?, Some(Event::Change(_)) | None) {}
    Ok(())
}

/// Whether waiting may go on after this error.
pub(super) fn is_transient(error: &TxnError) -> bool {
    matches!(error, TxnError::Watch(_))
        || error.failure().is_some_and(|it| matches!(it.kind, FailureKind::Unavailable | FailureKind::Throttled))
}
