//! A Django site with Celery workers, rate limits and locks behind a TCP balancer, while nodes are killed in turn.
//!
//! `libraries/shop_under_kills.py` runs the site and judges it. It asks for each kill and start with a line.

use super::clients::script;
use crate::cluster::{Cluster, Kvd, prerequisite, program::kvctl};
use std::{
    io::{BufRead as _, BufReader, Write as _},
    process::Stdio,
};

#[tokio::test]
#[ignore = "takes minutes: ./dev cache"]
async fn celery_site_runs_every_accepted_task_while_nodes_are_killed() {
    let python = prerequisite("KVORUM_TEST_PYTHON");
    let mut cluster = Cluster::start_with(3, |_| "[redis]\ndatabases = [\"default\", \"cache\"]\n".to_owned()).await;
    kvctl(&cluster, &["keyspace", "create", "cache", "--max-bytes", "64MiB"]).await.ok();

    let mut command = script(&python, "libraries/shop_under_kills.py");
    command.args(cluster.nodes.iter().map(Kvd::redis_address));
    let mut site = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut answers = site.stdin.take().unwrap();
    for line in BufReader::new(site.stdout.take().unwrap()).lines() {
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
    assert!(site.wait().unwrap().success());
}
