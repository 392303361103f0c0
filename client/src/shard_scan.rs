//! Opens the scan of one shard and waits for its first message.

use crate::{
    failure::Failure,
    inner::Inner,
    map::Target,
    read::ReadContext,
    reply::level_to_proto,
    retry::{Attempt, Call, RetryPolicy},
    routing::Route,
};
use bytes::Bytes;
use kvorum_api::{ReadLevel, proto};
use std::sync::Arc;
use tonic::Streaming;

/// One shard of a scan.
#[derive(Debug)]
pub(crate) struct ShardScan {
    pub(crate) context: ReadContext,
    pub(crate) target: Target,
    pub(crate) request: proto::ScanRequest,
}

impl Call for ShardScan {
    type Reply = (Option<proto::ScanReply>, Streaming<proto::ScanReply>);

    fn keyspace(&self) -> &Arc<str> {
        &self.context.keyspace
    }

    fn target(&self) -> &Target {
        &self.target
    }

    fn route(&self, default: Option<ReadLevel>) -> Route {
        Route::of(self.context.level.or(default))
    }

    fn retry_policy(&self) -> RetryPolicy {
        RetryPolicy::Always
    }

    fn bytes(&self) -> usize {
        self.request.start.len() + self.request.end.len()
    }

    fn session_token(&self, attempt: &Attempt) -> Bytes {
        self.context.session_token(attempt)
    }

    async fn send(&self, inner: &Inner, attempt: &Attempt) -> Result<Self::Reply, Failure> {
        let header = Some(inner.header(&self.context.keyspace, attempt.epoch(), self.session_token(attempt)));
        let level = Some(level_to_proto(self.context.level_sent(attempt.elapsed)));
        open(attempt, proto::ScanRequest { header, level, ..self.request.clone() }).await
    }
}

/// Starts a scan on a node and waits for its first message.
pub(crate) async fn open(
    attempt: &Attempt,
    request: proto::ScanRequest,
) -> Result<(Option<proto::ScanReply>, Streaming<proto::ScanReply>), Failure> {
    // The timeout covers only the first message, but `grpc-timeout` would end the whole stream, so the client enforces
    // it. Dropping the stream cancels it on the server.
    let to_failure = |status| Failure::from_status(&status, &attempt.node.address);
    let mut messages = attempt.node.scans().scan(request).await.map_err(to_failure)?.into_inner();
    let first = messages.message().await.map_err(to_failure)?;
    Ok((first, messages))
}
