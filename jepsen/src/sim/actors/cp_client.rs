//! Simulated CP clients: they put, increment, compare-and-set and read, and retry like the client library.
//!
//! A client has one operation in flight. An indeterminate write is retried under the same request id until it has a
//! result or times out. After a timeout its outcome stays unknown, and the next request moves the client's ack
//! watermark past it. During a phase, clients mostly use one keyspace, so that the groups of the others hibernate.
//!
//! **Invariant.** A client records only what a real user could know: it never sees a response from a crashed process.

use super::{changelog_reader::ChangelogReader, keyspace_admin::KeyspaceLedger, request::Attempt};
use crate::sim::{
    env::{network::Network, rng::SimRng},
    history::{Completion, Invocation, Key, Record},
    invariants::{ap_history::ApOpRecord, changelog::ChangelogRead, crdt_history::CrdtOpRecord},
    scenario::{LETTERS, Scenario, conversions::is_converted, high_load},
    trace::EventTrace,
    world::report_violation,
};
use crate::workload::feed::CONSUMED;
use bytes::Bytes;
use kvorum_api::{KeyspaceId, Mode, NodeId, ReadLevel, SessionToken, Stamp, Version};
use kvorum_consensus::metadata::ClusterMap;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

/// Time allowed for an operation to finish after healing. Exceeding it is a violation.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Share of operations for which a read-mostly client is forced to read.
const READS_PER_MILLE: u32 = 900;

const LOST_ACROSS_SPLIT_PER_MILLE: u32 = 60;

/// State shared by all actors of a run.
#[derive(Clone)]
pub struct WorkloadContext {
    pub network: Arc<Network>,
    /// The current nodes.
    pub members: Arc<Mutex<Vec<NodeId>>>,
    pub scenario: Arc<Scenario>,
    pub trace: EventTrace,
    /// Operations of the CP clients.
    pub history: Arc<Mutex<Vec<Record>>>,
    /// Operations of the LWW clients.
    pub ap_history: Arc<Mutex<Vec<ApOpRecord>>>,
    /// Operations of the CRDT clients.
    pub crdt_history: Arc<Mutex<Vec<CrdtOpRecord>>>,
    /// Reads of the changelog readers.
    pub changelog_reads: Arc<Mutex<Vec<ChangelogRead>>>,
    /// Changelog readers that await the final checks.
    pub readers: Arc<Mutex<Vec<ChangelogReader>>>,
    /// Outcomes of keyspace commands.
    pub ledger: Arc<Mutex<KeyspaceLedger>>,
    /// A session that one client passes to another.
    pub shared_session: Arc<Mutex<Option<(KeyspaceId, Session)>>>,
    pub violations: Arc<Mutex<Vec<String>>>,
    /// The logical clock.
    pub logical_clock: Arc<AtomicU64>,
    /// Makes the keyspace administrator issue a command now.
    pub change_metadata: Arc<Notify>,
    /// Start of the workload.
    pub began: Instant,
    /// After this, clients start no new operations.
    pub until: Instant,
    /// When the scheduled faults ended, which is after `until`.
    pub healed_at: Arc<OnceLock<Instant>>,
    /// No put is padded to a large value before this.
    pub next_large_put: Arc<Mutex<Instant>>,
}

impl WorkloadContext {
    /// Returns a unique, increasing logical time.
    pub fn tick(&self) -> u64 {
        self.logical_clock.fetch_add(1, Ordering::SeqCst)
    }

    /// When every operation of the workload must have ended. It moves on while the faults last.
    fn settle_deadline(&self) -> Instant {
        self.healed_at.get().copied().unwrap_or_else(Instant::now) + SETTLE_TIMEOUT
    }

    pub fn nodes(&self) -> Vec<NodeId> {
        self.members.lock().clone()
    }

    pub fn report_violation(&self, violation: String) {
        report_violation(&self.trace, &self.violations, violation);
    }

    /// In scenarios with splits, loses a write's reply now and then, and delays the retry so that a split can come
    /// between. Returns whether the reply is lost.
    pub async fn loses_reply_across_split(&self, rng: &mut SimRng) -> bool {
        if self.scenario.splits.is_none() || !rng.hits(LOST_ACROSS_SPLIT_PER_MILLE) {
            return false;
        }
        sleep(rng.millis(0..2_500)).await;
        true
    }

