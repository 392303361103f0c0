//! The events `drop-keyspace`, `backup-restore` and `export-import`: `kvctl` acts on accounts of their own.
//!
//! **Invariant.** Transfers keep the accounts' total at 0, so any other total shows a torn transaction or a lost row.
//! Each also counts itself, so a count below that of the transfers acknowledged before the command shows a lost write.

use super::{Cluster, Nemesis, Observation, Outcome, count, details};
use crate::real::administrator::Administrator;
use anyhow::{Result, ensure};
use futures::future::BoxFuture;
use kvorum_client::{Client, Entry};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};
use tokio::{task::JoinSet, time::sleep};

const LEDGER: &str = "ledger";
const DROP_LEDGERS: [&str; 2] = ["ledger-kept", "ledger-dropped"];
const SHARDS: u32 = 2;
const ACCOUNTS: u32 = 8;
const TRANSFER_TASKS: usize = 3;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The key that counts the transfers, beside the debited accounts.
const COUNT: &str = "transfers";

/// A restore is first killed within this time.
const RESTORE_KILL_MS_MAX: u64 = 1_500;

/// How long transfers run before the command.
const LEAD_TIME: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LedgerCommand {
    /// Drops one of two keyspaces under transfers between them, and undoes that.
    Drop,
    /// Backs up under transfers, and restores under another name. The restore is killed once.
    Backup,
    /// Exports under transfers, and imports into another keyspace.
    Export,
}

/// One such event.
pub struct LedgerEvent {
    command: LedgerCommand,
    rng: SmallRng,
    /// The name of its file and of the keyspace that it fills.
    copy: String,
    transfers: JoinSet<()>,
    /// The highest count that a transfer was acknowledged with before the command began.
    count_before: i64,
    /// Set once the first half has succeeded.
    administrator: Option<Administrator>,
}

impl LedgerEvent {
    pub fn new(command: LedgerCommand, mut rng: SmallRng) -> Self {
        let copy = format!("copy-{}", rng.random::<u32>());
        LedgerEvent { command, rng, copy, transfers: JoinSet::new(), count_before: 0, administrator: None }
    }

    /// The keyspaces that transfers go from and to. Only a drop needs two.
    fn ledgers(&self) -> [&'static str; 2] {
        if self.command == LedgerCommand::Drop { DROP_LEDGERS } else { [LEDGER, LEDGER] }
    }

    async fn begin(&mut self, administrator: &Administrator) -> Result<()> {
        let [from, to] = self.ledgers();
        administrator.ensure_keyspace(from, SHARDS).await?;
        administrator.ensure_keyspace(to, SHARDS).await?;
        // At least one commits, so that the accounts are not empty.
        administrator.client.transaction().increment(from, "0", -1_000_000).increment(to, "1", 1_000_000).await?;
        let acknowledged = Arc::new(AtomicI64::new(0));
        for _ in 0..TRANSFER_TASKS {
            let rng = SmallRng::seed_from_u64(self.rng.random());
            self.transfers.spawn(transfer(administrator.client.clone(), [from, to], rng, acknowledged.clone()));
        }
        sleep(LEAD_TIME).await;
        self.count_before = acknowledged.load(Ordering::Relaxed);
        let copy = &self.copy;
        match self.command {
            LedgerCommand::Drop => administrator.kvctl(&format!("keyspace drop {to} --yes")).await,
            LedgerCommand::Backup => administrator.kvctl(&format!("backup create {copy} -k {LEDGER}")).await,
            LedgerCommand::Export => administrator.kvctl(&format!("-k {LEDGER} export {copy}.jsonl")).await,
        }
    }

