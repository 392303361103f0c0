//! Scan planning: splits a scan into per-shard ranges and derives its row filter. Pure.

use super::{
    ScanRequest,
    router::{Keyspace, RoutingTable, ShardRoute},
};
use bytes::{BufMut as _, Bytes, BytesMut};
use kvorum_api::{PlacementRange, ReadError, Refused, ShardId, Sharding};
use kvorum_consensus::metadata::{ClusterMap, KeyspaceRow, Predecessor, ShardStage};
use kvorum_storage::{cp_shard::ScanRange, txn::Footprint};
use std::sync::Arc;

/// The range and filter of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanSpec {
    /// In placement keys, over all shards.
    range: ScanRange,
    /// Key bounds (start, optional end) applied row by row in a hash-sharded keyspace.
    filter: Option<(Bytes, Option<Bytes>)>,
}

/// One shard's part of a scan.
pub struct ShardScan {
    pub route: Arc<ShardRoute>,
    /// In placement keys.
    pub range: ScanRange,
}

impl ScanSpec {
    /// Validates a scan request.
    ///
    /// # Errors
    /// A bound is too long, `end` is below `start`, or a hash-sharded keyspace has bounds that are not within one
    /// partition, without `full_scan`.
    pub fn from_request(request: &ScanRequest, keyspace: &KeyspaceRow) -> Result<Self, Refused> {
        let key_bytes_max = keyspace.limits.key_bytes_max;
        for (field, bound) in [("start", &request.range.start), ("end", &request.range.end), ("after", &request.after)]
        {
            // Allow one extra byte, for the successor of the longest key.
            if bound.len() > key_bytes_max + 1 {
                return Err(Refused::OverLimit {
                    field,
                    actual: bound.len() as u64,
                    limit: "key_bytes_max",
                    max: key_bytes_max as u64,
                    fix: "no key is longer, so no bound needs to be",
                });
            }
        }
        let malformed = |field, problem: &str| Err(Refused::Malformed { field, problem: problem.to_owned() });
        if !request.range.end.is_empty() && request.range.start > request.range.end {
            return malformed("end", "is below start: swap them, and set reverse for a descending scan");
        }
        let keys = PlacementRange { start: request.range.start.clone(), end: request.range.upper_bound() };
        let whole = ScanRange { reverse: request.reverse, keys_only: request.keys_only, ..ScanRange::default() };
        let sharding = keyspace.sharding;
        if let Some(PlacementRange { start, end }) = sharding.ordered_range(&keys) {
            // `after` gets the hash of the range, so that it counts in key order even if it is in another partition.
            let hash = start.slice(..sharding.prefix_bytes());
            let mut spec = ScanSpec { range: ScanRange { start, end, ..whole }, filter: None };
            if !request.after.is_empty() {
                spec.resume_after([&hash[..], &request.after].concat().into());
            }
            return Ok(spec);
        }
        let has_bounds = keys != PlacementRange::all();
        if has_bounds && !request.full_scan {
            let fix = match sharding.delimiter() {
                Some(delimiter) => format!("stay within one partition of --keep-together {}", delimiter.escape_ascii()),
                None => "leave start and end out".to_owned(),
            };
            let problem = format!(
                "is not set, and bounds on a keyspace sharded by hash touch every shard: {fix}, or set full_scan"
            );
            return malformed("full_scan", &problem);
        }
        let filter = if has_bounds { Some((keys.start, keys.end)) } else { None };
        let mut spec = ScanSpec { range: whole, filter };
        if !request.after.is_empty() {
            spec.resume_after(sharding.placement_key(&request.after));
        }
        Ok(spec)
    }

    fn resume_after(&mut self, placement: Bytes) {
        if self.range.reverse {
            let end = self.range.end.take();
            self.range.end = Some(end.map_or_else(|| placement.clone(), |end| end.min(placement.clone())));
            return;
        }
        let mut next = BytesMut::with_capacity(placement.len() + 1);
        next.put_slice(&placement);
        next.put_u8(0);
        self.range.start = std::mem::take(&mut self.range.start).max(next.freeze());
    }

