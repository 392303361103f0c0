//! What ordinary operation does to a node: changed addresses, exhausted descriptors, broken logs, signals, restores.

use crate::cluster;
use crate::cluster::{
    Cluster, Kvd, Ports, calls, http,
    program::{self, kvctl},
    small_config, wait_until,
};
use rustix::process::Signal;
use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{Ipv4Addr, TcpListener, TcpStream},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Stdio},
};

async fn start_alone(root: &Path, shell_prefix: &str) -> Kvd {
    let mut node = Kvd::new(1, root);
    node.configure(small_config());
    node.shell_prefix = shell_prefix.to_owned();
    node.start();
    node.ready().await;
    node
}

async fn until_written(endpoints: &[String], key: &str) {
    wait_until("a write", || async {
        (program::kvctl_at(endpoints, &["put", key, "blue"]).await.code == 0).then_some(())
    })
    .await;
}

async fn until_metric(node: &Kvd, name: &str) {
    wait_until(name, || async { http(node.ports.admin, "/metrics").filter(|(_, page)| page.contains(name)) }).await;
}

/// Waits until the map has the nodes' current addresses, and the old data is served.
async fn assert_formed_again(cluster: &Cluster) {
    let has_addresses = || async {
        let listed = kvctl(cluster, &["node", "list", "-o", "json"]).await.out;
        cluster.endpoints().iter().all(|address| listed.contains(address)).then_some(())
    };
    wait_until("the new addresses", has_addresses).await;
    until_written(&cluster.endpoints(), "sail").await;
    assert_eq!(kvctl(cluster, &["get", "boat", "-o", "raw"]).await.ok().out, "blue");
}

#[tokio::test]
async fn cluster_forms_again_when_all_addresses_change_or_are_swapped() {
    let mut cluster = Cluster::start(3).await;
    until_written(&cluster.endpoints(), "boat").await;
    let a = Ports::free();
    let b = Ports::free();
    let c = Ports::free();
    for ports in [[a, b, c], [b, c, a]] {
        for (node, ports) in cluster.nodes.iter_mut().zip(ports) {
            node.kill();
            node.ports = ports;
        }
        let configuration = cluster.configuration("");
        for node in &mut cluster.nodes {
            node.configure(&configuration);
            node.start();
        }
        assert_formed_again(&cluster).await;
    }
}

#[tokio::test]
async fn joined_node_finds_its_moved_cluster_through_join() {
    let mut cluster = Cluster::start(3).await;
    until_written(&cluster.endpoints(), "boat").await;
    cluster.join().await;
    for node in &mut cluster.nodes {
        node.kill();
        node.ports = Ports::free();
    }
    let mut joined = cluster.nodes.pop().unwrap();
    let configuration = cluster.configuration("");
    cluster.nodes.iter().for_each(|node| node.configure(&configuration));
    joined.flags = vec!["--join".to_owned(), format!("127.0.0.1:{}", cluster.node(2).ports.peer)];
    joined.configure(small_config());
    cluster.nodes.push(joined);
    cluster.nodes.iter_mut().for_each(Kvd::start);
    assert_formed_again(&cluster).await;
}

#[tokio::test]
async fn frozen_first_endpoint_does_not_use_up_the_deadline() {
    let root = tempfile::tempdir().unwrap();
    let node = start_alone(root.path(), "").await;
    let frozen = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let endpoints = [frozen.local_addr().unwrap().to_string(), node.address()];
    // Shorter than the connect timeout, so only a parallel handshake can meet it.
    for command in [&["put", "boat", "blue"][..], &["scan"], &["keyspace", "list"]] {
        let arguments = [command, &["--timeout", "1900ms"]].concat();
        wait_until(command[0], || async { (program::kvctl_at(&endpoints, &arguments).await.code == 0).then_some(()) })
            .await;
    }
}

#[tokio::test]
async fn idle_connections_are_capped_and_closed_while_writes_go_on() {
    let root = tempfile::tempdir().unwrap();
    let mut node = start_alone(root.path(), "ulimit -n 256").await;
    let mut kv = node.kv();
    kv.put(calls::put("boat", "blue")).await.unwrap();
    let connect = |port| (0..120).map(move |_| TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap());
    let idle: Vec<TcpStream> =
        [node.ports.client, node.ports.peer, node.ports.admin].into_iter().flat_map(connect).collect();
    kv.put(calls::put("boat", "green")).await.unwrap();
    for mut connection in idle {
        connection.set_read_timeout(Some(cluster::WAIT_TIMEOUT)).unwrap();
        connection.read_to_end(&mut Vec::new()).expect("the node closes it");
    }
    for port in ["client", "peer", "admin"] {
        until_metric(&node, &format!("kv_server_connections_refused_total{{port=\"{port}\"}}")).await;
    }
    until_written(&[node.address()], "sail").await;
    assert!(node.stop().await.success());
}

