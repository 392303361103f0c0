//! Tests of process handling, with shell scripts in place of nodes.

use super::*;
use std::process::Command;

/// A node whose process is a script.
fn running(directory: &Path, script: &str) -> Node {
    let unused = SocketAddr::from(([127, 0, 0, 1], 1));
    let [listen_client, listen_peer, listen_admin, client, peer, watch] = [unused; 6];
    let addresses = Addresses { listen_client, listen_peer, listen_admin, client, peer, watch };
    let mut node = Node::new(1, directory.to_owned(), addresses).unwrap();
    let log = File::options().create(true).append(true).open(node.log()).unwrap();
    node.log_bytes = usize::try_from(log.metadata().unwrap().len()).unwrap();
    node.child = Some(Command::new("/bin/sh").arg("-c").arg(script).stdout(log).spawn().unwrap());
    node
}

async fn until_down(node: &Node) {
    while node.is_running() {
        sleep(Duration::from_millis(2)).await;
    }
}

fn crashes(node: &Node) -> Vec<(&str, Option<&str>)> {
    node.crashes().iter().map(|crash| (crash.how.as_str(), crash.expected_because.as_deref())).collect()
}

#[tokio::test]
async fn unexpected_exit_is_recorded_but_kill_is_not() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("kvd.log"), "kvd: said at an earlier start\n").unwrap();
    let mut node = running(directory.path(), "echo 'kvd: out of luck'; echo more; exit 3");
    until_down(&node).await;
    assert!(!node.kill().unwrap(), "the process had already exited");
    assert_eq!(crashes(&node), [("exited unexpectedly (exit status: 3): kvd: out of luck", None)]);
    let mut node = running(directory.path(), "kill -SEGV $$");
    until_down(&node).await;
    node.check_exit().unwrap();
    assert!(crashes(&node)[0].0.starts_with("exited unexpectedly (signal: 11"), "{:?}", crashes(&node));
    assert!(crashes(&node)[0].0.ends_with("no log output"), "earlier log lines are ignored");
    let mut node = running(directory.path(), "exec sleep 100");
    assert!(node.kill().unwrap());
    assert_eq!((crashes(&node), node.is_running()), (Vec::new(), false));
}

#[tokio::test]
async fn poisoning_is_recorded_when_node_is_killed() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = running(directory.path(), "echo 'ERROR the journal is poisoned why=x'; exec sleep 100");
    while node.find_log_line(POISONED).is_none() {
        sleep(Duration::from_millis(2)).await;
    }
    assert!(node.kill().unwrap());
    let how = "was poisoned when it was killed: ERROR the journal is poisoned why=x";
    assert_eq!(crashes(&node), [(how, None)]);
}

#[tokio::test]
async fn only_disk_errors_justify_an_exit() {
    let directory = tempfile::tempdir().unwrap();
    for (fault, cause) in
        [(FaultLock::FailSync, Some("its syncs failed")), (FaultLock::SlowSync, None), (FaultLock::Clock, None)]
    {
        let mut node = running(directory.path(), "exit 1");
        node.lock_fault(fault);
        node.unlock_fault(fault);
        until_down(&node).await;
        node.check_exit().unwrap();
        assert_eq!(node.crashes()[0].expected_because.as_deref(), cause);
    }
}

#[tokio::test]
async fn death_by_signal_is_never_justified() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = running(directory.path(), "kill -ABRT $$");
    node.lock_fault(FaultLock::Engine);
    until_down(&node).await;
    node.check_exit().unwrap();
    assert_eq!(node.crashes()[0].expected_because, None);
}

#[tokio::test]
async fn graceful_stop_is_no_crash_and_times_out_to_kill() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = running(directory.path(), "exec sleep 100");
    // Death by an unhandled SIGTERM is not a graceful stop.
    assert!(node.stop_gracefully(Duration::from_secs(10)).await.unwrap());
    assert!(crashes(&node)[0].0.starts_with("exited unexpectedly (signal: 15"), "{:?}", crashes(&node));
    let mut node = running(directory.path(), "trap 'exit 0' TERM; echo set; while :; do sleep 0.01; done");
    while node.find_log_line("set").is_none() {
        sleep(Duration::from_millis(2)).await;
    }
    assert!(node.stop_gracefully(Duration::from_secs(10)).await.unwrap());
    assert_eq!((crashes(&node), node.is_running()), (Vec::new(), false));
    let mut node = running(directory.path(), "trap '' TERM; echo deaf; while :; do sleep 0.01; done");
    while node.find_log_line("deaf").is_none() {
        sleep(Duration::from_millis(2)).await;
    }
    assert!(!node.stop_gracefully(Duration::from_millis(20)).await.unwrap());
    assert_eq!((crashes(&node), node.is_running()), (Vec::new(), false));
}

#[tokio::test]
async fn fault_lock_is_exclusive_until_released() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = running(directory.path(), "exec sleep 100");
    node.lock_fault(FaultLock::Clock);
    assert_eq!(node.check_fault_lock(FaultLock::Clock), Err("n1's clock is already wrong".to_owned()));
    assert_eq!(node.check_fault_lock(FaultLock::SlowSync), Ok(()));
    node.unlock_fault(FaultLock::Clock);
    assert_eq!(node.check_fault_lock(FaultLock::Clock), Ok(()));
}

#[tokio::test]
async fn send_kill_ends_process_before_it_is_reaped() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = [0, 1].map(|_| running(directory.path(), "exec sleep 100"));
    assert!(nodes.iter_mut().all(|node| node.send_kill().unwrap()));
    for node in &mut nodes {
        until_down(node).await;
        node.reap().unwrap();
        assert!(node.crashes().is_empty());
    }
}
