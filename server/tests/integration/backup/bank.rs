//! Backups during transfers between accounts, while nodes are killed.

use super::*;
use futures::future::join_all;
use parking_lot::Mutex;
use rand::RngExt as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const ACCOUNTS: u32 = 16;
const BANKS: [&str; 2] = ["north", "south"];

/// Moves money between two keyspaces, and notes each transfer in both. Returns only when it is told to.
async fn transfer(client: &Client, worker: u64, acknowledged: &Mutex<Vec<String>>, is_done: &AtomicBool) {
    let mut rng = SmallRng::seed_from_u64(worker);
    for number in (0..).take_while(|_| !is_done.load(Relaxed)) {
        let note = format!("transfer/{worker}/{number}");
        let amount = rng.random_range(1..100);
        let [from, to] = [(); 2].map(|()| format!("account/{}", rng.random_range(0..ACCOUNTS)));
        let moved = client.transaction().increment(BANKS[0], from, -amount).increment(BANKS[1], to, amount);
        if moved.put(BANKS[0], &*note, "").put(BANKS[1], &*note, "").await.is_ok() {
            acknowledged.lock().push(note);
        }
    }
}

/// Restores the keyspaces into `target`, and checks that every transfer is whole and `required` are there.
async fn check(target: &Cluster, place: &str, choice: &[&str], required: &[String]) {
    let client = connect(target);
    for name in keyspace_names(&client).await {
        client.admin().drop_keyspace(&name).await.unwrap();
    }
    kvctl(target, &[&["backup", "restore", place], choice].concat()).await.ok();
    let mut total = 0;
    let mut notes = Vec::new();
    for bank in BANKS {
        let (accounts, transfers): (Vec<_>, _) =
            entries(&client, bank).await.into_iter().partition(|entry| entry.key.starts_with(b"account/"));
        total += accounts.iter().map(|it| str::from_utf8(&it.value).unwrap().parse::<i64>().unwrap()).sum::<i64>();
        notes.push(transfers.into_iter().map(|entry| entry.key).collect::<Vec<_>>());
    }
    assert!(total == 0 && notes[0] == notes[1], "{choice:?}: the total is {total}");
    let lost = required.iter().find(|note| notes[0].binary_search(&Bytes::from((*note).clone())).is_err());
    assert_eq!(lost, None, "{choice:?}");
}

async fn restart(cluster: &mut Cluster, node: u64, progress: impl AsyncFn()) {
    cluster.node(node).kill();
    progress().await;
    cluster.node(node).start();
    cluster.node(node).ready().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_under_load_and_kills_hold_whole_transactions_and_every_acknowledged_write() {
    let ((mut cluster, client), (target, _)) = tokio::join!(start(3), start(1));
    for bank in BANKS {
        calls::create_spread(&client.admin(), bank, calls::hash(3).unwrap()).await.unwrap();
    }
    fill(&client, "default", 0..1_500, 1_000).await;
    let single = destination(&cluster);
    let continuous = format!("{}-continuous", destination(&cluster));
    let acknowledged = Mutex::new(Vec::new());
    let is_done = AtomicBool::new(false);
    let progress = async || {
        let wanted = acknowledged.lock().len() + 20;
        wait_until("more transfers", || async { (acknowledged.lock().len() >= wanted).then_some(()) }).await;
    };
    let work = join_all((0..4).map(|worker| transfer(&client, worker, &acknowledged, &is_done)));
    let backups = async {
        let follower = Background::start(&cluster, &["backup", "create", &continuous, "--continuous"], &[]);
        finished(&continuous, 1).await;
        let mut required = Vec::new();
        for node in 1..=3 {
            progress().await;
            required.push(acknowledged.lock().clone());
            // Slow enough for the kill to come during the first scan.
            let arguments = ["backup", "create", &single, "--incremental", "--rate", "1MiB"];
            let mut backup = Background::start(&cluster, &arguments, &[]);
            progress().await;
            restart(&mut cluster, node, progress).await;
            assert_eq!(backup.exit_code().await, 0);
        }
        progress().await;
        is_done.store(true, Relaxed);
        assert_eq!(follower.terminate().await, 0);
        required
    };
    let (_, required) = tokio::join!(work, backups);

    for (backup, required) in finished(&single, 3).await.iter().zip(&required) {
        check(&target, &single, &["--backup", backup["id"].as_str().unwrap()], required).await;
    }
    check(&target, &continuous, &[], &required[0]).await;
    assert!(content(&connect(&target), "default").await == content(&client, "default").await);
    let times = finished(&continuous, 1).await.remove(0)["times"].as_array().unwrap().clone();
    for window in times.iter().take(3) {
        check(&target, &continuous, &["--at", window["to"].as_str().unwrap()], &[]).await;
    }
}
