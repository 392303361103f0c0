//! The keys of a ticket lock, and the steps of the recipe over them.
//!
//! ```text
//!   NAME/next             the last ticket that was taken
//!   NAME/queue/<ticket>   exists while that client waits or holds the lock; attached to its lease
//!   NAME/holder           the last ticket that acquired the lock
//! ```
//!
//! Each is flagged as a lock's by a reserved time of expiry, so that queries leave it out.
//!
//! Users can delete or restore these keys, so a holder also claims the name in the lease table, where they cannot.
//!
//! **Invariant.** A ticket becomes the holder only under its claim, while its queue key exists, and if `holder` is no
//! higher. The first ticket of an empty queue is at least the time of its claim, so tickets grow even without the keys.

use super::{Leader, LeaseId, Txn, TxnError, rpc};
use crate::{
    Client, Condition, Cp, Entry, FailureKind, IntoBytes, Keyspace, Put,
    kv::{
        reply::{unexpected_response, version_from},
        write::with_timeout,
    },
    retry::RetryPolicy,
    watch::{Event, WatchError, WatchStream},
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kvorum_api::{Expiry, ReadLevel, Refused, Stamp, Version, proto};
use std::{ops::RangeInclusive, time::Duration};
use tokio::time::{sleep, timeout};

/// Up to this many tickets are looked up by key. More are scanned, which reads all of a hash-sharded keyspace.
const LOOKUPS_MAX: u64 = 10_000;

/// Tickets that are looked up at once. The first batch is one, since the nearest is usually there.
const LOOKUP_BATCH_MAX: u64 = 256;

/// The queue key of a ticket. Padded, so that a scan lists the waiters in order. Public for `kvd` only.
#[doc(hidden)]
#[must_use]
pub fn queue_key(name: &[u8], ticket: u64) -> Bytes {
    [name, format!("/queue/{ticket:020}").as_bytes()].concat().into()
}

/// The reverse of `queue_key`; `None` for any other key. Public for `kvd` only.
#[doc(hidden)]
#[must_use]
pub fn ticket_of(name: &[u8], key: &[u8]) -> Option<u64> {
    let digits = key.strip_prefix(name)?.strip_prefix(b"/queue/")?;
    let ticket = str::from_utf8(digits).ok()?.parse().ok()?;
    if queue_key(name, ticket) == key { Some(ticket) } else { None }
}

/// The answer to a claim.
pub(super) enum Claim {
    Granted(Stamp),
    Busy,
}

/// `next` or `holder`, as it was read.
#[derive(Clone, Copy, Debug)]
struct Counter {
    /// 0 if the key is absent.
    value: u64,
    version: Option<Version>,
}

impl Counter {
    fn is_unchanged(self) -> Condition {
        self.version.map_or(Condition::Absent, Condition::Version)
    }
}

/// What a newcomer finds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Survey {
    next: Counter,
    holder: Counter,
    /// The highest ticket whose queue key exists.
    pub(super) live: Option<u64>,
}

impl Survey {
    fn last_ticket(&self) -> u64 {
        self.next.value.max(self.holder.value)
    }

    /// A ticket from which the numbers go on, if others are using the lock: a live one, or one that a rival has taken
    /// from the clock since `earlier`. A client that is slower than the holders may never see a live ticket.
    pub(super) fn ticket_in_use(&self, earlier: Option<(Survey, Stamp)>) -> Option<u64> {
        let next = self.next.value;
        let is_new = |(survey, at): (Survey, Stamp)| next > survey.next.value && next >= microseconds(at);
        if self.live.is_none() && earlier.is_some_and(is_new) { Some(next) } else { self.live }
    }
}

/// A ticket that holds the lock, and the version of its queue key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ownership {
    pub(super) ticket: u64,
    pub(super) version: Version,
}

/// The keys of one lock.
#[derive(Clone, Debug)]
pub(super) struct Queue {
    pub(super) keyspace: Keyspace<Cp>,
    pub(super) name: Bytes,
}

impl Queue {
    pub(super) fn new(keyspace: &Keyspace<Cp>, name: impl IntoBytes) -> Self {
        Queue { keyspace: keyspace.clone().with_level(ReadLevel::Linearizable), name: name.into_bytes() }
    }

    pub(super) fn key(&self, suffix: &str) -> Bytes {
        [&self.name[..], b"/", suffix.as_bytes()].concat().into()
    }

    pub(super) fn ticket_key(&self, ticket: u64) -> Bytes {
        queue_key(&self.name, ticket)
    }

    pub(super) fn client(&self) -> Client {
        Client { inner: self.keyspace.read_context().inner }
    }

    fn number(&self, suffix: &str, value: Option<&Bytes>) -> Result<u64, TxnError> {
        let Some(value) = value else { return Ok(0) };
        let number = str::from_utf8(value).ok().and_then(|text| text.parse().ok());
        number.filter(|number| *number < u64::MAX).ok_or_else(|| {
            let key = self.key(suffix);
            let problem = format!("the key \"{}\" holds other data: choose another name", key.escape_ascii());
            Refused::Malformed { field: "name", problem }.into()
        })
    }

