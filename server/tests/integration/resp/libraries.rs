//! Unmodified libraries for locks, caches, rate limits, task queues and Pub/Sub, each spread over three nodes.
//!
//! The programs in `libraries/` use no feature of Kvorum, so they can be checked against Valkey.

use super::{
    clients::{node_script, run, run_through_kill, run_with_kills, script},
    start,
    typed::start_typed,
};
use crate::cluster::{Kvd, prerequisite, program::kvctl};
use std::process::Command;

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
    let mut cluster = start(3).await;
    for db in [0, 1] {
        let urls = urls(&cluster.nodes, db);
        run(node_script("scenarios.js").args(&urls), "");
        run(script(&python, "libraries/scenarios.py").arg("20000").args(&urls), "");
    }

    let leader = cluster.leader().await;
    let mut survivors = urls(&cluster.nodes, 0);
    survivors.remove(leader as usize - 1);
    run_through_kill(script(&python, "libraries/failover.py").args(survivors), cluster.node(leader));
}

/// Runs a program in a keyspace of one shard, and in one of four.
async fn run_in_both_keyspaces(program: impl Fn() -> Command) {
    let cluster = start(3).await;
    for db in [0, 1] {
        run(program().args(urls(&cluster.nodes, db)), "");
    }
}

/// Runs a program in a CP keyspace, and in AP keyspaces that merge by `lww` and by `typed`.
async fn run_in_both_modes(program: impl Fn() -> Command) {
    let cluster = start_typed(3).await;
    kvctl(&cluster, &["keyspace", "alter", "ap", "--conditions", "relaxed"]).await.ok();
    for db in [1, 2, 0] {
        run(program().args(urls(&cluster.nodes, db)), "");
    }
}

#[tokio::test]
#[ignore = "needs Django and Flask-Session: ./dev test installs them"]
async fn python_libraries_for_sessions_work_in_both_modes() {
    let python = prerequisite("KVORUM_TEST_PYTHON");
    run_in_both_modes(|| script(&python, "libraries/web_sessions.py")).await;
}

#[tokio::test]
#[ignore = "needs express-session: ./dev clients"]
async fn express_session_works_in_both_modes() {
    run_in_both_modes(|| node_script("web_sessions.js")).await;
}

fn job_queue(library: &str) -> Command {
    let mut command = node_script("job_queues.js");
    command.arg(library);
    command
}

#[tokio::test]
#[ignore = "needs BullMQ: ./dev clients"]
async fn bullmq_works() {
    run_in_both_keyspaces(|| job_queue("bullmq")).await;
}

#[tokio::test]
#[ignore = "needs BullMQ: ./dev clients"]
async fn bullmq_completes_every_accepted_job_while_nodes_are_killed() {
    let mut cluster = start(3).await;
    run_with_kills(node_script("bullmq_under_kills.js").arg("1500"), &mut cluster).await;
}

#[tokio::test]
#[ignore = "needs Bull: ./dev clients"]
async fn bull_works() {
    run_in_both_keyspaces(|| job_queue("bull")).await;
}

#[tokio::test]
#[ignore = "needs Bee-Queue: ./dev clients"]
async fn bee_queue_works() {
    run_in_both_keyspaces(|| job_queue("beeQueue")).await;
}

#[tokio::test]
#[ignore = "needs RQ: ./dev clients"]
async fn rq_works() {
    let python = prerequisite("KVORUM_TEST_PYTHON");
    run_in_both_keyspaces(|| script(&python, "libraries/rq_jobs.py")).await;
}

#[tokio::test]
#[ignore = "needs Taskiq: ./dev clients"]
async fn taskiq_works_with_a_stream_group() {
    let python = prerequisite("KVORUM_TEST_PYTHON");
    run_in_both_keyspaces(|| script(&python, "libraries/stream_tasks.py")).await;
}

#[tokio::test]
#[ignore = "needs django-cacheops: ./dev clients"]
async fn django_cacheops_works() {
    let python = prerequisite("KVORUM_TEST_PYTHON");
    let cluster = start(3).await;
    let mut site = script(&python, "libraries/query_cache.py");
    site.args(cluster.nodes.iter().map(Kvd::redis_address));
    run(&mut site, "");
    run(site.env("CACHEOPS_INSIDEOUT", "1"), "");
}
