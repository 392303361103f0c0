//! Length-prefixed framing for peer connections over raw TCP.
//!
//! ```text
//!   caller ── "kvlane1\n" ──▶        then, both ways:   length (4 bytes, big endian) │ LaneFrame
//!          ◀── "kvlane1\n" ──                           an empty frame is a keepalive
//! ```
//!
//! A lane is the only stream on its connection, so HTTP/2 would add nothing to TCP. The port is shared with
//! `kv.v1.Peer`; ALPN selects the protocol.
//!
//! While a frame of calls arrives slowly, the receiver sends keepalives much more often than an idle one does. The
//! caller takes those for reports of progress.
//!
//! **Invariant.** A connection is closed if nothing arrives for [`SILENCE_MAX`] (up to twice that within a frame), or
//! if the peer stops reading. No frame is sent before the handshake completes.

use super::{
    backlog::{PAUSE_MAX, PROGRESS_INTERVAL},
    inbound::FRAME_BYTES_MAX,
};
use crate::tls::Protocol;
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _, stream};
use kvorum_api::proto::{LaneCall, LaneFrame};
use prost::Message as _;
use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::pin,
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time::{Instant, timeout},
};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

/// Idle time after which a keepalive frame is sent.
const KEEPALIVE: Duration = Duration::from_secs(4);

/// Read timeout.
pub const SILENCE_MAX: Duration = Duration::from_secs(8);

/// Timeout for writing [`WRITE_BYTES`]. It is long because a busy peer pauses reading.
const WRITE_TIMEOUT: Duration = Duration::from_secs(40);

/// Bytes between two flushes.
const WRITE_BYTES: usize = 128 << 10;

/// A frame up to this size is copied into a buffer that the connection keeps. A larger one is written vectored.
const COPIED_BYTES_MAX: usize = 16 << 10;

/// The protobuf keys of `LaneFrame.calls` and `LaneCall.envelope`.
const CALL_KEY: u8 = 0x0a;
const ENVELOPE_KEY: u8 = 0x12;

/// Three keys, an id and two lengths.
const CALL_HEADER_BYTES_MAX: usize = 23;

/// Initial size of the read buffer.
const READ_BYTES: usize = 32 << 10;

/// The unsent bytes that the kernel takes. The rest wait in the queue, where small calls can overtake them.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// Sets `TCP_NOTSENT_LOWAT` on Linux.
pub(super) fn limit_unsent_bytes(_socket: &TcpStream) {
    // The connection works without the option too.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(_socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
}

