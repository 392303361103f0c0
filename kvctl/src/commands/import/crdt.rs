//! Imports a row into a counter, a set or siblings: reads the key, and writes the difference.
//!
//! **Invariant.** Afterwards the key has the row's value and expiry, as after a put. A value that it has already is not
//! written, so a repeated import counts once. A row above the limits of a key is rejected before its first write.

use super::rows::{Row, counter_value};
use crate::{TIMEOUT_DEFAULT, commands::keyspace::removal_ack, exit::print_stderr};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{MergeRule, Refused, limits::SIBLINGS_MAX, proto::KeyspaceDescription};
use kvorum_client::{Ap, ClientError, Cp, FailureKind, GetReply, Keyspace, ReadLevel, Write, WriteAck};
use std::{
    collections::BTreeSet,
    future::IntoFuture,
    sync::atomic::{AtomicBool, Ordering},
};
use tokio::sync::Semaphore;

/// What an element or a sibling counts towards `value_bytes_max`, besides its own bytes.
const ITEM_OVERHEAD_BYTES: usize = 28;

/// Writes rows to a keyspace whose merge rule is not last-writer-wins.
pub struct CrdtWriter {
    keyspace: Keyspace<Cp>,
    rule: MergeRule,
    ack: Option<WriteAck>,
    removal_ack: WriteAck,
    value_bytes_max: u64,
    /// One for each request in flight.
    permits: Semaphore,
    /// Whether a read of all replicas has failed, so that a quorum must do.
    is_replica_down: AtomicBool,
}

impl CrdtWriter {
    pub fn new(
        keyspace: Keyspace<Cp>,
        described: &KeyspaceDescription,
        ack: Option<WriteAck>,
        in_flight_max: usize,
    ) -> Self {
        CrdtWriter {
            keyspace,
            rule: super::rule_of(Some(described)),
            ack,
            removal_ack: removal_ack(described, ack),
            value_bytes_max: described.spec.as_ref().map_or(u64::MAX, |spec| spec.value_bytes_max),
            permits: Semaphore::new(in_flight_max),
            is_replica_down: AtomicBool::new(false),
        }
    }

    pub async fn store(&self, row: &Row) -> Result<(), ClientError> {
        let keyspace = self.keyspace.leaderless();
        let mut stored = self.read(&row.key).await?;
        if stored.entry.as_ref().is_some_and(|entry| entry.expires_ms.is_some()) {
            // Only the difference is written, so the stored value must not expire meanwhile.
            self.send(keyspace.persist(row.key.clone()), self.ack).await?;
            stored = self.read(&row.key).await?;
        }
        if self.rule == MergeRule::Counter {
            self.store_counter(row, &stored).await?;
        } else {
            self.store_values(row, &stored).await?;
        }
        match row.expires_ms {
            Some(unix_ms) => self.send(keyspace.expire_at_ms(row.key.clone(), unix_ms), self.ack).await,
            None => Ok(()),
        }
    }

    async fn store_values(&self, row: &Row, stored: &GetReply) -> Result<(), ClientError> {
        let wanted: BTreeSet<&Bytes> = row.values.iter().collect();
        let present: BTreeSet<&Bytes> = stored.values().iter().collect();
        if wanted == present {
            return Ok(());
        }
        // A set above the limit may still shrink.
        if self.rule == MergeRule::Siblings || !wanted.is_subset(&present) {
            self.check_limits(&wanted)?;
        }
        if self.rule == MergeRule::Siblings {
            // Puts with one context replace what was read, and not each other.
            let siblings = self.keyspace.siblings();
            let put = |value: &Bytes| siblings.put(row.key.clone(), value.clone(), stored.context.clone());
            return self.send_all(wanted.into_iter().map(put).collect(), self.ack).await;
        }
        // Removals first, which make room within the size limit.
        let sets = self.keyspace.sets();
        let removals = present.difference(&wanted).map(|element| sets.remove(row.key.clone(), Bytes::clone(element)));
        self.send_all(removals.collect(), Some(self.removal_ack)).await?;
        let additions = wanted.difference(&present).map(|element| sets.add(row.key.clone(), Bytes::clone(element)));
        self.send_all(additions.collect(), self.ack).await
    }

    /// Merges can take a key above the limits that writes must keep, so an export can have such a line.
    fn check_limits(&self, values: &BTreeSet<&Bytes>) -> Result<(), Refused> {
        if self.rule == MergeRule::Siblings && values.len() > SIBLINGS_MAX {
            return Err(Refused::OverLimit {
                field: "siblings",
                actual: values.len() as u64,
                limit: "siblings_max",
                max: SIBLINGS_MAX as u64,
                fix: "merge the values of the line",
            });
        }
        let bytes: usize = values.iter().map(|value| ITEM_OVERHEAD_BYTES + value.len()).sum();
        if bytes as u64 > self.value_bytes_max {
            return Err(Refused::OverLimit {
                field: "value",
                actual: bytes as u64,
                limit: "value_bytes_max",
                max: self.value_bytes_max,
                fix: "raise the keyspace's value_bytes_max, or spread the values over more keys",
            });
        }
        Ok(())
    }

    async fn store_counter(&self, row: &Row, stored: &GetReply) -> Result<(), ClientError> {
        let wanted = counter_value(&row.value).expect("the reader rejects a row that is not a number");
        let mut missing = i128::from(wanted) - stored.number().unwrap_or(0);
        // An increment by 0 creates the counter.
        let mut exists = stored.entry.is_some();
        while missing != 0 || !exists {
            let delta = i64::try_from(missing).unwrap_or(if missing < 0 { i64::MIN } else { i64::MAX });
            self.send(self.keyspace.counters().increment(row.key.clone(), delta), self.ack).await?;
            missing -= i128::from(delta);
            exists = true;
        }
        Ok(())
    }

    /// Reads all replicas if it can: an earlier import may have left a write on only one.
    async fn read(&self, key: &Bytes) -> Result<GetReply, ClientError> {
        let _permit = self.permits.acquire().await.expect("the semaphore is never closed");
        // Increments that the read misses would count twice, so only `--ack` allows a quorum.
        if self.rule == MergeRule::Counter && self.ack.is_none_or(|ack| ack == WriteAck::All) {
            return self.keyspace.get(key.clone()).level(ReadLevel::All).await.map_err(explain_missing_replica);
        }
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

    async fn send_all<O, T>(&self, writes: Vec<Write<O, Ap>>, ack: Option<WriteAck>) -> Result<(), ClientError>
    where
        Write<O, Ap>: IntoFuture<Output = Result<T, ClientError>>,
    {
        let mut sends = Vec::with_capacity(writes.len());
        for write in writes {
            sends.push(self.send(write, ack));
        }
        super::workers::worst(join_all(sends).await)
    }

    async fn send<O, T>(&self, mut write: Write<O, Ap>, ack: Option<WriteAck>) -> Result<(), ClientError>
    where
        Write<O, Ap>: IntoFuture<Output = Result<T, ClientError>>,
    {
        let _permit = self.permits.acquire().await.expect("the semaphore is never closed");
        if let Some(ack) = ack {
            write = write.ack(ack);
        }
        write.await.map(drop)
    }
}

fn explain_missing_replica(error: ClientError) -> ClientError {
    let Some(mut failure) = error.failure().filter(|failure| failure.kind == FailureKind::Unavailable).cloned() else {
        return error;
    };
    failure.message = format!(
        "an import of counters reads all replicas, because increments that only one has would count twice. Repeat it \
         when all are up and have disk space, or accept that risk with --ack quorum: {}",
        failure.message
    );
    failure.into()
}
