//! The frontend's part of transactions and leases: authorization, admission and validation.
//!
//! **Invariant.** Every operation is authorized before any keyspace is looked up, and all are validated before any
//! runs.

use super::{
    Frontend, RequestHeader,
    admission::Permit,
    convert::{
        from_proto, malformed,
        txn::{self as convert, Requested},
        validate,
    },
};
use crate::{access::{Need, Session, Share}, grpc::error::{self, txn_failure}, observability::metrics::Op, frontend::telemetry::within};
use futures::future::try_join_all;
use kvorum_api::{KeyspaceId, Mode, Permission, Refused, Stamp, frame::Failure, limits::KEY_BYTES_MAX, proto};
use kvorum_consensus::txn::{Action, Lease, LeaseId, LeaseInfo, PendingState, Request, Reservation, TxnError};
use std::{collections::BTreeSet, slice, time::Duration};
use tokio::time::Instant;

/// One admitted call about transactions or leases. Its methods fail with the failure to send.
pub struct TxnCall<'a> {
    frontend: &'a Frontend,
    session: &'a Session<'a>,
    timeout: Duration,
    /// W3C trace context; empty if none.
    trace: String,
    _admitted: (Option<Share>, Permit),
}

#[expect(clippy::needless_pass_by_value, reason = "made for map_err")]
fn refused(error: Refused) -> Failure {
    error::refusal(&error)
}

#[expect(clippy::missing_errors_doc, reason = "stated once, on the type")]
impl<'a> TxnCall<'a> {
    pub fn admit(
        frontend: &'a Frontend,
        session: &'a Session<'a>,
        bytes: usize,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        frontend.observe(Stamp::default()).map_err(refused)?;
        let admitted = (session.admit_request(bytes)?, frontend.admit(bytes).map_err(refused)?);
        Ok(TxnCall { frontend, session, timeout, trace: String::new(), _admitted: admitted })
    }

    #[must_use]
    pub fn with_trace(self, trace: String) -> Self {
        TxnCall { trace, ..self }
    }

    pub async fn transact(&self, request: proto::TransactRequest) -> Result<proto::TransactReply, Failure> {
        convert::check_count(request.operations.len()).map_err(refused)?;
        let requested = request.operations.into_iter().map(convert::requested);
        let requested: Vec<_> = requested.collect::<Result<_, _>>().map_err(refused)?;
        let mut reveals_value = false;
        for (keyspace, operation) in &requested {
            reveals_value |= self.authorize(keyspace, operation)?;
        }
        let id = request.request_id.map(|id| validate::request_id(from_proto::request_id(&id)?));
        let mut id = id.transpose().map_err(refused)?;
        id.iter_mut().for_each(|id| id.client = self.session.bind_client_of(id.client, reveals_value));
        let stamp = Stamp(request.stamp).max(id.map(|id| id.first_sent).unwrap_or_default());
        // The coordinator's stamp becomes the age of the transaction in every shard.
        self.frontend.node.wait_for_clock_check(self.timeout).await;
        self.frontend.check_time()?;
        self.frontend.observe(stamp).map_err(refused)?;
        let reservation = request.reservation.map(|token| self.reservation(token)).transpose()?;
        let keyspace = requested.first().map(|(keyspace, _)| keyspace.clone()).unwrap_or_default();
        let attached = self.leases_to_check(&requested);
        let actions = self.actions(requested).await?;
        let mut timeout = self.timeout;
        if !attached.is_empty() {
            let started = Instant::now();
            let mut checks = Vec::new();
            for (keyspace, lease) in &attached {
                checks.push(self.check_may_attach(keyspace, *lease));
            }
            try_join_all(checks).await?;
            timeout = timeout.saturating_sub(started.elapsed());
        }
        let keys: Vec<_> = actions.iter().map(|(_, action)| convert::key_of(action)).collect();
        let request = Request { id, principal: self.session.author(), reservation, actions };
        let work = Box::pin(self.frontend.node.transactions().transact(request, timeout));
        // It is observed in the keyspace of its first operation.
        let header = RequestHeader { keyspace, trace: self.trace.clone(), ..RequestHeader::default() };
        let mut reply = match self.frontend.resolve(header) {
            Ok(mut resolved) => {
                let observed = self.frontend.telemetry.observe(self.session.caller, Op::Txn, &mut resolved);
                observed.end(within(&resolved.trace, work).await.map_err(txn_failure))?
            }
            Err(_) => work.await.map_err(txn_failure)?,
        };
        let map = self.frontend.node.map();
        let tokens = std::mem::take(&mut reply.sessions).into_iter();
        let tokens =
            tokens.filter_map(|token| Some((map.keyspaces.get(&token.keyspace)?.name.clone(), token.encode())));
        let session_tokens = tokens.collect();
        let stamp = self.frontend.node.stamp().0;
        Ok(proto::TransactReply { session_tokens, stamp, ..convert::reply(&keys, reply) })
    }

