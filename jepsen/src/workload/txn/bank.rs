//! The `bank` workload: transfers between accounts in several shards, and reads of all of them.

use super::{
    Client as _, GROUP_KEYS, Key, Op, Step, Store, group,
    steps::{Way, read_all},
};
use crate::{
    history::Value,
    workload::{
        Call, Caller, Workload,
        feed::{map, retry_finally},
        value_of,
    },
};
use anyhow::Result;
use futures::future::BoxFuture;
use rand::RngExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;

const OPENING_BALANCE: i64 = 50;
const AMOUNT_MAX: i64 = 20;

/// The bank workload.
pub struct Bank<S> {
    store: S,
    accounts: Vec<Key>,
    /// Whether the accounts are known to exist.
    is_open: AtomicBool,
}

impl<S: Store> Bank<S> {
    /// A bank whose accounts the first operation opens.
    pub fn new(store: S) -> Self {
        Bank { store, accounts: group("bank", 0), is_open: AtomicBool::new(false) }
    }

    fn balances(&self, values: impl IntoIterator<Item = Value>) -> Value {
        Value::Map(self.accounts.iter().map(|key| key.name.clone()).zip(values).collect())
    }

    /// Opens the accounts if necessary, and returns whether they exist.
    async fn open(&self, caller: &mut Caller) -> bool {
        if !self.is_open.load(Ordering::Relaxed) {
            let open = |key: &Key| Op::Swap(key.clone(), None, OPENING_BALANCE.to_string());
            let client = self.store.client(caller);
            let ops = Vec::from_iter(self.accounts.iter().map(open));
            let value = self.balances(std::iter::repeat(OPENING_BALANCE.into()));
            // A failed condition means that another attempt has opened them.
            let made = async { client.execute(&ops).await.map(|_| Some(Value::Nil)) };
            let call = Call { operation: "init", value, is_write: true, ..Call::default() };
            self.is_open.fetch_or(caller.record_conditional(call, made).await.is_some(), Ordering::Relaxed);
        }
        self.is_open.load(Ordering::Relaxed)
    }

    async fn transfer(&self, caller: &mut Caller) {
        let from = caller.rng.random_range(0..GROUP_KEYS);
        let amount = caller.rng.random_range(1..=AMOUNT_MAX);
        let to = (from + caller.rng.random_range(1..GROUP_KEYS)) % GROUP_KEYS;
        let from = &self.accounts[from];
        let to = &self.accounts[to];
        let value =
            map([("from", from.name.as_str().into()), ("to", to.name.as_str().into()), ("amount", amount.into())]);
        let steps = [Step::Add(from.clone(), -amount), Step::Add(to.clone(), amount)];
        let client = self.store.client(caller);
        let way = Way::draw(&steps, &mut caller.rng);
        let made = async { Ok(way.run(&client, &steps).await?.map(|_| Value::Nil)) };
        caller.record_conditional(Call { operation: "transfer", value, is_write: true, ..Call::default() }, made).await;
    }

    /// Returns whether it was answered.
    async fn read(&self, caller: &mut Caller) -> bool {
        let steps = read_all(&self.accounts, &mut caller.rng);
        let client = self.store.client(caller);
        let way = Way::draw(&steps, &mut caller.rng);
        let decode = |stored: Option<String>| stored.map(|stored| value_of(stored.as_bytes())).unwrap_or_default();
        let made = async { Ok(way.run(&client, &steps).await?.map(|it| self.balances(it.into_iter().map(decode)))) };
        caller.record_conditional(Call { operation: "read", ..Call::default() }, made).await.is_some()
    }
}

impl<S: Store> Workload for Bank<S> {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.store.prepare(caller))
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if !self.open(caller).await {
                return;
            }
            if caller.rng.random_ratio(2, 3) {
                self.transfer(caller).await;
            } else {
                self.read(caller).await;
            }
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let began = Instant::now();
            while !(self.open(caller).await && self.read(caller).await) {
                retry_finally(began, "the read of all accounts").await?;
            }
            self.store.wait_until_resolved(caller).await
        })
    }
}
