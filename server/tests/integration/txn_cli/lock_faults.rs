//! Locks and leases when their keys are deleted, restored or exported, their holder is suspended, or leaders change.

use super::{Background, is_running, until_queued};
use crate::{
    cluster::{Cluster, WAIT_TIMEOUT, program::kvctl, wait_until},
    compatibility::{FOURTH, create_keyspace, read, start_on_released_data},
    txn_library::start,
};
use kvorum_api::Expiry;
use kvorum_client::{Client, Options, Put, txn::TxnError};
use rustix::process::Signal;
use std::{fs, path::Path, time::Duration};
use tokio::time::{Instant, sleep, timeout};

const HOUR: Duration = Duration::from_secs(3_600);

/// Starts a process in a session of its own, whose parent exits, and prints its id.
const DAEMON: &str = "(setsid sh -c 'trap \"\" TERM; echo $$ >pid; exec sleep 600' &); until [ -s pid ]; do sleep 0.05; \
                      done; cat pid; rm pid";

fn queue_key(ticket: u64) -> String {
    format!("job/queue/{ticket:020}")
}

async fn token_of_next_holder(cluster: &Cluster) -> u64 {
    let lock = ["-k", "data", "lock", "job", "--wait", "30s", "--", "/bin/sh", "-c", "echo $KVORUM_FENCING_TOKEN"];
    kvctl(cluster, &lock).await.ok().out.trim().parse().unwrap()
}

async fn keys_of(client: &Client, keyspace: &str) -> Vec<String> {
    let mut scanned = client.transaction().scan(keyspace, ..).await.unwrap();
    scanned.results.remove(0).entries.iter().map(|entry| String::from_utf8_lossy(&entry.key).into_owned()).collect()
}

#[tokio::test]
async fn lock_changes_no_key_of_the_application_and_leaves_none() {
    let (cluster, client) = start(1).await;
    for name in ["default", "data"] {
        let keyspace = client.keyspace(name);
        keyspace.put("job/next", "1042").await.unwrap();
        keyspace.put("job/holder", "1042").await.unwrap();
        let before = keyspace.get_many(["job/next", "job/holder"]).await;
        let first = keyspace.lock("job").await.unwrap();
        let busy = keyspace.lock("job").wait(Duration::from_millis(100)).await;
        assert!(matches!(busy, Err(TxnError::LockBusy)));
        let first_token = first.token();
        let (second, released) = tokio::join!(keyspace.lock("job").into_future(), first.release());
        released.unwrap();
        let second = second.unwrap();
        assert!(second.token() > first_token);
        second.release().await.unwrap();
        kvctl(&cluster, &["-k", name, "lock", "order-1", "--", "/bin/true"]).await.ok();

        assert_eq!(keys_of(&client, name).await, ["job/holder", "job/next"]);
        for (before, after) in before.into_iter().zip(keyspace.get_many(["job/next", "job/holder"]).await) {
            assert_eq!(before.unwrap().entry, after.unwrap().entry);
        }
    }
}

#[tokio::test]
async fn overwritten_key_of_a_holder_goes_with_its_lease() {
    let (_cluster, client) = start(1).await;
    let data = client.keyspace("data");
    let leadership = data.elect("job", vec![b'x'; 64 << 10]).ttl(HOUR).await.unwrap();
    data.put(queue_key(leadership.token()), "other").await.unwrap();
    data.revoke_lease(leadership.lease()).await.unwrap();
    assert_eq!(keys_of(&client, "data").await, [""; 0]);
}

#[tokio::test]
async fn stored_counters_of_a_lock_are_passed_and_then_deleted() {
    const LAST_TOKEN: u64 = 4_000_000_000_000_000;
    let (_cluster, client) = start(1).await;
    let data = client.keyspace("data");
    for key in ["job/next", "job/holder"] {
        let row = Put::new(key, LAST_TOKEN.to_string()).expires_at_ms(Expiry::LOCK_ROW_MS);
        client.transaction().operation("data", row).await.unwrap();
    }
    // The first release had no claims, so only this key shows its holder.
    let lease = data.grant_lease(HOUR).await.unwrap().id;
    data.put(queue_key(LAST_TOKEN), "").lease(lease).await.unwrap();
    assert!(matches!(data.lock("job").wait(Duration::from_millis(200)).await, Err(TxnError::LockBusy)));
    data.revoke_lease(lease).await.unwrap();

    for token in LAST_TOKEN + 1..=LAST_TOKEN + 2 {
        let lock = data.lock("job").await.unwrap();
        assert_eq!(lock.token(), token);
        lock.release().await.unwrap();
        assert_eq!(keys_of(&client, "data").await, [""; 0]);
    }
}

