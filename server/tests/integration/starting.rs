//! Startup and shutdown of `kvd`: one-line startup errors, graceful stop and signals.

use crate::cluster;
use crate::cluster::{CLUSTER, Cluster, Kvd, Ports, calls, kvd, small_config, wait_until};
use crate::splits;
use kvorum_api::proto::{self, read_level::Kind};
use rustix::process::Signal;
use std::{
    fs,
    net::{Ipv4Addr, TcpListener},
    path::Path,
};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

/// Configures a single node without starting it.
fn single_node(root: &Path) -> Kvd {
    let node = Kvd::new(1, root);
    node.configure(small_config());
    node
}

/// Starts a node that must exit with code 1, and returns its message.
async fn startup_error(node: &mut Kvd) -> String {
    node.start();
    let status = node.exit().await;
    assert_eq!(status.code(), Some(1), "{}", node.log_tail());
    node.exit_message()
}

#[tokio::test]
async fn port_in_use_is_named_and_no_start_is_counted() {
    let root = tempfile::tempdir().unwrap();
    let mut node = single_node(root.path());
    let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, node.ports.peer)).unwrap();
    let message = startup_error(&mut node).await;
    let expected_text = format!("cannot listen on 127.0.0.1:{}: the port is in use", node.ports.peer);
    assert!(message.contains(&expected_text) && message.contains("node.listen_peer"), "{message}");
    assert!(!node.data().join("identity").exists());
    drop(taken);
    node.start();
    node.ready().await;
}

#[tokio::test]
async fn uncreatable_data_directory_is_named() {
    let root = tempfile::tempdir().unwrap();
    let mut node = single_node(root.path());
    // Block the path with a file, because permissions do not stop root.
    fs::write(node.data(), b"").unwrap();
    let message = startup_error(&mut node).await;
    assert!(message.contains(&format!("data directory {}: cannot create it", node.data().display())), "{message}");
}

/// Not even root can create a directory in `/proc`.
#[tokio::test]
async fn data_directory_on_read_only_path_is_named() {
    let root = tempfile::tempdir().unwrap();
    let mut node = single_node(root.path());
    let text = fs::read_to_string(root.path().join("node.toml")).unwrap();
    let data = node.data().display().to_string();
    fs::write(root.path().join("node.toml"), text.replace(&data, "/proc/kvorum")).unwrap();
    let message = startup_error(&mut node).await;
    assert!(message.contains("data directory /proc/kvorum: cannot create it: "), "{message}");
}

#[tokio::test]
async fn directory_in_use_by_another_process_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let mut first = single_node(root.path());
    first.start();
    first.ready().await;
    let mut second = Kvd::new(1, root.path());
    second.configure(small_config());
    let message = startup_error(&mut second).await;
    assert!(message.contains("is in use by another process"), "{message}");
    assert!(first.is_running());
}

#[tokio::test]
async fn directory_of_another_cluster_or_node_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let mut node = single_node(root.path());
    node.start();
    node.ready().await;
    assert!(node.stop().await.success());

    node.configure(&format!("{}\n[cluster]\nid = \"{CLUSTER}\"\n", small_config()));
    let message = startup_error(&mut node).await;
    assert!(message.contains("belongs to cluster") && message.contains(CLUSTER), "{message}");

    node.id = 2;
    node.configure(small_config());
    let message = startup_error(&mut node).await;
    assert!(message.contains("belongs to node 1, and the configuration says 2"), "{message}");
}

/// A changed list of initial members would be ignored, so it is rejected. Addresses may change.
#[tokio::test]
async fn changed_initial_members_are_rejected_but_addresses_may_change() {
    let root = tempfile::tempdir().unwrap();
    let mut node = single_node(root.path());
    let entry = |id: u64, Ports { client, peer, .. }: Ports| {
        format!("\n[[cluster.nodes]]\nid = {id}\nclient = \"127.0.0.1:{client}\"\npeer = \"127.0.0.1:{peer}\"\n")
    };
    let lists = |nodes: &str| format!("{}\n[cluster]\nid = \"{CLUSTER}\"\n{nodes}", small_config());
    let me = entry(1, node.ports);
    node.configure(&lists(&me));
    node.start();
    node.ready().await;
    assert!(node.stop().await.success());

    node.configure(&lists(&format!("{me}{}{}", entry(2, Ports::free()), entry(3, Ports::free()))));
    let message = startup_error(&mut node).await;
    assert!(message.contains("was bootstrapped with the nodes 1, but the configuration lists 1, 2, 3"), "{message}");
    assert!(message.contains("the initial members cannot change, correct cluster.nodes"), "{message}");

    node.ports = Ports::free();
    node.configure(&lists(&entry(1, node.ports)));
    node.start();
    node.ready().await;
    assert_eq!(node.status().await.start_count, 2, "a rejected start is not counted");
}

