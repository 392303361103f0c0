//! Requests that are repeated after their keyspace was converted, or became read-only or full.

use crate::{
    metadata::commands::run_command,
    support::{Setup, TestCluster, context, wait_until},
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, Mode, PlacementRange, Refused, Sharding, Stamp, WriteError};
use kvorum_consensus::{
    Replicator as _,
    metadata::{ConvertCommand, KeyspaceSpec, MetadataCommand, ShardStage},
    txn::{Action, Cause, Note, Reply, Request, Transactions, TxnError, needs_recall},
};
use kvorum_storage::{Condition, Operation, Outcome, RequestId, WriteCommand, command::Previous};
use std::{sync::Arc, time::Duration};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Two keyspaces, each of which begins with two shards that meet at `m`.
struct Fixture(TestCluster);

impl Fixture {
    async fn new() -> Self {
        let fixture = Fixture(TestCluster::bootstrapped(Setup::Metadata(3)).await);
        for name in ["first", "second"] {
            let spec = KeyspaceSpec { split_at: vec!["m".into()], ..KeyspaceSpec::default() };
            let create = MetadataCommand::CreateKeyspace { name: name.to_owned(), spec };
            run_command(&fixture.0.nodes[&1], create).await.expect("a new name");
            fixture.wait_for(name, None).await;
        }
        fixture
    }

    /// Waits until every node knows the name as a ready keyspace other than `old`.
    async fn wait_for(&self, name: &str, old: Option<KeyspaceId>) {
        wait_until("the keyspace is ready", || {
            self.0.nodes.values().map(|node| node.metadata().routing_map()).all(|map| {
                let is_ready = |id| map.shards_of(id).iter().all(|row| row.stage == ShardStage::Ready);
                map.keyspace(name).is_some_and(|row| Some(row.id) != old && is_ready(row.id))
            })
        })
        .await;
    }

    fn id(&self, name: &str) -> KeyspaceId {
        self.0.nodes[&1].metadata().routing_map().keyspace(name).expect("it exists").id
    }

    async fn convert(&self, name: &str, mode: Mode, shards: u32) {
        let source = self.id(name);
        let sharding = Some(Sharding::Hash);
        let spec =
            Box::new(KeyspaceSpec { mode: Some(mode), sharding, shards: Some(shards), ..KeyspaceSpec::default() });
        let begin = ConvertCommand::Begin { source, spec, rate: 0, pause_ms_max: 0 };
        run_command(&self.0.nodes[&1], MetadataCommand::Convert(begin)).await.expect("it can be converted");
        self.wait_for(name, Some(source)).await;
    }

    fn service(&self) -> &Transactions {
        self.0.nodes[&1].transactions()
    }

    fn request_id(&self, client: u128, sequence: u64) -> RequestId {
        RequestId { client, sequence, first_sent: self.0.nodes[&1].stamp(), lowest_unanswered: sequence }
    }

    async fn transact(&self, id: Option<RequestId>, actions: Vec<(&str, Action)>) -> Reply {
        let actions = actions.into_iter().map(|(name, action)| (self.id(name), action)).collect();
        self.service().transact(Request { id, actions, ..Request::default() }, TIMEOUT).await.expect("an outcome")
    }

    /// Commits a note with an increment of its key. If it is refused, returns the body that is stored instead.
    async fn note(&self, request: RequestId, body: &'static str) -> Result<Option<i64>, Option<Bytes>> {
        let note = Action::Note(Arc::new(Note { key: "z".into(), request, body: body.into() }));
        match self.transact(None, vec![("first", count("z")), ("first", note)]).await.results {
            Ok(results) => Ok(results[0].number),
            Err(failure) => {
                assert_eq!((failure.at, failure.cause), (1, Cause::Condition));
                Err(if let Previous::Found(entry) = failure.found { entry.value } else { None })
            }
        }
    }
}

fn increment(key: Bytes) -> Operation {
    Operation::Increment { key, delta: 1, return_previous: false }
}