    #[must_use]
    pub fn is_unfiltered(&self) -> bool {
        self.filter.is_none()
    }

    /// The keys that pass the filter, if there is one.
    #[must_use]
    pub fn filtered_keys(&self) -> Option<Arc<Footprint>> {
        let (start, end) = self.filter.clone()?;
        Some(Arc::new(Footprint::of_key_ranges(Sharding::Hash, [PlacementRange { start, end }])))
    }

    /// One shard's part. A shard outside the bounds gets an empty range, not an inverted one.
    #[must_use]
    pub fn part_in(&self, route: &Arc<ShardRoute>) -> ShardScan {
        let own = &route.row.range;
        let mut start = self.range.start.clone().max(own.start.clone());
        let mut end = match (&self.range.end, &own.end) {
            (Some(end), Some(next)) => Some(end.clone().min(next.clone())),
            (end, next) => end.clone().or_else(|| next.clone()),
        };
        if end.as_ref().is_some_and(|end| *end <= start) {
            start = own.start.clone();
            end = Some(own.start.clone());
        }
        ShardScan { route: route.clone(), range: ScanRange { start, end, ..self.range.clone() } }
    }

    /// Returns the parts of the scan in those `routes` that overlap its bounds, in scan order. If no route overlaps
    /// them, returns an empty part in the first route.
    #[must_use]
    pub fn parts_in(&self, routes: &[&Arc<ShardRoute>]) -> Vec<ShardScan> {
        let mut parts: Vec<ShardScan> = routes.iter().map(|route| self.part_in(route)).collect();
        parts.retain(|part| part.range.end.as_ref() != Some(&part.range.start));
        if parts.is_empty() {
            parts.extend(routes.first().map(|route| self.part_in(route)));
        }
        if self.range.reverse {
            parts.reverse();
        }
        parts
    }

    /// Whether `key` passes the filter.
    #[must_use]
    pub fn matches(&self, key: &Bytes) -> bool {
        let within = |(start, end): &(Bytes, Option<Bytes>)| start <= key && end.as_ref().is_none_or(|end| key < end);
        self.filter.as_ref().is_none_or(within)
    }
}

/// As [`plan`]. A shard that was split is read from the shards that serve its range.
///
/// # Errors
/// `only` was never a shard of the keyspace, or this node does not know of it yet.
pub fn plan_across_splits(
    table: &RoutingTable,
    keyspace: &Keyspace,
    spec: &ScanSpec,
    only: Option<ShardId>,
) -> Result<Vec<ShardScan>, ReadError> {
    if let Some(shard) = only
        && keyspace.row.options.layout.allows_splits()
    {
        if is_unknown_yet(&table.map, shard) {
            return Err(ReadError::NotLeader { shard, leader: None });
        }
        let mut successors = table.successors(shard);
        successors.retain(|route| route.row.keyspace == keyspace.row.id);
        if !successors.is_empty() {
            return Ok(spec.parts_in(&successors));
        }
    }
    Ok(plan(keyspace, spec, only)?)
}

/// Whether `shard` may come from a split whose seal `map` does not show.
#[must_use]
pub fn is_unknown_yet(map: &ClusterMap, shard: ShardId) -> bool {
    shard >= map.counters.next_shard || map.shards.get(&shard).is_some_and(|row| row.stage == ShardStage::Pending)
}

