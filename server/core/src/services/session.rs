//! The session of a client that has no Kvorum library: the node keeps its session tokens, and makes its request ids.
//!
//! **Invariant.** A CP write is applied at most once, and an AP write is never repeated.

use super::{
    outcome::OutcomeWait,
    txn::{TxnCall, TxnRequest, cost_bytes},
};
use crate::{
    access::Caller,
    error::{Error, Reason},
    frontend::{
        Frontend, Locality, MultiGetReply, MultiGetRequest, RequestHeader, RequestId, Throttling, WriteReply,
        WriteRequest,
        router::{FormerLevel, Keyspace},
    },
};
use bytes::Bytes;
use kvorum_api::{
    Mode, ReadLevel, SessionToken, ShardId, Stamp, WriteAck, WriteOrder,
    frame::{Entry, Operation, WireReceipt},
    proto,
};
use parking_lot::Mutex;
use rand::{RngExt as _, rand_core::UnwrapErr, rngs::SysRng};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The request ids that no write uses now. A shard keeps a row for each client id, so sessions share them. Each serves
/// one write at a time, so that a slow write never falls below its watermark.
#[derive(Debug, Default)]
pub struct RequestIds(Mutex<Vec<RequestId>>);

impl RequestIds {
    /// Fails if this node does not know the time, with which it dates the id.
    pub fn take(&self, frontend: &Frontend) -> Result<RequestId, Error> {
        frontend.check_time()?;
        let idle = self.0.lock().pop();
        let (client, sequence) = match idle {
            Some(last) => (last.client, last.sequence + 1),
            None => (UnwrapErr(SysRng).random(), 1),
        };
        Ok(RequestId { client, sequence, first_sent: frontend.node.stamp(), lowest_unanswered: sequence })
    }

    /// Takes back an id whose outcome is no longer needed.
    pub fn give_back(&self, id: RequestId) {
        self.0.lock().push(id);
    }
}

/// How far a session's token covers what it saw in a keyspace before that was read at `session`.
struct CatchUp {
    former: FormerLevel,
    /// The CP shards that it has read at the former level since. No single read covers an AP shard.
    shards: BTreeSet<ShardId>,
}

/// One client's calls, one after the other. Every method fails with the error of the call that it makes.
pub struct Session {
    frontend: Arc<Frontend>,
    ids: Arc<RequestIds>,
    /// By name, for keyspaces whose default read level is `session`.
    tokens: BTreeMap<String, Arc<SessionToken>>,
    /// The revision of the map when the session began.
    first_revision: u64,
    /// By keyspace name.
    catch_ups: BTreeMap<String, CatchUp>,
    /// The shards whose last write another node served.
    remote_shards: BTreeSet<ShardId>,
    /// The highest stamp of its receipts and tokens.
    stamp: Stamp,
    /// Whether its reads are [inspections](RequestHeader::is_inspection).
    pub is_inspecting: bool,
}

impl Session {
    #[must_use]
    pub fn new(frontend: Arc<Frontend>, ids: Arc<RequestIds>) -> Self {
        Session {
            first_revision: frontend.router.table().map.revision,
            frontend,
            ids,
            tokens: BTreeMap::new(),
            catch_ups: BTreeMap::new(),
            remote_shards: BTreeSet::new(),
            stamp: Stamp::default(),
            is_inspecting: false,
        }
    }

    /// What it has seen, by keyspace name.
    #[must_use]
    pub fn tokens(&self) -> BTreeMap<String, Arc<SessionToken>> {
        self.tokens.clone()
    }

    /// Adds the tokens of a session that has written on behalf of this one.
    pub fn adopt(&mut self, tokens: BTreeMap<String, Arc<SessionToken>>) {
        for (keyspace, token) in tokens {
            self.extend(&keyspace, Arc::unwrap_or_clone(token));
        }
    }

    /// A request header with the session's token.
    #[must_use]
    pub fn header(&self, keyspace: &Keyspace) -> RequestHeader {
        let row = &keyspace.row;
        let session = self.tokens.get(&row.name).filter(|token| token.keyspace == row.id).cloned();
        RequestHeader { session, locality: locality(keyspace), ..RequestHeader::of(&row.name) }
    }

