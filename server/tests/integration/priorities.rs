//! Bulk work yields to point requests, on threads and for slots.

use crate::cluster::{Cluster, Kvd, calls, wait_until};
use kvorum_api::proto::{self, operation::Kind};
use std::fs;
use tonic::Streaming;

async fn count_rows(mut scan: Streaming<proto::ScanReply>) -> usize {
    let mut rows = 0;
    while let Some(page) = scan.message().await.unwrap() {
        rows += page.entries.len();
    }
    rows
}

/// The CPU time of the threads whose names start with `prefix`.
fn cpu_ticks(node: &Kvd, prefix: &str) -> u64 {
    let mut ticks = 0;
    for thread in fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap() {
        let stat = fs::read_to_string(thread.unwrap().path().join("stat")).unwrap_or_default();
        if stat.contains(&format!("({prefix}")) {
            let times = stat.rsplit(") ").next().unwrap().split(' ').skip(11).take(2);
            ticks += times.map(|time| time.parse::<u64>().unwrap()).sum::<u64>();
        }
    }
    ticks
}

#[tokio::test]
async fn scans_run_on_background_threads() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let mut kv = node.kv();
    for batch in 0..30 {
        let put = |row| proto::Operation { kind: calls::put(format!("{batch}/{row}"), "v").put.map(Kind::Put) };
        let operations = (0..1_000).map(put).collect();
        kv.batch(proto::BatchRequest { header: calls::header(), request_id: None, operations }).await.unwrap();
    }
    let total_before = cpu_ticks(node, "kv");
    let background_before = cpu_ticks(node, "kv-background");
    let mut total = 0;
    while total < 100 {
        assert_eq!(count_rows(kv.scan(calls::scan()).await.unwrap().into_inner()).await, 30_000);
        total = cpu_ticks(node, "kv").saturating_sub(total_before);
    }
    let background = cpu_ticks(node, "kv-background") - background_before;
    assert!(background > total / 3, "{background} of {total} ticks");
}

#[tokio::test]
async fn unread_scan_gives_up_its_slot_and_misses_no_row() {
    let cluster = Cluster::start_with(1, |_| "[limits]\nscans_max = 1\n".to_owned()).await;
    let node = &cluster.nodes[0];
    let mut kv = node.kv();
    for number in 0..40 {
        kv.put(calls::put(number.to_string(), vec![b'v'; 300 << 10])).await.unwrap();
    }
    let unread = kv.scan(calls::scan()).await.unwrap().into_inner();
    let second = wait_until("the slot", || async { node.kv().scan(calls::scan()).await.ok() }).await.into_inner();
    assert_eq!(tokio::join!(count_rows(unread), count_rows(second)), (40, 40));
}
