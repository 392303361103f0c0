//! Admin requests to a real cluster, and waits for their effects.
//!
//! A request bypasses network faults and tries every running node until one responds or the timeout expires. A
//! rejection counts as a response.

use super::{
    cluster::Cluster,
    node::{MemberState, status},
};
use kvorum_api::proto::{
    ChangeNodeRequest, ListNodesRequest, ListOperatorsRequest, MoveReplicaRequest, NodeDescription, NodeStatusReply,
    OperatorDescription, TransferLeaderRequest, admin_client::AdminClient,
};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status, transport::Channel};

/// Maximum timeout per node.
const NODE_TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// Minimum timeout per node, even after the overall deadline: longer than the metadata service needs to report that it
/// is unavailable.
const NODE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Expected number of metadata voters.
const METADATA_VOTERS: usize = 3;

/// How long the cluster must be idle to count as settled.
const QUIET_PERIOD: Duration = Duration::from_secs(3);

/// Why a request failed, or the cluster is not in the expected state.
#[derive(Debug, thiserror::Error)]
pub enum AdminFailure {
    #[error("{0}")]
    Rejected(String),
    #[error("{0}")]
    Unanswered(String),
    #[error("lost node n{0} has not been removed yet")]
    NotRemoved(u64),
    #[error("n{0} has not joined yet")]
    NotJoined(u64),
    #[error("not settled after {seconds} s: {open}")]
    NotSettled { seconds: u64, open: String },
    #[error("n{node} is not empty after {seconds} s: {held}")]
    NotEmpty { node: u64, seconds: u64, held: String },
}

