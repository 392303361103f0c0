//! Kvorum driver without the client library: one gRPC call per request, with its own routing table.
//!
//! **Invariant.** Every CP write carries a request id, as the library's do, so the benchmark measures writes that are
//! safe to retry.

use super::{CONNECTIONS_MAX, Target, Values, channel, error_reason, key};
use crate::{
    drivers::Driver,
    workload::{Level, Workload},
};
use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use kvorum_api::{PlacementRange, Sharding, proto};
use kvorum_client::bench::Channel;
use proto::{kv_client::KvClient, txn_client::TxnClient};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// One client.
pub struct Unary {
    map: Arc<RoutingTable>,
    is_leaderless: bool,
    level: Option<Level>,
    client: Bytes,
    sequence: u64,
    values: Values,
}

/// A connection to each shard's leader.
struct RoutingTable {
    keyspace: String,
    sharding: Sharding,
    shards: Vec<Route>,
    /// The highest stamp of any response.
    stamp: AtomicU64,
}

/// A shard and the connection to its leader.
struct Route {
    id: u64,
    range: PlacementRange,
    leader: Channel,
    address: String,
}

/// One caller per client, over a few connections.
pub async fn callers(target: &Target, workload: &Workload, clients: usize) -> Result<Vec<Unary>> {
    let mut maps = Vec::new();
    for _ in 0..clients.min(CONNECTIONS_MAX) {
        maps.push(Arc::new(map(target).await?));
    }
    let values = Values::of(workload.value_bytes);
    let pid = std::process::id() as u128;
    let caller = |number: usize| {
        let client = (pid << 96) | (u128::from(next_id()) << 32) | number as u128;
        Unary {
            map: maps[number % maps.len()].clone(),
            is_leaderless: target.driver == Driver::ApUnary,
            level: workload.level,
            client: Bytes::copy_from_slice(&client.to_be_bytes()),
            sequence: 0,
            values,
        }
    };
    Ok((0..clients).map(caller).collect())
}

/// The client address of the first shard's leader, or of one of its replicas if it has none.
pub async fn first_leader(target: &Target) -> Result<String> {
    Ok(map(target).await?.shards.into_iter().next().context("the keyspace has no shard")?.address)
}

/// Fetches the keyspace's shard map and opens a new connection to every leader.
async fn map(target: &Target) -> Result<RoutingTable> {
    let mut last = None;
    for address in &target.endpoints {
        match connect(target, address).await {
            Ok((_, reply)) => return routing_table_from(target, reply).await,
            Err(error) => last = Some(error),
        }
    }
    Err(last.context("no endpoint was given")?)
}

async fn connect(target: &Target, address: &str) -> Result<(Channel, proto::HandshakeReply)> {
    let channel = channel(address, &target.security)?;
    let mut kv = KvClient::new(channel.clone());
    let request = proto::HandshakeRequest { stamp: 0, keyspaces: vec![target.keyspace.clone()] };
    let reply =
        kv.handshake(request).await.map_err(|status| anyhow!("cannot connect to {address}: {}", status.message()))?;
    Ok((channel, reply.into_inner()))
}

async fn routing_table_from(target: &Target, reply: proto::HandshakeReply) -> Result<RoutingTable> {
    let keyspace = target.keyspace.as_str();
    let found = reply.keyspaces.iter().find(|found| found.name == keyspace);
    let found = found.with_context(|| format!("there is no keyspace {keyspace:?}: create it first"))?;
    let mut connections: BTreeMap<String, Channel> = BTreeMap::new();
    let mut shards = Vec::new();
    for shard in &found.shards {
        let leader = shard.replicas.iter().find(|replica| Some(replica.node) == shard.leader);
        // For a leaderless shard, each routing table picks a different replica.
        let any = || shard.replicas.get(next_id() as usize % shard.replicas.len().max(1));
        let leader = leader.or_else(any).context("a shard has no replica")?;
        if !connections.contains_key(&leader.address) {
            connections.insert(leader.address.clone(), connect(target, &leader.address).await?.0);
        }
        let range = PlacementRange { start: shard.start.clone(), end: shard.end.clone() };
        shards.push(Route {
            id: shard.id,
            range,
            leader: connections[&leader.address].clone(),
            address: leader.address.clone(),
        });
    }
    Ok(RoutingTable {
        keyspace: keyspace.to_owned(),
        sharding: Sharding::of_handshake(found),
        shards,
        stamp: AtomicU64::new(reply.stamp),
    })
}