    async fn end(&mut self, administrator: &Administrator) -> Result<()> {
        let copy = self.copy.clone();
        let [from, to] = self.ledgers();
        let checked = match self.command {
            LedgerCommand::Drop => {
                administrator.kvctl(&format!("keyspace undrop {to}")).await?;
                vec![from.to_owned(), to.to_owned()]
            }
            LedgerCommand::Backup => {
                let restore = format!("backup restore {copy} -k {LEDGER} --as {copy}");
                let lifetime = Duration::from_millis(self.rng.random_range(0..RESTORE_KILL_MS_MAX));
                // At this rate the rows alone take longer, so it is killed before its end.
                administrator.kill_kvctl_after(&format!("{restore} --rate 8B"), lifetime).await?;
                administrator.kvctl(&restore).await?;
                vec![copy.clone()]
            }
            LedgerCommand::Export => {
                administrator.ensure_keyspace(&copy, 1).await?;
                administrator.kvctl(&format!("-k {copy} import {copy}.jsonl")).await?;
                vec![copy.clone()]
            }
        };
        self.transfers.shutdown().await;
        let balances = balances(&administrator.client, &checked).await?;
        let is_intact = balances.iter().sum::<i64>() == 0 && balances.iter().any(|balance| *balance != 0);
        ensure!(is_intact, "the balances in {checked:?} are {balances:?}, whose total should be 0");
        let count = count_of(administrator.client.keyspace(&checked[0]).get(COUNT).await?.entry.as_ref());
        let before = self.count_before;
        ensure!(count >= before, "{} has {count} transfers, but {before} were acknowledged before", checked[0]);
        if self.command != LedgerCommand::Drop {
            administrator.kvctl(&format!("keyspace drop {copy} --yes")).await?;
        }
        Ok(())
    }
}

async fn transfer(client: Client, [from, to]: [&'static str; 2], mut rng: SmallRng, acknowledged: Arc<AtomicI64>) {
    loop {
        // Even and odd accounts, so that a transfer has two keys in one keyspace too.
        let debited = (2 * rng.random_range(0..ACCOUNTS / 2)).to_string();
        let credited = (2 * rng.random_range(0..ACCOUNTS / 2) + 1).to_string();
        let transfer = client.transaction().increment(from, debited, -1).increment(to, credited, 1);
        // Whatever its outcome, the total stays.
        if let Ok(done) = transfer.increment(from, COUNT, 1).timeout(TRANSFER_TIMEOUT).await {
            let count = done.results.last().and_then(|result| result.number);
            acknowledged.fetch_max(count.unwrap_or(0), Ordering::Relaxed);
        }
        sleep(Duration::from_millis(10)).await;
    }
}

fn count_of(entry: Option<&Entry>) -> i64 {
    entry.and_then(|entry| String::from_utf8_lossy(&entry.value).parse().ok()).unwrap_or(0)
}

/// Reads every account in one transaction.
async fn balances(client: &Client, keyspaces: &[String]) -> Result<Vec<i64>> {
    let mut read = client.transaction();
    for keyspace in keyspaces {
        for account in 0..ACCOUNTS {
            read = read.get(keyspace.as_str(), account.to_string());
        }
    }
    let mut balances = Vec::new();
    for entry in read.await?.results.into_iter().filter_map(|result| result.entry) {
        balances.push(String::from_utf8_lossy(&entry.value).parse()?);
    }
    Ok(balances)
}

impl Nemesis for LedgerEvent {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let administrator = Administrator::of(cluster)?;
            if let Some(why) = administrator.missing_kvctl() {
                return Ok(Outcome::Skipped(why));
            }
            let began = Box::pin(self.begin(&administrator)).await;
            if began.is_ok() {
                self.administrator = Some(administrator);
            }
            cluster.pending_ops.record_failure(&format!("{:?}", self.command).to_lowercase(), began);
            Ok(Outcome::Installed(details(&[], [("accounts", count(ACCOUNTS.into()))])))
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            if let Some(administrator) = self.administrator.take() {
                let ended = Box::pin(self.end(&administrator)).await;
                cluster.pending_ops.record_failure(&format!("{:?}", self.command).to_lowercase(), ended);
            }
            Ok(details(&[], []).into())
        })
    }
}
