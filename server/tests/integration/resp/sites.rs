//! Whole applications behind a TCP balancer: job queues while nodes are killed in turn, and a full cache.
//!
//! The programs in `libraries/` run each application and judge it.

use super::clients::{node_script, run, run_with_kills, script};
use crate::cluster::{Cluster, Kvd, prerequisite, program::kvctl};

#[tokio::test]
#[ignore = "takes minutes: ./dev cache"]
async fn celery_site_runs_every_accepted_task_while_nodes_are_killed() {
    let python = prerequisite("KVORUM_TEST_PYTHON");
    let mut cluster = Cluster::start_with(3, |_| "[redis]\ndatabases = [\"default\", \"cache\"]\n".to_owned()).await;
    kvctl(&cluster, &["keyspace", "create", "cache", "--max-bytes", "64MiB"]).await.ok();
    run_with_kills(&mut script(&python, "libraries/shop_under_kills.py"), &mut cluster).await;
}

#[tokio::test]
#[ignore = "takes minutes: ./dev cache"]
async fn bullmq_drains_a_backlog_while_nodes_are_killed() {
    let jobs = std::env::var("KVORUM_TEST_JOBS").unwrap_or_else(|_| "100000".to_owned());
    let mut cluster = Cluster::start_with(3, |_| "[redis]\ndatabases = [\"default\"]\n".to_owned()).await;
    run_with_kills(node_script("bullmq_under_kills.js").arg(jobs), &mut cluster).await;
}

#[tokio::test]
#[ignore = "takes minutes: ./dev cache"]
async fn django_site_with_a_full_cache_keeps_its_active_sessions() {
    let python = prerequisite("KVORUM_TEST_PYTHON");
    for policy in ["safe", "allkeys-lru"] {
        let cluster = super::start(3).await;
        kvctl(&cluster, &["keyspace", "alter", "default", "--max-bytes", "8MiB", "--eviction", policy]).await.ok();
        let mut site = script(&python, "libraries/full_cache_site.py");
        site.arg("8").args(cluster.nodes.iter().map(Kvd::redis_address));
        print!("{policy}: {}", run(&mut site, ""));
    }
}
