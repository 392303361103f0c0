//! Frontend tests for requests that meet the pause of a conversion from CP to AP.

use super::{
    ap_tests::{call, get, put, refused},
    kv,
    stream::tests as stream,
};
use kvorum_api::{
    KeyspaceId, PlacementRange, SessionToken, ShardId, Sharding, Stamp, WriteError,
    frame::{Body, CALLS_MAX, Call, Outcome, Request, RequestIdSuffix},
    proto::{self, read_level::Kind},
};
use kvorum_consensus::metadata::{ClusterMap, Conversion};
use kvorum_server_core::frontend::testing::{
    Fixture, NOW_MS,
    maps::{add, add_leaderless, map},
};
use kvorum_storage::fence::{Fence, FenceLevel};

const SOURCE: KeyspaceId = KeyspaceId(1);
const TARGET: KeyspaceId = KeyspaceId(2);
const OTHER: KeyspaceId = KeyspaceId(3);

/// `carts` of shard 1 is being converted into shard 2. `other` has shard 3.
fn converting(level: FenceLevel) -> ClusterMap {
    let mut map = map();
    add(&mut map, "carts", Sharding::Range, vec![(PlacementRange::all(), vec![1])]);
    add_leaderless(&mut map, "converting-1", vec![(PlacementRange::all(), vec![1])]);
    add(&mut map, "other", Sharding::Range, vec![(PlacementRange::all(), vec![1])]);
    map.shards.get_mut(&ShardId(2)).unwrap().epoch = 3;
    let source = &mut map.keyspaces.get_mut(&SOURCE).unwrap().options.convert;
    source.fence = Fence::new(2, level);
    source.conversion = Some(Conversion {
        target: TARGET,
        first_target: TARGET,
        rate: 0,
        pause_ms_max: 1_500,
        started_ms: NOW_MS,
        pauses: 0,
        restarts: 0,
        claims: [].into(),
    });
    let target = &mut map.keyspaces.get_mut(&TARGET).unwrap().options.convert;
    target.converts = Some(SOURCE);
    target.origin = Some(SOURCE);
    target.was_cp = true;
    map
}

/// The first requests meet the pause: in the map if `level` is closed, and else at the shard. Then comes the swap.
fn before_swap(level: FenceLevel) -> Fixture {
    let mut swapped = ClusterMap { revision: 9, ..converting(level) };
    let source = swapped.keyspaces.get_mut(&SOURCE).unwrap();
    source.name = "old".to_owned();
    source.options.convert.conversion = None;
    let target = swapped.keyspaces.get_mut(&TARGET).unwrap();
    target.name = "carts".to_owned();
    target.options.convert.converts = None;
    let fixture = Fixture::with_stale_routes(converting(level), swapped, "");
    fixture.shard(1).errors.lock().extend(vec![WriteError::Paused { shard: ShardId(1) }; 2]);
    fixture
}

fn put_with_id(id: u64) -> Call {
    let mut call = Call { epoch: 2, ..stream::put(id, "k") };
    if let Body::Single { request, .. } = &mut call.body {
        *request = Some(RequestIdSuffix { sequence: id, first_sent: Stamp::from_ms(NOW_MS) });
    }
    call
}

