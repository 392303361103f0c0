//! The planner: a pure function from the map and a command to one batch of row edits.
//!
//! A rejection names the field, the limit and the nearest valid alternative. A plan without edits means that the change
//! is already in effect.
//!
//! **Invariant.** The result is deterministic. Every non-empty plan writes the counters last, so only one of two plans
//! made from the same map can commit. Ids only grow and are never reused.

use super::{
    BootstrapConfig, KeyspaceSpec, MetadataCommand,
    map::{
        ClusterMap, ClusterVersion, Counters, KeyspaceRow, NO_NODE, NodeRow, NodeState, ReplicaRow, Row, RowEdit,
        RowKey, ShardRow, ShardStage,
    },
    nodes,
    placement::{Candidate, ShardPlacement, place},
    wish::{self, CLUSTER_SHARDS_MAX, ShardLayout},
};
use kvorum_api::{AdminError, KeyspaceId, Limits, Mode, NodeId, OperatorId, ReadLevel, ReplicaId, ShardId, WriteAck};
use kvorum_storage::command::ChangeImages;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 256;

/// The first feature version with AP keyspaces. An older build would treat one as a CP keyspace.
const AP_FEATURE_VERSION: ClusterVersion = ClusterVersion(2);

/// Maximum length of an address or a zone.
const TEXT_BYTES_MAX: usize = 255;

/// The edits that implement a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The row edits, counters last; empty if the change is already in effect.
    pub edits: Vec<RowEdit>,
    /// The affected keyspace.
    pub keyspace: Option<KeyspaceId>,
    /// The affected node.
    pub node: Option<NodeId>,
    /// The affected operator.
    pub operator: Option<OperatorId>,
}

/// Plans one command.
///
/// # Errors
/// The command is invalid for this map.
pub fn plan(
    map: &ClusterMap,
    command: &MetadataCommand,
    now_ms: u64,
    lost: &BTreeSet<NodeId>,
) -> Result<Plan, AdminError> {
    let mut builder = PlanBuilder::new(map);
    match command {
        MetadataCommand::CreateKeyspace { name, spec } => builder.create(name, spec, now_ms, lost)?,
        MetadataCommand::AlterKeyspace { name, spec } => builder.alter(name, spec)?,
        MetadataCommand::DropKeyspace { name } => builder.drop_keyspace(name, now_ms)?,
        MetadataCommand::Join { directory, client, peer, zone } => {
            // The node announces its build later. Until then, assume the lowest version it may have.
            let row = NodeRow {
                feature_version: map.feature_version,
                build: String::new(),
                ..NodeRow::of_this_build(NodeId(0), client.clone(), peer.clone(), zone.clone(), *directory)
            };
            builder.join(row, lost)?;
        }
        MetadataCommand::Announce { node, client, peer, zone, feature_version, build } => {
            let (client, peer, zone, build) = (client.clone(), peer.clone(), zone.clone(), build.clone());
            let (node, feature_version, state) = (*node, *feature_version, NodeState::Active);
            builder.announce(NodeRow { node, client, peer, zone, directory: 0, state, feature_version, build })?;
        }
        MetadataCommand::Operate { shard, spec, origin, cause } => {
            builder.operate(*shard, *spec, (*origin, cause), now_ms, lost)?;
        }
        MetadataCommand::CancelOperator { operator } => builder.cancel(*operator)?,
        MetadataCommand::OperatorEnded { operator, result } => builder.finish_operator(*operator, result, now_ms),
        MetadataCommand::SetNodeState { node, state } => builder.set_node_state(*node, *state, lost)?,
        MetadataCommand::RaiseFeatureVersion { feature_version } => {
            builder.raise_feature_version(*feature_version, lost)?
        }
        MetadataCommand::Recover(recovery) => builder.recover(recovery, now_ms, lost)?,
        MetadataCommand::ShardsReady { shards } => builder.shards_ready(shards),
    }
    Ok(builder.finish())
}

