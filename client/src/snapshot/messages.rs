//! One stream type for the replies of a streaming method and of its counterpart that reads at a moment.

use crate::query::skipped_warnings;
use kvorum_api::proto;
use std::fmt::Debug;
use tonic::{Status, Streaming};

/// A reply of a method that takes a moment, which wraps the reply of the method that does not.
pub(crate) trait ReplyAt: Debug + Send + Sized {
    type Plain: Debug + Send;

    fn wrap(plain: Self::Plain) -> Self;
}

#[derive(Debug)]
pub(crate) enum Messages<R: ReplyAt> {
    Plain(Streaming<R::Plain>),
    At(Streaming<R>),
}

impl<R: ReplyAt> Messages<R> {
    pub(crate) async fn next(&mut self) -> Result<Option<R>, Status> {
        match self {
            Messages::Plain(stream) => Ok(stream.message().await?.map(R::wrap)),
            Messages::At(stream) => stream.message().await,
        }
    }
}

impl ReplyAt for proto::ScanAtReply {
    type Plain = proto::ScanReply;

    fn wrap(plain: Self::Plain) -> Self {
        proto::ScanAtReply { scan: Some(plain), scope: None }
    }
}

fn warnings_of(summary: Option<&proto::QuerySummary>) -> Vec<proto::QueryWarning> {
    summary.map_or_else(Vec::new, |summary| skipped_warnings(summary.not_json, &summary.mismatches))
}

impl ReplyAt for proto::SelectReply {
    type Plain = proto::AggregateReply;

    fn wrap(plain: Self::Plain) -> Self {
        proto::SelectReply { warnings: warnings_of(plain.summary.as_ref()), result: Some(plain), ..Default::default() }
    }
}

impl ReplyAt for proto::FilterRowsReply {
    type Plain = proto::FilterReply;

    fn wrap(plain: Self::Plain) -> Self {
        proto::FilterRowsReply { warnings: warnings_of(plain.summary.as_ref()), filter: Some(plain), scope: None }
    }
}

impl ReplyAt for proto::ShardTaskReply {
    type Plain = proto::ShardQueryAtReply;

    fn wrap(plain: Self::Plain) -> Self {
        proto::ShardTaskReply { shard: Some(plain), ..Default::default() }
    }
}

impl ReplyAt for proto::ShardQueryAtReply {
    type Plain = proto::ShardQueryReply;

    fn wrap(plain: Self::Plain) -> Self {
        proto::ShardQueryAtReply { query: Some(plain), ..Default::default() }
    }
}
