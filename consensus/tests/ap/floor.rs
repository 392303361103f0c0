//! The floor: deletes are forgotten once everybody has them, and nobody brings back what they deleted.

use super::table::{Table, delete, having_seen};
use crate::support::{put, wait_until};
use kvorum_api::{ReadLevel, WriteAck};
use kvorum_consensus::{node::Timing, peers::MessageKind};
use kvorum_storage::merging::NEVER;
use std::time::Duration;
use tokio::time::sleep;

const TRAIL: Duration = Duration::from_secs(30);

async fn forgetful() -> Table {
    let mut table = Table::empty().await;
    table.0.timing = Timing { floor_trail: TRAIL, ..Timing::default() };
    for id in 1..=3 {
        table.0.start(id).await;
    }
    sleep(Duration::from_secs(1)).await;
    table
}

/// Rows, tombstones among them, whether or not they are passed over by walks.
fn rows(table: &Table, id: u64) -> usize {
    let replica = table.replica(id);
    let entry = |number: usize| replica.shard().entry(format!("k{number}").as_bytes()).expect("memory answers");
    let is_there = |number: &usize| entry(*number).is_some();
    (0..20).filter(is_there).count()
}

#[tokio::test(start_paused = true)]
async fn deletes_are_forgotten_everywhere_and_then_all_is_silent() {
    let table = forgetful().await;
    for number in 0..20 {
        table.put(1 + number % 3, &format!("k{number}"), "v", WriteAck::Quorum).await.unwrap();
    }
    for number in 0..10 {
        table.write(1 + number % 3, delete(&format!("k{number}")), WriteAck::Quorum).await.unwrap();
    }
    table.write(2, put("k10", "short", Some(5_000)), WriteAck::Quorum).await.unwrap();
    sleep(TRAIL / 2).await;
    assert_eq!([rows(&table, 1), rows(&table, 2), rows(&table, 3)], [20; 3], "it is too early");
    wait_until("they are forgotten", || (1..=3).all(|id| rows(&table, id) == 9)).await;
    table.wait_together().await;
    assert!((1..=3).all(|id| table.replica(id).shard().gc_due() == NEVER));
    let talk = || table.wire.departed(MessageKind::Promise);
    let before = talk();
    sleep(Duration::from_secs(120)).await;
    assert_eq!(talk(), before, "nothing waits to be forgotten");
    assert_eq!(table.get(2, "k3", ReadLevel::All).await.unwrap(), None);
    assert_eq!(table.get(2, "k13", ReadLevel::All).await.unwrap().as_deref(), Some("v"));
}

/// Who is away holds the floor back: it may bring back what was deleted meanwhile, and is told that it was.
#[tokio::test(start_paused = true)]
async fn who_is_away_holds_the_floor_back_and_resurrects_nothing() {
    let mut table = forgetful().await;
    table.put(3, "k1", "v", WriteAck::All).await.unwrap();
    table.0.crash(3).await;
    table.write(1, delete("k1"), WriteAck::Quorum).await.unwrap();
    sleep(10 * TRAIL).await;
    assert_eq!([rows(&table, 1), rows(&table, 2)], [1; 2], "the tombstone is still needed");
    table.0.start(3).await;
    wait_until("it is forgotten", || (1..=3).all(|id| rows(&table, id) == 0)).await;
    table.wait_together().await;
    assert_eq!(table.get(3, "k1", ReadLevel::All).await.unwrap(), None);
}

/// A restart remembers what it has promised: what is written then is above it.
#[tokio::test(start_paused = true)]
async fn a_floor_survives_restarts_and_writes_go_on() {
    let mut table = forgetful().await;
    for round in 0..4 {
        for number in 0..5 {
            table.put(1, &format!("k{number}"), "v", WriteAck::Quorum).await.unwrap();
            table.write(2, delete(&format!("k{number}")), WriteAck::Quorum).await.unwrap();
        }
        let id = 1 + round % 3;
        table.0.crash(id).await;
        table.0.start(id).await;
        sleep(Duration::from_secs(1)).await;
        wait_until("they are forgotten", || (1..=3).all(|id| rows(&table, id) == 0)).await;
        table.0.crash(id).await;
        table.0.start(id).await;
        sleep(Duration::from_secs(1)).await;
    }
    table.put(1, "k1", "again", WriteAck::All).await.unwrap();
    table.wait_together().await;
    assert_eq!(table.get(3, "k1", ReadLevel::One).await.unwrap().as_deref(), Some("again"));
}

/// A node is another actor after every start, and vectors do not grow with that for ever. Who has seen what a former
/// life wrote is answered all the same.
#[tokio::test(start_paused = true)]
async fn former_lives_leave_the_vectors() {
    let mut table = forgetful().await;
    let mut first = None;
    for round in 0..12 {
        let id = 1 + round % 3;
        let written = table.put(id, &format!("k{round}"), "v", WriteAck::Quorum).await.unwrap();
        first.get_or_insert(written.receipt);
        table.0.crash(id).await;
        table.0.start(id).await;
        sleep(Duration::from_secs(1)).await;
    }
    let lives = |id| table.replica(id).shard().vector().stale_actor_count();
    assert_eq!([lives(1), lives(2), lives(3)], [9; 3], "four lives of each have written");
    sleep(TRAIL).await;
    wait_until("most of them are left out", || (1..=3).all(|id| lives(id) <= 8)).await;
    table.wait_together().await;
    let first = first.expect("twelve were written");
    for id in 1..=3 {
        let found = table.read(id, "k0", ReadLevel::Session, having_seen(&first)).await.unwrap();
        assert_eq!(found.entry.and_then(|entry| entry.value).as_deref(), Some(&b"v"[..]));
        table.put(id, "k0", "v", WriteAck::All).await.unwrap();
    }
    table.wait_together().await;
}