    /// A reservation keeps writers away, so it needs the right to write.
    pub async fn reserve(&self, request: proto::ReserveRequest) -> Result<proto::Reservation, Failure> {
        convert::check_count(request.keys.len()).map_err(refused)?;
        let requested = request.keys.into_iter().map(convert::reserved).collect::<Result<Vec<_>, _>>();
        let requested = requested.map_err(refused)?;
        for (keyspace, keys) in &requested {
            self.session.check(Need { action: Permission::Write, ..need_to_read(keyspace, keys) })?;
        }
        let reservation = self
            .frontend
            .node
            .transactions()
            .reserve(self.actions(requested).await?, self.timeout)
            .await
            .map_err(txn_failure)?;
        Ok(proto::Reservation { token: reservation.encode() })
    }

    /// A forged token can only make another writer of the same keyspace retry.
    fn reservation(&self, reservation: proto::Reservation) -> Result<Reservation, Failure> {
        let reservation = Reservation::decode(reservation.token).map_err(refused)?;
        let map = self.frontend.node.map();
        let rows = reservation.shards().iter().filter_map(|shard| map.shards.get(shard));
        let mut keyspaces = rows.filter_map(|row| map.keyspaces.get(&row.keyspace));
        if !keyspaces.all(|row| self.session.writes_in(&row.name)) {
            return Err(self.session.forbid("does not hold this reservation").into());
        }
        Ok(reservation)
    }

    /// Renews or releases a reservation.
    pub async fn keep(&self, reservation: proto::Reservation, is_renewal: bool) -> Result<(), Failure> {
        let reservation = self.reservation(reservation)?;
        match is_renewal {
            true => self.frontend.node.transactions().renew(&reservation).await,
            false => self.frontend.node.transactions().release(reservation),
        }
        Ok(())
    }

    pub async fn list_transactions(&self, keyspace: &str) -> Result<proto::ListTransactionsReply, Failure> {
        self.session.check(Need::keyspace(Permission::Admin, keyspace))?;
        let only = if keyspace.is_empty() { None } else { Some(self.cp_keyspace(keyspace).await?) };
        let map = self.frontend.node.map();
        let rows = map.shards.values().filter(|row| only.is_none_or(|id| id == row.keyspace));
        let rows = rows.filter(|row| map.drop_of(row.shard).is_none());
        let shards = rows.map(|row| row.shard).filter(|shard| map.mode_of(*shard) == Mode::Cp).collect();
        let mut reply = proto::ListTransactionsReply::default();
        for (shard, parts) in
            self.frontend.node.transactions().pending(shards, self.timeout).await.map_err(txn_failure)?
        {
            let keyspace = map.keyspaces.get(&map.shards[&shard].keyspace).map_or("", |row| &row.name);
            for part in
                parts.inspect_err(|why| reply.unreachable.push(format!("{keyspace}: {why}"))).unwrap_or_default()
            {
                let (state, primary) = match part.pending.state {
                    PendingState::Reserved => ("reserved", 0),
                    PendingState::Prepared { primary } => ("prepared", primary.0),
                    PendingState::Committed { .. } => ("committed", shard.0),
                };
                reply.transactions.push(proto::PendingTransaction {
                    id: part.pending.id.to_string(),
                    keyspace: keyspace.to_owned(),
                    shard: shard.0,
                    state: state.to_owned(),
                    coordinator: part.pending.id.0.actor.node.0,
                    primary_shard: primary,
                    locks: part.pending.locks,
                    age_ms: part.age.as_millis() as u64,
                });
            }
        }
        Ok(reply)
    }

