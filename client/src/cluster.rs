//! What the nodes say of themselves.

use crate::{
    admin::{ChannelRequest, Request, stub},
    failure::Failure,
    inner::Inner,
    map::Address,
    write::timed,
};
use futures::future::join_all;
use kvorum_api::{Effect, proto};
use proto::admin_client::AdminClient;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::timeout;
use tonic::transport::Channel;

/// One node's report, or why there is none.
#[derive(Debug)]
pub struct NodeReport {
    /// The address it was asked at.
    pub address: String,
    /// Whether a node of the cluster names this address as its own or a replica's; an endpoint may be nobody's.
    pub is_member: bool,
    /// What it said.
    pub status: Result<proto::NodeStatusReply, Failure>,
}

/// Asks every known node how it is. Addresses that turn out to be one node are reported once.
pub(crate) async fn cluster_status(inner: &Arc<Inner>, within: Duration) -> Vec<NodeReport> {
    let ask = async |mut admin: AdminClient<Channel>, within| {
        admin.node_status(timed(proto::NodeStatusRequest {}, within)).await
    };
    let answers = ask_everybody(inner, within, ask).await;
    let report = |(address, status): (Address, Result<proto::NodeStatusReply, Failure>)| NodeReport {
        is_member: status.is_ok() || inner.nodes.is_member(&address),
        address: address.to_string(),
        status: status.map_err(|failure| Failure { effect: Effect::None, ..failure }),
    };
    let mut reports: Vec<NodeReport> = answers.into_iter().map(report).collect();
    let mut seen = BTreeSet::new();
    reports.retain(|report| report.status.as_ref().map_or(true, |status| seen.insert(status.node)));
    reports
}

/// Asks every known node the same, all at once: first the endpoints, then whom they name.
pub(crate) async fn ask_everybody<T>(
    inner: &Arc<Inner>,
    within: Duration,
    send: impl Request<T>,
) -> Vec<(Address, Result<T, Failure>)> {
    ask_all(inner, within, |channel, budget| send(stub(channel), budget)).await
}

/// [`ask_everybody`] for any service.
pub(crate) async fn ask_all<T>(
    inner: &Arc<Inner>,
    within: Duration,
    send: impl ChannelRequest<T>,
) -> Vec<(Address, Result<T, Failure>)> {
    let mut answers: Vec<(Address, Result<T, Failure>)> = Vec::new();
    for _endpoints_then_others in 0..2 {
        let is_new = |address: &Address| !answers.iter().any(|(asked, _)| asked == address);
        let addresses: Vec<Address> = inner.nodes.addresses().into_iter().filter(is_new).collect();
        let asked = addresses.iter().map(|address| ask(inner, address, within / 2, &send));
        let answered = join_all(asked).await;
        answers.extend(addresses.into_iter().zip(answered));
    }
    answers
}

async fn ask<T>(inner: &Inner, address: &str, within: Duration, send: &impl ChannelRequest<T>) -> Result<T, Failure> {
    inner.nodes.greeted_alone(address, None, within).await?;
    match timeout(within, send(inner.nodes.channel(address)?, within)).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => Err(Failure::from_status(&status, address)),
        Err(_elapsed) => Err(Failure::no_answer(address, within)),
    }
}
