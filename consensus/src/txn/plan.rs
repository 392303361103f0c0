//! Splits a transaction into one part per shard, and joins the parts' results into its reply.

use super::{
    Action, ActionResult, RangeCheck, Reply, Request, TxnError, coordinator::Outcome, parts::Parts, residency,
};
use crate::metadata::{ClusterMap, KeyspaceRow, ShardRow, ShardStage};
use bytes::{Buf as _, BufMut as _, Bytes};
use kvorum_api::{
    Feature, KeyspaceId, Mode, PlacementRange, Refused, SessionToken, ShardId, Sharding, Stamp, Version, WriteError,
    limits::{LARGE_TXN_STORED_BYTES_MAX, LEASES_MAX, TXN_BYTES_MAX, TXN_RANGE_ROWS_MAX, TXN_SHARDS_MAX},
    token::ShardPosition,
};
use kvorum_storage::{
    Condition, Operation,
    command::Previous,
    cp_shard::Row,
    pages::{CollectionPut, PageRead},
    txn::{Cause, Failure, Key, Note, Span, Step, Table, fingerprint, watch},
};
use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
};

/// Bytes of one shard's share of a range fingerprint: its id and the fingerprint of its rows.
const FINGERPRINT_BYTES: usize = 8 + 16;

/// No set of rows has this fingerprint, except by a collision of hashes.
const NO_FINGERPRINT: u128 = u128::MAX;

/// What a range costs in a shard besides its bounds.
const SPAN_BYTES: usize = 256;

/// The shards of one CP keyspace, in placement order.
pub(super) struct Shards<'a> {
    map: &'a ClusterMap,
    keyspace: &'a KeyspaceRow,
    pub(super) sharding: Sharding,
    rows: Vec<&'a ShardRow>,
}

impl<'a> Shards<'a> {
    /// # Errors
    /// The keyspace cannot take part in a transaction.
    pub(super) fn of(map: &'a ClusterMap, keyspace: KeyspaceId) -> Result<Self, Refused> {
        let refuse = |problem: String| Err(Refused::Malformed { field: "keyspace", problem });
        let Some(shards) = Shards::even_if_dropped(map, keyspace).filter(|it| !it.keyspace.is_dropped()) else {
            return refuse(format!("keyspace number {keyspace} was dropped"));
        };
        let row = shards.keyspace;
        if row.mode == Mode::Ap {
            return refuse(format!("{} is an AP keyspace: transactions and leases need one with --mode cp", row.name));
        }
        Ok(shards)
    }

    /// `None` if the keyspace was purged.
    pub(super) fn even_if_dropped(map: &'a ClusterMap, keyspace: KeyspaceId) -> Option<Self> {
        let row = map.keyspaces.get(&keyspace)?;
        let rows = map.shards_of(keyspace);
        if rows.is_empty() { None } else { Some(Shards { map, keyspace: row, sharding: row.sharding, rows }) }
    }