    pub async fn grant_lease(&self, request: proto::GrantLeaseRequest) -> Result<proto::Lease, Failure> {
        let lease = Lease { ttl_ms: request.ttl_ms, owner: self.session.author(), scope: self.session.id_space() };
        let keyspace = self.lease_keyspace(&request.keyspace).await?;
        Ok(convert::lease(
            self.frontend.node.transactions().leases(keyspace, self.timeout).grant(lease).await.map_err(txn_failure)?,
        ))
    }

    /// Keeps a lease alive, or revokes it. The lease of another user is not found.
    pub async fn keep_lease(&self, request: proto::LeaseRequest, is_renewal: bool) -> Result<proto::Lease, Failure> {
        let leases =
            self.frontend.node.transactions().leases(self.lease_keyspace(&request.keyspace).await?, self.timeout);
        let found = Some(leases.get(LeaseId(request.id)).await.map_err(txn_failure)?)
            .filter(|lease| self.owns(&request.keyspace, lease));
        let mut lease = found.ok_or_else(|| txn_failure(TxnError::NoLease))?;
        match is_renewal {
            true => lease.renewed = leases.keep_alive(lease.id).await.map_err(txn_failure)?,
            false => leases.revoke(lease.id).await.map_err(txn_failure)?,
        }
        Ok(convert::lease(lease))
    }

    /// A claim keeps others from the lock, so it needs the right to write the lock's keys.
    pub async fn claim_lock(&self, request: proto::ClaimLockRequest) -> Result<proto::ClaimLockReply, Failure> {
        let holder = [&request.name[..], b"/holder"].concat();
        self.session.authorize(Need { action: Permission::Write, ..Need::read(&request.keyspace, &holder) })?;
        if request.name.is_empty() || holder.len() > KEY_BYTES_MAX {
            let problem = format!("is empty or too long: NAME/holder must be a key of at most {KEY_BYTES_MAX} bytes");
            return Err(refused(malformed("name", problem)));
        }
        let leases = self.frontend.node.transactions().leases(self.cp_keyspace(&request.keyspace).await?, self.timeout);
        let lease = leases.get(LeaseId(request.lease)).await.map_err(txn_failure)?;
        if !self.owns(&request.keyspace, &lease) {
            return Err(txn_failure(TxnError::NoLease));
        }
        let version = leases.claim(lease.id, &request.name).await.map_err(txn_failure)?;
        Ok(proto::ClaimLockReply { version: version.map(super::convert::to_proto::version) })
    }

    pub async fn list_leases(&self, keyspace: &str) -> Result<proto::ListLeasesReply, Failure> {
        let leases = self.frontend.node.transactions().leases(self.lease_keyspace(keyspace).await?, self.timeout);
        let leases = leases.list().await.map_err(txn_failure)?.into_iter().filter(|lease| self.owns(keyspace, lease));
        Ok(proto::ListLeasesReply { leases: leases.map(convert::lease).collect() })
    }

    /// Revoking deletes keys, so a narrower token of the same user is not enough.
    fn owns(&self, keyspace: &str, lease: &LeaseInfo) -> bool {
        lease.lease.scope == self.session.id_space() || self.session.allows(Need::keyspace(Permission::Admin, keyspace))
    }

