//! Commands whose commit is in doubt for longer than the request timeout: their clients get the outcome.

use super::{
    DATABASES, Redis,
    at_leader::{by_role, connect_forwarding, pause},
    encode, strings,
};
use crate::{
    cluster::{Cluster, Kvd},
    links,
};
use rustix::process::Signal;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::time::sleep;

const TIMEOUT: &str = "[limits]\nrequest_timeout_default = \"1s\"\n";
/// Longer than all that a request waits by its timeout.
const OUTAGE: Duration = Duration::from_secs(4);

async fn start() -> Cluster {
    let cluster = Cluster::start_with(3, |_| format!("[balance]\nenabled = false\n{TIMEOUT}{DATABASES}")).await;
    wait_for_leader(&cluster.nodes[0]);
    cluster
}

fn wait_for_leader(node: &Kvd) {
    Redis::connect(node, 0).wait_for("RPUSH awake x", ":");
}

fn has_no_effect(reply: &str) -> bool {
    reply.starts_with("-TRYAGAIN") || reply.starts_with("-LOADING")
}

#[tokio::test]
async fn removal_that_is_proposed_during_an_outage_returns_what_it_has_removed() {
    // How to store the element, how to remove it, and how to count it.
    let cases = [
        ("RPUSH list job", "RPOP list", "LLEN list"),
        ("SET text job", "GETDEL text", "EXISTS text"),
        ("SADD set job", "SPOP set", "SCARD set"),
        ("ZADD sorted 1 job", "ZPOPMIN sorted", "ZCARD sorted"),
        ("RPUSH source job", "LMOVE source target LEFT LEFT", "LLEN source"),
        ("RPUSH scripted job", "EVAL return(redis.call('rpop',KEYS[1])) 1 scripted", "LLEN scripted"),
    ];
    let cluster = start().await;
    let [leader, followers @ ..] = by_role(&cluster).await;
    let mut observer = Redis::connect(leader, 0);
    let mut clients = cases.map(|_| Redis::connect(leader, 0));
    for (store, _, _) in cases {
        observer.wait_until(store, |reply| !has_no_effect(reply));
    }
    for follower in followers {
        pause(follower).await;
    }
    for (redis, (_, remove, _)) in clients.iter_mut().zip(cases) {
        redis.send(encode(remove));
    }
    sleep(OUTAGE).await;
    observer.expect("RPOP awake", "-TRYAGAIN");
    for follower in followers {
        follower.signal(Signal::CONT);
    }
    let mut delivered = 0;
    for (redis, (_, remove, count)) in clients.iter_mut().zip(cases) {
        let reply = redis.read();
        let is_delivered = strings(&reply).contains(&"job");
        assert!(is_delivered || has_no_effect(&reply), "{remove} gave {reply}");
        observer.wait_for(count, if is_delivered { ":0" } else { ":1" });
        delivered += usize::from(is_delivered);
    }
    assert!(delivered > 0, "no command was proposed");
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_pop_returns_its_element_once_its_node_gets_answers_again() {
    let proxied = links::start_with(3, TIMEOUT).await;
    wait_for_leader(&proxied.cluster.nodes[0]);
    let [leader, follower, other] = by_role(&proxied.cluster).await;
    let mut worker = connect_forwarding(follower);
    let mut observer = Redis::connect(leader, 0);
    worker.wait_for("RPUSH jobs a b", ":2");
    let links = [leader, other].map(|node| &proxied.peers[node.id as usize - 1].link);
    for link in links {
        link.lock().passes_requests = true;
        link.lock().cut_off = Some(follower.pid());
    }
    worker.send(encode("LPOP jobs"));
    observer.wait_for("LLEN jobs", ":1");
    sleep(OUTAGE).await;
    for link in links {
        link.lock().cut_off = None;
    }
    assert_eq!(worker.read(), "$1 a");
    observer.wait_for("LRANGE jobs 0 -1", "*1 $1 b");
}

#[tokio::test]
async fn pop_in_doubt_does_not_keep_its_node_from_stopping() {
    let mut cluster = start().await;
    let [leader, followers @ ..] = by_role(&cluster).await;
    let mut worker = Redis::connect(leader, 0);
    for follower in followers {
        pause(follower).await;
    }
    worker.send(encode("RPOP awake"));
    sleep(OUTAGE).await;
    let id = leader.id;
    leader.signal(Signal::TERM);
    let reply = worker.read();
    assert!(reply.is_empty() || has_no_effect(&reply), "{reply}");
    // The idle connections of the paused nodes hold the drain up until its timeout, but the pop has ended before.
    assert_eq!(leader.log_count("requests were cut off"), 0);
    assert!(cluster.node(id).exit().await.success());
}

/// The workers of one list share commits, most are not at its leader, and each `MULTI` spans shards.
#[tokio::test(flavor = "multi_thread")]
async fn workers_on_all_nodes_get_each_job_once_across_outages() {
    const LISTS: [&str; 4] = ["a", "b", "c", "d"];
    const JOBS: usize = 3_000;
    let cluster = start().await;
    let mut redis = Redis::connect(&cluster.nodes[0], 1);
    let mut expected = Vec::new();
    for list in LISTS {
        let jobs: Vec<String> = (0..JOBS).map(|number| format!("job-{list}{number}")).collect();
        redis.wait_for(&format!("RPUSH {list} {}", jobs.join(" ")), ":");
        expected.extend(jobs);
    }
    let jobs_in = |reply: &str| -> Vec<String> {
        strings(reply).into_iter().filter(|word| word.starts_with("job-")).map(str::to_owned).collect()
    };
    let is_over = Arc::new(AtomicBool::new(false));
    let taken = Arc::new(AtomicUsize::new(0));
    let mut workers = Vec::new();
    for node in &cluster.nodes {
        for commands in [&["RPOP a"][..], &["RPOP a"], &["BRPOP b 1"], &["MULTI", "RPOP b", "RPOP c", "RPOP d", "EXEC"]]
        {
            let mut redis = Redis::connect(node, 1);
            let is_over = is_over.clone();
            let taken = taken.clone();
            workers.push(tokio::task::spawn_blocking(move || {
                let mut jobs = Vec::new();
                while !is_over.load(Ordering::Relaxed) {
                    let reply = redis.pipeline(commands).pop().unwrap();
                    assert!(reply.starts_with(['$', '*']) || has_no_effect(&reply), "{commands:?} gave {reply}");
                    jobs.extend(jobs_in(&reply));
                    taken.fetch_add(usize::from(!has_no_effect(&reply)), Ordering::Relaxed);
                }
                jobs
            }));
        }
    }
    for survivor in &cluster.nodes {
        let enough = taken.load(Ordering::Relaxed) + 50;
        crate::cluster::wait_until("more pops", || async { (taken.load(Ordering::Relaxed) > enough).then_some(()) })
            .await;
        let others = || cluster.nodes.iter().filter(|node| node.id != survivor.id);
        others().for_each(|node| node.signal(Signal::STOP));
        sleep(OUTAGE).await;
        others().for_each(|node| node.signal(Signal::CONT));
    }
    is_over.store(true, Ordering::Relaxed);
    let mut found = Vec::new();
    for worker in workers {
        found.extend(worker.await.unwrap());
    }
    for list in LISTS {
        let range = format!("LRANGE {list} 0 -1");
        let rest = std::iter::repeat_with(|| redis.call(&range)).take(60).find(|reply| reply.starts_with('*'));
        found.extend(jobs_in(&rest.expect("the list can be read")));
    }
    found.sort();
    expected.sort();
    assert!(found == expected, "{} jobs of {} were found", found.len(), expected.len());
}