/// Increments a key on each side of `m`.
fn batch(id: RequestId, sharding: Sharding) -> WriteCommand {
    let operations = ["a", "z"].map(|key| increment(sharding.placement_key(&Bytes::from(key))));
    WriteCommand { request: Some(id), principal: None, operations: operations.into() }
}

fn count(key: &'static str) -> Action {
    Action::Write(increment(key.into()), None)
}

#[tokio::test(start_paused = true)]
async fn transaction_commits_once_whichever_of_its_keyspaces_is_resharded() {
    let fixture = Fixture::new().await;
    let actions = || vec![("second", count("z")), ("first", count("a")), ("second", count("a"))];
    let id = Some(fixture.request_id(1, 5));
    let unsent = Some(fixture.request_id(2, 5));
    let first = fixture.transact(id, actions()).await;
    for (name, shards) in [("first", 2), ("second", 3), ("second", 1)] {
        fixture.convert(name, Mode::Cp, shards).await;
        let again = fixture.transact(id, actions()).await;
        assert!(again.repeated, "after a conversion of {name}");
        assert_eq!((again.version, &again.results), (first.version, &first.results));
        assert!(again.sessions.iter().all(|token| !token.shards.is_empty()));
    }
    let results = fixture.transact(unsent, actions()).await.results.unwrap();
    assert!(results.iter().all(|result| result.number == Some(2)), "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn transaction_that_a_fast_clock_has_stamped_commits_once() {
    let fixture = Fixture::new().await;
    let mut id = fixture.request_id(1, 5);
    id.first_sent = Stamp::from_ms(id.first_sent.ms() + 300_000);
    let first = fixture.transact(Some(id), vec![("first", count("a"))]).await;
    for mode in [Mode::Ap, Mode::Cp] {
        fixture.convert("first", mode, 2).await;
    }
    assert_eq!(fixture.transact(Some(id), vec![("first", count("a"))]).await.results, first.results);
}

#[tokio::test(start_paused = true)]
async fn batch_that_a_fast_clock_has_stamped_is_recalled_by_one_shard() {
    let fixture = Fixture::new().await;
    let mut id = fixture.request_id(1, 5);
    id.first_sent = Stamp::from_ms(id.first_sent.ms() + 300_000);
    fixture.service().write_batch(fixture.id("first"), batch(id, Sharding::Range), context(20_000)).await.unwrap();
    fixture.convert("first", Mode::Cp, 1).await;

    let map = fixture.0.nodes[&1].metadata().routing_map();
    let row = map.keyspace("first").unwrap();
    let later = RequestId { first_sent: Stamp::from_ms(id.first_sent.ms() + 1), ..id };
    assert!(needs_recall(row, Some(&id)) && !needs_recall(row, Some(&later)));
    assert!(fixture.service().recall_write(row.id, &batch(id, Sharding::Hash), TIMEOUT).await.unwrap().is_some());
    assert!(fixture.transact(None, vec![("first", count("a"))]).await.version.unwrap().stamp < id.first_sent);
}

/// An idempotency key is a client with one request, whose `first_sent` is that of the latest attempt.
#[tokio::test(start_paused = true)]
async fn only_a_known_idempotency_key_needs_the_old_shard() {
    let mut fixture = Fixture::new().await;
    let spec = KeyspaceSpec { replicas: Some(1), ..KeyspaceSpec::default() };
    let create = MetadataCommand::CreateKeyspace { name: "lone".to_owned(), spec };
    run_command(&fixture.0.nodes[&1], create).await.unwrap();
    fixture.wait_for("lone", None).await;
    fixture.transact(Some(fixture.request_id(1, 1)), vec![("lone", count("a"))]).await;
    let source = fixture.id("lone");
    let holder = fixture.0.nodes[&1].map().shards_of(source)[0].replicas[0].node.0;
    let spec = Box::new(KeyspaceSpec { replicas: Some(3), ..KeyspaceSpec::default() });
    let begin = ConvertCommand::Begin { source, spec, rate: 0, pause_ms_max: 0 };
    run_command(&fixture.0.nodes[&1], MetadataCommand::Convert(begin)).await.unwrap();
    fixture.wait_for("lone", Some(source)).await;
    let target = fixture.id("lone");

    fixture.0.crash(holder).await;
    let asked = holder % 3 + 1;
    // After its restart, the node can get the list only from the third node.
    fixture.0.crash(asked).await;
    let node = fixture.0.start(asked).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    let send = async |client| {
        let id = RequestId { client, sequence: 1, first_sent: node.stamp(), lowest_unanswered: 1 };
        let request = Request { id: Some(id), actions: vec![(target, count("a"))], ..Request::default() };
        node.transactions().transact(request, TIMEOUT).await
    };
    assert_eq!(send(2).await.unwrap().results.unwrap()[0].number, Some(2));
    let refused = send(1).await.unwrap_err().to_string();
    assert!(refused.contains("before its keyspace was converted"), "{refused}");
    fixture.0.start(holder).await;
    assert!(send(1).await.unwrap().repeated);
}

#[tokio::test(start_paused = true)]
async fn note_is_stored_once_across_conversions() {
    let fixture = Fixture::new().await;
    let answered = fixture.request_id(1, 5);
    let superseded = fixture.request_id(1, 4);
    let cancelled = fixture.request_id(2, 5);
    let late = fixture.request_id(3, 5);
    assert_eq!(fixture.note(answered, "replies").await, Ok(Some(1)));
    assert_eq!(fixture.note(cancelled, "").await, Ok(Some(2)));

    fixture.convert("first", Mode::Cp, 3).await;
    assert_eq!(fixture.note(answered, "").await, Err(Some("replies".into())));
    assert_eq!(fixture.note(cancelled, "replies").await, Err(Some(Bytes::new())));
    assert_eq!(fixture.note(superseded, "replies").await, Err(None));
    assert_eq!(fixture.note(late, "later").await, Ok(Some(3)));

    fixture.convert("first", Mode::Ap, 1).await;
    for (request, body) in [(answered, Some("replies")), (late, Some("later")), (superseded, None)] {
        let note = Note { key: "z".into(), request, body: Bytes::new() };
        assert_eq!(fixture.service().recall_note(fixture.id("first"), &note, TIMEOUT).await, body.map(Bytes::from));
    }
}

#[tokio::test(start_paused = true)]
async fn write_is_recalled_in_both_modes() {
    let fixture = Fixture::new().await;
    let key = Bytes::from("z");
    let command = |id, sharding: Sharding| WriteCommand {
        request: Some(id),
        principal: None,
        operations: vec![increment(sharding.placement_key(&key))],
    };
    let [expired, sent, unsent] = [4, 5, 6].map(|sequence| fixture.request_id(1, sequence));
    let shard = fixture.0.nodes[&1].map().shard_of(fixture.id("first"), &key).unwrap().shard;
    let leader = fixture.0.replica(fixture.0.wait_for_leader(shard).await, shard);
    let written = leader.write(command(sent, Sharding::Range), context(5_000)).await.unwrap();
    for mode in [Mode::Cp, Mode::Ap] {
        fixture.convert("first", mode, 2).await;
        let keyspace = fixture.id("first");
        let service = fixture.service();
        let again = service.recall_write(keyspace, &command(sent, Sharding::Hash), TIMEOUT).await.unwrap().unwrap();
        assert!(matches!(again.outcome, Outcome::Written { applied: true, repeated: true, .. }));
        assert_eq!((again.receipt.mode, again.receipt.version), (mode, written.receipt.version));
        assert!(service.recall_write(keyspace, &command(unsent, Sharding::Hash), TIMEOUT).await.unwrap().is_none());
        let refused = service.recall_write(keyspace, &command(expired, Sharding::Hash), TIMEOUT).await;
        assert!(matches!(refused, Err(WriteError::RequestIdExpired { .. })));
    }
}

#[tokio::test(start_paused = true)]
async fn old_keyspace_id_is_a_pause_and_an_old_range_check_a_conflict() {
    let fixture = Fixture::new().await;
    let old = fixture.id("first");
    fixture.transact(None, vec![("first", count("a"))]).await;
    let scanned = fixture.transact(None, vec![("first", Action::Scan(PlacementRange::all(), 0))]).await;
    let check = scanned.results.unwrap().remove(0).range_check.unwrap();
    fixture.convert("first", Mode::Cp, 2).await;

    let request = Request { actions: vec![(old, count("a"))], ..Request::default() };
    let error = fixture.service().transact(request, TIMEOUT).await.unwrap_err();
    assert!(matches!(&error, TxnError::Write(error) if error.is_paused()), "{error}");
    let checked = fixture.transact(None, vec![("first", Action::CheckRange(check)), ("first", count("a"))]).await;
    assert_eq!(checked.results.unwrap_err().cause, Cause::Condition);
}

#[tokio::test(start_paused = true)]
async fn read_only_participant_hides_no_outcome() {
    let fixture = Fixture::new().await;
    let keyspace = fixture.id("first");
    let actions = || vec![("first", count("a")), ("second", count("a"))];
    let write = |id| fixture.service().write_batch(keyspace, batch(id, Sharding::Range), context(20_000));
    let [transaction, sent, unsent] = [1, 2, 3].map(|client| fixture.request_id(client, 5));
    let first = fixture.transact(Some(transaction), actions()).await;
    let written = write(sent).await.unwrap();
    let set = ConvertCommand::SetReadOnly { name: "first".to_owned(), is_read_only: true };
    let node = &fixture.0.nodes[&1];
    fixture.0.wait_for_revision(run_command(node, MetadataCommand::Convert(set)).await.unwrap().revision).await;
    node.conversions().wait_for_fence(keyspace, TIMEOUT).await.unwrap();

    let again = fixture.transact(Some(transaction), actions()).await;
    assert_eq!((again.repeated, again.version, &again.results), (true, first.version, &first.results));
    assert_eq!(write(sent).await.unwrap().receipt.version, written.receipt.version);
    assert_eq!(write(unsent).await.err(), Some(WriteError::from(Refused::ReadOnly)));
}

#[tokio::test(start_paused = true)]
async fn full_disks_hide_no_outcome() {
    let fixture = Fixture::new().await;
    let keyspace = fixture.id("first");
    // Refused by the only shard, by a participant, by several, and by the primary alone.
    let transactions = || {
        let delete = Operation::Delete { key: "b".into(), condition: Condition::Always, return_previous: false };
        [
            vec![("first", count("a"))],
            vec![("first", count("a")), ("first", count("z"))],
            vec![("first", count("a")), ("first", count("z")), ("second", count("a"))],
            vec![("first", Action::Write(delete, None)), ("first", count("z"))],
        ]
    };
    let mut committed = Vec::new();
    for (client, actions) in (10..).zip(transactions()) {
        let id = Some(fixture.request_id(client, 5));
        committed.push((id, fixture.transact(id, actions).await));
    }
    let write = |id| fixture.service().write_batch(keyspace, batch(id, Sharding::Range), context(20_000));
    let [sent, unsent] = [1, 2].map(|client| fixture.request_id(client, 5));
    let written = write(sent).await.unwrap();
    for node in fixture.0.nodes.values() {
        node.set_disk_full(Some("no space".to_owned()));
    }

    assert!(matches!(write(unsent).await, Err(WriteError::DiskFull { .. })));
    assert_eq!(write(sent).await.unwrap().receipt.version, written.receipt.version);
    for ((id, first), actions) in committed.into_iter().zip(transactions()) {
        let again = fixture.transact(id, actions).await;
        assert_eq!((again.repeated, again.version, &again.results), (true, first.version, &first.results));
    }
}
