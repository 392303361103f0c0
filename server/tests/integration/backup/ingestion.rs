//! Restores, conversions and imports whose rows the nodes ingest as table files.

use super::{Background, HOUR, connect, content, destination, entries, fill, start};
use crate::{
    cluster::{
        Cluster, FAST_ELECTIONS, Kvd, calls,
        program::{kvctl, kvctl_with, program},
        wait_until, wait_until_settled,
    },
    conversion::convert_now,
    encryption::key_file,
    full_disk::SmallDisk,
    memory::metric,
};
use bytes::Bytes;
use futures::StreamExt as _;
use kvorum_client::{Client, Options, watch::Event};
use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs,
    io::Write as _,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

const ROWS: u64 = 4_000;
const VALUE_BYTES: usize = 4 << 10;
const INGESTED: &str = "kv_storage_engine_ingested_bytes_total";

async fn fill_source(client: &Client) {
    client.admin().create_keyspace_from("source", calls::hash(2).unwrap().into()).await.unwrap();
    fill(client, "source", 0..ROWS, VALUE_BYTES).await;
    for number in 0..20 {
        client.keyspace("source").put(format!("session/{number}"), "open").ttl(HOUR).await.unwrap();
    }
}

/// The rows that one node returns at a level, with their versions and times of expiry.
async fn rows_at(node: &Kvd, keyspace: &str, level: &str) -> BTreeSet<String> {
    let line = format!("scan -k {keyspace} --full-scan -o json --timeout 30s --level {level} --via {}", node.address());
    let run = kvctl_with(&[], &line.split(' ').collect::<Vec<_>>()).await;
    run.out.lines().filter(|line| !line.contains("\"receipts\"")).map(str::to_owned).collect()
}

/// Waits until every node's own replicas have the rows of the leaders.
async fn assert_equal_on_every_node(cluster: &Cluster, keyspace: &str) {
    let expected = rows_at(&cluster.nodes[0], keyspace, "linearizable").await;
    assert!(expected.len() as u64 > ROWS / 2);
    for node in &cluster.nodes {
        let is_equal = || async { (rows_at(node, keyspace, "local").await == expected).then_some(()) };
        wait_until_settled("a replica with every row", is_equal).await;
        assert_eq!(metric(node, "kv_consensus_hash_mismatches_total"), 0);
    }
}

#[tokio::test]
async fn restored_rows_are_ingested_and_equal_on_a_killed_encrypted_node() {
    let (mut cluster, client) = start(3).await;
    cluster.node(3).kill();
    let encrypted = cluster.configuration(FAST_ELECTIONS) + &key_file(&cluster.nodes[2], "3");
    cluster.node(3).configure(&encrypted);
    cluster.node(3).start();
    cluster.node(3).ready().await;
    fill_source(&client).await;
    let place = destination(&cluster);
    kvctl(&cluster, &["backup", "create", &place, "-k", "source", "--unencrypted"]).await.ok();

    let arguments = ["backup", "restore", &place, "-k", "source", "--as", "copy", "--rate", "4MiB", "--timeout", "30s"];
    let mut restore = Background::start(&cluster, &arguments, &[]);
    let has_ingested = || std::future::ready((metric(&cluster.nodes[2], INGESTED) > 0).then_some(()));
    wait_until("an ingested run", has_ingested).await;
    cluster.node(3).kill();
    assert_eq!(restore.exit_code().await, 0);
    cluster.node(3).start();
    cluster.node(3).ready().await;

    assert!(entries(&client, "copy").await == entries(&client, "source").await);
    assert_equal_on_every_node(&cluster, "copy").await;
    assert!(metric(&cluster.nodes[0], INGESTED) > ROWS * VALUE_BYTES as u64 / 2);
}

#[tokio::test]
async fn converted_rows_are_ingested_beside_writes_and_deletes() {
    let (cluster, client) = start(3).await;
    fill_source(&client).await;
    let rows = entries(&client, "source").await;
    let mut expected: BTreeMap<Bytes, Bytes> = rows.into_iter().map(|row| (row.key, row.value)).collect();
    let source = client.keyspace("source");
    let is_converted = Cell::new(false);
    let write = async {
        for step in (0_u64..).take_while(|_| !is_converted.get()) {
            let key = Bytes::from(format!("key/{:06}", step * 37 % (ROWS + 101)));
            if step % 3 == 0 {
                source.delete(key.clone()).await.unwrap();
                expected.remove(&key);
            } else {
                source.put(key.clone(), step.to_string()).await.unwrap();
                expected.insert(key, step.to_string().into());
            }
        }
    };
    let convert = async {
        convert_now(&cluster, "source --shard-by hash:3").await;
        is_converted.set(true);
    };
    tokio::join!(Box::pin(write), Box::pin(convert));

    let rows = entries(&client, "source").await;
    assert!(rows.iter().map(|row| (&row.key, &row.value)).eq(&expected));
    assert_eq!(rows.iter().filter(|row| row.expires_ms.is_some()).count(), 20);
    assert_equal_on_every_node(&cluster, "source").await;
    assert!(cluster.nodes.iter().all(|node| metric(node, INGESTED) > 0));
}

