//! The cache over a scripted backend, in paused time: races, outages and limits.

use super::*;
use futures::{StreamExt as _, channel::mpsc, future::join_all};
use kvorum_api::{Effect, Stamp};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use tokio::time::{sleep, timeout};

const BOUND: Duration = ms(100);
const DEAD: u64 = b'd' as u64;

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

#[derive(Default)]
struct Script {
    rows: BTreeMap<Bytes, Record>,
    /// Every write that was applied, as `key=value`.
    log: Vec<String>,
    events: Option<mpsc::UnboundedSender<Invalidation>>,
    /// While set, events queue here.
    held: Option<Vec<Invalidation>>,
    /// Between a call's effect and its answer.
    delay: Duration,
    is_down: bool,
    /// The outcomes of the next writes. One that is unknown is applied.
    errors: VecDeque<BackendError>,
    has_no_versions: bool,
    /// Writes are acknowledged, but lose against what is there.
    writes_lose: bool,
    /// The first byte of a key is its partition. Only `w` confirms marks, and calls for `d` fail slowly.
    is_partitioned: bool,
    subscribe_panics: bool,
}

impl Script {
    fn send(&mut self, event: Invalidation) {
        match (&mut self.held, &self.events) {
            (Some(held), _) => held.push(event),
            (None, Some(events)) => drop(events.unbounded_send(event)),
            (None, None) => {}
        }
    }

    fn apply(&mut self, key: Bytes, record: Record) -> Option<Version> {
        let value = record.value.clone().unwrap_or_default();
        self.log.push(format!("{}={}", key.escape_ascii(), value.escape_ascii()));
        let version = Version { stamp: Stamp(self.log.len() as u64), ..Version::default() };
        let version = if self.has_no_versions { None } else { Some(version) };
        self.rows.insert(key.clone(), record.version(version));
        self.send(Invalidation::Key(key, version));
        version
    }
}

#[derive(Clone, Default)]
struct FakeBackend(Arc<Mutex<Script>>);

impl FakeBackend {
    /// A write by another process.
    fn set(&self, key: &str, value: &str) {
        self.0.lock().apply(key.into_bytes(), Record::new(Some(value.into_bytes())));
    }

    fn release_events(&self) {
        let mut script = self.0.lock();
        for event in script.held.take().unwrap_or_default() {
            script.send(event);
        }
    }

    fn log(&self) -> Vec<String> {
        self.0.lock().log.clone()
    }

    async fn answer<T>(&self, act: impl FnOnce(&mut Script) -> Result<T, BackendError>) -> Result<T, BackendError> {
        let (result, delay) = {
            let mut script = self.0.lock();
            (if script.is_down { Err(BackendError::unavailable("down")) } else { act(&mut script) }, script.delay)
        };
        if !delay.is_zero() {
            sleep(delay).await;
        }
        result
    }

    async fn write(&self, key: Bytes, record: Record) -> Result<Stored, BackendError> {
        self.answer(|script| match script.errors.pop_front() {
            None if script.writes_lose => Ok(Stored::Unordered),
            None => Ok(Stored::Newest(script.apply(key, record))),
            Some(error) => {
                if error.effect() == Effect::Unknown {
                    script.apply(key, record);
                }
                Err(error)
            }
        })
        .await
    }
}

impl Backend for FakeBackend {
    async fn load(&self, key: Bytes) -> Result<Record, BackendError> {
        assert_ne!(key, "panic");
        if self.partition(&key) == Some(DEAD) {
            return fail_after(100 * BOUND).await;
        }
        self.answer(|script| Ok(script.rows.get(&key).cloned().unwrap_or_default())).await
    }

    async fn store(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) -> Result<Stored, BackendError> {
        assert_ne!(key, "panic");
        if key.starts_with(b"busy") {
            return Err(BackendError::unavailable("busy"));
        }
        if self.partition(&key) == Some(DEAD) {
            return fail_after(100 * BOUND).await;
        }
        self.write(key, Record::new(Some(value)).ttl(ttl)).await
    }

