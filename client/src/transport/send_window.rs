//! Congestion control of bulk senders: a window of bytes in flight, with additive increase and multiplicative decrease.
//!
//! The signal is queueing delay: how much longer a request takes than the fastest one. It covers the client's link, the
//! links between the replicas and their disks alike. While there is hardly any, a round can double the window.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::{sync::Notify, time::Instant};

const BYTES_MIN: usize = 64 << 10;
const INITIAL_BYTES: usize = 512 << 10;

/// The additive increase of one round.
const STEP_BYTES: usize = 128 << 10;

/// A longer delay halves the window. Other clients' requests and lease renewals may wait in the same queues.
const DELAY_MAX: Duration = Duration::from_millis(500);

/// A request that takes longer has queued, even if none was faster.
const FASTEST_MAX: Duration = Duration::from_secs(1);

/// How many bytes a bulk sender may have in flight.
#[derive(Debug)]
pub(crate) struct SendWindow {
    bytes: usize,
    fastest: Duration,
    decreased_at: Option<Instant>,
}

impl Default for SendWindow {
    fn default() -> Self {
        SendWindow { bytes: INITIAL_BYTES, fastest: FASTEST_MAX, decreased_at: None }
    }
}

impl SendWindow {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adapts to a request of `bytes` that has just been answered. `in_flight` includes it.
    pub(crate) fn record(&mut self, bytes: usize, sent_at: Instant, in_flight: usize) {
        let took = sent_at.elapsed();
        self.fastest = self.fastest.min(took);
        if self.decreased_at.is_some_and(|at| sent_at < at) {
            // It was sent under the larger window.
            return;
        }
        let delay = took - self.fastest;
        if delay > DELAY_MAX {
            self.bytes = BYTES_MIN.max(self.bytes / 2);
            self.decreased_at = Some(Instant::now());
        } else if self.bytes <= 2 * in_flight {
            let step = (STEP_BYTES as u64 * bytes as u64).div_ceil(self.bytes as u64) as usize;
            // One prompt answer to a large request does not show that the link has room for another.
            self.bytes += if delay < DELAY_MAX / 4 { bytes.min(INITIAL_BYTES) } else { step.min(STEP_BYTES) };
        }
    }
}

/// For `kvctl` only: runs the requests of many tasks within one send window, in the order of their arrival.
#[derive(Debug, Default)]
pub struct Pacer {
    state: Mutex<PacerState>,
    /// Held by the first request that waits.
    turn: tokio::sync::Mutex<()>,
    released: Notify,
}

#[derive(Debug, Default)]
struct PacerState {
    window: SendWindow,
    in_flight: usize,
}

/// Room in the window, which is released on drop.
struct Reservation<'a> {
    pacer: &'a Pacer,
    bytes: usize,
}

impl Pacer {
    /// The size up to which several requests fit into the window. Nothing overtakes a request that is being sent.
    #[must_use]
    pub fn request_bytes(&self) -> usize {
        BYTES_MIN.max(self.state.lock().window.bytes() / 4)
    }

    /// Runs a request of `bytes` once the window has room. An empty window takes any request.
    ///
    /// # Errors
    /// That of the request.
    pub async fn run<T, E>(&self, bytes: usize, request: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let _reservation = self.reserve(bytes).await;
        let sent_at = Instant::now();
        let reply = request.await?;
        let PacerState { window, in_flight } = &mut *self.state.lock();
        window.record(bytes, sent_at, *in_flight);
        Ok(reply)
    }

    async fn reserve(&self, bytes: usize) -> Reservation<'_> {
        let _turn = self.turn.lock().await;
        let has_room = || {
            let state = self.state.lock();
            state.in_flight == 0 || state.in_flight + bytes <= state.window.bytes()
        };
        while !has_room() {
            self.released.notified().await;
        }
        self.state.lock().in_flight += bytes;
        Reservation { pacer: self, bytes }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.pacer.state.lock().in_flight -= self.bytes;
        self.pacer.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::try_join_all;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn window_fills_a_link_without_a_long_queue() {
        const COUNT: u32 = 1_000;
        for (bytes, transfer_ms) in [(10_000, 8), (1_000_000, 800), (1_000_000, 8)] {
            let transfer = Duration::from_millis(transfer_ms);
            let pacer = Pacer::default();
            let link = tokio::sync::Mutex::new(());
            let request = async || {
                let sent_at = Instant::now();
                let turn = link.lock().await;
                sleep(transfer).await;
                drop(turn);
                sleep(Duration::from_millis(60)).await;
                Ok::<_, ()>(sent_at.elapsed())
            };
            let started = Instant::now();
            let latencies = try_join_all((0..COUNT).map(|_| pacer.run(bytes, request()))).await.unwrap();
            assert!(started.elapsed() < COUNT * transfer * 10 / 9, "{bytes}: {:?}", started.elapsed());
            let slowest = latencies.into_iter().max().unwrap();
            assert!(slowest < 2 * (DELAY_MAX + transfer), "{bytes}: {slowest:?}");
        }
    }
}
