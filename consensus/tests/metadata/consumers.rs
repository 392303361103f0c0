//! Tests of delivery to consumers on whole nodes. The keyspace starts with the keys `a` to `z` in one shard.

use super::{
    commands::run_command,
    splits::{NAME, create_with_rows, current_node, move_replica, newest_map, split, write},
};
use crate::support::{Setup, TestCluster, WAIT_TIMEOUT, context, put, wait_until};
use kvorum_api::{
    Refused, ShardId, WriteError,
    consumer::{
        BacklogPolicy, Batch, ConsumerError, ConsumerId, ConsumerSpec, ConsumerState, Event, FetchOptions, ShardStatus,
        SinkKind, Start,
    },
};
use kvorum_consensus::{
    Node, Replicator as _,
    changes::consumer::SinkProblem,
    metadata::{ConsumerChange, ConsumerRequest, KeyspaceSpec, MetadataCommand},
    txn::{Action, Request, TxnError},
};
use kvorum_storage::{
    RequestId, WriteCommand,
    command::ChangeImages,
    cp_shard::suite::{apply_next, seal},
};
use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(10);

async fn start_cluster(configure: impl FnOnce(&mut TestCluster)) -> (TestCluster, ShardId) {
    let cluster = TestCluster::bootstrapped_with(Setup::Metadata(3), configure).await;
    let spec = KeyspaceSpec { images: Some(ChangeImages::New), ..KeyspaceSpec::default() };
    let shard = create_with_rows(&cluster, spec).await;
    (cluster, shard)
}

async fn change(cluster: &TestCluster, change: ConsumerChange) {
    let reply = run_command(current_node(cluster), MetadataCommand::Consumer(change)).await.expect("a valid change");
    cluster.wait_for_revision(reply.revision).await;
}

async fn create(cluster: &TestCluster, name: &str, configure: impl FnOnce(&mut ConsumerSpec)) -> ConsumerId {
    let mut spec = ConsumerSpec::new(name, NAME);
    configure(&mut spec);
    change(cluster, ConsumerChange::Create(ConsumerRequest::new(&spec, Some(SinkKind::Webhook)))).await;
    let id = newest_map(cluster).consumer(name).expect("it was just created").id;
    current_node(cluster).consumers().wait_until_open(id, TIMEOUT).await.expect("every shard has a leader");
    id
}

fn options(events_max: usize, wait: Duration) -> FetchOptions {
    let mut options = FetchOptions::default();
    options.events_max = events_max;
    options.wait = wait;
    options
}

async fn fetch(node: &Node, id: ConsumerId, events_max: usize, wait: Duration) -> Option<Batch> {
    node.consumers().fetch(id, options(events_max, wait)).await.expect("every shard answers")
}

async fn ack(node: &Node, batch: &Batch) -> bool {
    node.consumers().ack(&batch.token, TIMEOUT).await.expect("the shard answers")
}

/// Fetches and acknowledges small batches until none comes for three seconds.
async fn drain(cluster: &TestCluster, id: ConsumerId) -> Vec<Event> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut events = Vec::new();
    for node in cluster.nodes.values().cycle() {
        assert!(Instant::now() < deadline, "the consumer does not catch up");
        match node.consumers().fetch(id, options(4, 3 * SECOND)).await {
            Ok(Some(batch)) => {
                ack(node, &batch).await;
                events.extend(batch.events);
            }
            Ok(None) => break,
            Err(error) => assert!(matches!(error, ConsumerError::Read(_)), "{error}"),
        }
    }
    events
}

async fn status(cluster: &TestCluster, id: ConsumerId) -> Vec<ShardStatus> {
    current_node(cluster).consumers().status(id, TIMEOUT).await.expect("the consumer exists")
}

/// Each event as `key=value`.
fn texts(events: &[Event]) -> Vec<String> {
    let text = |event: &Event| {
        let value = &event.new.as_ref().expect("the tests only put").value;
        format!("{}={}", String::from_utf8_lossy(&event.key), String::from_utf8_lossy(value))
    };
    events.iter().map(text).collect()
}

