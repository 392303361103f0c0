//! A keyspace's placement settings, through [`Admin`]: when its shards split, and where replicas and leaders go.

use super::{Stub, keyspaces_stub};
use crate::{
    admin::{Admin, ShardDescription},
    error::ClientError,
    failure::{Failure, FailureKind},
    kv::write::with_timeout,
    retry::RetryPolicy,
};
use bytes::Bytes;
use kvorum_api::{LeaderMode, NodeId, Retry, ShardId, SplitMode, proto};
use std::collections::BTreeMap;

/// The zones that hold the replicas of the keys with a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Region {
    /// The prefix of its keys.
    pub prefix: Bytes,
    /// The zones whose nodes may hold them.
    pub zones: Vec<String>,
}

impl Region {
    /// Keeps the keys with `prefix` in `zones`.
    pub fn new(prefix: impl AsRef<[u8]>, zones: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Region { prefix: Bytes::copy_from_slice(prefix.as_ref()), zones: zones.into_iter().map(Into::into).collect() }
    }

    fn read(region: proto::PrefixRegion) -> Self {
        Region { prefix: region.prefix, zones: region.zones }
    }
}

/// A change to a keyspace's [`Placement`]. `None` keeps the default (create) or the current value (alter).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlacementOptions {
    /// As [`Placement::split`]. Without it, [`Admin::create_keyspace_from`] takes the cluster's default, usually
    /// [`SplitMode::Auto`] for a CP keyspace that is sharded by range.
    pub split: Option<SplitMode>,
    /// As [`Placement::split_bytes`]; 0 is the default size.
    pub split_bytes: Option<u64>,
    /// As [`Placement::keep_together`].
    pub keep_together: Option<Bytes>,
    /// All regions: they replace the current ones.
    pub regions: Option<Vec<Region>>,
    /// As [`Placement::leader_zone`].
    pub leader_zone: Option<String>,
    /// As [`Placement::leaders`]. Without it, [`Admin::create_keyspace_from`] takes the cluster's default, usually
    /// [`LeaderMode::Auto`].
    pub leaders: Option<LeaderMode>,
}

impl PlacementOptions {
    /// Sets when shards split.
    #[must_use]
    pub fn split(self, split: SplitMode) -> Self {
        PlacementOptions { split: Some(split), ..self }
    }

    /// Sets the size in bytes at which a shard splits automatically.
    #[must_use]
    pub fn split_bytes(self, split_bytes: u64) -> Self {
        PlacementOptions { split_bytes: Some(split_bytes), ..self }
    }

    /// Keeps keys in one shard if they are equal up to the first `delimiter`; an empty one removes the rule.
    #[must_use]
    pub fn keep_together(self, delimiter: impl AsRef<[u8]>) -> Self {
        PlacementOptions { keep_together: Some(Bytes::copy_from_slice(delimiter.as_ref())), ..self }
    }

    /// Replaces all regions.
    #[must_use]
    pub fn regions(self, regions: impl IntoIterator<Item = Region>) -> Self {
        PlacementOptions { regions: Some(regions.into_iter().collect()), ..self }
    }

    /// Prefers leaders in this zone; an empty one removes the preference.
    #[must_use]
    pub fn leader_zone(self, zone: impl Into<String>) -> Self {
        PlacementOptions { leader_zone: Some(zone.into()), ..self }
    }

    /// Sets whether leaders are spread or kept together.
    #[must_use]
    pub fn leaders(self, leaders: LeaderMode) -> Self {
        PlacementOptions { leaders: Some(leaders), ..self }
    }
}

impl From<PlacementOptions> for proto::Placement {
    fn from(options: PlacementOptions) -> Self {
        let clear_regions = options.regions.as_ref().is_some_and(Vec::is_empty);
        let regions = options.regions.unwrap_or_default().into_iter();
        proto::Placement {
            split: options.split.map(|mode| mode.to_string()),
            split_bytes: options.split_bytes,
            keep_together: options.keep_together,
            regions: regions.map(|region| proto::PrefixRegion { prefix: region.prefix, zones: region.zones }).collect(),
            clear_regions,
            leader_zone: options.leader_zone,
            leaders: options.leaders.map(|mode| mode.to_string()),
        }
    }
}

impl From<proto::Placement> for PlacementOptions {
    fn from(options: proto::Placement) -> Self {
        let has_regions = options.clear_regions || !options.regions.is_empty();
        PlacementOptions {
            split: options.split.as_deref().and_then(SplitMode::parse),
            split_bytes: options.split_bytes,
            keep_together: options.keep_together,
            regions: has_regions.then(|| options.regions.into_iter().map(Region::read).collect()),
            leader_zone: options.leader_zone,
            leaders: options.leaders.as_deref().and_then(LeaderMode::parse),
        }
    }
}