    async fn counter(&self, suffix: &str) -> Result<Counter, TxnError> {
        let entry = self.keyspace.get(self.key(suffix)).await?.entry;
        let value = self.number(suffix, entry.as_ref().map(|entry| &entry.value))?;
        Ok(Counter { value, version: entry.map(|entry| entry.version) })
    }

    async fn entry(&self, ticket: u64) -> Result<Option<Entry>, TxnError> {
        Ok(self.keyspace.get(self.ticket_key(ticket)).await?.entry)
    }

    pub(super) async fn leader(&self) -> Result<Option<Leader>, TxnError> {
        let token = self.counter("holder").await?.value;
        Ok(self.entry(token).await?.map(|entry| Leader { token, value: entry.value }))
    }

    pub(super) async fn survey(&self) -> Result<Survey, TxnError> {
        let (next, holder) = tokio::try_join!(self.counter("next"), self.counter("holder"))?;
        let mut survey = Survey { next, holder, live: None };
        let live = self.highest_live(holder.value.max(1)..=survey.last_ticket()).await?;
        survey.live = live.map(|(ticket, _)| ticket);
        Ok(survey)
    }

    /// The nearest ticket before `ticket` that still waits or holds the lock, and the version of its key.
    pub(super) async fn predecessor(&self, ticket: u64) -> Result<Option<(u64, Version)>, TxnError> {
        let holder = self.counter("holder").await?.value;
        self.highest_live(holder.max(1)..=ticket - 1).await
    }

    /// Whether a later ticket has acquired the lock.
    pub(super) async fn is_overtaken(&self, ticket: u64) -> Result<bool, TxnError> {
        Ok(self.counter("holder").await?.value > ticket)
    }

    async fn highest_live(&self, tickets: RangeInclusive<u64>) -> Result<Option<(u64, Version)>, TxnError> {
        let lowest = *tickets.start();
        let mut highest = *tickets.end();
        let mut batch = 1;
        while lowest <= highest {
            if batch > 1 && highest - lowest > LOOKUPS_MAX {
                return self.scan_highest(lowest..=highest).await;
            }
            let first = lowest.max(highest.saturating_sub(batch - 1));
            let tickets: Vec<u64> = (first..=highest).rev().collect();
            let keys: Vec<Bytes> = tickets.iter().map(|ticket| self.ticket_key(*ticket)).collect();
            for (ticket, reply) in tickets.into_iter().zip(self.keyspace.get_many(keys).await) {
                if let Some(entry) = reply?.entry {
                    return Ok(Some((ticket, entry.version)));
                }
            }
            highest = first - 1;
            batch = LOOKUP_BATCH_MAX.min(batch * 16);
        }
        Ok(None)
    }

    async fn scan_highest(&self, tickets: RangeInclusive<u64>) -> Result<Option<(u64, Version)>, TxnError> {
        let prefix = self.key("queue/");
        let mut entries = self.keyspace.scan().prefix(&prefix).full_scan().keys_only().await?;
        let mut highest = None;
        while let Some(entry) = entries.next().await? {
            if let Some(ticket) = ticket_of(&self.name, &entry.key).filter(|it| tickets.contains(it)) {
                highest = highest.max(Some((ticket, entry.version)));
            }
        }
        Ok(highest)
    }

    /// Reserves the lock's name until the lease ends. Safe to repeat.
    pub(super) async fn claim(&self, lease: LeaseId) -> Result<Claim, TxnError> {
        let keyspace = self.keyspace.name().to_owned();
        let request = proto::ClaimLockRequest { keyspace, name: self.name.clone(), lease: lease.get() };
        let send = async |channel, budget| rpc::leases(channel).claim_lock(with_timeout(request.clone(), budget)).await;
        let reply = self.keyspace.lease_call(RetryPolicy::Always, send).await?;
        match reply.version {
            None => Ok(Claim::Busy),
            version => Ok(Claim::Granted(version_from(version).stamp)),
        }
    }