/// A node that does not lead the shard.
async fn follower(cluster: &TestCluster, shard: ShardId) -> &Node {
    let leader = cluster.wait_for_leader(shard).await;
    &cluster.nodes[&(leader % 3 + 1)]
}

#[tokio::test(start_paused = true)]
async fn batch_is_leased_until_it_is_acknowledged_given_back_or_overdue() {
    let (cluster, shard) = start_cluster(|_| {}).await;
    let id = create(&cluster, "worker", |_| {}).await;
    for value in ["1", "2", "3"] {
        write(&cluster, "a", value).await;
    }
    let node = follower(&cluster, shard).await;
    let first = fetch(node, id, 2, Duration::ZERO).await.unwrap();
    assert_eq!(texts(&first.events), ["a=1", "a=2"]);
    for other in cluster.nodes.values() {
        assert_eq!(fetch(other, id, 2, Duration::ZERO).await, None);
    }
    assert!(node.consumers().nack(&first.token, TIMEOUT).await.unwrap());
    let second = fetch(node, id, 2, Duration::ZERO).await.unwrap();
    assert_eq!(second.events, first.events);
    assert!(node.consumers().extend(&second.token, 2 * SECOND, TIMEOUT).await.unwrap());
    let third = fetch(node, id, 1, TIMEOUT).await.unwrap();
    assert_eq!(texts(&third.events), ["a=1"]);
    assert!(!ack(node, &first).await && !ack(node, &second).await);
    assert!(ack(node, &third).await && ack(node, &third).await);
    let lagging = &status(&cluster, id).await[0];
    assert_eq!((lagging.state, lagging.lag_changes), (ConsumerState::Active, 2));
    assert!(lagging.lag_ms > 0);

    change(&cluster, ConsumerChange::SetPaused { id, is_paused: true }).await;
    assert_eq!(fetch(node, id, 2, SECOND).await, None);
    change(&cluster, ConsumerChange::SetPaused { id, is_paused: false }).await;
    assert_eq!(texts(&drain(&cluster, id).await), ["a=2", "a=3"]);

    change(&cluster, ConsumerChange::Drop { id }).await;
    let dropped = node.consumers().fetch(id, FetchOptions::default()).await;
    assert!(matches!(dropped, Err(ConsumerError::NotFound { .. })), "{dropped:?}");
    wait_until("the row is closed", || !cluster.replica(1, shard).shard().has_consumers()).await;
}

#[tokio::test(start_paused = true)]
async fn every_change_arrives_across_a_failover_and_moves() {
    let (mut cluster, shard) = start_cluster(|cluster| {
        cluster.limits.change_age_max = Duration::ZERO;
        cluster.limits.joining_log_bytes_max = 0;
    })
    .await;
    let id = create(&cluster, "worker", |_| {}).await;
    for value in 0..6 {
        write(&cluster, "a", &value.to_string()).await;
    }
    let node = follower(&cluster, shard).await;
    let logged = fetch(node, id, 2, SECOND).await.unwrap();
    assert!(ack(node, &logged).await);
    let leased = fetch(node, id, 2, SECOND).await.unwrap();
    sleep(SECOND).await;

    let leader = cluster.wait_for_leader(shard).await;
    cluster.crash(leader).await;
    write(&cluster, "a", "6").await;
    assert!(!ack(current_node(&cluster), &leased).await);
    cluster.start(leader).await;
    for from in 1..=3 {
        cluster.add_node((from + 3).into()).await;
        move_replica(&cluster, shard, from, from + 3).await;
    }
    let events = drain(&cluster, id).await;
    assert_eq!(texts(&events), ["a=2", "a=3", "a=4", "a=5", "a=6"]);
    assert_eq!(events[0].id(), leased.events[0].id());
}

