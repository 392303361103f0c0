//! `kvd --demo` and the flags of a first node: what they serve, their errors, and what they leave behind.
//! `manual.rs` runs the partitions of the README and the tutorial.

use crate::cluster::{
    Kvd,
    demo::{Demo, reserve_ports},
    http, kvd,
    program::kvctl_at,
    small_config, wait_until,
};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    net::TcpStream,
    process::{Command, Stdio},
};

#[track_caller]
fn assert_fails(command: &mut Command, code: i32, part: &str) {
    let output = command.output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && error.contains(part), "{}: {error}", output.status);
}

#[tokio::test]
async fn demo_without_input_serves_the_sample_until_it_is_killed() {
    let mut demo = Demo::start(Stdio::null()).await;
    let mut second = kvd();
    second.args(["--demo", "--base-port", &demo.base_port.to_string()]).env("TMPDIR", demo.temporary());
    assert_fails(&mut second, 1, "stop the other demo or server, or try --base-port");

    let endpoints = demo.endpoints();
    let key = "{time_hour}/{carrier}{flight}/{origin}";
    let sample = demo.root.path().join("flights.csv.gz");
    fs::copy("../data/flights-sample.csv.gz", &sample).unwrap();
    kvctl_at(&endpoints, &["import", sample.to_str().unwrap(), "--null", "NA", "--key", key]).await.ok();
    let imported = kvctl_at(&endpoints, &["scan"]).await.ok().out;
    for (keyspace, level) in [("demo", "linearizable"), ("demo-ap", "quorum")] {
        let scan = kvctl_at(&endpoints, &["-k", keyspace, "scan", "--level", level]).await.ok().out;
        let mut rows: Vec<&str> = scan.lines().collect();
        rows.sort_unstable();
        assert_eq!(rows.len(), 5_027);
        assert_eq!(rows.into_iter().zip(imported.lines()).find(|(row, expected)| row != expected), None);
    }
    assert_eq!(http(demo.http_port(1), "/console/").unwrap().0, 200);
    TcpStream::connect(("127.0.0.1", demo.base_port + 401)).unwrap();
    assert_eq!(demo.output().lines().count(), 10);

    demo.child.kill().unwrap();
    demo.ended().await;
}

#[tokio::test]
async fn demo_explains_wrong_commands_and_restores_a_node_that_was_stopped_while_cut_off() {
    let mut demo = Demo::start(Stdio::piped()).await;
    for (command, reply) in [
        ("put a 1", "error: unknown command"),
        ("stop", "error: name one node"),
        ("stop 4", "error: there is no node"),
        ("cut 2", "node 2 is cut off"),
        ("stop 2", "node 2 is stopped"),
        ("cut 2", "error: node 2 is stopped"),
        ("restore 2", "node 2 is up"),
        ("status", "node 1 is "),
        ("quit", "The demo has ended"),
    ] {
        assert!(demo.command(command).await.starts_with(reply), "{command}");
    }
    assert!(demo.ended().await.success());
}

/// A closed terminal sends SIGHUP.
#[tokio::test]
async fn signal_during_the_start_leaves_nothing_behind() {
    for signal in [Signal::INT, Signal::HUP, Signal::TERM, Signal::KILL] {
        let mut demo = Demo::spawn(Stdio::piped());
        wait_until("the nodes", || async { (demo.process_count() >= 4).then_some(()) }).await;
        kill_process(Pid::from_child(&demo.child), signal).unwrap();
        assert_eq!(demo.ended().await.success(), signal != Signal::KILL);
    }
}

#[test]
fn bad_flags_and_directories_are_refused() {
    let root = tempfile::tempdir().unwrap();
    let file = root.path().join("file");
    fs::write(&file, "").unwrap();
    let (base_port, _reservation) = reserve_ports();
    let demo = ["--demo", "--base-port", &base_port.to_string()].map(str::to_owned);
    assert_fails(kvd().args(&demo).env("TMPDIR", &file), 1, "set TMPDIR");
    assert_fails(kvd().args(&demo).arg("--data-dir").arg(root.path()), 2, "cannot be used with");
    assert_fails(kvd().args(["--demo", "--base-port", "65500"]), 2, "--base-port");
    assert_fails(kvd().args(["--listen-http", "7401"]), 2, "ip:port");
    assert_fails(kvd().arg("--data-dir").arg(&file), 1, "data directory");
    assert_fails(kvd().args(["--demo-node", "--data-dir"]).arg(&file), 1, "only for kvd --demo");
    assert!(file.exists());
}

#[tokio::test]
async fn flags_override_the_file_and_the_environment_also_after_a_reload() {
    let root = tempfile::tempdir().unwrap();
    let mut node = Kvd::new(1, root.path());
    node.configure(small_config());
    let ports = crate::cluster::Ports::free();
    let listeners = [
        ("client", ports.client),
        ("peer", ports.peer),
        ("admin", ports.admin),
        ("http", ports.http),
        ("redis", ports.redis),
    ];
    node.flags = listeners.map(|(name, port)| format!("--listen-{name}=127.0.0.1:{port}")).to_vec();
    node.flags.push(format!("--data-dir={}/other", root.path().display()));
    node.start();
    node.ports = ports;
    node.ready().await;
    assert!(root.path().join("other/identity").exists() && !node.data().exists());

    // The second reload begins after the first has logged everything.
    for count in 1..=2 {
        node.signal(Signal::HUP);
        wait_until("a reload", || async { (node.log_count("configuration reloaded") == count).then_some(()) }).await;
    }
    assert_eq!(node.log_count("need a restart"), 0);
    for (name, port) in listeners {
        assert_eq!(node.log_count(&format!("{name}=127.0.0.1:{port}")), 1);
    }
    assert!(node.log_count("") - node.log_count("WARN") < 20, "the start takes a few lines");
}

#[test]
fn configurations_for_dev_up_keep_the_cluster_id_and_key() {
    let root = tempfile::tempdir().unwrap();
    fs::write(root.path().join("cluster-id"), crate::cluster::CLUSTER).unwrap();
    let key_file = crate::cluster::key_file(root.path());
    let key = fs::read(&key_file).unwrap();
    let (base_port, _reservation) = reserve_ports();
    for (node, is_initial_member) in [("3", true), ("4", false)] {
        let mut write = kvd();
        write.args(["--write-local-config", node, "3", "--base-port", &base_port.to_string()]);
        assert!(write.arg("--data-dir").arg(root.path()).status().unwrap().success());
        let file = root.path().join(format!("node{node}.toml"));
        let listed = fs::read_to_string(&file).unwrap().matches("[[keyspaces]]").count();
        assert_eq!(listed, usize::from(is_initial_member), "an existing cluster warns about a keyspace that it lacks");
        let printed = kvd().args(["--print-config", "--config"]).arg(file).output().unwrap();
        let config = String::from_utf8(printed.stdout).unwrap();
        assert!(config.contains(&format!("/node{node}/data")), "{config}");
        assert_eq!(config.contains(crate::cluster::CLUSTER), is_initial_member);
    }
    assert_eq!(fs::read(&key_file).unwrap(), key);
}
