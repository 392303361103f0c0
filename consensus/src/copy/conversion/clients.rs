//! Fills this node's lists of the clients that closed source shards know, and serves those lists to other nodes.
//!
//! The lists are in memory. A node that lacks one asks the shard's replicas, and then every other node, so a list
//! outlives the old replicas as long as one node that has it keeps running.
//!
//! **Invariant.** A replica lists its clients only once it has applied the closing fence, and so every outcome.

use super::{
    calls::call,
    participant::Participant,
    wire::{Answer, Call, Failure, Response},
};
use crate::metadata::ClusterMap;
use kvorum_api::{Feature, KeyspaceId, NodeId, ShardId};
use kvorum_storage::fence::Fence;
use std::time::Duration;

/// The most client ids in one page. A shorter page is the last of its list.
const PAGE_CLIENTS: usize = 16_384;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers [`Call::Clients`].
pub(super) async fn serve(node: &Participant, shard: ShardId, fence: Fence, from: u128) -> Response {
    if let Some(clients) = node.transactions.client_lists().get(shard, fence) {
        let rest = &clients[clients.partition_point(|client| *client < from)..];
        return Ok(Answer::Clients(rest.iter().copied().take(PAGE_CLIENTS).collect()));
    }
    let store = node.replicas.get(shard.into()).map(|replica| replica.shard().clone());
    let Some(store) = store.filter(|store| store.fence() >= fence) else {
        return Err(Failure::Retry(format!("node {} has no list of the clients of shard {shard}", node.context.me())));
    };
    Ok(Answer::Clients(node.context.env.blocking.run(move || store.clients(from, PAGE_CLIENTS)).await?))
}

/// The shards of a closed keyspace that this node has yet to list.
pub(super) fn unlisted(node: &Participant, map: &ClusterMap, keyspace: KeyspaceId, fence: Fence) -> Vec<ShardId> {
    if !map.has(Feature::ClientLists) {
        return Vec::new();
    }
    let shards = map.shards_of(keyspace).into_iter().map(|row| row.shard);
    shards.filter(|shard| !node.transactions.client_lists().is_settled(*shard, fence)).collect()
}

/// Lists the clients of a closed keyspace's shards. Returns whether some node answered for each.
pub(super) async fn list_all(node: &Participant, keyspace: KeyspaceId, fence: Fence) -> bool {
    let map = node.metadata.map();
    let mut is_complete = true;
    for shard in unlisted(node, &map, keyspace, fence) {
        let mut sources: Vec<NodeId> = map.nodes.keys().copied().collect();
        sources.sort_by_key(|source| (map.replica_on(shard, *source).is_none(), *source != node.context.me()));
        is_complete &= list_from_any(node, &sources, shard, fence).await;
    }
    is_complete
}

async fn list_from_any(node: &Participant, sources: &[NodeId], shard: ShardId, fence: Fence) -> bool {
    for source in sources {
        if let Ok(clients) = list_from(node, *source, shard, fence).await {
            node.transactions.client_lists().insert(shard, fence, clients);
            return true;
        }
    }
    false
}

/// Fetches all pages of a shard's client list from the node `source`. Returns `None` if the list is too long to keep.
async fn list_from(
    node: &Participant,
    source: NodeId,
    shard: ShardId,
    fence: Fence,
) -> Result<Option<Vec<u128>>, Failure> {
    let mut clients: Vec<u128> = Vec::new();
    while clients.len() <= node.transactions.client_lists().room() {
        // A page begins with the last id of the one before, so that no id has to be incremented.
        let from = clients.pop().unwrap_or(0);
        let Answer::Clients(page) = call(node, source, Call::Clients { shard, fence, from }, CALL_TIMEOUT).await?
        else {
            return Err(Failure::wrong_answer());
        };
        clients.extend(&page);
        if page.len() < PAGE_CLIENTS {
            return Ok(Some(clients));
        }
    }
    Ok(None)
}