#[tokio::test(start_paused = true)]
async fn waiting_fetch_wakes_on_commit_and_keeps_no_shard_awake() {
    let (cluster, shard) = start_cluster(|cluster| cluster.timing.hibernate_after = 2 * SECOND).await;
    let id = create(&cluster, "worker", |_| {}).await;
    let node = follower(&cluster, shard).await;
    let write_when_hibernated = async {
        cluster.wait_hibernated(shard).await;
        sleep(3 * SECOND).await;
        assert_eq!(status(&cluster, id).await[0].state, ConsumerState::Active);
        assert!(cluster.is_hibernated(shard));
        write(&cluster, "a", "1").await;
        Instant::now()
    };
    let wait = async { (fetch(node, id, 10, WAIT_TIMEOUT).await, Instant::now()) };
    let (written_at, (batch, fetched_at)) = tokio::join!(biased; write_when_hibernated, wait);
    // The clock is simulated, so only a timer could make it later.
    assert!(fetched_at < written_at + Duration::from_millis(50));
    let batch = batch.unwrap();
    assert_eq!(texts(&batch.events), ["a=1"]);

    let leader = cluster.wait_hibernated(shard).await;
    assert!(ack(node, &batch).await, "a lease outlasts hibernation");
    cluster.network.isolate(leader);
    wait_until("the leader knows that it is cut off", || cluster.nodes[&leader].cut_off_reason().is_some()).await;
    let cut_off = cluster.nodes[&leader].consumers().fetch(id, FetchOptions::default()).await;
    assert!(matches!(cut_off, Err(ConsumerError::Read(_))), "{cut_off:?}");
}

#[tokio::test(start_paused = true)]
async fn sink_backlog_keeps_its_shard_awake_and_shows_the_problem() {
    let (cluster, shard) = start_cluster(|cluster| cluster.timing.hibernate_after = 2 * SECOND).await;
    let id = create(&cluster, "hook", |spec| spec.sink = Some("hook".to_owned())).await;
    write(&cluster, "a", "1").await;
    sleep(15 * SECOND).await;
    let leader = cluster.leader(shard).expect("the shard is awake");
    for (number, node) in &cluster.nodes {
        assert_eq!(node.consumers().sink_shards().contains(&(id, shard)), *number == leader);
    }
    let worker = cluster.nodes[&leader].consumers();
    worker.report_sink(id, shard, Some(SinkProblem { is_stopped: false, message: "timed out".to_owned() }));
    worker.count_dead_letters(id, shard, 2);
    let remote = follower(&cluster, shard).await.consumers();
    let reported = remote.status(id, TIMEOUT).await.unwrap().remove(0);
    assert_eq!(reported.state, ConsumerState::Retrying);
    assert_eq!((reported.message.as_str(), reported.dead_letters, reported.lag_changes), ("timed out", 2, 1));
    assert!(remote.fetch_local(id, shard, FetchOptions::default()).await.is_err());

    let batch = worker.fetch_local(id, shard, FetchOptions::default()).await.unwrap().unwrap();
    assert!(worker.ack(&batch.token, TIMEOUT).await.unwrap());
    cluster.wait_hibernated(shard).await;
    assert_eq!(worker.sink_shards(), [(id, shard)]);
    assert_eq!(worker.local_status().await[0].1.lag_changes, 0);
}

#[tokio::test(start_paused = true)]
async fn full_backlog_loses_only_the_consumer_that_wants_it() {
    let (cluster, shard) = start_cluster(|cluster| cluster.limits.change_bytes_max = 16 << 10).await;
    let all = create(&cluster, "all", |spec| spec.on_full = Some(BacklogPolicy::Lose)).await;
    let narrow = create(&cluster, "narrow", |spec| spec.prefix = "z".into()).await;
    for _ in 0..10 {
        write(&cluster, "a", &"x".repeat(2_000)).await;
        sleep(SECOND).await;
    }
    write(&cluster, "z", "1").await;
    assert_eq!(texts(&drain(&cluster, narrow).await), ["z=1"]);
    let lost = current_node(&cluster).consumers().fetch(all, FetchOptions::default()).await;
    assert_eq!(lost, Err(ConsumerError::Lost { name: "all".to_owned(), shard }));

    let children = split(&cluster, shard, "m").await;
    wait_until("the parent is finished", || !cluster.replica(1, shard).shard().has_consumers()).await;
    let states: Vec<_> = status(&cluster, all).await.iter().map(|status| (status.shard, status.state)).collect();
    assert_eq!(states, children.map(|child| (child, ConsumerState::Lost)));

    change(&cluster, ConsumerChange::Reset { id: all, start: Start::Initial }).await;
    let rows = drain(&cluster, all).await;
    assert_eq!(rows.len(), 26);
    assert!(rows.iter().all(Event::is_initial));
}

