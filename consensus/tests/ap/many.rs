//! Keys that are asked for together.

use super::table::{Table, having_seen};
use crate::support::context;
use bytes::Bytes;
use kvorum_api::{ReadError, ReadLevel, WriteAck};
use kvorum_consensus::{Replicator as _, RequestContext, peers::MessageKind};

async fn read(
    table: &Table,
    id: u64,
    keys: &[&str],
    level: ReadLevel,
    as_who: RequestContext,
) -> Vec<Result<Option<String>, ReadError>> {
    let keys = keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
    let found = table.replica(id).get_many(keys, level, as_who).await.into_each().into_iter();
    let text = |value: Bytes| String::from_utf8(value.to_vec()).expect("values are text");
    found.map(|found| Ok(found?.entry.and_then(|entry| entry.value).map(text))).collect()
}

fn words(words: &[Option<&str>]) -> Vec<Result<Option<String>, ReadError>> {
    words.iter().map(|word| Ok(word.map(str::to_owned))).collect()
}

#[tokio::test(start_paused = true)]
async fn what_is_alike_is_compared_with_one_message_to_each() {
    let table = Table::laid().await;
    for key in ["a", "b", "c"] {
        table.put(1, key, key, WriteAck::All).await.unwrap();
    }
    for (level, messages) in [(ReadLevel::Quorum, 2), (ReadLevel::All, 4)] {
        let found = read(&table, 2, &["c", "none", "a", "b"], level, context(5_000)).await;
        assert_eq!(found, words(&[Some("c"), None, Some("a"), Some("b")]));
        assert_eq!((table.wire.departed(MessageKind::Alike), table.wire.departed(MessageKind::Ask)), (messages, 0));
    }
}

/// As `writes::a_quorum_holds_what_a_read_at_quorum_has_answered`, among keys that are alike.
#[tokio::test(start_paused = true)]
async fn a_quorum_holds_what_was_answered_among_others() {
    let table = Table::laid().await;
    table.put(1, "same", "v", WriteAck::All).await.unwrap();
    table.wire.lose_requests(MessageKind::Store, 2);
    table.put(1, "k", "new", WriteAck::One).await.unwrap();
    table.wire.cut_pair(2, 3);
    let found = read(&table, 2, &["same", "k", "none"], ReadLevel::Quorum, context(5_000)).await;
    assert_eq!(found, words(&[Some("v"), Some("new"), None]));
    table.wire.heal();
    table.wire.cut(&[1]);
    assert_eq!(table.get(3, "k", ReadLevel::Quorum).await.unwrap().as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn a_level_that_cannot_be_had_is_refused_for_each() {
    let table = Table::laid().await;
    table.put(1, "a", "v", WriteAck::All).await.unwrap();
    table.wire.cut(&[1]);
    let refused = read(&table, 1, &["a", "b"], ReadLevel::Quorum, context(500)).await;
    assert!(refused.iter().all(|found| matches!(found, Err(ReadError::NoQuorum { .. }))), "{refused:?}");
    assert_eq!(read(&table, 1, &["a", "b"], ReadLevel::One, context(500)).await, words(&[Some("v"), None]));
}

#[tokio::test(start_paused = true)]
async fn a_session_is_shown_what_it_has_seen_under_each_key() {
    let table = Table::laid().await;
    table.put(1, "a", "old", WriteAck::All).await.unwrap();
    table.wire.lose_requests(MessageKind::Store, 2);
    let written = table.put(1, "a", "new", WriteAck::One).await.unwrap();
    let found = read(&table, 2, &["a", "b"], ReadLevel::Session, having_seen(&written.receipt)).await;
    assert_eq!(found, words(&[Some("new"), None]));
}