/// Returns the shards that a scan touches, in scan order; at least one.
///
/// # Errors
/// `only` is not a shard of the keyspace.
pub fn plan(keyspace: &Keyspace, spec: &ScanSpec, only: Option<ShardId>) -> Result<Vec<ShardScan>, Refused> {
    let range = &spec.range;
    let mut parts = Vec::new();
    for (index, route) in keyspace.shards().iter().enumerate() {
        if only.is_some_and(|only| only != route.row.shard) {
            continue;
        }
        let shard_range = &route.row.range;
        let ends_before = range.end.as_ref().is_some_and(|end| *end <= shard_range.start) && index > 0;
        let starts_after = shard_range.end.as_ref().is_some_and(|end| *end <= range.start);
        if only.is_none() && (ends_before || starts_after) {
            continue;
        }
        parts.push(spec.part_in(route));
    }
    if parts.is_empty() {
        return Err(Refused::Malformed {
            field: "shard",
            problem: format!(
                "{} is not a shard of keyspace {}: a handshake lists its shards, and 0 means all",
                only.unwrap_or(ShardId(0)),
                keyspace.row.name
            ),
        });
    }
    if range.reverse {
        parts.reverse();
    }
    Ok(parts)
}

/// Refuses to resume a scan whose keys were in another order, which would skip and repeat rows.
///
/// # Errors
/// `after` is from a keyspace with another sharding, or may be, because a conversion has just changed that.
pub fn check_order(request: &ScanRequest, map: &ClusterMap, row: &KeyspaceRow, now_ms: u64) -> Result<(), Refused> {
    let Some(origin) = request.after_keyspace.filter(|id| !request.after.is_empty() && *id != row.id) else {
        return Ok(());
    };
    let problem = if origin.0 == 0 {
        let Some(first) = row.options.convert.origin else { return Ok(()) };
        let was_just_reordered = |source: &KeyspaceRow| {
            source.options.convert.origin.unwrap_or(source.id) == first
                && source.sharding != row.sharding
                && source.options.drop.dropped.as_ref().is_some_and(|drop| now_ms < drop.at_ms + Predecessor::KEEP_MS)
        };
        if !map.keyspaces.values().any(was_just_reordered) {
            return Ok(());
        }
        format!(
            "may be from before keyspace {} was converted to another order of keys: start the scan again, and resume \
             it with after_keyspace {}",
            row.name, row.id
        )
    } else {
        if map.keyspaces.get(&origin).is_some_and(|earlier| earlier.sharding == row.sharding) {
            return Ok(());
        }
        format!("is from before keyspace {} was converted or re-created: start the scan again", row.name)
    };
    Err(Refused::Malformed { field: "after", problem })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::{
        KeyRange,
        testing::maps::{hashed, keyspace},
    };

    fn request(start: &'static str, end: &'static str) -> ScanRequest {
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        ScanRequest { range: KeyRange { start: bytes(start), end: bytes(end) }, ..ScanRequest::default() }
    }

    fn parts(request: &ScanRequest) -> Vec<(u64, String, Option<String>)> {
        let keyspace = keyspace();
        let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        let spec = ScanSpec::from_request(request, &keyspace.row).unwrap();
        let parts = plan(&keyspace, &spec, request.shard).unwrap();
        let describe = |part: ShardScan| (part.route.row.shard.0, text(part.range.start), part.range.end.map(text));
        parts.into_iter().map(describe).collect()
    }

    fn part(shard: u64, start: &str, end: Option<&str>) -> (u64, String, Option<String>) {
        (shard, start.to_owned(), end.map(str::to_owned))
    }

    #[test]
    fn scan_visits_overlapping_shards_in_order() {
        assert_eq!(parts(&request("", "")), [part(1, "", Some("g")), part(2, "g", Some("p")), part(3, "p", None)]);
        assert_eq!(parts(&request("h", "i")), [part(2, "h", Some("i"))]);
        assert_eq!(parts(&request("a", "g")), [part(1, "a", Some("g"))]);
        let reverse = ScanRequest { reverse: true, ..request("h", "") };
        assert_eq!(parts(&reverse), [part(3, "p", None), part(2, "h", Some("p"))]);
    }

    #[test]
    fn named_shard_is_scanned_alone_and_unknown_one_is_rejected() {
        let second = ScanRequest { shard: Some(ShardId(2)), ..request("h", "z") };
        assert_eq!(parts(&second), [part(2, "h", Some("p"))]);
        let outside = ScanRequest { shard: Some(ShardId(1)), ..request("h", "z") };
        assert_eq!(parts(&outside), [part(1, "", Some(""))], "an empty range within the shard");
        let keyspace = keyspace();
        let spec = ScanSpec::from_request(&request("", ""), &keyspace.row).unwrap();
        let refused = plan(&keyspace, &spec, Some(ShardId(99))).err().unwrap();
        assert!(matches!(refused, Refused::Malformed { field: "shard", .. }));
    }

    #[test]
    fn scan_resumes_after_last_key_in_either_direction() {
        let onwards = ScanRequest { after: "h".into(), ..request("", "") };
        assert_eq!(parts(&onwards), [part(2, "h\0", Some("p")), part(3, "p", None)]);
        let back = ScanRequest { after: "h".into(), reverse: true, ..request("", "") };
        assert_eq!(parts(&back), [part(2, "g", Some("h")), part(1, "", Some("g"))]);
    }

    #[test]
    fn bounds_on_hash_keyspace_need_full_scan_and_filter_rows() {
        let row = hashed(4).row.clone();
        let refused = ScanSpec::from_request(&request("a", "b"), &row).unwrap_err();
        assert!(matches!(refused, Refused::Malformed { field: "full_scan", .. }), "{refused}");
        assert!(ScanSpec::from_request(&request("", ""), &row).is_ok());
        let full = ScanRequest { full_scan: true, ..request("a", "b") };
        let spec = ScanSpec::from_request(&full, &row).unwrap();
        let matches = |key: &'static str| spec.matches(&Bytes::from_static(key.as_bytes()));
        assert!(matches("a") && matches("az") && !matches("b") && !matches("A"));
        assert_eq!(plan(&hashed(4), &spec, None).unwrap().len(), 4);
    }

    #[test]
    fn bounds_within_a_partition_read_one_shard_without_a_filter() {
        let keyspace = hashed(4);
        let row = KeyspaceRow { sharding: Sharding::Hash.keeping_together(b"/"), ..keyspace.row.clone() };
        for (after, start) in [("", &b"\x0d\xbdann/"[..]), ("a", b"\x0d\xbdann/"), ("ann/3", b"\x0d\xbdann/3\0")] {
            let scan = ScanRequest { after: after.into(), ..request("ann/", "ann0") };
            let spec = ScanSpec::from_request(&scan, &row).unwrap();
            let parts = plan(&keyspace, &spec, None).unwrap();
            assert!(spec.is_unfiltered() && parts.len() == 1);
            assert_eq!(parts[0].range.start, start);
            assert_eq!(parts[0].range.end.as_deref(), Some(&b"\x0d\xbdann0"[..]));
        }
        let refused = ScanSpec::from_request(&request("ann/", "bob/"), &row).unwrap_err();
        assert!(refused.to_string().contains("within one partition"), "{refused}");
    }

    #[test]
    fn inverted_or_oversized_bounds_are_rejected() {
        let row = keyspace().row.clone();
        assert_eq!(ScanSpec::from_request(&request("a", ""), &row).unwrap().range.end, None);
        let refused = ScanSpec::from_request(&request("b", "a"), &row).unwrap_err();
        assert!(matches!(refused, Refused::Malformed { field: "end", .. }));
        let bound = |bytes: usize| ScanRequest {
            range: KeyRange { start: vec![b'k'; bytes].into(), end: Bytes::new() },
            ..request("", "")
        };
        let longest = row.limits.key_bytes_max;
        assert!(ScanSpec::from_request(&bound(longest + 1), &row).is_ok(), "the bound after the longest key");
        assert!(ScanSpec::from_request(&bound(longest + 2), &row).is_err());
    }
}
