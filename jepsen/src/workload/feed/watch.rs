//! Writes and deletes keys, while each client follows them with a watch of its own.

use super::{Event, Store, Watch, map, read, read_finally, retry_finally, version_value, write};
use crate::{
    history::Value,
    workload::{Call, Caller, Workload, value_of},
};
use anyhow::Result;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::RngExt as _;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

const PREFIX: &str = "watch/";
const KEYS: u32 = 12;

/// How long a poll waits for events, and how long for its progress mark.
const POLL_TIME: Duration = Duration::from_millis(10);
const MARK_TIMEOUT: Duration = Duration::from_millis(700);

/// The watch workload.
pub struct Watches<S: Store> {
    store: S,
    /// By client, between its steps.
    watchers: Mutex<BTreeMap<u64, Watcher<S::Watch>>>,
}

struct Watcher<W> {
    session: String,
    /// `None` once it has failed, as it may when the changelog is trimmed.
    watch: Option<W>,
}

impl<S: Store> Watches<S> {
    /// Without watches; a client opens one at its first step.
    pub fn new(store: S) -> Self {
        Watches { store, watchers: Mutex::default() }
    }

    async fn open(&self, caller: &mut Caller, initial: bool) -> Watcher<S::Watch> {
        let mut watcher = Watcher { session: format!("watcher {}", caller.unique()), watch: None };
        let call = Call { value: if initial { "initial" } else { "now" }.into(), ..watcher.call("watch") };
        let opening = self.store.watch(caller, PREFIX, initial);
        let made = async {
            watcher.watch = Some(opening.await?);
            Ok((Value::Nil, None))
        };
        caller.record_with(call, made).await;
        watcher
    }
}

impl<W: Watch> Watcher<W> {
    fn call(&self, operation: &'static str) -> Call {
        Call { operation, session: Some(self.session.clone()), ..Call::default() }
    }

    /// Takes at most `events_max` events, or without a limit all up to a progress mark. Returns whether that came.
    async fn poll(&mut self, caller: &mut Caller, events_max: Option<usize>) -> bool {
        let call = self.call("poll");
        let mut is_confirmed = false;
        let Some(mut watch) = self.watch.take() else { return false };
        let made = async {
            let began = Instant::now();
            let mut events = Vec::new();
            let mut has_failed = false;
            if events_max.is_none() {
                // Marks are rounded down, and simulated time may not advance.
                sleep(Duration::from_millis(1)).await;
                watch.mark();
            }
            let deadline = began + if events_max.is_some() { POLL_TIME } else { MARK_TIMEOUT };
            while !is_confirmed && !has_failed && Some(events.len()) != events_max {
                match timeout_at(deadline, watch.next()).await {
                    Ok(Ok(Event::Change { key, kind, version, value })) => {
                        let value = value.map(|value| value_of(&value)).unwrap_or_default();
                        events.push(Value::List(vec![
                            value_of(&key),
                            Value::Text(kind),
                            version_value(version),
                            value,
                        ]));
                    }
                    Ok(Ok(Event::Progress(instant))) => is_confirmed = instant > began,
                    Ok(Err(failed)) if events.is_empty() => return Err(failed),
                    Ok(Err(_)) => has_failed = true,
                    Err(_) => break,
                }
            }
            self.watch = if has_failed { None } else { Some(watch) };
            Ok((map([("events", Value::List(events)), ("confirmed", Value::Bool(is_confirmed))]), None))
        };
        caller.record_with(call, made).await;
        is_confirmed
    }
}

impl<S: Store> Workload for Watches<S> {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.store.prepare(caller))
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let kept = self.watchers.lock().remove(&caller.number);
            let key = format!("{PREFIX}{}", caller.rng.random_range(0..KEYS));
            let initial = caller.rng.random();
            let mut watcher = match kept {
                Some(watcher) if watcher.watch.is_some() && !caller.rng.random_ratio(1, 200) => watcher,
                _ => self.open(caller, initial).await,
            };
            match caller.rng.random_range(0..20) {
                0..11 => write(&self.store, caller, &key, |value| value.to_string()).await,
                11 => drop(read(&self.store, caller, &key).await),
                12..14 => drop(watcher.poll(caller, None).await),
                choice => {
                    let events_max = caller.rng.random_range(1..12);
                    watcher.poll(caller, Some(events_max)).await;
                    if let (14, Some(watch)) = (choice, &mut watcher.watch) {
                        watch.reopen().await;
                    }
                }
            }
            self.watchers.lock().insert(caller.number, watcher);
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let watchers = std::mem::take(&mut *self.watchers.lock());
            for mut watcher in watchers.into_values() {
                // Reads between two confirmed polls must equal what the watcher holds.
                for is_last in [false, true] {
                    let began = Instant::now();
                    while !watcher.poll(caller, None).await {
                        retry_finally(began, &format!("a progress mark of {}", watcher.session)).await?;
                        if watcher.watch.is_none() {
                            watcher = self.open(caller, true).await;
                        }
                    }
                    if !is_last {
                        read_finally(&self.store, caller, (0..KEYS).map(|key| format!("{PREFIX}{key}"))).await?;
                    }
                }
            }
            Ok(())
        })
    }
}
