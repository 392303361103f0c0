//! Tests of heartbeat coalescing.

use crate::support::{CLUSTER, Setup, TestCluster};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use kvorum_api::{GroupId, NodeId, ReplicaId, StartCount};
use kvorum_consensus::{
    Env, Lane, Transport, TransportError,
    net::{
        fencing::Identity,
        heartbeat::codec::{self, Heartbeat, HeartbeatOutcome, SLOW_AFTER},
        peers::{CallError, MessageKind, Outgoing, Peers},
    },
    shared::{clock::hlc::Hlc, health::Health},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// The group whose replica responds slowly.
const SLOW: GroupId = GroupId(7);
const SLOW_DELAY: Duration = Duration::from_millis(100);
const RPC_TIMEOUT: Duration = Duration::from_millis(500);

/// A node that echoes heartbeats.
#[derive(Default)]
struct RemoteNode {
    peers: OnceLock<Arc<Peers>>,
    /// Envelopes sent to it.
    envelopes: AtomicU64,
    /// How many of the first envelopes are lost.
    lost: AtomicU64,
}

struct RemoteTransport(Arc<RemoteNode>);

async fn echo(heartbeat: Heartbeat) -> HeartbeatOutcome {
    if heartbeat.group == SLOW {
        sleep(SLOW_DELAY).await;
    }
    HeartbeatOutcome::Answered(heartbeat.payload)
}

impl Transport for RemoteTransport {
    fn call(
        &self,
        to: NodeId,
        _lane: Lane,
        envelope: Bytes,
        rpc_timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let remote = Arc::clone(&self.0);
        let number = remote.envelopes.fetch_add(1, Ordering::SeqCst);
        let response = async move {
            if number < remote.lost.load(Ordering::SeqCst) {
                std::future::pending::<()>().await;
            }
            sleep(Duration::from_millis(1)).await;
            let peers = remote.peers.get().expect("the remote node is set up first");
            let request = peers.receive(&envelope).expect("the sender is accepted");
            let payload = request.envelope.payload.clone();
            let payload = match request.kind {
                MessageKind::Heartbeats => codec::handle_heartbeats(payload, echo).await.expect("heartbeats"),
                _ => {
                    let group = request.envelope.group;
                    let from_replica = request.envelope.from_replica;
                    let to_replica = request.envelope.to_replica;
                    echo(Heartbeat { group, from_replica, to_replica, payload: payload.clone() }).await;
                    payload
                }
            };
            peers.reply(&request, payload)
        };
        Box::pin(async move {
            timeout(rpc_timeout, response).await.map_err(|_| TransportError::Timeout { node: to, after: rpc_timeout })
        })
    }

    fn set_peers(&self, _peers: &BTreeMap<NodeId, String>) {}
}

fn peers(cluster: &mut TestCluster, id: u64, remote: &Arc<RemoteNode>) -> Arc<Peers> {
    let env = Env { transport: Arc::new(RemoteTransport(Arc::clone(remote))), ..cluster.env(id) };
    let nodes: BTreeSet<_> = [NodeId(1), NodeId(2)].into();
    let me = Identity { cluster: CLUSTER, node: NodeId(id), start: StartCount(1), boot_nonce: id };
    let hlc = Arc::new(Hlc::new(env.clock.clone(), kvorum_api::Stamp(0), 500));
    let peers = Peers::new(me, &nodes, &BTreeMap::new(), &env, hlc, Arc::new(Health::default()));
    peers.admit();
    peers
}

fn pair() -> (Arc<Peers>, Arc<RemoteNode>) {
    let mut cluster = TestCluster::new(Setup::Static);
    let remote = Arc::new(RemoteNode::default());
    let local = peers(&mut cluster, 1, &remote);
    assert!(remote.peers.set(peers(&mut cluster, 2, &remote)).is_ok());
    (local, remote)
}

async fn send_heartbeat(local: &Arc<Peers>, group: u64) -> (Result<Bytes, CallError>, Duration) {
    let began = Instant::now();
    let message = Outgoing {
        to: NodeId(2),
        lane: Lane::Control,
        group: GroupId(group),
        from_replica: ReplicaId(1),
        to_replica: ReplicaId(2),
        kind: MessageKind::Append,
        payload: group.to_be_bytes().to_vec().into(),
        timeout: RPC_TIMEOUT,
    };
    (local.heartbeat(message).await, began.elapsed())
}

#[tokio::test(start_paused = true)]
async fn a_hundred_groups_share_a_few_envelopes() {
    let (local, remote) = pair();
    let responses = join_all((100..200).map(|group| send_heartbeat(&local, group))).await;
    for (group, (response, took)) in (100_u64..200).zip(responses) {
        assert_eq!(response.unwrap(), group.to_be_bytes().to_vec());
        assert!(took <= Duration::from_millis(5), "{took:?}");
    }
    let envelopes = remote.envelopes.load(Ordering::SeqCst);
    assert!(envelopes <= 3, "{envelopes} envelopes for 100 groups");
}

/// A ReadIndex probe is a heartbeat, so the first one must not be delayed.
#[tokio::test(start_paused = true)]
async fn single_heartbeat_is_sent_at_once() {
    let (local, remote) = pair();
    let (response, took) = send_heartbeat(&local, 100).await;
    assert!(response.is_ok() && took <= Duration::from_millis(2), "{response:?} after {took:?}");
    assert_eq!(remote.envelopes.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn slow_group_does_not_delay_others() {
    let (local, _far) = pair();
    let groups = [100, 101, SLOW.0, 102, 103];
    let responses = join_all(groups.map(|group| send_heartbeat(&local, group))).await;
    for (group, (response, took)) in groups.into_iter().zip(responses) {
        assert_eq!(response.unwrap(), group.to_be_bytes().to_vec());
        let at_most = if group == SLOW.0 { SLOW_DELAY + 2 * SLOW_AFTER } else { 2 * SLOW_AFTER };
        assert!(took <= at_most, "group {group} took {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn lost_envelope_delays_later_ones_only_briefly() {
    let (local, remote) = pair();
    remote.lost.store(1, Ordering::SeqCst);
    let later = async {
        sleep(Duration::from_millis(5)).await;
        join_all((101..110).map(|group| send_heartbeat(&local, group))).await
    };
    let ((lost, _), later) = tokio::join!(send_heartbeat(&local, 100), later);
    assert_eq!(lost, Err(CallError::Timeout(RPC_TIMEOUT)));
    for (response, took) in later {
        assert!(response.is_ok() && took <= 3 * SLOW_AFTER, "{response:?} after {took:?}");
    }
}