    /// The leases that puts attach their keys to, except in keyspaces where the caller owns every lease.
    fn leases_to_check(&self, requested: &[(String, Requested)]) -> BTreeSet<(String, LeaseId)> {
        let mut leases = BTreeSet::new();
        for (keyspace, operation) in requested {
            if let Requested::Write(_, Some(lease)) = operation
                && !self.session.allows(Need::keyspace(Permission::Admin, keyspace))
            {
                leases.insert((keyspace.clone(), *lease));
            }
        }
        leases
    }

    /// The lease of another user is not found: its owner could delete the key by revoking it.
    async fn check_may_attach(&self, keyspace: &str, lease: LeaseId) -> Result<(), Failure> {
        let leases = self.frontend.node.transactions().leases(self.cp_keyspace(keyspace).await?, self.timeout);
        match leases.get(lease).await {
            Ok(lease) if !self.owns(keyspace, &lease) => Err(txn_failure(TxnError::NoLease)),
            // The transaction finds out itself, unless it is a retry that gets its stored outcome.
            Ok(_) | Err(TxnError::NoLease) => Ok(()),
            Err(error) => Err(txn_failure(error)),
        }
    }

    async fn lease_keyspace(&self, name: &str) -> Result<KeyspaceId, Failure> {
        if !self.session.writes_in(name) {
            self.session.check(Need::keyspace(Permission::Write, name))?;
        }
        self.cp_keyspace(name).await
    }

    async fn cp_keyspace(&self, name: &str) -> Result<KeyspaceId, Failure> {
        let table = self.frontend.table_for(name, 0, self.timeout).await.map_err(refused)?;
        let row = &table.keyspace(name).map_err(refused)?.row;
        check_cp(row.mode, name).map(|()| row.id)
    }

    /// Returns whether the operation's outcome reveals a value.
    fn authorize(&self, keyspace: &str, operation: &Requested) -> Result<bool, Failure> {
        let Requested::Write(write, _) = operation else {
            return Ok(self.session.authorize(need_to_read(keyspace, operation)).map(|()| true)?);
        };
        self.session.authorize_write(keyspace, slice::from_ref(write))?;
        Ok(crate::access::reveals_value(write))
    }

    async fn actions(&self, requested: Vec<(String, Requested)>) -> Result<Vec<(KeyspaceId, Action)>, Failure> {
        let mut table = self.frontend.router.table();
        let mut bytes = 0;
        let mut actions = Vec::with_capacity(requested.len());
        for (name, operation) in requested {
            if table.keyspace(&name).is_err() {
                table = self.frontend.table_for(&name, 0, self.timeout).await.map_err(refused)?;
            }
            let row = &table.keyspace(&name).map_err(refused)?.row;
            check_cp(row.mode, &name)?;
            if let Requested::Write(write, _) = &operation {
                self.session.check_room(row, slice::from_ref(write))?;
            }
            actions.push((row.id, convert::action(operation, row, &mut bytes).map_err(refused)?));
        }
        Ok(actions)
    }
}

fn check_cp(mode: Mode, name: &str) -> Result<(), Failure> {
    let problem = || format!("{name} is an AP keyspace: transactions and leases need one with --mode cp");
    if mode == Mode::Cp { Ok(()) } else { Err(refused(malformed("keyspace", problem()))) }
}

fn need_to_read<'a>(keyspace: &'a str, operation: &'a Requested) -> Need<'a> {
    match operation {
        Requested::Write(write, _) => Need::read(keyspace, write.key()),
        Requested::Get(key) | Requested::Check(key, _) => Need::read(keyspace, key),
        Requested::Scan(range, _) | Requested::CheckRange(range, _) => {
            Need::read_range(keyspace, &range.start, &range.end)
        }
    }
}