/// Plans the first change of a cluster: its initial nodes, metadata replicas and keyspaces.
///
/// # Errors
/// The bootstrap configuration is invalid.
pub fn plan_bootstrap(config: &BootstrapConfig, now_ms: u64) -> Result<Plan, AdminError> {
    let mut map = ClusterMap::default();
    let mut edits = Vec::new();
    let mut push_edit = |map: &mut ClusterMap, edit: RowEdit| {
        map.apply(edit.clone());
        edits.push(edit);
    };
    if config.nodes.is_empty() {
        return Err(wish::invalid("nodes", "a cluster needs at least one initial node"));
    }
    for row in &config.nodes {
        check_addresses(row)?;
        if map.nodes.contains_key(&row.node) {
            return Err(wish::invalid(
                "nodes",
                format!("node {} is listed twice: give every node its own id", row.node),
            ));
        }
        push_edit(&mut map, RowEdit::Put(Row::Node(row.clone())));
    }
    push_edit(&mut map, RowEdit::Put(Row::Metadata(ReplicaRow::members(&config.metadata()))));
    // A new cluster starts at the highest version that all its nodes support.
    let common = nodes::common_feature_version(&map);
    push_edit(&mut map, RowEdit::Put(Row::ClusterVersion(common)));
    map.counters = config.first_counters();
    for (name, spec) in &config.keyspaces {
        let mut builder = PlanBuilder::new(&map);
        builder.create(name, spec, now_ms, &BTreeSet::new())?;
        let (rows, counters) = (builder.edits, builder.counters);
        rows.into_iter().for_each(|edit| push_edit(&mut map, edit));
        map.counters = counters;
    }
    map.counters.serial = 1;
    edits.push(RowEdit::Put(Row::Counters(map.counters)));
    Ok(Plan { edits, ..Plan::default() })
}

impl BootstrapConfig {
    /// The initial metadata replicas, on the five, three or one nodes with the lowest ids.
    #[must_use]
    pub fn metadata(&self) -> Vec<(ReplicaId, NodeId)> {
        let nodes: BTreeSet<NodeId> = self.nodes.iter().map(|row| row.node).collect();
        (1..).map(ReplicaId).zip(nodes.iter().copied()).take(metadata_replicas(nodes.len())).collect()
    }

    /// Validates the configuration, so that a node can reject it before starting.
    ///
    /// # Errors
    /// What is invalid.
    pub fn check(&self) -> Result<(), AdminError> {
        plan_bootstrap(self, 0).map(drop)
    }

    /// Initial members keep their configured ids; later ids are allocated above them.
    fn first_counters(&self) -> Counters {
        let last = self.nodes.iter().map(|row| row.node.0).max().unwrap_or(0);
        Counters {
            next_node: NodeId(last + 1),
            next_replica: ReplicaId(METADATA_REPLICAS_MAX + 1),
            ..Counters::default()
        }
    }
}

/// Maximum number of metadata replicas.
const METADATA_REPLICAS_MAX: u64 = 5;

/// The size of the metadata group in a cluster with this many active nodes.
#[must_use]
pub fn metadata_replicas(nodes: usize) -> usize {
    match nodes {
        0 => 0,
        1 | 2 => 1,
        3 | 4 => 3,
        _ => METADATA_REPLICAS_MAX as usize,
    }
}

/// Collects the edits of one plan.
pub(super) struct PlanBuilder<'a> {
    pub(super) map: &'a ClusterMap,
    pub(super) edits: Vec<RowEdit>,
    pub(super) counters: Counters,
    pub(super) keyspace: Option<KeyspaceId>,
    pub(super) node: Option<NodeId>,
    pub(super) operator: Option<OperatorId>,
}

impl<'a> PlanBuilder<'a> {
    fn new(map: &'a ClusterMap) -> Self {
        PlanBuilder { map, edits: Vec::new(), counters: map.counters, keyspace: None, node: None, operator: None }
    }

    pub(super) fn put(&mut self, row: Row) {
        self.edits.push(RowEdit::Put(row));
    }