    /// The last of the shards in which the actions have a step. The lease table is in the first, so it never decides.
    pub(super) fn last_used_by<'b>(&self, actions: impl Iterator<Item = &'b Action>) -> Option<ShardId> {
        let last_of = |action: &Action| {
            let key = match action {
                Action::Scan(range, _) | Action::CheckRange(RangeCheck { range, .. }) => {
                    return self.spanned(range).last().map(|(shard, _)| shard);
                }
                Action::Write(operation, _) => operation.key(),
                Action::Get(key)
                | Action::Head(key)
                | Action::Check(key, _)
                | Action::Watch(key)
                | Action::CheckWatch(key, _)
                | Action::BreakWatches(key) => key,
                Action::SpliceCollection(splice) => &splice.key,
                Action::PutCollection(put) => &put.key,
                Action::ReadPages(read) => &read.key,
                Action::Note(note) => &note.key,
            };
            Some(self.place(key).0)
        };
        actions.filter_map(last_of).max_by_key(|shard| self.map.shards[shard].range.start.clone())
    }

    /// The shard of a placement key.
    pub(super) fn holding(&self, key: &Bytes) -> ShardId {
        self.rows[self.rows.partition_point(|row| row.range.start <= *key).saturating_sub(1)].shard
    }

    /// The shard with the lease table.
    pub(super) fn lease_home(&self) -> ShardId {
        self.rows[0].shard
    }

    /// Refuses a key that the lease table would store outside its region.
    pub(super) fn check_lease_residency(&self, key: &[u8]) -> Result<(), Refused> {
        if let Some(region) = self.keyspace.options.layout.region_of_key(key)
            && !residency::is_within(self.map, self.lease_home(), region)
        {
            let problem = format!(
                "{} keeps its leases and locks in its first shard, outside the region {region}: use a keyspace \
                 that is pinned as a whole (`kvctl keyspace create NAME --region ={}`), or a time to live",
                self.keyspace.name,
                region.zones.join(",")
            );
            return Err(Refused::Malformed { field: "lease", problem });
        }
        Ok(())
    }

    pub(super) fn place(&self, key: &Bytes) -> (ShardId, Key) {
        let key = self.sharding.placement_key(key);
        (self.holding(&key), Key(Table::Data, key))
    }

    fn spanned(&self, range: &PlacementRange) -> impl Iterator<Item = (ShardId, Span)> {
        let placed = self.sharding.ordered_range(range);
        self.rows.iter().filter_map(move |row| {
            let span = match &placed {
                Some(placed) => self.span_in(row, placed)?,
                None => Span { table: Table::Data, is_hashed: true, bounds: range.clone() },
            };
            Some((row.shard, span))
        })
    }

    /// The span of a shard for a range of placement keys, or `None` if the shard has no part in it.
    ///
    /// A shard logs its span, and a bound in another shard may be a key of another region, so that bound is cut off.
    fn span_in(&self, row: &ShardRow, placed: &PlacementRange) -> Option<Span> {
        let shared = row.range.intersection(placed);
        if !shared.contains(&shared.start) && !row.range.contains(&placed.start) {
            return None;
        }
        let is_cut = self.sharding == Sharding::Range && !self.keyspace.options.layout.regions.is_empty();
        Some(Span::of(Table::Data, if is_cut { shared } else { placed.clone() }))
    }

    /// `is_final` says that no later action writes the same key, which would detach it from a lease.
    fn steps(
        &self,
        action: &Action,
        is_final: impl Fn(&Bytes) -> bool,
        request: &Request,
    ) -> Result<Vec<(ShardId, Step)>, Refused> {
        let single = |key: &Bytes, step: &dyn Fn(Key) -> Step| {
            let (shard, key) = self.place(key);
            vec![(shard, step(key))]
        };
        let is_inspection = request.is_inspection && self.map.has(Feature::Inspections);
        Ok(match action {
            Action::Get(key) if is_inspection => single(key, &|key| Step::Inspect(key, true)),
            Action::Head(key) if is_inspection => single(key, &|key| Step::Inspect(key, false)),
            Action::Get(key) => single(key, &Step::Get),
            Action::Head(key) => single(key, &Step::Head),
            Action::Check(key, condition) => single(key, &|key| Step::Check(key, condition.clone())),
            Action::Watch(key) => {
                let (shard, key) = self.place(key);
                let marker = Step::Ensure(watch::marker(&key.1));
                vec![(shard, Step::Check(key, Condition::Absent)), (shard, marker)]
            }
            Action::CheckWatch(key, version) => {
                let (shard, key) = self.place(key);
                let marker = Step::Check(watch::marker(&key.1), Condition::Version(*version));
                // The check of the key locks it until the transaction is decided.
                vec![(shard, Step::Check(key, Condition::Absent)), (shard, marker)]
            }
            Action::BreakWatches(key) => {
                let (shard, key) = self.place(key);
                let Key(table, key) = watch::marker(&key.1);
                let delete = Operation::Delete { key, condition: Condition::Always, return_previous: false };
                vec![(shard, Step::Write(table, delete))]
            }
            Action::Write(Operation::Delete { key, condition: Condition::Always, return_previous: true }, _)
                if request.omits_deleted_values =>
            {
                single(key, &Step::Remove)
            }
            Action::Write(operation, lease) => {
                let (shard, Key(table, placed)) = self.place(operation.key());
                let lease = if lease.is_some() && is_final(operation.key()) { *lease } else { None };
                if lease.is_some() {
                    self.check_lease_residency(operation.key())?;
                }
                let mut operation = operation.clone();
                *operation.key_mut() = placed.clone();
                let write = (shard, Step::Write(table, operation));
                match lease {
                    None => vec![write],
                    Some(lease) => vec![
                        (self.lease_home(), Step::Check(lease.open_row(), Condition::Present)),
                        (self.lease_home(), put(lease.attachment_row(&placed), Bytes::new())),
                        write,
                        (shard, Step::Attach(Key(table, placed), lease.0)),
                    ],
                }
            }
            Action::PutCollection(put) => {
                let (shard, Key(_, key)) = self.place(&put.key);
                vec![(shard, Step::PutCollection(Arc::new(CollectionPut { key, ..put.clone() })))]
            }
            Action::SpliceCollection(splice) => {
                let (shard, Key(_, key)) = self.place(&splice.key);
                let mut placed = splice.clone();
                placed.key = key;
                vec![(shard, Step::SpliceCollection(Arc::new(placed)))]
            }
            Action::ReadPages(read) => {
                let (shard, Key(_, key)) = self.place(&read.key);
                vec![(shard, Step::ReadPages(PageRead { key, ..read.clone() }))]
            }
            Action::Note(note) => {
                single(&note.key, &|key| Step::Note(Arc::new(Note { key: key.1, ..Note::clone(note) })))
            }
            Action::Scan(range, limit) => {
                self.spanned(range).map(|(it, span)| (it, Step::Scan(span, *limit))).collect()
            }
            Action::CheckRange(check) => self.range_check_steps(check)?,
        })
    }

    /// A fingerprint that names a retired shard is expected of each descendant in the range. That holds if one of them
    /// has all of the range and is unchanged, and is a conflict otherwise. One from before a conversion is a conflict.
    fn range_check_steps(&self, check: &RangeCheck) -> Result<Vec<(ShardId, Step)>, Refused> {
        let entry = |row: &[u8; FINGERPRINT_BYTES]| {
            let mut bytes = row.as_slice();
            (ShardId(bytes.get_u64()), bytes.get_u128())
        };
        let mut seen: BTreeMap<_, _> = check.fingerprint.as_chunks::<FINGERPRINT_BYTES>().0.iter().map(entry).collect();
        if seen.keys().any(|shard| self.was_converted_from(*shard)) {
            let failing = |(shard, span)| (shard, Step::CheckSpan(span, NO_FINGERPRINT));
            return Ok(self.spanned(&check.range).map(failing).collect());
        }
        let mut steps = Vec::new();
        let mut used = Vec::new();
        for (shard, span) in self.spanned(&check.range) {
            let mut lineage = std::iter::once(shard).chain(self.map.ancestors_of(shard));
            let named = lineage.find(|id| seen.contains_key(id));
            steps.push((shard, Step::CheckSpan(span, named.map_or(0, |id| seen[&id]))));
            used.extend(named);
        }
        for shard in used {
            seen.remove(&shard);
        }
        // The parent of such a shard is sealed, so it refuses its step and the transaction is planned again.
        seen.retain(|shard, _| !self.may_be_unknown_child(*shard));
        if !seen.is_empty() || !check.fingerprint.len().is_multiple_of(FINGERPRINT_BYTES) {
            let problem = "is not of this keyspace and range: pass a scan's range check unchanged".to_owned();
            return Err(Refused::Malformed { field: "range_check", problem });
        }
        Ok(steps)
    }

    fn was_converted_from(&self, shard: ShardId) -> bool {
        let predecessors = &self.keyspace.options.convert.predecessors;
        predecessors.iter().any(|it| self.map.extent_of(shard).is_some_and(|(keyspace, _)| keyspace == it.keyspace))
    }

    /// Whether `shard` may come from a split of this keyspace whose seal the map does not show.
    fn may_be_unknown_child(&self, shard: ShardId) -> bool {
        match self.map.shards.get(&shard) {
            Some(row) => row.keyspace == self.keyspace.id && row.stage == ShardStage::Pending,
            None => shard >= self.map.counters.next_shard && self.keyspace.options.layout.allows_splits(),
        }
    }

    /// Orders the rows from all shards, cuts them at the limit, and describes what they cover.
    fn join_scan(&self, mut rows: Vec<Row>, range: &PlacementRange, limit: usize, result: &mut ActionResult) {
        rows.sort_by_cached_key(|row| self.sharding.key(&row.key));
        let mut range = range.clone();
        if let Some(last) = limit.checked_sub(1).and_then(|at| rows.get(at)) {
            range.end = Some([&self.sharding.key(&last.key)[..], &[0]].concat().into());
            rows.truncate(limit);
        }
        let mut by_shard: BTreeMap<ShardId, Vec<&Row>> = BTreeMap::new();
        for row in rows.iter() {
            by_shard.entry(self.holding(&row.key)).or_default().push(row);
        }
        let mut bytes = Vec::with_capacity(by_shard.len() * FINGERPRINT_BYTES);
        for (shard, rows) in by_shard {
            bytes.put_u64(shard.0);
            bytes.put_u128(fingerprint(rows));
        }
        result.range_check = Some(RangeCheck { range, fingerprint: bytes.into() });
        result.rows = rows.into_iter().map(|row| (self.sharding.key(&row.key), row.entry)).collect();
    }
}

