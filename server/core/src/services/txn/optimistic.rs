//! Optimistic transactions that the node runs for a client: it repeats them after a conflict, and reserves the keys of
//! one that has lost.

use super::{TxnCall, TxnOperation};
use bytes::Bytes;
use kvorum_consensus::txn::Reservation;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const BACKOFF_STEP: Duration = Duration::from_millis(2);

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
/// An attempt holds no lock while it reads, so a slow one could lose to fast writers for ever. After a conflict each
/// attempt therefore begins by reserving the keys that the last one used, which holds other writers back until it
/// commits. A transaction whose keys are known to be contended reserves them before its first attempt. Among those, an
/// attempt without a reservation is almost sure to lose: its commit waits for the holders, which change what it read.
/// A reservation only saves attempts: the commit checks every read with or without one.
pub async fn run<T: Optimistic>(transaction: &mut T, timeout: Duration) -> Option<T::Output> {
    let deadline = Instant::now() + timeout;
    let mut reservation = None;
    let contended = transaction.contended_keys();
    if !contended.is_empty() {
        // Giving up costs its place in the queue. But the attempt may not need the key that is held, so it keeps time.
        let call = TxnCall { timeout: Some(timeout / 2), ..transaction.call() };
        reservation = Box::pin(call.reserve(contended)).await.ok();
    }
    let mut conflicts: u32 = 0;
    loop {
        let attempt = transaction.attempt(&mut reservation).await;
        release(&transaction.call(), &mut reservation);
        let keys = match attempt {
            Attempt::Done(output) => return Some(output),
            Attempt::Conflict(keys) => keys,
        };
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return None;
        }
        if conflicts > 0 {
            sleep(BACKOFF_STEP * conflicts).await;
        }
        conflicts += 1;
        // A caller that may not write all of the keys gets no reservation, and goes on without one.
        let call = TxnCall { timeout: Some(left), ..transaction.call() };
        reservation = Box::pin(call.reserve(keys)).await.ok();
        // A further attempt would wait for the same keys, and could commit after its client has given up.
        if reservation.is_none() && Instant::now() >= deadline {
            return None;
        }
    }
}

/// Releases a reservation that this node has made. It does not pass the gate, because a caller that is refused there
/// would keep other writers waiting until the reservation expires.
pub fn release(call: &TxnCall<'_>, reservation: &mut Option<Bytes>) {
    if let Some(Ok(reservation)) = reservation.take().map(Reservation::decode) {
        call.frontend.node.transactions().release(reservation);
    }
}
