//! The manifest of a backup: its keyspaces, its files, and the times that it can restore.
//!
//! Stored as JSON. Fields may be added with a default, and never change.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use kvorum_api::{
    PlacementRange, Sharding,
    consumer::ConsumerStatus,
    proto::{self, BackupCatalog},
};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How far the clocks of two metadata leaders may differ.
const SKEW_MS: u64 = 60_000;

/// How far behind the others a keyspace of a continuous backup may end while it is available.
pub const LAG_MS_MAX: u64 = 2_000;

/// Nodes with many shards resolve times less often, which raises that limit up to the ceiling.
const LAG_MS_PER_SHARD: u64 = 25;
const LAG_MS_CEILING: u64 = 7_000;

/// The first and the last millisecond of a period.
pub type Window = (u64, u64);

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Manifest {
    /// The name of its directory.
    pub id: String,
    /// The backup whose files it continues.
    pub parent: Option<String>,
    pub cluster: String,
    /// The first backup of that cluster here. It tells apart clusters that were built from one configuration.
    pub lineage: String,
    /// Before this time the cluster had keyspaces that the manifest does not list.
    pub from_ms: u64,
    /// The keyspace, unless it is a backup of the whole cluster.
    pub only: Option<String>,
    pub is_continuous: bool,
    /// When the full backup that it builds on began.
    pub full_ms: u64,
    pub keyspaces: Vec<KeyspaceBackup>,
    /// The rows of users, roles, tokens and quotas.
    pub access: Vec<Base64>,
    /// Absent if an older kvctl wrote the manifest.
    #[serde(default)]
    pub digest: Option<ChainDigest>,
}

