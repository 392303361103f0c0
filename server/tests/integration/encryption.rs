//! Encryption at rest on real nodes: no file holds a value, switching it on, rotation and bad keys.

use crate::cluster::{
    CLUSTER, Cluster, FAST_ELECTIONS, Kvd, copy_directory,
    program::{kvctl, kvctl_at, kvctl_json},
    small_config, wait_until,
};
use serde_json::json;
use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
};

/// In every value. It has no repetitions, so that compression would leave it visible.
const MARKER: &str = "Qz7#marker~vX4!pL9";

/// Writes a key file with one key per digit, and returns the section that names it.
fn key_file(node: &Kvd, digits: &str) -> String {
    let file = node.directory.join("storage.key");
    fs::write(&file, digits.chars().map(|digit| digit.to_string().repeat(64) + "\n").collect::<String>()).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    format!("[encryption]\nkey_file = \"{}\"\n", file.display())
}

fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let of =
        |path: PathBuf| if path.is_dir() { files(&path) } else { [(path.clone(), fs::read(path).unwrap())].into() };
    fs::read_dir(directory).unwrap().flat_map(|entry| of(entry.unwrap().path())).collect()
}

/// Whether a file under `directory` contains `text`.
fn contains(directory: &Path, text: &str) -> bool {
    let status = Command::new("grep").env("LC_ALL", "C").args(["-rqaF", text]).arg(directory).status().unwrap();
    assert!(matches!(status.code(), Some(0 | 1)), "{status}");
    status.success()
}

/// Runs kvctl until it succeeds, since a restarted node may have no leader yet.
async fn run(endpoints: &[String], command: &str) -> String {
    let arguments: Vec<&str> = command.split(' ').collect();
    wait_until(command, || async { Some(kvctl_at(endpoints, &arguments).await).filter(|run| run.code == 0) }).await.out
}

async fn start(node: &mut Kvd, configuration: &str) {
    node.configure(configuration);
    node.start();
    node.ready().await;
}

async fn assert_refused(node: &mut Kvd, configuration: &str, parts: &[&str]) {
    node.configure(configuration);
    node.start();
    assert_eq!(node.exit().await.code(), Some(1), "{configuration}");
    let message = node.exit_message();
    assert!(parts.iter().all(|part| message.contains(part)), "{parts:?}: {message}");
}

/// A cluster of one node that is not started, and its configuration.
fn single_node() -> (Cluster, String) {
    let cluster = Cluster::prepare(tempfile::tempdir().unwrap(), 1);
    let configuration = cluster.configuration(FAST_ELECTIONS);
    (cluster, configuration)
}

async fn create_keyspaces(cluster: &Cluster, replicas: u8) {
    for flags in ["cp --changes new_and_old", "ap --mode ap --changes new_and_old", "set --mode ap --merge set"] {
        run(&cluster.endpoints(), &format!("keyspace create {flags} --replicas {replicas}")).await;
    }
}

/// Puts the marker into rows, change images, a condition and a stored outcome.
async fn write_markers(endpoints: &[String], key: &str) {
    for command in ["-k cp put K M-old", "-k cp cas K M-old M", "-k cp put K M --prev", "-k ap put K M --ack all"] {
        run(endpoints, &command.replace('K', key).replace('M', MARKER)).await;
    }
    run(endpoints, &format!("-k set set add {key} {MARKER} --ack all")).await;
}

async fn read_markers(endpoints: &[String], key: &str) {
    for command in ["-k cp get K", "-k ap get K --level all", "-k set set list K --level all"] {
        assert!(run(endpoints, &command.replace('K', key)).await.contains(MARKER), "{command}");
    }
}

