//! Benchmark workloads: operation mixes (including YCSB), key distributions, value sizes and consistency levels.
//!
//! **Invariant.** A workload requests the same keys with the same probabilities from every driver: each client has its
//! own random generator, seeded with its number.
//!
//! Each repetition inserts the same keys again, which all these systems handle like a put.

use crate::drivers::key;
use anyhow::{Result, bail};
use clap::ValueEnum;
use kvorum_api::{Sharding, limits::VALUE_BYTES_DEFAULT};
use serde::{Deserialize, Serialize};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// The longest scan. Lengths are drawn from 1 up to this, as in YCSB.
const SCAN_MAX: u64 = 100;

/// How skewed `zipf` and `latest` are: YCSB's constant.
const ZIPF: f64 = 0.99;

/// An operation type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Overwrites an existing key.
    Put,
    /// Reads an existing key.
    Get,
    /// Writes a key after all existing ones.
    Insert,
    /// Reads up to [`SCAN_MAX`] entries in key order.
    Scan,
    /// Reads a key, then stores a value under it.
    ReadThenPut,
    /// One transaction that writes two keys if both exist. With an even number of shards they lie in different ones.
    Transfer,
    /// An interactive transaction that reads two keys and exchanges their values, retried until it commits.
    Swap,
    /// A write that only the Redis protocol has.
    Redis(RedisWrite),
}

/// A write through the Redis protocol. Each kind has keys of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RedisWrite {
    /// Sets one of the few fields of a hash.
    Hset,
    /// Pushes an element onto a list.
    Lpush,
    /// Runs the script of a fixed-window rate limiter.
    RateLimit,
}

/// The key distribution.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Distribution {
    /// Every key is equally likely.
    Uniform,
    /// A few popular keys, scattered over the key space.
    Zipf,
    /// Zipf-distributed, favouring the newest keys.
    Latest,
    /// Always the same key.
    Hot,
}

/// A named operation mix.
#[derive(Debug, PartialEq)]
pub struct Mix {
    pub name: &'static str,
    /// Operations and their shares, in percent.
    pub mix: &'static [(Operation, u64)],
    /// The default key distribution.
    pub distribution: Distribution,
}

/// All operation mixes.
pub const MIXES: [Mix; 14] = [
    Mix { name: "put", mix: &[(Operation::Put, 100)], distribution: Distribution::Uniform },
    Mix { name: "get", mix: &[(Operation::Get, 100)], distribution: Distribution::Uniform },
    Mix { name: "scan", mix: &[(Operation::Scan, 100)], distribution: Distribution::Uniform },
    Mix { name: "ycsb-a", mix: &[(Operation::Get, 50), (Operation::Put, 50)], distribution: Distribution::Zipf },
    Mix { name: "ycsb-b", mix: &[(Operation::Get, 95), (Operation::Put, 5)], distribution: Distribution::Zipf },
    Mix { name: "ycsb-c", mix: &[(Operation::Get, 100)], distribution: Distribution::Zipf },
    Mix { name: "ycsb-d", mix: &[(Operation::Get, 95), (Operation::Insert, 5)], distribution: Distribution::Latest },
    Mix { name: "ycsb-e", mix: &[(Operation::Scan, 95), (Operation::Insert, 5)], distribution: Distribution::Zipf },
    Mix {
        name: "ycsb-f",
        mix: &[(Operation::Get, 50), (Operation::ReadThenPut, 50)],
        distribution: Distribution::Zipf,
    },
    Mix { name: "transfer", mix: &[(Operation::Transfer, 100)], distribution: Distribution::Uniform },
    Mix { name: "swap", mix: &[(Operation::Swap, 100)], distribution: Distribution::Uniform },
    Mix { name: "hset", mix: &[(Operation::Redis(RedisWrite::Hset), 100)], distribution: Distribution::Uniform },
    Mix { name: "lpush", mix: &[(Operation::Redis(RedisWrite::Lpush), 100)], distribution: Distribution::Uniform },
    Mix {
        name: "rate-limit",
        mix: &[(Operation::Redis(RedisWrite::RateLimit), 100)],
        distribution: Distribution::Uniform,
    },
];

