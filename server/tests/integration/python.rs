//! The Python package and Arrow Flight: runs `python/tests` against a cluster of three nodes and a secured node.

use crate::cluster::{
    Cluster,
    certificates::{TestCa, write_identity},
    program::program,
};
use kvorum_launcher::library::built_library;
use std::{
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

fn python_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("python")
}

/// Lays the package out as a wheel does, from the sources and the library that this `cargo test` has built.
pub fn install(directory: &Path) {
    let package = directory.join("kvorum");
    fs::create_dir(&package).unwrap();
    for file in fs::read_dir(python_directory().join("kvorum")).unwrap().map(|file| file.unwrap().path()) {
        if file.extension().is_some_and(|extension| extension == "py") {
            symlink(&file, package.join(file.file_name().unwrap())).unwrap();
        }
    }
    let library = built_library("kvorum-python").expect("the native module is missing: run the tests with --workspace");
    symlink(library, package.join("_native.abi3.so")).unwrap();
}

/// `KVORUM_TEST_PYTEST` replaces the files to run, and may add pytest's options.
#[tokio::test]
#[ignore = "needs Python with the data frame libraries: ./dev test installs them"]
async fn python_package_and_flight_clients_pass_their_tests() {
    let python = crate::cluster::prerequisite("KVORUM_TEST_PYTHON");
    let ca = TestCa::new();
    let files = tempfile::tempdir().unwrap();
    let tls = ca.tls_config(files.path());
    write_identity(files.path(), "root", &ca.issue("root", &[]));
    install(files.path());
    let start = (
        Cluster::start_with(3, |_| "[query]\nreplica_timeout = \"2s\"\n".to_owned()),
        Cluster::start_with(1, |_| tls.clone()),
    );
    let (cluster, secured) = tokio::join!(Box::pin(start.0), Box::pin(start.1));
    let selection = env::var("KVORUM_TEST_PYTEST").unwrap_or_else(|_| "tests".to_owned());
    let mut pytest = Command::new(python);
    // `PYTHONSAFEPATH` keeps the sources in the working directory, which lack the library, out of the module path.
    pytest
        .args(["-m", "pytest", "-q", "-p", "no:cacheprovider"])
        .args(selection.split_whitespace())
        .current_dir(python_directory())
        .env("PYTHONPATH", files.path())
        .env("PYTHONSAFEPATH", "1")
        // Without a bytecode cache, each Dask worker would spend ten seconds compiling pandas.
        .env_remove("PYTHONDONTWRITEBYTECODE")
        .env("PYTHONPYCACHEPREFIX", Path::new(env!("CARGO_TARGET_TMPDIR")).join("pycache"))
        .env("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
        .env("KVORUM_TEST_KVCTL", program())
        .env("KVORUM_TEST_ENDPOINTS", cluster.endpoints().join(","))
        .env("KVORUM_TEST_REDIS", cluster.nodes[0].redis_address())
        .env("KVORUM_TEST_LAST_NODE_PID", cluster.nodes[2].pid().to_string())
        .env("KVORUM_TEST_SECURED", secured.nodes[0].address())
        .env("KVORUM_TEST_CERTIFICATES", files.path());
    let output = tokio::task::spawn_blocking(move || pytest.output()).await.unwrap().unwrap();
    println!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "pytest failed: {}", output.status);
}
