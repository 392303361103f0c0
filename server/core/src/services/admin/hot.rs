//! Hot shards and keys: merges the nodes' request samples, and says what would relieve a hot shard.
//!
//! **Invariant.** A key is shown only to a caller who may read it, and advice names no key.

use super::AdminCall;
use crate::{
    access::{Authorizer, Need},
    error::Error,
    frontend::Cost,
};
use kvorum_api::{AdminError, Mode, NodeId, ShardId, Sharding, placement::HASH_BYTES, proto};
use kvorum_consensus::{
    metadata::{KeyspaceRow, SplitMode},
    shared::load::report::{KeyLoad, ShardLoad, merge_keys},
};
use kvorum_doctor::LoadState;
use std::{cmp::Reverse, collections::BTreeMap};

const LIMIT_DEFAULT: u32 = 10;
const LIMIT_MAX: u32 = 100;

/// A shard is hot if it alone gives a node more than this multiple of an even share of all requests.
const HOT_ABOVE_EVEN: f64 = 1.5;

/// The requests of one shard on all nodes.
#[derive(Default)]
struct ShardTotal {
    reads: u64,
    writes: u64,
    /// The node that serves most of them, and how many.
    busiest_node: u64,
    busiest_node_requests: u64,
    keys: Vec<KeyLoad>,
}

/// What a shard's load is judged against.
#[derive(Clone, Copy)]
struct Baseline {
    /// `balance.split_requests_per_second`.
    requests_min: u64,
    /// The mean requests of the nodes that answered.
    even_share: f64,
    is_balancer_enabled: bool,
}

pub async fn list(call: &AdminCall, request: proto::ListHotRequest) -> Result<proto::ListHotReply, Error> {
    let frontend = call.frontend();
    let authorizer = call.caller.authorizer()?;
    let name = &request.keyspace;
    let is_monitor = authorizer.allows(Need::MONITOR);
    if !is_monitor && name.is_empty() && !authorizer.grants().iter().any(|it| authorizer.reads_in(&it.keyspace)) {
        authorizer.require(Need::MONITOR)?;
    }
    if !is_monitor && !name.is_empty() && !authorizer.reads_in(name) {
        authorizer.require(Need::read(name, &[]))?;
    }
    if request.limit > LIMIT_MAX {
        let problem = format!("is {}: ask for at most {LIMIT_MAX} shards", request.limit);
        return Err(AdminError::Invalid { field: "limit", problem }.into());
    }
    let limit = if request.limit == 0 { LIMIT_DEFAULT } else { request.limit };
    // An overloaded node must still tell an operator why.
    let _pass = if is_monitor { None } else { Some(frontend.admit(&authorizer, [], Cost::request(name.len()))?) };
    let only = if name.is_empty() { None } else { Some(frontend.keyspace(name).await?.row.id) };
    let service = frontend.node.load();
    // A node's busiest shards may all belong to keyspaces that this caller does not see.
    let reports = Box::pin(service.recent(only, if is_monitor { limit } else { LIMIT_MAX })).await;

    let mut reply = proto::ListHotReply { window_ms: service.config().window.as_millis() as u64, ..Default::default() };
    let mut totals: BTreeMap<ShardId, ShardTotal> = BTreeMap::new();
    for (node, report) in reports {
        let mut load = proto::NodeLoad { node: node.0, ..Default::default() };
        match report {
            Ok(shards) => {
                for shard in shards {
                    load.requests_per_second += shard.requests();
                    totals.entry(shard.shard).or_default().add(node, shard);
                }
            }
            Err(error) => {
                reply.unanswered.push(node.0);
                load.failure = error.to_string();
            }
        }
        reply.nodes.push(load);
    }
    let all_requests: u64 = reply.nodes.iter().map(|node| node.requests_per_second).sum();
    let baseline = Baseline {
        requests_min: service.config().requests_per_second,
        even_share: all_requests as f64 / (reply.nodes.len() - reply.unanswered.len()).max(1) as f64,
        is_balancer_enabled: call.context.config.balance.enabled,
    };
    if !is_monitor {
        reply.nodes.clear();
    }
    let table = frontend.router.table();
    for (shard, total) in totals {
        if let Some(keyspace) = table.route_to(shard).and_then(|_| table.keyspace_of(shard))
            && only.is_none_or(|only| only == keyspace.id)
            && !keyspace.is_dropped()
            && (is_monitor || authorizer.reads_in(&keyspace.name))
        {
            let mut hot = total.describe(shard, keyspace, baseline);
            show_keys(&mut hot, &total.keys, keyspace.sharding, &authorizer);
            reply.shards.push(hot);
        }
    }
    reply.shards.sort_by_key(|shard| Reverse(shard.reads_per_second + shard.writes_per_second));
    reply.shards.truncate(limit as usize);
    Ok(reply)
}

