//! Memory accounting for the clients of every protocol, within `limits.client_buffers`.
//!
//! Each connection has an [`Account`]. A read reserves the size that it expects. Unsent replies and unfinished requests
//! are charged as buffers. The fuller the memory, the more is held back:
//!
//! ```text
//!   1/2   reads of large values wait, and connections take turns
//!   3/4   so does the read of an otherwise idle connection; one that exceeds its reservation is refused
//!   all   large requests are refused
//! ```
//!
//! While anything is held back, the slowest connections are closed, as by Redis's `maxmemory-clients`.
//! [`MemoryLimit`] covers the memory that is not charged.
//!
//! **Invariant.** What slow connections may keep and the largest reservation fit into the first half together. So a
//! client that does not read blocks no other for longer than it takes to notice that.

mod estimate;
mod limit;

pub use estimate::SizeEstimate;
pub use limit::{Claim, MemoryLimit};

use bytes::Bytes;
use futures::task::AtomicWaker;
use kvorum_api::Refused;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{
            AtomicBool, AtomicU64, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    task::Waker,
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

/// Values and chunks up to this size are not counted. The limits on requests and streams bound them.
pub const SMALL_BYTES_MAX: usize = 4 << 10;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long the reads of idle connections may overtake the head of the queue.
const OVERTAKE_MAX: Duration = Duration::from_millis(100);

/// A connection is slow if, at its present rate, it needs more intervals than this to empty its buffers.
const DRAIN_INTERVALS_MAX: usize = 10;

/// The memory that a node holds for its clients.
#[derive(Default)]
pub struct ClientMemory {
    bytes_max: usize,
    limit: OnceLock<Arc<MemoryLimit>>,
    /// Whether the process is close to `limit`.
    is_under_pressure: AtomicBool,
    used: AtomicUsize,
    queue: WaitQueue,
    /// When the head of `queue` began to wait for room.
    head_since: Mutex<Option<Instant>>,
    /// Whether anything was held back since the last check.
    was_short: AtomicBool,
    accounts: Mutex<BTreeMap<u64, Weak<Account>>>,
    next_id: AtomicU64,
}

/// Waiters in order of arrival. Only the one that holds `turn` listens to `released`.
#[derive(Default)]
struct WaitQueue {
    turn: tokio::sync::Mutex<()>,
    released: Notify,
}

/// Clears `head_since` when the head leaves the queue, also if it is cancelled.
struct HeadGuard<'a>(&'a ClientMemory);

impl Drop for HeadGuard<'_> {
    fn drop(&mut self) {
        *self.0.head_since.lock() = None;
    }
}

/// One connection's part of the memory.
pub struct Account {
    memory: Arc<ClientMemory>,
    id: u64,
    /// Another node has already reserved memory for the reads that it forwards. If those waited for the reservations
    /// here, two nodes could wait for each other.
    is_node: bool,
    is_sequential: AtomicBool,
    reserved: AtomicUsize,
    buffered: AtomicUsize,
    buffered_at_check: AtomicUsize,
    /// Bytes sent and received since the last check.
    transferred: AtomicUsize,
    /// Those before the last check.
    transferred_earlier: AtomicUsize,
    queue: WaitQueue,
    closed: CancellationToken,
    socket_waker: AtomicWaker,
}

#[derive(Clone, Copy, Debug)]
enum Purpose {
    /// The node has yet to produce the reply.
    Read,
    /// The client has yet to take the bytes, or to send the rest.
    Buffer,
}

/// Bytes of an account, released on drop.
#[derive(Debug)]
pub struct Charge {
    account: Arc<Account>,
    purpose: Purpose,
    bytes: usize,
}

struct ChargedBytes {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl ClientMemory {
    pub fn new(bytes_max: u64) -> Arc<Self> {
        Arc::new(ClientMemory { bytes_max: bytes_max as usize, ..ClientMemory::default() })
    }

