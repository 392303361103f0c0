//! Tests of the network-namespace backend: partitions, link faults, healing and cleanup.
//!
//! The tests print `SKIPPED` where namespaces cannot be created. They need no server: the kernel refuses a connection
//! to a closed port, which takes one packet each way.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "test helpers may panic and print")]

use kvorum_jepsen::real::{
    namespace::Host,
    network::{self, CreatedNetwork, End, Link, LinkFaults, LinkStats, Network, NetworkKind},
};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    io::ErrorKind,
    net::SocketAddr,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};
use tokio::{
    net::TcpStream,
    sync::Mutex,
    task::{JoinSet, spawn_blocking},
    time::{Instant, sleep, timeout},
};

/// Long enough for a refused connection, even on a busy machine.
const LONG: Duration = Duration::from_secs(30);

/// Held by every test: they count this process's namespaces, and a starting harness removes those of a killed one.
static HOST: Mutex<()> = Mutex::const_new(());

/// A network of two nodes, or `None` after printing why the test is skipped.
async fn namespaces() -> Option<Arc<dyn Network>> {
    match network::create(NetworkKind::Namespaces, 2, 7).await {
        Ok(CreatedNetwork { network, .. }) => Some(network),
        // Any other error is a bug.
        Err(refused) if Host::here().ip().is_err() || refused.to_string().contains("capabilit") => {
            println!("SKIPPED: {refused:#}");
            None
        }
        Err(defect) => panic!("{defect:#}"),
    }
}

/// The names of the namespaces created by a process.
fn namespaces_of(process_id: u32) -> Vec<String> {
    let Ok(entries) = fs::read_dir("/run/netns") else { return Vec::new() };
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| name.starts_with(&format!("kvorum-{process_id}-"))).collect()
}

