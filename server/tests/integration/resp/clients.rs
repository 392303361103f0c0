//! Real Redis clients: `valkey-cli`, `valkey-benchmark`, redis-py and Django.

use super::{Redis, start};
use crate::cluster::{Cluster, Kvd, prerequisite};
use std::{
    io::{BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Command, Stdio},
};

/// Asserts that a program succeeds without a warning, and returns its output.
pub(super) fn run(command: &mut Command, input: &str) -> String {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let [out, errors] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(output.status.success() && errors.is_empty(), "{command:?}: {out}{errors}");
    out
}

/// Kills the node when the program prints `serving`, and asserts that the program succeeds.
pub(super) fn run_through_kill(command: &mut Command, node: &mut Kvd) {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    node.kill();
    // This closes its input, which tells it that the node is dead.
    assert!(child.wait().unwrap().success() && line == "serving\n");
}

/// Gives a program the nodes' addresses, serves its lines `kill N` and `start N`, and asserts that it succeeds.
pub(super) async fn run_with_kills(command: &mut Command, cluster: &mut Cluster) {
    command.args(cluster.nodes.iter().map(Kvd::redis_address));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut answers = child.stdin.take().unwrap();
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        let (action, id) = line.split_once(' ').unwrap();
        let node = cluster.node(id.parse().unwrap());
        if action == "kill" {
            node.kill();
        } else {
            node.start();
            node.ready().await;
        }
        answers.write_all(b"done\n").unwrap();
    }
    assert!(child.wait().unwrap().success());
}

/// A Node.js program in `libraries/`.
pub(super) fn node_script(name: &str) -> Command {
    let mut command = Command::new("node");
    command.env("NODE_PATH", prerequisite("KVORUM_TEST_NODE_MODULES")).arg("--no-deprecation");
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/integration/resp/libraries").join(name));
    command
}

pub(super) fn script(python: &Path, name: &str) -> Command {
    let mut command = Command::new(python);
    command.arg("-B").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/integration/resp").join(name));
    command
}

fn valkey_tools_work(programs: &Path, node: &Kvd) {
    let tool = |name: &str, arguments: &str, input: &str| {
        let mut command = Command::new(programs.join(name));
        command.args(["-h", "127.0.0.1", "-p", &node.ports.redis.to_string()]).args(arguments.split_whitespace());
        run(&mut command, input)
    };
    assert_eq!(tool("valkey-cli", "", "set cli 'a b'\nget cli\nincr n\n"), "OK\na b\n1\n");
    assert_eq!(tool("valkey-cli", "-3 mget cli n", ""), "a b\n1\n");
    let sets: String = (0..500).map(|key| format!("SET piped:{key} x\r\n")).collect();
    assert!(tool("valkey-cli", "--pipe", &sets).contains("errors: 0, replies: 500"));
    assert_eq!(tool("valkey-cli", "--scan --pattern piped:*", "").lines().count(), 500);
    for options in ["--dbnum 0", "--dbnum 1 -P 8 -r 10000"] {
        let report = tool("valkey-benchmark", &format!("-t set,get,incr,mset -n 160 -c 4 --csv {options}"), "");
        assert_eq!(report.lines().count(), 5, "{report}");
    }
    Redis::connect(node, 0).expect("GET counter:__rand_int__", "$3 160");
}

#[tokio::test]
#[ignore = "needs Valkey's tools, redis-py and Django: ./dev clients"]
async fn real_clients_work_and_django_survives_a_killed_node() {
    let python = prerequisite("KVORUM_TEST_PYTHON");
    let mut cluster = start(3).await;
    valkey_tools_work(&prerequisite("KVORUM_TEST_VALKEY"), &cluster.nodes[0]);
    let addresses: Vec<String> = cluster.nodes.iter().map(Kvd::redis_address).collect();
    run(script(&python, "redis_py.py").args(&addresses), "");

    let leader = cluster.leader().await;
    let mut site = script(&python, "django_site.py");
    run_through_kill(site.arg(&addresses[leader as usize % 3]), cluster.node(leader));
}