    async fn delete(&self, key: Bytes) -> Result<Stored, BackendError> {
        self.write(key, Record::new(None)).await
    }

    fn partition(&self, key: &[u8]) -> Option<u64> {
        if self.0.lock().is_partitioned { Some(key[0].into()) } else { None }
    }

    async fn subscribe(&self) -> Result<Subscription, BackendError> {
        assert!(!std::mem::take(&mut self.0.lock().subscribe_panics));
        let (sender, events) = mpsc::unbounded();
        let backend = self.clone();
        self.0.lock().events = Some(sender);
        let events = events.inspect(|event| assert!(!matches!(event, Invalidation::Key(key, _) if key == "panic")));
        let mark = move || {
            let mut script = backend.0.lock();
            if script.is_partitioned {
                script.send(Invalidation::PartitionProgress(b'w'.into(), Instant::now()));
            } else {
                script.send(Invalidation::Progress(Instant::now()));
            }
        };
        Ok(Subscription::new(events, mark))
    }
}

async fn fail_after<T>(delay: Duration) -> Result<T, BackendError> {
    sleep(delay).await;
    Err(BackendError::unavailable("the partition is down"))
}

async fn open_with(options: CacheOptions) -> (FakeBackend, Cache<FakeBackend>) {
    let backend = FakeBackend::default();
    (backend.clone(), Cache::new(backend, options).await.unwrap())
}

async fn open(strategy: Strategy) -> (FakeBackend, Cache<FakeBackend>) {
    open_with(CacheOptions::new(strategy, BOUND)).await
}

/// Write-behind that flushes only on request.
fn manual() -> WriteBehind {
    WriteBehind::default().flush_interval(Duration::from_secs(3_600))
}

/// The value, empty if absent, and its source.
async fn read(cache: &Cache<FakeBackend>, key: &str) -> (String, Source) {
    let reply = cache.get(key).await.unwrap();
    assert!(reply.staleness < BOUND);
    (reply.value.unwrap_or_default().escape_ascii().to_string(), reply.source)
}

fn from(source: Source, value: &str) -> (String, Source) {
    (value.to_owned(), source)
}

async fn after<T>(delay: Duration, work: impl Future<Output = T>) -> T {
    sleep(delay).await;
    work.await
}

#[tokio::test(start_paused = true)]
async fn marks_keep_an_entry_valid_and_stop_when_reads_do() {
    let (backend, cache) = open(Strategy::ReadThrough).await;
    backend.set("a", "1");
    sleep(10 * BOUND).await;
    assert_eq!(cache.stats().marks, 0);
    assert_eq!(read(&cache, "a").await, from(Source::Backend, "1"));
    sleep(10 * BOUND).await;
    assert_eq!(read(&cache, "a").await, from(Source::Cache, "1"));
    sleep(cache.options().idle_after + BOUND).await;
    let marks = cache.stats().marks;
    sleep(100 * BOUND).await;
    assert_eq!(cache.stats().marks, marks);
    assert_eq!(read(&cache, "a").await, from(Source::Backend, "1"));
    sleep(10 * BOUND).await;
    assert_eq!(read(&cache, "a").await, from(Source::Cache, "1"));
}

