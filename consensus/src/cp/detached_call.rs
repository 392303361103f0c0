//! Cancel-safe calls into openraft: a call runs to completion even if its caller is dropped.
//!
//! ```text
//!   call ─▶ polled by the caller ─▶ result
//!               └─ dropped midway ─▶ continues in a spawned task
//! ```
//!
//! The first future that waits for openraft's task to end must be polled to completion, or openraft panics in all the
//! other waiters. Cancellation is rare, so a task is spawned only when it happens.

use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::{
    pin::Pin,
    task::{Context, Poll},
};
use tokio::{runtime::Handle, task::JoinSet};

/// Calls whose callers were dropped. Dropping this aborts them.
#[derive(Default)]
pub(crate) struct DetachedTasks(Mutex<JoinSet<()>>);

/// A call in progress.
pub(crate) struct DetachedCall<'a, T: Send + 'static> {
    future: Option<BoxFuture<'static, T>>,
    was_polled: bool,
    detached: &'a DetachedTasks,
}

impl DetachedTasks {
    /// Wraps a future so that it keeps running if the caller drops it.
    pub(crate) fn call<T: Send>(&self, future: impl Future<Output = T> + Send + 'static) -> DetachedCall<'_, T> {
        DetachedCall { future: Some(Box::pin(future)), was_polled: false, detached: self }
    }
}

impl<T: Send> Future for DetachedCall<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        self.was_polled = true;
        let Some(future) = &mut self.future else { return Poll::Pending };
        let polled = future.as_mut().poll(context);
        if polled.is_ready() {
            self.future = None;
        }
        polled
    }
}

impl<T: Send + 'static> Drop for DetachedCall<'_, T> {
    fn drop(&mut self) {
        let Some(future) = self.future.take() else { return };
        if !self.was_polled {
            return;
        }
        // Without a runtime openraft's task is gone as well.
        if Handle::try_current().is_ok() {
            let mut detached = self.detached.0.lock();
            while detached.try_join_next().is_some() {}
            detached.spawn(async move { drop(future.await) });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{sync::oneshot, task::yield_now};

    #[tokio::test]
    async fn call_continues_after_caller_is_dropped() {
        let detached = DetachedTasks::default();
        let (sender, receiver) = oneshot::channel();
        let (end, ended) = oneshot::channel();
        let work = async move {
            let value: u32 = receiver.await.expect("sent below");
            end.send(value).expect("awaited below");
        };
        let mut pending = detached.call(work);
        assert!(futures::poll!(&mut pending).is_pending());
        drop(pending);
        yield_now().await;
        sender.send(7).unwrap();
        assert_eq!(ended.await, Ok(7));
    }

    #[tokio::test]
    async fn completed_call_spawns_no_task() {
        let detached = DetachedTasks::default();
        assert_eq!(detached.call(async { 7 }).await, 7);
        assert!(detached.0.lock().is_empty());
    }
}