impl Mix {
    /// Looks up a mix by name.
    pub fn parse(name: &str) -> Result<&'static Mix> {
        match MIXES.iter().find(|kind| kind.name == name) {
            Some(kind) => Ok(kind),
            None => bail!("there is no workload {name:?}: {}", MIXES.each_ref().map(|kind| kind.name).join(", ")),
        }
    }

    /// Whether the mix contains `operation`.
    pub fn includes(&self, operation: Operation) -> bool {
        self.mix.iter().any(|(known, _)| *known == operation)
    }

    /// Whether the mix contains only `operation`.
    pub fn is_only(&self, operation: Operation) -> bool {
        self.mix.iter().all(|(known, _)| *known == operation)
    }
}

/// The read consistency level. For AP keyspaces it also sets the write acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// The newest acknowledged write.
    Linearizable,
    /// Nothing older than what this client has seen.
    Session,
    /// At most 200 ms old.
    Bounded,
    /// The local state of the replica that is contacted.
    Local,
    /// One replica (AP).
    One,
    /// A majority of replicas (AP).
    Quorum,
    /// Every replica (AP).
    All,
}

impl Level {
    /// The level's name in requests and reports.
    pub fn name(self) -> &'static str {
        match self {
            Level::Linearizable => "linearizable",
            Level::Session => "session",
            Level::Bounded => "bounded",
            Level::Local => "local",
            Level::One => "one",
            Level::Quorum => "quorum",
            Level::All => "all",
        }
    }
}

/// The requests that a benchmark case sends.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    pub kind: &'static Mix,
    pub distribution: Distribution,
    /// The number of distinct keys, all preloaded before the measurement.
    pub keys: u64,
    /// The value size in bytes.
    pub value_bytes: usize,
    /// Keys per request.
    pub batch: usize,
    /// `None`: the strongest that the driver has.
    pub level: Option<Level>,
}

impl Workload {
    /// The defaults: 10,000 keys, 256-byte values, one key per request.
    pub fn plain(name: &str) -> Result<Self> {
        let kind = Mix::parse(name)?;
        let distribution = kind.distribution;
        Ok(Workload { kind, distribution, keys: 10_000, value_bytes: 256, batch: 1, level: None })
    }

    /// Validates the sizes.
    pub fn check(&self) -> Result<()> {
        if !(1..=1 << 32).contains(&self.keys) {
            bail!("{} keys: 1 to {}", self.keys, 1_u64 << 32);
        }
        if self.value_bytes > VALUE_BYTES_DEFAULT {
            bail!("values of {} bytes: at most {VALUE_BYTES_DEFAULT}", self.value_bytes);
        }
        if !(1..=128).contains(&self.batch) {
            bail!("a batch of {}: 1 to 128 (etcd takes no more in one transaction)", self.batch);
        }
        let is_transaction = self.kind.includes(Operation::Transfer) || self.kind.includes(Operation::Swap);
        if is_transaction && (self.keys < 2 || self.batch > 1 || self.level.is_some()) {
            bail!("{} is a transaction on two keys: give at least 2 keys, no batch and no level", self.kind.name);
        }
        Ok(())
    }
}

/// One request, whatever the protocol. Keys are numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Put(Vec<u64>),
    Get(Vec<u64>),
    ReadThenPut(Vec<u64>),
    Transfer([u64; 2]),
    Swap([u64; 2]),
    Redis(RedisWrite, Vec<u64>),
    /// Up to `limit` entries starting at key `from`.
    Scan {
        from: u64,
        limit: u64,
    },
}

impl Request {
    /// The operations that this request counts as: one per key, and one for a scan or a transaction.
    pub fn operations(&self) -> u64 {
        match self {
            Request::Put(keys) | Request::Get(keys) | Request::ReadThenPut(keys) | Request::Redis(_, keys) => {
                keys.len() as u64
            }
            Request::Scan { .. } | Request::Transfer(_) | Request::Swap(_) => 1,
        }
    }

    /// The number of its operations that write.
    pub fn writes(&self) -> u64 {
        match self {
            Request::Put(keys) | Request::ReadThenPut(keys) | Request::Redis(_, keys) => keys.len() as u64,
            Request::Transfer(_) | Request::Swap(_) => 1,
            Request::Get(_) | Request::Scan { .. } => 0,
        }
    }
}

/// Generates one client's requests.
#[derive(Clone)]
pub struct RequestGenerator {
    workload: Workload,
    zipf: Zipf,
    rng: Rng,
    /// The number of keys that exist or are being inserted, shared by all clients.
    inserted: Arc<AtomicU64>,
    /// How many of the newest keys may still be in flight.
    in_flight_max: u64,
}

