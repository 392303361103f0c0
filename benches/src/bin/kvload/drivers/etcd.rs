//! etcd driver: uses the gRPC API and sends every request to the leader.
//!
//! **Invariant.** A single-key request is a `Put` or a `Range` and a multi-key request is one `Txn`, as with etcd's own
//! clients.

use super::{CONNECTIONS_MAX, Values, channel, key};
use anyhow::{Result, bail};
use tonic::transport::Channel;

/// Generated.
#[allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated code")]
pub mod interface {
    tonic::include_proto!("etcdserverpb");
}

use interface::{
    PutRequest, RangeRequest, RequestOp, StatusRequest, TxnRequest, kv_client::KvClient,
    maintenance_client::MaintenanceClient, request_op, response_op,
};

/// One client.
pub struct Etcd {
    kv: KvClient<Channel>,
    values: Values,
    /// Read the member's local state (a serializable read, in etcd's terms).
    is_local: bool,
}

/// One caller per client, over a few connections.
pub async fn callers(endpoints: &[String], values: Values, is_local: bool, clients: usize) -> Result<Vec<Etcd>> {
    let leader = leader(endpoints).await?;
    let mut channels = Vec::new();
    for _ in 0..clients.min(CONNECTIONS_MAX) {
        channels.push(channel(&leader).await?);
    }
    let caller = |number: usize| {
        let kv = KvClient::new(channels[number % channels.len()].clone()).max_decoding_message_size(64 << 20);
        Etcd { kv, values, is_local }
    };
    Ok((0..clients).map(caller).collect())
}

/// The leader's address.
pub async fn leader(endpoints: &[String]) -> Result<String> {
    for address in endpoints {
        let mut maintenance = MaintenanceClient::new(channel(address).await?);
        let status = maintenance.status(StatusRequest {}).await?.into_inner();
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            return Ok(address.clone());
        }
    }
    bail!("none of {} is the leader: are all members listed?", endpoints.join(", "))
}

/// Succeeds if there is a leader that accepts a write.
pub async fn is_ready(endpoints: &[String]) -> Result<()> {
    let mut callers = callers(endpoints, Values::of(8), false, 1).await?;
    for caller in &mut callers {
        caller.put(&[0]).await.map_err(anyhow::Error::msg)?;
    }
    Ok(())
}

fn reason(status: tonic::Status) -> String {
    format!("{:?}", status.code())
}

impl Etcd {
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
        self.kv.txn(TxnRequest { success }).await.map(drop).map_err(reason)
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
        let reply = self.kv.txn(TxnRequest { success }).await.map_err(reason)?.into_inner();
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