    fn finish(mut self) -> Plan {
        if !self.edits.is_empty() {
            self.counters.serial += 1;
            self.put(Row::Counters(self.counters));
        }
        Plan { edits: self.edits, keyspace: self.keyspace, node: self.node, operator: self.operator }
    }

    fn create(
        &mut self,
        name: &str,
        spec: &KeyspaceSpec,
        now_ms: u64,
        lost: &BTreeSet<NodeId>,
    ) -> Result<(), AdminError> {
        let mode = spec.mode.unwrap_or(Mode::Cp);
        wish::check_name(name)?;
        wish::check_values(spec, mode)?;
        self.check_mode(mode)?;
        super::check_feature_version(self.map, spec, mode)?;
        let options = super::KeyspaceOptions::default().with(spec, mode)?;
        if self.map.keyspace(name).is_some() {
            return Err(AdminError::Exists { what: format!("keyspace {name:?}") });
        }
        let ShardLayout { sharding, ranges } = wish::shard_layout(spec)?;
        let total = self.map.shards.len() + ranges.len();
        if total > CLUSTER_SHARDS_MAX {
            let remaining = CLUSTER_SHARDS_MAX.saturating_sub(self.map.shards.len());
            let problem = format!(
                "{} shards would make {total} in the cluster, the limit is {CLUSTER_SHARDS_MAX}: ask for at most {remaining}",
                ranges.len()
            );
            return Err(wish::invalid("shards", problem));
        }
        let replicas = wish::replicas(spec, self.active_nodes())?;
        let id = self.counters.next_keyspace;
        self.counters.next_keyspace = KeyspaceId(id.0 + 1);
        self.keyspace = Some(id);
        let row = KeyspaceRow {
            id,
            name: name.to_owned(),
            mode,
            sharding,
            replicas,
            read_level: spec.read_level.unwrap_or(match mode {
                Mode::Cp => ReadLevel::Linearizable,
                Mode::Ap => ReadLevel::Session,
            }),
            write_ack: spec.write_ack.unwrap_or(WriteAck::Quorum),
            merge: spec.merge.unwrap_or_default(),
            interval_ms: spec.interval_ms.unwrap_or(0),
            limits: wish::limits(spec, Limits::default()),
            images: spec.images.unwrap_or(ChangeImages::Keys),
            has_leases: spec.has_leases.unwrap_or(false),
            options,
            created_ms: now_ms,
        };
        wish::check_interval(&row)?;
        self.put(Row::Keyspace(row));
        let placed = place(&candidates(self.map, lost), ranges.len(), replicas as usize);
        for (range, placed) in ranges.into_iter().zip(placed) {
            let shard = ShardRow { keyspace: id, range, ..self.new_shard(&placed) };
            self.put(Row::Shard(match mode {
                Mode::Cp => shard,
                // AP shards need no bootstrap and have no leader.
                Mode::Ap => ShardRow { stage: ShardStage::Ready, preferred_leader: NO_NODE, ..shard },
            }));
        }
        Ok(())
    }

    fn active_nodes(&self) -> usize {
        self.map.nodes.values().filter(|row| row.state == NodeState::Active).count()
    }

    fn check_mode(&self, mode: Mode) -> Result<(), AdminError> {
        let current = self.map.feature_version;
        if mode == Mode::Cp || current >= AP_FEATURE_VERSION {
            return Ok(());
        }
        let problem = format!(
            "the cluster is at feature version {}, and ap keyspaces need {}: upgrade all nodes and run kvctl cluster \
             upgrade finalize, or ask for cp",
            current.0, AP_FEATURE_VERSION.0
        );
        Err(wish::invalid("mode", problem))
    }

