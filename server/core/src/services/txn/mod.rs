//! Transactions, reservations and leases: admission and validation around the coordinator in `consensus`.
//!
//! **Invariant.** Every operation is authorized before any keyspace is looked up, and all are validated before any
//! runs.

mod collection;
mod convert;
pub mod lock;
pub mod optimistic;
mod read_memory;
mod request;
mod update;

pub use collection::CollectionWrite;
pub use convert::encode;
pub use request::{Step, TxnOperation, TxnRequest, check_count, cost_bytes};

use super::snapshot::Moment;
use crate::{
    access::{Authorizer, Caller, Need},
    error::Error,
    frontend::{
        Cost, Deadline, Frontend, Intent, Pass, RequestHeader,
        convert::{malformed, validate},
        router::Keyspace,
        telemetry::within,
    },
    observability::metrics::Op,
};
use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use kvorum_api::{KeyspaceId, Mode, Permission, ReadAt, ShardId, WriteError, proto};
use kvorum_consensus::metadata::ShardStage;
use kvorum_consensus::txn::{
    Action, Lease, LeaseId, LeaseInfo, Leases, PageRead, PendingPart, PendingState, Reply, Request, Reservation,
    Transactions, TxnError, yield_if_large,
};
use read_memory::ReadMemory;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Real ids are derived from stamps, which are far larger.
const UNGRANTED_LEASE: LeaseId = LeaseId(1);

/// A caller's access to transactions and leases. Each method passes the gate, and is counted as a request.
pub struct TxnCall<'a> {
    pub frontend: &'a Frontend,
    pub caller: &'a Caller,
    /// `None` selects the configured default.
    pub timeout: Option<Duration>,
    /// W3C trace context; empty if none.
    pub trace: String,
    /// The caller repeats a transaction whose outcome it does not know, so it goes before new ones.
    pub is_in_doubt: bool,
}

/// A call that has passed the gate.
struct OpenCall<'a> {
    frontend: &'a Frontend,
    authorizer: Authorizer<'a>,
    timeout: Duration,
    _pass: Pass,
}

impl<'a> TxnCall<'a> {
    pub fn new(frontend: &'a Frontend, caller: &'a Caller) -> Self {
        TxnCall { frontend, caller, timeout: None, trace: String::new(), is_in_doubt: false }
    }