    pub fn open_account(self: &Arc<Self>, is_node: bool) -> Arc<Account> {
        let account = Arc::new(Account {
            memory: self.clone(),
            id: self.next_id.fetch_add(1, Relaxed),
            is_node,
            is_sequential: AtomicBool::new(false),
            reserved: AtomicUsize::new(0),
            buffered: AtomicUsize::new(0),
            buffered_at_check: AtomicUsize::new(0),
            transferred: AtomicUsize::new(0),
            transferred_earlier: AtomicUsize::new(0),
            queue: WaitQueue::default(),
            closed: CancellationToken::new(),
            socket_waker: AtomicWaker::new(),
        });
        self.accounts.lock().insert(account.id, Arc::downgrade(&account));
        account
    }

    /// An account for callers without a connection. It is never closed.
    pub fn open_internal_account(self: &Arc<Self>) -> Arc<Account> {
        let account = self.open_account(false);
        self.accounts.lock().remove(&account.id);
        account
    }

    pub fn used_bytes(&self) -> usize {
        self.used.load(SeqCst)
    }

    /// Whether a read of large values may have to wait.
    pub fn is_scarce(&self) -> bool {
        self.used_bytes() + self.share_bytes() > self.read_bytes_max()
    }

    /// The error for a request that finds no room. Slow connections then make room for its retry.
    pub fn refuse(&self) -> Refused {
        self.was_short.store(true, Relaxed);
        Refused::Overloaded { limit: "client_buffers", max: self.bytes_max as u64 }
    }

    /// `None` without `limits.memory`.
    pub fn limit(&self) -> Option<&Arc<MemoryLimit>> {
        self.limit.get()
    }

    fn set_pressure(&self, is_under_pressure: bool) {
        if self.is_under_pressure.swap(is_under_pressure, SeqCst) != is_under_pressure {
            self.queue.released.notify_one();
        }
    }

    /// A part remains under pressure, which may last if it does not come from clients.
    fn budget_bytes(&self) -> usize {
        if self.is_under_pressure.load(SeqCst) { self.bytes_max / 4 } else { self.bytes_max }
    }

    /// The oldest first.
    fn accounts(&self) -> Vec<Arc<Account>> {
        self.accounts.lock().values().filter_map(Weak::upgrade).collect()
    }

    fn enter_head(&self) -> HeadGuard<'_> {
        *self.head_since.lock() = Some(Instant::now());
        HeadGuard(self)
    }

    fn is_head_starved(&self) -> bool {
        self.head_since.lock().is_some_and(|since| since.elapsed() >= OVERTAKE_MAX)
    }

    fn read_bytes_max(&self) -> usize {
        self.budget_bytes() / 2
    }

    fn burst_bytes_max(&self) -> usize {
        self.budget_bytes() / 4 * 3
    }

    /// What one connection may reserve, and what all slow ones may keep during a shortage.
    fn share_bytes(&self) -> usize {
        self.budget_bytes() / 8
    }

    /// Runs for as long as the node does.
    pub async fn close_slow_connections(self: Arc<Self>) {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.check_connections();
        }
    }

    fn check_connections(&self) {
        let has_waiters = self.queue.turn.try_lock().is_err();
        let is_short = self.was_short.swap(false, Relaxed) || has_waiters || self.used_bytes() > self.budget_bytes();
        let mut slow = Vec::new();
        let mut slow_bytes = 0;
        for account in self.accounts() {
            let buffered = account.buffered.load(SeqCst);
            let held = account.buffered_at_check.swap(buffered, Relaxed).min(buffered);
            let transferred = account.transferred.swap(0, Relaxed);
            account.transferred_earlier.fetch_add(transferred, Relaxed);
            let backlog = held.saturating_sub(transferred * DRAIN_INTERVALS_MAX);
            if is_short && backlog > 0 && !account.is_closed() {
                slow_bytes += account.bytes();
                slow.push((backlog, account));
            }
        }
        // Many clients share the connection of another node, so it is closed last.
        slow.sort_by_key(|(backlog, account)| (!account.is_node, *backlog));
        let mut connections = 0;
        while slow_bytes > self.share_bytes()
            && let Some((_, slowest)) = slow.pop()
        {
            slow_bytes = slow_bytes.saturating_sub(slowest.bytes());
            slowest.close();
            connections += 1;
        }
        if connections > 0 {
            metrics::counter!("kv_server_slow_clients_closed_total").increment(connections);
            tracing::warn!(connections, "closed the slowest clients: limits.client_buffers is used up");
        }
    }
}

