//! `kvquery`: the timed client of `benches/queries.py` and `lookups.py`. Each run prints one line of JSON.

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use futures::{StreamExt as _, stream::FuturesUnordered};
use hdrhistogram::Histogram;
use kvorum_client::{Client, ClientError, Cp, Keyspace, Options};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{collections::BTreeMap, io::Write as _, time::Duration};
use tokio::time::{Instant, interval};

/// Puts in flight; a node that cannot keep up shows as a lower rate.
const IN_FLIGHT_MAX: usize = 900;

/// Distinct keys that the puts overwrite.
const KEYS: u64 = 100_000;

#[derive(Parser)]
struct Arguments {
    #[arg(long, value_delimiter = ',')]
    endpoints: Vec<String>,
    #[arg(long)]
    keyspace: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Times the group-by on the nodes
    Aggregate { repeats: usize },
    /// Times the same group-by as a scan that the client adds up
    ClientSum { repeats: usize },
    /// Times gets, and queries by key and by `email`, in turn, over the users that `lookups.py` has loaded
    Lookup { users: u64, repeats: u64 },
    /// Puts flights at a fixed rate
    Put {
        rate: u64,
        seconds: u64,
        /// Meanwhile run the group-by over this keyspace without pause
        #[arg(long)]
        query: Option<String>,
    },
}

/// For each carrier: flights, and their mean delay.
type Groups = BTreeMap<String, (i64, Option<f64>)>;

async fn aggregate(keyspace: &Keyspace<Cp>) -> anyhow::Result<(Groups, String)> {
    let answer = keyspace.aggregate("count(), avg(dep_delay)").group_by("carrier").await?;
    let groups = answer.rows.iter().map(|row| Some((row[0].as_str()?.to_owned(), (row[1].as_i64()?, row[2].as_f64()))));
    let source = if answer.shards.iter().all(|shard| shard.source == "mirror") { "mirror" } else { "scan" };
    Ok((groups.collect::<Option<_>>().context("a row has no carrier")?, source.to_owned()))
}

/// As a careful application would do it: only the two fields are decoded, without allocating.
async fn client_sum(keyspace: &Keyspace<Cp>) -> anyhow::Result<(Groups, String)> {
    #[derive(Deserialize)]
    struct Flight<'a> {
        carrier: &'a str,
        dep_delay: Option<i64>,
    }
    let mut scan = keyspace.scan().await?;
    let mut totals = BTreeMap::<String, [i64; 3]>::new();
    while let Some(entry) = scan.next().await? {
        let Flight { carrier, dep_delay } = serde_json::from_slice(&entry.value)?;
        if !totals.contains_key(carrier) {
            totals.insert(carrier.to_owned(), [0; 3]);
        }
        let [flights, delays, sum] = totals.get_mut(carrier).context("it was inserted")?;
        *flights += 1;
        *delays += i64::from(dep_delay.is_some());
        *sum += dep_delay.unwrap_or(0);
    }
    let finish = |[flights, delays, sum]: [i64; 3]| (flights, (delays > 0).then(|| sum as f64 / delays as f64));
    Ok((totals.into_iter().map(|(carrier, totals)| (carrier, finish(totals))).collect(), "client".to_owned()))
}

async fn time(repeats: usize, run: impl AsyncFn() -> anyhow::Result<(Groups, String)>) -> anyhow::Result<Value> {
    // The first run connects and wakes the shards.
    let (groups, source) = run().await?;
    let mut seconds = Vec::new();
    for _ in 0..repeats {
        let started = Instant::now();
        run().await?;
        seconds.push(started.elapsed().as_secs_f64());
    }
    Ok(json!({ "seconds": seconds, "groups": groups, "source": source }))
}

/// The seconds of a query that must find exactly this user.
async fn time_lookup(keyspace: &Keyspace<Cp>, condition: String, user: u64) -> anyhow::Result<f64> {
    let started = Instant::now();
    let answer = keyspace.query(format!("SELECT id, email, carrier WHERE {condition}")).await?;
    let seconds = started.elapsed().as_secs_f64();
    let is_found = answer.rows.len() == 1 && answer.rows[0][0].as_i64() == Some(user as i64);
    anyhow::ensure!(is_found, "{condition} gave {:?}", answer.rows);
    Ok(seconds)
}

