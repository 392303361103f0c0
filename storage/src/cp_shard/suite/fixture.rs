//! Test fixture: a shard and its log, with the test acting as leader and clock.

use super::Fixture;
use crate::{
    changelog::Change,
    command::{
        ChangeImages, Command, Condition, Operation, OperationResult, Outcome, Proposal, RequestId, Settings,
        WriteCommand,
    },
    cp_shard::{AppliedState, CpShard, LogPayload, LoggedEntry, ScanRange, ShardSpec, ShardState},
    engine::Engine,
    journal::BatchNumber,
};
use bytes::Bytes;
use kvorum_api::{Actor, KeyspaceId, LogPosition, NodeId, ShardId, Stamp, StartCount};
use std::sync::Arc;

/// The test shard.
pub const SPEC: ShardSpec = ShardSpec { shard: ShardId(7), keyspace: KeyspaceId(3) };

/// The initial time of every test.
pub const BEGIN_MS: u64 = 1_000_000_000;

/// The default test settings: both images, and a deduplication window of ten minutes.
#[must_use]
pub fn settings() -> Settings {
    Settings {
        feature_version: crate::cp_shard::FEATURE_VERSION,
        images: ChangeImages::NewAndOld,
        request_window_ms: 600_000,
        request_outcomes_max: 64,
        range: kvorum_api::PlacementRange::all(),
        epoch: 1,
        has_leases: false,
        history: Default::default(),
        bounds: Default::default(),
        fence: Default::default(),
    }
}

#[must_use]
pub fn put(key: &str, value: &str) -> Operation {
    put_if(key, value, Condition::Always)
}

/// A conditional put.
#[must_use]
pub fn put_if(key: &str, value: &str, condition: Condition) -> Operation {
    Operation::Put { key: bytes(key), value: bytes(value), ttl_ms: None, condition, return_previous: false }
}

/// A put with a TTL.
#[must_use]
pub fn put_ttl(key: &str, value: &str, ttl_ms: u64) -> Operation {
    let key = bytes(key);
    let value = bytes(value);
    Operation::Put { key, value, ttl_ms: Some(ttl_ms), condition: Condition::Always, return_previous: false }
}

/// A delete that returns the previous entry.
#[must_use]
pub fn delete(key: &str) -> Operation {
    Operation::Delete { key: bytes(key), condition: Condition::Always, return_previous: true }
}

#[must_use]
pub fn increment(key: &str, delta: i64) -> Operation {
    Operation::Increment { key: bytes(key), delta, return_previous: false }
}

#[must_use]
pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Applies commands as the shard's next log entry.
pub fn apply_next(shard: &CpShard, time_ms: u64, commands: Vec<Command>) -> Vec<Outcome> {
    let index = shard.state().applied.position.map_or(0, |position| position.index) + 1;
    let stamp = Stamp::from_ms(time_ms);
    let actor = Actor { node: NodeId(1), start: StartCount(1) };
    let payload = LogPayload::Commands(Proposal { time_ms, stamp, actor, commands });
    let entry = LoggedEntry { position: LogPosition { term: 1, index }, batch: BatchNumber(10 + index), payload };
    shard.apply(&[entry]).unwrap().remove(0)
}

/// A shard's rows and replicated state.
#[must_use]
pub fn contents_of(shard: &CpShard) -> Contents {
    let mut scan = shard.scan(ScanRange::default()).unwrap();
    let rows = scan.next(usize::MAX, usize::MAX).unwrap();
    Contents {
        rows: rows.into_iter().map(|row| format!("{:?} = {:?}", row.key, row.entry)).collect(),
        state: replicated_part(shard.state()),
    }
}

/// A shard with its log.
pub struct TestReplica<'a> {
    fixture: &'a mut dyn Fixture,
    /// The running engine.
    pub engine: Arc<dyn Engine>,
    /// The open shard.
    pub shard: Arc<CpShard>,
    /// Everything that was ever logged.
    pub log: Vec<LoggedEntry>,
    /// The leader's clock.
    pub time_ms: u64,
}

impl<'a> TestReplica<'a> {
    /// A shard with the settings of [`settings`].
    pub fn new(fixture: &'a mut dyn Fixture) -> Self {
        TestReplica::with_settings(fixture, settings())
    }