    /// Allocates ids for a shard and its replicas. The preferred leader comes first, so it initializes the group and
    /// campaigns first.
    fn new_shard(&mut self, placed: &ShardPlacement) -> ShardRow {
        let counters = &mut self.counters;
        let shard = counters.next_shard;
        counters.next_shard = ShardId(shard.0 + 1);
        let initial_members = placed.nodes.iter().map(|node| {
            let replica = counters.next_replica;
            counters.next_replica = ReplicaId(replica.0 + 1);
            (replica, *node)
        });
        let initial_members: Vec<(ReplicaId, NodeId)> = initial_members.collect();
        ShardRow {
            shard,
            keyspace: KeyspaceId(0),
            range: kvorum_api::PlacementRange::all(),
            epoch: 1,
            incarnation: 0,
            replicas: ReplicaRow::members(&initial_members),
            initial_members,
            preferred_leader: placed.preferred_leader(),
            stage: ShardStage::Creating,
        }
    }

    fn alter(&mut self, name: &str, spec: &KeyspaceSpec) -> Result<(), AdminError> {
        let row = self.existing(name)?;
        wish::check_unalterable(spec, row, self.map.shards_of(row.id).len())?;
        wish::check_values(spec, row.mode)?;
        super::check_feature_version(self.map, spec, row.mode)?;
        let replicas = match spec.replicas {
            Some(replicas) if replicas != row.replicas => wish::replicas(spec, self.active_nodes())?,
            Some(_) | None => row.replicas,
        };
        let altered = KeyspaceRow {
            replicas,
            options: row.options.with(spec, row.mode)?,
            read_level: spec.read_level.unwrap_or(row.read_level),
            write_ack: spec.write_ack.unwrap_or(row.write_ack),
            limits: wish::limits(spec, row.limits),
            images: spec.images.unwrap_or(row.images),
            has_leases: spec.has_leases.unwrap_or(row.has_leases),
            ..row.clone()
        };
        wish::check_interval(&altered)?;
        self.keyspace = Some(row.id);
        if altered != *row {
            self.put(Row::Keyspace(altered));
        }
        Ok(())
    }

    fn drop_keyspace(&mut self, name: &str, now_ms: u64) -> Result<(), AdminError> {
        let id = self.existing(name)?.id;
        self.keyspace = Some(id);
        self.end_operators_of(id, now_ms);
        let shards = self.map.shards.values().filter(|row| row.keyspace == id);
        self.edits.extend(shards.map(|row| RowEdit::Remove(RowKey::Shard(row.shard))));
        self.edits.push(RowEdit::Remove(RowKey::Keyspace(id)));
        Ok(())
    }