#[tokio::test]
async fn no_file_holds_a_value_after_flushes_kills_and_a_snapshot() {
    let (mut cluster, configuration) = single_node();
    let endpoints = cluster.endpoints();
    let node = cluster.node(1);
    let configuration = configuration + &key_file(node, "1");
    start(node, &configuration).await;
    create_keyspaces(&cluster, 1).await;
    run(&endpoints, "keyspace alter cp --history 1h").await;
    run(&endpoints, "index create cp email:text").await;
    run(&endpoints, &format!(r#"-k cp put indexed {{"email":"{MARKER}"}}"#)).await;
    let node = cluster.node(1);
    write_markers(&endpoints, "flushed").await;
    assert!(node.stop().await.success());
    start(node, &configuration).await;
    write_markers(&endpoints, "logged").await;
    node.kill();
    assert!(!contains(&node.data(), MARKER));
    assert!(contains(&node.data().join("engine"), "flushed"), "keys stay readable");
    start(node, &configuration).await;
    for keyspace in ["cp", "ap"] {
        assert!(run(&endpoints, &format!("-k {keyspace} watch flushed --from begin --count 1")).await.contains(MARKER));
    }

    // A short log would be replayed to a new replica, instead of a snapshot.
    for _ in 0..3 {
        run(&endpoints, &format!("-k cp put long {}", MARKER.repeat(6_000))).await;
    }
    // The new node has another key, from a command.
    let mut joiner = cluster.prepare_joiner();
    let command = format!("{}{FAST_ELECTIONS}[encryption]\nkey_command = \"printf %064d 2\"\n", small_config());
    start(&mut joiner, &command).await;
    wait_until("the shard to be on the new node", || async {
        let shards = kvctl_json(&cluster, &["shard", "list"]).await;
        let shard = shards["shards"].as_array().unwrap().iter().find(|shard| shard["keyspace"] == "cp").unwrap();
        // Refused if the balancer was first.
        kvctl(&cluster, &["shard", "move", &format!("cp/{}", shard["id"]), "--from", "1", "--to", "2"]).await;
        (shard["nodes"] == json!([2])).then_some(())
    })
    .await;
    assert!(joiner.log_count("installing a snapshot") > 0);
    assert_eq!(joiner.log_count("printf"), 0, "the command may hold a credential");
    joiner.kill();
    assert!(!contains(&joiner.data(), MARKER) && contains(&joiner.data().join("engine"), "flushed"));
    start(&mut joiner, &command).await;
    for key in ["flushed", "logged"] {
        read_markers(&endpoints, key).await;
        assert!(run(&endpoints, &format!("-k cp history {key}")).await.contains(&format!("{MARKER}-old")));
    }
    let lookup = format!("SELECT _key FROM cp WHERE email = '{MARKER}'");
    wait_until("an answer from the index", || async {
        let run = kvctl_at(&endpoints, &["query", &lookup, "--explain"]).await;
        (run.out.contains("indexed") && run.err.contains(" index ")).then_some(())
    })
    .await;
    assert!(joiner.stop().await.success());
    assert!(!contains(&joiner.data(), MARKER), "the index holds no value");
}

#[tokio::test]
async fn released_cluster_switches_on_node_by_node() {
    let root = tempfile::tempdir().unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/6dbf6f1.tar.gz");
    assert!(Command::new("tar").arg("-xzf").arg(archive).current_dir(root.path()).status().unwrap().success());
    let id = fs::read_to_string(root.path().join("cluster.id")).unwrap();
    let mut cluster = Cluster::prepare(root, 3);
    let plain = cluster.configuration(FAST_ELECTIONS).replace(CLUSTER, id.trim());
    let endpoints = cluster.endpoints();
    for node in &cluster.nodes {
        fs::rename(cluster.root().join(format!("data{}", node.id)), node.data()).unwrap();
    }
    let encrypted = |node: &Kvd| plain.clone() + &key_file(node, &node.id.to_string());
    // Node 2 encrypts the files as the release left them, before the cluster has raised its feature version.
    for node in &mut cluster.nodes {
        node.configure(&if node.id == 2 { encrypted(node) } else { plain.clone() });
        node.start();
    }
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    create_keyspaces(&cluster, 3).await;
    write_markers(&endpoints, "before").await;
    let exports = async || {
        let commands = ["-k ranged export", "-k hashed export", "-k carts export --level all"];
        futures::future::join_all(commands.map(|command| run(&endpoints, command))).await
    };
    let before = exports().await;

    for node in cluster.nodes.iter_mut().filter(|node| node.id != 2) {
        // One node has its values in table files, the other only in the journal.
        if node.id == 1 {
            assert!(node.stop().await.success());
            assert!(contains(&node.data().join("engine"), MARKER));
        } else {
            node.kill();
        }
        assert!(contains(&node.data().join("journal"), MARKER));
        let configuration = encrypted(node);
        start(node, &configuration).await;
    }
    write_markers(&endpoints, "after").await;
    for key in ["before", "after"] {
        read_markers(&endpoints, key).await;
    }
    assert!(exports().await == before);
    for node in &mut cluster.nodes {
        assert!(node.is_running(), "its peers accept the copied journal");
        node.kill();
        assert!(!contains(&node.data(), MARKER), "node {}", node.id);
    }
}

/// The states that a crash can leave are put together from the directory before and after.
#[tokio::test]
async fn interrupted_switch_is_finished_or_abandoned() {
    let (mut cluster, plain) = single_node();
    let endpoints = cluster.endpoints();
    let node = cluster.node(1);
    let encrypted = plain.clone() + &key_file(node, "1");
    let data = node.data();
    let [before, after] = ["before", "after"].map(|name| node.directory.join(name));
    start(node, &plain).await;
    run(&endpoints, &format!("put k {MARKER}")).await;
    assert!(node.stop().await.success());
    copy_directory(&data, &before);
    start(node, &encrypted).await;
    node.kill();
    fs::rename(&data, &after).unwrap();

    // Where the copy is, which of its parts are already in place, and whether the next start has the key.
    for (copy, moved, has_key) in
        [("encrypting", 0, false), ("encrypting", 0, true), ("encrypted", 0, true), ("encrypted", 2, true)]
    {
        copy_directory(&before, &data);
        fs::copy(after.join("identity"), data.join("identity")).unwrap();
        fs::create_dir(data.join(copy)).unwrap();
        let place = |part, name| if part < moved { data.join(name) } else { data.join(copy).join(name) };
        fs::copy(after.join("keyring"), place(0, "keyring")).unwrap();
        for (part, name) in [(1, "engine"), (2, "journal")] {
            let _ = fs::remove_dir_all(place(part, name));
            copy_directory(&after.join(name), &place(part, name));
        }
        if copy == "encrypted" {
            assert_refused(node, &plain, &["is encrypted"]).await;
        }
        start(node, if has_key { &encrypted } else { &plain }).await;
        assert!(run(&endpoints, "get k").await.contains(MARKER));
        node.kill();
        let state = (contains(&data, MARKER), contains(&data.join("identity"), "encrypted"), data.join(copy).exists());
        assert_eq!(state, (!has_key, has_key, false), "{copy} {moved}");
        fs::remove_dir_all(&data).unwrap();
    }
}

#[tokio::test]
async fn key_is_rotated_and_a_bad_one_changes_nothing() {
    let (mut cluster, plain) = single_node();
    let endpoints = cluster.endpoints();
    let node = cluster.node(1);
    let encrypted = plain.clone() + &key_file(node, "1");
    let data = node.data();
    for keys in ["1", "21", "2"] {
        key_file(node, keys);
        start(node, &encrypted).await;
        run(&endpoints, &format!("put k{keys} {MARKER}")).await;
        node.kill();
    }
    // Only the start count changes.
    let contents = || files(&data).into_iter().filter(|(path, _)| !path.ends_with("identity")).collect::<Vec<_>>();
    let before = contents();

    assert_refused(node, &plain, &["is encrypted", "encryption.key_file"]).await;
    for (keys, part) in [("1", "does not decrypt"), ("", "64 hexadecimal"), ("2x", "64 hexadecimal")] {
        key_file(node, keys);
        assert_refused(node, &encrypted, &[part]).await;
    }
    let file = node.directory.join("storage.key");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    assert_refused(node, &encrypted, &["chmod 600"]).await;
    fs::remove_file(&file).unwrap();
    assert_refused(node, &encrypted, &["storage.key cannot be read"]).await;
    let failing = format!("{plain}[encryption]\nkey_command = \"exit 3\"\n");
    assert_refused(node, &failing, &["key_command failed", "3"]).await;
    key_file(node, "2");
    let keyring = data.join("keyring");
    let aside = node.directory.join("keyring");
    fs::rename(&keyring, &aside).unwrap();
    assert_refused(node, &encrypted, &["keyring is missing"]).await;
    assert_refused(node, &plain, &["is encrypted"]).await;
    fs::write(&keyring, &fs::read(&aside).unwrap()[..60]).unwrap();
    assert_refused(node, &encrypted, &["keyring is damaged"]).await;
    fs::rename(&aside, &keyring).unwrap();
    assert!(contents() == before);

    start(node, &encrypted).await;
    assert_eq!(run(&endpoints, "scan").await.matches(MARKER).count(), 3);
    assert_eq!(node.log_count(&"2".repeat(64)) + node.log_count(MARKER), 0);
}
