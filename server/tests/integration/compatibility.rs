//! The two compatibility promises, against what release 6dbf6f1 left in `tests/released`.

#[rustfmt::skip]
#[path = "../released/6dbf6f1.rs"]
#[allow(dead_code, reason = "its `main` is not run")]
mod released_program;

use crate::cluster::{
    CLUSTER, Cluster, Kvd, http, kvd,
    program::{self, kvctl},
    wait_until,
};
use kvorum_api::proto;
use kvorum_client::{FailureKind, Options, Transport};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

fn released(extension: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/released/6dbf6f1.{extension}"))
}

fn released_text(extension: &str) -> String {
    fs::read_to_string(released(extension)).unwrap()
}

/// The file sets every key that the release has.
#[tokio::test]
async fn released_configuration_starts_a_node_with_the_released_metrics() {
    let root = tempfile::tempdir().unwrap();
    let mut node = Kvd::new(1, root.path());
    fs::write(root.path().join("free"), (1_u64 << 40).to_string()).unwrap();
    crate::cluster::key_file(root.path());
    let ports = [("7101", node.ports.client), ("7201", node.ports.peer), ("7301", node.ports.admin)];
    let text = ports
        .iter()
        .fold(released_text("toml"), |text, (from, to)| text.replace(&format!(":{from}\""), &format!(":{to}\"")));
    fs::write(root.path().join("node.toml"), text.replace("\"./", &format!("\"{}/", root.path().display()))).unwrap();
    node.start();
    node.ready().await;
    for keyspace in ["orders", "carts"] {
        program::kvctl_at(&[node.address()], &["-k", keyspace, "put", "boat", "blue"]).await.ok();
        program::kvctl_at(&[node.address()], &["-k", keyspace, "scan"]).await.ok();
    }
    let names = released_text("metrics");
    let missing = || {
        let (_, page) = http(node.ports.admin, "/metrics").unwrap();
        names.lines().filter(|name| !page.contains(&format!("# TYPE {name}"))).collect::<Vec<_>>()
    };
    let all = wait_until("the released metrics", || async { missing().is_empty().then_some(()) });
    assert!(tokio::time::timeout(Duration::from_secs(20), all).await.is_ok(), "{:?}", missing());
}

/// Each line of the file is a program with a command, a colon, and its flags.
#[test]
fn released_flags_are_known() {
    for line in released_text("flags").lines() {
        let (command, flags) = line.split_once(':').unwrap();
        let (name, command) = command.split_once(' ').unwrap_or((command, ""));
        for flag in flags.split_whitespace() {
            let mut program = if name == "kvd" { kvd() } else { Command::new(program::program()) };
            // Parsing ends at the last argument, so nothing runs, and the error names the first unknown one.
            let output = program.args(command.split_whitespace()).args([flag, "--not-a-flag"]).output().unwrap();
            let error = String::from_utf8_lossy(&output.stderr);
            let is_unknown = error.contains(&format!("unexpected argument '{flag}'")) || error.contains("unrecognized");
            assert!(!is_unknown && output.status.code() == Some(2), "{line}: {flag}: {error}");
        }
    }
}

/// Each line of the file is an exit code, a command line and, after ` => `, what the output contains. `./dev compat`
/// runs this with the released `kvctl` too.
#[tokio::test]
async fn released_command_lines_work() {
    let cluster = Cluster::start(3).await;
    for line in released_text("commands").lines() {
        let (command, expected) = line.split_once(" => ").unwrap_or((line, ""));
        let words: Vec<&str> = command.split(' ').collect();
        let run = kvctl(&cluster, &words[1..]).await;
        assert!(run.code.to_string() == words[0] && run.out.contains(expected), "{line}: {run:?}");
    }
}

/// Generated Rust types are public and exhaustive, so a released message cannot even gain a field.
#[test]
fn released_protobuf_messages_and_methods_are_unchanged() {
    let old = FileDescriptorSet::decode(&fs::read(released("descriptors")).unwrap()[..]).unwrap();
    let new = FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap();
    assert_eq!(old.file.len(), 3);
    for old in &old.file {
        let new = new.file.iter().find(|new| (&new.name, &new.package) == (&old.name, &old.package)).unwrap();
        assert!(old.enum_type.iter().all(|old| new.enum_type.contains(old)));
        for message in &old.message_type {
            assert!(new.message_type.contains(message), "message {} has changed", message.name());
        }
        for service in &old.service {
            assert!(new.service.contains(service), "service {} has changed", service.name());
        }
    }
}

#[tokio::test]
async fn released_program_compiles_and_runs() {
    // Written out without `..` and `_`, as a program may: these stop compiling when a field or variant is added.
    let Options {
        timeout: _,
        attempt_timeout: _,
        connect_timeout: _,
        backoff_min: _,
        backoff_max: _,
        avoid: _,
        slow: _,
        traceparent: _,
        transport: Transport::Stream | Transport::Unary,
        in_flight_operations_max: _,
        in_flight_bytes_max: _,
    } = Options::default();
    use FailureKind::{Conflict, Denied, Request, Throttled, Unavailable};
    let (Request | Denied | Throttled | Conflict | Unavailable) = Request;
    released_program::tour(Cluster::start(1).await.endpoints()).await.unwrap();
}

/// The archive has the directories of three nodes of release 6dbf6f1, two of which were killed. The expected text is
/// what that release printed.
#[tokio::test]
async fn released_data_directories_open_whole() {
    let root = tempfile::tempdir().unwrap();
    let mut tar = Command::new("tar");
    assert!(tar.arg("-xzf").arg(released("tar.gz")).current_dir(root.path()).status().unwrap().success());
    let id = fs::read_to_string(root.path().join("cluster.id")).unwrap();
    let mut cluster = Cluster::prepare(root, 3);
    let configuration = cluster.configuration("").replace(CLUSTER, id.trim());
    for node in &cluster.nodes {
        fs::rename(cluster.root().join(format!("data{}", node.id)), node.data()).unwrap();
        node.configure(&configuration);
    }
    cluster.nodes.iter_mut().for_each(Kvd::start);
    let read = async |command: &str| {
        let arguments: Vec<&str> = command.split(' ').collect();
        wait_until(command, || async { Some(kvctl(&cluster, &arguments).await).filter(|run| run.code == 0) }).await
    };
    let sorted = |run: program::Run| {
        let mut lines: Vec<&str> = run.out.split_inclusive('\n').collect();
        lines.sort_unstable();
        lines.concat()
    };
    let printed = [
        read("-k ranged export").await.out,
        read("-k hashed export").await.out,
        format!("{{\"version\":{}}}\n", read("-k ranged get greeting -o json").await.json()["version"]),
        read("-k carts export --level all").await.out,
        read("-k fast export --level all").await.out,
        read("-k likes get article -o raw --level all").await.out + "\n",
        sorted(read("-k tags set list article -o raw --level all").await),
        sorted(read("-k drafts get page -o raw --level all").await),
    ];
    assert!(printed.concat() == released_text("expected"), "{printed:#?}");
}
