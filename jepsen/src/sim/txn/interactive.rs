//! Interactive transactions of the simulated client: reads, then a commit that checks them, as `txn.proto` describes.
//!
//! After a conflict the client reserves what its steps touch. Some clients then go silent, and leave the reservation
//! to expire.

use super::client::{REQUEST_TIMEOUT, SimCluster, put, rows_of, scan_action};
use crate::{
    sim::feed::store::failed,
    workload::{
        CallError,
        txn::{Attempt, Key, Outcome, Range, Reads, Rows, Step, run_steps, text},
    },
};
use kvorum_api::KeyspaceId;
use kvorum_consensus::{
    Node,
    txn::{Action, Request, Reservation},
};
use kvorum_storage::Condition;
use std::{collections::BTreeMap, sync::Arc};

const ATTEMPTS_MAX: u32 = 4;

/// Share of reservations that their client abandons.
const ABANDONED_PER_MILLE: u32 = 5;

struct SimAttempt<'a> {
    cluster: &'a SimCluster,
    reservation: Option<Reservation>,
    checks: Vec<(KeyspaceId, Action)>,
    /// The gets and scans that reserve what it has read or written.
    touched: Vec<(KeyspaceId, Action)>,
    writes: BTreeMap<(KeyspaceId, String), String>,
}

pub(super) async fn transact(cluster: &SimCluster, steps: &[Step]) -> Outcome<Reads> {
    let mut reservation = None;
    for number in 1.. {
        let mut attempt =
            SimAttempt { cluster, reservation, checks: Vec::new(), touched: Vec::new(), writes: BTreeMap::new() };
        let reads = run_steps(steps, &mut attempt).await?;
        let SimAttempt { checks: mut actions, touched, writes, .. } = attempt;
        let write = |((keyspace, name), value): ((KeyspaceId, String), String)| {
            (keyspace, Action::Write(put(name.into(), value, Condition::Always), None))
        };
        actions.extend(writes.into_iter().map(write));
        let request = Request { actions, reservation: attempt.reservation, ..Request::default() };
        if cluster.commit(request).await?.is_some() {
            return Ok(reads);
        }
        if number == ATTEMPTS_MAX {
            break;
        }
        let reserve = |node: Arc<Node>| async move { node.transactions().reserve(touched, REQUEST_TIMEOUT).await };
        reservation = cluster.call(reserve).await.ok();
        if cluster.rng().hits(ABANDONED_PER_MILLE) {
            break;
        }
        if let Some(held) = reservation.as_ref()
            && number > 1
        {
            let renew = |node: Arc<Node>| async move {
                node.transactions().renew(held).await;
                Ok(())
            };
            drop(cluster.call(renew).await);
        }
    }
    Err(failed("it lost every conflict"))
}

impl Attempt for SimAttempt<'_> {
    type Error = CallError;

    async fn get(&mut self, key: &Key) -> Result<Option<String>, CallError> {
        let keyspace = self.cluster.id(key.keyspace);
        if let Some(own) = self.writes.get(&(keyspace, key.name.clone())) {
            return Ok(Some(own.clone()));
        }
        let entry = self.cluster.get(key).await?;
        let unchanged = entry.as_ref().map_or(Condition::Absent, |entry| Condition::Version(entry.version));
        self.checks.push((keyspace, Action::Check(key.name.clone().into(), unchanged)));
        self.touched.push((keyspace, Action::Get(key.name.clone().into())));
        Ok(entry.and_then(|entry| entry.value).map(|value| text(&value)))
    }

    async fn scan(&mut self, range: Range) -> Result<Rows, CallError> {
        let keyspace = self.cluster.id(range.keyspace);
        let own = self.writes.range((keyspace, range.start.clone())..(keyspace, range.end.clone()));
        let own: Rows = own.map(|((_, name), value)| (name.clone(), value.clone())).collect();
        let actions = vec![(keyspace, scan_action(range))];
        self.touched.extend(actions.clone());
        let request = Request { actions, reservation: self.reservation.clone(), ..Request::default() };
        let result = self.cluster.commit(request).await?.and_then(|mut results| results.pop());
        let result = result.ok_or_else(|| failed("the scan met a lock outside the reservation"))?;
        self.checks.extend(result.range_check.map(|check| (keyspace, Action::CheckRange(check))));
        Ok(rows_of(result.rows).into_iter().chain(own).collect())
    }

    fn put(&mut self, key: &Key, value: String) {
        let keyspace = self.cluster.id(key.keyspace);
        self.touched.push((keyspace, Action::Get(key.name.clone().into())));
        self.writes.insert((keyspace, key.name.clone()), value);
    }
}