#[tokio::test(start_paused = true)]
async fn full_backlog_refuses_writes_until_it_is_acknowledged() {
    let (cluster, shard) = start_cluster(|cluster| cluster.limits.change_bytes_max = 16 << 10).await;
    let id = create(&cluster, "worker", |spec| spec.on_full = Some(BacklogPolicy::Refuse)).await;
    write(&cluster, "a", &"x".repeat(20_000)).await;
    sleep(2 * SECOND).await;
    let leader = cluster.wait_for_leader(shard).await;
    let is_full = |error: &WriteError| match error {
        WriteError::Refused(refused) => matches!(refused, Refused::BacklogFull { .. }),
        _ => false,
    };
    let refused = cluster.put(leader, shard, "b", "1").await.unwrap_err();
    assert!(is_full(&refused), "{refused}");
    let keyspace = newest_map(&cluster).shards[&shard].keyspace;
    let actions = vec![(keyspace, Action::Write(put("b", "2", None).operations.remove(0), None))];
    let request = Request { actions, ..Request::default() };
    let refused = follower(&cluster, shard).await.transactions().transact(request, TIMEOUT).await.unwrap_err();
    assert!(matches!(&refused, TxnError::Write(error) if is_full(error)), "{refused}");
    assert_eq!(status(&cluster, id).await[0].state, ConsumerState::Full);

    assert_eq!(drain(&cluster, id).await.len(), 1);
    cluster.put(leader, shard, "b", "3").await.unwrap();
    assert_eq!(texts(&drain(&cluster, id).await), ["b=3"]);
}

#[tokio::test(start_paused = true)]
async fn full_backlog_hides_no_outcome() {
    let (cluster, parent) = start_cluster(|cluster| cluster.limits.change_bytes_max = 16 << 10).await;
    let [low, _] = split(&cluster, parent, "m").await;
    create(&cluster, "worker", |spec| spec.on_full = Some(BacklogPolicy::Refuse)).await;
    let node = current_node(&cluster);
    let keyspace = newest_map(&cluster).shards[&low].keyspace;
    let first_sent = node.stamp();
    let id = |client| Some(RequestId { client, sequence: 1, first_sent, lowest_unanswered: 1 });
    let command = WriteCommand { request: id(1), ..put("b", "1", None) };
    let leader = cluster.wait_for_leader(low).await;
    let written = cluster.replica(leader, low).write(command.clone(), context(5_000)).await.unwrap();
    let transact = |client| {
        let action = |key| (keyspace, Action::Write(put(key, &"x".repeat(20_000), None).operations.remove(0), None));
        let request = Request { id: id(client), actions: vec![action("a"), action("z")], ..Request::default() };
        node.transactions().transact(request, TIMEOUT)
    };
    // It fills the backlog itself.
    let first = transact(2).await.unwrap();
    sleep(2 * SECOND).await;

    let refused = transact(3).await.unwrap_err();
    let TxnError::Write(WriteError::Refused(refusal)) = &refused else { panic!("{refused}") };
    assert!(matches!(refusal, Refused::BacklogFull { .. }), "{refusal}");
    let again = transact(2).await.unwrap();
    assert_eq!((again.repeated, again.version), (true, first.version));
    let leader = cluster.wait_for_leader(low).await;
    let again = cluster.replica(leader, low).write(command, context(5_000)).await.unwrap();
    assert_eq!(again.receipt.version, written.receipt.version);
    assert!(again.receipt.position.index >= written.receipt.position.index);
}