/// Exchanges preambles and returns whether they match. A node that serves no lanes yet closes the connection.
pub async fn handshake(connection: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> bool {
    exchange_preambles(connection, &Protocol::LANE_PREAMBLE).await.is_ok_and(|it| it == Protocol::LANE_PREAMBLE)
}

/// Sends `own`, and returns the preamble of the other end.
pub(super) async fn exchange_preambles(
    connection: &mut (impl AsyncRead + AsyncWrite + Unpin),
    own: &[u8],
) -> io::Result<[u8; 8]> {
    let mut received = [0; Protocol::LANE_PREAMBLE.len()];
    write(connection, own).await?;
    connection.read_exact(&mut received).await?;
    Ok(received)
}

/// Sends frames until the stream ends.
///
/// # Errors
/// An I/O error, or the peer stopped reading.
pub async fn send(frames: impl Stream<Item = LaneFrame>, mut socket: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut frames = pin!(frames);
    let mut buffer = Vec::new();
    while let Some(frame) = timeout(KEEPALIVE, frames.next()).await.unwrap_or_else(|_| Some(LaneFrame::default())) {
        let length = frame.encoded_len();
        if length <= COPIED_BYTES_MAX {
            buffer.clear();
            buffer.extend((length as u32).to_be_bytes());
            frame.encode(&mut buffer).expect("a vector grows");
            timeout(WRITE_TIMEOUT, write(&mut socket, &buffer)).await??;
        } else {
            let chunks = encode_chunks(frame);
            let mut slices: Vec<_> = chunks.iter().map(|chunk| IoSlice::new(chunk)).collect();
            let mut unsent = &mut slices[..];
            while !unsent.is_empty() {
                timeout(WRITE_TIMEOUT, write_slices(&mut socket, &mut unsent)).await??;
            }
        }
    }
    Ok(())
}

/// The length and the protobuf encoding of a frame with calls, as chunks that share the memory of its envelopes.
fn encode_chunks(frame: LaneFrame) -> Vec<Bytes> {
    let mut chunks = Vec::with_capacity(2 * frame.calls.len());
    let mut header = BytesMut::with_capacity(size_of::<u32>() + CALL_HEADER_BYTES_MAX * frame.calls.len());
    header.extend_from_slice(&(frame.encoded_len() as u32).to_be_bytes());
    for call in frame.calls {
        header.extend_from_slice(&[CALL_KEY]);
        prost::encode_length_delimiter(call.encoded_len(), &mut header).expect("the buffer grows");
        LaneCall { id: call.id, envelope: Bytes::new() }.encode(&mut header).expect("the buffer grows");
        if !call.envelope.is_empty() {
            header.extend_from_slice(&[ENVELOPE_KEY]);
            prost::encode_length_delimiter(call.envelope.len(), &mut header).expect("the buffer grows");
        }
        chunks.push(header.split().freeze());
        chunks.push(call.envelope);
    }
    chunks
}

/// Writes and flushes at least [`WRITE_BYTES`] of `unsent`, or all of it, and advances it.
async fn write_slices(socket: &mut (impl AsyncWrite + Unpin), unsent: &mut &mut [IoSlice<'_>]) -> io::Result<()> {
    let mut total = 0;
    while total < WRITE_BYTES && !unsent.is_empty() {
        let written = socket.write_vectored(unsent).await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(unsent, written);
        total += written;
    }
    socket.flush().await
}

/// Flushes, since TLS keeps what the socket does not take at once.
async fn write(socket: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    socket.write_all(bytes).await?;
    socket.flush().await
}

/// Yields incoming frames, skipping keepalives. A malformed or oversized frame is `InvalidData`.
pub fn receive(socket: impl AsyncRead + Unpin) -> impl Stream<Item = io::Result<LaneFrame>> {
    receive_with_progress(socket, || {})
}

/// As [`receive`], and calls `on_progress` while a frame is slowly arriving at either end.
pub(super) fn receive_with_progress(
    socket: impl AsyncRead + Unpin,
    on_progress: impl FnMut(),
) -> impl Stream<Item = io::Result<LaneFrame>> {
    let codec = LengthDelimitedCodec::builder().max_frame_length(FRAME_BYTES_MAX).new_codec();
    let socket = FramedRead::with_capacity(socket, codec, READ_BYTES);
    stream::try_unfold(Box::new(FrameReader { socket, on_progress, last_keepalive: None }), |mut reader| async move {
        while let Some(bytes) = reader.next().await? {
            if !bytes.is_empty() {
                let frame = LaneFrame::decode(bytes.freeze());
                return Ok(Some((frame.map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?, reader)));
            }
            if reader.last_keepalive.replace(Instant::now()).is_some_and(|last| last.elapsed() < PAUSE_MAX) {
                (reader.on_progress)();
            }
        }
        Ok(None)
    })
}

struct FrameReader<S, F> {
    socket: FramedRead<S, LengthDelimitedCodec>,
    on_progress: F,
    last_keepalive: Option<Instant>,
}

impl<S: AsyncRead + Unpin, F: FnMut()> FrameReader<S, F> {
    /// Reads the next frame, waiting as long as bytes keep arriving.
    async fn next(&mut self) -> io::Result<Option<BytesMut>> {
        let mut unreported_since = None;
        loop {
            let buffered = self.socket.read_buffer().len();
            let frame = poll_fn(|context| {
                let before = self.socket.read_buffer().len();
                let frame = self.socket.poll_next_unpin(context);
                let has_grown = frame.is_pending() && self.socket.read_buffer().len() > before;
                if has_grown && unreported_since.get_or_insert_with(Instant::now).elapsed() >= PROGRESS_INTERVAL {
                    unreported_since = Some(Instant::now());
                    (self.on_progress)();
                }
                frame
            });
            match timeout(SILENCE_MAX, frame).await {
                Ok(bytes) => return bytes.transpose(),
                Err(_) if self.socket.read_buffer().len() != buffered => {}
                Err(_) => {
                    return Err(io::Error::new(
                        io::ErrorKind::TimedOut,
                        format!("nothing received for {SILENCE_MAX:?}"),
                    ));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{
        io::{BufWriter, duplex},
        time::sleep,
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

    fn large_frame() -> LaneFrame {
        let calls = [(0, 1), (1, 0), (u64::MAX, 3 * WRITE_BYTES), (128, 127), (2, 128), (0, 0)];
        let call =
            |(id, length): (u64, usize)| LaneCall { id, envelope: (0..length).map(|at| (at % 251) as u8).collect() };
        LaneFrame { calls: calls.map(call).into() }
    }

    #[tokio::test(start_paused = true)]
    async fn frames_have_the_protobuf_encoding_wherever_writes_end() {
        let frames = [frame(), large_frame(), LaneFrame::default(), frame(), large_frame()];
        let mut expected = Vec::new();
        for frame in &frames {
            expected.extend((frame.encoded_len() as u32).to_be_bytes());
            frame.encode(&mut expected).unwrap();
        }
        for capacity in [7, 4_096, 1 << 20] {
            let (local, mut remote) = duplex(capacity);
            // Like TLS, it loses what is not flushed.
            let sending = send(stream::iter(frames.clone()), BufWriter::new(local));
            let mut bytes = Vec::new();
            tokio::try_join!(sending, remote.read_to_end(&mut bytes)).unwrap();
            assert!(bytes == expected, "with writes of {capacity} bytes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn large_frame_outlasts_the_write_timeout_while_the_peer_reads() {
        let (local, mut remote) = duplex(WRITE_BYTES / 4);
        let slow_reader = async move {
            let mut buffer = vec![0; WRITE_BYTES];
            while remote.read(&mut buffer).await.unwrap() > 0 {
                sleep(WRITE_TIMEOUT / 8).await;
            }
        };
        tokio::join!(send(stream::iter([large_frame()]), local), slow_reader).0.unwrap();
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
        for frame in [frame(), large_frame()] {
            let (local, _remote) = duplex(4);
            assert_eq!(send(stream::iter([frame]), local).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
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

    #[tokio::test(start_paused = true)]
    async fn only_frequent_keepalives_are_progress() {
        for (interval, expected) in [(PROGRESS_INTERVAL, 2), (KEEPALIVE, 0)] {
            let (local, remote) = duplex(64);
            let keepalives = stream::iter(0..3).then(|_| sleep(interval)).map(|()| LaneFrame::default());
            let mut reports = 0;
            let (sent, _) =
                tokio::join!(send(keepalives, local), receive_with_progress(remote, || reports += 1).count());
            sent.unwrap();
            assert_eq!(reports, expected);
        }
    }
}
