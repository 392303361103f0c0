//! Contenders for the client library's lock that use the single calls `Leases/Lock` and `Leases/Unlock`.

use super::{
    LEASE_TTL, TXN_HASH, TXN_RANGE,
    cluster::{LIBRARY_LOCK, outcome},
    mutex::claim,
};
use crate::{
    history::Value,
    workload::{Call, CallError, Caller, feed::map},
};
use kvorum_api::{
    Effect,
    proto::{LockRequest, UnlockRequest, leases_client::LeasesClient},
};
use kvorum_client::Condition;
use kvorum_server_core::error::{Error, Reason};
use rand::RngExt as _;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Response, Status, transport::Channel};

/// Repeats a call on one node after another. `None` if the lock is busy or the lease has ended.
async fn on_any_node<T, F: Future<Output = Result<Response<T>, Status>>>(
    channels: &[Channel],
    deadline: Duration,
    send: impl Fn(LeasesClient<Channel>) -> F,
) -> Result<Option<T>, CallError> {
    let mut reason = "no node answered".to_owned();
    for channel in channels {
        let error = match timeout(deadline, Box::pin(send(LeasesClient::new(channel.clone())))).await {
            Ok(Ok(reply)) => return Ok(Some(reply.into_inner())),
            Ok(Err(status)) => Error::from(status),
            Err(_elapsed) => continue,
        };
        if error.is(&Reason::LockBusy) || error.is(&Reason::LeaseNotFound) {
            return Ok(None);
        }
        reason = error.to_string();
    }
    Err(CallError { reason, effect: Effect::Unknown })
}

pub(super) async fn hold(caller: &mut Caller) {
    let client = caller.client().clone();
    let deadline = caller.deadline();
    let mut channels = caller.adapters().channels.clone();
    let first = caller.any_node().min(channels.len());
    channels.rotate_left(first);
    let call = |operation, value: Value| Call::write(operation, LIBRARY_LOCK, value);
    let mut held = None;
    let acquired = async {
        let began = Instant::now();
        let keeper = client.keyspace(TXN_HASH).grant_kept_lease(LEASE_TTL).await?;
        let request = LockRequest {
            keyspace: TXN_HASH.to_owned(),
            name: LIBRARY_LOCK.into(),
            lease: keeper.id().get(),
            wait_ms: Some(deadline.as_millis() as u64 / 2),
            ..LockRequest::default()
        };
        let send = |mut node: LeasesClient<Channel>| {
            let request = request.clone();
            async move { node.lock(request).await }
        };
        let Some(lock) = on_any_node(&channels, deadline, send).await? else { return Ok(None) };
        let claimed =
            claim(&Value::Int(lock.token.cast_signed()), keeper.valid_until().saturating_duration_since(began));
        held = Some((lock, keeper));
        Ok(Some(claimed))
    };
    caller.record_conditional(call("acquire", Value::Nil), Box::pin(acquired)).await;
    let Some((lock, keeper)) = held else { return };
    let token = Value::Int(lock.token.cast_signed());
    sleep(Duration::from_millis(caller.rng.random_range(0..50))).await;
    let guarded =
        client.transaction().check(TXN_HASH, &lock.key, Condition::Present).increment(TXN_RANGE, "guarded", 1);
    let written = async { outcome(guarded.await.map(|_| Value::Nil)) };
    caller.record_conditional(call("renew", claim(&token, Duration::ZERO)), written).await;
    let lease = keeper.id().get();
    let request = UnlockRequest { keyspace: TXN_HASH.to_owned(), name: LIBRARY_LOCK.into(), lease, token: lock.token };
    let send = |mut node: LeasesClient<Channel>| {
        let request = request.clone();
        async move { node.unlock(request).await }
    };
    // Whatever the last node answers, an earlier one may have released the lock. The lease is left to expire, which
    // must not disturb the later holders.
    let released = async { on_any_node(&channels, deadline, send).await.map(|_| Some(Value::Nil)) };
    caller.record_conditional(call("release", map([("token", token)])), released).await;
}