    /// Whether a keyspace is or may be dropped.
    pub fn is_dropping(&self, keyspace: KeyspaceId) -> bool {
        self.ledger.lock().dropping.contains(&keyspace)
    }
}

/// A session in one keyspace: its token, and the versions it actually saw.
#[derive(Clone, Debug)]
pub struct Session {
    /// Unique across clients.
    pub name: String,
    /// The merged token of all responses.
    pub token: SessionToken,
    /// The newest version of each key.
    pub seen: BTreeMap<Bytes, Version>,
}

impl Session {
    pub fn new(keyspace: KeyspaceId, name: String) -> Self {
        Session { name, token: SessionToken::new(keyspace), seen: BTreeMap::new() }
    }
}

/// A CP client. The AP clients reuse its routing and sessions.
pub struct Client {
    pub(crate) id: u64,
    pub(crate) ctx: WorkloadContext,
    pub(crate) rng: SimRng,
    pub(crate) sequence: u64,
    /// The client's stamp when the current request was first sent.
    pub(crate) first_sent: Stamp,
    /// The highest stamp received from a server, and when. `None` requires a handshake.
    pub(crate) stamp: Option<(Stamp, Instant)>,
    /// The node to contact when no leader is known.
    pub(crate) default_node: NodeId,
    /// The last known leader for each key.
    pub(crate) leaders: BTreeMap<Key, NodeId>,
    pub(crate) sessions: BTreeMap<KeyspaceId, Session>,
    /// The last register read, used for compare-and-set.
    seen: Option<(Key, Option<(Version, Bytes)>)>,
}

impl Client {
    pub fn new(id: u64, seed: u64, ctx: WorkloadContext) -> Self {
        let nodes = ctx.nodes();
        let default_node = nodes[id as usize % nodes.len()];
        let rng = SimRng::new(seed, &format!("client {id}"));
        Client {
            id,
            ctx,
            rng,
            sequence: 0,
            first_sent: Stamp::default(),
            stamp: None,
            default_node,
            leaders: BTreeMap::new(),
            sessions: BTreeMap::new(),
            seen: None,
        }
    }

    /// Runs until the workload ends, and finishes the operation in flight.
    pub async fn run(mut self) {
        while Instant::now() < self.ctx.until {
            if let Some(keyspace) = self.keyspace() {
                self.change_sessions(keyspace);
                let (key, op) = self.next_op(keyspace);
                self.perform(key, op).await;
            }
            let pause = self.ctx.scenario.high_load.map(|_| high_load::until_burst(self.ctx.began.elapsed()));
            sleep(pause.unwrap_or_default() + self.rng.millis(0..self.ctx.scenario.think_ms_max)).await;
        }
    }

    /// Writes a key in every CP shard. A write that does not finish is a violation.
    pub async fn touch_every_shard(&mut self, map: &ClusterMap) {
        for row in map.serving_shards() {
            let keyspace = map.keyspaces.get(&row.keyspace).filter(|it| it.mode == Mode::Cp && !it.is_dropped());
            let Some(keyspace) = keyspace else { continue };
            let names = (0..1_000).flat_map(|number| LETTERS.map(|letter| format!("{letter}-z{number}")));
            // A split can leave a range without any of those.
            let mut names = names.chain([format!("{}!", String::from_utf8_lossy(&row.range.start))]);
            let name = names.find_map(|name| {
                let name = Bytes::from(name);
                row.range.contains(&keyspace.sharding.placement_key(&name)).then_some(name)
            });
            let Some(name) = name else {
                self.ctx.report_violation(format!("no key lies in shard {}", row.shard));
                continue;
            };
            let value = Bytes::from(format!("c{}-{}", self.id, self.sequence));
            self.perform(Key { keyspace: row.keyspace, name }, Invocation::Put(value)).await;
        }
    }

