//! The planner: a pure function from the map and a command to one batch of row edits.
//!
//! A refusal names the field, the limit and the nearest valid alternative. A plan without edits means that the change
//! is already in effect.
//!
//! **Invariant.** The result is deterministic. Every non-empty plan writes the counters last, so only one of two plans
//! made from the same map can commit. Ids only grow and are never reused.

pub(super) mod access;
#[cfg(test)]
mod ap_tests;
mod backup;
mod batch;
mod bound;
mod consumer;
#[cfg(test)]
mod consumer_tests;
pub(super) mod conversion;
mod conversion_target;
#[cfg(test)]
mod conversion_tests;
pub(super) mod defaults;
mod departed;
mod history;
mod index;
mod keyspace_drop;
pub mod keyspace_spec;
pub(super) mod layout;
#[cfg(test)]
mod layout_tests;
mod leaders;
pub(crate) mod node;
mod operator;
pub mod recovery;
mod redis;
mod shares;
pub(super) mod split;
#[cfg(test)]
pub(super) mod split_tests;
mod zones;

use super::{
    BootstrapConfig, KeyspaceOptions, KeyspaceSpec, MetadataCommand, SplitMode, SplitNotice,
    model::{
        ClusterMap, Counters, KeyspaceRow, NO_NODE, NodeRow, NodeState, ReplicaRow, Row, RowEdit, ShardRow, ShardStage,
    },
    scheduler::placement::{Candidate, ShardPlacement},
};
use crate::shared::demand::Limit;
use keyspace_spec::{CLUSTER_SHARDS_MAX, ShardLayout};
use kvorum_api::{
    AdminError, Feature, KeyspaceId, Limits, Mode, NodeId, OperatorId, PlacementRange, ReadLevel, ReplicaId, ShardId,
    WriteAck,
};
use kvorum_storage::command::ChangeImages;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 256;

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
        MetadataCommand::RaiseReplicas { keyspace } => builder.raise_replicas(*keyspace)?,
        MetadataCommand::Batch(commands) => builder.batch(commands, now_ms, lost)?,
        MetadataCommand::ConfigureHistory { name, keep_ms, bytes_max } => {
            builder.configure_history(name, *keep_ms, *bytes_max, now_ms)?;
        }
        MetadataCommand::ConfigureBound { name, bytes_max, default_ttl_ms } => {
            builder.configure_bound(name, *bytes_max, *default_ttl_ms, now_ms)?;
        }
        MetadataCommand::ConfigureEviction { name, policy } => builder.configure_eviction(name, *policy, now_ms)?,
        MetadataCommand::ShareBound { keyspace, changed_ms, shares } => {
            builder.share(Limit::Bound, *keyspace, *changed_ms, shares, now_ms)?;
        }
        MetadataCommand::ShareHistory { keyspace, changed_ms, shares } => {
            builder.share(Limit::History, *keyspace, *changed_ms, shares, now_ms)?;
        }
        MetadataCommand::CreateIndex { keyspace, field, kind } => builder.create_index(keyspace, field, kind)?,
        MetadataCommand::DropIndex { keyspace, field } => builder.drop_index(keyspace, field)?,
        MetadataCommand::DropKeyspace { name } => builder.drop_at_once(name, now_ms)?,
        MetadataCommand::Drop(command) => builder.change_drop_state(command, now_ms)?,
        MetadataCommand::Convert(command) => builder.change_conversion(command, now_ms, lost)?,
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
            let client = client.clone();
            let peer = peer.clone();
            let zone = zone.clone();
            let build = build.clone();
            let node = *node;
            let feature_version = *feature_version;
            let state = NodeState::Active;
            builder.announce(NodeRow { node, client, peer, zone, directory: 0, state, feature_version, build })?;
        }
        MetadataCommand::Operate { shard, spec, origin, cause } => {
            let request = operator::OperatorRequest { shard: *shard, spec: *spec, origin: *origin, cause };
            builder.operate(request, now_ms, lost)?;
        }
        MetadataCommand::Split(command) => builder.change_splits(command, now_ms, lost)?,
        MetadataCommand::Leaders(command) => builder.change_leaders(*command)?,
        MetadataCommand::Consumer(change) => builder.change_consumer(change, now_ms)?,
        MetadataCommand::CancelOperator { operator } => builder.cancel(*operator)?,
        MetadataCommand::OperatorEnded { operator, result } => builder.finish_operator(*operator, result, now_ms),
        MetadataCommand::HandedOver { shard, replica, epoch } => builder.release_departed(*shard, *replica, *epoch),
        MetadataCommand::SetNodeState { node, state } => builder.set_node_state(*node, *state, now_ms, lost)?,
        MetadataCommand::RaiseFeatureVersion { feature_version } => {
            builder.raise_feature_version(*feature_version, lost)?
        }
        MetadataCommand::SeedRedisDatabases(listed) => builder.seed_redis_databases(listed)?,
        MetadataCommand::Recover(recovery) => builder.recover(recovery, now_ms, lost)?,
        MetadataCommand::ChangeAccess(change) => builder.change_access(change)?,
        MetadataCommand::RecordBackup(times) => builder.record_backup(times, false),
        MetadataCommand::RecordContinuousBackup(times) => builder.record_backup(times, true),
        MetadataCommand::FinishRestore(keyspace, name) => builder.finish_restore(*keyspace, name)?,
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
        return Err(keyspace_spec::invalid("nodes", "a cluster needs at least one initial node"));
    }
    for row in &config.nodes {
        check_addresses(row)?;
        if map.nodes.contains_key(&row.node) {
            return Err(keyspace_spec::invalid(
                "nodes",
                format!("node {} is listed twice: give every node its own id", row.node),
            ));
        }
        push_edit(&mut map, RowEdit::Put(Row::Node(row.clone())));
    }
    push_edit(&mut map, RowEdit::Put(Row::Metadata(ReplicaRow::members(&config.metadata()))));
    // A new cluster starts at the highest version that all its nodes support.
    let common = node::common_feature_version(&map);
    push_edit(&mut map, RowEdit::Put(Row::ClusterVersion(common)));
    map.counters = config.first_counters();
    for (name, spec) in &config.keyspaces {
        let mut builder = PlanBuilder::new(&map);
        builder.create(name, spec, now_ms, &BTreeSet::new())?;
        let rows = builder.edits;
        let counters = builder.counters;
        for edit in rows {
            push_edit(&mut map, edit);
        }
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

    /// Validates the configuration, so that a node can refuse it before starting.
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

/// A validated keyspace with the next unused id, whose shards are not placed yet.
struct NewKeyspace {
    row: KeyspaceRow,
    ranges: Vec<PlacementRange>,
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

    /// The map after the edits so far.
    fn planned_map(&self) -> ClusterMap {
        let mut map = self.map.clone();
        for edit in &self.edits {
            map.apply(edit.clone());
        }
        map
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
        let keyspace = self.new_keyspace(name, spec, &KeyspaceOptions::default(), now_ms)?;
        let purged = self.make_room(keyspace.ranges.len(), now_ms)?;
        self.take_name(name, keyspace.row.id, &purged);
        self.place_keyspace(keyspace, 1, lost);
        if let Some(numbers) = &spec.options.redis_db {
            self.set_redis_numbers(name, numbers)?;
        }
        Ok(())
    }

    /// Validates `spec`, whose options are applied to `base`.
    fn new_keyspace(
        &self,
        name: &str,
        spec: &KeyspaceSpec,
        base: &KeyspaceOptions,
        now_ms: u64,
    ) -> Result<NewKeyspace, AdminError> {
        let mode = spec.mode.unwrap_or(Mode::Cp);
        keyspace_spec::check_name(name)?;
        keyspace_spec::check_values(spec, mode)?;
        if spec.merge == Some(kvorum_api::MergeRule::Typed) {
            Feature::TypedKeys.require(self.map.feature_version.0).map_err(|refusal| refusal.invalid("merge"))?;
        }
        let spec = &if mode == Mode::Ap { defaults::with_read_level(spec) } else { spec.clone() };
        let mut options = base.with(spec, mode, spec.merge.unwrap_or_default(), self.map.feature_version.0)?;
        options.layout = layout::merged(&base.layout, &spec.options.layout)?;
        options.zones = zones::merged(&base.zones, spec, mode)?;
        if options.layout.split != SplitMode::Off {
            // A node cannot know the keyspace without knowing this.
            options.layout.notice = SplitNotice::Known;
        }
        if options.convert.converts.is_none() && self.map.keyspace(name).is_some() {
            return Err(AdminError::Exists { what: format!("keyspace {name:?}") });
        }
        let ShardLayout { sharding, ranges } = keyspace_spec::shard_layout(spec, &options.layout)?;
        layout::check_delimiter(self.map, sharding, &options.layout)?;
        let replicas = if options.zones.replicas.is_empty() {
            keyspace_spec::replicas(spec, self.active_nodes())?
        } else {
            zones::replicas(self.map, &options.zones, spec)?
        };
        let is_chosen = spec.replicas.is_some() || !options.zones.replicas.is_empty();
        options.has_default_replicas = !is_chosen && replicas == 1 && self.map.has(Feature::DefaultReplicas);
        let row = KeyspaceRow {
            id: self.counters.next_keyspace,
            name: name.to_owned(),
            mode,
            sharding,
            replicas,
            read_level: zones::read_level(spec).unwrap_or(ReadLevel::Linearizable),
            write_ack: spec.write_ack.unwrap_or(WriteAck::Quorum),
            merge: spec.merge.unwrap_or_default(),
            interval_ms: spec.interval_ms.unwrap_or(0),
            limits: keyspace_spec::limits(spec, Limits::default()),
            images: spec.images.unwrap_or(ChangeImages::Keys),
            has_leases: spec.has_leases.unwrap_or(false),
            options,
            created_ms: now_ms,
        };
        keyspace_spec::check_interval(&row)?;
        layout::check_new(self.map, &row, &ranges)?;
        Ok(NewKeyspace { row, ranges })
    }

    /// Keeps the cluster within its limit with this many new shards. Returns the dropped keyspaces purged for that.
    fn make_room(&mut self, shards: usize, now_ms: u64) -> Result<Vec<KeyspaceId>, AdminError> {
        let map = self.map;
        let purgeable: BTreeSet<KeyspaceId> = map.purgeable_keyspaces().map(|(row, _)| row.id).collect();
        let kept = map.shards.values().filter(|row| !purgeable.contains(&row.keyspace)).count();
        let total = kept + shards;
        if total > CLUSTER_SHARDS_MAX {
            let remaining = CLUSTER_SHARDS_MAX.saturating_sub(kept);
            let problem = format!(
                "{shards} shards would make {total} in the cluster, the limit is {CLUSTER_SHARDS_MAX}: ask for at most \
                 {remaining}"
            );
            return Err(keyspace_spec::invalid("shards", problem));
        }
        Ok(self.purge_for_room((map.shards.len() + shards).saturating_sub(CLUSTER_SHARDS_MAX), now_ms))
    }

    fn place_keyspace(&mut self, keyspace: NewKeyspace, epoch: u64, lost: &BTreeSet<NodeId>) {
        let NewKeyspace { row, ranges } = &keyspace;
        let nodes = candidates(self.map, lost);
        let placed = if row.options.zones.replicas.is_empty() {
            layout::place_shards(self.map, nodes, row, ranges)
        } else {
            zones::place_shards(&nodes, &row.options.zones, ranges.len())
        };
        self.add_keyspace(keyspace, placed, epoch);
    }

    fn add_keyspace(&mut self, keyspace: NewKeyspace, placed: Vec<ShardPlacement>, epoch: u64) {
        let NewKeyspace { row, ranges } = keyspace;
        let id = row.id;
        let mode = row.mode;
        self.counters.next_keyspace = KeyspaceId(id.0 + 1);
        self.keyspace = Some(id);
        self.put(Row::Keyspace(row));
        for (range, placed) in ranges.into_iter().zip(placed) {
            let shard = ShardRow { keyspace: id, range, epoch, ..self.new_shard(&placed) };
            self.put(Row::Shard(match mode {
                Mode::Cp => shard,
                // AP shards need no bootstrap and have no leader.
                Mode::Ap => ShardRow { stage: ShardStage::Ready, preferred_leader: NO_NODE, ..shard },
            }));
        }
    }

    fn active_nodes(&self) -> usize {
        self.map.nodes.values().filter(|row| row.state == NodeState::Active).count()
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
            range: PlacementRange::all(),
            epoch: 1,
            incarnation: 0,
            replicas: ReplicaRow::members(&initial_members),
            initial_members,
            preferred_leader: placed.preferred_leader(),
            is_leader_pinned: false,
            departed: Vec::new(),
            stage: ShardStage::Creating,
            parent: None,
            children: None,
        }
    }

    fn alter(&mut self, name: &str, spec: &KeyspaceSpec) -> Result<(), AdminError> {
        let row = self.existing(name)?;
        keyspace_spec::check_unalterable(spec, row, self.map.shards_of(row.id).len())?;
        keyspace_spec::check_values(spec, row.mode)?;
        let spec = &defaults::with_following_read_level(row, spec);
        let zones = zones::altered(row, spec)?;
        let has_default_replicas = row.options.has_default_replicas && spec.replicas.is_none();
        let replicas = match spec.replicas {
            Some(replicas) if replicas != row.replicas => keyspace_spec::replicas(spec, self.active_nodes())?,
            Some(_) | None => row.replicas,
        };
        let mut altered = KeyspaceRow {
            replicas,
            options: KeyspaceOptions {
                zones,
                has_default_replicas,
                ..row.options.with(spec, row.mode, row.merge, self.map.feature_version.0)?
            },
            read_level: zones::read_level(spec).unwrap_or(row.read_level),
            write_ack: spec.write_ack.unwrap_or(row.write_ack),
            limits: keyspace_spec::limits(spec, row.limits),
            images: spec.images.unwrap_or(row.images),
            has_leases: spec.has_leases.unwrap_or(row.has_leases),
            ..row.clone()
        };
        keyspace_spec::check_interval(&altered)?;
        consumer::check_images(self.map, &altered)?;
        layout::alter(self.map, row, &mut altered, &spec.options.layout)?;
        self.keyspace = Some(row.id);
        if altered != *row {
            self.put(Row::Keyspace(altered));
        }
        if let Some(numbers) = &spec.options.redis_db {
            self.set_redis_numbers(name, numbers)?;
        }
        Ok(())
    }

    /// The keyspace that a command changes. None may change during a conversion.
    fn existing(&self, name: &str) -> Result<&'a KeyspaceRow, AdminError> {
        let Some(row) = self.map.keyspace(name) else {
            return Err(AdminError::NotFound { what: keyspace_spec::unknown_keyspace(self.map, name) });
        };
        conversion::check_not_converting(self.map, row, "name")?;
        Ok(row)
    }

    /// Idempotent: the same directory always gets the same id, and its addresses and zone are updated.
    fn join(&mut self, reported: NodeRow, lost: &BTreeSet<NodeId>) -> Result<(), AdminError> {
        check_addresses(&reported)?;
        if reported.directory == 0 {
            return Err(keyspace_spec::invalid(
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

    /// Refuses the address of a live member. The address of a member that is down may be reused.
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
        Err(keyspace_spec::invalid(field, problem))
    }

    fn new_node(&mut self) -> Result<NodeId, AdminError> {
        if self.map.nodes.len() >= NODES_MAX {
            return Err(keyspace_spec::invalid(
                "nodes",
                format!("the cluster has {NODES_MAX} nodes, which is the limit"),
            ));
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
            return Err(keyspace_spec::invalid(
                "build",
                format!("{} bytes: use at most {TEXT_BYTES_MAX}", row.build.len()),
            ));
        }
        if row.feature_version < self.map.feature_version {
            let supported = row.feature_version.0;
            let required = self.map.feature_version.0;
            let problem = format!(
                "build {:?} supports feature versions up to {supported}, and the cluster has been raised to \
                 {required}: start a newer build",
                row.build
            );
            return Err(keyspace_spec::invalid("build", problem));
        }
        self.node = Some(node);
        if row != *known {
            self.put(Row::Node(row));
        }
        Ok(())
    }

    /// Ignores shards that are gone, pending or already ready.
    fn shards_ready(&mut self, shards: &[ShardId]) {
        for shard in shards.iter().collect::<BTreeSet<_>>() {
            let Some(row) = self.map.shards.get(shard) else { continue };
            if matches!(row.stage, ShardStage::Creating | ShardStage::Starting) {
                self.put(Row::Shard(ShardRow { stage: ShardStage::Ready, ..row.clone() }));
            }
        }
    }
}

/// The nodes with their current load. Nodes that are not active count as down, so that they get nothing new.
pub(super) fn candidates(map: &ClusterMap, lost: &BTreeSet<NodeId>) -> Vec<Candidate> {
    let mut loads: BTreeMap<NodeId, (usize, usize)> = BTreeMap::new();
    for row in map.serving_shards() {
        for replica in &row.replicas {
            loads.entry(replica.node).or_default().0 += 1;
        }
        if map.drop_of(row.shard).is_none() && !map.gathers_leader_of(row) {
            loads.entry(row.preferred_leader).or_default().1 += 1;
        }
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
            return Err(keyspace_spec::invalid(field, problem));
        }
    }
    if row.zone.len() > TEXT_BYTES_MAX || row.zone.chars().any(char::is_control) {
        return Err(keyspace_spec::invalid(
            "zone",
            format!("{:?}: use at most {TEXT_BYTES_MAX} printable bytes", row.zone),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{node::build_too_old, *};
    use crate::metadata::model::ClusterVersion;
    use bytes::Bytes;
    use kvorum_api::{ReadLevel, Sharding};
    use proptest::prelude::*;
    use std::time::Duration;

    const NOW_MS: u64 = 1_700_000_000_000;

    fn node(id: u64) -> NodeRow {
        let client = format!("10.0.0.{id}:7101");
        let peer = format!("10.0.0.{id}:7201");
        NodeRow::of_this_build(NodeId(id), client, peer, String::new(), 0)
    }

    fn bootstrapped(nodes: u64) -> ClusterMap {
        let config = BootstrapConfig { nodes: (1..=nodes).map(node).collect(), keyspaces: Vec::new() };
        let mut map = ClusterMap::default();
        apply_plan(&mut map, plan_bootstrap(&config, NOW_MS).unwrap());
        map
    }

    fn apply_plan(map: &mut ClusterMap, plan: Plan) {
        map.revision += plan.edits.len() as u64;
        plan.edits.into_iter().for_each(|edit| map.apply(edit));
    }

    fn try_plan(map: &ClusterMap, command: &MetadataCommand) -> Result<Plan, AdminError> {
        plan(map, command, NOW_MS, &BTreeSet::new())
    }

    fn create(name: &str, spec: KeyspaceSpec) -> MetadataCommand {
        MetadataCommand::CreateKeyspace { name: name.to_owned(), spec }
    }

    fn apply_command(map: &mut ClusterMap, command: &MetadataCommand) -> Plan {
        let plan = try_plan(map, command).unwrap();
        apply_plan(map, plan.clone());
        plan
    }

    fn hash(shards: u32) -> KeyspaceSpec {
        KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(shards), ..KeyspaceSpec::default() }
    }

    fn split(points: &[&str]) -> KeyspaceSpec {
        let split_at = points.iter().map(|point| Bytes::copy_from_slice(point.as_bytes())).collect();
        KeyspaceSpec { split_at, ..KeyspaceSpec::default() }
    }

    fn replicas(replicas: u32) -> KeyspaceSpec {
        KeyspaceSpec { replicas: Some(replicas), ..KeyspaceSpec::default() }
    }

    /// The error for creating a keyspace on three nodes.
    fn refusal(name: &str, spec: KeyspaceSpec) -> String {
        let error = try_plan(&bootstrapped(3), &create(name, spec)).unwrap_err();
        assert!(matches!(error, AdminError::Invalid { .. }), "{error:?}");
        error.to_string()
    }

    #[test]
    fn default_keyspace_is_one_range_with_three_or_one_replicas() {
        for (nodes, expected) in [(1, 1), (2, 1), (3, 3), (5, 3)] {
            let mut map = bootstrapped(nodes);
            let plan = apply_command(&mut map, &create("orders", KeyspaceSpec::default()));
            let row = map.keyspace("orders").unwrap();
            assert_eq!((Some(row.id), row.replicas, row.sharding), (plan.keyspace, expected, Sharding::Range));
            assert_eq!(
                (row.read_level, row.created_ms, row.images),
                (ReadLevel::Linearizable, NOW_MS, ChangeImages::Keys)
            );
            let shards = map.shards_of(row.id);
            assert_eq!((shards.len(), shards[0].initial_members.len()), (1, expected as usize));
            assert_eq!((shards[0].stage, shards[0].epoch), (ShardStage::Creating, 1));
            assert_eq!(
                shards[0].initial_members[0].1, shards[0].preferred_leader,
                "the preferred leader initializes the group"
            );
        }
    }

    #[test]
    fn invalid_name_is_rejected_with_a_suggestion() {
        assert!(refusal("Orders 2024", KeyspaceSpec::default()).contains("for instance \"orders-2024\""));
        assert!(refusal("", KeyspaceSpec::default()).contains("1 to 64"));
        assert!(refusal("ключ", KeyspaceSpec::default()).starts_with("name: "));
        assert!(refusal(&"x".repeat(65), KeyspaceSpec::default()).ends_with(&format!("{:?}", "x".repeat(64))));
        assert!(try_plan(&bootstrapped(3), &create(&"x".repeat(64), KeyspaceSpec::default())).is_ok());
    }

    #[test]
    fn invalid_replica_count_is_rejected_with_valid_ones() {
        assert_eq!(
            refusal("k", replicas(5)),
            "replicas: 5 replicas need as many nodes, the cluster has 3 nodes: ask for 1 or 3"
        );
        assert!(refusal("k", replicas(2)).ends_with("ask for 1 or 3"));
        assert!(refusal("k", replicas(0)).contains("0 replicas hold nothing: ask for 1 or 3"));
        let error = try_plan(&bootstrapped(1), &create("k", replicas(3))).unwrap_err();
        assert!(error.to_string().contains("the cluster has 1 node: ask for 1"), "{error}");
        let error = try_plan(&bootstrapped(6), &create("k", replicas(6))).unwrap_err();
        assert!(error.to_string().ends_with("ask for 1, 3 or 5"), "{error}");
        assert!(try_plan(&bootstrapped(5), &create("k", replicas(5))).is_ok());
    }

    #[test]
    fn levels_and_acknowledgements_of_ap_are_refused_in_cp() {
        let message = refusal("k", KeyspaceSpec { write_ack: Some(WriteAck::Quorum), ..KeyspaceSpec::default() });
        assert!(message.starts_with("write_ack: a cp keyspace acknowledges by a majority, always"), "{message}");
        for level in [ReadLevel::One, ReadLevel::Quorum, ReadLevel::All] {
            let message = refusal("k", KeyspaceSpec { read_level: Some(level), ..KeyspaceSpec::default() });
            assert!(message.ends_with("use linearizable, session, bounded or local"), "{message}");
        }
        let bounded =
            |ms| KeyspaceSpec { read_level: Some(ReadLevel::Bounded(Duration::from_millis(ms))), ..Default::default() };
        assert!(refusal("k", bounded(0)).contains("linearizable"));
        assert!(try_plan(&bootstrapped(3), &create("k", bounded(200))).is_ok());
    }

    #[test]
    fn shards_beyond_their_limits_are_refused() {
        assert!(refusal("k", hash(0)).ends_with("ask for hash:1"));
        assert!(refusal("k", hash(4_097)).ends_with("ask for hash:4096"));
        assert!(refusal("k", KeyspaceSpec { shards: None, ..hash(1) }).contains("hash:8"));
        assert!(refusal("k", KeyspaceSpec { split_at: vec!["a".into()], ..hash(2) }).starts_with("split_at: "));
        let mut map = bootstrapped(3);
        for name in ["a", "b", "c", "d"] {
            apply_command(&mut map, &create(name, hash(4_096)));
        }
        let error = try_plan(&map, &create("e", hash(4_096))).unwrap_err();
        assert!(error.to_string().ends_with("the limit is 20000: ask for at most 3616"), "{error}");
        apply_command(&mut map, &create("e", hash(3_616)));
        assert!(try_plan(&map, &create("f", KeyspaceSpec::default())).is_err());
    }

    #[test]
    fn invalid_split_points_are_rejected() {
        assert!(
            refusal("k", split(&["m", "c"])).contains("point 2, \"c\", is below the one before it, \"m\": sort them")
        );
        assert!(refusal("k", split(&["c", "c"])).contains("is there twice"));
        assert!(refusal("k", split(&["c", ""])).contains("point 2 is empty"));
        assert!(refusal("k", split(&[&"x".repeat(4_097)])).contains("4097 bytes, the limit of a key is 4096"));
        let many = KeyspaceSpec {
            split_at: (0..4_096_u32).map(|point| Bytes::copy_from_slice(&point.to_be_bytes())).collect(),
            ..KeyspaceSpec::default()
        };
        assert!(refusal("k", many).contains("the limit is 4095"));
        let long = KeyspaceSpec {
            split_at: (0..300_u32).map(|point| Bytes::from(format!("{point:04096}"))).collect(),
            ..KeyspaceSpec::default()
        };
        assert!(refusal("k", long).contains("the limit is 1048576"));
    }

    #[test]
    fn shard_count_must_match_split_points() {
        let message = refusal("k", KeyspaceSpec { shards: Some(8), ..KeyspaceSpec::default() });
        assert!(message.contains("give 7 split points, or shard by hash:8"), "{message}");
        let message = refusal("k", KeyspaceSpec { shards: Some(4), ..split(&["c", "m"]) });
        assert!(message.contains("2 split points make 3 shards, not 4"), "{message}");
        assert!(
            try_plan(&bootstrapped(3), &create("k", KeyspaceSpec { shards: Some(3), ..split(&["c", "m"]) })).is_ok()
        );
    }

    #[test]
    fn value_size_out_of_range_is_rejected_with_the_limit() {
        let bytes = |bytes| KeyspaceSpec { value_bytes_max: Some(bytes), ..KeyspaceSpec::default() };
        assert!(refusal("k", bytes(0)).ends_with("ask for 1"));
        assert!(refusal("k", bytes((16 << 20) + 1)).ends_with("ask for 16777216"));
        let mut map = bootstrapped(3);
        apply_command(&mut map, &create("k", bytes(16 << 20)));
        assert_eq!(map.keyspace("k").unwrap().limits.value_bytes_max, 16 << 20);
    }

    #[test]
    fn duplicate_and_unknown_keyspace_names_are_rejected() {
        let mut map = bootstrapped(3);
        let drop_unknown = MetadataCommand::DropKeyspace { name: "orders".to_owned() };
        assert_eq!(
            try_plan(&map, &drop_unknown).unwrap_err().to_string(),
            "there is no keyspace \"orders\": this cluster has no keyspace yet"
        );
        apply_command(&mut map, &create("carts", KeyspaceSpec::default()));
        let error = try_plan(&map, &create("carts", KeyspaceSpec::default())).unwrap_err();
        assert_eq!(error.to_string(), "keyspace \"carts\" already exists");
        let error =
            try_plan(&map, &MetadataCommand::AlterKeyspace { name: "cart".to_owned(), spec: hash(1) }).unwrap_err();
        assert_eq!(error.to_string(), "there is no keyspace \"cart\": this cluster has carts");
        assert_eq!(error.effect(), kvorum_api::Effect::None);
    }

    #[test]
    fn only_mutable_settings_can_be_altered() {
        let mut map = bootstrapped(3);
        apply_command(&mut map, &create("k", hash(4)));
        let alter = |spec| MetadataCommand::AlterKeyspace { name: "k".to_owned(), spec };
        for (field, spec) in [
            ("shard_by", KeyspaceSpec { sharding: Some(Sharding::Range), ..KeyspaceSpec::default() }),
            ("shards", hash(5)),
            ("split_at", split(&["a"])),
        ] {
            let message = try_plan(&map, &alter(spec)).unwrap_err().to_string();
            assert!(
                message.starts_with(field) && message.contains("cannot be altered: use `kvctl keyspace convert k`"),
                "{message}"
            );
        }
        assert!(
            try_plan(&map, &alter(KeyspaceSpec::default())).unwrap_err().to_string().contains("nothing is asked for")
        );
        assert_eq!(try_plan(&map, &alter(hash(4))).unwrap().edits, [], "unchanged settings need no edits");
        let before = map.keyspace("k").unwrap().clone();
        let spec = KeyspaceSpec {
            read_level: Some(ReadLevel::Session),
            value_bytes_max: Some(99),
            images: Some(ChangeImages::NewAndOld),
            has_leases: Some(true),
            ..KeyspaceSpec::default()
        };
        apply_command(&mut map, &alter(spec));
        let after = map.keyspace("k").unwrap();
        assert_eq!((after.id, &after.name, after.created_ms), (before.id, &before.name, before.created_ms));
        assert_eq!((after.read_level, after.limits.value_bytes_max), (ReadLevel::Session, 99));
        assert_eq!((after.images, after.has_leases), (ChangeImages::NewAndOld, true));
    }

    #[test]
    fn ids_are_not_reused_after_drop() {
        let mut map = bootstrapped(3);
        let mut seen = BTreeSet::new();
        for _ in 0..5 {
            apply_command(&mut map, &create("k", hash(3)));
            let row = map.keyspace("k").unwrap();
            assert!(seen.insert(u64::from(row.id.0) << 32), "keyspace {}", row.id);
            for shard in map.shards_of(row.id) {
                assert!(seen.insert(shard.shard.0), "shard {}", shard.shard);
                shard.initial_members.iter().for_each(|(replica, _)| assert!(seen.insert(1 << 63 | replica.0)));
            }
            apply_command(&mut map, &MetadataCommand::DropKeyspace { name: "k".to_owned() });
            assert!(map.keyspaces.is_empty() && map.shards.is_empty());
        }
    }

    #[test]
    fn join_is_idempotent_per_directory() {
        let mut map = bootstrapped(3);
        let join = |directory, port| MetadataCommand::Join {
            directory,
            client: format!("h:{port}"),
            peer: format!("h:{}", 100 + directory),
            zone: "z".to_owned(),
        };
        let first = apply_command(&mut map, &join(7, 1));
        assert_eq!(first.node, Some(NodeId(4)), "above the ids of the initial members");
        let again = try_plan(&map, &join(7, 1)).unwrap();
        assert_eq!((again.node, again.edits.len()), (first.node, 0));
        let moved = apply_command(&mut map, &join(7, 3));
        assert_eq!((moved.node, map.nodes[&NodeId(4)].client.as_str()), (first.node, "h:3"));
        assert_eq!(apply_command(&mut map, &join(8, 1)).node, Some(NodeId(5)));
        assert!(try_plan(&map, &join(0, 1)).unwrap_err().to_string().starts_with("directory: "));
        let nowhere = MetadataCommand::Join { directory: 9, client: "h".into(), peer: "h:2".into(), zone: "".into() };
        assert!(try_plan(&map, &nowhere).unwrap_err().to_string().contains("write HOST:PORT"));
    }

    /// The address may be reused once that member is down.
    #[test]
    fn a_join_at_the_address_of_a_member_is_refused() {
        let mut map = bootstrapped(3);
        let join = |client: &str, peer: &str| MetadataCommand::Join {
            directory: 7,
            client: client.to_owned(),
            peer: peer.to_owned(),
            zone: String::new(),
        };
        let client = node(2).client;
        let peer = node(2).peer;
        for (field, command) in [("peer", join("h:1", &peer)), ("client", join(&client, "h:2"))] {
            let refused = try_plan(&map, &command).unwrap_err().to_string();
            assert!(
                refused.starts_with(field) && refused.contains("is the address of node 2, which is a member"),
                "{refused}"
            );
        }
        let command = join(&client, &peer);
        let planned = plan(&map, &command, 0, &BTreeSet::from([NodeId(2)])).unwrap();
        planned.edits.into_iter().for_each(|edit| map.apply(edit));
        assert_eq!(map.nodes[&NodeId(4)].peer, peer);
        assert_eq!(try_plan(&map, &command).unwrap().edits, [], "it is a member itself now");
    }

    #[test]
    fn announce_updates_node_addresses() {
        let mut map = bootstrapped(3);
        let announce = |node, client: &str| MetadataCommand::Announce {
            node: NodeId(node),
            client: client.to_owned(),
            peer: node_peer(node),
            zone: String::new(),
            feature_version: self::node(1).feature_version,
            build: node_build(),
        };
        assert_eq!(try_plan(&map, &announce(2, &node(2).client)).unwrap().edits, []);
        apply_command(&mut map, &announce(2, "elsewhere:1"));
        assert_eq!(map.nodes[&NodeId(2)].client, "elsewhere:1");
        assert!(matches!(try_plan(&map, &announce(9, "h:1")), Err(AdminError::NotFound { .. })));
    }

    fn node_build() -> String {
        node(1).build
    }

    fn node_peer(id: u64) -> String {
        node(id).peer
    }

    #[test]
    fn shards_become_ready_once() {
        let mut map = bootstrapped(3);
        apply_command(&mut map, &create("k", hash(2)));
        let ready = MetadataCommand::ShardsReady { shards: vec![ShardId(1), ShardId(2), ShardId(1), ShardId(99)] };
        assert_eq!(apply_command(&mut map, &ready).edits.len(), 3, "two shards and the counters");
        assert!(map.shards.values().all(|row| row.stage == ShardStage::Ready));
        assert_eq!(try_plan(&map, &ready).unwrap().edits, []);
    }

    #[test]
    fn metadata_is_on_an_odd_number_of_the_first_nodes() {
        for (nodes, expected) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (9, 5)] {
            let config = BootstrapConfig { nodes: (11..=10 + nodes).rev().map(node).collect(), keyspaces: Vec::new() };
            let replicas: Vec<_> = (1..=expected).map(|index| (ReplicaId(index), NodeId(10 + index))).collect();
            assert_eq!(config.metadata(), replicas);
        }
    }

    #[test]
    fn the_first_keyspaces_are_planned_like_any_other() {
        let keyspaces = vec![("orders".to_owned(), hash(8)), ("flights".to_owned(), KeyspaceSpec::default())];
        let config = BootstrapConfig { nodes: (1..=3).map(node).collect(), keyspaces };
        config.check().unwrap();
        let mut map = ClusterMap::default();
        apply_plan(&mut map, plan_bootstrap(&config, NOW_MS).unwrap());
        assert_eq!((map.keyspaces.len(), map.shards.len(), map.counters.serial), (2, 9, 1));
        assert!(map.shards.values().flat_map(|row| &row.initial_members).all(|(replica, _)| replica.0 > 5));
        let twice = BootstrapConfig { keyspaces: vec![config.keyspaces[0].clone(); 2], ..config.clone() };
        assert_eq!(twice.check().unwrap_err().to_string(), "keyspace \"orders\" already exists");
        let doubled = BootstrapConfig { nodes: vec![node(1), node(1)], keyspaces: Vec::new() };
        assert!(doubled.check().unwrap_err().to_string().contains("node 1 is listed twice"));
        assert!(BootstrapConfig::default().check().is_err());
    }

    proptest! {
        #[test]
        fn shards_of_a_keyspace_cover_every_key_once(
            points in proptest::collection::btree_set("[a-e]{1,3}", 0..6),
            key in "[a-f]{1,4}",
            shards in proptest::option::of(1..40_u32),
        ) {
            let points: Vec<&str> = points.iter().map(String::as_str).collect();
            let spec = shards.map_or_else(|| split(&points), hash);
            let mut map = bootstrapped(3);
            let id = apply_command(&mut map, &create("k", spec)).keyspace.unwrap();
            let sharding = map.keyspaces[&id].sharding;
            let placement = sharding.placement_key(&Bytes::from(key));
            let holding = map.shards.values().filter(|row| row.range.contains(&placement)).count();
            prop_assert_eq!(holding, 1);
            prop_assert_eq!(map.shards.len(), shards.map_or(points.len() + 1, |shards| shards as usize));
        }

        #[test]
        fn every_nonempty_plan_increments_the_serial(names in proptest::collection::vec("[ab]", 1..20)) {
            let mut map = bootstrapped(3);
            for (at, name) in names.iter().enumerate() {
                let command = match at % 3 {
                    0 | 1 => create(name, hash(2)),
                    _ => MetadataCommand::DropKeyspace { name: name.clone() },
                };
                let before = map.clone();
                if let Ok(plan) = try_plan(&map, &command) {
                    prop_assert!(matches!(plan.edits.last(), Some(RowEdit::Put(Row::Counters(_)))));
                    apply_plan(&mut map, plan);
                    prop_assert_eq!(map.counters.serial, before.counters.serial + 1);
                }
            }
        }
    }

    /// A cluster at feature version 2, whose second and third node support these versions.
    fn mixed(seconds: u32, thirds: u32) -> ClusterMap {
        let mut map = ClusterMap { feature_version: ClusterVersion(2), ..bootstrapped(3) };
        map.nodes.get_mut(&NodeId(1)).unwrap().feature_version = ClusterVersion(9);
        map.nodes.get_mut(&NodeId(2)).unwrap().feature_version = ClusterVersion(seconds);
        map.nodes.get_mut(&NodeId(3)).unwrap().feature_version = ClusterVersion(thirds);
        map
    }

    const FINALIZE: MetadataCommand = MetadataCommand::RaiseFeatureVersion { feature_version: None };

    /// The version can never be lowered.
    #[test]
    fn feature_version_is_raised_to_highest_common() {
        let mut map = mixed(5, 3);
        apply_command(&mut map, &FINALIZE);
        assert_eq!(map.feature_version, ClusterVersion(3));
        assert_eq!(try_plan(&map, &FINALIZE).unwrap().edits, [], "it is so already");
        map.nodes.get_mut(&NodeId(3)).unwrap().feature_version = ClusterVersion(7);
        let wanted = |version| MetadataCommand::RaiseFeatureVersion { feature_version: Some(ClusterVersion(version)) };
        let refused = try_plan(&map, &wanted(6)).unwrap_err().to_string();
        assert!(refused.contains("node 2") && refused.contains("up to 5") && !refused.contains("node 3"), "{refused}");
        apply_command(&mut map, &wanted(4));
        assert_eq!(map.feature_version, ClusterVersion(4));
        assert!(try_plan(&map, &wanted(3)).unwrap_err().to_string().contains("cannot be lowered"));
        apply_command(&mut map, &FINALIZE);
        assert_eq!(map.feature_version, ClusterVersion(5));
    }

    /// The error names the blocking node; a removed node no longer blocks.
    #[test]
    fn down_or_unannounced_node_blocks_upgrade() {
        let mut map = mixed(5, 3);
        let lost = BTreeSet::from([NodeId(3)]);
        let refused = plan(&map, &FINALIZE, NOW_MS, &lost).unwrap_err().to_string();
        assert!(refused.contains("node 3 does not answer") && refused.contains("kvctl node forget 3"), "{refused}");
        map.nodes.get_mut(&NodeId(2)).unwrap().build.clear();
        let refused = try_plan(&map, &FINALIZE).unwrap_err().to_string();
        assert!(refused.contains("node 2 has not announced"), "{refused}");
        map.nodes.remove(&NodeId(2));
        map.nodes.remove(&NodeId(3));
        let planned = plan(&map, &FINALIZE, NOW_MS, &lost).unwrap();
        apply_plan(&mut map, planned);
        assert_eq!(map.feature_version, ClusterVersion(9));
    }

    /// Both at startup and when it announces itself.
    #[test]
    fn an_older_build_is_refused_by_a_cluster_that_was_raised() {
        let mut map = mixed(5, 3);
        apply_command(&mut map, &FINALIZE);
        assert_eq!(build_too_old(&map, ClusterVersion(3)), None);
        let why = build_too_old(&map, ClusterVersion(2)).unwrap();
        assert!(why.contains("up to 2") && why.contains("raised to 3") && why.contains("newer build"), "{why}");
        let NodeRow { node, client, peer, zone, build, .. } = node(2);
        let announce =
            MetadataCommand::Announce { node, client, peer, zone, feature_version: ClusterVersion(2), build };
        assert!(try_plan(&map, &announce).unwrap_err().to_string().contains("newer build"));
    }

    #[test]
    fn shard_settings_take_feature_version_from_map_not_build() {
        let mut map = mixed(5, 3);
        apply_command(&mut map, &create("k", hash(1)));
        let settings = |map: &ClusterMap| {
            let keyspace = map.keyspaces.values().next().unwrap();
            let shard = map.shards.values().next().unwrap();
            crate::metadata::model::settings_of(map, keyspace, shard)
        };
        assert_eq!(
            bootstrapped(3).feature_version.0,
            kvorum_storage::cp_shard::FEATURE_VERSION,
            "a new cluster starts at the highest"
        );
        assert_eq!(settings(&map).feature_version, 2);
        apply_command(&mut map, &FINALIZE);
        assert_eq!(settings(&map).feature_version, 3);
    }

    /// Otherwise two of three old nodes could not restart, and the new one could not finish joining without them.
    #[test]
    fn node_that_never_started_does_not_count_for_the_majority_of_nodes() {
        let mut map = bootstrapped(3);
        let client = "new:1".to_owned();
        let peer = "new:2".to_owned();
        let join =
            MetadataCommand::Join { directory: 9, client: client.clone(), peer: peer.clone(), zone: String::new() };
        let node = apply_command(&mut map, &join).node.unwrap();
        apply_command(&mut map, &create("k", hash(4)));
        assert!(map.shards.keys().any(|shard| map.replica_on(*shard, node).is_some()));
        assert!(!map.holders().contains(&node));
        let zone = String::new();
        let version = map.feature_version;
        let build = "kvd".to_owned();
        apply_command(
            &mut map,
            &MetadataCommand::Announce { node, client, peer, zone, feature_version: version, build },
        );
        assert!(map.holders().contains(&node));
    }
}
