//! Tests of online conversions: every direction and kind of row under writes, and faults at each stage.

use super::{
    commands::{hash, run_command},
    shares::{DAY_MS, LIMIT, VALUE_BYTES, bound, configure, evictions},
    splits::{NAME, current_node, newest_map},
};
use crate::support::{Setup, TestCluster, WAIT_TIMEOUT, context, increment, put, wait_until};
use bytes::Bytes;
use kvorum_api::{
    Effect, KeyspaceId, MergeRule, Mode, ShardId, WriteAck, WriteError,
    collection::{Descriptor, Kind, PageEdits, PageId, Paging},
};
use kvorum_consensus::{
    Node, RequestContext,
    copy::conversion::Capacity,
    metadata::{ConvertCommand, KeyspaceRow, KeyspaceSpec, MetadataCommand, Predecessor},
    net::peers::MessageKind,
    txn::{Action, CollectionPut, Lease, Request},
};
use kvorum_storage::{
    ColumnFamily, Condition, Engine as _, Entry, Operation, WriteCommand,
    changelog::ChangeSource,
    cp_shard::{CpShard, ScanRange, ShardSpec},
    engine::Batch,
    keys::{MetaKind, data_key, meta_key},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const TIMEOUT: Duration = Duration::from_secs(10);
const WRITE_INTERVAL: Duration = Duration::from_millis(40);

/// Makes each step of a pause long enough for a fault.
const STEP_DELAY: Duration = Duration::from_millis(100);

/// Bytes a second, at which the fixture's rows take some seconds.
const SLOW: u64 = 100;
const UNLIMITED: u64 = 0;

/// By the user's key: the entry and its pages.
type Contents = BTreeMap<Bytes, (Entry, Vec<(PageId, Bytes)>)>;

fn hashed(mode: Mode, shards: u32) -> KeyspaceSpec {
    KeyspaceSpec { mode: Some(mode), ..hash(shards) }
}

fn ranged(mode: Mode) -> KeyspaceSpec {
    KeyspaceSpec { mode: Some(mode), split_at: vec!["key2".into()], ..KeyspaceSpec::default() }
}

fn delete(key: &str) -> WriteCommand {
    let key = key.to_owned().into();
    let operation = Operation::Delete { key, condition: Condition::Always, return_previous: false };
    WriteCommand { request: None, principal: None, operations: vec![operation] }
}

/// Routes a write by the node's own map. `None` if that leads to no replica there.
async fn write_at(node: &Node, mut command: WriteCommand, ack: WriteAck) -> Option<Result<(), WriteError>> {
    let map = node.map();
    let row = map.keyspace(NAME)?;
    let placed = row.sharding.placement_key(command.operations[0].key());
    let replica = node.replicator(map.shard_of(row.id, &placed)?.shard)?;
    *command.operations[0].key_mut() = placed;
    let written = replica.write(command, RequestContext { ack, ..context(5_000) }).await;
    Some(written.map(drop))
}

struct Fixture {
    cluster: TestCluster,
    /// What the acknowledged writes add up to.
    expected: BTreeMap<Bytes, Vec<Bytes>>,
    rounds: usize,
}

impl Fixture {
    async fn empty(spec: KeyspaceSpec) -> Self {
        let cluster = Box::pin(TestCluster::bootstrapped(Setup::Metadata(3))).await;
        configure(&cluster, MetadataCommand::CreateKeyspace { name: NAME.to_owned(), spec }).await;
        Fixture { cluster, expected: BTreeMap::new(), rounds: 0 }
    }

    async fn with_rows(spec: KeyspaceSpec) -> Self {
        let mut fixture = Box::pin(Fixture::empty(spec)).await;
        fixture.write_rounds(60).await;
        fixture
    }

    fn row(&self) -> KeyspaceRow {
        newest_map(&self.cluster).keyspace(NAME).expect("the name always exists").clone()
    }

    /// The first shard, and the node of its copier.
    fn first_shard(&self) -> (ShardId, u64) {
        let map = newest_map(&self.cluster);
        let shard = map.shards_of(self.row().id)[0].shard;
        (shard, map.worker_of(shard).expect("it has replicas").0)
    }

    /// Tries the nodes in turn until one acknowledges.
    async fn write(&self, command: WriteCommand) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let is_repeatable = !matches!(command.operations[0], Operation::Increment { .. });
        for node in self.cluster.nodes.values().cycle().skip(self.rounds % 3) {
            match write_at(node, command.clone(), WriteAck::Quorum).await {
                Some(Ok(())) => return,
                Some(Err(error)) => assert!(is_repeatable || error.effect() == Effect::None, "{error}"),
                None => {}
            }
            assert!(Instant::now() < deadline, "no node took {command:?}");
            sleep(Duration::from_millis(2)).await;
        }
    }

    /// Each round adds a key, and overwrites or deletes an older one.
    async fn write_rounds(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.rounds += 1;
            let value = format!("value{}", self.rounds);
            let new = format!("key{}", self.rounds);
            let old = format!("key{}", self.rounds / 2);
            self.write(put(&new, &value, Some(DAY_MS))).await;
            self.expected.insert(new.into(), vec![value.clone().into()]);
            if self.rounds.is_multiple_of(3) {
                self.write(put(&old, &value, None)).await;
                self.expected.insert(old.into(), vec![value.into()]);
            } else {
                self.write(delete(&old)).await;
                self.expected.remove(old.as_bytes());
            }
            sleep(WRITE_INTERVAL).await;
        }
    }

    /// Writes a paged stream's row, and edits its pages. Returns whether that was acknowledged.
    async fn put_stream(&self, source: KeyspaceId, generation: u64, edits: PageEdits) -> bool {
        let key = Bytes::from("stream");
        let page_bytes = edits.added.iter().map(|(_, page)| page.len() as u64).sum();
        let paging = Paging { generation, page_bytes, root: vec![0; 16].into() };
        let descriptor = Arc::new(Descriptor { kind: Kind::Stream, count: 1, paging: Some(paging) });
        let edits = Arc::new(edits);
        let put =
            CollectionPut { key, value: "{}".into(), descriptor, edits, ttl_ms: None, condition: Condition::Always };
        let request = Request { actions: vec![(source, Action::PutCollection(put))], ..Request::default() };
        let reply = Box::pin(current_node(&self.cluster).transactions().transact(request, TIMEOUT)).await;
        reply.is_ok_and(|reply| reply.results.is_ok())
    }

    async fn command(&self, command: ConvertCommand) {
        let command = MetadataCommand::Convert(command);
        Box::pin(run_command(current_node(&self.cluster), command)).await.expect("it is valid");
    }

    async fn begin(&self, spec: KeyspaceSpec, rate: u64) {
        let source = self.row().id;
        self.command(ConvertCommand::Begin { source, spec: Box::new(spec), rate, pause_ms_max: 0 }).await;
    }

    async fn refusal(&self, to: Mode) -> Option<String> {
        let checked = current_node(&self.cluster)
            .conversions()
            .check(self.row().id, if to == Mode::Cp { Capacity::Everything } else { Capacity::Strings }, TIMEOUT)
            .await;
        checked.err().map(|error| error.to_string())
    }

    async fn wait_for_pause(&self) {
        wait_until("the pause", || self.row().is_paused()).await;
    }

    /// Waits for the end, and returns the cause if it was cancelled.
    async fn end(&self) -> Option<String> {
        wait_until("the end of the conversion", || !self.row().is_converting()).await;
        self.cluster.wait_for_revision(newest_map(&self.cluster).revision).await;
        self.row().options.convert.last.expect("its end is recorded").cancelled
    }

    async fn write_until_done(&mut self) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while self.row().is_converting() && Instant::now() < deadline {
            self.write_rounds(1).await;
        }
        assert!(!self.row().is_converting(), "it does not end under writes: {:?}", self.row().options.convert);
        assert_eq!(self.end().await, None);
        self.assert_rows().await;
    }

    fn contents(&self, node: u64, keyspace: KeyspaceId) -> Contents {
        let node = &self.cluster.nodes[&node];
        let map = node.map();
        let mut contents = Contents::new();
        for row in map.shards_of(keyspace) {
            let store: Arc<dyn ChangeSource> = match node.replica(row.shard) {
                Some(replica) => replica.shard().clone(),
                None => node.replicas().ap_replica(row.shard).expect("every node holds it").shard().clone(),
            };
            let mut view = store.row_snapshot(&ScanRange::default(), 0).expect("it is readable");
            for row in view.next(usize::MAX, usize::MAX).expect("it is readable") {
                let generation = row.entry.generation().unwrap_or_default();
                let pages = view.pages(&row.key, generation, 0, usize::MAX).expect("it is readable");
                contents.insert(map.keyspaces[&keyspace].sharding.key(&row.key), (row.entry, pages));
            }
        }
        contents
    }

    /// Waits until every replica has exactly the expected values.
    async fn assert_rows(&self) {
        let values = |entry: Entry| match entry.crdt() {
            Some(state) => state.visible_values(entry.rule),
            None => entry.value.into_iter().collect(),
        };
        let deadline = Instant::now() + TIMEOUT;
        for id in self.cluster.nodes.keys() {
            let found = || -> BTreeMap<Bytes, Vec<Bytes>> {
                self.contents(*id, self.row().id).into_iter().map(|(key, (entry, _))| (key, values(entry))).collect()
            };
            while found() != self.expected && Instant::now() < deadline {
                sleep(STEP_DELAY).await;
            }
            assert_eq!(found(), self.expected, "on node {id}");
        }
    }

    async fn crash_and_start(&mut self, id: u64) {
        Box::pin(self.cluster.crash(id)).await;
        Box::pin(self.cluster.start(id)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn every_direction_keeps_each_acknowledged_write_and_its_expiry() {
    let mut fixture = Fixture::with_rows(hashed(Mode::Cp, 4)).await;
    fixture.write(put("kept", "1", Some(DAY_MS))).await;
    fixture.expected.insert("kept".into(), vec!["1".into()]);
    fixture.assert_rows().await;
    let expiry = |fixture: &Fixture| fixture.contents(1, fixture.row().id)[&Bytes::from("kept")].0.expires_ms;
    let before = expiry(&fixture);
    for spec in [ranged(Mode::Cp), hashed(Mode::Ap, 2), hashed(Mode::Ap, 5), ranged(Mode::Cp)] {
        let mode = spec.mode.unwrap();
        let (old_shard, _) = fixture.first_shard();
        assert_eq!(fixture.refusal(mode).await, None);
        fixture.begin(spec, 10 * SLOW).await;
        fixture.write_until_done().await;
        assert_eq!(fixture.row().mode, mode);
        assert_eq!(expiry(&fixture), before);
        for node in fixture.cluster.nodes.values() {
            assert!(node.replicator(old_shard).unwrap().check_feed().unwrap_err().is_paused());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn counter_counts_once_despite_lost_replies_and_becomes_an_integer() {
    let mut fixture = Fixture::empty(KeyspaceSpec { merge: Some(MergeRule::Counter), ..hashed(Mode::Ap, 3) }).await;
    for spec in [hashed(Mode::Ap, 2), hashed(Mode::Cp, 1)] {
        fixture.begin(spec, UNLIMITED).await;
        for round in 0..80 {
            fixture.cluster.network.lose_replies(MessageKind::Conversion, u32::from(round < 20));
            fixture.rounds += 1;
            for key in ["a", "b", "c", "d"] {
                fixture.write(increment(key, None)).await;
                fixture.expected.insert(key.into(), vec![fixture.rounds.to_string().into()]);
            }
            sleep(WRITE_INTERVAL).await;
        }
        assert_eq!(fixture.end().await, None);
        fixture.assert_rows().await;
    }
}

#[tokio::test(start_paused = true)]
async fn set_keeps_its_members() {
    let mut fixture = Fixture::empty(KeyspaceSpec { merge: Some(MergeRule::Set), ..hashed(Mode::Ap, 1) }).await;
    fixture.begin(hashed(Mode::Ap, 3), UNLIMITED).await;
    for round in 10..50 {
        fixture.rounds += 1;
        fixture.write(put("set", &round.to_string(), None)).await;
        fixture.expected.entry("set".into()).or_default().push(round.to_string().into());
        sleep(WRITE_INTERVAL).await;
    }
    assert_eq!(fixture.end().await, None);
    fixture.assert_rows().await;
}

fn page_edits(added: std::ops::Range<PageId>, removed: Vec<PageId>) -> PageEdits {
    PageEdits { added: added.map(|id| (id, vec![id as u8; 4 << 10].into())).collect(), removed }
}

#[tokio::test(start_paused = true)]
async fn stream_has_exactly_its_pages_after_edits_a_new_generation_and_a_crash() {
    let mut fixture = Fixture::empty(hashed(Mode::Cp, 1)).await;
    let source = fixture.row().id;
    assert!(fixture.put_stream(source, 7, page_edits(0..150, Vec::new())).await);
    fixture.begin(ranged(Mode::Cp), 128 << 10).await;
    sleep(Duration::from_secs(1)).await;
    fixture.crash_and_start(fixture.first_shard().1).await;
    fixture.write_rounds(1).await;
    assert!(fixture.put_stream(source, 8, page_edits(0..150, Vec::new())).await);
    let mut edits = 0;
    while fixture.row().is_converting() && edits < 600 {
        if fixture.put_stream(source, 8, page_edits(edits + 150..edits + 151, vec![edits])).await {
            edits += 1;
        }
        sleep(STEP_DELAY).await;
    }
    assert_eq!(fixture.end().await, None);
    let copied = fixture.contents(1, fixture.row().id);
    assert!(edits > 0 && copied == fixture.contents(1, source));
    assert_eq!(copied[&Bytes::from("stream")].1.len(), 150);
}

#[tokio::test(start_paused = true)]
async fn evictions_are_copied() {
    let fixture = Fixture::empty(hashed(Mode::Cp, 1)).await;
    configure(&fixture.cluster, bound(LIMIT)).await;
    let source = fixture.row().id;
    for number in 0..160 {
        if number == 80 {
            fixture.begin(hashed(Mode::Cp, 2), 32 << 10).await;
        }
        fixture.write(put(&format!("key{number}"), &"v".repeat(VALUE_BYTES), Some(3_600_000))).await;
        sleep(WRITE_INTERVAL).await;
    }
    assert!(fixture.row().is_converting() && evictions(&fixture.cluster)[0] > 0);
    // After the swap the target evicts by itself.
    let target = fixture.row().conversion_step().unwrap().target;
    fixture.cluster.network.delay_replies(MessageKind::Conversion, STEP_DELAY);
    fixture.wait_for_pause().await;
    let copied = fixture.contents(1, target);
    assert!(copied == fixture.contents(1, source));
    assert_eq!(fixture.end().await, None);
    assert_eq!(fixture.row().options.bound.bytes_max, LIMIT);
}

#[tokio::test(start_paused = true)]
async fn resharded_cache_evicts_short_lived_strings_but_no_lock() {
    let fixture = Fixture::empty(hashed(Mode::Cp, 2)).await;
    let ttl_ms = Some(240_000);
    fixture.write(put("old-lock", "token", ttl_ms)).await;
    configure(&fixture.cluster, bound(LIMIT)).await;
    let mut lock = put("new-lock", "token", ttl_ms);
    if let Operation::Put { condition, .. } = &mut lock.operations[0] {
        *condition = Condition::Absent;
    }
    fixture.write(lock).await;
    for number in 0..400 {
        if number == 150 {
            fixture.begin(hashed(Mode::Cp, 1), UNLIMITED).await;
            assert_eq!(fixture.end().await, None);
        }
        fixture.write(put(&format!("key{number}"), &"v".repeat(VALUE_BYTES), ttl_ms)).await;
        sleep(WRITE_INTERVAL).await;
    }
    let has = |key: &str| fixture.contents(1, fixture.row().id).contains_key(key.as_bytes());
    wait_until("the last write", || has("key399")).await;
    assert!(has("old-lock") && has("new-lock") && !has("key149"));
}

#[tokio::test(start_paused = true)]
async fn copier_continues_after_a_power_loss() {
    for (from, to) in [(Mode::Cp, Mode::Ap), (Mode::Ap, Mode::Cp)] {
        let mut fixture = Fixture::with_rows(hashed(from, 1)).await;
        fixture.begin(hashed(to, 3), SLOW).await;
        let target = fixture.row().conversion_step().unwrap().target;
        fixture.write_rounds(40).await;
        let (_, worker) = fixture.first_shard();
        fixture.cluster.crash(worker).await;
        fixture.write_rounds(20).await;
        let progress = current_node(&fixture.cluster).conversions().progress(fixture.row().id, TIMEOUT).await;
        assert!(progress.waits_for.contains(&format!("node {worker}")), "{progress:?}");
        fixture.cluster.start(worker).await;
        fixture.begin(hashed(to, 3), 100 * SLOW).await;
        fixture.write_until_done().await;
        assert_eq!(fixture.row().id, target);
    }
}

#[tokio::test(start_paused = true)]
async fn lost_checkpoint_brings_back_no_deleted_key() {
    for mode in [Mode::Cp, Mode::Ap] {
        let mut fixture = Fixture::with_rows(hashed(mode, 1)).await;
        fixture.begin(hashed(mode, 2), SLOW).await;
        let first_target = fixture.row().conversion_step().unwrap().target;
        let (shard, worker) = fixture.first_shard();
        sleep(Duration::from_secs(1)).await;
        wait_until("a copied row", || !fixture.contents(worker, first_target).is_empty()).await;
        let mut batch = Batch::new();
        batch.delete(ColumnFamily::Meta, meta_key(MetaKind::CopyCheckpoint, shard));
        fixture.cluster.engines[&worker].write(&batch).unwrap();
        fixture.cluster.engines[&worker].flush().unwrap();
        fixture.cluster.crash(worker).await;
        for key in std::mem::take(&mut fixture.expected).into_keys() {
            fixture.write(delete(std::str::from_utf8(&key).unwrap())).await;
        }
        fixture.write_rounds(3).await;
        fixture.cluster.start(worker).await;
        assert_eq!(fixture.end().await, None);
        fixture.assert_rows().await;
        assert!(fixture.row().id > first_target);
    }
}

#[tokio::test(start_paused = true)]
async fn conversion_outlasts_the_rebuild_of_the_copied_replica() {
    for mode in [Mode::Cp, Mode::Ap] {
        let mut fixture = Fixture::with_rows(hashed(mode, 1)).await;
        fixture.begin(hashed(mode, 2), SLOW).await;
        fixture.write_rounds(40).await;
        let source = fixture.row().id;
        let (_, worker) = fixture.first_shard();
        let [start, end] = [0x40, 0xc0].map(|byte| data_key(source, &[byte]));
        fixture.cluster.machines[&worker].engine.damage(ColumnFamily::Data, &start, &end);
        fixture.write_rounds(10).await;
        fixture.begin(hashed(mode, 2), 100 * SLOW).await;
        assert_eq!(fixture.end().await, None);
        fixture.assert_rows().await;
    }
}

#[tokio::test(start_paused = true)]
async fn lost_reply_to_any_call_of_the_driver_is_a_short_delay() {
    // The driver calls the two other nodes at once.
    for calls in (2..100).step_by(2) {
        let fixture = Fixture::empty(hashed(Mode::Cp, 1)).await;
        let network = &fixture.cluster.network;
        network.delay_replies(MessageKind::Conversion, STEP_DELAY);
        fixture.begin(hashed(Mode::Cp, 2), UNLIMITED).await;
        let has_ended = || !fixture.row().is_converting();
        wait_until("the call", || has_ended() || network.departed(MessageKind::Conversion) >= calls).await;
        if has_ended() {
            return;
        }
        network.lose_replies(MessageKind::Conversion, 1);
        let lost_at = Instant::now();
        assert_eq!(fixture.end().await, None);
        assert!(lost_at.elapsed() < TIMEOUT, "after {calls} calls");
    }
}

#[tokio::test(start_paused = true)]
async fn running_conversion_takes_a_new_rate_and_a_new_pause_limit() {
    let fixture = Fixture::empty(hashed(Mode::Cp, 1)).await;
    // At the first rate, this row is followed by a wait of ten minutes.
    fixture.write(put("large", &"v".repeat(600 * SLOW as usize), None)).await;
    fixture.cluster.network.delay_replies(MessageKind::Conversion, STEP_DELAY);
    let source = fixture.row().id;
    let spec = Box::new(hashed(Mode::Cp, 2));
    let begin = |rate, pause_ms_max| ConvertCommand::Begin { source, spec: spec.clone(), rate, pause_ms_max };
    fixture.command(begin(SLOW, 150)).await;
    sleep(TIMEOUT).await;
    fixture.command(begin(1 << 20, 0)).await;
    wait_until("a failed pause", || fixture.row().options.convert.conversion.unwrap().pauses > 1).await;
    fixture.command(begin(0, 5_000)).await;
    assert_eq!(fixture.end().await, None);
}

#[tokio::test(start_paused = true)]
async fn power_loss_of_any_node_at_each_step_of_the_pause_loses_nothing() {
    for victim in 1..=3 {
        let mut fixture = Fixture::with_rows(hashed(Mode::Cp, 3)).await;
        fixture.cluster.network.delay_replies(MessageKind::Conversion, STEP_DELAY);
        for steps in 0..3_u32 {
            for mode in [Mode::Ap, Mode::Cp] {
                fixture.begin(hashed(mode, 3), UNLIMITED).await;
                fixture.write_rounds(2).await;
                fixture.wait_for_pause().await;
                sleep(STEP_DELAY * steps + STEP_DELAY / 2).await;
                fixture.crash_and_start(victim).await;
                fixture.write_rounds(3).await;
                assert_eq!(fixture.end().await, None, "node {victim} after {steps} steps");
                fixture.assert_rows().await;
                // The next conversion needs all nodes to count as up.
                sleep(Duration::from_secs(2)).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn write_at_a_cut_off_replica_delays_the_swap_and_is_kept() {
    let mut fixture = Fixture::with_rows(hashed(Mode::Ap, 1)).await;
    let cut = fixture.first_shard().1 % 3 + 1;
    fixture.begin(hashed(Mode::Cp, 2), SLOW).await;
    sleep(Duration::from_secs(1)).await;
    fixture.cluster.network.cut(&[cut]);
    write_at(&fixture.cluster.nodes[&cut], put("lone", "1", None), WriteAck::One).await.unwrap().unwrap();
    fixture.expected.insert("lone".into(), vec!["1".into()]);
    sleep(2 * TIMEOUT).await;
    assert_eq!(fixture.row().options.convert.conversion.unwrap().pauses, 0);
    fixture.cluster.network.heal();
    assert_eq!(fixture.end().await, None);
    fixture.assert_rows().await;
}

#[tokio::test(start_paused = true)]
async fn cancel_after_the_close_reopens_the_source() {
    for mode in [Mode::Cp, Mode::Ap] {
        let mut fixture = Fixture::with_rows(hashed(mode, 1)).await;
        fixture.cluster.network.delay_replies(MessageKind::Conversion, STEP_DELAY);
        fixture.begin(hashed(mode, 2), UNLIMITED).await;
        let step = fixture.row().conversion_step().unwrap();
        fixture.wait_for_pause().await;
        sleep(STEP_DELAY).await;
        fixture.command(ConvertCommand::Cancel { first_target: step.target, why: "a test".to_owned() }).await;
        assert_eq!(fixture.end().await.as_deref(), Some("a test"));
        fixture.write_rounds(10).await;
        assert_eq!(fixture.row().id, step.source);
        // The checkpoint of the cancelled attempt is still there.
        fixture.begin(hashed(mode, 2), UNLIMITED).await;
        fixture.write_until_done().await;
    }
}

#[tokio::test(start_paused = true)]
async fn truncated_changelog_restarts_the_copy() {
    let mut fixture = Fixture::with_rows(hashed(Mode::Cp, 1)).await;
    fixture.begin(hashed(Mode::Ap, 1), SLOW).await;
    let first_target = fixture.row().conversion_step().unwrap().target;
    sleep(Duration::from_secs(2)).await;
    let (shard, worker) = fixture.first_shard();
    // The copier gets no acknowledgement, so its checkpoint stays behind.
    let other = worker % 3 + 1;
    fixture.cluster.stop(other).await;
    fixture.write_rounds(20).await;
    assert!(fixture.cluster.replica(worker, shard).shard().trim_changelog(0, 0).unwrap().changes > 0);
    fixture.cluster.stop(worker).await;
    fixture.cluster.start_all().await;
    assert_eq!(fixture.end().await, None);
    assert!(fixture.row().id > first_target);
    fixture.assert_rows().await;
}

#[tokio::test(start_paused = true)]
async fn obstacles_are_named_by_the_check_and_cancel_a_conversion() {
    let mut fixture = Fixture::with_rows(hashed(Mode::Cp, 2)).await;
    let source = fixture.row().id;
    assert!(fixture.put_stream(source, 7, page_edits(0..1, Vec::new())).await);
    assert_eq!(fixture.refusal(Mode::Cp).await, None);
    assert!(fixture.refusal(Mode::Ap).await.unwrap().contains("it has a stream"));
    fixture.begin(hashed(Mode::Ap, 1), UNLIMITED).await;
    assert!(fixture.end().await.unwrap().contains("it has a stream"));

    fixture.begin(hashed(Mode::Cp, 1), SLOW).await;
    fixture.cluster.nodes[&2].set_disk_full(Some("a test".to_owned()));
    assert!(fixture.end().await.unwrap().contains("the disk of node 2 is full"));
    fixture.cluster.nodes[&2].set_disk_full(None);

    let leases = fixture.cluster.nodes[&1].transactions().leases(source, WAIT_TIMEOUT);
    let lease = leases.grant(Lease { ttl_ms: DAY_MS, owner: None, scope: 0 }).await.unwrap();
    assert!(fixture.refusal(Mode::Cp).await.unwrap().contains("leases"));
    fixture.begin(hashed(Mode::Cp, 1), UNLIMITED).await;
    assert!(fixture.end().await.unwrap().contains("leases"));
    fixture.write_rounds(5).await;
    leases.revoke(lease.id).await.unwrap();

    fixture.cluster.stop(3).await;
    sleep(TIMEOUT).await;
    assert!(fixture.refusal(Mode::Cp).await.unwrap().contains("node 3"));
}

#[tokio::test(start_paused = true)]
async fn target_replica_that_loses_power_after_the_swap_has_every_row_at_its_start() {
    let mut fixture = Fixture::with_rows(hashed(Mode::Cp, 1)).await;
    fixture.cluster.network.delay_replies(MessageKind::Conversion, STEP_DELAY);
    fixture.begin(hashed(Mode::Cp, 2), UNLIMITED).await;
    fixture.write_until_done().await;
    let target = fixture.row().id;
    let sealed = fixture.row().options.convert.fence;
    for id in 1..=3 {
        let engine = fixture.cluster.machines[&id].engine.duplicate().open();
        for row in newest_map(&fixture.cluster).shards_of(target) {
            let flushed = CpShard::open(engine.clone(), ShardSpec { shard: row.shard, keyspace: target }).unwrap();
            assert_eq!(flushed.fence(), sealed, "shard {} on node {id}", row.shard);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn read_only_holds_everywhere_once_awaited_and_across_a_conversion() {
    let mut fixture = Fixture::with_rows(hashed(Mode::Cp, 2)).await;
    let set = |is_read_only| ConvertCommand::SetReadOnly { name: NAME.to_owned(), is_read_only };
    for mode in [Mode::Ap, Mode::Cp] {
        fixture.command(set(true)).await;
        fixture.cluster.nodes[&1].conversions().wait_for_fence(fixture.row().id, TIMEOUT).await.unwrap();
        for is_converted in [false, true] {
            if is_converted {
                fixture.begin(hashed(mode, 2), UNLIMITED).await;
                assert_eq!(fixture.end().await, None);
            }
            for node in fixture.cluster.nodes.values() {
                assert!(write_at(node, put("refused", "1", None), WriteAck::Quorum).await.unwrap().is_err());
            }
        }
        fixture.command(set(false)).await;
        fixture.write_rounds(2).await;
        fixture.assert_rows().await;
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_conversion_is_cancelled_and_predecessor_is_released_in_time() {
    let mut fixture = Fixture::with_rows(hashed(Mode::Cp, 1)).await;
    fixture.begin(hashed(Mode::Cp, 2), UNLIMITED).await;
    assert_eq!(fixture.end().await, None);
    fixture.begin(hashed(Mode::Cp, 1), SLOW).await;
    fixture.cluster.stop(3).await;
    sleep(Duration::from_millis(Predecessor::KEEP_MS) - WAIT_TIMEOUT / 2).await;
    assert!(fixture.end().await.unwrap().contains("no progress"));
    assert_eq!(fixture.row().options.convert.predecessors.len(), 1);
    wait_until("the release", || fixture.row().options.convert.predecessors.is_empty()).await;
}
