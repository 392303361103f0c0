//! Bulk calls against the fake cluster: pacing, the order of one key's writes, outages and unknown outcomes.

use crate::fake::{Fake, Fault};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{PlacementRange, Sharding};
use kvorum_client::{Client, ClientError, Cp, Delete, Effect, Keyspace, Operation, Options, Put};
use std::time::Duration;
use tokio::time::timeout;

/// Long enough for any machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// For calls that should time out.
const DEADLINE: Duration = Duration::from_secs(2);

fn long_timeouts() -> Options {
    Options { timeout: LONG_TIMEOUT, attempt_timeout: LONG_TIMEOUT, ..Options::default() }
}

fn orders_of(fake: &Fake, options: Options) -> Keyspace<Cp> {
    Client::new(fake.endpoints(), options).unwrap().keyspace("orders")
}

fn keys(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number}")).collect()
}

#[tokio::test]
async fn concurrent_bulk_calls_stay_within_small_limits() {
    let fake = Fake::sharded(1, Sharding::Hash, PlacementRange::of_hashes(8));
    let narrow = [
        Options { in_flight_operations_max: 1, ..long_timeouts() },
        Options { in_flight_operations_max: 16, ..long_timeouts() },
        Options { in_flight_bytes_max: 300, ..long_timeouts() },
    ];
    for options in narrow {
        let orders = orders_of(&fake, options);
        let write_and_read = async |prefix| {
            let keys = keys(prefix, 60);
            for written in orders.put_many(keys.iter().map(|key| (key, vec![7; 100]))).await {
                written.unwrap();
            }
            for some in [&keys[..], &keys[..8]] {
                assert!(orders.get_many(some).await.into_iter().all(|reply| reply.unwrap().entry.is_some()));
            }
        };
        join_all(["a", "b", "c", "d"].map(write_and_read)).await;
    }
}

#[tokio::test]
async fn retried_delete_does_not_overtake_the_put_behind_it() {
    let fake = Fake::start(1);
    let orders = orders_of(&fake, long_timeouts());
    fake.fault(0, Fault::Lose);
    let results = orders.write_many([Operation::from(Delete::new("a")), Put::new("a", "new").into()]).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(fake.value("a").as_deref(), Some("new"));
}

#[tokio::test]
async fn no_write_follows_an_unknown_one_of_its_key() {
    let fake = Fake::start(1);
    let orders = orders_of(&fake, long_timeouts());
    orders.put("b", "0").await.unwrap();
    fake.fault(0, Fault::Hang);
    let mut results = orders.with_timeout(DEADLINE).put_many([("a", "1"), ("a", "2")]).await;
    let second = results.pop().unwrap().unwrap_err();
    assert!(second.effect() == Effect::None && second.to_string().contains("earlier write of this key"), "{second}");
    let Some(Err(ClientError::Unknown(first))) = results.pop() else { panic!("the first write has an outcome") };
    first.retry_within(LONG_TIMEOUT).await.unwrap();
    assert_eq!(fake.value("a").as_deref(), Some("1"));
}

#[tokio::test]
async fn unknown_result_of_a_bulk_call_blocks_no_later_write() {
    let fake = Fake::start(1);
    let orders = orders_of(&fake, long_timeouts());
    orders.put("b", "0").await.unwrap();
    fake.fault(0, Fault::Hang);
    let mut held = orders.clone().with_timeout(DEADLINE).put_many([("a", "old")]).await;
    assert!(orders.put_many(keys("k", 1_000).iter().map(|key| (key, "v"))).await.iter().all(Result::is_ok));
    orders.put("a", "new").await.unwrap();

    let Some(Err(ClientError::Unknown(abandoned))) = held.pop() else { panic!("the write has an outcome") };
    let error = abandoned.retry().await.unwrap_err();
    assert_eq!((error.effect(), &*error.failure().unwrap().reason), (Effect::Unknown, "REQUEST_ID_EXPIRED"));
    assert_eq!(fake.value("a").as_deref(), Some("new"));
}

/// Window after window, each with its own timeout, would take minutes.
#[tokio::test]
async fn silent_shard_fails_only_its_own_requests_and_soon() {
    let fake = Fake::sharded(2, Sharding::Range, PlacementRange::cut(&[Bytes::from_static(b"m")]));
    fake.world.lock().leaders = [(1, 1), (2, 0)].into();
    fake.world.lock().frozen.insert(1);
    let orders = orders_of(&fake, Options { timeout: DEADLINE, in_flight_operations_max: 64, ..Options::default() });
    let all = [keys("dead", 3_000), keys("well", 200)].concat();
    let written = timeout(LONG_TIMEOUT, orders.put_many(all.iter().map(|key| (key, "v")))).await.unwrap();
    let read = timeout(LONG_TIMEOUT, orders.get_many(&all)).await.unwrap();
    for (index, key) in all.iter().enumerate() {
        assert_eq!(written[index].is_ok(), key.starts_with("well"), "{key}: {:?}", written[index]);
        assert_eq!(read[index].is_ok(), key.starts_with("well"), "{key}: {:?}", read[index]);
    }
    assert!(written[2_999].as_ref().is_err_and(|error| error.to_string().starts_with("not sent")));
}

/// A call's window then holds one value of 1,000 bytes.
fn window_of_one() -> Options {
    Options { timeout: DEADLINE, in_flight_bytes_max: 3_900, ..Options::default() }
}

#[tokio::test]
async fn silent_shards_that_fill_the_window_fail_no_healthy_key() {
    let cuts = [Bytes::from_static(b"h"), Bytes::from_static(b"p")];
    let fake = Fake::sharded(2, Sharding::Range, PlacementRange::cut(&cuts));
    fake.world.lock().leaders = [(1, 1), (2, 1), (3, 0)].into();
    fake.world.lock().frozen.insert(1);
    let orders = orders_of(&fake, window_of_one());
    let all = [keys("dead", 20), keys("lost", 20), keys("well", 20)].concat();
    let written = timeout(LONG_TIMEOUT, orders.put_many(all.iter().map(|key| (key, vec![7; 1_000])))).await.unwrap();
    for (key, written) in all.iter().zip(written) {
        assert_eq!(written.is_ok(), key.starts_with("well"), "{key}: {written:?}");
    }
}

/// Shard after shard, each with its own timeout, would take more than a minute.
#[tokio::test]
async fn call_with_more_silent_shards_than_its_window_ends_soon() {
    let fake = Fake::sharded(1, Sharding::Hash, PlacementRange::of_hashes(128));
    let orders = orders_of(&fake, window_of_one());
    orders.put("warm", "x").timeout(LONG_TIMEOUT).await.unwrap();
    fake.world.lock().frozen.insert(0);
    let all = keys("k", 1_000);
    let written = timeout(LONG_TIMEOUT, orders.put_many(all.iter().map(|key| (key, vec![7; 1_000])))).await.unwrap();
    assert!(written.iter().all(Result::is_err));
}
