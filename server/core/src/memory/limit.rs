//! Enforces `limits.memory` on the measured memory of the process, which includes what no account is charged for.
//!
//! ```text
//!   70 %   freed memory is returned to the system
//!   80 %   `limits.client_buffers` shrinks, and large allocations are refused
//!   85 %   the heaviest connections are closed, a few at a time
//!   90 %   all are closed at once
//! ```
//!
//! **Invariant.** Other nodes, the lightest connections and a few new ones are never closed. So a node still serves
//! when its memory is not held by clients.

use super::{Account, ClientMemory};
use crate::os::process::anonymous_bytes;
use kvorum_api::Refused;
use std::{
    io,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};
use tokio::time::Instant;

const RELEASE_PERCENT: usize = 70;
const PRESSURE_PERCENT: usize = 80;
const EVICT_PERCENT: usize = 85;
const EVICT_ALL_PERCENT: usize = 90;

/// The fastest growth that the time between samples allows for.
const GROWTH_BYTES_PER_MS: usize = 4 << 20;
/// The time that closed connections get to free their memory.
const EVICT_INTERVAL: Duration = Duration::from_millis(100);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Smaller allocations are left to the samples.
const CLAIM_BYTES_MIN: usize = 2 << 20;

/// A connection, each of its calls and each of its watches hold a few references to its account.
const BYTES_PER_REFERENCE: usize = 16 << 10;
/// The most that a connection is assumed to keep of the bytes that it has transferred.
const RETAINED_BYTES_MAX: usize = 32 << 20;
/// The newest connections are spared up to this weight, so that health checks and operators get through.
const NEW_CONNECTIONS: usize = 16;
const NEW_WEIGHT_MAX: usize = 1 << 20;

/// The limit on the anonymous memory of the process.
#[derive(Debug)]
pub struct MemoryLimit {
    bytes_max: usize,
    claimed: AtomicUsize,
    release_freed: fn(),
}

/// Room for an allocation that measurements do not show yet. It is released on drop.
pub struct Claim<'a> {
    limit: &'a MemoryLimit,
    bytes: usize,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.limit.claimed.fetch_sub(self.bytes, Relaxed);
    }
}

impl MemoryLimit {
    /// Starts a thread that ends with `memory`. A task would wait behind the very requests that fill the memory.
    /// `release_freed` makes the allocator return its free pages to the system.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn enforce(memory: &Arc<ClientMemory>, bytes_max: u64, release_freed: fn()) -> io::Result<()> {
        let limit = MemoryLimit { bytes_max: bytes_max as usize, claimed: AtomicUsize::new(0), release_freed };
        let limit = memory.limit.get_or_init(|| Arc::new(limit)).clone();
        let memory = Arc::downgrade(memory);
        thread::Builder::new().name("kvd-memory".to_owned()).spawn(move || limit.monitor(&memory)).map(drop)
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Claims room for `bytes` that are about to be allocated. Returns `None` if they are few.
    ///
    /// # Errors
    /// The process would come too close to its limit.
    pub fn claim(&self, bytes: usize) -> Result<Option<Claim<'_>>, Refused> {
        if bytes < CLAIM_BYTES_MIN {
            return Ok(None);
        }
        let claimed = self.claimed.fetch_add(bytes, Relaxed) + bytes;
        let claim = Claim { limit: self, bytes };
        if self.measure_with(claimed) > self.level(PRESSURE_PERCENT) {
            return Err(Refused::Overloaded { limit: "memory", max: self.bytes_max as u64 });
        }
        Ok(Some(claim))
    }

    fn level(&self, percent: usize) -> usize {
        self.bytes_max / 100 * percent
    }

    /// The memory in use plus `extra_bytes`. Near the limit it excludes what the allocator can return.
    fn measure_with(&self, extra_bytes: usize) -> usize {
        let bytes = anonymous_bytes() as usize + extra_bytes;
        if bytes < self.level(RELEASE_PERCENT) {
            return bytes;
        }
        (self.release_freed)();
        anonymous_bytes() as usize + extra_bytes
    }

    fn monitor(&self, memory: &Weak<ClientMemory>) {
        let mut next_warning = Instant::now();
        let pressure_bytes = self.level(PRESSURE_PERCENT);
        let mut evicted_at = Instant::now();
        while let Some(memory) = memory.upgrade() {
            let bytes = self.measure_with(0);
            memory.set_pressure(bytes > pressure_bytes);
            if bytes > self.level(EVICT_ALL_PERCENT) {
                evict(&memory, usize::MAX, self.bytes_max / 32);
            } else if bytes > self.level(EVICT_PERCENT) && evicted_at.elapsed() >= EVICT_INTERVAL {
                evict(&memory, bytes - pressure_bytes, self.bytes_max / 32);
                evicted_at = Instant::now();
            }
            if bytes > pressure_bytes && Instant::now() >= next_warning {
                next_warning = Instant::now() + WARNING_INTERVAL;
                tracing::warn!(used_mib = bytes >> 20, "limits.memory is nearly used up: holding back heavy clients");
            }
            let pause_ms = pressure_bytes.saturating_sub(bytes) / GROWTH_BYTES_PER_MS;
            thread::park_timeout(Duration::from_millis(pause_ms.clamp(5, 1_000) as u64));
        }
    }
}