    /// The level that replaces a keyspace's default, if the session is older than that default.
    #[must_use]
    pub fn former_level(&self, keyspace: &Keyspace) -> Option<FormerLevel> {
        keyspace.former_level.filter(|former| former.until_revision > self.first_revision)
    }

    /// Reads each key on its own, at `level` or else at the keyspace's default level.
    pub async fn get_many(
        &mut self,
        caller: &Caller,
        keyspace: &str,
        keys: &[Bytes],
        level: Option<ReadLevel>,
    ) -> Result<Vec<Option<Entry>>, Error> {
        // The first catch-up is found only after a read at `session`, so that other levels pay nothing for it.
        if level.is_none()
            && self.catch_ups.contains_key(keyspace)
            && let Some(routed) = self.keyspace_to_catch_up(keyspace, keys)
        {
            return Box::pin(self.read_at_former_level(caller, &routed, keys)).await;
        }
        let reply = self.read(caller, keyspace, keys, level).await?;
        if level.is_none()
            && !reply.seen.is_empty()
            && let Some(routed) = self.keyspace_to_catch_up(keyspace, keys)
        {
            return Box::pin(self.read_at_former_level(caller, &routed, keys)).await;
        }
        Ok(self.entries_of(keyspace, reply))
    }

    /// The keyspace, if a read of `keys` at `session` could return less than the session has seen.
    fn keyspace_to_catch_up(&self, name: &str, keys: &[Bytes]) -> Option<Arc<Keyspace>> {
        let table = self.frontend.router.table();
        let keyspace = table.keyspace(name).ok()?;
        let former = self.former_level(keyspace)?;
        let done = self.catch_ups.get(name).filter(|catch_up| catch_up.former == former);
        let is_covered =
            done.is_some_and(|done| keys.iter().all(|it| done.shards.contains(&keyspace.shard_of_key(it))));
        if is_covered { None } else { Some(keyspace.clone()) }
    }

    async fn read_at_former_level(
        &mut self,
        caller: &Caller,
        keyspace: &Keyspace,
        keys: &[Bytes],
    ) -> Result<Vec<Option<Entry>>, Error> {
        let name = &keyspace.row.name;
        let former = keyspace.former_level.expect("only a keyspace with a former level needs a catch-up");
        let reply = self.read(caller, name, keys, Some(former.level)).await?;
        let earlier = self.catch_ups.remove(name).filter(|catch_up| catch_up.former == former);
        let mut shards = earlier.map(|catch_up| catch_up.shards).unwrap_or_default();
        if keyspace.row.mode == Mode::Cp {
            shards.extend(reply.seen.iter().flat_map(SessionToken::shard_ids));
        }
        self.catch_ups.insert(name.clone(), CatchUp { former, shards });
        Ok(self.entries_of(name, reply))
    }

    fn entries_of(&mut self, keyspace: &str, reply: MultiGetReply) -> Vec<Option<Entry>> {
        for token in reply.seen {
            self.extend(keyspace, token);
        }
        reply.entries
    }

    async fn read(
        &mut self,
        caller: &Caller,
        keyspace: &str,
        keys: &[Bytes],
        level: Option<ReadLevel>,
    ) -> Result<MultiGetReply, Error> {
        let mut header = RequestHeader { session: self.tokens.get(keyspace).cloned(), ..RequestHeader::of(keyspace) };
        header.is_inspection = self.is_inspecting;
        if level == Some(ReadLevel::Quorum)
            && let Ok(keyspace) = self.frontend.router.table().keyspace(keyspace)
        {
            header.locality = locality(keyspace);
        }
        let reply = self.frontend.get_many(caller, MultiGetRequest { header, keys, level }).await;
        if reply.as_ref().is_err_and(|error| error.is(&Reason::SessionNotMet)) {
            // What the session saw in AP may be on a node that never returns. In CP a majority has it.
            self.tokens.retain(|name, token| name != keyspace || token.vectors.is_empty());
        }
        reply
    }