fn stdout_of(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The time until a connection is refused; `None` on timeout.
async fn time_to_refusal(address: SocketAddr, time_limit: Duration) -> Option<Duration> {
    let started = Instant::now();
    let refused = timeout(time_limit, TcpStream::connect(address)).await.ok()?;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    Some(started.elapsed())
}

/// Whether a connection from node 2 to node 1 is refused, rather than dropped, within two seconds.
async fn can_connect(network: &Arc<dyn Network>) -> bool {
    let peer = network.addresses(1).peer;
    let mut command = network.command(2, Path::new("/bin/bash"));
    command.arg("-c").arg(format!("timeout 2 bash -c 'exec 3<>/dev/tcp/{}/{}'", peer.ip(), peer.port()));
    let output = spawn_blocking(move || command.output()).await.unwrap().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let is_refused = stderr.contains("Connection refused");
    assert!(is_refused || output.status.code() == Some(124), "{stderr}");
    is_refused
}

fn traffic(network: &Arc<dyn Network>, link: Link) -> LinkStats {
    network.stats()[&link]
}

#[tokio::test(flavor = "multi_thread")]
async fn one_way_cuts_and_link_faults_apply_and_are_cleaned_up() {
    let _host = HOST.lock().await;
    let Some(network) = namespaces().await else { return };
    let forward = Link::between(2, 1);
    let back = Link::between(1, 2);
    assert!(can_connect(&network).await);
    assert!(traffic(&network, forward).passed_bytes >= 40 && traffic(&network, back).resets == 1);

    network.cut(forward);
    let before = traffic(&network, forward);
    let before_back = traffic(&network, back);
    assert!(!can_connect(&network).await);
    let meanwhile = traffic(&network, forward).since(&before);
    assert!(meanwhile.passed_bytes == 0 && meanwhile.dropped_bytes > 0, "{meanwhile:?}");
    assert_eq!(traffic(&network, back), before_back, "no request arrived, so no reply was sent");
    network.uncut(forward);

    network.cut(back);
    let before = traffic(&network, forward);
    let before_back = traffic(&network, back);
    assert!(!can_connect(&network).await);
    assert!(traffic(&network, forward).since(&before).passed_bytes > 0, "the request arrives");
    assert!(traffic(&network, back).since(&before_back).dropped_bytes > 0, "the reply is dropped");
    network.heal();
    assert!(can_connect(&network).await);

    check_client_link_faults(&network).await;
    let names = namespaces_of(std::process::id());
    assert_eq!(names.len(), 2, "{names:?}");
    let number = names[0].split('-').nth(3).unwrap().to_owned();
    assert!(stdout_of("ip", &["link"]).contains(&format!("kvorum{number}-c")));
    drop(network);
    assert!(namespaces_of(std::process::id()).is_empty());
    assert!(!stdout_of("ip", &["link"]).contains(&format!("kvorum{number}-")));
}

async fn check_client_link_faults(network: &Arc<dyn Network>) {
    let link = Link { from: End::Clients, to: End::Node(1) };
    let client_address = network.addresses(1).client;
    network.degrade(link, LinkFaults { loss_percent: 50.0, ..LinkFaults::default() });
    let mut connects = JoinSet::new();
    for _ in 0..100 {
        connects.spawn(time_to_refusal(client_address, Duration::from_millis(600)));
    }
    let refused = connects.join_all().await.into_iter().flatten().count();
    assert!((10..90).contains(&refused), "{refused} of 100, about half should be lost");
    assert!(traffic(network, link).disturbed > 10);

    let delay = Duration::from_millis(120);
    network.degrade(link, LinkFaults { delay, ..LinkFaults::default() });
    assert!(time_to_refusal(client_address, LONG).await.unwrap() >= delay);
    network.degrade(link, LinkFaults { duplicate_percent: 100.0, ..LinkFaults::default() });
    let before = traffic(network, Link { from: link.to, to: link.from });
    time_to_refusal(client_address, LONG).await.unwrap();
    assert_eq!(traffic(network, link).duplicated, 1);
    let until = Instant::now() + LONG;
    // Wait for the reset that answers the duplicate.
    while traffic(network, Link { from: link.to, to: link.from }).since(&before).resets < 2 {
        assert!(Instant::now() < until, "a duplicated packet gets two resets");
        sleep(Duration::from_millis(5)).await;
    }

    network.cut(link);
    assert_eq!(time_to_refusal(client_address, Duration::from_millis(300)).await, None);
    assert!(
        time_to_refusal(network.addresses(1).watch, LONG).await.is_some(),
        "the observer's address bypasses all faults"
    );
    assert!(time_to_refusal(network.addresses(1).listen_admin, LONG).await.is_some());
    network.heal();
    assert!(time_to_refusal(client_address, LONG).await.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn two_networks_are_independent() {
    let _host = HOST.lock().await;
    let (Some(first), Some(second)) = (namespaces().await, namespaces().await) else { return };
    assert_ne!(first.addresses(1).peer, second.addresses(1).peer);
    first.cut(Link::between(2, 1));
    assert!(can_connect(&second).await && !can_connect(&first).await);
}

/// A stand-in for `kvd` that creates a cluster key and never becomes ready.
fn idle_kvd(directory: &Path) -> String {
    let path = directory.join("kvd-that-idles");
    let script = r#"#!/bin/sh
[ "$1" = --new-cluster-key ] && exec touch "$2"
exec sleep 600
"#;
    fs::write(&path, script).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path.display().to_string()
}

/// Starts the harness, and returns once it is waiting for the stand-in nodes.
async fn start_harness(home: &Path) -> Child {
    let mut harness = Command::new(env!("CARGO_BIN_EXE_jepsen"))
        .current_dir(home)
        .args(["run", "smoke", "--network", "namespaces", "--kvd", &idle_kvd(home)])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let until = Instant::now() + LONG;
    let are_up = |process_id| {
        let names = namespaces_of(process_id);
        names.len() == 3 && names.iter().all(|name| !stdout_of("ip", &["netns", "pids", name]).is_empty())
    };
    while !are_up(harness.id()) {
        assert!(harness.try_wait().unwrap().is_none() && Instant::now() < until, "the nodes do not start");
        sleep(Duration::from_millis(20)).await;
    }
    harness
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_harness_cleans_up() {
    let _host = HOST.lock().await;
    if let Err(refused) = Host::here().ip() {
        println!("SKIPPED: {refused:#}");
        return;
    }
    let home = tempfile::tempdir().unwrap();
    for signal in [Signal::INT, Signal::TERM, Signal::QUIT] {
        let mut harness = start_harness(home.path()).await;
        let names = namespaces_of(harness.id());
        let processes: String = names.iter().map(|name| stdout_of("ip", &["netns", "pids", name])).collect();
        kill_process(Pid::from_child(&harness), signal).unwrap();
        assert_eq!(harness.wait().unwrap().code(), Some(2), "no verdict");
        assert!(namespaces_of(harness.id()).is_empty());
        let left = processes.split_whitespace().filter(|id| Path::new("/proc").join(id).exists());
        assert_eq!(left.count(), 0, "node processes are still running: {processes}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clean_removes_leftovers_of_killed_harness() {
    let _host = HOST.lock().await;
    if let Err(refused) = Host::here().ip() {
        println!("SKIPPED: {refused:#}");
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let mut harness = start_harness(home.path()).await;
    harness.kill().unwrap();
    harness.wait().unwrap();
    assert_eq!(namespaces_of(harness.id()).len(), 3, "it had no time to clean up");
    let number = namespaces_of(harness.id())[0].split('-').nth(3).unwrap().to_owned();
    let output = Command::new(env!("CARGO_BIN_EXE_jepsen")).current_dir(home.path()).arg("clean").output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success() && stderr.contains("network namespaces"), "{stderr}");
    assert!(namespaces_of(harness.id()).is_empty());
    assert!(!stdout_of("ip", &["link"]).contains(&format!("kvorum{number}-")), "the devices are removed too");
}

#[test]
fn unavailable_namespaces_fail_or_fall_back_with_reason() {
    let _host = HOST.blocking_lock();
    let home = tempfile::tempdir().unwrap();
    let run = |network: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_jepsen"));
        // With an empty PATH, `ip` is not found, for any user.
        command.current_dir(home.path()).env("PATH", "").args(["run", "smoke", "--kvd", "/bin/false"]);
        let output = command.args(["--network", network]).output().unwrap();
        assert_eq!(output.status.code(), Some(2));
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let refused = run("namespaces");
    assert!(
        refused.contains("error: cannot use network namespaces") && refused.contains("--network proxies"),
        "{refused}"
    );
    assert!(refused.contains("install iproute2") || refused.contains("run jepsen as root"), "{refused}");
    let replaced = run("auto");
    assert!(replaced.contains("network: loopback proxies, and not network namespaces because"), "{replaced}");
    assert!(replaced.contains("--new-cluster-key failed"), "the run continued: {replaced}");
    assert!(run("tunnels").contains("possible values: auto, namespaces, proxies"));
}