/// The error of a plan that was refused. If a conversion has replaced one of its keyspaces, that is a pause: the caller
/// looks the name up again.
pub(super) fn plan_error(
    map: &ClusterMap,
    keyspaces: impl IntoIterator<Item = KeyspaceId>,
    refused: Refused,
) -> TxnError {
    for keyspace in keyspaces {
        if is_converted(map, keyspace)
            && let Some(first) = map.shards_of(keyspace).first()
        {
            return WriteError::Paused { shard: first.shard }.into();
        }
    }
    refused.into()
}

/// Whether the keyspace was the source of a conversion that is done.
pub(super) fn is_converted(map: &ClusterMap, keyspace: KeyspaceId) -> bool {
    map.keyspaces.get(&keyspace).is_some_and(|row| row.is_dropped() && row.options.convert.fence.is_closed())
}

/// An unconditional put without an expiry.
pub(super) fn put(Key(table, key): Key, value: Bytes) -> Step {
    Step::Write(
        table,
        Operation::Put { key, value, ttl_ms: None, condition: Condition::Always, return_previous: false },
    )
}

/// The keyspaces of a transaction.
pub(crate) struct Layout<'a>(BTreeMap<KeyspaceId, Shards<'a>>);

pub(crate) struct Plan<'a> {
    pub(crate) parts: Parts,
    pub(crate) layout: Layout<'a>,
}