#[tokio::test(start_paused = true)]
async fn hits_stop_at_the_bound_while_invalidations_are_held_up() {
    let (backend, cache) = open(Strategy::ReadThrough).await;
    read(&cache, "a").await;
    backend.0.lock().held = Some(Vec::new());
    backend.set("a", "1");
    sleep(BOUND - ms(1)).await;
    let reply = cache.get("a").await.unwrap();
    assert_eq!((reply.value, reply.source, reply.staleness), (None, Source::Cache, BOUND - ms(1)));
    backend.0.lock().is_down = true;
    assert!(cache.get_at("a", ReadLevel::Bounded(ms(50))).await.is_err());
    sleep(ms(1)).await;
    assert_eq!(cache.get("a").await.unwrap_err().to_string(), "down");
    backend.0.lock().is_down = false;
    assert_eq!(read(&cache, "a").await, from(Source::Backend, "1"));
    assert_eq!((cache.stats().negative_hits, cache.stats().failed_loads), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn nothing_filled_before_or_during_a_gap_in_the_subscription_survives_it() {
    let (backend, cache) = open(Strategy::ReadThrough).await;
    read(&cache, "before").await;
    backend.0.lock().events = None;
    sleep(ms(1)).await;
    assert_eq!((cache.stats().resets, cache.stats().entries), (1, 0));
    read(&cache, "during").await;
    backend.0.lock().delay = ms(80);
    let keys = ["before", "during", "across"];
    tokio::join!(read(&cache, "across"), after(ms(1), async { keys.map(|key| backend.set(key, "1")) }));
    backend.0.lock().delay = Duration::ZERO;
    read(&cache, "other").await;
    sleep(2 * BOUND).await;
    assert_eq!(read(&cache, "other").await.1, Source::Cache, "marks have resumed");
    for key in keys {
        assert_eq!(read(&cache, key).await, from(Source::Backend, "1"), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn fills_that_an_invalidation_overtook_are_dropped() {
    for has_no_versions in [false, true] {
        let (backend, cache) = open(Strategy::WriteThrough).await;
        backend.0.lock().has_no_versions = has_no_versions;
        backend.set("load", "old");
        sleep(ms(1)).await;
        backend.0.lock().delay = ms(10);
        let Lookup::Miss(fill) = cache.lookup("aside").unwrap() else { panic!("an empty cache had a hit") };
        let keys = ["load", "write", "aside"];
        let overwrite = after(ms(5), async { keys.map(|key| backend.set(key, "new")) });
        tokio::join!(read(&cache, "load"), cache.put("write", "old"), overwrite).1.unwrap();
        assert!(!fill.insert(&Record::new(Some("old".into()))));
        assert_eq!(cache.stats().dropped_fills, 3);
        for key in keys {
            assert_eq!(read(&cache, key).await, from(Source::Backend, "new"), "{key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn write_through_entry_survives_its_own_invalidation_early_or_late() {
    let (backend, cache) = open(Strategy::WriteThrough).await;
    backend.0.lock().delay = ms(10);
    cache.put("early", "1").await.unwrap();
    backend.0.lock().held = Some(Vec::new());
    cache.put("late", "1").await.unwrap();
    cache.put("late", "2").await.unwrap();
    cache.delete("gone").await.unwrap();
    // The first write is answered after the second.
    let second = after(ms(1), async {
        backend.0.lock().delay = ms(1);
        cache.put("raced", "2").await.unwrap();
    });
    tokio::join!(cache.put("raced", "1"), second).0.unwrap();
    assert_eq!(read(&cache, "raced").await, from(Source::Cache, "2"));
    backend.release_events();
    sleep(2 * BOUND).await;
    for (key, value) in [("early", "1"), ("late", "2"), ("gone", ""), ("raced", "2")] {
        assert_eq!(read(&cache, key).await, from(Source::Cache, value), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn write_that_may_have_lost_is_reloaded_instead_of_cached() {
    let (backend, cache) = open(Strategy::WriteThrough).await;
    backend.set("a", "winner");
    backend.0.lock().writes_lose = true;
    cache.put("a", "loser").await.unwrap();
    sleep(ms(1)).await;
    assert_eq!(read(&cache, "a").await, from(Source::Cache, "winner"));
}

#[tokio::test(start_paused = true)]
async fn unknown_and_cancelled_writes_invalidate() {
    let (backend, cache) = open(Strategy::WriteThrough).await;
    backend.0.lock().held = Some(Vec::new());
    cache.put("a", "1").await.unwrap();
    backend.0.lock().errors.push_back(BackendError::unknown("lost"));
    assert_eq!(cache.put("a", "2").await.unwrap_err().effect(), Effect::Unknown);
    assert_eq!(read(&cache, "a").await, from(Source::Backend, "2"));
    backend.0.lock().delay = ms(10);
    timeout(ms(1), cache.put("a", "3")).await.unwrap_err();
    assert_eq!(read(&cache, "a").await, from(Source::Backend, "3"));
}

#[tokio::test(start_paused = true)]
async fn readers_share_one_load_also_when_the_first_is_cancelled() {
    let (backend, cache) = open_with(CacheOptions::new(Strategy::ReadThrough, BOUND).loads_max(1)).await;
    backend.0.lock().delay = ms(10);
    timeout(ms(1), cache.get("a")).await.unwrap_err();
    assert!(cache.get("b").await.unwrap_err().to_string().contains("loads_max"));
    join_all((0..50).map(|_| read(&cache, "a"))).await;
    assert_eq!(cache.stats().loads, 1);
    assert!(matches!(cache.get("panic").await, Err(CacheError::Stopped)));
    assert_eq!(read(&cache, "b").await.1, Source::Backend);
}

#[tokio::test(start_paused = true)]
async fn reader_joins_no_load_from_before_its_bound_or_its_own_write() {
    let (backend, cache) = open(Strategy::ReadThrough).await;
    backend.0.lock().held = Some(Vec::new());
    backend.0.lock().delay = 3 * BOUND;
    let late_readers = after(ms(1), async {
        backend.0.lock().delay = Duration::ZERO;
        backend.set("a", "1");
        cache.put("b", "1").await.unwrap();
        (read(&cache, "b").await.0, after(BOUND, read(&cache, "a")).await.0)
    });
    let (_, _, values) = tokio::join!(read(&cache, "a"), read(&cache, "b"), late_readers);
    assert_eq!(values, ("1".to_owned(), "1".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn entries_are_not_served_past_their_ttl() {
    let (backend, cache) = open(Strategy::WriteThrough).await;
    cache.put_with_ttl("a", "1", ms(30)).await.unwrap();
    assert_eq!(after(ms(29), read(&cache, "a")).await, from(Source::Cache, "1"));
    backend.0.lock().rows.clear();
    assert_eq!(after(ms(1), read(&cache, "a")).await, from(Source::Backend, ""));
}

#[tokio::test(start_paused = true)]
async fn refresh_ahead_reloads_only_entries_that_had_a_hit() {
    let (backend, cache) = open_with(CacheOptions::new(Strategy::ReadThrough, BOUND).refresh_ahead(true)).await;
    for key in ["hot", "hot", "own", "own", "cold"] {
        read(&cache, key).await;
    }
    backend.set("hot", "1");
    backend.set("cold", "1");
    cache.put("own", "1").await.unwrap();
    sleep(ms(1)).await;
    assert_eq!(read(&cache, "hot").await, from(Source::Cache, "1"));
    assert_eq!(read(&cache, "own").await, from(Source::Cache, "1"));
    assert_eq!(read(&cache, "cold").await, from(Source::Backend, "1"));
    assert_eq!(cache.stats().refreshes, 2);
}

#[tokio::test(start_paused = true)]
async fn byte_bound_holds_and_negative_entries_can_be_off() {
    let options = CacheOptions::new(Strategy::WriteThrough, BOUND).bytes_max(16 << 10).negative_entries(false);
    let (_backend, cache) = open_with(options).await;
    for number in 0..200 {
        cache.put(number.to_string(), vec![0; 500]).await.unwrap();
        assert!(cache.stats().bytes <= 16 << 10);
    }
    assert!(cache.stats().entries > 10);
    cache.put("0", vec![b'x'; 32 << 10]).await.unwrap();
    assert_eq!(read(&cache, "0").await, from(Source::Backend, &"x".repeat(32 << 10)));
    for _ in 0..2 {
        assert_eq!(read(&cache, "absent").await.1, Source::Backend);
    }
}

#[tokio::test(start_paused = true)]
async fn write_behind_coalesces_reads_its_own_writes_and_flushes_in_order() {
    let (backend, cache) = open(Strategy::WriteBehind(manual().flush_concurrency(1))).await;
    read(&cache, "b").await;
    for (key, value) in [("b", "1"), ("a", "1"), ("b", "2"), ("c", "1")] {
        cache.put(key, value).await.unwrap();
    }
    cache.delete("c").await.unwrap();
    assert_eq!(read(&cache, "b").await, from(Source::Pending, "2"));
    assert_eq!(read(&cache, "c").await, from(Source::Pending, ""));
    assert_eq!((backend.log().len(), cache.stats().pending_writes, cache.stats().coalesced_writes), (0, 3, 2));
    backend.0.lock().delay = ms(10);
    tokio::join!(cache.flush(), after(ms(1), cache.put("a", "2"))).0.unwrap();
    assert_eq!(backend.log(), ["b=2", "a=1", "c="]);
    assert_eq!(read(&cache, "b").await, from(Source::Cache, "2"));
    assert_eq!(read(&cache, "a").await, from(Source::Pending, "2"));
    cache.flush().await.unwrap();
    assert_eq!((backend.log().len(), cache.stats().buffer_bytes), (4, 0));
}

#[tokio::test(start_paused = true)]
async fn write_behind_flushes_by_time_and_by_size() {
    let (backend, cache) = open(Strategy::WriteBehind(manual().flush_interval(ms(50)).flush_bytes(1_000))).await;
    cache.put("a", "1").await.unwrap();
    assert_eq!(after(ms(49), async { backend.log().len() }).await, 0);
    assert_eq!(after(ms(2), async { backend.log().len() }).await, 1);
    cache.put("b", vec![0; 1_000]).await.unwrap();
    assert_eq!(after(ms(1), async { backend.log().len() }).await, 2);
}

#[tokio::test(start_paused = true)]
async fn retried_write_does_not_overtake_a_later_one() {
    let (backend, cache) = open(Strategy::WriteBehind(manual().flush_interval(ms(1)))).await;
    backend.0.lock().errors.extend([BackendError::unavailable("busy"), BackendError::unavailable("busy")]);
    cache.put("a", "1").await.unwrap();
    after(ms(5), cache.put("a", "2")).await.unwrap();
    cache.flush().await.unwrap();
    assert_eq!(backend.log(), ["a=1", "a=2"]);
}

#[tokio::test(start_paused = true)]
async fn failed_writes_fail_every_flush_until_they_are_collected() {
    let (backend, cache) = open(Strategy::WriteBehind(manual())).await;
    backend.0.lock().errors.extend([BackendError::refused("no"), BackendError::unknown("lost")]);
    for key in ["refused", "unknown", "stored"] {
        cache.put(key, "1").await.unwrap();
    }
    assert!(matches!(cache.flush().await, Err(CacheError::Unflushed { count: 2, .. })));
    assert_eq!(read(&cache, "refused").await, from(Source::Backend, ""));
    cache.put("unknown", "2").await.unwrap();
    assert!(cache.flush().await.is_err());
    let failed = cache.failed_writes().take();
    let failed: Vec<_> =
        failed.iter().map(|write| (&write.key[..], write.error.effect(), write.is_superseded)).collect();
    assert_eq!(failed, [(&b"refused"[..], Effect::None, false), (b"unknown", Effect::Unknown, true)]);
    cache.flush().await.unwrap();
    assert_eq!(backend.log(), ["unknown=1", "stored=1", "unknown=2"]);
}

#[tokio::test(start_paused = true)]
async fn full_buffer_applies_back_pressure_and_an_outage_hands_everything_back() {
    let options = manual().buffer_bytes_max(4_000).buffer_timeout(ms(500)).flush_timeout(ms(1_000));
    let (backend, cache) = open(Strategy::WriteBehind(options.flush_concurrency(1))).await;
    let put = |number: u32| cache.put(number.to_string(), vec![0; 700]);
    backend.0.lock().delay = ms(10);
    for number in 0..20 {
        put(number).await.unwrap();
        assert!(cache.stats().buffer_bytes <= 4_000);
    }
    cache.flush().await.unwrap();
    assert_eq!(backend.log().len(), 20);
    assert!(matches!(cache.put("a", vec![0; 4_000]).await, Err(CacheError::BufferFull { .. })));

    backend.0.lock().is_down = true;
    let began = Instant::now();
    for result in join_all((0..4).map(put)).await {
        result.unwrap();
    }
    assert!(put(4).await.unwrap_err().to_string().contains("buffer_bytes_max is 4000"));
    assert!(matches!(cache.flush().await, Err(CacheError::Unflushed { count: 4, .. })));
    assert!(began.elapsed() < ms(1_100), "the batch waited for each write in turn");
    assert!(matches!(put(4).await, Err(CacheError::BufferFull { failed: 4, .. })));
    assert_eq!(cache.failed_writes().take().len(), 4);
    assert_eq!(cache.stats().buffer_bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn dropped_cache_stores_its_pending_writes_and_then_stops() {
    let (backend, cache) = open(Strategy::WriteBehind(manual().flush_concurrency(1))).await;
    backend.0.lock().delay = ms(10);
    cache.put("sent", "1").await.unwrap();
    timeout(ms(1), cache.flush()).await.unwrap_err();
    cache.put("waiting", "1").await.unwrap();
    drop(cache);
    sleep(BOUND).await;
    assert_eq!(backend.log(), ["sent=1", "waiting=1"]);
    assert_eq!(Arc::strong_count(&backend.0), 1, "a task still runs");
}

#[test]
fn program_that_ends_normally_stores_its_pending_writes() {
    let backend = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (backend, cache) = open(Strategy::WriteBehind(manual())).await;
        backend.0.lock().delay = ms(10);
        cache.put("last", "1").await.unwrap();
        backend
    });
    assert_eq!(backend.log(), ["last=1"]);
}

#[test]
fn runtime_that_ends_first_hands_back_the_pending_writes() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let failed = runtime.block_on(async {
        let (backend, cache) = open(Strategy::WriteBehind(manual().flush_concurrency(1))).await;
        backend.0.lock().delay = ms(10);
        cache.put("sent", "1").await.unwrap();
        cache.put("waiting", "1").await.unwrap();
        timeout(ms(1), cache.flush()).await.unwrap_err();
        cache.delete("collected").await.unwrap();
        cache.failed_writes()
    });
    drop(runtime);
    let effects: Vec<_> = failed.take().iter().map(|write| write.error.effect()).collect();
    assert_eq!(effects, [Effect::Unknown, Effect::None, Effect::None]);
}

/// Runs itself as a child process, to read its stderr.
#[tokio::test]
async fn uncollected_writes_are_reported_without_a_logger() {
    const IS_CHILD: &str = "KVORUM_CACHE_TEST_CHILD";
    if std::env::var_os(IS_CHILD).is_some() {
        let (_backend, cache) = open(Strategy::WriteBehind(manual())).await;
        return cache.put("forgotten", "1").await.unwrap();
    }
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    let output = child.arg("uncollected_writes_are_reported_without_a_logger").env(IS_CHILD, "1").output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("1 write-behind writes are lost") && !stderr.contains("forgotten"), "{stderr}");
}

#[tokio::test(start_paused = true)]
async fn panic_in_a_write_fails_only_that_write() {
    let (backend, cache) = open(Strategy::WriteBehind(manual())).await;
    cache.put("panic", "1").await.unwrap();
    cache.put("a", "1").await.unwrap();
    assert!(matches!(cache.flush().await, Err(CacheError::Unflushed { count: 1, .. })));
    assert_eq!(cache.failed_writes().take()[0].error.effect(), Effect::Unknown);
    cache.put("b", "1").await.unwrap();
    cache.flush().await.unwrap();
    assert_eq!(backend.log(), ["a=1", "b=1"]);

    let (_backend, cache) = open(Strategy::WriteThrough).await;
    assert_eq!(cache.put("panic", "1").await.unwrap_err().effect(), Effect::Unknown);
}

#[tokio::test(start_paused = true)]
async fn cache_subscribes_again_after_panics_in_its_subscription() {
    let (backend, cache) = open(Strategy::ReadThrough).await;
    backend.0.lock().subscribe_panics = true;
    backend.set("panic", "1");
    for _ in 0..5 {
        after(BOUND, read(&cache, "a")).await;
    }
    assert_eq!(after(10 * BOUND, read(&cache, "a")).await.1, Source::Cache);
    assert_eq!(cache.stats().resets, 1);
}

#[tokio::test(start_paused = true)]
async fn reads_of_a_healthy_partition_ignore_the_others() {
    let (backend, cache) = open_with(CacheOptions::new(Strategy::ReadThrough, BOUND).loads_max(4)).await;
    backend.0.lock().is_partitioned = true;
    for number in 0..4 {
        timeout(ms(1), cache.get(format!("dead{number}"))).await.unwrap_err();
    }
    assert!(matches!(cache.get("dead").await, Err(CacheError::TooManyLoads(4))));
    read(&cache, "well").await;
    read(&cache, "unconfirmed").await;
    sleep(10 * BOUND).await;
    assert_eq!(read(&cache, "well").await.1, Source::Cache);
    assert_eq!(read(&cache, "unconfirmed").await.1, Source::Backend);
    backend.0.lock().send(Invalidation::All);
    assert_eq!(after(ms(1), read(&cache, "well")).await.1, Source::Backend);
}

#[tokio::test(start_paused = true)]
async fn dead_partition_leaves_room_in_the_buffer_and_the_flush() {
    let options = WriteBehind::default().buffer_bytes_max(100_000).buffer_timeout(BOUND).flush_timeout(100 * BOUND);
    let (backend, cache) = open(Strategy::WriteBehind(options)).await;
    backend.0.lock().is_partitioned = true;
    let began = Instant::now();
    let mut accepted = 0;
    while cache.put(format!("dead{accepted}"), "1").await.is_ok() {
        accepted += 1;
    }
    for number in 0..1_000 {
        cache.put(format!("well{number}"), "1").await.unwrap();
    }
    assert_eq!(after(BOUND, async { backend.log().len() }).await, 1_000);
    assert!(matches!(cache.flush().await, Err(CacheError::Unflushed { count, .. }) if count == accepted));
    assert!(began.elapsed() < 110 * BOUND, "the writes waited for their timeouts in turn");
}

#[tokio::test(start_paused = true)]
async fn retried_keys_delay_no_others_and_their_later_writes_coalesce() {
    let (backend, cache) = open(Strategy::WriteBehind(WriteBehind::default().flush_concurrency(2))).await;
    for round in 0..10 {
        for key in ["busy1", "busy2", "busy3", "other"] {
            cache.put(key, round.to_string()).await.unwrap();
        }
        assert_eq!(after(BOUND, async { backend.log().len() }).await, round + 1);
    }
    assert_eq!(cache.stats().pending_writes, 6);
    assert_eq!(read(&cache, "busy1").await, from(Source::Pending, "9"));
    cache.flush().await.unwrap_err();
    let superseded = cache.failed_writes().take().iter().filter(|write| write.is_superseded).count();
    assert_eq!((superseded, cache.stats().failed_writes, cache.stats().buffer_bytes), (3, 6, 0));
}

#[tokio::test(start_paused = true)]
async fn bad_options_and_levels_are_refused_by_name() {
    let options = |strategy| CacheOptions::new(strategy, BOUND);
    for (options, name) in [
        (CacheOptions::new(Strategy::ReadThrough, Duration::ZERO), "staleness_max"),
        (options(Strategy::ReadThrough).bytes_max(0), "bytes_max"),
        (options(Strategy::CacheAside).refresh_ahead(true), "refresh_ahead"),
        (options(Strategy::WriteBehind(manual().flush_concurrency(0))), "flush_concurrency"),
        (options(Strategy::WriteBehind(manual().flush_interval(Duration::MAX))), "flush_interval"),
    ] {
        assert!(Cache::new(FakeBackend::default(), options).await.unwrap_err().to_string().contains(name), "{name}");
    }
    let (_backend, cache) = open(Strategy::CacheAside).await;
    assert!(matches!(cache.get("a").await, Err(CacheError::CacheAside)));
    assert!(cache.get_at("a", ReadLevel::Linearizable).await.unwrap_err().to_string().contains("linearizable"));
}