/// The data files of a backup and of those that it builds on, as they were when last known to be intact.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct ChainDigest {
    pub files: u64,
    /// The XOR of a hash of each file's path and entity tag.
    pub tags: u64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct KeyspaceBackup {
    pub id: u32,
    pub name: String,
    pub created_ms: u64,
    /// An encoded `BackupSettings`.
    pub settings: Base64,
    /// An encoded `Placement`.
    #[serde(default)]
    pub placement: Base64,
    /// Whether it refuses drops.
    #[serde(default)]
    pub is_protected: bool,
    /// Whether it has `--write-order clock`.
    #[serde(default)]
    pub is_ordered_by_clock: bool,
    /// The replicas of each zone, as in `eu=3,us=3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone_replicas: Option<String>,
    /// Whether its one replica was not chosen. Before feature version 7, the cluster could not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_default_replicas: Option<bool>,
    /// Its other options by name, unless they have their defaults. A restore creates the keyspace with them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    /// The settings of its history, whose versions are not in the backup. 0 is the default.
    #[serde(default)]
    pub history_keep_ms: u64,
    #[serde(default)]
    pub history_bytes_max: u64,
    /// Its `max_bytes` and its default time to live; 0 if it has none.
    #[serde(default)]
    pub max_bytes: u64,
    #[serde(default)]
    pub default_ttl_ms: u64,
    /// The name of its eviction policy, unless that is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub eviction: Option<String>,
    /// The definitions of its indexes. A restore builds them again.
    #[serde(default)]
    pub indexes: Vec<IndexBackup>,
    /// The definitions of its consumers, without their positions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub consumers: Vec<ConsumerBackup>,
    /// Up to this time it did not exist under its name.
    pub absent_ms: u64,
    /// When it was found to be dropped.
    pub dropped_ms: Option<u64>,
    /// Their ranges cover the keyspace once.
    pub shards: Vec<ShardBackup>,
    /// The shards that were replaced by their successors while this manifest was written.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retired: Vec<ShardBackup>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct IndexBackup {
    pub field: String,
    #[serde(rename = "type")]
    pub kind: String,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ConsumerBackup {
    pub name: String,
    pub prefix: Base64,
    pub sink: Option<String>,
    pub dead_letter: Option<String>,
    /// The name of its backlog policy.
    pub on_full: String,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct ShardBackup {
    pub id: u64,
    /// Absent if an older kvctl wrote the manifest.
    #[serde(default)]
    pub range: Option<KeyRange>,
    /// The shards whose files precede its own, its parent first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<u64>,
    /// Where the next backup continues.
    pub cursor: Base64,
    /// The times that can be restored, ascending.
    pub windows: Vec<Window>,
    /// Whether every change since the last window is in the files, so that the next resolved time extends it.
    pub is_exact: bool,
    /// In the order of writing.
    pub files: Vec<DataFile>,
}

/// The placement keys of a shard.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct KeyRange {
    start: Base64,
    end: Option<Base64>,
}

/// What a shard is restored from.
pub struct ShardFiles<'a> {
    /// Its files and those of its ancestors in the whole chain, newest first.
    pub files: Vec<&'a DataFile>,
    /// Its keys, if the files have others too.
    part: Option<(Sharding, PlacementRange)>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct DataFile {
    pub path: String,
    pub kind: FileKind,
    /// The shard's last resolved time when the file began. A restore up to then does not use the file.
    pub after_ms: u64,
    /// Without the records of pages.
    pub rows: u64,
    pub bytes: u64,
    pub checksum: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_collections: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_streams: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FileKind {
    ScanStart,
    Scan,
    Changes,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(into = "String", try_from = "String")]
pub struct Base64(pub Bytes);

impl From<Base64> for String {
    fn from(bytes: Base64) -> String {
        BASE64_STANDARD.encode(bytes.0)
    }
}

impl TryFrom<String> for Base64 {
    type Error = base64::DecodeError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Ok(Base64(BASE64_STANDARD.decode(text)?.into()))
    }
}

/// The path of a backup's manifest.
pub fn finished_path(id: &str) -> String {
    format!("{id}/manifest")
}

/// The path of the file that marks a backup as being written or deleted. It may hold a manifest to continue from.
pub fn unfinished_path(id: &str) -> String {
    format!("{id}/unfinished")
}

/// The times that are in every list.
fn intersection(lists: impl IntoIterator<Item = Vec<Window>>) -> Vec<Window> {
    let both = |left: Vec<Window>, right: Vec<Window>| {
        let overlaps = left.iter().flat_map(|a| right.iter().map(move |b| (a.0.max(b.0), a.1.min(b.1))));
        overlaps.filter(|(from, to)| from <= to).collect()
    };
    lists.into_iter().reduce(both).unwrap_or_default()
}

/// The same times, ascending and without overlaps.
fn union(mut windows: Vec<Window>) -> Vec<Window> {
    windows.sort_unstable();
    windows.dedup_by(|next, last| {
        let touches = next.0 <= last.1.saturating_add(1);
        last.1 = if touches { last.1.max(next.1) } else { last.1 };
        touches
    });
    windows
}

impl ConsumerBackup {
    pub fn of(status: &ConsumerStatus) -> Self {
        let spec = &status.spec;
        ConsumerBackup {
            name: spec.name.clone(),
            prefix: Base64(spec.prefix.clone()),
            sink: spec.sink.clone(),
            dead_letter: spec.dead_letter.clone(),
            on_full: spec.on_full.unwrap_or_default().to_string(),
        }
    }
}

impl KeyRange {
    pub fn of(shard: &proto::Shard) -> Self {
        KeyRange { start: Base64(shard.start.clone()), end: shard.end.clone().map(Base64) }
    }

    pub fn starts_in(&self, shard: &proto::Shard) -> bool {
        KeyRange::of(shard).placements().contains(&self.start.0)
    }

    pub fn placements(&self) -> PlacementRange {
        PlacementRange { start: self.start.0.clone(), end: self.end.as_ref().map(|end| end.0.clone()) }
    }
}

impl<'a> ShardFiles<'a> {
    /// The files of the last scan that began before `time_ms`. They name each key that the shard had then.
    pub fn newest_scan(&self, time_ms: u64) -> impl Iterator<Item = &'a DataFile> + use<'a> {
        let mut files = self.files.clone();
        files.retain(|file| file.after_ms < time_ms && file.kind != FileKind::Changes);
        let start = files.iter().position(|file| file.kind == FileKind::ScanStart);
        files.into_iter().take(start.map_or(0, |start| start + 1))
    }

    /// Whether a key in the files is the shard's.
    pub fn holds(&self, key: &Bytes) -> bool {
        self.part.as_ref().is_none_or(|(sharding, range)| range.contains(&sharding.placement_key(key)))
    }
}

impl ShardBackup {
    pub fn resolved_ms(&self) -> u64 {
        self.windows.last().map_or(0, |window| window.1)
    }

    /// What a following backup starts with.
    pub fn continued(&self) -> Self {
        let windows = self.windows.last().copied().into_iter().collect();
        ShardBackup {
            id: self.id,
            range: self.range.clone(),
            ancestors: self.ancestors.clone(),
            cursor: self.cursor.clone(),
            windows,
            is_exact: self.is_exact,
            files: Vec::new(),
        }
    }
}

impl KeyspaceBackup {
    pub fn windows(&self) -> Vec<Window> {
        intersection(self.shards.iter().map(|shard| shard.windows.clone()))
    }

    fn all_shards(&self) -> impl Iterator<Item = &ShardBackup> {
        self.shards.iter().chain(&self.retired)
    }

    /// The files of each shard.
    pub fn files_in<'a>(&self, chain: &[&'a Manifest]) -> Vec<ShardFiles<'a>> {
        let mut by_shard: BTreeMap<u64, Vec<&DataFile>> = BTreeMap::new();
        for manifest in chain.iter().copied() {
            for shard in manifest.keyspaces.iter().filter(|it| it.id == self.id).flat_map(KeyspaceBackup::all_shards) {
                by_shard.entry(shard.id).or_default().extend(shard.files.iter().rev());
            }
        }
        let spec = proto::BackupSettings::decode(self.settings.0.clone()).ok().and_then(|settings| settings.spec);
        let sharding = Sharding::of_spec(&spec.unwrap_or_default());
        let mut shards = Vec::new();
        for shard in &self.shards {
            let mut files = by_shard.remove(&shard.id).unwrap_or_default();
            for ancestor in &shard.ancestors {
                files.extend(by_shard.get(ancestor).into_iter().flatten().copied());
            }
            let range = shard.range.as_ref().filter(|_| !shard.ancestors.is_empty());
            shards.push(ShardFiles { files, part: range.map(|range| (sharding, range.placements())) });
        }
        shards
    }

    pub fn newest_ms(&self) -> Option<u64> {
        self.windows().last().map(|window| window.1)
    }
}