impl RequestGenerator {
    /// The generator of client 0. Use [`RequestGenerator::of_client`] for the others.
    pub fn new(workload: Workload, clients: usize) -> Self {
        let is_skewed = matches!(workload.distribution, Distribution::Zipf | Distribution::Latest);
        RequestGenerator {
            workload,
            zipf: Zipf::new(if is_skewed { workload.keys } else { 1 }),
            rng: Rng::new(0),
            inserted: Arc::new(AtomicU64::new(workload.keys)),
            in_flight_max: (clients * workload.batch) as u64,
        }
    }

    /// The generator of client `number`, with its own seed.
    pub fn of_client(&self, number: usize) -> Self {
        RequestGenerator { rng: Rng::new(number as u64), ..self.clone() }
    }

    /// The next request.
    pub fn next(&mut self) -> Request {
        let mut drawn = self.rng.below(100);
        let chosen = self.workload.kind.mix.iter().find(|(_, share)| {
            let is_it = drawn < *share;
            drawn = drawn.saturating_sub(*share);
            is_it
        });
        let batch = 0..self.workload.batch;
        match chosen.expect("shares add up to 100").0 {
            Operation::Put => Request::Put(batch.map(|_| self.key()).collect()),
            Operation::Insert => Request::Put(batch.map(|_| self.inserted.fetch_add(1, Ordering::Relaxed)).collect()),
            Operation::Get => Request::Get(batch.map(|_| self.key()).collect()),
            Operation::ReadThenPut => Request::ReadThenPut(batch.map(|_| self.key()).collect()),
            Operation::Scan => Request::Scan { from: self.key(), limit: 1 + self.rng.below(SCAN_MAX) },
            Operation::Transfer => Request::Transfer(self.pair(is_in_upper_half)),
            Operation::Swap => Request::Swap(self.pair(|number| number)),
            Operation::Redis(write) => Request::Redis(write, batch.map(|_| self.key()).collect()),
        }
    }

    /// Two different keys, of different classes if there is more than one.
    fn pair<T: PartialEq>(&mut self, class_of: fn(u64) -> T) -> [u64; 2] {
        let first = self.key();
        let drawn = self.key();
        let keys = self.workload.keys;
        let class = class_of(first);
        let second = (drawn..drawn + keys).map(|number| number % keys).find(|number| class_of(*number) != class);
        [first, second.unwrap_or((first + 1) % keys)]
    }

    fn key(&mut self) -> u64 {
        let keys = self.workload.keys;
        match self.workload.distribution {
            Distribution::Uniform => self.rng.below(keys),
            Distribution::Hot => keys / 2,
            // Scramble the rank so that popular keys are not adjacent.
            Distribution::Zipf => scramble(self.zipf.rank(self.rng.fraction())) % keys,
            Distribution::Latest => {
                let newest = self.inserted.load(Ordering::Relaxed).saturating_sub(self.in_flight_max).max(1);
                newest.saturating_sub(1 + self.zipf.rank(self.rng.fraction()))
            }
        }
    }
}

/// Whether a key lies in the upper half of the shards of a hash-sharded keyspace.
fn is_in_upper_half(number: u64) -> bool {
    Sharding::Hash.placement_key(&key(number))[0] >= 0x80
}

