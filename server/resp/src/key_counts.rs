//! The numbers of keys that `INFO` reports. No shard keeps them, so they come from a scan in the background.
//!
//! **Invariant.** However often `INFO` is sent, a node runs one count of a database at a time, and spends about a
//! twentieth of its time on long ones.

use kvorum_api::Expiry;
use kvorum_client::ClientError;
use kvorum_server_core::frontend::Frontend;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    task::{JoinSet, coop::consume_budget},
    time::{Instant, timeout_at},
};

/// How long after the start of a count `INFO` waits for it. The wait is short, because client libraries send `INFO`
/// when they connect.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// A count that takes less is repeated for every `INFO`, which waits for it.
const SHORT_COUNT: Duration = Duration::from_millis(50);
/// `INFO` replies at once with the result of a longer count while that is this recent. So a monitor that polls never
/// waits for a scan, and a rare `INFO` still gets a new result.
const RECENT: Duration = Duration::from_secs(90);
/// The pause after a longer count, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(5);
/// Keys between two reports of a running count.
const REPORT_KEYS: u64 = 1_024;

#[derive(Clone, Copy, Debug, Default)]
pub struct KeyCount {
    pub keys: u64,
    /// The keys that expire.
    pub expires: u64,
    ttl_ms_sum: u128,
    /// False until a count has read the whole keyspace.
    pub is_finished: bool,
}

impl KeyCount {
    pub fn mean_ttl_ms(&self) -> u128 {
        self.ttl_ms_sum / u128::from(self.expires.max(1))
    }
}

#[derive(Clone, Copy, Debug)]
struct Progress {
    /// The last result. Before the first, the most that a count has found so far.
    count: KeyCount,
    /// When the count that gave the last result started.
    counted_at: Instant,
    started: Instant,
    /// Until then, `INFO` waits for the running count.
    awaited_until: Instant,
    /// How long the last count took.
    took: Duration,
    /// When the next count may start; `None` while one runs.
    next_start: Option<Instant>,
}

impl Progress {
    fn first(now: Instant) -> Self {
        let count = KeyCount::default();
        Progress {
            count,
            counted_at: now,
            started: now,
            awaited_until: now + WAIT_MAX,
            took: Duration::ZERO,
            next_start: None,
        }
    }

    /// The start of the count after this one.
    fn next(self, now: Instant) -> Self {
        let is_recent = self.count.is_finished && now < self.counted_at + RECENT;
        let is_awaited = self.took < if is_recent { SHORT_COUNT } else { WAIT_MAX };
        let awaited_until = if is_awaited { now + WAIT_MAX } else { now };
        Progress { started: now, awaited_until, next_start: None, ..self }
    }
}

/// The latest count of one database.
#[derive(Debug)]
struct Counter {
    progress: watch::Receiver<Progress>,
    _task: JoinSet<()>,
}

/// The latest counts, by keyspace name.
#[derive(Debug, Default)]
pub struct KeyCounts(Mutex<BTreeMap<String, Counter>>);

impl KeyCounts {
    /// Returns the key count of a keyspace, and starts a new count if one is due. The caller must check that its user
    /// may see the count.
    pub async fn get(&self, frontend: &Arc<Frontend>, keyspace: &str) -> KeyCount {
        let mut progress = self.start_if_due(frontend, keyspace);
        let deadline = progress.borrow().awaited_until;
        drop(timeout_at(deadline, progress.wait_for(|progress| progress.next_start.is_some())).await);
        progress.borrow().count
    }

    fn start_if_due(&self, frontend: &Arc<Frontend>, keyspace: &str) -> watch::Receiver<Progress> {
        let now = Instant::now();
        let mut counters = self.0.lock();
        let mut next = Progress::first(now);
        if let Some(counter) = counters.get(keyspace) {
            let last = *counter.progress.borrow();
            if last.next_start.is_none_or(|next_start| now < next_start) {
                return counter.progress.clone();
            }
            next = last.next(now);
        }
        let (sender, progress) = watch::channel(next);
        let mut task = JoinSet::new();
        task.spawn(run(frontend.clone(), keyspace.to_owned(), sender));
        counters.insert(keyspace.to_owned(), Counter { progress: progress.clone(), _task: task });
        progress
    }
}

async fn run(frontend: Arc<Frontend>, keyspace: String, progress: watch::Sender<Progress>) {
    let result = Box::pin(count_keys(&frontend, &keyspace, &progress)).await;
    let mut last = *progress.borrow();
    let took = last.started.elapsed();
    let pause = match result {
        Ok(count) => {
            last.count = KeyCount { is_finished: true, ..count };
            last.counted_at = last.started;
            if took < SHORT_COUNT { Duration::ZERO } else { took * PAUSE_FACTOR }
        }
        Err(error) => {
            tracing::debug!(%keyspace, %error, "cannot count the keys; INFO reports the last count");
            took.max(PAUSE_AFTER_FAILURE)
        }
    };
    last.took = took;
    last.next_start = Some(Instant::now() + pause);
    progress.send_replace(last);
}

/// Counts the keys with a scan. The scan uses the node's credential, because several users share the result.
async fn count_keys(
    frontend: &Frontend,
    keyspace: &str,
    progress: &watch::Sender<Progress>,
) -> Result<KeyCount, ClientError> {
    let keyspace = frontend.forwarder.client(&frontend.router.table())?.keyspace(keyspace);
    let mut entries = keyspace.scan().per_shard().keys_only().await?;
    let mut count = KeyCount::default();
    while let Some(entry) = entries.next().await? {
        consume_budget().await;
        if let Some(expires_ms) = Expiry::own_ms(entry.expires_ms) {
            count.expires += 1;
            count.ttl_ms_sum += u128::from(expires_ms.saturating_sub(frontend.access.now_ms()));
        }
        count.keys += 1;
        if count.keys.is_multiple_of(REPORT_KEYS) {
            progress.send_modify(|progress| {
                if !progress.count.is_finished && count.keys > progress.count.keys {
                    progress.count = count;
                }
            });
        }
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn info_waits_only_for_a_short_count_or_to_replace_an_old_one() {
        let started = Instant::now();
        let wait = |took_ms, is_finished, age| {
            let count = KeyCount { is_finished, ..KeyCount::default() };
            let last = Progress { count, took: Duration::from_millis(took_ms), ..Progress::first(started) };
            let now = started + age;
            last.next(now).awaited_until - now
        };
        let scrape_interval = Duration::from_secs(60);
        assert_eq!(wait(10, true, scrape_interval), WAIT_MAX);
        assert_eq!(wait(100, true, scrape_interval), Duration::ZERO);
        assert_eq!(wait(100, false, scrape_interval), WAIT_MAX);
        assert_eq!(wait(100, true, RECENT), WAIT_MAX);
        assert_eq!(wait(1_000, true, RECENT), Duration::ZERO);
    }
}