impl Account {
    fn bytes(&self) -> usize {
        self.reserved.load(SeqCst) + self.buffered.load(SeqCst)
    }

    fn close(&self) {
        self.closed.cancel();
        self.socket_waker.wake();
    }

    fn counter(&self, purpose: Purpose) -> &AtomicUsize {
        match purpose {
            Purpose::Read => &self.reserved,
            Purpose::Buffer => &self.buffered,
        }
    }

    fn charge_for(self: &Arc<Self>, purpose: Purpose, bytes: usize) -> Charge {
        let mut charge = Charge { account: self.clone(), purpose, bytes: 0 };
        charge.resize(bytes);
        charge
    }

    /// Marks a connection that runs one command at a time, and cannot empty its buffers while that waits.
    pub fn set_sequential(&self) {
        self.is_sequential.store(true, Relaxed);
    }

    fn may_skip_queue(&self) -> bool {
        if self.is_node {
            return true;
        }
        if self.bytes() == 0 {
            // A client with one get at a time does not queue behind those with many: its value may well be small.
            return !self.memory.is_head_starved();
        }
        // The queue may be waiting for the memory of this connection's own input.
        self.is_sequential.load(Relaxed) && self.reserved.load(SeqCst) == 0
    }

    /// Counts a buffer that exists already, whether or not there is room.
    pub fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        self.charge_for(Purpose::Buffer, bytes)
    }

    /// Counts `bytes` as a buffer until the result is dropped, unless they are few.
    pub fn hold(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        if bytes.len() <= SMALL_BYTES_MAX { bytes } else { self.charge(bytes.len()).attach_to(bytes) }
    }

    /// Stops the requests whose replies nothing reserves memory for.
    ///
    /// # Errors
    /// The memory is used up, and this connection has buffers to empty first.
    pub fn check_room(&self) -> Result<(), Refused> {
        let memory = &self.memory;
        if memory.used_bytes() > memory.budget_bytes() && self.buffered.load(SeqCst) > memory.share_bytes() / 16 {
            return Err(memory.refuse());
        }
        Ok(())
    }

    /// Reserves memory for a read that is expected to return `bytes`, up to one share. With 0 it costs nothing.
    ///
    /// # Errors
    /// There was no room within `wait_max`, or the connection was closed.
    #[inline]
    pub async fn reserve(self: &Arc<Self>, bytes: usize, wait_max: Duration) -> Result<Option<Charge>, Refused> {
        if bytes == 0 {
            return Ok(None);
        }
        let memory = &self.memory;
        let bytes = bytes.min(memory.share_bytes());
        if self.may_skip_queue() && memory.used_bytes() + bytes <= memory.burst_bytes_max() {
            return Ok(Some(self.charge_for(Purpose::Read, bytes)));
        }
        if self.is_node {
            // Beyond its share, that node repeats the read.
            let has_share = self.bytes() < memory.share_bytes();
            return if has_share { Ok(Some(self.charge_for(Purpose::Read, bytes))) } else { Err(memory.refuse()) };
        }
        Box::pin(self.reserve_page(bytes, wait_max)).await.map(Some)
    }

    /// As [`Account::reserve`] for the next page of a stream, which always waits for its turn.
    ///
    /// # Errors
    /// As [`Account::reserve`].
    pub async fn reserve_page(self: &Arc<Self>, bytes: usize, wait_max: Duration) -> Result<Charge, Refused> {
        let memory = &self.memory;
        // A larger read would never fit. It is charged in full once its size is known.
        let needed = || bytes.min(memory.share_bytes());
        let waiting = async {
            let _own_turn = self.queue.turn.lock().await;
            while self.reserved.load(SeqCst) + needed() > memory.share_bytes() {
                self.queue.released.notified().await;
            }
            let _turn = memory.queue.turn.lock().await;
            let _head = memory.enter_head();
            while memory.used_bytes() + needed() > memory.read_bytes_max() {
                memory.was_short.store(true, Relaxed);
                memory.queue.released.notified().await;
            }
            self.charge_for(Purpose::Read, needed())
        };
        match timeout(wait_max, self.closed.run_until_cancelled(waiting)).await {
            Ok(Some(charge)) => Ok(charge),
            Ok(None) | Err(_) => Err(memory.refuse()),
        }
    }

    /// Corrects a reservation to the `bytes` that `count` gets have read.
    ///
    /// # Errors
    /// They are far more than was reserved, and there is no room. The caller must drop the values.
    #[inline]
    pub fn settle(
        self: &Arc<Self>,
        reserved: Option<Charge>,
        count: usize,
        bytes: usize,
    ) -> Result<Option<Charge>, Refused> {
        if bytes <= count * SMALL_BYTES_MAX {
            return Ok(None);
        }
        let mut charge = reserved.unwrap_or_else(|| self.charge_for(Purpose::Read, 0));
        if bytes > 2 * charge.bytes && self.memory.used_bytes() > self.memory.burst_bytes_max() {
            return Err(self.memory.refuse());
        }
        charge.resize(bytes);
        Ok(Some(charge))
    }

    pub(crate) fn count_transfer(&self, bytes: usize) {
        self.transferred.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn wake_on_close(&self, waker: &Waker) {
        self.socket_waker.register(waker);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.is_cancelled()
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.memory.accounts.lock().remove(&self.id);
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Account({} bytes)", self.bytes())
    }
}