impl<'a> Plan<'a> {
    pub(crate) fn of_request(map: &'a ClusterMap, request: &Request) -> Result<Self, Refused> {
        check_shape(request)?;
        let mut parts = Parts::default();
        let mut keyspaces = BTreeMap::new();
        let mut range_bytes = 0;
        let reservation = request.reservation.as_ref().map(|reservation| reservation.id);
        let last_writes = last_writes(&request.actions);
        for (at, (keyspace, action)) in (0u32..).zip(&request.actions) {
            let shards = match keyspaces.entry(*keyspace) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(Shards::of(map, *keyspace)?),
            };
            let is_final = |key: &Bytes| last_writes.get(&(*keyspace, key.clone())) == Some(&at);
            for (shard, step) in shards.steps(action, is_final, request)? {
                if let Step::Scan(Span { bounds, .. }, _) | Step::CheckSpan(Span { bounds, .. }, _) = &step {
                    range_bytes += SPAN_BYTES + bounds.start.len() + bounds.end.as_ref().map_or(0, Bytes::len);
                }
                let part = parts.entry(map, shard);
                if part.steps.is_empty() {
                    part.principal.clone_from(&request.principal);
                    part.reservation = reservation;
                }
                part.steps.push((at, step));
            }
            if range_bytes > TXN_BYTES_MAX {
                let field = "the size of the ranges, counted once per shard,";
                return Err(over_limit(field, range_bytes, "txn_bytes_max", TXN_BYTES_MAX, "use fewer ranges"));
            }
            if parts.len() > TXN_SHARDS_MAX {
                return Err(over_limit("shards", parts.len(), "txn_shards_max", TXN_SHARDS_MAX, "use narrower ranges"));
            }
        }
        Ok(Plan { parts, layout: Layout(keyspaces) })
    }
}