    /// Reads a key linearizably, retrying for up to `SETTLE_TIMEOUT`.
    ///
    /// # Errors
    /// A description of the violation, if no read succeeds.
    pub async fn final_read(&mut self, key: &Key) -> Result<Record, String> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        while Instant::now() < deadline {
            let op = Invocation::Read(ReadLevel::Linearizable);
            let invoked = self.ctx.tick();
            let began_at = self.ctx.began.elapsed();
            if let (Attempt::Decided(result, receipt), _) = self.read(key, ReadLevel::Linearizable).await {
                return Ok(Record {
                    client: self.id,
                    key: key.clone(),
                    op,
                    invoked,
                    completed: self.ctx.tick(),
                    at: (began_at, self.ctx.began.elapsed()),
                    result,
                    staleness: None,
                    session_version: None,
                    receipt: Some(*receipt),
                    session: None,
                });
            }
            sleep(Duration::from_millis(100)).await;
        }
        Err(format!("no linearizable read of {key} within {SETTLE_TIMEOUT:?} of the end"))
    }

    /// Usually the keyspace of the current phase; never one that is being dropped.
    fn keyspace(&mut self) -> Option<KeyspaceId> {
        let (node, _) = self.ctx.network.node(self.default_node).or_else(|| {
            self.switch_node();
            self.ctx.network.node(self.default_node)
        })?;
        let map = node.map();
        let may_be_full = self.ctx.scenario.consumers.is_some_and(|consumers| consumers.refuses_writes());
        let usable = map.keyspaces.values().filter(|row| !(may_be_full && row.name == CONSUMED));
        let led = usable.filter(|row| row.mode == Mode::Cp && !is_converted(row)).map(|row| row.id);
        let available: Vec<KeyspaceId> = led.filter(|keyspace| !self.ctx.is_dropping(*keyspace)).collect();
        if available.is_empty() {
            return None;
        }
        let widest = || available.iter().copied().max_by_key(|keyspace| map.shards_of(*keyspace).len());
        if self.ctx.scenario.high_load.is_some() && self.rng.hits(900) {
            return widest();
        }
        let phase = self.ctx.began.elapsed().as_millis() as u64 / self.ctx.scenario.phase_ms;
        let at = if self.rng.hits(950) { phase * 7 } else { self.rng.any() >> 8 };
        Some(available[at as usize % available.len()])
    }

    /// At random, starts a new session, offers this one to other clients, or adopts theirs.
    fn change_sessions(&mut self, keyspace: KeyspaceId) {
        match self.rng.within(0..40) {
            0 => {
                self.sessions.remove(&keyspace);
            }
            1 => {
                let mine = self.sessions.get(&keyspace).cloned();
                *self.ctx.shared_session.lock() = mine.map(|session| (keyspace, session));
            }
            2 => {
                if let Some((keyspace, session)) = self.ctx.shared_session.lock().take() {
                    // The copy gets its own name: from here on the two sessions diverge.
                    let session = Session { name: format!("c{}-{}-handed", self.id, self.sequence), ..session };
                    self.sessions.insert(keyspace, session);
                }
            }
            _ => {}
        }
    }

    fn next_op(&mut self, keyspace: KeyspaceId) -> (Key, Invocation) {
        let value = Bytes::from(format!("c{}-{}", self.id, self.sequence));
        let letter = *self.rng.pick(&LETTERS);
        let key = |name: String| Key { keyspace, name: Bytes::from(name) };
        let register = key(format!("{letter}-r{}", self.rng.within(0..self.ctx.scenario.registers)));
        let counter = key(format!("{letter}-n0"));
        let bound_ms = self.rng.within(1..2_500);
        let ttl_key = self.rng.within(0..3);
        let level = match self.rng.within(0..10) {
            0..=4 => ReadLevel::Linearizable,
            5..=6 => ReadLevel::Session,
            7..=8 => ReadLevel::Bounded(Duration::from_millis(bound_ms)),
            _ => ReadLevel::Local,
        };
        if self.id <= self.ctx.scenario.readers && self.rng.hits(READS_PER_MILLE) {
            return (register, Invocation::Read(level));
        }
        match (self.rng.within(0..20), self.seen.take()) {
            (0..=4, _) => (register, Invocation::Put(value)),
            (5, _) => (key(format!("{letter}-t{ttl_key}")), Invocation::Lend(value)),
            (6..=9, _) => (counter, Invocation::Increment),
            (10..=12, Some((key, found))) if key.keyspace == keyspace => (key, Invocation::Swap(found, value)),
            (10, _) => (counter, Invocation::Read(level)),
            _ => (register, Invocation::Read(level)),
        }
    }

    async fn perform(&mut self, key: Key, op: Invocation) {
        let mut invoked = self.ctx.tick();
        let mut began_at = self.ctx.began.elapsed();
        let mut timeout = self.rng.millis(1_000..20_000);
        let began = Instant::now();
        self.sequence += 1;
        self.first_sent = Stamp::default();
        self.ctx.trace.event(format_args!("client {} invokes {op:?} of {key}", self.id));
        let mut is_indeterminate = false;
        let mut staleness = None;
        let mut session_version = None;
        let mut receipt = None;
        let result = loop {
            let attempt = match &op {
                Invocation::Read(level) => {
                    // A failed read has no effect, so each attempt counts as a new operation.
                    invoked = self.ctx.tick();
                    began_at = self.ctx.began.elapsed();
                    session_version = self.session_version(&key).filter(|_| *level == ReadLevel::Session);
                    let (attempt, age) = self.read(&key, *level).await;
                    staleness = age;
                    attempt
                }
                write => self.write(&key, write).await,
            };
            match attempt {
                Attempt::Decided(result, returned) => {
                    receipt = Some(*returned);
                    break result;
                }
                Attempt::Unrecoverable => break Completion::Unknown,
                Attempt::NotApplied => {}
                Attempt::Indeterminate => is_indeterminate = true,
            }
            if Instant::now() >= self.ctx.until {
                // After healing, a timeout is a violation.
                timeout = self.ctx.settle_deadline().max(began + SETTLE_TIMEOUT) - began;
            }
            if began.elapsed() >= timeout || self.ctx.is_dropping(key.keyspace) {
                self.report_if_stuck(&key, &op);
                break if is_indeterminate { Completion::Unknown } else { Completion::NotDone };
            }
            let retries_fast = self.ctx.scenario.high_load.is_some() && began.elapsed() < Duration::from_millis(10);
            sleep(self.rng.millis(if retries_fast { 1..3 } else { 10..120 })).await;
        };
        if let (Invocation::Read(_), Completion::Found(found)) = (&op, &result)
            && key.name.get(2) == Some(&b'r')
        {
            self.seen = Some((key.clone(), found.clone()));
        }
        self.ctx.trace.event(format_args!("client {} gets {result:?}", self.id));
        let completed = self.ctx.tick();
        let at = (began_at, self.ctx.began.elapsed());
        let session = self.sessions.get(&key.keyspace).map(|session| session.name.clone());
        let record = Record {
            client: self.id,
            key,
            op,
            invoked,
            completed,
            at,
            result,
            staleness,
            session_version,
            receipt,
            session,
        };
        self.update_session(&record);
        // Values with a TTL expire, so their versions cannot be checked.
        if !matches!(record.op, Invocation::Lend(_)) {
            self.ctx.history.lock().push(record);
        }
    }

    /// The newest version of a key that this session has seen.
    pub(crate) fn session_version(&self, key: &Key) -> Option<Version> {
        self.sessions.get(&key.keyspace)?.seen.get(&key.name).copied()
    }

    fn update_session(&mut self, record: &Record) {
        let (Some(version), Some(session)) = (record.observed_version(), self.sessions.get_mut(&record.key.keyspace))
        else {
            return;
        };
        let newest = session.seen.entry(record.key.name.clone()).or_insert(version);
        *newest = (*newest).max(version);
    }

    fn report_if_stuck(&self, key: &Key, op: &Invocation) {
        if Instant::now() >= self.ctx.settle_deadline() && !self.ctx.is_dropping(key.keyspace) {
            self.ctx.report_violation(format!(
                "client {} got no outcome of {op:?} of {key} within {SETTLE_TIMEOUT:?}",
                self.id
            ));
        }
    }

    pub(crate) fn switch_node(&mut self) {
        self.default_node = *self.rng.pick(&self.ctx.nodes());
    }
}