#[tokio::test]
async fn lock_has_one_holder_while_an_upgrade_is_finalized() {
    let cluster = start_on_released_data(FOURTH);
    create_keyspace(&cluster, "data", &[]).await;
    let client = Client::new(cluster.endpoints(), Options { timeout: WAIT_TIMEOUT, ..Options::default() }).unwrap();
    let data = client.keyspace("data");
    data.put("invoice/next", "1042").await.unwrap();
    let refused = data.lock("invoice").await.unwrap_err().to_string();
    assert!(refused.contains("invoice/next") && refused.contains("finalize"), "{refused}");

    // The nodes of the last release find the holder and the last token in these rows.
    let first = data.lock("job").ttl(HOUR).await.unwrap();
    let first_token = first.token();
    for key in ["job/next", "job/holder"] {
        assert_eq!(data.get(key).await.unwrap().entry.unwrap().value, first_token.to_string());
    }
    let mut waiter = Background::lock(&cluster, "waiter", "1m", "echo $KVORUM_FENCING_TOKEN");
    read(&cluster, "cluster upgrade finalize").await;
    wait_until("the new locks", async || data.lock("invoice").await.ok()?.release().await.ok()).await;
    assert!(matches!(data.lock("job").wait(Duration::from_millis(300)).await, Err(TxnError::LockBusy)));
    assert_eq!(waiter.output(), "");

    first.release().await.unwrap();
    assert_eq!(waiter.exit_code().await, Some(0));
    let second_token: u64 = waiter.output().trim().parse().unwrap();
    assert!(second_token > first_token && token_of_next_holder(&cluster).await > second_token);
    assert_eq!(keys_of(&client, "data").await, ["invoice/next"]);
    assert_eq!(data.get("invoice/next").await.unwrap().entry.unwrap().value, "1042");
}

#[tokio::test]
async fn deleted_keys_let_no_second_holder_in_and_lower_no_token() {
    let (cluster, client) = start(1).await;
    let data = client.keyspace("data");
    let mut highest = 0;
    for prefix in ["job/", "job/queue/0", "job/queue/waiting"] {
        let first = data.lock("job").ttl(HOUR).await.unwrap();
        assert!(first.token() > highest, "after {prefix}");
        let mut waiter = Background::lock(&cluster, "waiter", "1m", "echo $KVORUM_FENCING_TOKEN");
        until_queued(&cluster, 2).await;
        kvctl(&cluster, &["-k", "data", "del", "--prefix", prefix, "--full-scan"]).await.ok();
        let has_key = data.get(queue_key(first.token())).await.unwrap().entry.is_some();
        if !has_key {
            timeout(WAIT_TIMEOUT, first.lost()).await.unwrap();
        }
        for wait in [Duration::ZERO, Duration::from_millis(300)] {
            assert!(matches!(data.lock("job").wait(wait).await, Err(TxnError::LockBusy)), "{prefix}");
        }
        assert_eq!(waiter.output(), "", "{prefix}");

        let token = first.token();
        assert_eq!(first.release().await.is_ok(), has_key, "{prefix}");
        assert_eq!(waiter.exit_code().await, Some(0), "{prefix}");
        highest = waiter.output().trim().parse().unwrap();
        assert!(highest > token, "{prefix}");
    }
}

#[tokio::test]
async fn client_that_is_slower_than_the_holders_gets_its_turn() {
    let (_cluster, client) = start(1).await;
    let data = client.keyspace("data");
    let highest = std::cell::Cell::new(0);
    let fast = async {
        loop {
            let lock = data.lock("job").await.unwrap();
            assert!(lock.token() > highest.replace(lock.token()));
            lock.release().await.unwrap();
        }
    };
    let slow = async {
        for _ in 0..3 {
            let mut acquire = data.lock("job").into_future();
            // Each of its round trips takes as long as several turns of the other.
            let lock = loop {
                sleep(Duration::from_millis(100)).await;
                if let std::task::Poll::Ready(lock) = futures::poll!(&mut acquire) {
                    break lock.unwrap();
                }
            };
            assert!(lock.token() > highest.replace(lock.token()));
            lock.release().await.unwrap();
        }
    };
    tokio::select! {
        () = fast => {}
        ended = timeout(WAIT_TIMEOUT, slow) => ended.expect("the slow client starves"),
    }
}

#[tokio::test]
async fn token_rises_across_a_restore() {
    let (cluster, client) = start(1).await;
    let backup = cluster.root().join("backup");
    let backup = backup.to_str().unwrap();
    token_of_next_holder(&cluster).await;
    kvctl(&cluster, &["-k", "data", "backup", "create", backup]).await.ok();
    let before = token_of_next_holder(&cluster).await;
    client.admin().drop_keyspace("data").await.unwrap();
    kvctl(&cluster, &["-k", "data", "backup", "restore", backup]).await.ok();
    assert!(token_of_next_holder(&cluster).await > before);
}