/// Each call reads another user, so that none finds its row cached by the call before.
async fn lookup(keyspace: &Keyspace<Cp>, users: u64, repeats: u64) -> anyhow::Result<Value> {
    let user = |call: u64| call.wrapping_mul(2_654_435_761) % users.max(1);
    let mut gets = Vec::new();
    let mut by_key = Vec::new();
    let mut by_index = Vec::new();
    for repeat in 0..repeats {
        let started = Instant::now();
        keyspace.get(format!("user/{}", user(3 * repeat))).await?;
        gets.push(started.elapsed().as_secs_f64());
        let second = user(3 * repeat + 1);
        by_key.push(time_lookup(keyspace, format!("_key = 'user/{second}'"), second).await?);
        let third = user(3 * repeat + 2);
        by_index.push(time_lookup(keyspace, format!("email = 'user{third}@example.com'"), third).await?);
    }
    Ok(json!({ "get": gets, "key": by_key, "index": by_index }))
}

fn flight(n: u64) -> (String, String) {
    let id = n.wrapping_mul(7_919) % KEYS;
    let carrier = ["UA", "B6", "EV", "DL", "AA"][(n % 5) as usize];
    let month = 1 + id % 12;
    let day = 1 + id % 28;
    let hour = 5 + id % 18;
    let minute = id % 60;
    let delay = n % 200;
    let time_hour = format!("2014-{month:02}-{day:02}T{hour:02}:00:00Z");
    let time = hour * 100 + minute;
    let tail = n % 4_000;
    let distance = 200 + n % 2_000;
    let value = format!(
        r#"{{"year":2014,"month":{month},"day":{day},"dep_time":{time},"sched_dep_time":{time},"dep_delay":{delay},"arr_time":{time},"sched_arr_time":{time},"arr_delay":{delay},"carrier":"{carrier}","flight":{id},"tailnum":"N{tail}","origin":"EWR","dest":"IAH","air_time":{delay},"distance":{distance},"hour":{hour},"minute":{minute},"time_hour":"{time_hour}"}}"#
    );
    (format!("{time_hour}/XX{id}/EWR"), value)
}

fn record(micros: &mut Histogram<u64>, latency: Result<Duration, ClientError>) -> anyhow::Result<()> {
    Ok(micros.record(latency?.as_micros() as u64)?)
}

/// Open loop: a latency counts from the moment at which the put was due.
async fn put(keyspace: &Keyspace<Cp>, rate: u64, seconds: u64) -> anyhow::Result<Value> {
    keyspace.put("warm-up", flight(0).1).await?;
    let mut ticks = interval(Duration::from_millis(1));
    let mut pending = FuturesUnordered::new();
    let started = Instant::now();
    let total = rate * seconds;
    let mut sent = 0;
    let mut micros = Histogram::<u64>::new(3)?;
    while sent < total || !pending.is_empty() {
        tokio::select! {
            biased;
            Some(latency) = pending.next() => record(&mut micros, latency)?,
            _ = ticks.tick() => loop {
                let due = started + Duration::from_secs_f64(sent as f64 / rate as f64);
                if sent == total || due > Instant::now() || pending.len() == IN_FLIGHT_MAX {
                    break;
                }
                let (key, value) = flight(sent);
                pending.push(async move { keyspace.put(key, value).await.map(|_| due.elapsed()) });
                sent += 1;
            },
        }
    }
    let rate = total as f64 / started.elapsed().as_secs_f64();
    let p99 = micros.value_at_quantile(0.99) as f64 / 1e6;
    Ok(json!({ "puts": total, "rate": rate, "p99": p99 }))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let Arguments { endpoints, keyspace, command } = Arguments::parse();
    let options = Options { timeout: Duration::from_secs(60), ..Options::default() };
    let client = Client::connect(endpoints, options).await?;
    let keyspace = client.keyspace(&keyspace);
    let result = match command {
        Command::Aggregate { repeats } => time(repeats, async || aggregate(&keyspace).await).await?,
        Command::ClientSum { repeats } => time(repeats, async || client_sum(&keyspace).await).await?,
        Command::Lookup { users, repeats } => lookup(&keyspace, users, repeats).await?,
        Command::Put { rate, seconds, query } => {
            let queries = async {
                let Some(queried) = query.map(|name| client.keyspace(&name)) else {
                    return std::future::pending().await;
                };
                loop {
                    if let Err(error) = aggregate(&queried).await {
                        return error;
                    }
                }
            };
            tokio::select! {
                biased;
                result = put(&keyspace, rate, seconds) => result?,
                error = queries => return Err(error),
            }
        }
    };
    Ok(writeln!(std::io::stdout(), "{result}")?)
}
