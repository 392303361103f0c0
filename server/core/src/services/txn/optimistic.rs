//! Optimistic transactions that the node runs for a client: it repeats them after a conflict, and reserves the keys of
//! one that keeps losing.

use super::{TxnCall, TxnOperation};
use bytes::Bytes;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// One conflict is often the last, because the next attempt may find nothing to write.
const CONFLICTS_BEFORE_RESERVING: u32 = 2;
const BACKOFF_STEP: Duration = Duration::from_millis(2);
/// The longest that the first attempt waits for a reservation, which it can do without.
const FIRST_RESERVATION_WAIT_MAX: Duration = Duration::from_secs(1);

/// How one attempt ended.
pub enum Attempt<T> {
    Done(T),
    /// Something that it read has changed, and it wrote nothing. These are gets of the keys that it used.
    Conflict(Vec<TxnOperation>),
}

/// Reads, decides, and commits if nothing that was read has changed.
pub trait Optimistic {
    type Output;

    /// The call with which it reserves keys.
    fn call(&self) -> TxnCall<'_>;

    /// Gets of the keys to reserve before the first attempt, if that would probably lose a conflict.
    fn contended_keys(&self) -> Vec<TxnOperation> {
        Vec::new()
    }

    /// It takes the reservation if it passes it to a transaction, or releases it.
    fn attempt(&mut self, reservation: &mut Option<Bytes>) -> impl Future<Output = Attempt<Self::Output>> + Send;
}

/// Repeats a transaction until it commits. Returns `None` if every attempt within `timeout` lost a conflict.
///
/// An attempt holds no lock while it reads, so a slow one could lose to fast writers for ever. After the second
/// conflict each attempt therefore begins by reserving the keys that the last one used, which holds other writers back
/// until it commits. A transaction whose keys are known to be contended reserves them before its first attempt. A
/// reservation only saves attempts: the commit checks every read with or without one.
pub async fn run<T: Optimistic>(transaction: &mut T, timeout: Duration) -> Option<T::Output> {
    let deadline = Instant::now() + timeout;
    let mut reservation = None;
    let contended = transaction.contended_keys();
    if !contended.is_empty() {
        let call = TxnCall { timeout: Some(timeout.min(FIRST_RESERVATION_WAIT_MAX)), ..transaction.call() };
        reservation = Box::pin(call.reserve(contended)).await.ok();
    }
    let mut conflicts = 0;
    loop {
        let attempt = transaction.attempt(&mut reservation).await;
        release(&transaction.call(), &mut reservation).await;
        let keys = match attempt {
            Attempt::Done(output) => return Some(output),
            Attempt::Conflict(keys) => keys,
        };
        conflicts += 1;
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return None;
        }
        if conflicts >= CONFLICTS_BEFORE_RESERVING {
            sleep(BACKOFF_STEP * (conflicts - CONFLICTS_BEFORE_RESERVING)).await;
            // A caller that may not write all of the keys gets no reservation, and goes on without one.
            let call = TxnCall { timeout: Some(left), ..transaction.call() };
            reservation = Box::pin(call.reserve(keys)).await.ok();
        }
    }
}

/// If this fails, the reservation expires.
pub async fn release(call: &TxnCall<'_>, reservation: &mut Option<Bytes>) {
    if let Some(token) = reservation.take() {
        drop(call.release(token).await);
    }
}