    /// Applies operations to one CP shard as a batch, across leader changes. With `wait`, it goes on beyond its timeout
    /// while its outcome is unknown.
    pub async fn write_batch(
        &mut self,
        caller: &Caller,
        keyspace: &Keyspace,
        shard: ShardId,
        operations: Vec<Operation>,
        wait: Option<OutcomeWait<'_>>,
    ) -> Result<WriteReply, Error> {
        let id = self.ids.take(&self.frontend)?;
        let mut request = WriteRequest::new(RequestHeader::of(&keyspace.row.name), operations);
        // Without an id, the forwarder adds its own and can batch the write with those of other sessions. But it
        // would also apply the write to a keyspace that has become AP, whose results mean something else.
        if !self.remote_shards.remove(&shard) || keyspace.row.is_converting() || wait.is_some() {
            request.id = Some(id);
        }
        let frontend = &self.frontend;
        let reply = match wait {
            Some(wait) => {
                let attempt = |_| frontend.write_with_retries(caller, request.clone(), Throttling::Fail);
                Box::pin(wait.repeat(frontend, caller, || request.bytes(), attempt)).await
            }
            None => frontend.write_with_retries(caller, request, Throttling::Fail).await,
        };
        self.ids.give_back(id);
        let reply = reply?;
        if reply.delivered.receipt.node != self.frontend.id {
            self.remote_shards.insert(shard);
        }
        self.observe_write(keyspace, &reply.delivered);
        Ok(reply)
    }

    /// Applies each operation to an AP keyspace on its own, all at once.
    pub async fn write_each(
        &mut self,
        caller: &Caller,
        keyspace: &Keyspace,
        operations: &[Operation],
    ) -> Vec<Result<WriteReply, Error>> {
        let mut writes = Vec::with_capacity(operations.len());
        for operation in operations {
            let mut request = WriteRequest::new(RequestHeader::of(&keyspace.row.name), vec![operation.clone()]);
            if is_ordered_by_stamp(keyspace, None) {
                request.header.stamp = self.stamp;
                request.header.session = self.header(keyspace).session.and_then(|it| it.for_write()).map(Arc::new);
            }
            // A touch begins with a read.
            if matches!(operation, Operation::Touch { .. }) {
                request.header.session = self.header(keyspace).session;
            }
            writes.push(self.frontend.write(caller, request));
        }
        let replies = futures::future::join_all(writes).await;
        for reply in replies.iter().flatten() {
            self.observe_write(keyspace, &reply.delivered);
        }
        replies
    }

    /// The coordinator gives the transaction a request id, and repeats it across leader changes.
    pub async fn transact(&mut self, caller: &Caller, request: TxnRequest) -> Result<proto::TransactReply, Error> {
        let request = TxnRequest { is_inspection: self.is_inspecting, ..request };
        let reply = TxnCall::new(&self.frontend, caller).transact(request).await?;
        Ok(self.observe_transaction(reply))
    }

    /// As [`Session::transact`] for one that writes, but goes on beyond its timeout while its outcome is unknown.
    /// `request` makes the same request for each attempt.
    pub async fn commit(
        &mut self,
        caller: &Caller,
        request: impl Fn() -> TxnRequest + Sync,
        wait: OutcomeWait<'_>,
    ) -> Result<proto::TransactReply, Error> {
        let frontend = &self.frontend;
        let id = self.ids.take(frontend)?;
        let attempt = |is_in_doubt| {
            let mut request = TxnRequest { id: Some(id), ..request() };
            if is_in_doubt {
                // The first attempt has released the reservation, and a conflict would say nothing of its outcome.
                request.reservation = None;
                request.conflicts_with_pause = false;
            }
            async move { TxnCall { is_in_doubt, ..TxnCall::new(frontend, caller) }.transact(request).await }
        };
        let reply = wait.repeat(frontend, caller, || cost_bytes(&request().operations), attempt).await;
        self.ids.give_back(id);
        Ok(self.observe_transaction(reply?))
    }

