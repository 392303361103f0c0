//! Plain lanes: frames on a TCP connection with nothing between (rule N6).
//!
//! ```text
//!   caller ── "kvlane1\n" ──▶        then, both ways:   length (4 bytes, big endian) │ LaneFrame
//!          ◀── "kvlane1\n" ──                           an empty frame says "still here"
//! ```
//!
//! A lane is the only stream of its connection, so HTTP/2 has nothing to do for it that TCP does not. The port is that
//! of `kv.v1.Peer`: the first byte tells who wants which.
//!
//! **Invariant.** A connection on which nothing arrives for [`SILENCE_MAX`] has ended (twice that, within a frame),
//! and so has one that is not read. Nothing is sent to a peer before it has returned the greeting.

use crate::rpc::lane::FRAME_BYTES_MAX;
use bytes::BytesMut;
use futures::{Stream, StreamExt as _, stream};
use kvorum_api::proto::LaneFrame;
use prost::Message as _;
use std::{io, pin::pin, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

/// What both ends say first. HTTP/2 begins with a `P`.
const GREETING: [u8; 8] = *b"kvlane1\n";

/// After how long an end that has nothing to say says that.
const KEEPALIVE: Duration = Duration::from_secs(4);

/// How long the other end may say nothing.
pub const SILENCE_MAX: Duration = Duration::from_secs(8);

/// How long the other end may take to read [`WRITE_BYTES`]. It stops reading while it has much to do.
const UNREAD_MAX: Duration = Duration::from_secs(40);

/// Bytes that are written at once.
const WRITE_BYTES: usize = 1 << 20;

/// Bytes that are read at once.
const READ_BYTES: usize = 32 << 10;

/// Whether whoever made this connection wants a plain lane. Takes nothing out of it.
///
/// # Errors
/// It broke.
pub async fn is_wanted(connection: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    connection.peek(&mut first).await?;
    Ok(first[0] == GREETING[0])
}

/// Greets, and says whether the other end does. One that knows only HTTP/2 answers something else or hangs up.
pub async fn greet(connection: &mut TcpStream) -> bool {
    let mut heard = [0; GREETING.len()];
    connection.write_all(&GREETING).await.is_ok()
        && connection.read_exact(&mut heard).await.is_ok()
        && heard == GREETING
}

/// Sends frames until there are no more.
///
/// # Errors
/// The connection broke, or is not read.
pub async fn send(frames: impl Stream<Item = LaneFrame>, mut wire: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut frames = pin!(frames);
    while let Some(frame) = timeout(KEEPALIVE, frames.next()).await.unwrap_or_else(|_| Some(LaneFrame::default())) {
        let length = frame.encoded_len();
        let mut bytes = Vec::with_capacity(size_of::<u32>() + length);
        bytes.extend((length as u32).to_be_bytes());
        frame.encode(&mut bytes).expect("a vector grows");
        for piece in bytes.chunks(WRITE_BYTES) {
            timeout(UNREAD_MAX, wire.write_all(piece)).await??;
        }
    }
    Ok(())
}

/// The frames that arrive, without the empty ones. Bytes that are no frame, or too many, are `InvalidData`.
pub fn receive(wire: impl AsyncRead + Unpin) -> impl Stream<Item = io::Result<LaneFrame>> {
    let codec = LengthDelimitedCodec::builder().max_frame_length(FRAME_BYTES_MAX).new_codec();
    stream::try_unfold(FramedRead::with_capacity(wire, codec, READ_BYTES), |mut wire| async move {
        while let Some(bytes) = next_of(&mut wire).await? {
            if !bytes.is_empty() {
                let frame = LaneFrame::decode(bytes.freeze());
                return Ok(Some((frame.map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?, wire)));
            }
        }
        Ok(None)
    })
}

/// The bytes of the next frame, for as long as some of them keep coming.
async fn next_of(wire: &mut FramedRead<impl AsyncRead + Unpin, LengthDelimitedCodec>) -> io::Result<Option<BytesMut>> {
    loop {
        let had = wire.read_buffer().len();
        match timeout(SILENCE_MAX, wire.next()).await {
            Ok(bytes) => return bytes.transpose(),
            Err(_) if wire.read_buffer().len() != had => {}
            Err(_) => {
                return Err(io::Error::new(io::ErrorKind::TimedOut, format!("it said nothing for {SILENCE_MAX:?}")));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::proto::LaneCall;
    use tokio::{
        io::duplex,
        time::{Instant, sleep},
    };

    fn frame() -> LaneFrame {
        LaneFrame { calls: vec![LaneCall { id: 7, envelope: "hi".into() }] }
    }

    #[tokio::test]
    async fn the_bytes_of_a_frame_stay_what_they_are() {
        let mut bytes = Vec::new();
        send(stream::iter([frame()]), &mut bytes).await.unwrap();
        assert_eq!(bytes, b"\0\0\0\x08\x0a\x06\x08\x07\x12\x02hi");
        assert_eq!(receive(&bytes[..]).map(Result::unwrap).collect::<Vec<_>>().await, [frame()]);
    }

    #[tokio::test]
    async fn what_is_no_frame_or_too_long_ends_the_lane() {
        for bytes in [&b"\0\0\0\x02\xff\xff"[..], b"\xff\xff\xff\xff"] {
            let kinds: Vec<_> = receive(bytes).map(|frame| frame.unwrap_err().kind()).collect().await;
            assert_eq!(kinds, [io::ErrorKind::InvalidData]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_lane_that_is_not_read_ends() {
        let (here, _there) = duplex(4);
        assert_eq!(send(stream::iter([frame()]), here).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn a_frame_may_take_as_long_as_its_bytes_keep_coming() {
        let (mut here, there) = duplex(64);
        let dripping = async move {
            here.write_u32(frame().encoded_len() as u32).await.unwrap();
            for byte in frame().encode_to_vec() {
                sleep(SILENCE_MAX / 3).await;
                here.write_u8(byte).await.unwrap();
            }
        };
        assert_eq!(tokio::join!(dripping, receive(there).map(Result::unwrap).collect::<Vec<_>>()).1, [frame()]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_lane_lives_and_a_silent_one_ends() {
        let ((mut here, there), began) = (duplex(64), Instant::now());
        let late = stream::once(sleep(10 * SILENCE_MAX)).map(|()| frame());
        let (sent, heard) = tokio::join!(send(late, &mut here), receive(there).collect::<Vec<_>>());
        sent.unwrap();
        assert!(matches!(&heard[..], [Ok(_), Err(why)] if why.kind() == io::ErrorKind::TimedOut), "{heard:?}");
        assert_eq!(began.elapsed(), 11 * SILENCE_MAX);
    }
}
