//! etcd driver: uses the gRPC API and sends every request to the leader.
//!
//! **Invariant.** A single-key request is a `Put` or a `Range` and a multi-key request is one `Txn`, as with etcd's own
//! clients.

use super::{CONNECTIONS_MAX, REQUEST_TIMEOUT, Target, Values, channel, key};
use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use kvorum_client::bench::Channel;
use tokio::time::Instant;

/// Generated.
#[allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated code")]
pub mod interface {
    tonic::include_proto!("etcdserverpb");
}

use interface::{
    Compare, PutRequest, RangeRequest, RequestOp, ResponseOp, StatusRequest, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    kv_client::KvClient,
    maintenance_client::MaintenanceClient,
    request_op, response_op,
};

/// One client.
pub struct Etcd {
    kv: KvClient<Channel>,
    values: Values,
    /// Read the member's local state (a serializable read, in etcd's terms).
    is_local: bool,
}

/// One caller per client, over a few connections.
pub async fn callers(target: &Target, values: Values, is_local: bool, clients: usize) -> Result<Vec<Etcd>> {
    let leader = leader(target).await?;
    let mut channels = Vec::new();
    for _ in 0..clients.min(CONNECTIONS_MAX) {
        channels.push(channel(&leader, &target.security)?);
    }
    let caller = |number: usize| {
        let kv = KvClient::new(channels[number % channels.len()].clone()).max_decoding_message_size(64 << 20);
        Etcd { kv, values, is_local }
    };
    Ok((0..clients).map(caller).collect())
}

/// The leader's address.
pub async fn leader(target: &Target) -> Result<String> {
    for address in &target.endpoints {
        let mut maintenance = MaintenanceClient::new(channel(address, &target.security)?);
        let status = maintenance.status(StatusRequest {}).await;
        let status =
            status.map_err(|status| anyhow!("cannot connect to {address}: {}", status.message()))?.into_inner();
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            return Ok(address.clone());
        }
    }
    bail!("none of {} is the leader: are all members listed?", target.endpoints.join(", "))
}

/// Succeeds if there is a leader that accepts a write.
pub async fn is_ready(target: &Target) -> Result<()> {
    let mut callers = callers(target, Values::of(8), false, 1).await?;
    for caller in &mut callers {
        caller.put(&[0]).await.map_err(anyhow::Error::msg)?;
    }
    Ok(())
}

fn reason(status: tonic::Status) -> String {
    format!("{:?}", status.code())
}

fn put_op(key: Bytes, value: Bytes) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestPut(PutRequest { key, value })) }
}

fn compare(key: Bytes, target: CompareTarget, result: CompareResult, with: TargetUnion) -> Compare {
    Compare { key, target: target.into(), result: result.into(), target_union: Some(with) }
}

impl Etcd {
    /// Writes both keys if both exist, in one `Txn`.
    pub async fn transfer(&mut self, keys: [u64; 2]) -> Result<(), String> {
        let keys = keys.map(key);
        let exists = |key| compare(key, CompareTarget::Version, CompareResult::Greater, TargetUnion::Version(0));
        let compare = keys.clone().map(exists).into();
        let success = keys.map(|key| put_op(key, self.values.next_value())).into();
        let reply = self.kv.txn(TxnRequest { compare, success, failure: Vec::new() }).await.map_err(reason)?;
        if reply.into_inner().succeeded { Ok(()) } else { Err("not found".to_owned()) }
    }

    /// Exchanges two values optimistically. A lost attempt returns the current values, which saves the next its reads.
    pub async fn swap(&mut self, keys: [u64; 2]) -> Result<(), String> {
        let range = |number| RangeRequest { key: key(number), ..RangeRequest::default() };
        let reads = keys.map(|number| RequestOp { request: Some(request_op::Request::RequestRange(range(number))) });
        let entry = |response: ResponseOp| match response.response? {
            response_op::Response::ResponseRange(mut range) => range.kvs.pop(),
            response_op::Response::ResponsePut(_) => None,
        };
        let until = Instant::now() + REQUEST_TIMEOUT;
        let first = TxnRequest { success: reads.to_vec(), ..TxnRequest::default() };
        let mut reply = self.kv.txn(first).await.map_err(reason)?.into_inner();
        while Instant::now() < until {
            let entries: Vec<_> = reply.responses.into_iter().filter_map(entry).collect();
            let [from, to] = &entries[..] else { return Err("not found".to_owned()) };
            let unchanged = [from, to].map(|read| {
                let revision = TargetUnion::ModRevision(read.mod_revision);
                compare(read.key.clone(), CompareTarget::Mod, CompareResult::Equal, revision)
            });
            let success = vec![put_op(from.key.clone(), to.value.clone()), put_op(to.key.clone(), from.value.clone())];
            let request = TxnRequest { compare: unchanged.into(), success, failure: reads.to_vec() };
            reply = self.kv.txn(request).await.map_err(reason)?.into_inner();
            if reply.succeeded {
                return Ok(());
            }
        }
        Err("conflicts until the timeout".to_owned())
    }

    /// Stores a value under every key.
    pub async fn put(&mut self, keys: &[u64]) -> Result<(), String> {
        let put = |number: u64| PutRequest { key: key(number), value: self.values.next_value() };
        if let [one] = keys {
            return self.kv.put(put(*one)).await.map(drop).map_err(reason);
        }
        // A transaction may write each key only once.
        let mut many = keys.to_vec();
        many.sort_unstable();
        many.dedup();
        let operation = |number| RequestOp { request: Some(request_op::Request::RequestPut(put(number))) };
        let success = many.into_iter().map(operation).collect();
        self.kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.map(drop).map_err(reason)
    }

    /// Reads the keys and returns whether all exist.
    pub async fn get(&mut self, keys: &[u64]) -> Result<bool, String> {
        let range =
            |number: &u64| RangeRequest { key: key(*number), serializable: self.is_local, ..RangeRequest::default() };
        if let [one] = keys {
            let reply = self.kv.range(range(one)).await.map_err(reason)?.into_inner();
            return Ok(!reply.kvs.is_empty());
        }
        let operation = |number| RequestOp { request: Some(request_op::Request::RequestRange(range(number))) };
        let success = keys.iter().map(operation).collect();
        let reply = self.kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.map_err(reason)?.into_inner();
        let found = reply.responses.iter().filter(|response| match &response.response {
            Some(response_op::Response::ResponseRange(range)) => !range.kvs.is_empty(),
            Some(response_op::Response::ResponsePut(_)) | None => false,
        });
        Ok(found.count() == keys.len())
    }

    /// Reads up to `limit` entries starting at key `from`.
    pub async fn scan(&mut self, from: u64, limit: u64) -> Result<(), String> {
        let request = RangeRequest {
            key: key(from),
            // etcd scans its index over the whole range regardless of the limit, so all drivers pass an end key.
            range_end: key(from + limit),
            limit: limit as i64,
            serializable: self.is_local,
        };
        let reply = self.kv.range(request).await.map_err(reason)?.into_inner();
        if reply.kvs.is_empty() { Err("not found".to_owned()) } else { Ok(()) }
    }
}