/// A keyspace keeps the settings it was bootstrapped with; a different configured value only causes a warning.
#[tokio::test]
async fn keyspace_config_drift_is_logged_at_each_start() {
    let root = tempfile::tempdir().unwrap();
    let mut node = single_node(root.path());
    let config_with =
        |changes: &str| format!("{}\n[[keyspaces]]\nname = \"default\"\nchanges = \"{changes}\"\n", small_config());
    let log = root.path().join("kvd.log");
    let warnings = || {
        let log = fs::read_to_string(&log).unwrap();
        let warnings = log.lines().filter(|line| line.contains("[[keyspaces]] differs from the cluster map"));
        warnings.map(str::to_owned).collect::<Vec<_>>()
    };
    for (changes, expected) in [("keys", 0), ("new", 1), ("new", 2), ("keys", 2)] {
        node.configure(&config_with(changes));
        node.start();
        node.ready().await;
        node.kv().put(calls::put("k", "v")).await.unwrap();
        let warned = "the warning";
        wait_until(warned, || async { (warnings().len() >= expected).then_some(()) }).await;
        assert!(node.stop().await.success());
        assert_eq!(warnings().len(), expected, "{:?}", warnings());
    }
    assert!(warnings().iter().all(|line| line.contains("changes is keys, listed new")), "{:?}", warnings());
}

#[tokio::test]
async fn corrupt_identity_file_is_named() {
    let root = tempfile::tempdir().unwrap();
    let mut node = single_node(root.path());
    node.start();
    node.ready().await;
    assert!(node.stop().await.success());
    let file = node.data().join("identity");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace("\nstart 1\n", "\nstart 2\n")).unwrap();
    let message = startup_error(&mut node).await;
    assert!(message.contains("data/identity cannot be parsed (checksum mismatch)"), "{message}");
}

#[tokio::test]
async fn node_without_its_engine_is_refused_until_it_is_put_back() {
    let mut cluster = Cluster::start(1).await;
    splits::run(&cluster, "keyspace create rows --replicas 1 --shards 1").await.ok();
    splits::run(&cluster, "-k rows put k v").await.ok();
    // The logs of the children begin after rows that only the engine has.
    splits::split_at(&cluster, "rows", "k").await;
    let node = cluster.node(1);
    assert!(node.stop().await.success());
    let engine = node.data().join("engine");
    let elsewhere = node.data().with_file_name("engine");
    fs::rename(&engine, &elsewhere).unwrap();
    let message = startup_error(node).await;
    assert!(message.contains("data/engine is empty") && message.contains("put that directory back"), "{message}");

    fs::remove_dir_all(&engine).unwrap();
    fs::rename(&elsewhere, &engine).unwrap();
    node.start();
    node.ready().await;
    assert_eq!(splits::run(&cluster, "-k rows get k").await.ok().out.trim(), "v");
}

/// The start count also grows after a crash, and the generated cluster id is kept.
#[tokio::test]
async fn restart_increments_start_count_and_keeps_data() {
    let root = tempfile::tempdir().unwrap();
    let mut node = single_node(root.path());
    node.start();
    node.ready().await;
    let cluster = node.status().await.cluster;
    node.kv().put(calls::put("k", "before")).await.unwrap();
    node.kill();
    node.start();
    node.ready().await;
    let status = node.status().await;
    assert_eq!((status.start_count, status.cluster), (2, cluster));
    assert_eq!(calls::value(&mut node.kv(), "k").await.unwrap().as_deref(), Some(&b"before"[..]));
}

#[tokio::test]
async fn without_arguments_runs_one_node_in_current_directory() {
    let root = tempfile::tempdir().unwrap();
    let mut node = Kvd::new(1, root.path());
    let ports = node.ports;
    // The defaults are fixed ports: only they are overridden, so that tests can run side by side.
    let mut child = kvd()
        .current_dir(root.path())
        .env("KV__NODE__LISTEN_CLIENT", format!("127.0.0.1:{}", ports.client))
        .env("KV__NODE__LISTEN_PEER", format!("127.0.0.1:{}", ports.peer))
        .env("KV__NODE__LISTEN_ADMIN", format!("127.0.0.1:{}", ports.admin))
        .stderr(fs::File::create(root.path().join("kvd.log")).unwrap())
        .spawn()
        .unwrap();
    let ready = wait_until("readiness", || async { cluster::http(ports.admin, "/readyz") }).await;
    assert!(ready.0 == 200 || ready.0 == 503, "{ready:?}");
    let put = wait_until("a write", || async { node.kv().put(calls::put("k", "v")).await.ok() }).await.into_inner();
    assert_eq!(put.receipt.unwrap().durable_replicas, 1);
    assert!(root.path().join("kvorum-data/identity").exists());
    let first: serde_json::Value =
        serde_json::from_str(fs::read_to_string(root.path().join("kvd.log")).unwrap().lines().next().unwrap()).unwrap();
    assert_eq!(first["message"], "node starts", "logs are JSON when stderr is not a terminal");
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(!node.is_running());
}