    /// Becomes the holder of an empty queue at the cluster's time `now`; `None` if it has changed since `survey`.
    pub(super) async fn take_free(
        &self,
        survey: &Survey,
        value: &Bytes,
        lease: LeaseId,
        now: Stamp,
    ) -> Result<Option<Ownership>, TxnError> {
        let ticket = microseconds(now).max(survey.last_ticket() + 1);
        let counter =
            |suffix, seen: Counter| lock_row(self.key(suffix), ticket.to_string()).condition(seen.is_unchanged());
        let transaction = self
            .client()
            .transaction()
            .put_with_lease(&self.keyspace, lock_row(self.ticket_key(ticket), value), lease)
            .operation(&self.keyspace, counter("next", survey.next))
            .operation(&self.keyspace, counter("holder", survey.holder));
        let outcome = match transaction.await {
            Err(TxnError::Unknown(unknown)) => unknown.retry().await,
            outcome => outcome,
        };
        match outcome {
            Ok(committed) => {
                let version = committed.version.ok_or_else(|| unexpected_response("a node"))?;
                Ok(Some(Ownership { ticket, version }))
            }
            Err(TxnError::NotCommitted(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Takes the next ticket after `in_use`; `None` if the numbers may have started again meanwhile.
    pub(super) async fn enqueue(
        &self,
        survey: &Survey,
        in_use: u64,
        value: &Bytes,
        lease: LeaseId,
    ) -> Result<Option<u64>, TxnError> {
        let taken = &parking_lot::Mutex::new(None);
        let take = |txn: Txn| async move {
            *taken.lock() = None;
            let next = self.number("next", txn.get(&self.keyspace, self.key("next")).await?.as_ref())?;
            // The ticket itself may be gone, or a client that is slower than the holders would never get one. But if
            // `next` has fallen below it too, a later client may have started the numbers again from the clock.
            if next < in_use && txn.get(&self.keyspace, self.ticket_key(in_use)).await?.is_none() {
                return Ok(());
            }
            let mut ticket = next.max(survey.last_ticket()) + 1;
            // `next` may have been deleted or restored.
            while txn.get(&self.keyspace, self.ticket_key(ticket)).await?.is_some() {
                ticket += 1;
            }
            txn.put_with(&self.keyspace, lock_row(self.key("next"), ticket.to_string()), None);
            txn.put_with(&self.keyspace, lock_row(self.ticket_key(ticket), value), Some(lease));
            *taken.lock() = Some(ticket);
            Ok::<_, TxnError>(())
        };
        // A second ticket would wait for the first, so an unknown outcome must be resolved.
        let client = self.client();
        let outcome = match Box::pin(client.transact(take)).await {
            Err(TxnError::Unknown(unknown)) => unknown.retry().await.map(drop),
            outcome => outcome,
        };
        match outcome {
            Ok(()) => Ok(*taken.lock()),
            Err(TxnError::NotCommitted(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Records `ticket` as the holder; `None` if its key is gone or a later ticket has held the lock. Safe to repeat.
    pub(super) async fn take_over(&self, ticket: u64) -> Result<Option<Ownership>, TxnError> {
        let holder = self.counter("holder").await?;
        if holder.value > ticket {
            return Ok(None);
        }
        let key = self.ticket_key(ticket);
        let present =
            self.client().transaction().get(&self.keyspace, &key).check(&self.keyspace, &key, Condition::Present);
        let put = lock_row(self.key("holder"), ticket.to_string()).condition(holder.is_unchanged());
        let transaction = super::Transaction { takes_over_lock: true, ..present.operation(&self.keyspace, put) };
        match transaction.await {
            Ok(committed) => {
                let entry = committed.results.first().and_then(|result| result.entry.as_ref());
                let version = entry.ok_or_else(|| unexpected_response("a node"))?.version;
                Ok(Some(Ownership { ticket, version }))
            }
            Err(TxnError::NotCommitted(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns once the queue key of `ticket` no longer has `version`. Reads it at least every `interval`, so that a
    /// watch that stalls or cannot be opened only delays this.
    pub(super) async fn until_changed(
        &self,
        ticket: u64,
        version: Version,
        interval: Duration,
    ) -> Result<(), TxnError> {
        let mut changes = None;
        loop {
            if changes.is_none() {
                let watch = self.keyspace.watch(self.ticket_key(ticket)).keys_only();
                changes = timeout(interval, watch).await.ok().and_then(Result::ok);
            }
            match self.entry(ticket).await {
                Ok(Some(entry)) if entry.version == version => {}
                Ok(_) => return Ok(()),
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
            if let Some(stream) = &mut changes
                && !matches!(timeout(interval, next_change(stream)).await, Ok(Err(_)))
            {
                continue;
            }
            changes = None;
            sleep(interval.min(self.client().inner.options.backoff_max)).await;
        }
    }
}

/// A write that flags its row as a lock's, so that queries leave the row out.
fn lock_row(key: Bytes, value: impl IntoBytes) -> Put {
    Put::new(key, value).expires_at_ms(Expiry::LOCK_ROW_MS)
}

/// The stamp's counter stands in for the microseconds within its millisecond.
fn microseconds(stamp: Stamp) -> u64 {
    let counter = stamp.0 - Stamp::from_ms(stamp.ms()).0;
    stamp.ms() * 1_000 + counter.min(999)
}

pub(super) async fn next_change(changes: &mut WatchStream) -> Result<(), WatchError> {
    while !matches!(changes.try_next().await?, Some(Event::Change(_)) | None) {}
    Ok(())
}

/// Whether waiting may go on after this error.
pub(super) fn is_transient(error: &TxnError) -> bool {
    matches!(error, TxnError::Watch(_))
        || error.failure().is_some_and(|it| matches!(it.kind, FailureKind::Unavailable | FailureKind::Throttled))
}