#[tokio::test]
async fn full_redis_port_says_so_and_leaves_room_for_other_clients() {
    let root = tempfile::tempdir().unwrap();
    let node = start_alone(root.path(), "ulimit -n 512").await;
    let ping = || {
        let mut connection = TcpStream::connect((Ipv4Addr::LOCALHOST, node.ports.redis)).unwrap();
        connection.set_read_timeout(Some(cluster::WAIT_TIMEOUT)).unwrap();
        connection.write_all(b"ECHO a\r\n").unwrap();
        let mut line = String::new();
        BufReader::new(&connection).read_line(&mut line).unwrap();
        (connection, line)
    };
    let mut open = Vec::new();
    for _ in 0..512 * 3 / 8 {
        let (connection, line) = ping();
        assert_eq!(line, "$1\r\n");
        open.push(connection);
    }
    assert_eq!(ping().1, "-ERR max number of clients reached\r\n");
    until_written(&[node.address()], "boat").await;
    open.pop();
    wait_until("a free slot", || async { (ping().1 == "$1\r\n").then_some(()) }).await;
}

#[tokio::test]
async fn soft_limit_of_open_files_is_raised() {
    let root = tempfile::tempdir().unwrap();
    let node = start_alone(root.path(), "ulimit -n 800; ulimit -Sn 64").await;
    wait_until("the raised limit", || async { (node.log_count("limit=800") == 1).then_some(()) }).await;
}

#[tokio::test]
async fn log_destination_that_is_full_or_never_read_costs_only_lines() {
    for (redirect, drops_at_once) in [("exec 2>/dev/full", true), ("mkfifo \"$PIPE\"; exec 2<>\"$PIPE\"", false)] {
        let root = tempfile::tempdir().unwrap();
        let prefix = format!("PIPE='{}/pipe'; export KV__LOG__FILTER=trace; {redirect}", root.path().display());
        let mut node = start_alone(root.path(), &prefix).await;
        program::kvctl_at(&[node.address()], &["keyspace", "create", "more"]).await.ok();
        program::kvctl_at(&[node.address()], &["-k", "more", "put", "boat", "blue"]).await.ok();
        if drops_at_once {
            until_metric(&node, "kv_server_log_dropped_total").await;
        }
        assert!(node.stop().await.success());
    }
}

#[tokio::test]
async fn sighup_reloads_the_log_filter_and_names_what_needs_a_restart() {
    let root = tempfile::tempdir().unwrap();
    let node = start_alone(root.path(), "").await;
    let reload = async |more: &str, expected: &str| {
        node.configure(&format!("{}{more}", small_config()));
        node.signal(Signal::HUP);
        wait_until(expected, || async { (node.log_count(expected) > 0).then_some(()) }).await;
    };
    reload("nonsense", "was not reloaded").await;
    reload("[limits]\nscans_max = 7\n", "need a restart keys={\"limits.scans_max\"}").await;
    assert_eq!(node.log_count("DEBUG"), 0);
    reload("filter = \"debug\"\n", "filter=\"debug\"").await;
    until_written(&[node.address()], "boat").await;
    wait_until("a debug line", || async { (node.log_count("DEBUG") > 0).then_some(()) }).await;
}

