//! Keeps the shards of a keyspace's backup in step with its splits.
//!
//! A shard that was split is replaced by the shards that now have its keys. Each begins as a copy of it, with its
//! cursor and its windows, and names it as an ancestor, so that a restore also reads its files.
//!
//! An unsafe recovery can undo a split. The backup then has shards that nothing continues, and its chain ends.
//!
//! **Invariant.** The ranges of a keyspace's shards never overlap, even if a catalog is older than the last one.

use super::manifest::{KeyRange, KeyspaceBackup, ShardBackup};
use kvorum_api::proto;

/// The shards of a catalog that have taken over the keys of `shard`; none unless it was split. Together they have
/// exactly its range.
pub fn successors<'a>(shard: &ShardBackup, routes: &'a [proto::Shard]) -> Vec<&'a proto::Shard> {
    let Some(range) = shard.range.as_ref().map(KeyRange::placements) else { return Vec::new() };
    let is_part = |route: &&proto::Shard| {
        let part = KeyRange::of(route).placements();
        route.id != shard.id && range.intersection(&part) == part
    };
    let parts: Vec<&proto::Shard> = routes.iter().filter(is_part).collect();
    let has_start = parts.iter().any(|part| part.start == range.start);
    let has_end = parts.iter().any(|part| part.end == range.end);
    if parts.len() > 1 && has_start && has_end { parts } else { Vec::new() }
}

/// Whether a catalog has neither `shard` nor its successors.
pub fn is_lost(shard: &ShardBackup, routes: &[proto::Shard]) -> bool {
    shard.range.is_some() && routes.iter().all(|route| route.id != shard.id) && successors(shard, routes).is_empty()
}

/// Why no backup can build on one that has a lost shard of this keyspace.
pub fn loss_text(keyspace: &str) -> String {
    format!("an unsafe recovery has undone a split of keyspace {keyspace}")
}

/// Notes the ranges of the catalog's shards, and adds those whose keys no shard of the backup has.
pub fn add_missing(keyspace: &mut KeyspaceBackup, routes: &[proto::Shard]) {
    for shard in keyspace.shards.iter_mut().filter(|shard| shard.range.is_none()) {
        shard.range = routes.iter().find(|route| route.id == shard.id).map(KeyRange::of);
    }
    // An older kvctl noted no ranges, so what has followed such a shard is copied in full.
    keyspace.retired.extend(keyspace.shards.extract_if(.., |shard| shard.range.is_none()));
    let mut known: Vec<_> = keyspace.shards.iter().flat_map(|shard| &shard.range).map(KeyRange::placements).collect();
    known.sort_by(|left, right| left.start.cmp(&right.start));
    for route in routes {
        let range = KeyRange::of(route);
        let before_end = known.partition_point(|known| route.end.as_ref().is_none_or(|end| known.start < *end));
        let overlaps =
            known[..before_end].last().is_some_and(|last| last.end.as_ref().is_none_or(|end| route.start < *end));
        if !overlaps {
            keyspace.shards.push(ShardBackup { id: route.id, range: Some(range), ..ShardBackup::default() });
        }
    }
}