impl Manifest {
    pub fn files(&self) -> impl Iterator<Item = &DataFile> {
        self.keyspaces.iter().flat_map(KeyspaceBackup::all_shards).flat_map(|shard| &shard.files)
    }

    /// In its own files.
    pub fn has_collections(&self) -> bool {
        self.files().any(|file| file.has_collections)
    }

    pub fn kind(&self) -> &'static str {
        match (self.is_continuous, &self.parent) {
            (true, None) => "full, continuous",
            (true, Some(_)) => "continuous",
            (false, None) => "full",
            (false, Some(_)) => "incremental",
        }
    }

    /// The times at which the keyspace `only`, or else every keyspace that existed then, can be restored.
    pub fn windows(&self, only: Option<&str>) -> Vec<Window> {
        let only = only.or(self.only.as_deref());
        let selected = || self.keyspaces.iter().filter(|keyspace| only.is_none_or(|name| keyspace.name == name));
        let some = union(selected().flat_map(KeyspaceBackup::windows).collect());
        if only.is_some() {
            return some;
        }
        let kept_or_absent = selected().map(|keyspace| {
            let absent = [Some((0, keyspace.absent_ms)), keyspace.dropped_ms.map(|dropped_ms| (dropped_ms, u64::MAX))];
            union(keyspace.windows().into_iter().chain(absent.into_iter().flatten()).collect())
        });
        intersection(kept_or_absent.chain([some, vec![(self.from_ms, u64::MAX)]]))
    }

    /// The keyspaces to restore as of `time_ms`; `None` unless it has them all.
    pub fn keyspaces_at(&self, time_ms: u64, only: Option<&str>) -> Option<Vec<&KeyspaceBackup>> {
        let has = |windows: Vec<Window>| windows.iter().any(|(from, to)| (*from..=*to).contains(&time_ms));
        let selected = self.keyspaces.iter().filter(|it| only.is_none_or(|name| it.name == name) && has(it.windows()));
        if has(self.windows(only)) { Some(selected.collect()) } else { None }
    }

    /// The moment to which each keyspace is restored alone: the newest that it shares with the others. In a continuous
    /// backup one that was unavailable at the end holds no other back, and has its own last moment.
    pub fn moments(&self) -> Vec<(&KeyspaceBackup, u64)> {
        let mut lag_ms_max = u64::MAX;
        if self.is_continuous {
            let shards: u64 = self.keyspaces.iter().map(|keyspace| keyspace.shards.len() as u64).sum();
            lag_ms_max = (shards * LAG_MS_PER_SHARD).clamp(LAG_MS_MAX, LAG_MS_CEILING);
        }
        let mut moments: Vec<_> = self.keyspaces.iter().filter_map(|it| Some((it, it.newest_ms()?))).collect();
        let end_ms = moments.iter().map(|(_, newest_ms)| *newest_ms).max().unwrap_or(0);
        let is_current = |keyspace: &KeyspaceBackup, newest_ms: u64| {
            keyspace.dropped_ms.is_none() && end_ms - newest_ms <= lag_ms_max
        };
        let current = moments.iter().filter(|(keyspace, newest_ms)| is_current(keyspace, *newest_ms));
        let shared = intersection(current.map(|(keyspace, _)| keyspace.windows()));
        let Some((_, shared_ms)) = shared.last().copied() else { return moments };
        for (keyspace, time_ms) in &mut moments {
            if is_current(keyspace, *time_ms) && end_ms - shared_ms <= lag_ms_max {
                *time_ms = shared_ms;
            }
        }
        moments
    }

    /// The time that a restore of the keyspace `only`, or else of all, gives by default.
    pub fn newest_moment(&self, only: Option<&str>) -> Option<u64> {
        let Some(only) = only else { return self.windows(None).last().map(|(_, to)| *to) };
        self.moments().into_iter().filter(|(keyspace, _)| keyspace.name == only).map(|(_, time_ms)| time_ms).max()
    }

    /// Whether it is a backup of this cluster. One that was built again from the same configuration has the same id,
    /// but its keyspaces are younger than their ids allow.
    pub fn is_of(&self, catalog: &BackupCatalog) -> bool {
        let is_too_young = |kept: &KeyspaceBackup, id: u32, created_ms: u64| {
            id == kept.id && created_ms != kept.created_ms || id < kept.id && created_ms > kept.created_ms + SKEW_MS
        };
        let differs = |kept| catalog.keyspaces.iter().any(|now| is_too_young(kept, now.id, now.created_ms));
        self.cluster == catalog.cluster && !self.keyspaces.iter().any(differs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyspace(name: &str, absent_ms: u64, dropped_ms: Option<u64>, shards: &[&[Window]]) -> KeyspaceBackup {
        let shards = shards.iter().map(|windows| ShardBackup { windows: windows.to_vec(), ..Default::default() });
        KeyspaceBackup { name: name.into(), absent_ms, dropped_ms, shards: shards.collect(), ..Default::default() }
    }

    #[test]
    fn time_is_restored_only_if_every_shard_of_every_keyspace_has_it() {
        let keyspaces = vec![
            keyspace("gap", 0, None, &[&[(10, 90)], &[(12, 20), (30, 95)]]),
            keyspace("dropped", 0, Some(44), &[&[(10, 40)]]),
            keyspace("late", 50, None, &[&[(55, 99)]]),
            keyspace("unread", 80, None, &[&[]]),
        ];
        let manifest = Manifest { keyspaces, from_ms: 15, ..Manifest::default() };
        let names = |time_ms, only| {
            manifest.keyspaces_at(time_ms, only).map(|all| all.iter().map(|it| &*it.name).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(manifest.windows(None), [(15, 20), (30, 40), (44, 50), (55, 80)]);
        assert_eq!(manifest.windows(Some("gap")), [(12, 20), (30, 90)]);
        assert_eq!(names(35, None).unwrap(), "gap dropped");
        assert_eq!(names(45, None).unwrap(), "gap");
        assert_eq!(names(80, None).unwrap(), "gap late");
        assert_eq!(names(25, Some("dropped")).unwrap(), "dropped");
        for (time_ms, only) in [(14, None), (25, None), (42, None), (52, None), (81, None), (41, Some("dropped"))] {
            assert_eq!(names(time_ms, only), None, "{time_ms}");
        }
    }

    #[test]
    fn keyspaces_share_one_moment_unless_one_was_unavailable_or_dropped() {
        let keyspaces = vec![
            keyspace("checking", 0, None, &[&[(10, 9_400)], &[(10, 9_300)]]),
            keyspace("savings", 0, None, &[&[(10, 9_100), (9_350, 9_350)]]),
            keyspace("down", 0, None, &[&[(10, 5_000)]]),
            keyspace("dropped", 0, Some(9_050), &[&[(10, 9_000)]]),
        ];
        let mut manifest = Manifest { keyspaces, is_continuous: true, ..Manifest::default() };
        let moments = |manifest: &Manifest| manifest.moments().iter().map(|it| it.1).collect::<Vec<_>>();
        assert_eq!(moments(&manifest), [9_100, 9_100, 5_000, 9_000]);
        assert_eq!(manifest.newest_moment(None), Some(5_000));
        manifest.is_continuous = false;
        assert_eq!(moments(&manifest), [5_000, 5_000, 5_000, 9_000]);
    }
}
