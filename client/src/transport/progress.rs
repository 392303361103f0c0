//! Transfer progress of a connection, by which an attempt times out on silence and not on duration.
//!
//! Progress is a large read, or a write that had to wait and then went on. Pings and small replies are neither, and a
//! paused node takes no more once its buffers are full.

use parking_lot::Mutex;
use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::Instant,
};

/// Less than a full packet.
const LARGE_READ_BYTES: usize = 1 << 10;

#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// Keeps the kernel's send buffer short, because no progress is seen while it drains.
pub(super) fn limit_unsent_bytes(_socket: &TcpStream) {
    // The connection works without the option too.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(_socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
}

/// When a transfer last made progress. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress(Arc<Mutex<Option<Instant>>>);

impl Progress {
    pub(crate) fn last(&self) -> Option<Instant> {
        *self.0.lock()
    }

    pub(super) fn observe<S>(&self, socket: S) -> ObservedSocket<S> {
        ObservedSocket { socket, progress: self.clone(), is_blocked: false }
    }

    fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }
}

/// A socket that records its progress.
pub(super) struct ObservedSocket<S> {
    socket: S,
    progress: Progress,
    is_blocked: bool,
}

impl<S> ObservedSocket<S> {
    fn record_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if self.is_blocked && matches!(written, Poll::Ready(Ok(_))) {
            self.progress.record();
        }
        self.is_blocked = written.is_pending();
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ObservedSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.socket).poll_read(context, buffer);
        if buffer.filled().len() >= before + LARGE_READ_BYTES {
            self.progress.record();
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ObservedSocket<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.record_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, slices);
        self.record_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.socket).poll_flush(context);
        // TLS waits here for what it has buffered.
        self.is_blocked |= flushed.is_pending();
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