/// A bijective 64-bit mixer (the finalizer of splitmix64).
fn scramble(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// Ranks by Zipf's law, as YCSB draws them: Gray et al., "Quickly generating billion-record synthetic databases".
#[derive(Clone, Copy)]
struct Zipf {
    count: f64,
    zeta: f64,
    eta: f64,
}

impl Zipf {
    fn new(count: u64) -> Self {
        let zeta = |count: u64| (1..=count).map(|rank| (rank as f64).powf(-ZIPF)).sum::<f64>();
        let of_two = zeta(2);
        let of_all = zeta(count);
        let eta = (1.0 - (2.0 / count as f64).powf(1.0 - ZIPF)) / (1.0 - of_two / of_all);
        Zipf { count: count as f64, zeta: of_all, eta }
    }

    /// The zero-based rank at cumulative probability `share`.
    fn rank(self, share: f64) -> u64 {
        let scaled = share * self.zeta;
        if scaled < 1.0 {
            return 0;
        }
        if scaled < 1.0 + 0.5_f64.powf(ZIPF) {
            return 1;
        }
        let rank = self.count * (self.eta * share - self.eta + 1.0).powf(1.0 / (1.0 - ZIPF));
        rank.min(self.count - 1.0) as u64
    }
}

/// A xorshift64* random generator, cheap enough for each client to have its own.
#[derive(Clone)]
pub struct Rng(u64);

impl Rng {
    pub fn new(seed: u64) -> Self {
        Rng(scramble(seed.wrapping_add(0x9e37_79b9_7f4a_7c15)) | 1)
    }

    /// A number below `end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.next() % end.max(1)
    }

    /// A number in `[0, 1)`.
    pub fn fraction(&mut self) -> f64 {
        self.next() as f64 / (1_u64 << 53) as f64
    }

    /// 53 bits.
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 11
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workload(name: &str) -> Workload {
        let kind = Mix::parse(name).unwrap();
        Workload { kind, distribution: kind.distribution, keys: 1_000, value_bytes: 1, batch: 1, level: None }
    }

    #[test]
    fn mix_shares_sum_to_100_and_unknown_mix_lists_the_known_ones() {
        for kind in &MIXES {
            assert_eq!(kind.mix.iter().map(|(_, share)| share).sum::<u64>(), 100, "{}", kind.name);
        }
        let error = Mix::parse("ycsb-z").unwrap_err().to_string();
        assert!(error.contains("\"ycsb-z\"") && error.contains("ycsb-a, ycsb-b"), "{error}");
    }

    #[test]
    fn requests_follow_the_mix_shares() {
        let mut generator = RequestGenerator::new(workload("ycsb-b"), 1);
        let requests: Vec<Request> = (0..10_000).map(|_| generator.next()).collect();
        let puts = requests.iter().filter(|request| matches!(request, Request::Put(_))).count();
        assert!((350..650).contains(&puts), "{puts} of 10,000 is not about 5 %");
    }

    #[test]
    fn transfer_spans_two_shards_and_swap_two_keys() {
        let shards = kvorum_api::PlacementRange::of_hashes(2);
        let is_in_first = |number| shards[0].contains(&Sharding::Hash.placement_key(&key(number)));
        let mut transfers = RequestGenerator::new(workload("transfer"), 1);
        let mut swaps = RequestGenerator::new(Workload { keys: 2, ..workload("swap") }, 1);
        for _ in 0..100 {
            assert!(matches!(transfers.next(), Request::Transfer([from, to]) if is_in_first(from) != is_in_first(to)));
            assert!(matches!(swaps.next(), Request::Swap([0, 1] | [1, 0])));
        }
        assert!(Workload { keys: 1, ..workload("swap") }.check().unwrap_err().to_string().contains("at least 2 keys"));
    }

    #[test]
    fn zipf_is_skewed_and_uniform_is_not() {
        let most = |distribution| {
            let mut generator = RequestGenerator::new(Workload { distribution, ..workload("get") }, 1);
            let mut counts = vec![0; 1_000];
            for _ in 0..20_000 {
                counts[generator.key() as usize] += 1;
            }
            counts.into_iter().max().unwrap()
        };
        // 1 / zeta(1,000) = 13 % of all draws are of the first rank.
        let zipf = most(Distribution::Zipf);
        let uniform = most(Distribution::Uniform);
        assert!((2_000..3_500).contains(&zipf) && uniform < 60, "{zipf} and {uniform}");
        assert_eq!(most(Distribution::Hot), 20_000);
    }

    #[test]
    fn latest_reads_recent_keys_and_inserts_are_new() {
        let mut generator = RequestGenerator::new(workload("ycsb-d"), 4);
        let mut newest = 1_000;
        let mut reads = 0;
        for _ in 0..2_000 {
            match generator.next() {
                Request::Put(keys) => {
                    assert_eq!(keys, [newest]);
                    newest += 1;
                }
                Request::Get(keys) => {
                    assert!(keys[0] < newest - 4, "{keys:?} may not be there yet");
                    reads += u64::from(keys[0] + 100 > newest);
                }
                other => panic!("{other:?} is not in the mix"),
            }
        }
        assert!(reads > 800, "{reads} reads were of the newest hundred");
    }
}