#[tokio::test]
async fn rows_of_an_ap_target_are_ingested_and_survive_a_kill_of_all_nodes() {
    let (mut cluster, client) = start(3).await;
    fill_source(&client).await;
    let expected = content(&client, "source").await;
    convert_now(&cluster, "source --mode ap").await;
    assert!(cluster.nodes.iter().all(|node| metric(node, INGESTED) > ROWS * VALUE_BYTES as u64 / 2));
    let place = destination(&cluster);
    kvctl(&cluster, &["backup", "create", &place, "-k", "source"]).await.ok();
    let before = metric(&cluster.nodes[0], INGESTED);
    kvctl(&cluster, &["backup", "restore", &place, "-k", "source", "--as", "copy"]).await.ok();
    assert!(metric(&cluster.nodes[0], INGESTED) > before);

    kill_and_restart_all(&mut cluster).await;
    let client = connect(&cluster);
    for keyspace in ["source", "copy"] {
        assert!(content(&client, keyspace).await == expected, "{keyspace} differs");
    }
}

async fn kill_and_restart_all(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(Kvd::kill);
    cluster.nodes.iter_mut().for_each(Kvd::start);
    for node in &mut cluster.nodes {
        node.ready().await;
    }
}

/// A file that does not fit into the sort's memory. Its keys are out of order, and some of them repeat.
fn write_rows(folder: &Path, last_lines: &str) -> (String, BTreeMap<Bytes, Bytes>) {
    let mut text = String::new();
    let mut expected = BTreeMap::new();
    for line in 0..6_000 {
        let key = format!("key/{:06}", line * 37 % 5_501);
        let value = format!("{line:04}").repeat(VALUE_BYTES / 4);
        let expiry = if line % 100 == 0 { ",\"expires_ms\":4102444800000" } else { "" };
        writeln!(text, r#"{{"key":"{key}","value":"{value}"{expiry}}}"#).unwrap();
        expected.insert(key.into(), value.into());
    }
    let path = folder.join("rows.jsonl");
    fs::write(&path, text + last_lines).unwrap();
    (path.display().to_string(), expected)
}

async fn assert_has_rows(client: &Client, keyspace: &str, expected: &BTreeMap<Bytes, Bytes>) {
    let rows = entries(client, keyspace).await;
    assert!(rows.iter().map(|row| (&row.key, &row.value)).eq(expected), "{keyspace} has other rows");
    assert_eq!(rows.iter().filter(|row| row.expires_ms.is_some()).count(), 55);
}

#[tokio::test]
async fn sorted_import_is_ingested_watched_and_equal_after_kills() {
    let (mut cluster, client) = start(3).await;
    client.admin().create_keyspace_from("rows", calls::hash(2).unwrap().into()).await.unwrap();
    let (path, expected) = write_rows(cluster.root(), "");
    let mut watch = client.keyspace("rows").watch_prefix("").await.unwrap();
    let arguments = ["-k", "rows", "import", &path, "--allow-duplicates", "--timeout", "60s"];
    let mut import = Background::start(&cluster, &arguments, &[]);
    wait_until("an ingested run", || std::future::ready((metric(&cluster.nodes[2], INGESTED) > 0).then_some(()))).await;
    cluster.node(3).kill();
    cluster.node(3).start();
    let mut watched = BTreeSet::new();
    while watched.len() < expected.len() {
        let event = tokio::time::timeout(Duration::from_secs(60), watch.next()).await.unwrap().unwrap().unwrap();
        if let Event::Change(change) = event {
            assert!(watched.insert(change.key), "a row was written twice");
        }
    }
    assert_eq!(import.exit_code().await, 0);
    assert!(metric(&cluster.nodes[0], INGESTED) > ROWS * VALUE_BYTES as u64 / 2);

    kill_and_restart_all(&mut cluster).await;
    assert_has_rows(&connect(&cluster), "rows", &expected).await;
    assert_equal_on_every_node(&cluster, "rows").await;
}

#[tokio::test]
async fn killed_sorted_import_resumes_and_refuses_a_changed_file() {
    let (cluster, client) = start(1).await;
    let (path, expected) = write_rows(cluster.root(), "not a row\n");
    let arguments = ["import", &path, "--allow-duplicates", "--concurrency", "1", "-o", "json"];
    let import = Background::start(&cluster, &arguments, &[]);
    let checkpoint = cluster.root().join("rows.jsonl.default.import");
    wait_until("the checkpoint", || std::future::ready(checkpoint.exists().then_some(()))).await;
    drop(import);

    let resume = [&arguments[..], &["--resume"]].concat();
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, text.replacen("00010001", "00020001", 1)).unwrap();
    super::assert_fails(kvctl(&cluster, &resume).await, 2, &["has changed"]);
    fs::write(&path, text).unwrap();
    kvctl(&cluster, &[&resume[..], &["--batch", "9"]].concat()).await.refused(&["--batch"]);
    let resumed = kvctl(&cluster, &resume).await;
    assert!(resumed.code == 1 && resumed.err.contains("resuming after"), "the bad row still counts: {resumed:?}");
    assert!((1..6_000).contains(&resumed.json()["imported"].as_u64().unwrap()), "{resumed:?}");
    assert!(!checkpoint.exists());
    assert_has_rows(&client, "default", &expected).await;
}

