//! Unmodified libraries for locks, caches, rate limits, task queues and Pub/Sub, each spread over three nodes.
//!
//! The programs in `libraries/` use no feature of Kvorum, so they can be checked against Valkey.

use super::{
    clients::{run, run_through_kill, script},
    start,
};
use crate::cluster::{Kvd, prerequisite};
use std::{path::Path, process::Command};

fn urls(nodes: &[Kvd], db: usize) -> Vec<String> {
    nodes.iter().map(|node| format!("redis://{}/{db}", node.redis_address())).collect()
}

#[tokio::test]
#[ignore = "needs redis-py, django-redis and Flask-Limiter: ./dev test installs them"]
async fn python_libraries_work() {
    let python = prerequisite("KVORUM_TEST_PYTHON");
    let cluster = start(3).await;
    run(script(&python, "libraries/scenarios.py").arg("1500").args(urls(&cluster.nodes, 1)), "");
}

#[tokio::test]
#[ignore = "needs Celery: ./dev test installs it"]
async fn python_libraries_for_task_queues_work() {
    let python = prerequisite("KVORUM_TEST_PYTHON");
    let cluster = start(3).await;
    run(script(&python, "libraries/task_queues.py").args(urls(&cluster.nodes, 1)), "");
}

#[tokio::test]
#[ignore = "needs Node.js and the Redis libraries: ./dev clients"]
async fn node_libraries_and_large_batches_work_and_django_redis_survives_a_killed_leader() {
    let python = prerequisite("KVORUM_TEST_PYTHON");
    let modules = prerequisite("KVORUM_TEST_NODE_MODULES");
    let scenarios = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/integration/resp/libraries/scenarios.js");
    let mut cluster = start(3).await;
    for db in [0, 1] {
        let urls = urls(&cluster.nodes, db);
        run(Command::new("node").env("NODE_PATH", &modules).arg(&scenarios).args(&urls), "");
        run(script(&python, "libraries/scenarios.py").arg("20000").args(&urls), "");
    }

    let leader = cluster.leader().await;
    let mut survivors = urls(&cluster.nodes, 0);
    survivors.remove(leader as usize - 1);
    run_through_kill(script(&python, "libraries/failover.py").args(survivors), cluster.node(leader));
}