    fn admit<'i>(
        &self,
        intents: impl IntoIterator<Item = Intent<'i>> + Clone,
        bytes: usize,
    ) -> Result<OpenCall<'a>, Error> {
        let authorizer = self.caller.authorizer()?;
        let pass = self.frontend.admit(&authorizer, intents, Cost::request(bytes))?;
        let timeout = Deadline::new(Instant::now(), self.timeout, bytes, &self.frontend.limits).shard_timeout;
        Ok(OpenCall { frontend: self.frontend, authorizer, timeout, _pass: pass })
    }

    async fn counted<T>(&self, op: Op, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let started = Instant::now();
        let result = Box::pin(work).await;
        self.frontend.metrics.record_result(op, started, &result);
        result
    }

    /// Runs a transaction. A failed condition is part of the reply, not an error.
    pub async fn transact(&self, request: TxnRequest) -> Result<proto::TransactReply, Error> {
        if request.operations.iter().any(|operation| matches!(operation.step, Step::Update(_))) {
            let updating: BoxFuture<'_, _> = Box::pin(update::transact(self, request));
            return updating.await;
        }
        self.commit(request).await
    }

    /// Runs a transaction that has no update.
    async fn commit(&self, request: TxnRequest) -> Result<proto::TransactReply, Error> {
        let work = async {
            let operations = &request.operations;
            request::check_size(operations)?;
            let token_bytes = request.reservation.as_ref().map_or(0, Bytes::len);
            let bytes = cost_bytes(operations) + token_bytes;
            let mut call = self.admit(operations.iter().flat_map(TxnOperation::intents), bytes)?;
            let reads = ReadMemory::reserve(self, operations, &mut call.timeout).await?;
            let reply = if call.converting(operations).is_empty() {
                call.transact(request, self).await?
            } else {
                let attempts: BoxFuture<'_, _> = Box::pin(call.transact_across_pauses(request, self));
                attempts.await?
            };
            if let Some(reads) = reads {
                reads.settle(self, &reply)?;
            }
            Ok(reply)
        };
        self.counted(Op::Txn, work).await
    }

    /// Runs a transaction that only reads, at a moment and without locks.
    pub async fn transact_at(&self, request: TxnRequest, at: &ReadAt) -> Result<proto::TransactReply, Error> {
        let work = async {
            let operations = &request.operations;
            request::check_size(operations)?;
            let mut call = self.admit(operations.iter().flat_map(TxnOperation::intents), cost_bytes(operations))?;
            let reads = ReadMemory::reserve(self, operations, &mut call.timeout).await?;
            let reply = call.transact_at(request, at, &self.trace).await?;
            if let Some(reads) = reads {
                reads.settle(self, &reply)?;
            }
            Ok(reply)
        };
        self.counted(Op::Txn, work).await
    }

    /// Reads pages at the shard's leader, or at a moment. The read of their row is what the audit log names.
    pub(super) async fn read_pages(
        &self,
        keyspace: &str,
        read: PageRead,
        at: Option<&ReadAt>,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        let work = async {
            let bytes = read.key.len() + size_of_val(read.ids.as_slice());
            let mut call = self.admit([Intent::Grant(Need::read(keyspace, &read.key))], bytes)?;
            let expires_at = Instant::now() + call.timeout;
            loop {
                let used = Vec::from_iter(self.frontend.router.table().keyspace(keyspace).ok().cloned());
                let error = match call.read_pages(keyspace, read.clone(), at).await {
                    Ok(pages) => return Ok(pages),
                    Err(error) => error,
                };
                call.hold(&used, error, expires_at).await?;
            }
        };
        self.counted(Op::Txn, work).await
    }

    /// Reserves what these gets and scans name, and returns the token. That keeps writers away, so it needs the right
    /// to write.
    pub async fn reserve(&self, keys: Vec<TxnOperation>) -> Result<Bytes, Error> {
        let work = async {
            request::check_size(&keys)?;
            let intents = keys.iter().map(|it| Intent::Grant(Need { action: Permission::Write, ..it.need_to_read() }));
            let mut call = self.admit(intents, cost_bytes(&keys))?;
            let expires_at = Instant::now() + call.timeout;
            loop {
                let converting = call.converting(&keys);
                let actions = call.actions(keys.clone()).await?;
                let error = match call.transactions().reserve(actions, call.timeout).await {
                    Ok(reservation) => return Ok(reservation.encode()),
                    Err(error) => Error::from(error),
                };
                call.hold(&converting, error, expires_at).await?;
            }
        };
        self.counted(Op::Reserve, work).await
    }

    pub async fn renew(&self, token: Bytes) -> Result<(), Error> {
        let work = async {
            let (call, reservation) = self.admit_holder(token)?;
            call.transactions().renew(&reservation).await;
            Ok(())
        };
        self.counted(Op::Reserve, work).await
    }

    pub async fn release(&self, token: Bytes) -> Result<(), Error> {
        let work =
            async { self.admit_holder(token).map(|(call, reservation)| call.transactions().release(reservation)) };
        self.counted(Op::Reserve, work).await
    }

    /// A token names shards and no keyspace, so the gate has nothing to judge, and `reservation` does that.
    fn admit_holder(&self, token: Bytes) -> Result<(OpenCall<'a>, Reservation), Error> {
        let call = self.admit([], token.len())?;
        let reservation = call.reservation(token)?;
        Ok((call, reservation))
    }

    /// The unfinished transactions of a keyspace, or of all if `keyspace` is empty.
    pub async fn list_transactions(&self, keyspace: &str) -> Result<proto::ListTransactionsReply, Error> {
        let intent = Intent::Grant(Need::keyspace(Permission::Admin, keyspace));
        self.counted(Op::Txn, async { self.admit([intent], keyspace.len())?.list_transactions(keyspace).await }).await
    }

    pub async fn grant_lease(&self, keyspace: &str, ttl_ms: u64) -> Result<proto::Lease, Error> {
        let work = async {
            let call = self.admit([Intent::WriteSome(keyspace)], keyspace.len())?;
            let lease = Lease { ttl_ms, owner: call.authorizer.author(), scope: call.authorizer.id_space() };
            Ok(convert::lease(call.leases(keyspace).await?.grant(lease).await?))
        };
        self.counted(Op::Lease, work).await
    }

    pub async fn keep_lease_alive(&self, keyspace: &str, id: u64) -> Result<proto::Lease, Error> {
        let work = async {
            let call = self.admit([Intent::WriteSome(keyspace)], keyspace.len())?;
            let (leases, mut lease) = call.own_lease(keyspace, id).await?;
            lease.renewed = leases.keep_alive(lease.id).await?;
            Ok(convert::lease(lease))
        };
        self.counted(Op::Lease, work).await
    }

    pub async fn revoke_lease(&self, keyspace: &str, id: u64) -> Result<proto::Lease, Error> {
        let work = async {
            let call = self.admit([Intent::WriteSome(keyspace)], keyspace.len())?;
            let (leases, lease) = call.own_lease(keyspace, id).await?;
            leases.revoke(lease.id).await?;
            Ok(convert::lease(lease))
        };
        self.counted(Op::Lease, work).await
    }

    pub async fn list_leases(&self, keyspace: &str) -> Result<Vec<proto::Lease>, Error> {
        let work = async {
            let call = self.admit([Intent::WriteSome(keyspace)], keyspace.len())?;
            let leases = call.leases(keyspace).await?.list().await?;
            Ok(leases.into_iter().filter(|lease| call.owns(keyspace, lease)).map(convert::lease).collect())
        };
        self.counted(Op::Lease, work).await
    }
}

