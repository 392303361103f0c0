//! Length-prefixed framing for peer connections over raw TCP.
//!
//! ```text
//!   caller ── "kvlane1\n" ──▶        then, both ways:   length (4 bytes, big endian) │ LaneFrame
//!          ◀── "kvlane1\n" ──                           an empty frame is a keepalive
//! ```
//!
//! A lane is the only stream on its connection, so HTTP/2 would add nothing to TCP. The port is shared with
//! `kv.v1.Peer`; ALPN selects the protocol, or without TLS the first byte.
//!
//! **Invariant.** A connection is closed if nothing arrives for [`SILENCE_MAX`] (up to twice that within a frame), or
//! if the peer stops reading. No frame is sent before the handshake completes.

use super::inbound::FRAME_BYTES_MAX;
use crate::tls::Protocol;
use bytes::BytesMut;
use futures::{Stream, StreamExt as _, stream};
use kvorum_api::proto::LaneFrame;
use prost::Message as _;
use std::{io, pin::pin, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    time::timeout,
};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

/// Idle time after which a keepalive frame is sent.
const KEEPALIVE: Duration = Duration::from_secs(4);

/// Read timeout.
pub const SILENCE_MAX: Duration = Duration::from_secs(8);

/// Timeout for writing [`WRITE_BYTES`]. It is long because a busy peer pauses reading.
const WRITE_TIMEOUT: Duration = Duration::from_secs(40);

/// Bytes per write.
const WRITE_BYTES: usize = 1 << 20;

/// Initial size of the read buffer.
const READ_BYTES: usize = 32 << 10;

/// Exchanges preambles and returns whether they match. A gRPC-only peer sends something else or closes the connection.
pub async fn handshake(connection: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> bool {
    let mut received = [0; Protocol::LANE_PREAMBLE.len()];
    write(connection, &Protocol::LANE_PREAMBLE).await.is_ok()
        && connection.read_exact(&mut received).await.is_ok()
        && received == Protocol::LANE_PREAMBLE
}

/// Sends frames until the stream ends.
///
/// # Errors
/// An I/O error, or the peer stopped reading.
pub async fn send(frames: impl Stream<Item = LaneFrame>, mut socket: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut frames = pin!(frames);
    while let Some(frame) = timeout(KEEPALIVE, frames.next()).await.unwrap_or_else(|_| Some(LaneFrame::default())) {
        let length = frame.encoded_len();
        let mut bytes = Vec::with_capacity(size_of::<u32>() + length);
        bytes.extend((length as u32).to_be_bytes());
        frame.encode(&mut bytes).expect("a vector grows");
        for piece in bytes.chunks(WRITE_BYTES) {
            timeout(WRITE_TIMEOUT, write(&mut socket, piece)).await??;
        }
    }
    Ok(())
}

/// Flushes, since TLS keeps what the socket does not take at once.
async fn write(socket: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    socket.write_all(bytes).await?;
    socket.flush().await
}

/// Yields incoming frames, skipping keepalives. A malformed or oversized frame is `InvalidData`.
pub fn receive(socket: impl AsyncRead + Unpin) -> impl Stream<Item = io::Result<LaneFrame>> {
    let codec = LengthDelimitedCodec::builder().max_frame_length(FRAME_BYTES_MAX).new_codec();
    stream::try_unfold(FramedRead::with_capacity(socket, codec, READ_BYTES), |mut socket| async move {
        while let Some(bytes) = next_frame(&mut socket).await? {
            if !bytes.is_empty() {
                let frame = LaneFrame::decode(bytes.freeze());
                return Ok(Some((frame.map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?, socket)));
            }
        }
        Ok(None)
    })
}

/// Reads the next frame, waiting as long as bytes keep arriving.
async fn next_frame(
    socket: &mut FramedRead<impl AsyncRead + Unpin, LengthDelimitedCodec>,
) -> io::Result<Option<BytesMut>> {
    loop {
        let buffered = socket.read_buffer().len();
        match timeout(SILENCE_MAX, socket.next()).await {
            Ok(bytes) => return bytes.transpose(),
            Err(_) if socket.read_buffer().len() != buffered => {}
            Err(_) => {
                return Err(io::Error::new(io::ErrorKind::TimedOut, format!("nothing received for {SILENCE_MAX:?}")));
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
    async fn frame_golden_bytes() {
        let mut bytes = Vec::new();
        send(stream::iter([frame()]), &mut bytes).await.unwrap();
        assert_eq!(bytes, b"\0\0\0\x08\x0a\x06\x08\x07\x12\x02hi");
        assert_eq!(receive(&bytes[..]).map(Result::unwrap).collect::<Vec<_>>().await, [frame()]);
    }

    #[tokio::test]
    async fn malformed_or_oversized_frame_ends_the_connection() {
        for bytes in [&b"\0\0\0\x02\xff\xff"[..], b"\xff\xff\xff\xff"] {
            let kinds: Vec<_> = receive(bytes).map(|frame| frame.unwrap_err().kind()).collect().await;
            assert_eq!(kinds, [io::ErrorKind::InvalidData]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn send_times_out_if_peer_does_not_read() {
        let (local, _remote) = duplex(4);
        assert_eq!(send(stream::iter([frame()]), local).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_frame_is_received_while_bytes_keep_arriving() {
        let (mut local, remote) = duplex(64);
        let slow_sender = async move {
            local.write_u32(frame().encoded_len() as u32).await.unwrap();
            for byte in frame().encode_to_vec() {
                sleep(SILENCE_MAX / 3).await;
                local.write_u8(byte).await.unwrap();
            }
        };
        assert_eq!(tokio::join!(slow_sender, receive(remote).map(Result::unwrap).collect::<Vec<_>>()).1, [frame()]);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connection_stays_open_and_silent_one_times_out() {
        let (mut local, remote) = duplex(64);
        let started = Instant::now();
        let late = stream::once(sleep(10 * SILENCE_MAX)).map(|()| frame());
        let (sent, received) = tokio::join!(send(late, &mut local), receive(remote).collect::<Vec<_>>());
        sent.unwrap();
        assert!(matches!(&received[..], [Ok(_), Err(why)] if why.kind() == io::ErrorKind::TimedOut), "{received:?}");
        assert_eq!(started.elapsed(), 11 * SILENCE_MAX);
    }
}