#[tokio::test(start_paused = true)]
async fn children_deliver_after_their_parents() {
    let (cluster, parent) = start_cluster(|_| {}).await;
    let id = create(&cluster, "worker", |spec| spec.start = Start::Initial).await;
    let node = current_node(&cluster).clone();
    let scanned = fetch(&node, id, 3, SECOND).await.unwrap();
    assert!(ack(&node, &scanned).await);
    let leased = fetch(&node, id, 3, SECOND).await.unwrap();
    assert!(node.consumers().extend(&leased.token, 10 * WAIT_TIMEOUT, TIMEOUT).await.unwrap());

    let [low, _] = split(&cluster, parent, "m").await;
    write(&cluster, "d", "1").await;
    write(&cluster, "x", "1").await;
    split(&cluster, low, "f").await;
    write(&cluster, "d", "2").await;
    write(&cluster, "h", "2").await;
    assert_eq!(fetch(&node, id, 3, 3 * SECOND).await, None, "rows of the parent are still leased");
    let statuses = status(&cluster, id).await;
    assert_eq!(statuses.iter().filter(|status| status.state == ConsumerState::Waiting).count(), 4, "{statuses:?}");
    assert!(ack(&node, &leased).await);

    let events = [scanned.events, leased.events, drain(&cluster, id).await].concat();
    let mut newest = BTreeMap::new();
    for event in &events {
        let before = newest.insert(event.key.clone(), event.clone());
        assert!(before.is_none_or(|before| before.version <= event.version), "{:?}", texts(&events));
    }
    let last = texts(&newest.into_values().collect::<Vec<_>>());
    assert_eq!(last.len(), 26);
    assert_eq!(last.iter().filter(|text| !text.ends_with("=old")).collect::<Vec<_>>(), ["d=2", "h=2", "x=1"]);
    assert!(texts(&events).contains(&"d=1".to_owned()));
    let statuses = status(&cluster, id).await;
    assert_eq!(statuses.len(), 3, "{statuses:?}");
    assert!(statuses.iter().all(|status| status.state == ConsumerState::Active && status.lag_changes == 0));
}

#[tokio::test(start_paused = true)]
async fn retired_parent_stays_until_its_consumer_has_finished() {
    let (mut cluster, parent) = start_cluster(|cluster| cluster.limits.change_age_max = SECOND).await;
    let id = create(&cluster, "worker", |_| {}).await;
    write(&cluster, "a", "1").await;
    split(&cluster, parent, "m").await;
    write(&cluster, "a", "2").await;
    for node in 1..=3 {
        cluster.stop(node).await;
    }
    sleep(2_000 * SECOND).await;
    cluster.start_all().await;
    sleep(10 * SECOND).await;
    assert!(newest_map(&cluster).shards.contains_key(&parent));
    assert_eq!(texts(&drain(&cluster, id).await), ["a=1", "a=2"]);
    wait_until("the parent is removed", || !newest_map(&cluster).shards.contains_key(&parent)).await;
}

/// Waits until the consumer is marked lost without a fetch, and checks that a fetch reports it.
async fn expect_lost(cluster: &TestCluster, shard: ShardId, id: ConsumerId) {
    let is_lost = |node: &u64| {
        let table = cluster.replica(*node, shard).shard().consumers();
        table.get(&id.0).is_some_and(|row| row.lost.is_some())
    };
    wait_until("the consumer is lost", || cluster.nodes.keys().any(is_lost)).await;
    let lost = current_node(cluster).consumers().fetch(id, options(1, TIMEOUT)).await;
    assert!(matches!(lost, Err(ConsumerError::Lost { .. })), "{lost:?}");
}

