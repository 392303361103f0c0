//! `kvload features`: the Rust client's part of the wide benchmark in `benches/features`.
//!
//! Each line of the input is a job in JSON, and gets one line with its time and count, or with its error. All jobs
//! share one client, so that no job pays for connecting. The caller prepares the data, and checks the count.

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use clap::Args;
use futures::TryStreamExt as _;
use kvorum_client::{
    Client, Cp, Entry, Keyspace, Options, ReadAt, Scan,
    txn::{LeaseId, TxnError, Update},
    watch::{Event, Start},
};
use serde::Deserialize;
use serde_json::json;
use std::{collections::BTreeSet, os::fd::AsFd as _, time::Duration};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    net::unix::pipe,
    time::{Instant, timeout},
};

const JOB_TIMEOUT: Duration = Duration::from_secs(120);
const FETCH_WAIT: Duration = Duration::from_secs(10);
const TTL: Duration = Duration::from_secs(3_600);

/// What an increment adds. Its key is new, so this is also the sum.
const DELTA: i64 = 7;

/// Arguments of `features`.
#[derive(Args)]
pub struct FeaturesArguments {
    /// Client addresses (host:port), comma-separated.
    #[arg(long, value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
}

/// One call of an operation, as `Job` in `benches/features/fixtures.py` describes it.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Job {
    operation: String,
    keyspace: String,
    is_leaderless: bool,
    prefix: String,
    count: usize,
    value: String,
    argument: String,
}

impl Job {
    fn key(&self, number: usize) -> String {
        format!("{}{number:06}", self.prefix)
    }

    fn keys(&self) -> impl Iterator<Item = String> {
        (0..self.count).map(|number| self.key(number))
    }

    fn is_value_of(&self, entry: Option<&Entry>) -> bool {
        entry.is_some_and(|entry| entry.value == self.value.as_bytes())
    }
}

pub async fn run(arguments: FeaturesArguments) -> Result<()> {
    let client = Client::connect(arguments.endpoints, Options { timeout: JOB_TIMEOUT, ..Options::default() }).await?;
    let stdin = std::io::stdin().as_fd().try_clone_to_owned()?;
    let input = pipe::Receiver::from_owned_fd(stdin).context("send the jobs through a pipe")?;
    let mut lines = BufReader::new(input).lines();
    while let Some(line) = lines.next_line().await? {
        let job: Job = serde_json::from_str(&line).context("a line of the input is not a job")?;
        let started = Instant::now();
        let reply = match timeout(JOB_TIMEOUT, Box::pin(run_job(&client, &job))).await {
            Ok(Ok(count)) => json!({ "seconds": started.elapsed().as_secs_f64(), "count": count }),
            Ok(Err(error)) => json!({ "error": format!("{error:#}") }),
            Err(_) => json!({ "error": format!("the job took over {JOB_TIMEOUT:?}") }),
        };
        println!("{reply}");
    }
    Ok(())
}

/// Returns the number of items that had the right result, or for a query the sum of its last column.
async fn run_job(client: &Client, job: &Job) -> Result<usize> {
    let keyspace = client.keyspace(&job.keyspace);
    let value = Bytes::from(job.value.clone());
    let mut count = 0;
    match job.operation.as_str() {
        "get_many" => {
            for reply in keyspace.get_many(job.keys()).await {
                count += usize::from(job.is_value_of(reply?.entry.as_ref()));
            }
        }
        "put_many" => {
            for written in keyspace.put_many(job.keys().map(|key| (key, &value))).await {
                written?;
                count += 1;
            }
        }
        "scan" if job.is_leaderless => count = scan(keyspace.leaderless().scan(), job, &value).await?,
        "scan" => count = scan(keyspace.scan(), job, &value).await?,
        "scan_at" => count = scan(keyspace.scan().at(job.argument.parse::<ReadAt>()?), job, &value).await?,
        "scan_keys" => count = scan(keyspace.scan().keys_only(), job, b"").await?,
        "delete_prefix" => count = usize::try_from(keyspace.delete_prefix(&job.prefix).await?)?,
        "batch" => {
            let batch = job.keys().fold(keyspace.batch(), |batch, key| batch.put(key, &value));
            count = batch.await?.results.len();
        }
        "transact" => {
            let transaction = job.keys().fold(client.transaction(), |all, key| all.put(&keyspace, key, &value));
            count = transaction.await?.results.len();
        }
        "interact" => count = interact(client, job).await?,
        "revoke" => {
            keyspace.revoke_lease(job.argument.parse::<LeaseId>()?).await?;
            count = job.count;
        }
        "watch" => count = watch(&keyspace, job).await?,
        "consume" => count = consume(client, job).await?,
        "snapshot" => {
            let snapshot = client.create_snapshot([job.keyspace.as_str()]).await?;
            count = usize::from(client.release_snapshot(&snapshot.id).await?);
        }
        "history" => count = keyspace.history(job.key(0)).limit(u32::try_from(job.count)?).await?.versions.len(),
        "query" => {
            for row in keyspace.query(job.argument.as_str()).await?.rows {
                let number = row.last().and_then(|last| last.as_i64()).context("the last column is no integer")?;
                count += usize::try_from(number)?;
            }
        }
        "filter" => {
            let mut rows = keyspace.scan().filter(job.argument.as_str()).await?;
            while rows.next().await?.is_some() {
                count += 1;
            }
        }
        "index" => {
            let admin = client.admin();
            admin.create_index(&job.keyspace, &job.argument, "text").await?;
            let index = admin.wait_for_index(&job.keyspace, &job.argument, |_| {}).await?;
            count = usize::try_from(index.rows_indexed)?;
        }
        "set_read" => count = keyspace.sets().get(&job.prefix).await?.values().len(),
        _ => {
            for key in job.keys() {
                count += usize::from(run_for_key(&keyspace, job, key).await?);
            }
        }
    }
    Ok(count)
}

