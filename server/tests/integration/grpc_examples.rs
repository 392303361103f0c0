//! The programs in `examples/` print what the gRPC guide shows, through leaders and followers.

use crate::cluster::{Cluster, prerequisite};
use std::{fs, path::Path, process::Command};

#[tokio::test]
#[ignore = "needs Go, Node.js and their gRPC libraries: ./dev clients"]
async fn go_and_node_examples_work_through_every_node() {
    let built = prerequisite("KVORUM_TEST_EXAMPLES");
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let guide = fs::read_to_string(root.join("docs/guide/grpc.md")).unwrap();
    let expected = guide.split("```").find_map(|block| block.strip_prefix("text\n")).unwrap();
    let cluster = Cluster::start(3).await;
    for address in cluster.endpoints() {
        let mut node = Command::new("node");
        node.env("NODE_PATH", built.join("node_modules")).arg(root.join("examples/node/main.js"));
        for mut example in [Command::new(built.join("go-example")), node] {
            let output = example.args(["--address", &address, "--keyspace", "default"]).output().unwrap();
            assert!(output.status.success(), "{example:?}: {}", String::from_utf8_lossy(&output.stderr));
            assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{example:?}");
        }
    }
}