#[tokio::test(start_paused = true)]
async fn failover_does_not_move_the_start_of_a_run_from_begin() {
    let (mut cluster, shard) = start_cluster(|_| {}).await;
    wait_until("every replica has the rows", || cluster.is_converged(shard)).await;
    let first = cluster.wait_for_leader(shard).await;
    for node in (1..=3).filter(|node| *node != first) {
        assert_eq!(cluster.replica(node, shard).shard().trim_changelog(0, 0).unwrap().changes, 26);
    }
    let id = create(&cluster, "worker", |spec| spec.start = Start::Begin).await;
    cluster.crash(first).await;
    write(&cluster, "a", "1").await;
    expect_lost(&cluster, shard, id).await;

    change(&cluster, ConsumerChange::Reset { id, start: Start::Begin }).await;
    current_node(&cluster).consumers().wait_until_open(id, TIMEOUT).await.unwrap();
    let second = cluster.wait_for_leader(shard).await;
    cluster.start(first).await;
    cluster.crash(second).await;
    write(&cluster, "a", "2").await;
    assert_eq!(texts(&drain(&cluster, id).await), ["a=1", "a=2"]);
}

#[tokio::test(start_paused = true)]
async fn full_disk_drops_a_backlog_and_loses_its_consumer_only_on_the_leader() {
    let (cluster, shard) = start_cluster(|cluster| cluster.timing.hibernate_after = 2 * SECOND).await;
    let behind = create(&cluster, "behind", |spec| spec.on_full = Some(BacklogPolicy::Lose)).await;
    let refusing = create(&cluster, "refusing", |spec| {
        spec.on_full = Some(BacklogPolicy::Refuse);
        spec.prefix = "z".into();
    })
    .await;
    for _ in 0..17 {
        write(&cluster, "a", &"x".repeat(1_000_000)).await;
    }
    write(&cluster, "z", "1").await;
    let leader = cluster.wait_hibernated(shard).await;
    let fits = |node: u64| cluster.replica(node, shard).shard().state().change_bytes <= 16 << 20;
    let fill = |node: u64| cluster.nodes[&node].set_disk_full(Some("a test fills it".to_owned()));
    for follower in (1..=3).filter(|node| *node != leader) {
        assert!(!fits(follower));
        fill(follower);
        wait_until("the follower has trimmed the backlog", || fits(follower)).await;
    }
    let kept = &status(&cluster, behind).await[0];
    assert_eq!((kept.state, kept.lag_changes), (ConsumerState::Active, 18));
    assert!(!fits(leader));

    fill(leader);
    expect_lost(&cluster, shard, behind).await;
    assert!(fits(leader));
    assert_eq!(texts(&drain(&cluster, refusing).await), ["z=1"]);
}