#[tokio::test]
async fn node_restarts_after_its_volume_was_made_group_writable() {
    let root = tempfile::tempdir().unwrap();
    let mut node = start_alone(root.path(), "").await;
    node.stop().await;
    assert!(Command::new("chmod").args(["-R", "g+rwX"]).arg(node.data()).status().unwrap().success());
    node.start();
    node.ready().await;
    assert_eq!(fs::metadata(node.data().join("cluster.key")).unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test]
async fn closed_stdout_keeps_the_exit_code_of_the_command() {
    let root = tempfile::tempdir().unwrap();
    let node = start_alone(root.path(), "").await;
    until_written(&[node.address()], "boat").await;
    for (arguments, code) in
        [(&["cas", "boat", "red", "green"][..], 4), (&["get", "absent", "-o", "json"], 3), (&["scan"], 0)]
    {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = Command::new(program::program());
        command.env("KVCTL_ENDPOINTS", node.address()).args(arguments).stdout(writer).stderr(Stdio::null());
        assert_eq!(command.status().unwrap().code(), Some(code), "{arguments:?}");
    }
}

#[tokio::test]
async fn dead_peer_is_logged_on_change() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.node(leader % 3 + 1).kill();
    let before = cluster.node(leader).log_count("");
    let began = tokio::time::Instant::now();
    while began.elapsed().as_secs() < 6 {
        until_written(&cluster.endpoints(), "boat").await;
    }
    let node = cluster.node(leader);
    assert!(node.log_count("") - before <= 12, "{}", node.log_tail());
}

#[tokio::test]
async fn restored_node_gives_ap_writes_versions_of_another_run() {
    let mut cluster = Cluster::start(3).await;
    kvctl(&cluster, &["keyspace", "create", "carts", "--mode", "ap"]).await.ok();
    cluster.nodes.iter_mut().for_each(Kvd::kill);
    let image = cluster.root().join("image");
    let node = &mut cluster.nodes[0];
    cluster::copy_directory(&node.data(), &image);
    let mut runs = Vec::new();
    for _original_then_restored in 0..2 {
        node.start();
        let mut put = calls::put_in("carts", "k", "v");
        put.header.as_mut().unwrap().write_ack = "one".to_owned();
        let written = wait_until("a write to the lone node", || async { node.kv().put(put.clone()).await.ok() }).await;
        runs.push(written.into_inner().receipt.unwrap().version.unwrap().start);
        assert_eq!(node.status().await.start_count, 2);
        node.kill();
        fs::remove_dir_all(node.data()).unwrap();
        cluster::copy_directory(&image, &node.data());
    }
    assert!(runs[0] < runs[1], "{runs:?}");
}

#[tokio::test]
async fn prefixes_and_ranges_are_deleted_in_every_kind_of_keyspace() {
    let root = tempfile::tempdir().unwrap();
    let node = start_alone(root.path(), "").await;
    let run = async |line: &str| program::kvctl_at(&[node.address()], &line.split(' ').collect::<Vec<_>>()).await;
    let rows = root.path().join("rows.csv");
    fs::write(&rows, (0..5_000).fold("id\n".to_owned(), |rows, number| rows + &format!("a{number:04}\n")) + "b\n")
        .unwrap();
    for (name, flags) in [("ranged", "--split-at a2"), ("hashed", "--shard-by hash:3 --mode ap")] {
        run(&format!("keyspace create {name} {flags}")).await.ok();
        run(&format!("-k {name} import {} --key {{id}}", rows.display())).await.ok();
        let listed = run(&format!("-k {name} del --prefix a499 --dry-run --full-scan")).await.ok();
        assert_eq!((listed.out.lines().count(), listed.err.trim()), (10, "would delete 10 keys"));
        let deleted = run(&format!("-k {name} del --start a0010 --end a0020 --full-scan")).await.ok();
        assert_eq!(deleted.out, "deleted 10 keys\n");
        assert_eq!(run(&format!("-k {name} del --prefix a --full-scan -o json")).await.ok().json()["deleted"], 4_990);
        assert_eq!(run(&format!("-k {name} scan --keys-only")).await.ok().out, "b\n");
    }
    run("keyspace create drafts --mode ap --merge siblings").await.ok();
    let context = run("-k drafts get page -o json").await.json()["context"].as_str().unwrap().to_owned();
    run(&format!("-k drafts put page one --context {context}")).await.ok();
    run("-k drafts del --prefix p --ack all").await.ok();
    assert_eq!(run("-k drafts get page").await.code, 3);
    run("-k hashed del --prefix b").await.refused(&["--full-scan"]);
    run("-k ranged del --prefix ").await.refused(&["is empty"]);
    run("-k ranged del --start a --end ").await.refused(&["is empty"]);
    run("-k ranged del --start c --end a").await.refused(&["swap them"]);
    run("-k ranged del b --dry-run").await.refused(&["--dry-run"]);
    run("-k ranged del --prefix b --if-present").await.refused(&["--if-present"]);
    run("-k ranged del --dry-run").await.refused(&["need --prefix"]);
    run("-k ranged get b").await.ok();
}