fn show_keys(shard: &mut proto::HotShard, keys: &[KeyLoad], sharding: Sharding, authorizer: &Authorizer<'_>) {
    // A replica counts a request before it checks the key.
    for load in keys.iter().filter(|load| sharding == Sharding::Range || load.key.len() >= HASH_BYTES) {
        let key = sharding.key(&load.key);
        if authorizer.allows(Need::read(&shard.keyspace, &key)) {
            shard.keys.push(proto::HotKey { key, reads_per_second: load.reads, writes_per_second: load.writes });
        } else {
            shard.hidden_keys += 1;
        }
    }
}

impl ShardTotal {
    fn add(&mut self, node: NodeId, load: ShardLoad) {
        self.reads += load.reads;
        self.writes += load.writes;
        if load.requests() > self.busiest_node_requests {
            self.busiest_node = node.0;
            self.busiest_node_requests = load.requests();
        }
        self.keys = merge_keys(self.keys.iter().chain(&load.keys));
    }

    /// The key that gets most of the shard's requests, if it is busy enough to matter.
    fn hot_key(&self, baseline: Baseline) -> Option<&KeyLoad> {
        let key = self.keys.first()?;
        let is_hot = key.requests() >= baseline.requests_min && 2 * key.requests() > self.reads + self.writes;
        if is_hot { Some(key) } else { None }
    }

    fn is_hot(&self, baseline: Baseline) -> bool {
        self.busiest_node_requests >= baseline.requests_min
            && self.busiest_node_requests as f64 > HOT_ABOVE_EVEN * baseline.even_share
    }

    /// Without its keys.
    fn describe(&self, shard: ShardId, keyspace: &KeyspaceRow, baseline: Baseline) -> proto::HotShard {
        let (state, advice) = match self.hot_key(baseline) {
            Some(key) => (LoadState::HotKey, key_advice(key).to_owned()),
            None if self.is_hot(baseline) => (LoadState::Hot, shard_advice(shard, keyspace, baseline)),
            None => (LoadState::Normal, String::new()),
        };
        proto::HotShard {
            keyspace: keyspace.name.clone(),
            shard: shard.0,
            node: self.busiest_node,
            reads_per_second: self.reads,
            writes_per_second: self.writes,
            state: state.word().to_owned(),
            advice,
            ..Default::default()
        }
    }
}

fn key_advice(key: &KeyLoad) -> &'static str {
    if key.reads > 2 * key.writes {
        "no split divides a key: read it through a near cache, or at a level that any replica serves"
    } else {
        "no split divides a key: spread its writes over several keys, and combine them when reading"
    }
}

fn shard_advice(shard: ShardId, keyspace: &KeyspaceRow, baseline: Baseline) -> String {
    let name = &keyspace.name;
    let split = format!("`kvctl shard split {name}/{shard}`");
    if keyspace.mode == Mode::Ap {
        "AP shards do not split: copy the data to a keyspace with more shards, or read through a near cache".to_owned()
    } else if keyspace.options.layout.split != SplitMode::Auto {
        format!("{split} halves it, and `kvctl keyspace alter {name} --split auto` splits and spreads it by load")
    } else if !baseline.is_balancer_enabled {
        format!("{split}, or set balance.enabled = true, without which nothing splits automatically")
    } else {
        "it splits by itself if the load lasts and both halves get a share; if its keys ascend or share a \
         kept-together prefix, begin them with a hash or spread them over more prefixes"
            .to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A shard that each node serves at these rates, of which one key has `key_percent`.
    fn shard(rates: &[u64], key_percent: u64) -> ShardTotal {
        let mut total = ShardTotal::default();
        for (node, reads) in (1..).zip(rates) {
            let keys = vec![KeyLoad { key: "k".into(), reads: reads * key_percent / 100, writes: 0 }];
            total.add(NodeId(node), ShardLoad { shard: ShardId(1), reads: *reads, writes: 0, keys });
        }
        total
    }

    #[test]
    fn only_busy_and_uneven_loads_are_hot() {
        let judge = |total: ShardTotal, even_share: f64| {
            let baseline = Baseline { requests_min: 1_000, even_share, is_balancer_enabled: true };
            (total.is_hot(baseline), total.hot_key(baseline).is_some())
        };
        assert_eq!(judge(shard(&[900], 100), 300.0), (false, false), "quiet");
        assert_eq!(judge(shard(&[9_000], 1), 9_000.0), (false, false), "one such shard on each node");
        assert_eq!(judge(shard(&[3_000; 3], 1), 3_000.0), (false, false), "its replicas share the reads");
        assert_eq!(judge(shard(&[9_000], 10), 3_000.0), (true, false));
        assert_eq!(judge(shard(&[9_000], 80), 9_000.0), (false, true));
    }
}
