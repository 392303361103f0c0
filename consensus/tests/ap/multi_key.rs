//! Tests of multi-get on an AP shard.

use super::fixture::{ApCluster, session_after};
use crate::support::context;
use bytes::Bytes;
use kvorum_api::{ReadError, ReadLevel, WriteAck};
use kvorum_consensus::{Replicator as _, RequestContext, net::peers::MessageKind};

async fn read(
    cluster: &ApCluster,
    id: u64,
    keys: &[&str],
    level: ReadLevel,
    request_context: RequestContext,
) -> Vec<Result<Option<String>, ReadError>> {
    let keys = keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
    let found = cluster.replica(id).get_many(keys, level, request_context).await.into_per_key().into_iter();
    let text = |value: Bytes| String::from_utf8(value.to_vec()).expect("values are text");
    found.map(|found| Ok(found?.entry.and_then(|entry| entry.value).map(text))).collect()
}

fn words(words: &[Option<&str>]) -> Vec<Result<Option<String>, ReadError>> {
    words.iter().map(|word| Ok(word.map(str::to_owned))).collect()
}

#[tokio::test(start_paused = true)]
async fn matching_keys_need_one_message_per_peer() {
    let cluster = ApCluster::start_lww().await;
    for key in ["a", "b", "c"] {
        cluster.put(1, key, key, WriteAck::All).await.unwrap();
    }
    let reads_before = cluster.network.departed(MessageKind::Read);
    for (level, messages) in [(ReadLevel::Quorum, 2), (ReadLevel::All, 4)] {
        let found = read(&cluster, 2, &["c", "none", "a", "b"], level, context(5_000)).await;
        assert_eq!(found, words(&[Some("c"), None, Some("a"), Some("b")]));
        assert_eq!(
            (cluster.network.departed(MessageKind::DigestRead), cluster.network.departed(MessageKind::Read)),
            (messages, reads_before)
        );
    }
}

/// The multi-get variant of the read repair test in `writes`.
#[tokio::test(start_paused = true)]
async fn multi_get_repairs_the_key_that_differs() {
    let cluster = ApCluster::start_lww().await;
    cluster.put(1, "same", "v", WriteAck::All).await.unwrap();
    cluster.network.lose_requests(MessageKind::Replicate, 2);
    cluster.put(1, "k", "new", WriteAck::One).await.unwrap();
    cluster.network.cut_pair(2, 3);
    let found = read(&cluster, 2, &["same", "k", "none"], ReadLevel::Quorum, context(5_000)).await;
    assert_eq!(found, words(&[Some("v"), Some("new"), None]));
    cluster.network.heal();
    cluster.network.cut(&[1]);
    assert_eq!(cluster.get(3, "k", ReadLevel::Quorum).await.unwrap().as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn unreachable_level_fails_every_key() {
    let cluster = ApCluster::start_lww().await;
    cluster.put(1, "a", "v", WriteAck::All).await.unwrap();
    cluster.network.cut(&[1]);
    let refused = read(&cluster, 1, &["a", "b"], ReadLevel::Quorum, context(500)).await;
    assert!(refused.iter().all(|found| matches!(found, Err(ReadError::NoQuorum { .. }))), "{refused:?}");
    assert_eq!(read(&cluster, 1, &["a", "b"], ReadLevel::One, context(500)).await, words(&[Some("v"), None]));
}

#[tokio::test(start_paused = true)]
async fn session_multi_get_sees_own_writes() {
    let cluster = ApCluster::start_lww().await;
    cluster.put(1, "a", "old", WriteAck::All).await.unwrap();
    cluster.network.lose_requests(MessageKind::Replicate, 2);
    let written = cluster.put(1, "a", "new", WriteAck::One).await.unwrap();
    let found = read(&cluster, 2, &["a", "b"], ReadLevel::Session, session_after(&written.receipt)).await;
    assert_eq!(found, words(&[Some("new"), None]));
}
