//! For `kvd` only: a subscription that a node without a replica passes on to a node that has one.

use super::{
    cursor::ShardScope,
    follower::{Follower, Interruption, WatchContext},
};
use crate::{
    client::Client,
    failure::{Failure, STALE_EPOCH},
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, ShardId, proto};
use std::{sync::Arc, time::Duration};
use tokio::sync::watch;

/// The updates of one shard, from whichever replica can serve them.
#[derive(Debug)]
pub struct ShardRelay(Follower);

impl ShardRelay {
    /// Follows the shard that starts at `placement`. `marks` are the subscriber's progress marks, and `timeout` limits
    /// each search for a replica.
    #[must_use]
    pub fn new(
        client: &Client,
        request: proto::ShardSubscribe,
        keyspace: KeyspaceId,
        placement: Bytes,
        marks: watch::Receiver<u64>,
        timeout: Duration,
    ) -> Self {
        let shard = ShardScope { id: ShardId(request.shard), incarnation: request.incarnation, start: placement };
        let position = request.from.clone();
        let shared = Arc::new(WatchContext { inner: client.inner.clone(), keyspace, timeout, request });
        ShardRelay(Follower::new(shared, shard, position, marks))
    }

    /// The next update. One that is marked as truncated is the last.
    pub async fn next(&mut self) -> Result<proto::ShardUpdate, Failure> {
        match self.0.next().await {
            Ok(update) => Ok(update),
            Err(Interruption::Truncated(oldest)) => {
                Ok(proto::ShardUpdate { position: Some(oldest), truncated: true, ..Default::default() })
            }
            Err(Interruption::Unavailable(failure) | Interruption::Refused(failure)) => Err(*failure),
            Err(Interruption::Replaced(successors)) => Err(successors.failure),
            Err(Interruption::Cursor(error)) => Err(Failure::not_sent(STALE_EPOCH, error.to_string(), None)),
        }
    }
}
