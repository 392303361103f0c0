//! Encryption at rest on real nodes: no file holds a key, value or secret; switching it on, rotation and bad keys.

use crate::{
    cluster::{
        CLUSTER, Cluster, FAST_ELECTIONS, Kvd, copy_directory, kvd,
        program::{kvctl, kvctl_at, kvctl_json},
        small_config, wait_until,
    },
    compatibility::{FOURTH, read, start_on_released_data},
    full_disk::SmallDisk,
    released_version_6::assert_whole,
};
use serde_json::json;
use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Output},
    time::Duration,
};

/// In every value. It has no repetitions, so that compression would leave it visible.
const MARKER: &str = "Qz7#marker~vX4!pL9";

/// Writes a key file with one key per digit, and returns the section that names it.
pub(crate) fn key_file(node: &Kvd, digits: &str) -> String {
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
async fn no_file_holds_a_key_or_value_after_flushes_kills_and_a_snapshot() {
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
    assert!([MARKER, "flushed", "logged"].iter().all(|text| !contains(&node.data(), text)));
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
    let cluster_key = fs::read_to_string(cluster.key_file()).unwrap();
    assert!([MARKER, "flushed", cluster_key.trim()].iter().all(|text| !contains(&joiner.data(), text)));
    joiner.flags.clear();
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

/// A key of the archive, which nodes 1 and 2 have encrypted with that release.
const RELEASED_KEY: &str = "lasting";

/// Finalizes the upgrade of the last release's data, and waits until `doctor` names both encrypted nodes.
async fn finalized_release() -> Cluster {
    let cluster = start_on_released_data(FOURTH);
    let is_finalized = || async {
        read(&cluster, "cluster upgrade finalize").await.out.contains("at feature version 7").then_some(())
    };
    wait_until("every node to announce its build", is_finalized).await;
    diagnosis(&cluster, |out| out.contains("encrypted disk of nodes 1")).await;
    for node in &cluster.nodes[..2] {
        let is_encrypted = || async { fs::read(node.data().join("map")).ok()?.starts_with(b"KVSF").then_some(()) };
        wait_until("the finalized map on disk", is_encrypted).await;
        assert!(contains(&node.data().join("engine"), RELEASED_KEY));
    }
    cluster
}

async fn diagnosis(cluster: &Cluster, is_expected: impl Fn(&str) -> bool) {
    let token = cluster.root().join("admin.token").display().to_string();
    let arguments = ["doctor", "--token-file", &token];
    let arguments = if Path::new(&token).exists() { &arguments[..] } else { &arguments[..1] };
    wait_until("the diagnosis", || async { is_expected(&kvctl(cluster, arguments).await.out).then_some(()) }).await;
}

#[tokio::test]
async fn released_nodes_encrypt_their_files_after_finalizing_although_they_are_killed() {
    let mut cluster = Box::pin(finalized_release()).await;
    assert!(cluster.node(1).stop().await.success());
    let node = cluster.node(2);
    node.kill();
    // Each start is killed at a later step of the copy, unless it gets further first.
    for step in ["reencrypting", "reencrypting/source-run", "reencrypting/engine/db/CURRENT", "encrypted"] {
        node.start();
        while !node.data().join(step).exists() && node.log_count("coverage=Files") == 0 {
            assert!(node.is_running(), "{}", node.log_tail());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        node.kill();
    }
    assert!(node.log_count("encryption at rest is on") < 5, "no start was killed in time");
    for id in [1, 2] {
        cluster.node(id).start();
    }
    Box::pin(assert_whole(&cluster, "encrypted")).await;
    diagnosis(&cluster, |out| !out.contains("encrypted disk")).await;
    for node in &mut cluster.nodes[..2] {
        assert!(node.is_running(), "its peers accept the copied journal");
        node.kill();
        assert!(!contains(&node.data(), RELEASED_KEY) && !contains(&node.data(), "sessions"), "node {}", node.id);
    }
}

#[tokio::test]
#[ignore = "needs root: ./dev test runs it as root"]
async fn released_node_without_room_for_a_copy_serves_and_encrypts_its_files_later_as_root() {
    let disk = SmallDisk::mount(400).expect("root can mount a tmpfs");
    let mut cluster = Box::pin(finalized_release()).await;
    let node = cluster.node(1);
    assert!(node.stop().await.success());
    let data = disk.node_directory().join("data");
    assert!(Command::new("cp").arg("-aT").args([node.data(), data.clone()]).status().unwrap().success());
    fs::remove_dir_all(node.data()).unwrap();
    std::os::unix::fs::symlink(&data, node.data()).unwrap();
    let filler = fs::File::options().write(true).open(disk.fill()).unwrap();
    filler.set_len(filler.metadata().unwrap().len() - (1 << 20)).unwrap();

    node.start();
    wait_until("the warning", || async { (node.log_count("keys stay readable") > 0).then_some(()) }).await;
    diagnosis(&cluster, |out| out.contains("encrypted disk of nodes 1")).await;
    assert!(!data.join("reencrypting").exists());
    filler.set_len(0).unwrap();
    let node = cluster.node(1);
    node.kill();
    node.start();
    Box::pin(assert_whole(&cluster, "encrypted")).await;
    cluster.node(1).kill();
    assert!(!contains(&data, RELEASED_KEY));
}

fn run_kvd(arguments: &[&str]) -> Output {
    kvd().args(arguments).output().unwrap()
}

#[tokio::test]
async fn generated_cluster_key_and_map_are_encrypted_and_follow_the_storage_key() {
    let root = tempfile::tempdir().unwrap();
    let mut node = Kvd::new(1, root.path());
    let endpoints = [node.address()];
    let configuration = format!("{}{}", small_config(), key_file(&node, "1"));
    let file = root.path().join("node.toml").display().to_string();
    let mut printed = Vec::new();
    for keys in ["1", "21", "2"] {
        key_file(&node, keys);
        start(&mut node, &configuration).await;
        run(&endpoints, &format!("keyspace create k{keys} --split-at {MARKER}")).await;
        assert!(node.stop().await.success());
        printed.push(String::from_utf8(run_kvd(&["--config", &file, "--print-cluster-key"]).stdout).unwrap());
    }
    assert!(printed[0].len() == 65 && printed.iter().all(|key| *key == printed[0]), "{printed:?}");
    assert!(!contains(&node.data(), printed[0].trim()) && !contains(&node.data(), MARKER));
    assert_eq!(node.log_count("unreadable copy"), 0);
    assert!(run_kvd(&["--config", &file, "--admin-token"]).status.success());
    let stolen = run_kvd(&["--data-dir", node.data().to_str().unwrap(), "--admin-token"]);
    assert!(!stolen.status.success() && String::from_utf8_lossy(&stolen.stderr).contains("it is encrypted"));
}

#[tokio::test]
async fn initial_member_with_peers_generates_no_second_key() {
    let mut cluster = Cluster::start(1).await;
    cluster.join().await;
    let node = cluster.node(1);
    assert!(node.stop().await.success());
    assert_refused(node, small_config(), &["cluster.key is missing", "cluster.key_file"]).await;
}

#[tokio::test]
async fn node_with_a_key_file_deletes_its_copy_and_closes_its_directory() {
    let mut cluster = Cluster::start(1).await;
    let with_key_file = format!("{}[cluster]\nkey_file = {:?}\n", small_config(), cluster.key_file());
    let mut joiner = cluster.prepare_joiner();
    start(&mut joiner, &with_key_file).await;
    assert!(!joiner.data().join("cluster.key").exists());
    cluster.nodes.push(joiner);

    cluster.join().await;
    let node = cluster.node(3);
    assert!(node.stop().await.success());
    assert!(node.data().join("cluster.key").exists());
    let directories = ["", "engine", "journal"].map(|name| node.data().join(name));
    for directory in &directories {
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755)).unwrap();
    }
    node.flags.clear();
    start(node, &with_key_file).await;
    assert!(!node.data().join("cluster.key").exists());
    assert_eq!(directories.map(|it| it.metadata().unwrap().permissions().mode() & 0o777), [0o700; 3]);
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