/// A number that is unique within this process.
fn next_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl Unary {
    fn header(&self, is_write: bool) -> proto::RequestHeader {
        let ack = self.level.filter(|_| is_write && self.is_leaderless);
        proto::RequestHeader {
            keyspace: self.map.keyspace.clone(),
            stamp: self.map.stamp.load(Ordering::Relaxed),
            write_ack: ack.map_or_else(String::new, |level| level.name().to_owned()),
            ..proto::RequestHeader::default()
        }
    }

    fn read_level(&self) -> Option<proto::ReadLevel> {
        use proto::read_level::Kind;
        let (kind, staleness_ms_max) = match self.level {
            None if self.is_leaderless => (Kind::Quorum, 0),
            None | Some(Level::Linearizable) => (Kind::Linearizable, 0),
            Some(Level::Session) => (Kind::Session, 0),
            Some(Level::Bounded) => (Kind::Bounded, 200),
            Some(Level::Local) => (Kind::Local, 0),
            Some(Level::One) => (Kind::One, 0),
            Some(Level::Quorum) => (Kind::Quorum, 0),
            Some(Level::All) => (Kind::All, 0),
        };
        Some(proto::ReadLevel { kind: kind as i32, staleness_ms_max })
    }

    fn route(&self, key: &Bytes) -> &Route {
        let placement = self.map.sharding.placement_key(key);
        let shard = self.map.shards.iter().find(|shard| shard.range.contains(&placement));
        shard.expect("the shards of a keyspace cover every key")
    }

    fn leader_of(&self, key: &Bytes) -> KvClient<Channel> {
        KvClient::new(self.route(key).leader.clone())
    }

    fn next_request_id(&mut self) -> proto::RequestId {
        self.sequence += 1;
        proto::RequestId {
            client: self.client.clone(),
            sequence: self.sequence,
            first_sent: self.map.stamp.load(Ordering::Relaxed),
            lowest_unanswered: self.sequence,
        }
    }

    /// Writes both keys if both exist, in one transaction at the leader of the shard that decides it.
    pub async fn transfer(&mut self, keys: [u64; 2]) -> Result<(), String> {
        let request_id = self.next_request_id();
        let keys = keys.map(key);
        let [from, to] = keys.each_ref().map(|key| self.route(key));
        let mut primary = TxnClient::new(if from.id > to.id { from } else { to }.leader.clone());
        let operations = keys.map(|key| {
            let kind = Some(proto::condition::Kind::Present(proto::condition::Present {}));
            let condition = Some(proto::Condition { kind });
            let put = proto::Put { key, value: self.values.next_value(), condition, ..proto::Put::default() };
            let kind = Some(proto::txn_operation::Kind::Put(put));
            proto::TxnOperation { keyspace: self.map.keyspace.clone(), kind, lease: 0 }
        });
        let stamp = request_id.first_sent;
        let request_id = Some(request_id);
        let request = proto::TransactRequest { operations: operations.into(), request_id, stamp, ..Default::default() };
        let reply = primary.transact(request).await.map_err(|status| reason(&status))?.into_inner();
        self.map.stamp.fetch_max(reply.stamp, Ordering::Relaxed);
        if reply.committed { Ok(()) } else { Err("not found".to_owned()) }
    }

    /// Stores a value under every key, as one atomic batch if there are many.
    pub async fn put(&mut self, keys: &[u64]) -> Result<(), String> {
        // AP keyspaces have no request deduplication; repeating a blind put is harmless.
        let request_id = (!self.is_leaderless).then(|| self.next_request_id());
        let put =
            |number: &u64| proto::Put { key: key(*number), value: self.values.next_value(), ..proto::Put::default() };
        let mut leader = self.leader_of(&key(keys[0]));
        let header = Some(self.header(true));
        let reply = match keys {
            [one] => leader.put(proto::PutRequest { header, request_id, put: Some(put(one)) }).await,
            many => {
                let operation = |number| proto::Operation { kind: Some(proto::operation::Kind::Put(put(number))) };
                let operations = many.iter().map(operation).collect();
                leader.batch(proto::BatchRequest { header, request_id, operations }).await
            }
        };
        let reply = reply.map_err(|status| reason(&status))?.into_inner();
        self.observe(reply.receipt.as_ref());
        if reply.applied { Ok(()) } else { Err("not applied".to_owned()) }
    }

    /// Reads the keys with concurrent calls and returns whether all exist.
    pub async fn get(&self, keys: &[u64]) -> Result<bool, String> {
        let found = futures::future::try_join_all(keys.iter().map(|number| self.get_one(*number))).await?;
        Ok(found.into_iter().all(|exists| exists))
    }

    async fn get_one(&self, number: u64) -> Result<bool, String> {
        let key = key(number);
        let mut leader = self.leader_of(&key);
        let request = proto::GetRequest { header: Some(self.header(false)), key, level: self.read_level(), at: None };
        let reply = leader.get(request).await.map_err(|status| reason(&status))?.into_inner();
        self.observe(reply.receipt.as_ref());
        Ok(reply.entry.is_some())
    }

    /// Reads up to `limit` entries starting at key `from`, from that key's shard only.
    pub async fn scan(&self, from: u64, limit: u64) -> Result<(), String> {
        let start = key(from);
        let end = key(from + limit);
        let mut leader = self.leader_of(&start);
        let header = Some(self.header(false));
        let level = self.read_level();
        let request = proto::ScanRequest { header, start, end, limit, level, ..proto::ScanRequest::default() };
        let mut messages = leader.scan(request).await.map_err(|status| reason(&status))?.into_inner();
        let mut entries = 0;
        while let Some(message) = messages.message().await.map_err(|status| reason(&status))? {
            entries += message.entries.len();
        }
        if entries == 0 { Err("not found".to_owned()) } else { Ok(()) }
    }

    fn observe(&self, receipt: Option<&proto::Receipt>) {
        let stamp = receipt.map_or(0, |receipt| receipt.stamp);
        self.map.stamp.fetch_max(stamp, Ordering::Relaxed);
    }
}

fn reason(status: &tonic::Status) -> String {
    format!("{:?}: {}", status.code(), error_reason(status.message()))
}

/// Succeeds if every shard of the keyspace accepts a write.
pub async fn is_ready(target: &Target) -> Result<()> {
    let map = map(target).await?;
    for shard in &map.shards {
        KvClient::new(shard.leader.clone()).handshake(proto::HandshakeRequest::default()).await?;
    }
    let mut unary = Unary {
        map: Arc::new(map),
        is_leaderless: target.driver == Driver::ApUnary,
        level: None,
        // New for each attempt: a shard refuses the sequence numbers that an earlier attempt has passed.
        client: Bytes::copy_from_slice(&u128::from(next_id()).to_be_bytes()),
        sequence: 0,
        values: Values::of(8),
    };
    for number in 0..64 {
        unary.put(&[number]).await.map_err(anyhow::Error::msg)?;
    }
    Ok(())
}
