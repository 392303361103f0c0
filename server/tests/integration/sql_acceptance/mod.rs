//! Acceptance tests of SQL: runs the Python tests of this folder, which compare real programs with DuckDB.

use crate::{
    cluster::{Cluster, prerequisite, program::program},
    python::install,
};
use std::{path::Path, process::Command};

/// `KVORUM_SEEDS` chooses the seeds of the differential test, and `PYTEST_ADDOPTS` adds pytest's options.
#[tokio::test]
#[ignore = "needs Python with DuckDB: ./dev test installs it"]
async fn queries_give_right_answers_from_every_source() {
    let python = prerequisite("KVORUM_TEST_PYTHON");
    let package = tempfile::tempdir().unwrap();
    install(package.path());
    let cluster = Box::pin(Cluster::start(3)).await;
    let mut pytest = Command::new(python);
    pytest
        .args(["-m", "pytest", "-q", "-p", "no:cacheprovider"])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/integration/sql_acceptance"))
        .env("PYTHONPATH", package.path())
        .env_remove("PYTHONDONTWRITEBYTECODE")
        .env("PYTHONPYCACHEPREFIX", Path::new(env!("CARGO_TARGET_TMPDIR")).join("pycache"))
        .env("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
        .env("KVORUM_TEST_KVCTL", program())
        .env("KVORUM_TEST_ENDPOINTS", cluster.endpoints().join(","));
    let output = tokio::task::spawn_blocking(move || pytest.output()).await.unwrap().unwrap();
    println!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "pytest failed: {}", output.status);
}