/// Estimates what a connection holds. The buffers of HTTP/2 and tonic cannot be measured, but grow only with traffic.
fn weight_of(account: &Arc<Account>) -> usize {
    let transferred = account.transferred_earlier.load(Relaxed) + account.transferred.load(Relaxed);
    account.bytes() + transferred.min(RETAINED_BYTES_MAX) + Arc::strong_count(account) * BYTES_PER_REFERENCE
}

/// Closes the heaviest connections until they add up to `excess_bytes`, or the others to only `spared_bytes`.
fn evict(memory: &ClientMemory, excess_bytes: usize, spared_bytes: usize) {
    let mut candidates = Vec::new();
    let clients = memory.accounts().into_iter().filter(|account| !account.is_node && !account.is_closed());
    for (age, account) in clients.rev().enumerate() {
        let weight = weight_of(&account);
        if age >= NEW_CONNECTIONS || weight > NEW_WEIGHT_MAX {
            candidates.push((weight, account));
        }
    }
    candidates.sort_by_key(|(weight, _)| *weight);
    let mut open_bytes: usize = candidates.iter().map(|(weight, _)| weight).sum();
    let target_bytes = open_bytes.saturating_sub(excess_bytes).max(spared_bytes);
    while open_bytes > target_bytes
        && let Some((weight, heaviest)) = candidates.pop()
    {
        open_bytes -= weight;
        heaviest.close();
        metrics::counter!("kv_server_clients_evicted_total").increment(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn heaviest_clients_are_evicted_first_and_nodes_never() {
        let memory = ClientMemory::new(64 << 20);
        let accounts = [true, false, false, false].map(|is_node| memory.open_account(is_node));
        for (account, mib) in accounts.iter().zip([30, 20, 25, 2]) {
            account.count_transfer(mib * MIB);
        }
        memory.check_connections();
        evict(&memory, MIB, 16 * MIB);
        assert_eq!(accounts.each_ref().map(|account| account.is_closed()), [false, false, true, false]);
        evict(&memory, usize::MAX, 16 * MIB);
        assert_eq!(accounts.each_ref().map(|account| account.is_closed()), [false, true, true, false]);
    }

    #[test]
    fn idle_connections_give_way_to_a_new_one() {
        let memory = ClientMemory::new(64 << 20);
        let idle: Vec<_> = (0..100).map(|_| memory.open_account(false)).collect();
        let new = memory.open_account(false);
        new.count_transfer(1_000);
        evict(&memory, usize::MAX, MIB);
        assert_eq!([idle[0].is_closed(), new.is_closed()], [true, false]);
    }

    #[test]
    fn only_large_claims_are_refused() {
        let limit = MemoryLimit { bytes_max: MIB, claimed: AtomicUsize::new(0), release_freed: || {} };
        assert!(limit.claim(MIB).is_ok());
        assert!(limit.claim(CLAIM_BYTES_MIN).is_err());
        assert_eq!(limit.claimed.load(Relaxed), 0);
    }
}