impl Charge {
    /// Sets its size, whether or not there is room.
    #[inline]
    pub fn resize(&mut self, bytes: usize) {
        let account = &self.account;
        if bytes > self.bytes {
            account.counter(self.purpose).fetch_add(bytes - self.bytes, SeqCst);
            account.memory.used.fetch_add(bytes - self.bytes, SeqCst);
        } else if bytes < self.bytes {
            account.counter(self.purpose).fetch_sub(self.bytes - bytes, SeqCst);
            account.memory.used.fetch_sub(self.bytes - bytes, SeqCst);
            account.queue.released.notify_one();
            account.memory.queue.released.notify_one();
        }
        self.bytes = bytes;
    }

    /// Sets its size. Another node is never refused: that would leave all calls on its stream in doubt.
    ///
    /// # Errors
    /// It would grow beyond the limit, and stays as it is.
    #[inline]
    pub fn try_resize(&mut self, bytes: usize) -> Result<(), Refused> {
        let memory = &self.account.memory;
        if !self.account.is_node
            && bytes > self.bytes
            && memory.used_bytes() + (bytes - self.bytes) > memory.budget_bytes()
        {
            return Err(memory.refuse());
        }
        self.resize(bytes);
        Ok(())
    }

    /// The same bytes, which keep this charge until their last part is dropped.
    pub fn attach_to(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ChargedBytes { bytes, _charge: self })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt as _, poll};

    const MIB: usize = 1 << 20;
    const WAIT: Duration = Duration::from_secs(5);

    fn memory() -> Arc<ClientMemory> {
        ClientMemory::new(64 << 20)
    }

    #[tokio::test(start_paused = true)]
    async fn connections_take_turns() {
        let memory = memory();
        let greedy = memory.open_account(false);
        let modest = memory.open_account(false);
        let mut unsent = greedy.charge(32 * MIB);
        let mut first = greedy.reserve_page(MIB, WAIT).boxed();
        let mut second = greedy.reserve_page(MIB, WAIT).boxed();
        let mut other = modest.reserve_page(MIB, WAIT).boxed();
        for waiter in [&mut first, &mut second, &mut other] {
            assert!(poll!(waiter).is_pending());
        }
        unsent.resize(30 * MIB);
        let reserved = tokio::join!(first, second, other);
        assert!(matches!(reserved, (Ok(_), Err(Refused::Overloaded { limit: "client_buffers", .. }), Ok(_))));
        drop((reserved, unsent));
        assert_eq!(memory.used_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn one_connection_reserves_only_its_share() {
        let memory = memory();
        let account = memory.open_account(false);
        let _stuck = account.reserve(8 * MIB, WAIT).await.unwrap();
        assert!(account.reserve(MIB, WAIT).await.is_err());
        assert!(memory.open_account(false).reserve(100 * MIB, WAIT).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn forwarded_and_small_reads_do_not_wait() {
        let memory = memory();
        let client = memory.open_account(false);
        let _unsent = client.charge(50 * MIB);
        assert!(memory.open_account(true).reserve(MIB, WAIT).await.is_ok());
        assert!(client.reserve(0, WAIT).await.is_ok());
        assert!(client.settle(None, 1, 100).is_ok());
        assert!(client.settle(None, 1, MIB).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn reservation_is_capped_until_it_is_settled() {
        let memory = memory();
        let account = memory.open_account(false);
        let page = account.reserve_page(40 * MIB, WAIT).await.unwrap();
        assert_eq!(memory.used_bytes(), 8 * MIB);
        drop(page);
        let reserved = account.reserve(40 * MIB, WAIT).await.unwrap();
        assert_eq!(memory.used_bytes(), 8 * MIB);
        let _settled = account.settle(reserved, 40, 40 * MIB).unwrap();
        assert_eq!(memory.used_bytes(), 40 * MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_stop_overtaking_a_starved_head() {
        let memory = memory();
        let scanning = memory.open_account(false);
        let idle = memory.open_account(false);
        let _unsent = scanning.charge(32 * MIB);
        let mut head = scanning.reserve_page(MIB, WAIT).boxed();
        assert!(poll!(&mut head).is_pending());
        assert!(idle.reserve(MIB, WAIT).await.is_ok());
        sleep(OVERTAKE_MAX).await;
        assert!(idle.reserve(MIB, WAIT).now_or_never().is_none());
        drop(head);
        assert!(idle.reserve(MIB, WAIT).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn sequential_connection_does_not_wait_for_its_own_input() {
        let account = memory().open_account(false);
        let _input = account.charge(32 * MIB);
        assert!(account.reserve(MIB, WAIT).await.is_err());
        account.set_sequential();
        assert!(account.reserve(MIB, WAIT).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn pressure_shrinks_the_budget_but_reads_go_on() {
        let memory = memory();
        let account = memory.open_account(false);
        memory.set_pressure(true);
        assert!(account.reserve_page(40 * MIB, WAIT).await.is_ok());
        let _unsent = account.charge(8 * MIB);
        let mut waiter = account.reserve_page(MIB, WAIT).boxed();
        assert!(poll!(&mut waiter).is_pending());
        memory.set_pressure(false);
        assert!(waiter.await.is_ok());
    }

    #[test]
    fn request_of_a_node_is_charged_but_not_refused() {
        let memory = memory();
        let mut request = memory.open_account(true).charge(64 * MIB);
        assert!(request.try_resize(65 * MIB).is_ok());
        assert_eq!(memory.used_bytes(), 65 * MIB);
    }

    #[test]
    fn slow_node_is_closed_after_slow_clients() {
        let memory = memory();
        let node = memory.open_account(true);
        let client = memory.open_account(false);
        let _unsent = [node.charge(7 * MIB), client.charge(2 * MIB)];
        memory.check_connections();
        assert!(client.charge(0).try_resize(64 * MIB).is_err());
        memory.check_connections();
        assert_eq!([node.is_closed(), client.is_closed()], [false, true]);
    }

    #[test]
    fn only_the_slowest_are_closed_and_only_during_a_shortage() {
        let memory = memory();
        let accounts = [(); 3].map(|()| memory.open_account(false));
        let [reading, stalled, small] = &accounts;
        let _unsent = [reading.charge(30 * MIB), stalled.charge(20 * MIB), small.charge(MIB)];
        let check = || {
            reading.count_transfer(4 * MIB);
            memory.check_connections();
            accounts.each_ref().map(|account| account.is_closed())
        };
        assert_eq!([check(), check()], [[false; 3]; 2]);
        assert!(reading.charge(0).try_resize(20 * MIB).is_err());
        assert_eq!(check(), [false, true, false]);
    }
}
