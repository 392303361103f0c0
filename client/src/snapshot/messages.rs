//! One stream type for the replies of a streaming method and of its counterpart that reads at a moment.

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

impl ReplyAt for proto::AggregateAtReply {
    type Plain = proto::AggregateReply;

    fn wrap(plain: Self::Plain) -> Self {
        proto::AggregateAtReply { aggregate: Some(plain), scope: None }
    }
}

impl ReplyAt for proto::FilterAtReply {
    type Plain = proto::FilterReply;

    fn wrap(plain: Self::Plain) -> Self {
        proto::FilterAtReply { filter: Some(plain), scope: None }
    }
}

impl ReplyAt for proto::ShardQueryAtReply {
    type Plain = proto::ShardQueryReply;

    fn wrap(plain: Self::Plain) -> Self {
        proto::ShardQueryAtReply { query: Some(plain), ..Default::default() }
    }
}
