//! Operations and streams that Python can block on or await.
//!
//! **Invariant.** An operation runs only while it is waited for or polled; giving that up drops its future.

use crate::{
    convert::{Deferred, Seconds},
    error::Error,
    runtime::Owned,
};
use futures::{
    FutureExt as _, StreamExt as _,
    future::BoxFuture,
    stream::{self, AbortHandle, BoxStream},
};
use parking_lot::Mutex;
use pyo3::{exceptions::PyRuntimeError, prelude::*};
use std::{
    collections::BTreeSet,
    io::{self, PipeReader, PipeWriter, Read as _, Write as _},
    os::fd::{AsRawFd as _, RawFd},
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};
use tokio::time::timeout;

/// How often a blocked caller lets Python run its signal handlers.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);

/// Items that a stream hands to Python at once.
const ITEMS_MAX: usize = 256;

type Pending = Owned<BoxFuture<'static, Result<Deferred, Error>>>;

/// A call that has not finished. It can be run once.
#[pyclass(frozen, module = "kvorum._native")]
pub struct Op(Mutex<Option<Pending>>);

impl Op {
    pub fn new<T>(future: impl Future<Output = Result<T, Error>> + Send + 'static) -> Op
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        Op(Mutex::new(Some(Owned::new(future.map(|result| result.map(Deferred::new)).boxed()))))
    }

    fn take(&self) -> PyResult<Pending> {
        self.0.lock().take().ok_or_else(|| PyRuntimeError::new_err("this operation was run before"))
    }
}

fn finish(py: Python<'_>, result: Result<Deferred, Error>) -> PyResult<Bound<'_, PyAny>> {
    match result {
        Ok(value) => value.into_pyobject(py),
        Err(error) => Err(PyErr::from_value(error.0.into_pyobject(py)?)),
    }
}

#[pymethods]
impl Op {
    fn wait<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let mut pending = self.take()?;
        loop {
            let (future, runtime) = pending.get_mut()?;
            match py.detach(|| runtime.block_on(async { timeout(SIGNAL_INTERVAL, future).await })) {
                Ok(result) => return finish(py, result),
                Err(_) => py.check_signals()?,
            }
        }
    }

    /// The result in a tuple; or `None`, and `token` appears in `wakeups` when polling again may help.
    fn poll<'py>(&self, py: Python<'py>, wakeups: &Wakeups, token: u64) -> PyResult<Option<(Bound<'py, PyAny>,)>> {
        let mut pending = self.take()?;
        let waker = Waker::from(Arc::new(Wakeup(wakeups.0.clone(), token)));
        let polled = {
            let (future, runtime) = pending.get_mut()?;
            let _runtime = runtime.enter();
            future.poll_unpin(&mut Context::from_waker(&waker))
        };
        let Poll::Ready(result) = polled else {
            *self.0.lock() = Some(pending);
            return Ok(None);
        };
        Ok(Some((finish(py, result)?,)))
    }

    fn cancel(&self) {
        drop(self.0.lock().take());
    }
}

/// The operations of one event loop that want to be polled. Its descriptor is readable while there are any.
#[pyclass(frozen, module = "kvorum._native")]
pub struct Wakeups(Arc<WakeupQueue>);

struct WakeupQueue {
    tokens: Mutex<BTreeSet<u64>>,
    /// Holds one byte exactly while there are tokens, so it never blocks.
    pipe: (PipeReader, PipeWriter),
}

struct Wakeup(Arc<WakeupQueue>, u64);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        let mut tokens = self.0.tokens.lock();
        if tokens.insert(self.1) && tokens.len() == 1 {
            (&self.0.pipe.1).write_all(&[0]).expect("both ends of the pipe are open");
        }
    }
}

#[pymethods]
impl Wakeups {
    #[new]
    fn new() -> io::Result<Self> {
        Ok(Wakeups(Arc::new(WakeupQueue { tokens: Mutex::default(), pipe: io::pipe()? })))
    }

    fn fileno(&self) -> RawFd {
        self.0.pipe.0.as_raw_fd()
    }

    fn take(&self) -> io::Result<Vec<u64>> {
        let mut tokens = self.0.tokens.lock();
        if !tokens.is_empty() {
            (&self.0.pipe.0).read_exact(&mut [0])?;
        }
        Ok(std::mem::take(&mut *tokens).into_iter().collect())
    }
}

/// A stream whose error, if any, is its last item. A cancelled `next` loses nothing.
#[pyclass(frozen, module = "kvorum._native")]
pub struct Stream {
    items: Owned<Arc<tokio::sync::Mutex<BoxStream<'static, Vec<Deferred>>>>>,
    abort: AbortHandle,
}

impl Stream {
    pub fn new<E: Into<Error>>(items: impl futures::Stream<Item = Result<Deferred, E>> + Send + 'static) -> Stream {
        let items = items.map(|item| item.unwrap_or_else(|error| error.into().0));
        let (items, abort) = stream::abortable(items.ready_chunks(ITEMS_MAX));
        Stream { items: Owned::new(Arc::new(items.boxed().into())), abort }
    }
}

#[pymethods]
impl Stream {
    /// The items that are ready: none after `within`, and `None` at the end.
    fn next(&self, within: Option<Seconds>) -> PyResult<Op> {
        let items = self.items.get()?.clone();
        let next = async move {
            let mut items = items.lock().await;
            let next = items.next().await;
            if next.is_none() {
                *items = stream::empty().boxed();
            }
            next
        };
        let within = within.map_or(Duration::MAX, |within| within.0);
        Ok(Op::new(async move { Ok(timeout(within, next).await.unwrap_or(Some(Vec::new()))) }))
    }

    /// Ends it, also for a caller that is waiting.
    fn close(&self) -> PyResult<()> {
        let items = self.items.get()?;
        self.abort.abort();
        if let Ok(mut items) = items.try_lock() {
            drop(Owned::new(std::mem::replace(&mut *items, stream::empty().boxed())));
        }
        Ok(())
    }
}