#[tokio::test]
async fn rows_after_the_sorted_ones_win() {
    let (cluster, client) = start(1).await;
    let list = r#"{"key":"key/000037","type":"list","part":1,"total":1,"elements":["a"]}"#;
    let last_lines = format!("{list}\n{}\n", r#"{"key":"key/000037","value":"last"}"#);
    let (path, mut expected) = write_rows(cluster.root(), &last_lines);
    expected.insert("key/000037".into(), "last".into());
    let summary = kvctl(&cluster, &["import", &path, "--allow-duplicates", "-o", "json"]).await.ok().json();
    assert_eq!((summary["imported"].as_u64(), summary["replaced"].as_u64()), (Some(6_002), Some(501)));
    assert_has_rows(&client, "default", &expected).await;

    // Without a temporary file the sort ends at its first spill.
    kvctl(&cluster, &["keyspace", "create", "other"]).await.ok();
    let arguments = ["-e", &cluster.endpoints()[0], "-k", "other", "import", &path, "--allow-duplicates"];
    let run = kvctl_with(&[("TMPDIR", "/nonexistent")], &arguments).await.ok();
    assert!(run.err.contains("cannot sort in TMPDIR"), "{run:?}");
    assert_has_rows(&client, "other", &expected).await;
}

#[tokio::test]
async fn rejected_row_replaces_no_sorted_row() {
    let (cluster, client) = start(1).await;
    let in_microseconds = r#"{"key":"key/000037","value":"last","expires_ms":4102444800000000}"#;
    let (path, expected) = write_rows(cluster.root(), &format!("{in_microseconds}\n"));
    let run = kvctl(&cluster, &["import", &path, "--allow-duplicates", "--lenient", "-o", "json"]).await.ok();
    assert!(run.err.contains("after the year 9999"), "{run:?}");
    assert_eq!(run.json()["imported"], 6_000);
    assert_has_rows(&client, "default", &expected).await;
}

#[tokio::test]
async fn temporary_files_are_in_var_tmp_by_default() {
    let (cluster, _) = start(1).await;
    let mut command = Command::new(program());
    command.env_clear().args(["-e", &cluster.endpoints()[0], "import", "-", "--format", "csv", "--key", "{id}"]);
    let mut import = Background(command.stdin(Stdio::piped()).spawn().unwrap());
    // The copy of the pipe is open for as long as the pipe is.
    let rows = "id,text\n".to_owned() + &format!("1,{}\n", "x".repeat(1_000)).repeat(4_000);
    import.0.stdin.as_mut().unwrap().write_all(rows.as_bytes()).unwrap();
    let has_file = || {
        let mut files = fs::read_dir(format!("/proc/{}/fd", import.0.id())).unwrap().flatten();
        files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target.starts_with("/var/tmp")))
    };
    wait_until("a temporary file", || std::future::ready(has_file().then_some(()))).await;
}

#[tokio::test]
async fn sorted_import_that_meets_a_full_disk_is_completed_later() {
    let Some(disk) = SmallDisk::mount(512) else { return };
    let mut node = Kvd::new(1, disk.node_directory());
    node.configure("[storage]\njournal_segment = \"34MiB\"\nballast = \"8MiB\"\nlow_water = \"8MiB\"\n");
    node.start();
    node.ready().await;
    let (path, expected) = write_rows(disk.node_directory(), "");
    let arguments = ["-e", &node.address(), "import", &path, "--allow-duplicates", "--concurrency", "1", "--resume"];
    let fill = async {
        wait_until("an ingested run", || std::future::ready((metric(&node, INGESTED) > 0).then_some(()))).await;
        disk.fill()
    };
    // The import may end before the node notices, since the journal's space is allocated already.
    let (_, filler) = tokio::join!(kvctl_with(&[], &arguments), fill);
    node.kill();
    node.start();
    // The node starts while the ballast's space is left. If it noticed the filler early, that has taken the space, too.
    while node.is_ready().await {
        node.kill();
        disk.fill();
        node.start();
    }
    assert_eq!(node.exit().await.code(), Some(1));
    assert!(node.exit_message().contains("No space left on device"), "{}", node.exit_message());
    fs::remove_file(filler).unwrap();
    node.start();
    node.ready().await;
    wait_until("the import", || async { (kvctl_with(&[], &arguments).await.code == 0).then_some(()) }).await;
    assert_has_rows(&Client::new([node.address()], Options::default()).unwrap(), "default", &expected).await;
}