/// A keyspace's placement settings, and the replicas that do not follow them yet.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Placement {
    /// When its shards split.
    pub split: SplitMode,
    /// The size in bytes at which [`SplitMode::Auto`] splits a shard.
    pub split_bytes: u64,
    /// Keys that are equal up to the first occurrence of this delimiter stay in one shard; empty is no such rule.
    pub keep_together: Bytes,
    /// The prefixes that are pinned to zones.
    pub regions: Vec<Region>,
    /// The zone that leaders prefer; empty is any.
    pub leader_zone: String,
    /// Whether leaders are spread or kept together.
    pub leaders: LeaderMode,
    /// Whether [`LeaderMode::Auto`] has spread them at present.
    pub is_spread_by_load: bool,
    /// The shards whose leader [`Admin::transfer_leader`] chose. Balancing leaves it until [`Admin::unpin_leader`].
    pub pinned_shards: Vec<ShardId>,
    /// The replicas outside their region's zones.
    pub misplaced: Vec<MisplacedReplica>,
    /// The shards that serve no key: the children of a running split (`pending`), and split shards (`retired`).
    pub inactive_shards: Vec<ShardDescription>,
    /// How many of its shards were ever split.
    pub splits: u64,
}

impl Placement {
    fn read(placement: proto::PlacementDescription) -> Self {
        Placement {
            split: SplitMode::parse(&placement.split).unwrap_or_default(),
            split_bytes: placement.split_bytes,
            keep_together: placement.keep_together,
            regions: placement.regions.into_iter().map(Region::read).collect(),
            leader_zone: placement.leader_zone,
            leaders: LeaderMode::parse(&placement.leaders).unwrap_or_default(),
            is_spread_by_load: placement.spread_by_load,
            pinned_shards: placement.pinned_shards.into_iter().map(ShardId).collect(),
            misplaced: placement.misplaced.into_iter().map(MisplacedReplica::read).collect(),
            inactive_shards: placement.inactive_shards,
            splits: placement.splits,
        }
    }

    /// These settings as options. Those that are off are left unset, and so is [`LeaderMode::Spread`]: set
    /// [`PlacementOptions::split`] and [`PlacementOptions::leaders`] too if a new keyspace must not get the cluster's
    /// defaults.
    #[must_use]
    pub fn to_options(&self) -> PlacementOptions {
        PlacementOptions {
            split: (self.split != SplitMode::Off).then_some(self.split),
            split_bytes: (self.split == SplitMode::Auto).then_some(self.split_bytes),
            keep_together: (!self.keep_together.is_empty()).then(|| self.keep_together.clone()),
            regions: (!self.regions.is_empty()).then(|| self.regions.clone()),
            leader_zone: (!self.leader_zone.is_empty()).then(|| self.leader_zone.clone()),
            leaders: (self.leaders != LeaderMode::Spread).then_some(self.leaders),
        }
    }
}

/// A replica outside the zones of its shard's region.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MisplacedReplica {
    /// Its shard.
    pub shard: ShardId,
    /// Its node.
    pub node: NodeId,
    /// That node's zone.
    pub zone: String,
    /// The zones of the region.
    pub allowed_zones: Vec<String>,
}

impl MisplacedReplica {
    fn read(replica: proto::ReplicaOutsideRegion) -> Self {
        MisplacedReplica {
            shard: ShardId(replica.shard),
            node: NodeId(replica.node),
            zone: replica.zone,
            allowed_zones: replica.allowed_zones,
        }
    }
}

impl Admin {
    /// Lets the balancer move a leader that [`Admin::transfer_leader`] has pinned. Returns whether it was pinned.
    ///
    /// # Errors
    /// The shard is unknown or was split.
    pub async fn unpin_leader(&self, shard: ShardId) -> Result<bool, ClientError> {
        let request = proto::UnpinRequest { shard: shard.0 };
        let reply: proto::UnpinReply = self
            .change(async |mut admin: Stub, budget| admin.unpin_leader(with_timeout(request, budget)).await)
            .await?;
        Ok(reply.was_pinned)
    }

    /// The placement of one keyspace.
    ///
    /// # Errors
    /// No node responded, or the keyspace is unknown.
    pub async fn placement(&self, keyspace: &str) -> Result<Placement, ClientError> {
        let placement = self.list_placements(keyspace).await?.remove(keyspace);
        // The node leaves out a keyspace that is dropped while it answers.
        placement.ok_or_else(|| {
            let failure = Failure::not_sent("NOT_FOUND", format!("there is no keyspace {keyspace}"), None);
            Failure { kind: FailureKind::Request, retry: Retry::Never, ..failure }.into()
        })
    }

    /// The placement of every keyspace that the caller may list.
    ///
    /// # Errors
    /// No node responded.
    pub async fn placements(&self) -> Result<BTreeMap<String, Placement>, ClientError> {
        self.list_placements("").await
    }

    async fn list_placements(&self, keyspace: &str) -> Result<BTreeMap<String, Placement>, ClientError> {
        let request = proto::PlacementsRequest { keyspace: keyspace.to_owned() };
        let send = async |channel, budget| {
            keyspaces_stub(channel).list_placements(with_timeout(request.clone(), budget)).await
        };
        let reply = self.call(RetryPolicy::Always, send).await.map_err(Failure::without_effect)?;
        Ok(reply.keyspaces.into_iter().map(|it| (it.keyspace.clone(), Placement::read(it))).collect())
    }
}
