//! Open-loop load: requests of one kind that arrive at a set rate, whatever becomes of earlier ones. They are counted,
//! and are part of no history.
//!
//! They come from six programs with the library's default limits. A request that finds all their callers busy is
//! dropped.
//!
//! **Invariant.** The load has a thread of its own, so that it does not delay the test network.

use super::{
    Adapters, CallError,
    adapter::{Connection, Protocol, within},
};
use anyhow::Result;
use kvorum_client::{Client, Effect, Options, Security, txn::TxnError};
use parking_lot::Mutex;
use rand::{
    RngExt as _, SeedableRng as _,
    rand_core::UnwrapErr,
    rngs::{SmallRng, SysRng},
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, sleep},
};

/// The CP keyspace and the AP keyspace under load. Scripts run in Redis database 0.
pub const LOADED_CP: &str = "loaded-cp";
pub const LOADED_AP: &str = "loaded-ap";

const PROGRAMS: usize = 6;
const CALLERS_MAX: usize = PROGRAMS * 1_024;
const REDIS_CONNECTIONS_MAX: usize = 3_072;
const KEYS: u32 = 20_000;
const TIMEOUT: Duration = Duration::from_secs(10);
const SCRIPT: &str = "redis.call('DECR', KEYS[1]) return redis.call('INCR', KEYS[2])";

/// The kind of the requests. Transactions and scripts move a unit between two keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    Puts,
    ApWrites,
    Transactions,
    /// Acquires and releases a lock that no other caller wants.
    Locks,
    Scripts,
}

/// When requests are sent.
#[derive(Clone, Copy, Debug)]
pub enum Pace {
    /// This many callers each send a request as soon as their last has ended.
    Closed(usize),
    /// Requests a second.
    Open(f64),
}

/// The requests that have ended.
#[derive(Debug, Default)]
pub struct Tally {
    /// The latency of each that succeeded.
    pub succeeded: Vec<Duration>,
    /// They failed without effect.
    pub refused: u64,
    pub unknown: u64,
    /// The error of one whose outcome is unknown, or else of any.
    pub example: String,
}

impl Tally {
    fn count(&mut self, result: Result<Duration, CallError>) {
        match result {
            Ok(latency) => self.succeeded.push(latency),
            Err(CallError { effect: Effect::None, reason }) => {
                self.refused += 1;
                if self.unknown == 0 {
                    self.example = reason;
                }
            }
            Err(CallError { reason, .. }) => {
                self.unknown += 1;
                self.example = reason;
            }
        }
    }
}

/// A running load. It ends when it is dropped.
pub struct OpenLoop {
    pace: watch::Sender<Pace>,
    tally: Arc<Mutex<Tally>>,
    thread: JoinSet<Result<()>>,
}

impl OpenLoop {
    /// Starts without requests.
    #[must_use]
    pub fn start(traffic: Traffic, endpoints: Vec<String>, security: Security, adapters: Adapters) -> Self {
        let (pace, paces) = watch::channel(Pace::Closed(0));
        let tally = Arc::<Mutex<Tally>>::default();
        let counted = tally.clone();
        let mut thread = JoinSet::new();
        thread.spawn_blocking(move || {
            let files = getrlimit(Resource::Nofile);
            setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
            tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
                let options = Options { timeout: TIMEOUT, ..Options::default() };
                let connect = |_| Client::new_secure(endpoints.clone(), options.clone(), security.clone());
                let clients = (0..PROGRAMS).map(connect).collect::<Result<_, _>>()?;
                generate(Arc::new(Programs { traffic, clients, adapters, idle: Mutex::default() }), paces, &counted)
                    .await
            })
        });
        OpenLoop { pace, tally, thread }
    }

    pub fn set_pace(&self, pace: Pace) {
        self.pace.send_replace(pace);
    }

    /// Counts the requests that end within `time`.
    ///
    /// # Errors
    /// The load could not be generated.
    pub async fn measure(&mut self, time: Duration) -> Result<Tally> {
        *self.tally.lock() = Tally::default();
        sleep(time).await;
        if let Some(ended) = self.thread.try_join_next() {
            ended??;
        }
        Ok(std::mem::take(&mut *self.tally.lock()))
    }
}

async fn generate(programs: Arc<Programs>, paces: watch::Receiver<Pace>, tally: &Mutex<Tally>) -> Result<()> {
    let callers_max = if programs.traffic == Traffic::Scripts { REDIS_CONNECTIONS_MAX } else { CALLERS_MAX };
    let mut ticks = interval(Duration::from_millis(2));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut requests = JoinSet::new();
    let mut rng = SmallRng::from_rng(&mut UnwrapErr(SysRng));
    let mut last = Instant::now();
    let mut due = 0.0;
    while paces.has_changed().is_ok() {
        tokio::select! {
            Some(ended) = requests.join_next() => tally.lock().count(ended?),
            _ = ticks.tick() => {}
        }
        while let Some(ended) = requests.try_join_next() {
            tally.lock().count(ended?);
        }
        let now = Instant::now();
        let pace = *paces.borrow();
        let arrivals = match pace {
            Pace::Closed(callers) => callers.saturating_sub(requests.len()),
            Pace::Open(rate) => {
                due += rate * (now - last).as_secs_f64();
                let whole = due.floor();
                due -= whole;
                whole as usize
            }
        };
        last = now;
        for _ in 0..arrivals.min(callers_max - requests.len()) {
            let programs = programs.clone();
            let number = rng.random();
            requests.spawn(async move { Box::pin(programs.send(number)).await.map(|()| now.elapsed()) });
        }
    }
    Ok(())
}

struct Programs {
    traffic: Traffic,
    clients: Vec<Client>,
    adapters: Adapters,
    /// Redis connections.
    idle: Mutex<Vec<Connection>>,
}

impl Programs {
    /// The random `number` selects the program and the keys.
    async fn send(&self, number: u64) -> Result<(), CallError> {
        let client = &self.clients[(number >> 48) as usize % PROGRAMS];
        let first = number as u32 % KEYS;
        let second = (first + 1 + (number >> 32) as u32 % (KEYS - 1)) % KEYS;
        let [from, to] = [first, second].map(|index| format!("account-{index}"));
        match self.traffic {
            Traffic::Puts => drop(client.keyspace(LOADED_CP).put(from, "0").await?),
            Traffic::ApWrites => drop(client.keyspace(LOADED_AP).leaderless().put(from, "0").await?),
            Traffic::Transactions => {
                let transfer = client.transaction().increment(LOADED_CP, from, -1).increment(LOADED_CP, to, 1);
                transfer.await.map_err(call_error)?;
            }
            Traffic::Locks => {
                let request = client.keyspace(LOADED_CP).lock(format!("lock-{number}")).wait(TIMEOUT);
                request.await.map_err(call_error)?.release().await.map_err(call_error)?;
            }
            Traffic::Scripts => {
                let idle = self.idle.lock().pop();
                let mut connection = match idle {
                    Some(connection) => connection,
                    None => {
                        within(TIMEOUT, Effect::None, Connection::open(&self.adapters, Protocol::Redis, number)).await?
                    }
                };
                let command = format!("EVAL \"{SCRIPT}\" 2 {from} {to}");
                let reply = within(TIMEOUT, Effect::Unknown, connection.redis(&command)).await?;
                self.idle.lock().push(connection);
                reply?;
            }
        }
        Ok(())
    }
}

#[expect(clippy::needless_pass_by_value, reason = "an argument of map_err")]
fn call_error(error: TxnError) -> CallError {
    CallError { reason: error.to_string(), effect: error.effect() }
}
