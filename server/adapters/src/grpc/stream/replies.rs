//! The HTTP/2 response body of a stream: writes response frames in gRPC framing.
//!
//! ```text
//!   compressed (1, no) │ bytes of the message (4) │ StreamFrame: tag 10, bytes of the body (1 to 5) │ the body
//! ```
//!
//! **Invariant.** The body of a large frame is passed to HTTP/2 without copying. The trailers follow the last frame,
//! exactly once.

use bytes::{BufMut as _, Bytes, BytesMut};
use http_body::{Body, Frame};
use kvorum_api::proto::StreamFrame;
use prost::encoding::encode_varint;
use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::sync::mpsc;
use tonic::{Code, Status, codegen::http::HeaderMap};

/// Maximum size of the prefix before a body.
const HEAD_BYTES_MAX: usize = 1 + 4 + 1 + 5;

/// Protobuf tag of `StreamFrame.body`: field 1, length-delimited.
const BODY_TAG: u8 = 1 << 3 | 2;

/// Bodies up to this size are copied after their prefix: one buffer is cheaper for HTTP/2 than two.
const COPIED_BYTES_MAX: usize = 4 << 10;

/// The response body of a stream.
pub(super) struct ReplyBody {
    frames: mpsc::Receiver<Result<StreamFrame, Status>>,
    /// A body whose prefix has already been sent.
    body: Option<Bytes>,
    is_finished: bool,
}

impl ReplyBody {
    /// The body ends when the channel closes or yields an error.
    pub(super) fn new(frames: mpsc::Receiver<Result<StreamFrame, Status>>) -> Self {
        ReplyBody { frames, body: None, is_finished: false }
    }

    /// Returns the first buffer of a message: its prefix, plus the body if that is small.
    fn encode_head(&mut self, body: Bytes) -> Bytes {
        let is_copied = body.len() <= COPIED_BYTES_MAX;
        let mut head = BytesMut::with_capacity(HEAD_BYTES_MAX + if is_copied { body.len() } else { 0 });
        head.put_bytes(0, 5);
        head.put_u8(BODY_TAG);
        encode_varint(body.len() as u64, &mut head);
        let message = u32::try_from(head.len() - 5 + body.len()).expect("a frame holds less than 4 GiB");
        head[1..5].copy_from_slice(&message.to_be_bytes());
        match is_copied {
            true => head.put_slice(&body),
            false => self.body = Some(body),
        }
        head.freeze()
    }
}

impl Body for ReplyBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let replies = self.get_mut();
        if let Some(body) = replies.body.take() {
            return Poll::Ready(Some(Ok(Frame::data(body))));
        }
        if replies.is_finished {
            return Poll::Ready(None);
        }
        let end = match ready!(replies.frames.poll_recv(context)) {
            Some(Ok(frame)) => return Poll::Ready(Some(Ok(Frame::data(replies.encode_head(frame.body))))),
            Some(Err(status)) => status,
            None => Status::new(Code::Ok, ""),
        };
        replies.is_finished = true;
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(end.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_finished
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_stream::StreamExt as _;
    use tonic::{Streaming, codec::Codec as _};
    use tonic_prost::ProstCodec;

    /// Decodes the frames with tonic, as a gRPC client would.
    async fn read(frames: Vec<Result<StreamFrame, Status>>) -> Vec<Result<StreamFrame, Code>> {
        let (sender, receiver) = mpsc::channel(frames.len().max(1));
        for frame in frames {
            sender.send(frame).await.unwrap();
        }
        drop(sender);
        let decoder = ProstCodec::<StreamFrame, StreamFrame>::new().decoder();
        let read = Streaming::new_response(
            decoder,
            ReplyBody::new(receiver),
            tonic::codegen::http::StatusCode::OK,
            None,
            None,
        );
        read.map(|frame| frame.map_err(|status| status.code())).collect().await
    }

    #[tokio::test]
    async fn frames_of_all_sizes_round_trip() {
        let sizes = [0, 1, 127, 128, COPIED_BYTES_MAX, COPIED_BYTES_MAX + 1, 16_383, 16_384, 3 << 20];
        let frames = sizes.map(|bytes| StreamFrame { body: (0..bytes).map(|at| at as u8).collect() });
        assert_eq!(read(frames.clone().map(Ok).into()).await, frames.map(Ok));
    }

    #[tokio::test]
    async fn status_follows_the_last_frame() {
        let frame = StreamFrame { body: Bytes::from_static(b"answers") };
        let received = read(vec![Ok(frame.clone()), Err(Status::unavailable("draining"))]).await;
        assert_eq!(received, [Ok(frame), Err(Code::Unavailable)]);
    }
}