/// Sends a request to each node in turn until one responds.
///
/// # Errors
/// The rejection, or the last error before the timeout.
pub async fn call<T, F>(
    cluster: &Cluster,
    time_limit: Duration,
    send: impl Fn(AdminClient<Channel>) -> F,
) -> Result<T, AdminFailure>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let until = Instant::now() + time_limit;
    let mut last = "no node runs".to_owned();
    loop {
        for node in cluster.nodes.iter().filter(|node| node.is_running() && !node.is_paused()) {
            // Keep one pass over unresponsive nodes from far exceeding the deadline.
            let left = until.saturating_duration_since(Instant::now());
            match timeout(left.clamp(NODE_TIMEOUT_MIN, NODE_TIMEOUT_MAX), send(node.admin_client())).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) if is_final(status.code()) => {
                    return Err(AdminFailure::Rejected(status.message().to_owned()));
                }
                Ok(Err(status)) => last = format!("n{}: {}", node.number, status.message()),
                Err(_) => last = format!("n{} does not answer", node.number),
            }
        }
        if Instant::now() >= until {
            return Err(AdminFailure::Unanswered(last));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn is_final(code: Code) -> bool {
    matches!(code, Code::InvalidArgument | Code::FailedPrecondition | Code::NotFound | Code::Unimplemented)
}

/// Drains, recommissions or removes a node.
///
/// # Errors
/// The rejection, or the last error before the timeout.
pub async fn change_node(cluster: &Cluster, node: u64, state: &str, time_limit: Duration) -> Result<(), AdminFailure> {
    let request = ChangeNodeRequest { node, state: state.to_owned(), dry_run: false };
    let changed = call(cluster, time_limit, |mut admin| {
        let request = request.clone();
        async move { admin.change_node(request).await }
    });
    match changed.await {
        // An earlier attempt succeeded, but its response was lost.
        Err(why) if state == "forgotten" && why.to_string().contains("it was forgotten") => Ok(()),
        result => result.map(drop),
    }
}

/// Retries `change_node` until it succeeds: a node that was alive recently cannot be removed yet.
///
/// # Errors
/// The last refusal.
pub async fn change_node_with_retry(
    cluster: &Cluster,
    node: u64,
    state: &str,
    time_limit: Duration,
) -> Result<(), AdminFailure> {
    let until = Instant::now() + time_limit;
    loop {
        match change_node(cluster, node, state, NODE_TIMEOUT_MAX).await {
            Err(_) if Instant::now() < until => sleep(5 * RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

/// Moves a replica and returns the operator id.
///
/// # Errors
/// As [`change_node`].
pub async fn move_replica(cluster: &Cluster, shard: u64, from: u64, to: u64) -> Result<u64, AdminFailure> {
    let request = MoveReplicaRequest { shard, from_node: from, to_node: to, dry_run: false };
    let reply = call(cluster, NODE_TIMEOUT_MAX, |mut admin| async move { admin.move_replica(request).await }).await?;
    Ok(reply.operator.map_or(0, |operator| operator.id))
}

/// Transfers leadership and returns the operator id.
///
/// # Errors
/// As [`change_node`].
pub async fn transfer_leader(cluster: &Cluster, shard: u64, to: u64) -> Result<u64, AdminFailure> {
    let request = TransferLeaderRequest { shard, to_node: to, dry_run: false };
    let reply =
        call(cluster, NODE_TIMEOUT_MAX, |mut admin| async move { admin.transfer_leader(request).await }).await?;
    Ok(reply.operator.map_or(0, |operator| operator.id))
}

/// The operators with these ids, or all open ones if `ids` is empty.
///
/// # Errors
/// As [`change_node`].
pub async fn operators(
    cluster: &Cluster,
    ids: Vec<u64>,
    time_limit: Duration,
) -> Result<Vec<OperatorDescription>, AdminFailure> {
    let request = ListOperatorsRequest { ids, ..ListOperatorsRequest::default() };
    let reply = call(cluster, time_limit, |mut admin| {
        let request = request.clone();
        async move { admin.list_operators(request).await }
    });
    Ok(reply.await?.operators)
}

/// Every operator the cluster still knows of.
///
/// # Errors
/// As [`change_node`].
pub async fn all_operators(cluster: &Cluster, time_limit: Duration) -> Result<Vec<OperatorDescription>, AdminFailure> {
    let request = ListOperatorsRequest { all: true, ..ListOperatorsRequest::default() };
    let reply = call(cluster, time_limit, |mut admin| {
        let request = request.clone();
        async move { admin.list_operators(request).await }
    });
    Ok(reply.await?.operators)
}

pub async fn status_of(cluster: &Cluster, node: u64) -> Option<NodeStatusReply> {
    let admin = cluster.nodes.iter().find(|known| known.number == node)?.admin_client();
    status(admin, NODE_TIMEOUT_MAX).await
}

/// Checks that all permanently lost nodes have been removed, so that another may be lost.
///
/// # Errors
/// Names a lost node that is still listed.
pub async fn check_lost_nodes_removed(cluster: &Cluster, time_limit: Duration) -> Result<(), AdminFailure> {
    let listed = listed(cluster, time_limit).await?;
    match listed.iter().find(|node| is_gone(cluster, node.id)) {
        Some(node) => Err(AdminFailure::NotRemoved(node.id)),
        None => Ok(()),
    }
}

/// Checks that all started machines have joined.
///
/// # Errors
/// Names a machine that is not listed yet.
pub async fn check_all_joined(cluster: &Cluster, time_limit: Duration) -> Result<(), AdminFailure> {
    let listed = listed(cluster, time_limit).await?;
    let mut members = cluster.nodes.iter().filter(|node| node.member_state() == MemberState::Member);
    match members.find(|member| listed.iter().all(|node| node.id != member.id)) {
        Some(member) => Err(AdminFailure::NotJoined(member.number)),
        None => Ok(()),
    }
}

async fn listed(cluster: &Cluster, time_limit: Duration) -> Result<Vec<NodeDescription>, AdminFailure> {
    let reply = call(cluster, time_limit, |mut admin| async move { admin.list_nodes(ListNodesRequest {}).await });
    Ok(reply.await?.nodes)
}

fn is_gone(cluster: &Cluster, node: u64) -> bool {
    cluster.nodes.iter().any(|known| known.number == node && known.member_state() == MemberState::Gone)
}

/// Waits until all members are active and healthy, lost nodes are removed, every shard is fully replicated, and no
/// operator has been open for a while.
///
/// # Errors
/// What is still outstanding at the timeout.
pub async fn until_settled(cluster: &Cluster, time_limit: Duration) -> Result<(), AdminFailure> {
    let until = Instant::now() + time_limit;
    let mut quiet_since = None;
    loop {
        let open = unsettled(cluster).await;
        match &open {
            None => {
                let since = *quiet_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= QUIET_PERIOD {
                    return Ok(());
                }
            }
            Some(_) => quiet_since = None,
        }
        if let Some(open) = open
            && Instant::now() >= until
        {
            return Err(AdminFailure::NotSettled { seconds: time_limit.as_secs(), open });
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// The first reason why the cluster is not settled.
async fn unsettled(cluster: &Cluster) -> Option<String> {
    match operators(cluster, Vec::new(), NODE_TIMEOUT_MAX).await {
        Ok(open) if open.is_empty() => {}
        Ok(open) => return Some(open.iter().map(describe_operator).collect::<Vec<_>>().join("; ")),
        Err(why) => return Some(why.to_string()),
    }
    let listed = match listed(cluster, NODE_TIMEOUT_MAX).await {
        Ok(listed) => listed,
        Err(why) => return Some(why.to_string()),
    };
    let stray = listed.iter().find(|node| node.state != "active" || is_gone(cluster, node.id));
    let stray = stray.map(|node| format!("n{} is {} and holds {} replicas", node.id, node.state, node.replicas));
    if stray.is_some() {
        return stray;
    }
    let voters = listed.iter().filter(|node| node.metadata_voter).count();
    if voters < METADATA_VOTERS {
        return Some(format!("the metadata has {voters} voters"));
    }
    if let Err(why) = check_all_joined(cluster, NODE_TIMEOUT_MAX).await {
        return Some(why.to_string());
    }
    let statuses = cluster.members().into_iter().map(|node| async move { (node, status_of(cluster, node).await) });
    let statuses = futures::future::join_all(statuses).await;
    statuses.into_iter().find_map(|(node, status)| health_problem(node, status.as_ref()))
}

/// Why a node is unhealthy, according to its own status.
fn health_problem(node: u64, status: Option<&NodeStatusReply>) -> Option<String> {
    let Some(status) = status else { return Some(format!("n{node} does not answer")) };
    let installing = status.replicas.iter().find(|replica| replica.installing);
    let installing = installing.map(|replica| format!("shard {} is being installed", replica.shard));
    let not_ready = (!status.ready).then(|| "it is not ready".to_owned());
    let departed = status.held_up.iter().filter(|why| why.starts_with("departed"));
    let reported = status.degraded.iter().chain(&status.short).chain(departed).next().cloned();
    let why = not_ready.or(installing).or(reported);
    why.map(|why| format!("n{node}: {why}"))
}

/// `operator 7 (move of shard 2) is running: why`.
#[must_use]
pub fn describe_operator(operator: &OperatorDescription) -> String {
    let OperatorDescription { id, task, shard, state, .. } = operator;
    let why = [&operator.waits_for, &operator.failure].into_iter().find(|why| !why.is_empty());
    let why = why.map_or_else(String::new, |why| format!(": {why}"));
    format!("operator {id} ({task} of shard {shard}) is {state}{why}")
}

/// Waits until a node has no replicas.
///
/// # Errors
/// It still has some at the timeout.
pub async fn until_empty(cluster: &Cluster, node: u64, time_limit: Duration) -> Result<(), AdminFailure> {
    let until = Instant::now() + time_limit;
    loop {
        let held = status_of(cluster, node).await.map(|status| status.replicas.len());
        if held == Some(0) {
            return Ok(());
        }
        if Instant::now() >= until {
            let held = held.map_or("it does not answer".to_owned(), |held| format!("it holds {held} replicas"));
            return Err(AdminFailure::NotEmpty { node, seconds: time_limit.as_secs(), held });
        }
        sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::proto::ReplicaStatus;

    #[test]
    fn node_is_healthy_only_if_ready_and_fully_replicated() {
        let healthy = NodeStatusReply { ready: true, ..NodeStatusReply::default() };
        assert_eq!(health_problem(2, Some(&healthy)), None);
        let why = |status: &NodeStatusReply| health_problem(2, Some(status)).unwrap();
        assert_eq!(health_problem(2, None).unwrap(), "n2 does not answer");
        assert_eq!(why(&NodeStatusReply { ready: false, ..healthy.clone() }), "n2: it is not ready");
        let installing = ReplicaStatus { shard: 4, installing: true, ..ReplicaStatus::default() };
        assert!(why(&NodeStatusReply { replicas: vec![installing], ..healthy.clone() }).contains("shard 4"));
        let short = "shard 3 of ordered has 2 of 3 replicas".to_owned();
        assert!(why(&NodeStatusReply { short: vec![short], ..healthy.clone() }).contains("2 of 3"));
        assert!(why(&NodeStatusReply { degraded: vec!["disk_full: so".to_owned()], ..healthy }).contains("disk_full"));
    }
}