/// The number of the last write of each key that some put attaches to a lease.
fn last_writes(actions: &[(KeyspaceId, Action)]) -> BTreeMap<(KeyspaceId, Bytes), u32> {
    let mut last = BTreeMap::new();
    for (at, (keyspace, action)) in (0u32..).zip(actions) {
        let (key, lease) = match action {
            Action::Write(operation, lease) => (operation.key(), *lease),
            Action::PutCollection(put) => (&put.key, None),
            Action::SpliceCollection(splice) => (&splice.key, None),
            _ => continue,
        };
        let key = (*keyspace, key.clone());
        if lease.is_some() || last.contains_key(&key) {
            last.insert(key, at);
        }
    }
    last
}

fn check_shape(request: &Request) -> Result<(), Refused> {
    let has = |wanted: fn(&Action) -> bool| request.actions.iter().any(|(_, action)| wanted(action));
    let writes = has(|action| {
        matches!(
            action,
            Action::Write(..)
                | Action::PutCollection(_)
                | Action::Note(_)
                | Action::SpliceCollection(_)
                | Action::Watch(_)
                | Action::BreakWatches(_)
        )
    });
    let (field, problem) = match request.id {
        _ if request.actions.is_empty() => ("operations", "is empty: a transaction has at least one"),
        Some(_) if !writes => ("request_id", "a read-only transaction is safe to repeat without one: leave it out"),
        _ if writes && has(|action| matches!(action, Action::Scan(..))) => {
            ("operations", "a transaction that writes cannot scan: scan in a read-only one, and pass its range check")
        }
        _ if writes && has(|action| matches!(action, Action::ReadPages(_))) => {
            ("operations", "a transaction that writes cannot read pages: read them in a read-only one")
        }
        _ => return Ok(()),
    };
    Err(Refused::Malformed { field, problem: problem.to_owned() })
}

fn over_limit(field: &'static str, actual: usize, limit: &'static str, max: usize, fix: &'static str) -> Refused {
    Refused::OverLimit { field, actual: actual as u64, limit, max: max as u64, fix }
}

/// The error for a failure in `shard` that is not the outcome of a condition or an increment.
pub(super) fn check_failure(failure: &Failure, shard: ShardId) -> Result<(), TxnError> {
    let exceeded = |field, limit, max: usize, fix| Err(over_limit(field, max + 1, limit, max, fix).into());
    match failure.cause {
        Cause::Condition | Cause::NotANumber | Cause::Overflow => Ok(()),
        Cause::NoLease => Err(TxnError::NoLease),
        Cause::OutOfMemory => Err(Refused::OutOfMemory { shard }.into()),
        Cause::WrongType => {
            let problem = format!(
                "operation {} needs a plain value, and its key holds a collection: use another key, or delete this one",
                failure.at
            );
            Err(Refused::WrongType { problem }.into())
        }
        Cause::TooManyBytes => exceeded("what was read so far", "txn_bytes_max", TXN_BYTES_MAX, "read fewer values"),
        Cause::TooManyRows => exceeded(
            "the count of rows read in one shard so far",
            "txn_range_rows_max",
            TXN_RANGE_ROWS_MAX,
            "use a narrower range; in a hash-sharded keyspace every row counts",
        ),
        Cause::TooManyStoredBytes => exceeded(
            "the size of the values that its keys hold in one shard so far",
            "txn_stored_bytes_max",
            LARGE_TXN_STORED_BYTES_MAX,
            "split the transaction",
        ),
        Cause::TooManyLeases => exceeded("leases", "leases_max", LEASES_MAX, "revoke some, or share one among keys"),
    }
}

