//! Checks the served OpenAPI document against the server with schemathesis.
//!
//! It also makes destructive admin calls, so it has a node of its own. No request has a field for an address, so it
//! cannot make that node connect anywhere.

use super::*;
use crate::cluster::Cluster;
use std::fs;

/// Points the data routes at a keyspace that exists and is not dropped, and ends each watch.
const CONFIGURATION: &str = r#"
[parameters]
"path.keyspace" = "default"

[[operations]]
include-operation-id = "KeyspacesAlterBound"
parameters = { "path.keyspace" = "spare" }

[[operations]]
include-operation-id = "KeyspacesAlter"
parameters = { "path.keyspace" = "spare" }

[[operations]]
include-operation-id = "KeyspacesConvert"
parameters = { "path.keyspace" = "spare" }

[[operations]]
include-operation-id = "WatchWatch"
parameters = { "query.timeout" = "5ms" }
"#;

#[tokio::test]
#[ignore = "needs schemathesis: ./dev clients"]
async fn server_conforms_to_its_openapi_document() {
    let python = crate::cluster::prerequisite("KVORUM_TEST_PYTHON");
    let mut cluster = Cluster::start(1).await;
    let curl = Curl::of(&cluster.nodes[0]);
    curl.json("POST", "/v1/keyspaces", r#"{"name": "spare"}"#).is(200);
    fs::write(cluster.root().join("schemathesis.toml"), CONFIGURATION).unwrap();
    let mut command = Command::new(python);
    // Without the environment there is no proxy. Reports are written only on request, and nothing is uploaded.
    command.env_clear().env("SCHEMATHESIS_TELEMETRY", "false").current_dir(cluster.root());
    command.args(["-m", "schemathesis.cli", "run", &format!("{}/v1/openapi.json", curl.origin)]);
    command.args(["--checks=all", "--phases=examples,fuzzing", "--max-examples=5", "--seed=1", "--no-shrink"]);
    command.args(["--generation-database=none", "--suppress-health-check=all", "--max-redirects=0", "--no-color"]);
    // A request can match its schema and still be refused, such as a read level that the keyspace lacks.
    command.arg("--exclude-checks=positive_data_acceptance");
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    assert!(output.status.success(), "{text}");
    assert!(cluster.nodes[0].is_running());
}