impl<'a> OpenCall<'a> {
    fn transactions(&self) -> &'a Transactions {
        self.frontend.node.transactions()
    }

    /// The keyspaces of these operations that are being converted.
    fn converting(&self, operations: &[TxnOperation]) -> Vec<Arc<Keyspace>> {
        let mut keyspaces = self.frontend.router.table().converting.clone();
        keyspaces.retain(|keyspace| operations.iter().any(|operation| operation.keyspace == keyspace.row.name));
        keyspaces
    }

    /// Returns once the call can be repeated, if the conversion of one of `keyspaces` has caused `error`.
    async fn hold(&mut self, keyspaces: &[Arc<Keyspace>], error: Error, expires_at: Instant) -> Result<(), Error> {
        let mut may_repeat = false;
        for keyspace in keyspaces {
            may_repeat |= self.frontend.hold(keyspace, &error, expires_at).await.is_some();
        }
        self.timeout = expires_at.saturating_duration_since(Instant::now());
        if may_repeat { Ok(()) } else { Err(error) }
    }

    /// As [`OpenCall::transact`], with a copy of the request for each attempt.
    async fn transact_across_pauses(
        &mut self,
        request: TxnRequest,
        call: &TxnCall<'_>,
    ) -> Result<proto::TransactReply, Error> {
        let expires_at = Instant::now() + self.timeout;
        loop {
            let converting = self.converting(&request.operations);
            let paused = converting.iter().find(|it| it.row.is_paused()).map(|it| it.shards()[0].row.shard);
            let error = match paused {
                // It takes no locks in other keyspaces meanwhile.
                Some(shard) => Error::from(WriteError::Paused { shard }),
                None => match self.transact(request.clone(), call).await {
                    Ok(reply) => return Ok(reply),
                    Err(error) => error,
                },
            };
            self.hold(&converting, error, expires_at).await?;
            if request.conflicts_with_pause {
                return Err(TxnError::Conflict.into());
            }
        }
    }

    async fn transact(&self, request: TxnRequest, call: &TxnCall<'_>) -> Result<proto::TransactReply, Error> {
        let frontend = self.frontend;
        let TxnRequest { operations, id, reservation, mut stamp, omits_deleted_values, is_inspection, .. } = request;
        let mut id = id.map(validate::request_id).transpose()?;
        if let Some(id) = &mut id {
            let reveals_value = operations.iter().any(|operation| operation.step.reveals_value());
            id.client = self.authorizer.bind_client_of(id.client, reveals_value);
            stamp = stamp.max(id.first_sent);
        }
        // The coordinator's stamp becomes the age of the transaction in every shard.
        frontend.node.wait_for_clock_check(self.timeout).await;
        frontend.check_time()?;
        frontend.advance_clock(stamp)?;
        let reservation = reservation.map(|token| self.reservation(token)).transpose()?;
        let header = observed_as(&operations, &call.trace);
        let attached = self.leases_to_check(&operations);
        let mut actions = self.actions(operations).await?;
        let started = Instant::now();
        self.hide_foreign_leases(&attached, &mut actions).await?;
        let timeout = self.timeout.saturating_sub(started.elapsed());
        let keys: Vec<_> = actions.iter().map(|(_, action)| request::key_of(action)).collect();
        let request = Request {
            id,
            principal: self.authorizer.author(),
            reservation,
            actions,
            omits_deleted_values,
            is_inspection,
            is_in_doubt: call.is_in_doubt && id.is_some(),
            may_run_over: call.timeout.is_none(),
        };
        self.run(&header, &keys, Box::pin(self.transactions().transact(request, timeout))).await
    }

    async fn transact_at(&self, request: TxnRequest, at: &ReadAt, trace: &str) -> Result<proto::TransactReply, Error> {
        let frontend = self.frontend;
        let started = Instant::now();
        let time_left = || self.timeout.saturating_sub(started.elapsed());
        request::check_read_only(&request)?;
        frontend.node.wait_for_clock_check(self.timeout).await;
        frontend.advance_clock(request.stamp)?;
        let header = observed_as(&request.operations, trace);
        let names: BTreeSet<&str> = request.operations.iter().map(|operation| operation.keyspace.as_str()).collect();
        let mut keyspaces = Vec::new();
        for name in names {
            keyspaces.push(self.cp_keyspace(name).await?);
        }
        let actions = self.actions(request.operations).await?;
        let moment = Moment::resolve(frontend, at, &keyspaces, time_left()).await?;
        let keys: Vec<_> = actions.iter().map(|(_, action)| request::key_of(action)).collect();
        let work = Box::pin(frontend.node.snapshots().transact(&moment.id, actions, time_left()));
        let reply = self.run(&header, &keys, work).await?;
        Ok(proto::TransactReply { scope: Some(moment.scope()), ..reply })
    }

    async fn read_pages(
        &self,
        keyspace: &str,
        read: PageRead,
        at: Option<&ReadAt>,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        let keyspaces = [self.cp_keyspace(keyspace).await?];
        let actions = vec![(keyspaces[0].row.id, Action::ReadPages(read))];
        let reply = match at {
            Some(at) => {
                let moment = Moment::resolve(self.frontend, at, &keyspaces, self.timeout).await?;
                Box::pin(self.frontend.node.snapshots().transact(&moment.id, actions, self.timeout)).await?
            }
            None => {
                let request = Request { actions, ..Request::default() };
                Box::pin(self.transactions().transact(request, self.timeout)).await?
            }
        };
        let mut results = reply.results.expect("a page read has no condition");
        Ok(results.remove(0).pages)
    }

    /// Observes the coordinator's `work` on the actions on `keys`, and converts its reply.
    async fn run<E: Into<Error>>(
        &self,
        header: &RequestHeader,
        keys: &[Bytes],
        work: BoxFuture<'_, Result<Reply, E>>,
    ) -> Result<proto::TransactReply, Error> {
        let frontend = self.frontend;
        let mut reply = match frontend.resolve(header) {
            Ok(mut resolved) => {
                let observation = frontend.telemetry.observe(self.authorizer.caller, Op::Txn, &mut resolved);
                observation.end(within(&resolved.trace, work).await.map_err(E::into))?
            }
            Err(_) => work.await.map_err(E::into)?,
        };
        yield_if_large(keys.len()).await;
        let map = frontend.node.map();
        let sessions = std::mem::take(&mut reply.sessions);
        let mut reply = proto::TransactReply { stamp: frontend.node.stamp().0, ..convert::reply(keys, reply) };
        for token in sessions {
            if let Some(row) = map.keyspaces.get(&token.keyspace) {
                reply.session_tokens.insert(row.name.clone(), token.encode());
            }
        }
        Ok(reply)
    }

    /// A forged token can only make another writer of the same keyspace retry.
    fn reservation(&self, token: Bytes) -> Result<Reservation, Error> {
        let reservation = Reservation::decode(token)?;
        let map = self.frontend.node.map();
        let rows = reservation.shards().iter().filter_map(|shard| map.shards.get(shard));
        let mut keyspaces = rows.filter_map(|row| map.keyspaces.get(&row.keyspace));
        if !keyspaces.all(|row| self.authorizer.writes_in(&row.name)) {
            return Err(self.authorizer.forbid("does not hold this reservation").into());
        }
        Ok(reservation)
    }

    async fn list_transactions(&self, keyspace: &str) -> Result<proto::ListTransactionsReply, Error> {
        let only = if keyspace.is_empty() { None } else { Some(self.cp_keyspace(keyspace).await?.row.id) };
        let map = self.frontend.node.metadata().routing_map();
        let rows = map.shards.values().filter(|row| only.is_none_or(|id| id == row.keyspace));
        // A retired shard keeps its commit records until their participants are resolved.
        let rows = rows.filter(|row| row.stage != ShardStage::Pending && map.drop_of(row.shard).is_none());
        let shards = rows.map(|row| row.shard).filter(|shard| map.mode_of(*shard) == Mode::Cp).collect();
        let mut reply = proto::ListTransactionsReply::default();
        for (shard, parts) in self.transactions().pending(shards, self.timeout).await {
            let keyspace = map.keyspaces.get(&map.shards[&shard].keyspace).map_or("", |row| &row.name);
            match parts {
                Ok(parts) => reply.transactions.extend(parts.into_iter().map(|part| pending(keyspace, shard, part))),
                Err(why) => reply.unreachable.push(format!("{keyspace}: {why}")),
            }
        }
        Ok(reply)
    }

    async fn leases(&self, keyspace: &str) -> Result<Leases, Error> {
        Ok(self.transactions().leases(self.cp_keyspace(keyspace).await?.row.id, self.timeout))
    }

    /// The lease of another user is not found.
    async fn own_lease(&self, keyspace: &str, id: u64) -> Result<(Leases, LeaseInfo), Error> {
        let leases = self.leases(keyspace).await?;
        let lease = leases.get(LeaseId(id)).await?;
        if !self.owns(keyspace, &lease) {
            return Err(TxnError::NoLease.into());
        }
        Ok((leases, lease))
    }

    /// Revoking deletes keys, so a narrower token of the same user is not enough.
    fn owns(&self, keyspace: &str, lease: &LeaseInfo) -> bool {
        lease.lease.scope == self.authorizer.id_space() || self.owns_all_leases(keyspace)
    }

    fn owns_all_leases(&self, keyspace: &str) -> bool {
        self.authorizer.allows(Need::keyspace(Permission::Admin, keyspace))
    }

    /// The leases that puts attach their keys to, except in keyspaces where the caller owns every lease.
    fn leases_to_check(&self, operations: &[TxnOperation]) -> BTreeSet<(String, LeaseId)> {
        let mut leases = BTreeSet::new();
        for TxnOperation { keyspace, step } in operations {
            if let Some(lease) = step.lease()
                && !self.owns_all_leases(keyspace)
            {
                leases.insert((keyspace.clone(), LeaseId(lease)));
            }
        }
        leases
    }

    /// Replaces the leases of other users, who could delete the key by revoking them, with one that does not exist. The
    /// transaction then fails like any whose lease has ended, unless it is a retry that gets its stored outcome.
    async fn hide_foreign_leases(
        &self,
        attached: &BTreeSet<(String, LeaseId)>,
        actions: &mut [(KeyspaceId, Action)],
    ) -> Result<(), Error> {
        let checks = attached.iter().map(|(keyspace, lease)| self.is_foreign(keyspace, *lease));
        let mut foreign = BTreeSet::new();
        for ((_, lease), is_foreign) in attached.iter().zip(try_join_all(checks).await?) {
            if is_foreign {
                foreign.insert(*lease);
            }
        }
        for (_, action) in actions {
            if let Action::Write(_, Some(lease)) = action
                && foreign.contains(lease)
            {
                *lease = UNGRANTED_LEASE;
            }
        }
        Ok(())
    }

    async fn is_foreign(&self, keyspace: &str, lease: LeaseId) -> Result<bool, Error> {
        match self.leases(keyspace).await?.get(lease).await {
            Ok(lease) => Ok(!self.owns(keyspace, &lease)),
            Err(TxnError::NoLease) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    async fn cp_keyspace(&self, name: &str) -> Result<Arc<Keyspace>, Error> {
        let keyspace = self.frontend.table_with(name, self.timeout).await?.keyspace(name)?.clone();
        if keyspace.row.mode != Mode::Cp {
            let problem = format!("{name} is an AP keyspace: transactions and leases need one with --mode cp");
            return Err(malformed("keyspace", problem).into());
        }
        Ok(keyspace)
    }

    async fn actions(&self, operations: Vec<TxnOperation>) -> Result<Vec<(KeyspaceId, Action)>, Error> {
        yield_if_large(operations.len()).await;
        let mut bytes = 0;
        let mut actions = Vec::with_capacity(operations.len());
        let mut last: Option<Arc<Keyspace>> = None;
        let map = self.frontend.node.map();
        for TxnOperation { keyspace: name, step } in operations {
            let keyspace = match last {
                Some(keyspace) if keyspace.row.name == name => keyspace,
                _ => self.cp_keyspace(&name).await?,
            };
            if let Step::Write { operation, .. } = &step {
                validate::check_finalized(operation, &map)?;
            }
            let action = request::action(step, &keyspace.row, &mut bytes)?;
            actions.push((keyspace.row.id, action));
            last = Some(keyspace);
        }
        yield_if_large(actions.len()).await;
        Ok(actions)
    }
}

/// A transaction is observed in the keyspace of its first operation.
fn observed_as(operations: &[TxnOperation], trace: &str) -> RequestHeader {
    let keyspace = operations.first().map_or("", |operation| &operation.keyspace);
    RequestHeader { trace: trace.to_owned(), ..RequestHeader::of(keyspace) }
}

fn pending(keyspace: &str, shard: ShardId, part: PendingPart) -> proto::PendingTransaction {
    let (state, primary_shard) = match part.pending.state {
        PendingState::Reserved => ("reserved", 0),
        PendingState::Prepared { primary } => ("prepared", primary.0),
        PendingState::Committed { .. } => ("committed", shard.0),
    };
    proto::PendingTransaction {
        id: part.pending.id.to_string(),
        keyspace: keyspace.to_owned(),
        shard: shard.0,
        state: state.to_owned(),
        coordinator: part.pending.id.0.actor.node.0,
        primary_shard,
        locks: part.pending.locks,
        age_ms: part.age.as_millis() as u64,
    }
}