    fn observe_transaction(&mut self, reply: proto::TransactReply) -> proto::TransactReply {
        let table = self.frontend.router.table();
        for (name, token) in &reply.session_tokens {
            if let Ok(keyspace) = table.keyspace(name) {
                self.note_token(keyspace, token);
            }
        }
        reply
    }

    /// Adds what a reply has shown. A caller of [`Session::header`] passes every receipt that it gets.
    pub fn observe(&mut self, keyspace: &Keyspace, receipt: Option<&proto::Receipt>) {
        if let Some(receipt) = receipt {
            self.stamp = self.stamp.max(Stamp(receipt.stamp));
            self.note_token(keyspace, &receipt.session_token);
        }
    }

    fn observe_write(&mut self, keyspace: &Keyspace, delivered: &WireReceipt) {
        self.stamp = self.stamp.max(delivered.receipt.stamp);
        if keyspace.row.read_level == ReadLevel::Session {
            self.extend(&keyspace.row.name, delivered.session_token());
        }
    }

    fn note_token(&mut self, keyspace: &Keyspace, token: &Bytes) {
        if keyspace.row.read_level == ReadLevel::Session
            && let Ok(token) = SessionToken::decode(token)
        {
            self.extend(&keyspace.row.name, token);
        }
    }

    fn extend(&mut self, keyspace: &str, mut token: SessionToken) {
        self.stamp = self.stamp.max(token.stamp);
        token.mark_whole();
        // A token that does not merge is of a dropped keyspace of the same name.
        if let Some(known) = self.tokens.get_mut(keyspace)
            && Arc::make_mut(known).merge(&token)
        {
            return;
        }
        self.tokens.insert(keyspace.to_owned(), Arc::new(token));
    }
}

/// A session reads at `quorum` to see its writes, so it asks the same replicas as they do.
fn locality(keyspace: &Keyspace) -> Locality {
    Locality { zone: None, is_local_quorum: keyspace.row.write_ack == WriteAck::LocalQuorum }
}

/// Whether only a stamp orders a write after one that another node coordinated: it has no version round that meets
/// every earlier write. `None` is the keyspace's default level.
pub fn is_ordered_by_stamp(keyspace: &Keyspace, ack: Option<WriteAck>) -> bool {
    let row = &keyspace.row;
    row.options.write_order == WriteOrder::Clock
        || matches!(ack.unwrap_or(row.write_ack), WriteAck::One | WriteAck::LocalQuorum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::{
        testing::maps::{add, map},
        testing::{Fixture, NOW_MS},
    };
    use kvorum_api::{Mode, PlacementRange, Sharding, frame::Condition};

    #[tokio::test]
    async fn write_without_a_version_round_carries_the_stamp_of_the_one_before() {
        assert_second_write_has_a_stamp(WriteOrder::Clock, WriteAck::Quorum).await;
        assert_second_write_has_a_stamp(WriteOrder::Quorum, WriteAck::One).await;
    }

    async fn assert_second_write_has_a_stamp(order: WriteOrder, ack: WriteAck) {
        let mut map = map();
        add(&mut map, "carts", Sharding::Range, vec![(PlacementRange::all(), vec![1])]);
        for row in map.keyspaces.values_mut() {
            row.mode = Mode::Ap;
            row.options.write_order = order;
            row.write_ack = ack;
        }
        let fixture = Fixture::new(map, "");
        let caller = Caller::anonymous(fixture.frontend.access.clone(), "test");
        let keyspace = fixture.frontend.keyspace("carts").await.unwrap();
        let mut session = Session::new(fixture.frontend.clone(), Arc::default());
        for value in ["a", "b"] {
            let put = Operation::Put {
                key: "k".into(),
                value: value.into(),
                ttl_ms: None,
                condition: Condition::None,
                return_previous: false,
            };
            assert!(session.write_each(&caller, &keyspace, &[put]).await[0].is_ok());
        }
        let stamp = fixture.shard(1).write_calls.lock()[1].1.stamp;
        assert_eq!(stamp, Stamp::from_ms(NOW_MS));
    }
}
