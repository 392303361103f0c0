//! Imports a row into a counter, a set or siblings: reads the key, and writes the difference.
//!
//! **Invariant.** Afterwards the key has the row's value, as after a put. A key that has it already is not written, so
//! a repeated import counts once.

use super::rows::{Row, counter_value};
use crate::{TIMEOUT_DEFAULT, exit::print_stderr};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::MergeRule;
use kvorum_client::{Ap, ClientError, Cp, FailureKind, GetReply, Keyspace, ReadLevel, Write, WriteAck};
use std::{
    collections::BTreeSet,
    future::IntoFuture,
    sync::atomic::{AtomicBool, Ordering},
};
use tokio::sync::Semaphore;

/// Writes rows to a keyspace whose merge rule is not last-writer-wins.
pub struct CrdtWriter {
    keyspace: Keyspace<Cp>,
    rule: MergeRule,
    ack: Option<WriteAck>,
    /// One for each request in flight.
    permits: Semaphore,
    /// Whether a read of all replicas has failed, so that a quorum must do.
    is_replica_down: AtomicBool,
}

impl CrdtWriter {
    pub fn new(keyspace: Keyspace<Cp>, rule: MergeRule, ack: Option<WriteAck>, in_flight_max: usize) -> Self {
        let permits = Semaphore::new(in_flight_max);
        CrdtWriter { keyspace, rule, ack, permits, is_replica_down: AtomicBool::new(false) }
    }

    pub async fn store(&self, row: &Row) -> Result<(), ClientError> {
        let stored = self.read(&row.key).await?;
        if self.rule == MergeRule::Counter {
            return self.store_counter(row, &stored).await;
        }
        let wanted: BTreeSet<&Bytes> = row.values.iter().collect();
        let present: BTreeSet<&Bytes> = stored.values().iter().collect();
        if wanted == present {
            return Ok(());
        }
        if self.rule == MergeRule::Siblings {
            // Puts with one context replace what was read, and not each other.
            let siblings = self.keyspace.siblings();
            let put = |value: &Bytes| siblings.put(row.key.clone(), value.clone(), stored.context.clone());
            return self.send_all(wanted.into_iter().map(put).collect()).await;
        }
        // Removals first, which make room within the size limit.
        let sets = self.keyspace.sets();
        let removals = present.difference(&wanted).map(|element| sets.remove(row.key.clone(), Bytes::clone(element)));
        self.send_all(removals.collect()).await?;
        let additions = wanted.difference(&present).map(|element| sets.add(row.key.clone(), Bytes::clone(element)));
        self.send_all(additions.collect()).await
    }

    async fn store_counter(&self, row: &Row, stored: &GetReply) -> Result<(), ClientError> {
        let wanted = counter_value(&row.value).expect("the reader rejects a row that is not a number");
        let mut missing = i128::from(wanted) - stored.number().unwrap_or(0);
        // An increment by 0 creates the counter.
        let mut exists = stored.entry.is_some();
        while missing != 0 || !exists {
            let delta = i64::try_from(missing).unwrap_or(if missing < 0 { i64::MIN } else { i64::MAX });
            self.send(self.keyspace.counters().increment(row.key.clone(), delta)).await?;
            missing -= i128::from(delta);
            exists = true;
        }
        Ok(())
    }

    /// Reads all replicas if it can: an earlier import may have left a write on only one.
    async fn read(&self, key: &Bytes) -> Result<GetReply, ClientError> {
        let _permit = self.permits.acquire().await.expect("the semaphore is never closed");
        if !self.is_replica_down.load(Ordering::Relaxed) {
            match self.keyspace.get(key.clone()).level(ReadLevel::All).timeout(TIMEOUT_DEFAULT).await {
                Err(error) if error.failure().is_some_and(|failure| failure.kind == FailureKind::Unavailable) => {}
                read => return read,
            }
            if !self.is_replica_down.swap(true, Ordering::Relaxed) && self.rule == MergeRule::Counter {
                print_stderr(
                    "warning: a replica does not answer. If it alone has increments of an earlier import, they will \
                     count too: import the file again once it is back",
                );
            }
        }
        self.keyspace.get(key.clone()).level(ReadLevel::Quorum).await
    }

    async fn send_all<O, T>(&self, writes: Vec<Write<O, Ap>>) -> Result<(), ClientError>
    where
        Write<O, Ap>: IntoFuture<Output = Result<T, ClientError>>,
    {
        let mut sends = Vec::with_capacity(writes.len());
        for write in writes {
            sends.push(self.send(write));
        }
        super::workers::worst(join_all(sends).await)
    }

    async fn send<O, T>(&self, mut write: Write<O, Ap>) -> Result<(), ClientError>
    where
        Write<O, Ap>: IntoFuture<Output = Result<T, ClientError>>,
    {
        let _permit = self.permits.acquire().await.expect("the semaphore is never closed");
        if let Some(ack) = self.ack {
            write = write.ack(ack);
        }
        write.await.map(drop)
    }
}
