//! The state of a keyspace's columnar mirrors.

use crate::{
    admin::{Admin, keyspaces_stub, status::broadcast},
    kv::write::with_timeout,
};
use kvorum_api::{NodeId, ShardId, proto};
use std::{collections::BTreeMap, time::Duration};

/// The columnar mirror of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MirrorStatus {
    /// The shard.
    pub shard: ShardId,
    /// The node that holds the replica.
    pub node: NodeId,
    /// `building`, `ready`, `over_budget` or `unavailable`. Unless it is `ready`, queries scan the rows instead.
    pub state: String,
    /// Why it is not ready; may be empty.
    pub detail: String,
    /// Live rows.
    pub rows: u64,
    /// Bytes of memory, including the key index.
    pub bytes: u64,
    /// Age of the oldest change of the replica that the mirror has not applied. Queries wait for those changes.
    pub lag: Duration,
}

impl Admin {
    /// The mirrors of a keyspace, by shard and node. Nodes that do not answer are left out.
    pub async fn mirrors(&self, keyspace: &str) -> Vec<MirrorStatus> {
        let request = proto::MirrorsRequest { keyspace: keyspace.to_owned() };
        let send = async |channel, budget| keyspaces_stub(channel).mirrors(with_timeout(request.clone(), budget)).await;
        let mut mirrors = BTreeMap::new();
        for reply in broadcast(self.inner(), self.timeout(), send).await.into_iter().filter_map(|(_, reply)| reply.ok())
        {
            for proto::MirrorStatus { shard, state, detail, rows, bytes, lag_micros } in reply.mirrors {
                let shard = ShardId(shard);
                let node = NodeId(reply.node);
                let lag = Duration::from_micros(lag_micros);
                mirrors.insert((shard, node), MirrorStatus { shard, node, state, detail, rows, bytes, lag });
            }
        }
        mirrors.into_values().collect()
    }
}