#[tokio::test(start_paused = true)]
async fn scan_page_that_was_read_across_a_seal_is_not_handed_out() {
    let (cluster, shard) = start_cluster(|_| {}).await;
    let id = create(&cluster, "worker", |spec| spec.start = Start::Initial).await;
    let leader = cluster.wait_for_leader(shard).await;
    let worker = cluster.nodes[&leader].consumers();
    let page = worker.fetch_local(id, shard, options(3, Duration::ZERO)).await.unwrap().unwrap();
    assert!(worker.nack(&page.token, TIMEOUT).await.unwrap());

    // A simulated node reads without yielding, so the seal bypasses the log to come right after the read's view.
    let store = cluster.replica(leader, shard).shard().clone();
    cluster.engines[&leader].after_read(move || {
        apply_next(&store, store.state().logged_time_ms, vec![seal("m", 1_000)]);
    });
    let fetched = worker.fetch_local(id, shard, options(3, Duration::ZERO)).await;
    assert!(cluster.replica(leader, shard).shard().sealed().is_some());
    assert_eq!(fetched, Ok(None), "the children deliver these rows, and may have newer ones");
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_does_not_extend_a_lease() {
    let (cluster, shard) = start_cluster(|_| {}).await;
    let id = create(&cluster, "worker", |_| {}).await;
    write(&cluster, "a", "1").await;
    let leader = cluster.wait_for_leader(shard).await;
    let deposed = &cluster.nodes[&leader];
    let batch = fetch(deposed, id, 1, SECOND).await.unwrap();
    cluster.network.isolate(leader);
    // It still regards itself as the leader.
    let extended = deposed.consumers().extend(&batch.token, WAIT_TIMEOUT, SECOND).await;
    assert!(matches!(extended, Err(ConsumerError::Read(_))), "{extended:?}");

    wait_until("another leader", || cluster.leader(shard).is_some_and(|node| node != leader)).await;
    let successor = &cluster.nodes[&cluster.wait_for_leader(shard).await];
    let repeated = fetch(successor, id, 1, TIMEOUT).await.unwrap();
    assert_eq!(repeated.events, batch.events);
    cluster.network.heal();
    assert_eq!(deposed.consumers().extend(&batch.token, WAIT_TIMEOUT, TIMEOUT).await, Ok(false));
}

/// Fetches a page of the scan on `node`, whose clock shows the time `due` when the read ends.
async fn fetch_at(
    cluster: &TestCluster,
    node: u64,
    id: ConsumerId,
    shard: ShardId,
    rows: usize,
    due: Instant,
) -> Batch {
    let ahead_ms = cluster.machines[&node].ahead_ms.clone();
    cluster.engines[&node].after_read(move || {
        assert!(Instant::now() < due, "the failover took too long for this schedule");
        ahead_ms.store((due - Instant::now()).as_millis() as i64, Ordering::SeqCst);
    });
    let fetched = cluster.nodes[&node].consumers().fetch_local(id, shard, options(rows, Duration::ZERO)).await;
    cluster.machines[&node].ahead_ms.store(0, Ordering::SeqCst);
    fetched.expect("the node leads").expect("the scan has rows")
}

#[tokio::test(start_paused = true)]
async fn token_of_a_deposed_leader_is_stale_although_both_leased_in_the_same_millisecond() {
    let (cluster, shard) = start_cluster(|cluster| {
        cluster.timing.heartbeat = Duration::from_millis(50);
        cluster.timing.election_min = Duration::from_millis(200);
        cluster.timing.election_max = Duration::from_millis(300);
        // The clocks may then jump by more than the failover takes.
        cluster.timing.clock_offset_max = SECOND;
    })
    .await;
    let id = create(&cluster, "worker", |spec| spec.start = Start::Initial).await;
    let deposed = cluster.wait_for_leader(shard).await;
    let due = Instant::now() + Duration::from_millis(900);
    let short = fetch_at(&cluster, deposed, id, shard, 3, due).await;
    cluster.network.isolate(deposed);
    wait_until("another leader", || cluster.leader(shard).is_some_and(|node| node != deposed)).await;
    let successor = cluster.wait_for_leader(shard).await;
    let long = fetch_at(&cluster, successor, id, shard, 10, due).await;
    cluster.network.heal();

    let node = &cluster.nodes[&successor];
    assert!(!ack(node, &short).await, "it would also acknowledge seven rows that its worker has not seen");
    assert!(node.consumers().nack(&long.token, TIMEOUT).await.unwrap());
    assert_eq!(drain(&cluster, id).await.len(), 26);
}

#[tokio::test(start_paused = true)]
async fn lease_and_acknowledgement_outlast_hibernation() {
    let (cluster, shard) = start_cluster(|cluster| cluster.timing.hibernate_after = 2 * SECOND).await;
    let id = create(&cluster, "worker", |_| {}).await;
    write(&cluster, "a", "1").await;
    let node = follower(&cluster, shard).await;
    let batch = fetch(node, id, 2, SECOND).await.unwrap();
    assert!(node.consumers().extend(&batch.token, 120 * SECOND, TIMEOUT).await.unwrap());
    cluster.wait_hibernated(shard).await;
    write(&cluster, "a", "2").await;
    assert_eq!(fetch(node, id, 2, SECOND).await, None, "the first batch is still leased");
    cluster.wait_hibernated(shard).await;
    assert!(ack(node, &batch).await);
    assert_eq!(texts(&drain(&cluster, id).await), ["a=2"]);
}
