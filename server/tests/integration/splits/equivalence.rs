//! Property test: the same seeded operations give the same results with and without splits.
//!
//! The rows take about half of the bound, and most lie in one narrow range, so equal shares would lose some of them.

use super::{STEADY, client_of, run, split_at};
use crate::{
    backup::{destination, entries, finished},
    cluster::Cluster,
};
use bytes::Bytes;
use kvorum_api::Sharding;
use kvorum_client::Client;
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::SmallRng};
use std::{collections::BTreeMap, fs};

const SETTINGS: &str = "split: manual, max-bytes: 1MiB, value-bytes-max: 8KiB, history: 1h, history-bytes-max: 2MiB";
const ROUNDS: usize = 3;
const WRITES_PER_ROUND: usize = 120;
const KEYS: u32 = 120;

/// The first byte of the hash of each round's split key. A hash shard needs a sixteenth of this bound.
const SPLIT_HASHES: [u8; ROUNDS] = [0x20, 0xe0, 0x38];

type Rows = BTreeMap<Bytes, Bytes>;

/// Each key's values, newest first; `None` while it was absent.
type Histories = Vec<Vec<Option<Bytes>>>;

#[derive(Clone, Copy, Debug)]
struct Case {
    seed: u64,
    sharding: &'static str,
    has_splits: bool,
}

fn key(number: u32) -> String {
    let prefix = if number.is_multiple_of(10) { char::from(b'b' + (number / 10) as u8) } else { 'a' };
    format!("{prefix}/{number:03}")
}

fn split_key_after(key: &str, round: usize) -> Bytes {
    let mut keys = (0..u32::MAX).map(|suffix| Bytes::from(format!("{key}/{suffix}")));
    keys.find(|key| Sharding::Hash.placement_key(key)[0] == SPLIT_HASHES[round]).unwrap()
}

async fn rows_of(client: &Client, name: &str) -> Rows {
    entries(client, name).await.into_iter().map(|entry| (entry.key, entry.value)).collect()
}

async fn histories_of(client: &Client, name: &str) -> Histories {
    let keyspace = client.keyspace(name);
    let mut histories = Histories::new();
    for number in 0..KEYS {
        let page = keyspace.history(key(number)).limit(100).await.unwrap();
        histories.push(page.versions.into_iter().map(|version| version.entry.map(|entry| entry.value)).collect());
    }
    histories
}

/// Puts or deletes a random key, in the keyspace and in the model.
async fn write(client: &Client, name: &str, rng: &mut SmallRng, model: &mut Rows) {
    let key = Bytes::from(key(rng.random_range(0..KEYS)));
    if rng.random_ratio(1, 8) {
        model.remove(&key);
        client.keyspace(name).delete(key).await.unwrap();
    } else {
        let mut value = vec![0_u8; rng.random_range(4_000..6_000)];
        rng.fill_bytes(&mut value);
        model.insert(key.clone(), value.clone().into());
        client.keyspace(name).put(key, value).await.unwrap();
    }
}

/// Applies the case's cluster file to a keyspace, which must then match it.
async fn apply(cluster: &Cluster, name: &str, case: Case) {
    let file = cluster.root().join(format!("{name}.yaml"));
    fs::write(&file, format!("keyspaces:\n  {name}: {{{}, {SETTINGS}}}\n", case.sharding)).unwrap();
    run(cluster, &format!("apply -f {}", file.display())).await.ok();
    run(cluster, &format!("diff -f {} --exit-code", file.display())).await.ok();
}

/// Checks the rows against a model, which splits do not affect, and returns the histories.
async fn run_case(cluster: &Cluster, case: Case) -> Histories {
    let name = format!("seed{}-{}", case.seed, if case.has_splits { "split" } else { "whole" });
    let place = format!("{}-{name}", destination(cluster));
    let client = client_of(cluster);
    let mut rng = SmallRng::seed_from_u64(case.seed);
    let mut model = Rows::new();
    let mut states = Vec::new();
    Box::pin(apply(cluster, &name, case)).await;
    for round in 0..ROUNDS {
        let split_step = rng.random_range(0..WRITES_PER_ROUND);
        let split_key = split_key_after(&key(rng.random_range(0..KEYS)), round);
        for step in 0..WRITES_PER_ROUND {
            if case.has_splits && step == split_step {
                Box::pin(split_at(cluster, &name, &split_key)).await;
            }
            Box::pin(write(&client, &name, &mut rng, &mut model)).await;
        }
        if round == 1 {
            run(cluster, &format!("keyspace drop {name} --yes")).await.ok();
            run(cluster, &format!("keyspace undrop {name}")).await.ok();
        }
        assert!(rows_of(&client, &name).await == model, "{case:?}: the rows after round {round}");
        run(cluster, &format!("backup create {place} -k {name} --incremental")).await.ok();
        states.push(model.clone());
    }
    Box::pin(apply(cluster, &name, case)).await;
    for (round, backup) in finished(&place, ROUNDS).await.iter().enumerate() {
        let copy = format!("{name}-{round}");
        let id = backup["id"].as_str().unwrap();
        let restore = format!("backup restore {place} -k {name} --as {copy} --backup {id} -o json");
        let report = run(cluster, &restore).await.ok().json();
        assert!(report["rows"] == states[round].len() && report["evicted_rows"] == 0, "{case:?}: {report}");
        assert_eq!(client.admin().bound_settings(&copy).await.unwrap().max_bytes, 1 << 20);
        Box::pin(apply(cluster, &copy, case)).await;
        assert!(rows_of(&client, &copy).await == states[round], "{case:?}: the restore of round {round}");
    }
    assert_eq!(client.admin().describe_bound(&name).await.unwrap().evictions, 0, "{case:?}");
    Box::pin(histories_of(&client, &name)).await
}

async fn compare(seed: u64, sharding: &'static str) {
    let cluster = Cluster::start_with(1, |_| STEADY.to_owned()).await;
    let start = |has_splits| Box::pin(run_case(&cluster, Case { seed, sharding, has_splits }));
    let (whole, split) = tokio::join!(start(false), start(true));
    assert!(whole.iter().any(|versions| versions.len() > 3), "no history was kept");
    assert!(whole == split, "seed {seed}: the histories differ");
}

#[tokio::test]
async fn splits_of_ranges_change_no_result() {
    Box::pin(compare(1, "split-at: []")).await;
}

#[tokio::test]
async fn splits_of_hashes_change_no_result() {
    Box::pin(compare(2, "shard-by: 'hash:2'")).await;
}
