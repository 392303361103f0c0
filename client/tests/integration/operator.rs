//! The admin client against the fake cluster.

use crate::fake::{Fake, Fault, ScriptedError};
use kvorum_client::{
    Client, Effect, FailureKind, NodeId, NodeState, OperatorId, Options, ShardId,
    admin::{KeyspaceOptions, KeyspaceSpec, operators::ListOperatorsRequest, recovery::RecoverRequest},
};
use std::time::Duration;
use tonic::Code;

async fn connected(fake: &Fake) -> Client {
    let timeout = Duration::from_secs(30);
    let options = Options { timeout, attempt_timeout: timeout, ..Options::default() };
    Client::connect(fake.endpoints(), options).await.unwrap()
}

#[tokio::test]
async fn keyspace_is_created_used_altered_and_dropped() {
    let fake = Fake::start(3);
    let client = connected(&fake).await;
    let admin = client.admin();
    let spec = KeyspaceSpec { shards: 8, shard_by: "hash".to_owned(), ..KeyspaceSpec::default() };
    let created = admin.create_keyspace_from("carts", spec.clone().into()).await.unwrap();
    assert_eq!((created.name.as_str(), created.spec), ("carts", Some(spec.clone())));
    client.keyspace("carts").put("a", "1").await.unwrap();
    assert_eq!(admin.keyspaces(&["carts"]).await.unwrap().len(), 1);
    assert_eq!(admin.keyspaces(&[]).await.unwrap().len(), 3);
    assert_eq!(admin.alter_keyspace("carts", spec.clone().into()).await.unwrap().spec, Some(spec.clone()));

    let error = admin.create_keyspace_from("carts", spec.clone().into()).await.unwrap_err();
    assert_eq!((error.effect(), error.failure().unwrap().kind), (Effect::None, FailureKind::Conflict));
    assert_eq!(admin.drop_keyspace("carts").await.unwrap(), created.id);
    let error = admin.alter_keyspace("carts", spec.into()).await.unwrap_err();
    assert_eq!(
        (error.failure().unwrap().kind, error.failure().unwrap().reason.as_str()),
        (FailureKind::Request, "NOT_FOUND")
    );
    assert_eq!(client.keyspace("carts").put("a", "1").await.unwrap_err().failure().unwrap().reason, "UNKNOWN_KEYSPACE");
}

/// A change whose response is lost may have been applied.
#[tokio::test]
async fn change_with_unknown_outcome_is_not_retried() {
    let fake = Fake::start(3);
    let admin = connected(&fake).await.admin();
    for node in 0..3 {
        fake.fault(node, Fault::Lose);
    }
    let error = admin.create_keyspace_from("carts", KeyspaceSpec::default().into()).await.unwrap_err();
    assert_eq!((error.effect(), fake.world.lock().changes), (Effect::Unknown, 1), "{error}");
}

#[tokio::test]
async fn change_is_retried_while_metadata_is_unavailable() {
    let fake = Fake::start(1);
    let admin = connected(&fake).await.admin();
    let metadata = [("effect", "none"), ("retry", "later"), ("retry_after_ms", "5")];
    fake.fault(0, Fault::Refuse(ScriptedError::new(Code::Unavailable, "METADATA_UNAVAILABLE", &metadata)));
    admin.create_keyspace_from("carts", KeyspaceSpec::default().into()).await.unwrap();
    assert_eq!(fake.world.lock().changes, 2);
    fake.fault(0, Fault::Lose);
    assert_eq!(admin.keyspaces(&[]).await.unwrap().len(), 3, "a lookup may be repeated");
}