#[tokio::test]
async fn graceful_stop_exits_with_zero_and_keeps_data() {
    let root = tempfile::tempdir().unwrap();
    let mut node = single_node(root.path());
    node.start();
    node.ready().await;
    let mut health = HealthClient::new(node.channel());
    let serving = wait_until("health", || async {
        let reply = health.clone().check(HealthCheckRequest { service: "kv.v1.Kv".into() }).await.ok()?;
        (reply.into_inner().status() == ServingStatus::Serving).then_some(())
    });
    serving.await;
    for number in 0..100 {
        node.kv().put(calls::put(format!("k{number}"), "v")).await.unwrap();
    }
    assert!(node.stop().await.success(), "{}", node.log_tail());
    node.start();
    node.ready().await;
    for number in 0..100 {
        assert!(calls::value(&mut node.kv(), format!("k{number}")).await.unwrap().is_some());
    }
    assert!(health.check(HealthCheckRequest { service: "kv.v1.Kv".into() }).await.is_ok());
}

/// The transfer takes a single election, so the others can serve immediately.
#[tokio::test]
async fn stopping_leader_transfers_leadership() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let term = cluster::first_data_replica(&cluster.node(leader).status().await).unwrap().term;
    assert!(cluster.node(leader).stop().await.success(), "{}", cluster.node(leader).log_tail());
    let next = cluster.leader().await;
    assert_ne!(next, leader);
    let status = cluster.node(next).status().await;
    assert_eq!(cluster::first_data_replica(&status).unwrap().term, term + 1, "a transfer takes exactly one election");
    cluster.node(next).kv().put(calls::put("k", "v")).await.unwrap();
}

#[tokio::test]
async fn second_signal_exits_immediately() {
    let mut cluster = Cluster::start_with(3, |_| "[limits]\ndrain_timeout = \"10m\"\n".into()).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    // A write that waits for the paused followers blocks the drain.
    for other in &others {
        cluster.node(*other).signal(Signal::STOP);
    }
    let mut request = tonic::Request::new(calls::put("k", "v"));
    request.set_timeout(std::time::Duration::from_secs(60));
    let mut kv = cluster.node(leader).kv();
    let mut writes = tokio::task::JoinSet::new();
    writes.spawn(async move { kv.put(request).await });
    let node = cluster.node(leader);
    let in_flight = "kv_server_in_flight_requests 1";
    wait_until("the write to be in flight", || async {
        cluster::http(node.ports.admin, "/metrics").filter(|(_, text)| text.contains(in_flight))
    })
    .await;
    node.signal(Signal::TERM);
    // `/readyz` announces the drain before the node refuses requests.
    wait_until("the drain", || async {
        let refused = node.kv().get(calls::get_at("k", Kind::Local)).await.err()?;
        (calls::ErrorDetails::of(&refused).reason == "DRAINING").then_some(())
    })
    .await;
    assert!(cluster::http(node.ports.admin, "/readyz").unwrap().1.contains("draining"));
    let refused = calls::refusal(node.kv().put(calls::put("other", "v")).await);
    assert_eq!((refused.reason.as_str(), refused.effect()), ("DRAINING", "none"));
    node.signal(Signal::INT);
    assert_eq!(node.exit().await.code(), Some(1));
    assert!(node.exit_message().contains("second signal"), "{}", node.exit_message());
    assert!(writes.join_next().await.unwrap().unwrap().is_err());
    for other in others {
        cluster.node(other).signal(Signal::CONT);
    }
}

#[tokio::test]
async fn non_loopback_address_is_logged_at_each_start() {
    let root = tempfile::tempdir().unwrap();
    let mut node = single_node(root.path());
    let text = fs::read_to_string(root.path().join("node.toml")).unwrap();
    let open = text.replace("listen_client = \"127.0.0.1", "insecure = true\nlisten_client = \"0.0.0.0");
    fs::write(root.path().join("node.toml"), open).unwrap();
    for _ in 0..2 {
        node.start();
        node.ready().await;
        assert!(node.stop().await.success());
    }
    let log = fs::read_to_string(root.path().join("kvd.log")).unwrap();
    assert_eq!(log.matches("open to the network without encryption").count(), 2);
}

#[tokio::test]
async fn handshake_describes_cluster_node_and_keyspaces() {
    let root = tempfile::tempdir().unwrap();
    let mut node = single_node(root.path());
    node.start();
    node.ready().await;
    let handshake = node.kv().handshake(proto::HandshakeRequest::default()).await.unwrap().into_inner();
    assert_eq!(handshake.node, 1);
    assert_eq!(handshake.cluster.len(), 32);
    assert!(handshake.stamp > 0);
    let keyspace = &handshake.keyspaces[0];
    assert_eq!((keyspace.name.as_str(), keyspace.mode.as_str()), ("default", "cp"));
    assert_eq!(keyspace.shards[0].leader, Some(1));
    assert_eq!(keyspace.shards[0].replicas[0].address, node.address());
}
