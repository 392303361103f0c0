//! Cluster status: sends a request to every known node and collects the responses.

use crate::{
    admin::{ChannelRequest, Request, Stub, stub},
    client::Inner,
    failure::Failure,
    kv::write::with_timeout,
    routing::shard_map::Address,
};
use futures::future::join_all;
use kvorum_api::{Effect, proto};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::timeout;

/// One node's status, or the error from requesting it.
#[derive(Debug)]
pub struct NodeReport {
    /// The address the request was sent to.
    pub address: String,
    /// Whether the cluster lists this address for a node or replica. A configured endpoint may belong to no member.
    pub is_member: bool,
    /// The node's response.
    pub status: Result<proto::NodeStatusReply, Failure>,
}

/// Requests the status of every known node. A node with several addresses is reported once.
pub(crate) async fn cluster_status(inner: &Arc<Inner>, time_limit: Duration) -> Vec<NodeReport> {
    let send = async |mut admin: Stub, time_limit| {
        admin.node_status(with_timeout(proto::NodeStatusRequest {}, time_limit)).await
    };
    let responses = broadcast_admin(inner, time_limit, send).await;
    let report = |(address, status): (Address, Result<proto::NodeStatusReply, Failure>)| NodeReport {
        is_member: status.is_ok() || inner.pool.is_member(&address),
        address: address.to_string(),
        status: status.map_err(|failure| Failure { effect: Effect::None, ..failure }),
    };
    let mut reports: Vec<NodeReport> = responses.into_iter().map(report).collect();
    let mut seen = BTreeSet::new();
    reports.retain(|report| report.status.as_ref().map_or(true, |status| seen.insert(status.node)));
    reports
}

/// Sends a request to all known nodes concurrently: first the endpoints, then the nodes learned from them.
pub(crate) async fn broadcast_admin<T>(
    inner: &Arc<Inner>,
    time_limit: Duration,
    send: impl Request<T>,
) -> Vec<(Address, Result<T, Failure>)> {
    broadcast(inner, time_limit, |channel, budget| send(stub(channel), budget)).await
}

/// [`broadcast_admin`] for any service.
pub(crate) async fn broadcast<T>(
    inner: &Arc<Inner>,
    time_limit: Duration,
    send: impl ChannelRequest<T>,
) -> Vec<(Address, Result<T, Failure>)> {
    let mut responses: Vec<(Address, Result<T, Failure>)> = Vec::new();
    for _endpoints_then_others in 0..2 {
        let is_new = |address: &Address| !responses.iter().any(|(calls, _)| calls == address);
        let addresses: Vec<Address> = inner.pool.addresses().into_iter().filter(is_new).collect();
        let calls = addresses.iter().map(|address| call_node(inner, address, time_limit / 2, &send));
        let results = join_all(calls).await;
        responses.extend(addresses.into_iter().zip(results));
    }
    responses
}

pub(super) async fn call_node<T>(
    inner: &Inner,
    address: &str,
    time_limit: Duration,
    send: &impl ChannelRequest<T>,
) -> Result<T, Failure> {
    inner.pool.connect_single(address, None, time_limit).await?;
    match timeout(time_limit, send(inner.pool.channel(address)?, time_limit)).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => Err(Failure::from_status(&status, address)),
        Err(_elapsed) => Err(Failure::no_answer(address, time_limit)),
    }
}