    fn existing(&self, name: &str) -> Result<&'a KeyspaceRow, AdminError> {
        self.map.keyspace(name).ok_or_else(|| AdminError::NotFound { what: wish::unknown_keyspace(self.map, name) })
    }

    /// Idempotent: the same directory always gets the same id, and its addresses and zone are updated.
    fn join(&mut self, reported: NodeRow, lost: &BTreeSet<NodeId>) -> Result<(), AdminError> {
        check_addresses(&reported)?;
        if reported.directory == 0 {
            return Err(wish::invalid(
                "directory",
                "0 is no directory: make 16 random bytes and keep them before asking",
            ));
        }
        let known = self.map.nodes.values().find(|row| row.directory == reported.directory);
        let node = match known {
            Some(row) => row.node,
            None => {
                self.check_address_unused(&reported, lost)?;
                self.new_node()?
            }
        };
        self.node = Some(node);
        let row = match known {
            Some(known) => NodeRow {
                node,
                state: known.state,
                feature_version: known.feature_version,
                build: known.build.clone(),
                ..reported
            },
            None => NodeRow { node, ..reported },
        };
        if known != Some(&row) {
            self.put(Row::Node(row));
        }
        Ok(())
    }

    /// Rejects the address of a live member. The address of a member that is down may be reused.
    fn check_address_unused(&self, reported: &NodeRow, lost: &BTreeSet<NodeId>) -> Result<(), AdminError> {
        let mut members = self.map.nodes.values().filter(|row| !lost.contains(&row.node));
        let Some(member) = members.find(|row| row.peer == reported.peer || row.client == reported.client) else {
            return Ok(());
        };
        let (field, address) = match member.peer == reported.peer {
            true => ("peer", &reported.peer),
            false => ("client", &reported.client),
        };
        let node = member.node;
        let problem = format!(
            "{address} is the address of node {node}, which is a member: start that node on its own data directory, \
             give this one another address, or, if node {node} is permanently gone, retry once the cluster considers \
             it down"
        );
        Err(wish::invalid(field, problem))
    }

    fn new_node(&mut self) -> Result<NodeId, AdminError> {
        if self.map.nodes.len() >= NODES_MAX {
            return Err(wish::invalid("nodes", format!("the cluster has {NODES_MAX} nodes, which is the limit")));
        }
        let node = self.counters.next_node;
        self.counters.next_node = NodeId(node.0 + 1);
        Ok(node)
    }

    /// Updates a node's addresses, zone and build. A node cannot change its own state.
    fn announce(&mut self, reported: NodeRow) -> Result<(), AdminError> {
        let node = reported.node;
        let Some(known) = self.map.nodes.get(&node) else {
            let what = if self.map.was_removed(node) {
                format!("node {node} any more: it was forgotten. Empty its data directory and start it with --join")
            } else {
                format!("node {node}: start it with --join to give it an id")
            };
            return Err(AdminError::NotFound { what });
        };
        let row = NodeRow { directory: known.directory, state: known.state, ..reported };
        check_addresses(&row)?;
        if row.build.len() > TEXT_BYTES_MAX {
            return Err(wish::invalid("build", format!("{} bytes: use at most {TEXT_BYTES_MAX}", row.build.len())));
        }
        if row.feature_version < self.map.feature_version {
            let (supported, required) = (row.feature_version.0, self.map.feature_version.0);
            let problem = format!(
                "build {:?} supports feature versions up to {supported}, and the cluster has been raised to \
                 {required}: start a newer build",
                row.build
            );
            return Err(wish::invalid("build", problem));
        }
        self.node = Some(node);
        if row != *known {
            self.put(Row::Node(row));
        }
        Ok(())
    }

    /// Ignores shards that are gone or already ready.
    fn shards_ready(&mut self, shards: &[ShardId]) {
        for shard in shards.iter().collect::<BTreeSet<_>>() {
            if let Some(row) = self.map.shards.get(shard).filter(|row| row.stage == ShardStage::Creating) {
                self.put(Row::Shard(ShardRow { stage: ShardStage::Ready, ..row.clone() }));
            }
        }
    }
}

/// The nodes with their current load. Nodes that are not active count as down, so that they get nothing new.
pub(super) fn candidates(map: &ClusterMap, lost: &BTreeSet<NodeId>) -> Vec<Candidate> {
    let mut loads: BTreeMap<NodeId, (usize, usize)> = BTreeMap::new();
    for row in map.shards.values() {
        row.replicas.iter().for_each(|replica| loads.entry(replica.node).or_default().0 += 1);
        loads.entry(row.preferred_leader).or_default().1 += 1;
    }
    let candidates = map.nodes.values().map(|row| {
        let (replicas, leads) = loads.get(&row.node).copied().unwrap_or_default();
        let is_lost = lost.contains(&row.node) || row.state != NodeState::Active;
        Candidate { node: row.node, zone: row.zone.clone(), replicas, leads, is_lost }
    });
    candidates.collect()
}

fn check_addresses(row: &NodeRow) -> Result<(), AdminError> {
    for (field, address) in [("client", &row.client), ("peer", &row.peer)] {
        let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port.parse::<u16>());
        if !matches!(port, Some(Ok(1..))) || address.len() > TEXT_BYTES_MAX {
            let problem = format!("{address:?} is no address: write HOST:PORT, for instance 10.0.0.4:7201");
            return Err(wish::invalid(field, problem));
        }
    }
    if row.zone.len() > TEXT_BYTES_MAX || row.zone.chars().any(char::is_control) {
        return Err(wish::invalid("zone", format!("{:?}: use at most {TEXT_BYTES_MAX} printable bytes", row.zone)));
    }
    Ok(())
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