impl Layout<'_> {
    /// Whether one of the keyspaces was converted so recently that old shards keep outcomes for it.
    pub(super) fn has_predecessors(&self) -> bool {
        self.0.values().any(|shards| !shards.keyspace.options.convert.predecessors.is_empty())
    }

    /// The shard that an action writes; 0 for one that writes nothing.
    fn shard_written_by(&self, action: Option<&(KeyspaceId, Action)>) -> ShardId {
        match action {
            Some((keyspace, Action::Write(operation, _))) => self.0[keyspace].place(operation.key()).0,
            Some((keyspace, Action::PutCollection(put))) => self.0[keyspace].place(&put.key).0,
            Some((keyspace, Action::SpliceCollection(splice))) => self.0[keyspace].place(&splice.key).0,
            _ => ShardId(0),
        }
    }

    pub(crate) fn reply(
        &self,
        actions: &[(KeyspaceId, Action)],
        Outcome { finished, positions, .. }: Outcome,
        stamp: Stamp,
    ) -> Result<Reply, TxnError> {
        let session = |(keyspace, shards): (&KeyspaceId, &Shards<'_>)| {
            let seen = |row: &&ShardRow| {
                Some((row.shard, ShardPosition { incarnation: row.incarnation, position: *positions.get(&row.shard)? }))
            };
            SessionToken {
                stamp,
                shards: shards.rows.iter().filter_map(seen).collect(),
                ..SessionToken::new(*keyspace)
            }
        };
        let results = match finished.verdict {
            Err(failure) => {
                check_failure(&failure, self.shard_written_by(actions.get(failure.at as usize)))?;
                Err(failure)
            }
            Ok(steps) => {
                let none = ActionResult {
                    found: Previous::NotRequested,
                    number: None,
                    rows: vec![],
                    range_check: None,
                    pages: vec![],
                };
                let mut results = vec![none; actions.len()];
                let mut rows = BTreeMap::<usize, Vec<Row>>::new();
                for step in steps {
                    // A request id that is reused for other operations returns the results of the first ones.
                    let Some(result) = results.get_mut(step.at as usize) else { continue };
                    result.found = with_version(step.found, finished.version);
                    result.number = step.number;
                    result.pages = step.pages;
                    if !step.rows.is_empty() {
                        rows.entry(step.at as usize).or_default().extend(step.rows);
                    }
                }
                for (at, (keyspace, action)) in actions.iter().enumerate() {
                    if let Action::Scan(range, limit) = action {
                        let rows = rows.remove(&at).unwrap_or_default();
                        self.0[keyspace].join_scan(rows, range, *limit as usize, &mut results[at]);
                    }
                }
                Ok(results)
            }
        };
        let sessions = self.0.iter().map(session).collect();
        Ok(Reply { id: finished.id, version: finished.version, repeated: finished.repeated, results, sessions })
    }
}

/// Gives an entry that the transaction itself wrote its commit version.
pub(super) fn with_version(mut found: Previous, commit: Option<Version>) -> Previous {
    if let Previous::Found(kvorum_storage::Entry { version, .. }) | Previous::VersionOnly(version) = &mut found
        && *version == Version::default()
    {
        *version = commit.unwrap_or_default();
    }
    found
}
