//! Entry points into the library's internals for benchmarks. Not part of the public API.

pub use crate::transport::channel::Channel;

use crate::{
    ClientError, Connector, Options, Security,
    retry::inflight::InflightWrites,
    transport::batcher::{Batcher, QueuedCall},
    transport::{channel::ChannelFactory, tls},
};
use bytes::Bytes;
use kvorum_api::{
    ShardId, Stamp,
    frame::{Body, Condition, Operation, Request, RequestIdSuffix},
};
use std::{sync::Arc, time::Duration};
use tokio::{sync::oneshot, time::Instant};
use tonic::transport::Endpoint;

/// Queues one put per pair, round-robin over four shards, and returns the encoded frames.
pub fn batch(puts: &[(Bytes, Bytes)]) -> Vec<Bytes> {
    let mut batcher = Batcher::default();
    let inflight = InflightWrites::new();
    let now = Instant::now();
    let keyspace: Arc<str> = "orders".into();
    let budget = Duration::from_secs(5);
    let deadline = now + budget;
    let mut waiting = Vec::with_capacity(puts.len());
    for (sequence, (key, value)) in (1..).zip(puts.iter().cloned()) {
        let operation = Operation::Put { key, value, ttl_ms: None, condition: Condition::None, return_previous: false };
        let body =
            Body::Single { request: Some(RequestIdSuffix { sequence, first_sent: Stamp::default() }), operation };
        let keyspace = keyspace.clone();
        let shard = Some(ShardId(sequence % 4));
        let (reply, response) = oneshot::channel();
        batcher.push(QueuedCall {
            keyspace,
            shard,
            epoch: 1,
            session_token: Bytes::new(),
            ack: None,
            body,
            budget,
            deadline,
            reply,
        });
        waiting.push(response);
    }
    let batches = std::iter::from_fn(|| batcher.next_batch(now, 1, |shards| inflight.watermarks(shards)));
    batches
        .map(|batch| {
            Request { keyspace: batch.keyspace.to_string(), calls: batch.calls, ..Request::default() }.encode()
        })
        .collect()
}

/// The library's TLS, for drivers of other protocols; `None` if `security` has no CA.
pub fn tls_connector(security: &Security) -> Result<Option<Connector>, ClientError> {
    security.ca.as_ref().map(|ca| tls::connector(ca, security.identity.as_ref())).transpose()
}

/// A gRPC channel to `address` with the library's TLS and credentials, for drivers that do their own routing.
pub fn channel(address: &str, endpoint: Endpoint, security: &Security) -> Result<Channel, ClientError> {
    Ok(ChannelFactory::new(security, Options::default().connect_timeout)?.open(address, endpoint))
}