/// Replaces a shard whose copy has ended as `parent` by its successors.
pub fn replace(keyspace: &mut KeyspaceBackup, parent: ShardBackup, successors: &[&proto::Shard]) {
    keyspace.shards.retain(|shard| shard.id != parent.id);
    let mut ancestors = vec![parent.id];
    ancestors.extend(&parent.ancestors);
    for route in successors {
        keyspace.shards.push(ShardBackup {
            id: route.id,
            range: Some(KeyRange::of(route)),
            ancestors: ancestors.clone(),
            files: Vec::new(),
            ..parent.clone()
        });
    }
    keyspace.retired.push(parent);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::backup::manifest::{DataFile, FileKind, Manifest};

    fn route(id: u64, start: &'static str, end: Option<&'static str>) -> proto::Shard {
        proto::Shard { id, start: start.into(), end: end.map(Into::into), ..Default::default() }
    }

    fn file(path: &str) -> DataFile {
        let checksum = String::new();
        let path = path.to_owned();
        DataFile {
            path,
            kind: FileKind::Scan,
            after_ms: 0,
            rows: 0,
            bytes: 0,
            checksum,
            has_collections: false,
            has_streams: false,
        }
    }

    fn ids(keyspace: &KeyspaceBackup) -> Vec<u64> {
        keyspace.shards.iter().map(|shard| shard.id).collect()
    }

    #[test]
    fn successors_inherit_the_windows_and_files_of_their_ancestor() {
        let before = [route(1, "", Some("m")), route(2, "m", None)];
        let after = [route(1, "", Some("m")), route(3, "m", Some("r")), route(5, "r", Some("t")), route(6, "t", None)];
        let mut keyspace = KeyspaceBackup::default();
        add_missing(&mut keyspace, &before);
        for shard in &mut keyspace.shards {
            shard.windows = vec![(10, 20)];
            shard.files = vec![file(&format!("{}-0", shard.id))];
        }
        add_missing(&mut keyspace, &after);
        assert_eq!(ids(&keyspace), [1, 2], "a shard stays until its copy has ended");
        assert!(successors(&keyspace.shards[0], &after).is_empty());
        let parent = keyspace.shards[1].clone();
        replace(&mut keyspace, parent.clone(), &successors(&parent, &after));
        keyspace.shards[1].files.push(file("3-0"));
        assert_eq!(keyspace.windows(), [(10, 20)]);

        add_missing(&mut keyspace, &before);
        assert_eq!(ids(&keyspace), [1, 3, 5, 6], "an older catalog changes nothing");
        assert!(successors(&keyspace.shards[1], &before).is_empty());

        let manifest = Manifest { keyspaces: vec![keyspace], ..Manifest::default() };
        assert_eq!(manifest.files().count(), 3);
        let shards = manifest.keyspaces[0].files_in(&[&manifest]);
        let paths: Vec<Vec<&str>> = shards.iter().map(|it| it.files.iter().map(|file| &*file.path).collect()).collect();
        assert_eq!(paths, [vec!["1-0"], vec!["3-0", "2-0"], vec!["2-0"], vec!["2-0"]]);
        assert!(shards[2].holds(&"s".into()) && !shards[2].holds(&"t".into()));
    }

    #[test]
    fn shard_is_lost_unless_its_parts_have_exactly_its_range() {
        let own = route(3, "m", None);
        let shard = ShardBackup { id: 3, range: Some(KeyRange::of(&own)), ..ShardBackup::default() };
        let low = route(2, "", Some("m"));
        assert!(!is_lost(&shard, &[low.clone(), own]));
        assert!(!is_lost(&shard, &[low, route(4, "m", Some("r")), route(5, "r", None)]));
        assert!(is_lost(&shard, &[route(1, "", None)]));
        assert!(is_lost(&shard, &[route(7, "", Some("m")), route(8, "m", None)]));
        assert!(is_lost(&shard, &[route(7, "", Some("r")), route(8, "r", Some("t")), route(9, "t", None)]));
    }

    #[test]
    fn shard_of_an_older_manifest_that_was_split_is_copied_anew() {
        let shard = |id| ShardBackup { id, windows: vec![(10, 20)], ..ShardBackup::default() };
        let mut keyspace = KeyspaceBackup { shards: vec![shard(1), shard(2)], ..KeyspaceBackup::default() };
        add_missing(&mut keyspace, &[route(3, "", Some("f")), route(4, "f", Some("m")), route(2, "m", None)]);
        assert_eq!(ids(&keyspace), [2, 3, 4]);
        assert!(keyspace.windows().is_empty() && keyspace.shards.iter().all(|shard| shard.ancestors.is_empty()));
    }
}
