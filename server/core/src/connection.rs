//! An established connection, with or without TLS, and the conditions on which it is closed.

use crate::memory::Account;
use futures::{future::ready, task::AtomicWaker};
use hyper_util::rt::TokioIo;
use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::OwnedSemaphorePermit,
    time::{Instant, Sleep, sleep},
};
use tonic::transport::{Channel, Endpoint, server::Connected};

const SILENCE_MAX: Duration = Duration::from_secs(10);

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// Ends a connection from outside the task that serves it.
#[derive(Default)]
pub(crate) struct Revocation {
    is_revoked: AtomicBool,
    reader: AtomicWaker,
}

impl Revocation {
    pub(crate) fn revoke(&self) {
        self.is_revoked.store(true, Ordering::Release);
        self.reader.wake();
    }
}

/// A connection, and in `info` what is known of its other end.
pub struct Connection<I> {
    pub info: I,
    socket: Box<dyn Socket>,
    revocation: Option<Arc<Revocation>>,
    /// The bytes that are still watched for, and when the next one is due.
    silence: Option<(usize, Pin<Box<Sleep>>)>,
    /// Counts towards the cap of the port that accepted it.
    slot: Option<OwnedSemaphorePermit>,
    account: Option<Arc<Account>>,
}

impl<I> Connection<I> {
    pub(crate) fn new(socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, info: I) -> Self {
        Connection { info, socket: Box::new(socket), revocation: None, silence: None, slot: None, account: None }
    }

    pub(crate) fn with_revocation(self, revocation: Arc<Revocation>) -> Self {
        Connection { revocation: Some(revocation), ..self }
    }

    /// Reports its progress to `account`, and fails once that is closed.
    pub(crate) fn with_account(self, account: Arc<Account>) -> Self {
        Connection { account: Some(account), ..self }
    }

    /// Holds `slot` until it is dropped, and fails if the other end falls silent before it has sent `watched_bytes`.
    pub(crate) fn accepted(self, slot: OwnedSemaphorePermit, watched_bytes: usize) -> Self {
        let silence = (watched_bytes > 0).then(|| (watched_bytes, Box::pin(sleep(SILENCE_MAX))));
        Connection { slot: Some(slot), silence, ..self }
    }

    pub(crate) fn with_info<J>(self, info: J) -> Connection<J> {
        let Connection { socket, revocation, silence, slot, account, .. } = self;
        Connection { info, socket, revocation, silence, slot, account }
    }

    /// A gRPC channel over this connection. It does not reconnect.
    ///
    /// # Errors
    /// The HTTP/2 handshake failed.
    pub async fn into_channel(self, endpoint: Endpoint) -> Result<Channel, tonic::transport::Error> {
        let mut unused = Some(TokioIo::new(self.with_info(())));
        let connect = move |_| ready(unused.take().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)));
        endpoint.connect_with_connector(tower::service_fn(connect)).await
    }

    /// Passes on the result of a read or write, after counting its bytes.
    fn meter(&self, context: &Context<'_>, transfer: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        let Some(account) = &self.account else { return transfer };
        match transfer {
            Poll::Ready(Ok(bytes)) => account.count_transfer(bytes),
            Poll::Ready(Err(_)) => {}
            Poll::Pending => account.wake_on_close(context.waker()),
        }
        if account.is_closed() {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the client is too slow")));
        }
        transfer
    }

    pub(crate) fn check_revocation(&self) -> io::Result<()> {
        match self.revocation.as_ref().is_some_and(|revocation| revocation.is_revoked.load(Ordering::Acquire)) {
            true => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the connection is no longer trusted")),
            false => Ok(()),
        }
    }
}

impl<I: Unpin> AsyncRead for Connection<I> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        if let Some(revocation) = &this.revocation {
            revocation.reader.register(context.waker());
        }
        this.check_revocation()?;
        let read = match Pin::new(&mut this.socket).poll_read(context, buffer) {
            // TLS without `close_notify`. Every protocol above has lengths of its own, and detects truncation.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            read => read,
        };
        let read = this.meter(context, read.map_ok(|()| buffer.filled().len() - before)).map_ok(drop);
        let Some((watched_bytes, deadline)) = &mut this.silence else { return read };
        if read.is_pending() {
            ready!(deadline.as_mut().poll(context));
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        *watched_bytes = watched_bytes.saturating_sub(buffer.filled().len() - before);
        deadline.as_mut().reset(Instant::now() + SILENCE_MAX);
        this.silence.take_if(|(watched_bytes, _)| *watched_bytes == 0);
        read
    }
}

impl<I: Unpin> AsyncWrite for Connection<I> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check_revocation()?;
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.meter(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_revocation()?;
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, slices);
        self.meter(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.socket).poll_flush(context) {
            Poll::Pending => self.meter(context, Poll::Pending).map_ok(drop),
            flushed => flushed,
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

impl<I: Clone + Send + Sync + 'static> Connected for Connection<I> {
    type ConnectInfo = I;

    fn connect_info(&self) -> I {
        self.info.clone()
    }
}