    /// A shard whose first `Configure` has `settings`.
    pub fn with_settings(fixture: &'a mut dyn Fixture, settings: Settings) -> Self {
        let mut replica = TestReplica::empty(fixture);
        assert_eq!(replica.apply(vec![Command::Configure(settings)]), [Outcome::Configured]);
        replica
    }

    /// A shard to which nothing was applied.
    pub fn empty(fixture: &'a mut dyn Fixture) -> Self {
        let engine = fixture.restart();
        let shard = CpShard::open(engine.clone(), SPEC).unwrap();
        TestReplica { fixture, engine, shard, log: Vec::new(), time_ms: BEGIN_MS }
    }

    /// Logs commands as one entry.
    pub fn log(&mut self, commands: Vec<Command>) -> LoggedEntry {
        let stamp = Stamp::from_ms(self.time_ms);
        let actor = Actor { node: NodeId(1), start: StartCount(1) };
        self.log_payload(LogPayload::Commands(Proposal { time_ms: self.time_ms, stamp, actor, commands }))
    }

    /// Logs one entry.
    pub fn log_payload(&mut self, payload: LogPayload) -> LoggedEntry {
        let index = self.log.len() as u64 + 1;
        let entry = LoggedEntry { position: LogPosition { term: 1, index }, batch: BatchNumber(10 + index), payload };
        self.log.push(entry.clone());
        entry
    }

    /// Logs commands as one entry and applies it.
    pub fn apply(&mut self, commands: Vec<Command>) -> Vec<Outcome> {
        let entry = self.log(commands);
        self.shard.apply(&[entry]).unwrap().remove(0)
    }

    /// Applies one write.
    pub fn write(&mut self, operations: Vec<Operation>) -> Outcome {
        self.apply(vec![Command::Write(WriteCommand { request: None, principal: None, operations })]).remove(0)
    }

    /// Applies one write that must succeed.
    pub fn write_ok(&mut self, operations: Vec<Operation>) -> Vec<OperationResult> {
        match self.write(operations) {
            Outcome::Written { applied: true, repeated: false, results } => results,
            other => panic!("the write must succeed: {other:?}"),
        }
    }

    /// Applies one write under a request id.
    pub fn request(&mut self, request: RequestId, operations: Vec<Operation>) -> Outcome {
        self.apply(vec![Command::Write(WriteCommand { request: Some(request), principal: None, operations })]).remove(0)
    }

    /// A request id first sent now.
    #[must_use]
    pub fn id(&self, client: u128, sequence: u64, lowest_unanswered: u64) -> RequestId {
        RequestId { client, sequence, first_sent: Stamp::from_ms(self.time_ms), lowest_unanswered }
    }

    /// The value of a key.
    #[must_use]
    pub fn value(&self, key: &str) -> Option<String> {
        let entry = self.shard.get(key.as_bytes()).unwrap().entry?;
        Some(String::from_utf8(entry.value.unwrap().to_vec()).unwrap())
    }

    #[must_use]
    pub fn state(&self) -> ShardState {
        self.shard.state()
    }

    /// All changes from a seq on.
    #[must_use]
    pub fn changes(&self, from: u64) -> Vec<Change> {
        self.shard.changes(from).read(usize::MAX, usize::MAX).unwrap()
    }

    /// Loses power and opens again.
    pub fn lose_power(&mut self) {
        self.engine = self.fixture.restart();
        self.shard = CpShard::open(self.engine.clone(), SPEC).unwrap();
    }

    /// Applies the unapplied rest of the log, `batch_size` entries at a time.
    pub fn replay(&mut self, batch_size: usize) {
        let applied = self.state().applied.position.map_or(0, |position| position.index as usize);
        for entries in self.log[applied..].chunks(batch_size) {
            self.shard.apply(entries).unwrap();
        }
    }

    /// The shard's rows, one string each, and its replicated state.
    #[must_use]
    pub fn contents(&self) -> Contents {
        contents_of(&self.shard)
    }
}

/// What replicas at one position agree on.
#[derive(Debug, PartialEq, Eq)]
pub struct Contents {
    rows: Vec<String>,
    state: ShardState,
}

/// Clears the replica-local fields.
#[must_use]
pub fn replicated_part(state: ShardState) -> ShardState {
    let applied = AppliedState { batch: BatchNumber(0), ..state.applied };
    ShardState { applied, change_oldest_seq: 0, change_bytes: 0, ..state }
}
