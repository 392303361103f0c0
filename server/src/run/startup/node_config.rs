//! Builds the consensus `NodeConfig` from the configuration, the identity and the cached cluster map.
//!
//! **Invariant.** All initial members bootstrap with the same nodes and keyspaces, except that each node's own row has
//! its current addresses. Once a map exists, only that row is used.

use super::{Fatal, StartupInfo, random_number};
use kvorum_api::NodeId;
use kvorum_consensus::{
    NodeConfig,
    metadata::{BootstrapConfig, NodeRow, scheduler::BalanceConfig},
    node::{ScrubConfig, SizeLimits, Timing},
    shared::load::SplitConfig,
};
use kvorum_server_core::{build, config::Config};
use std::{collections::BTreeMap, time::Duration};

/// How long erased data may wait for a flush. A growing cluster moves a replica every few seconds, so one flush covers
/// dozens.
const ERASED_WAIT_MAX: Duration = Duration::from_secs(300);

/// Builds the bootstrap configuration: the listed nodes (or this node alone) and the initial keyspaces.
#[must_use]
pub fn bootstrap_config(config: &Config, startup: &StartupInfo) -> BootstrapConfig {
    let me = startup.identity.node;
    let client = startup.client.clone();
    let peer = startup.peer.clone();
    let zone = config.node.zone.clone();
    let row = |node, client, peer, zone| NodeRow {
        build: build::version().to_owned(),
        ..NodeRow::of_this_build(node, client, peer, zone, 0)
    };
    let local = row(me, client, peer, zone);
    let others = config.initial_members.iter().filter(|member| member.id != me).map(|member| {
        let client = member.client.clone();
        let peer = member.peer.clone();
        let zone = member.zone.clone();
        row(member.id, client, peer, zone)
    });
    let mut nodes: Vec<NodeRow> = others.chain([local]).collect();
    nodes.sort_by_key(|row| row.node);
    let keyspaces = config
        .keyspaces
        .iter()
        .map(|keyspace| (keyspace.name.clone(), config.with_default_placement(keyspace.spec.clone())));
    BootstrapConfig { nodes, keyspaces: keyspaces.collect() }
}

/// Builds the node's configuration.
///
/// # Errors
/// The OS random source failed, or the bootstrap configuration is invalid.
pub fn node_config(config: &Config, startup: &StartupInfo) -> Result<NodeConfig, Fatal> {
    let identity = &startup.identity;
    let bootstrap = bootstrap_config(config, startup);
    if startup.map.is_none() {
        bootstrap.check().map_err(|error| Fatal::of(format!("cannot bootstrap the cluster: {error}")))?;
    }
    let nodes: BTreeMap<NodeId, String> = bootstrap.nodes.iter().map(|row| (row.node, row.client.clone())).collect();
    Ok(NodeConfig {
        cluster: identity.cluster,
        node: identity.node,
        start: identity.start,
        boot_nonce: random_number()? as u64,
        bootstrap,
        map: startup.map.clone(),
        nodes,
        shards: Vec::new(),
        timing: Timing {
            heartbeat: config.raft.heartbeat,
            election_min: config.raft.election_min,
            election_max: config.raft.election_max,
            clock_offset_max: config.raft.clock_offset_max,
            trusts_clock_at_boot: config.node.trust_clock_at_boot,
            lazy_follower_delay_max: config.raft.lazy_follower_delay_max,
            cross_shard_batch_delay_max: config.raft.cross_shard_batch_delay_max,
            hibernate_after: config.raft.hibernate_after.unwrap_or_default(),
            gc_grace: config.leaderless.tombstone_retention,
        },
        limits: SizeLimits {
            journal_bytes_max: config.storage.journal_bytes_max,
            follower_log_bytes_max: config.raft.follower_log_bytes_max,
            snapshot_chunk_bytes: config.raft.snapshot_chunk as usize,
            change_bytes_max: config.storage.change_bytes_max,
            change_age_max: config.storage.change_age_max,
            drop_retention: config.storage.drop_retention,
            change_ring_bytes_max: config.limits.watch_buffer as usize,
            move_bytes_per_second: config.balance.move_bytes_per_second,
            scrub: ScrubConfig {
                interval: config.storage.scrub_interval,
                bytes_per_second: config.storage.scrub_bytes_per_second,
            },
            erased_wait_max: ERASED_WAIT_MAX,
            recover_after: config.balance.recover_after,
            balance: BalanceConfig {
                is_enabled: config.balance.enabled,
                replace_after: config.balance.replace_after,
                moves_max: config.balance.moves_per_node,
            },
            split: SplitConfig {
                window: config.balance.load_window,
                requests_per_second: config.balance.split_requests_per_second,
                splits_max: config.balance.splits_max,
            },
            ..SizeLimits::default()
        },
    })
}