/// A client drops its id only if the first answer is this one.
#[tokio::test(start_paused = true)]
async fn first_answer_to_a_framed_write_with_an_id_is_that_it_has_expired() {
    for level in [FenceLevel::Closed, FenceLevel::Open] {
        let fixture = before_swap(level);
        let mut client = stream::open(&fixture);
        // Across the swap, and after it.
        for _ in 0..2 {
            let calls = vec![put_with_id(1), Call { epoch: 2, ..stream::put(2, "k") }];
            client.send(stream::request_frame("carts", calls)).await;
            let (responses, _) = client.responses(2).await;
            assert_eq!(stream::failure(&responses[&1]).reason, "REQUEST_ID_EXPIRED");
            assert_eq!(stream::failure(&responses[&2]).reason, "STALE_EPOCH");
        }
        assert!(fixture.shard(2).entries.lock().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn unary_calls_go_on_in_the_new_keyspace() {
    for level in [FenceLevel::Closed, FenceLevel::Open] {
        let call = call(&before_swap(level));
        let written = kv::put(&call, put("carts", "", proto::Put::default())).await.unwrap();
        assert_eq!(written.receipt.unwrap().shard, 2);
    }
    // The second caller knows of the swap before this node knows of the pause.
    for (level, kind) in [(FenceLevel::Closed, Kind::Default), (FenceLevel::Open, Kind::One)] {
        let read = kv::get(&call(&before_swap(level)), get("carts", "", kind)).await.unwrap();
        assert_eq!(read.receipt.unwrap().shard, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn write_waits_for_a_replica_that_reopens_after_the_map() {
    let fixture = Fixture::new(converting(FenceLevel::Open), "");
    fixture.shard(1).errors.lock().extend(vec![WriteError::Paused { shard: ShardId(1) }; 3]);
    let written = kv::put(&call(&fixture), put("carts", "", proto::Put::default())).await.unwrap();
    assert_eq!(written.receipt.unwrap().shard, 1);
    assert!(fixture.frontend.router.table().keyspace("converting-1").is_err());
}

#[tokio::test(start_paused = true)]
async fn endless_pause_fails_requests_without_effect_and_delays_no_other_keyspace() {
    let fixture = Fixture::new(converting(FenceLevel::Closed), "");
    assert_eq!(refused(kv::put(&call(&fixture), put("carts", "", proto::Put::default())).await).0, "STOPPED");

    let mut client = stream::open(&fixture);
    let ids: Vec<u64> = (1..=5 * CALLS_MAX as u64).collect();
    for ids in ids.chunks(CALLS_MAX) {
        client.send(stream::request_frame("carts", ids.iter().copied().map(put_with_id).collect())).await;
    }
    client.send(stream::request_frame("other", vec![stream::put(1_000_000, "k")])).await;
    let (first, _) = client.responses(1).await;
    assert!(first.len() == 1 && matches!(first[&1_000_000], Outcome::Written { .. }));
    let (held, _) = client.responses(ids.len()).await;
    for outcome in held.values() {
        let failure = stream::failure(outcome);
        assert_eq!((failure.reason.as_str(), failure.metadata["effect"].as_str()), ("STOPPED", "none"));
    }
    assert!(fixture.shard(1).write_calls.lock().is_empty());
}

/// The map may also lag behind the pause, and then the client must not use up its first attempt.
#[tokio::test(start_paused = true)]
async fn framed_write_is_repeated_while_only_its_shard_is_closed() {
    let fixture = Fixture::new(converting(FenceLevel::Open), "");
    fixture.shard(1).errors.lock().extend(vec![WriteError::Paused { shard: ShardId(1) }; 3]);
    let mut client = stream::open(&fixture);
    client.send(stream::request_frame("carts", vec![put_with_id(1), put_with_id(2)])).await;
    let (responses, _) = client.responses(2).await;
    assert!(responses.values().all(|outcome| matches!(outcome, Outcome::Written { .. })), "{responses:?}");
}

#[tokio::test(start_paused = true)]
async fn session_goes_on_after_the_swap_unless_a_map_is_behind() {
    for (has_swapped, token, epoch, reason) in [
        (false, TARGET, 3, "STOPPED"),
        (true, SOURCE, 2, "STALE_EPOCH"),
        (true, SOURCE, 3, ""),
        (true, OTHER, 3, "MALFORMED"),
    ] {
        let fixture = before_swap(FenceLevel::Closed);
        if has_swapped {
            fixture.frontend.refresh_routes();
        }
        let get = Call { id: 1, deadline_ms: 0, epoch, ack: None, body: Body::Get { key: "k".into(), level: None } };
        let session_token = SessionToken::new(token).encode();
        let mut client = stream::open(&fixture);
        client.send(Request { session_token, ..stream::request_frame("carts", vec![get]) }).await;
        let (responses, _) = client.responses(1).await;
        match &responses[&1] {
            Outcome::Found { delivered, .. } => assert_eq!((delivered.keyspace, ""), (TARGET, reason)),
            failed => assert_eq!(stream::failure(failed).reason, reason),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_handshake_for_another_keyspace_also_lists_the_one_that_became_ap() {
    let fixture = before_swap(FenceLevel::Closed);
    for (stamp, expected) in [(0, vec!["other"]), (Stamp::from_ms(NOW_MS).0, vec!["other", "carts"])] {
        let request = kvorum_api::proto::HandshakeRequest { stamp, keyspaces: vec!["other".to_owned()] };
        let reply = kv::handshake(&call(&fixture), request).await.unwrap();
        let names: Vec<&str> = reply.keyspaces.iter().map(|keyspace| keyspace.name.as_str()).collect();
        assert_eq!(names, expected);
    }
}