/// Runs an operation whose requests have one key, and returns whether its result is right.
async fn run_for_key(keyspace: &Keyspace<Cp>, job: &Job, key: String) -> Result<bool> {
    let is_right = match job.operation.as_str() {
        "put" if job.is_leaderless => keyspace.leaderless().put(key, &job.value).await?.version().is_some(),
        "put" => keyspace.put(key, &job.value).await?.version().is_some(),
        "put_if_absent" => keyspace.put(key, &job.value).if_absent().await?.version().is_some(),
        "put_ttl" => keyspace.put(key, &job.value).ttl(TTL).await?.version().is_some(),
        "get" if job.is_leaderless => job.is_value_of(keyspace.leaderless().get(key).await?.entry.as_ref()),
        "get" => job.is_value_of(keyspace.get(key).await?.entry.as_ref()),
        "get_at" => job.is_value_of(keyspace.get(key).at(job.argument.parse::<ReadAt>()?).await?.entry.as_ref()),
        "delete" => keyspace.delete(key).await?.version().is_some(),
        "touch" => keyspace.touch(key, TTL).await?.found,
        "increment" if job.is_leaderless => keyspace.counters().increment(key, DELTA).await?.number == DELTA,
        "increment" => keyspace.increment(key, DELTA).await?.number == DELTA,
        "update" => keyspace.update(Update::new(key, &job.argument)).await?.version.is_some(),
        "set_add" => keyspace.sets().add(&job.prefix, key).await?.version().is_some(),
        "lease" => {
            let granted = keyspace.grant_lease(TTL).await?;
            let renewed = keyspace.keep_lease_alive(granted.id).await?;
            keyspace.revoke_lease(granted.id).await?;
            renewed.id == granted.id
        }
        "lock" => {
            let lock = keyspace.lock(key).await?;
            let token = lock.token();
            lock.release().await?;
            token > 0
        }
        other => bail!("there is no operation {other:?}"),
    };
    Ok(is_right)
}

/// Counts the entries under the job's prefix that have this value.
async fn scan(request: Scan, job: &Job, value: &[u8]) -> Result<usize> {
    let mut entries = request.prefix(&job.prefix).await?;
    let mut count = 0;
    while let Some(entry) = entries.next().await? {
        count += usize::from(entry.value == value);
    }
    Ok(count)
}

/// Reads the keys one after the other in a transaction, and replaces those that exist.
async fn interact(client: &Client, job: &Job) -> Result<usize, TxnError> {
    let transaction = client.transact(|txn| async move {
        let mut count: usize = 0;
        for key in job.keys() {
            if txn.get(&job.keyspace, &key).await?.is_some() {
                txn.put(&job.keyspace, key, &job.value);
                count += 1;
            }
        }
        Ok::<_, TxnError>(count)
    });
    transaction.await
}

/// Follows the prefix from the job's cursor, until every key has changed.
async fn watch(keyspace: &Keyspace<Cp>, job: &Job) -> Result<usize> {
    let mut events = keyspace.watch_prefix(&job.prefix).from(job.argument.parse::<Start>()?).await?;
    let mut keys = BTreeSet::new();
    while keys.len() < job.count {
        if let Event::Change(change) = events.try_next().await?.context("the watch has ended")? {
            keys.insert(change.key);
        }
    }
    Ok(keys.len())
}

/// Fetches and acknowledges batches until there was an event for every key.
async fn consume(client: &Client, job: &Job) -> Result<usize> {
    let consumer = client.consumer(&job.argument);
    let mut count = 0;
    while count < job.count {
        let Some(batch) = consumer.fetch(FETCH_WAIT).await? else { break };
        if consumer.ack(&batch.token).await? {
            count += batch.events.len();
        }
    }
    Ok(count)
}