#[tokio::test]
async fn all_that_a_command_started_ends_before_the_next_holder_begins() {
    let (cluster, _client) = start(1).await;
    for signal in [None, Some(Signal::STOP), Some(Signal::KILL)] {
        let script = if signal.is_some() { format!("{DAEMON}; sleep 600") } else { DAEMON.to_owned() };
        let mut first = Background::lock(&cluster, "first", "4s", &script);
        let daemon = first.until_printed("\n").await;
        if let Some(signal) = signal {
            assert!(is_running(daemon.trim()));
            first.signal(signal);
        }
        let mut second = Background::lock(&cluster, "second", "1m", &format!("test ! -e /proc/{}", daemon.trim()));
        assert_eq!(second.exit_code().await, Some(0), "{signal:?}");
        match signal {
            None => assert_eq!(first.exit_code().await, Some(0)),
            Some(Signal::STOP) => {
                first.signal(Signal::CONT);
                assert_eq!(first.exit_code().await, Some(5));
            }
            Some(_) => {}
        }
    }
}

#[tokio::test]
async fn command_outlives_the_time_to_live_while_its_lease_is_renewed() {
    let (cluster, client) = start(1).await;
    let mut holder = Background::lock(&cluster, "holder", "4s", "echo up; until [ -e go ]; do sleep 0.05; done");
    holder.until_printed("up").await;
    let data = client.keyspace("data");
    let later = data.grant_lease(Duration::from_secs(5)).await.unwrap().id;
    wait_until("a later lease to expire", async || {
        data.leases().await.ok()?.iter().all(|it| it.id != later).then_some(())
    })
    .await;
    fs::write(cluster.root().join("go"), "").unwrap();
    assert_eq!(holder.exit_code().await, Some(0));
}

/// Calls `disturb` every `interval` until a lease of `ttl`, which is not renewed, has expired.
async fn lease_expires_despite(client: &Client, ttl: Duration, interval: Duration, mut disturb: impl AsyncFnMut()) {
    let default = client.keyspace("default");
    let granted = Instant::now();
    let lease = default.grant_lease(ttl).await.unwrap().id;
    default.put("owner", "dead").lease(lease).await.unwrap();
    loop {
        sleep(interval).await;
        if default.get("owner").await.unwrap().entry.is_none() {
            return assert!(granted.elapsed() >= ttl, "the lease ended early");
        }
        assert!(granted.elapsed() < ttl * 10, "the lease is still alive");
        disturb().await;
    }
}

#[tokio::test]
async fn leader_changes_do_not_keep_a_lease_alive() {
    let (cluster, client) = start(3).await;
    let probe = async || client.keyspace("default").put("probe", "").await.unwrap().receipt;
    lease_expires_despite(&client, Duration::from_secs(4), Duration::from_millis(500), async || {
        let receipt = probe().await;
        let to = (receipt.node.0 % 3 + 1).to_string();
        kvctl(&cluster, &["shard", "transfer-leader", &receipt.shard.to_string(), "--to", &to]).await;
    })
    .await;
}

#[tokio::test]
async fn restarts_do_not_keep_a_lease_alive() {
    let (mut cluster, client) = start(1).await;
    lease_expires_despite(&client, Duration::from_secs(5), Duration::from_secs(2), async || {
        cluster.node(1).kill();
        cluster.node(1).start();
        cluster.node(1).ready().await;
    })
    .await;
}

#[tokio::test]
async fn export_leaves_out_locks_and_other_leased_keys_only_on_request() {
    let (cluster, client) = start(1).await;
    let data = client.keyspace("data");
    let leadership = data.elect("job", "host-1").ttl(HOUR).await.unwrap();
    data.put("service", "up").lease(leadership.lease()).await.unwrap();
    data.put("detached", "1").lease(leadership.lease()).await.unwrap();
    data.put("detached", "2").await.unwrap();
    let file = cluster.root().join("all.jsonl");
    let file = file.to_str().unwrap();
    let locks = kvctl(&cluster, &["-k", "data", "export", "--prefix", "job", "--full-scan"]).await.ok();
    assert!(!locks.out.contains("queue"), "{locks:?}");
    let refused = kvctl(&cluster, &["-k", "data", "export", file]).await;
    assert_eq!(refused.code, 1, "{refused:?}");
    assert!(refused.err.contains("service has a lease") && refused.err.contains("--skip-leased"), "{refused:?}");
    assert!(!Path::new(file).exists());
    let export = kvctl(&cluster, &["-k", "data", "export", file, "--skip-leased", "--resume"]).await.ok();
    assert!(!export.err.contains("warning"), "{export:?}");
    kvctl(&cluster, &["import", file]).await.ok();
    let copied = kvctl(&cluster, &["scan", "--keys-only", "-o", "raw"]).await.ok().out;
    assert_eq!(copied.lines().collect::<Vec<_>>(), ["detached"]);
    let in_copy = client.keyspace("default").lock("job").wait(Duration::ZERO).await.unwrap();
    assert!(in_copy.token() > leadership.token());
}