#[tokio::test]
async fn leader_transfer_works_through_any_node() {
    let fake = Fake::start(3);
    fake.world.lock().leader = Some(2);
    let client = connected(&fake).await;
    let admin = client.admin();
    let created = admin.transfer_leader(ShardId(1), Some(NodeId(2)), false).await.unwrap().operator.unwrap();
    let ended = admin.wait_for_operator(OperatorId(created.id), None).await.unwrap();
    assert_eq!((ended.state.as_str(), fake.world.lock().leader_of(1)), ("done", Some(1)));
    client.keyspace("orders").put("a", "1").await.unwrap();
}

/// A dry run changes nothing, and a wait that times out reports what the operator is waiting for.
#[tokio::test]
async fn operator_dry_run_create_wait_and_cancel() {
    let fake = Fake::start(3);
    let admin = connected(&fake).await.admin();
    let nodes = (NodeId(1), NodeId(4));
    let plan = admin.move_replica(ShardId(1), nodes, true).await.unwrap();
    assert_eq!((plan.operator, plan.moves[0].bytes), (None, Some(3 << 20)));
    assert_eq!(admin.operators(ListOperatorsRequest::default()).await.unwrap(), []);

    let created = admin.move_replica(ShardId(1), nodes, false).await.unwrap().operator.unwrap();
    let id = OperatorId(created.id);
    let waited = admin.wait_for_operator(id, Some(Duration::from_millis(50))).await.unwrap();
    assert_eq!((waited.state.as_str(), waited.waits_for.as_str()), ("running", "replica 7 has not answered yet"));
    let cancelled = admin.cancel_operator(id, false).await.unwrap().operator.unwrap();
    assert_eq!(cancelled.state, "cancelled");
    assert_eq!(admin.wait_for_operator(id, None).await.unwrap().state, "cancelled");
    let unknown = admin.cancel_operator(OperatorId(99), false).await.unwrap_err();
    assert_eq!(unknown.failure().unwrap().reason, "NOT_FOUND");

    let drained = admin.change_node(NodeId(2), NodeState::Draining, false).await.unwrap();
    assert_eq!(drained.node.unwrap().state, "draining");
    assert_eq!(admin.change_node(NodeId(2), NodeState::Forgotten, false).await.unwrap().node, None);
}

#[tokio::test]
async fn nodes_capabilities_and_status_are_listed() {
    let mut fake = Fake::start(3);
    let admin = connected(&fake).await.admin();
    assert_eq!(admin.nodes().await.unwrap().len(), 3);
    assert_eq!(admin.capabilities().await.unwrap()[0].feature, "scan");
    fake.stop(1);
    let reports = admin.node_status().await;
    assert_eq!(reports.iter().map(|report| report.status.is_ok()).collect::<Vec<_>>(), [true, false, true]);
}

#[tokio::test]
async fn recovery_is_planned_executed_and_listed() {
    let fake = Fake::start(1);
    let admin = connected(&fake).await.admin();
    let plan = admin.plan_recovery(&[NodeId(2), NodeId(3)]).await.unwrap();
    assert_eq!(plan.shards.iter().map(|shard| shard.fate.as_str()).collect::<Vec<_>>(), ["lost", "gone"]);
    let request = RecoverRequest { lost: vec![2, 3], accept_data_loss: true, begin_empty: true };
    let done = admin.recover(request).await.unwrap();
    assert_eq!(done.lost, [2, 3]);
    assert_eq!(admin.recoveries().await.unwrap(), [done]);
}

/// A node of the last release would ignore the option, and create the keyspace without it.
#[tokio::test]
async fn option_of_an_unfinalized_upgrade_is_refused_before_it_is_sent() {
    let fake = Fake::start(1);
    let admin = connected(&fake).await.admin();
    let mut options = KeyspaceOptions::default();
    options.default_replicas = Some(true);
    let error = admin.create_keyspace_from("carts", options.into()).await.unwrap_err();
    assert_eq!((error.effect(), error.failure().unwrap().kind), (Effect::None, FailureKind::Request));
    assert!(error.to_string().contains("kvctl cluster upgrade finalize"), "{error}");
    assert_eq!(fake.world.lock().changes, 0);
}
