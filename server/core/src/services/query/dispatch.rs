//! Dispatch: checks a query against its keyspace, and brings each shard's task to a replica, local or remote.

use super::{
    NO_AGGREGATES, Pool, Queries, QueryFailure,
    access_path::{KeySelection, is_in_key_order, is_lookup},
    coordinator::{self, Shards},
    distribution::{Candidates, best_ranked},
    isolation::SnapshotSource,
    mirror::MirrorState,
    parse::{self, Parsed},
    sample::RowSet,
    shard::{Job, KeyFilter, LocalShard, MirrorRows, Payload, ShardOutput, Task, check_merge_rule, mirror_rows},
    wire,
};
use crate::{
    error::{Error, Reason},
    frontend::{
        Locality, ResolvedRequest, ScanRequest,
        convert::{from_proto, to_proto, validate},
        pause::is_paused_in,
        router::{RoutingTable, ShardRoute},
        scan_plan::{self, ScanSpec, ShardScan},
        zone::{is_near, zone_of},
    },
    gossip::Rank,
    services::snapshot::{self, Moment},
};
use kvorum_analytics::{
    keyspace::{ColumnType, Plan, Profile, Sample},
    query::KeyRange,
    result::ResultSet,
};
use kvorum_api::{
    Feature, Mode, NodeId, PlacementRange, ReadAt, ReadError, ReadLevel, Refused, Retry, ShardId, SnapshotId,
    proto::{self, QueryDistribution, shard_query_request},
};
use kvorum_client::Failure;
use kvorum_consensus::snapshot::{KeepAlive, SnapshotError};
use kvorum_storage::txn::Footprint;
use std::{collections::VecDeque, sync::Arc, time::Duration};

/// A request that was checked against its keyspace and parsed.
pub struct PreparedQuery {
    queries: Arc<Queries>,
    pub resolved: ResolvedRequest,
    /// With the schema that is in force, and without its scan.
    request: proto::ShardQueryRequest,
    /// With the level that is in force.
    scan: ScanRequest,
    pub task: Task,
    /// What every shard plans the text with.
    pub bindings: proto::QueryBindings,
    /// The result, if the statement reads no rows.
    pub(super) constant: Option<ResultSet>,
}

/// Where the bindings of a query come from.
enum BindingSource {
    /// This node fixes them, for these parameters.
    Coordinator(Vec<proto::QueryParameter>, Locality),
    Given(proto::QueryBindings),
}

impl PreparedQuery {
    /// All query methods are expressed as a shard request; for a coordinator its shard is 0.
    pub async fn new(queries: Arc<Queries>, request: proto::ShardQueryRequest) -> Result<PreparedQuery, QueryFailure> {
        PreparedQuery::with_parameters(queries, request, Vec::new(), Locality::default()).await
    }

    /// As [`PreparedQuery::new`], with the values of its placeholders, and what its caller says about zones.
    pub async fn with_parameters(
        queries: Arc<Queries>,
        request: proto::ShardQueryRequest,
        parameters: Vec<proto::QueryParameter>,
        locality: Locality,
    ) -> Result<PreparedQuery, QueryFailure> {
        PreparedQuery::prepare(queries, request, BindingSource::Coordinator(parameters, locality)).await
    }

    /// A further part of a query, with the [`PreparedQuery::bindings`] of its first.
    pub async fn with_bindings(
        queries: Arc<Queries>,
        request: proto::ShardQueryRequest,
        bindings: proto::QueryBindings,
    ) -> Result<PreparedQuery, QueryFailure> {
        PreparedQuery::prepare(queries, request, BindingSource::Given(bindings)).await
    }

    async fn prepare(
        queries: Arc<Queries>,
        mut request: proto::ShardQueryRequest,
        source: BindingSource,
    ) -> Result<PreparedQuery, QueryFailure> {
        let frontend = &queries.frontend;
        let job = shard_query_request::Job::try_from(request.job).map_err(|_| wire::unknown("job", request.job))?;
        let executor = wire::choice(request.executor)?;
        let rows = request.rows.get_or_insert_default();
        let mut scan = from_proto::scan(rows.scan.take().unwrap_or_default())?;
        scan.header.locality = match &source {
            BindingSource::Coordinator(_, locality) => locality.clone(),
            BindingSource::Given(bindings) => {
                let zone = bindings.quorum_zone.as_deref();
                Locality { zone: zone.map(Arc::from), is_local_quorum: zone.is_some() }
            }
        };
        let wait_max = frontend.limits.request_timeout_default;
        let table = frontend.table_for(&scan.header, wait_max).await.map_err(QueryFailure::StaleMap)?;
        let mut resolved = frontend.resolve_in(table, &scan.header)?;
        if resolved.keyspace.row.is_paused() {
            let id = resolved.keyspace_id();
            frontend.routes_when(wait_max, |map| !is_paused_in(map, id)).await;
            resolved = frontend.resolve(&scan.header)?;
        }
        resolved.set_read_level(scan.level);
        let keyspace = &resolved.keyspace.row;
        check_merge_rule(keyspace.merge)?;
        // Until finalizing raises the older default, `session` would not show what was acknowledged a moment ago.
        let may_be_older_default = keyspace.mode == Mode::Ap
            && keyspace.read_level == ReadLevel::Session
            && !resolved.table.map.has(Feature::DefaultReplicas);
        if may_be_older_default && resolved.session.is_none() {
            scan.level.get_or_insert(ReadLevel::Quorum);
        }
        let level = validate::read_level(scan.level, keyspace)?;
        let job = match job {
            shard_query_request::Job::Aggregate => Job::Aggregate,
            shard_query_request::Job::Profile => Job::Profile,
            shard_query_request::Job::Filter => {
                let limit = if scan.limit == 0 { u64::MAX } else { scan.limit };
                Job::Filter { limit, after: scan.after.clone(), keys_only: scan.keys_only }
            }
        };
        if rows.schema.is_empty() && scan.shard.is_none() {
            rows.schema.clone_from(&keyspace.options.schema);
        }
        let has_stored_schema = !rows.schema.is_empty() && rows.schema == keyspace.options.schema;
        if has_stored_schema && request.star_columns.is_empty() && matches!(source, BindingSource::Coordinator(..)) {
            request.star_columns = parse::declared_names(&request)?;
        }
        // The parser takes tens of kilobytes of stack for each level of nesting, so even short text needs the pool's.
        let pool = queries.runner.pool();
        let text = request.clone();
        let name = keyspace.name.clone();
        let (parsed, bindings) = match source {
            BindingSource::Given(bindings) => {
                let (plan, bindings) = pool.run(move || (parse::plan(&text, &name, &bindings), bindings)).await;
                (Parsed { plan: plan?, constant: None }, bindings)
            }
            BindingSource::Coordinator(parameters, _) => {
                let mut bindings = wire::bindings(parameters, frontend.node.stamp());
                if resolved.locality.is_local_quorum {
                    let own = zone_of(&resolved.table.map, frontend.id);
                    bindings.quorum_zone = Some(resolved.locality.zone.as_deref().unwrap_or(own).to_owned());
                }
                let job = move || (parse::for_coordinator(&text, &name, &bindings), bindings);
                let (parsed, bindings) = pool.run(job).await;
                (parsed?, bindings)
            }
        };
        // A filtered scan has its own order and limit.
        let bounds = PlacementRange { start: scan.range.start.clone(), end: scan.range.upper_bound() };
        let may_stop_early =
            !matches!(job, Job::Filter { .. }) && is_in_key_order(&parsed.plan, &bounds, keyspace.sharding);
        // An index changes no answer, so each node uses those that it knows.
        let plan = parsed.plan.with_indexes(&parse::index_types(&keyspace.options.indexes));
        let plan = Arc::new(if may_stop_early { plan.with_ordered_keys() } else { plan });
        let task =
            Task { plan, job, kinds: wire::kinds(&request.types)?, executor, level, at: None, remaining_rows: None };
        Ok(PreparedQuery { queries, resolved, request, scan, task, bindings, constant: parsed.constant })
    }

    /// The same read at the same moment, over the shards that the keyspace has now.
    pub(super) async fn with_current_routes(&self) -> Result<PreparedQuery, QueryFailure> {
        let mut request = self.request.clone();
        request.rows.get_or_insert_default().scan = Some(to_proto::scan(&self.scan));
        let mut prepared = PreparedQuery::with_bindings(self.queries.clone(), request, self.bindings.clone()).await?;
        prepared.scan.per_shard = self.scan.per_shard;
        prepared.task.at.clone_from(&self.task.at);
        Ok(prepared)
    }

    /// Makes it a read of the moment `at`.
    pub async fn read_at(&mut self, at: &ReadAt) -> Result<Moment, QueryFailure> {
        let frontend = &self.queries.frontend;
        // An AP query may have a level that the caller did not name, and is refused for its mode.
        if self.resolved.keyspace.row.mode == Mode::Cp {
            snapshot::check_level(self.scan.level).map_err(QueryFailure::Snapshot)?;
        }
        let keyspaces = std::slice::from_ref(&self.resolved.keyspace);
        let moment = Box::pin(Moment::resolve(frontend, at, keyspaces, self.replica_timeout())).await;
        let moment = moment.map_err(QueryFailure::Snapshot)?;
        self.task.at = Some(moment.id.clone());
        Ok(moment)
    }

    /// Gives its plan the sample of the rows within its bounds, if that needs one. Call it after
    /// [`PreparedQuery::read_at`], and before the task is cloned.
    pub async fn use_sample(&mut self) -> Result<(), QueryFailure> {
        if self.task.plan.needs_sample() {
            let sample = self.sample().await?;
            self.set_sample(sample).await;
        }
        Ok(())
    }

    /// The sample of the rows within its bounds.
    pub async fn sample(&self) -> Result<Arc<Sample>, QueryFailure> {
        Box::pin(self.queries.samples.sample(self)).await
    }

    /// As [`PreparedQuery::use_sample`], with that of another part of the same read.
    pub async fn set_sample(&mut self, sample: Arc<Sample>) {
        let specs = self.task.plan.clone();
        let unread = sample.clone();
        self.pool().run_if(!sample.has_read(&specs), move || unread.read(&specs)).await;
        self.plan_mut().set_sample(sample);
    }

    pub(super) fn plan_mut(&mut self) -> &mut Plan {
        Arc::get_mut(&mut self.task.plan).expect("the task has not been cloned yet")
    }

    /// Checks that some row within its bounds has each of these columns of its plan.
    pub async fn confirm_columns(&self, names: Vec<String>) -> Result<(), QueryFailure> {
        self.confirm_columns_of(&self.task.plan, names).await
    }

    /// As [`PreparedQuery::confirm_columns`], for another plan over the same rows.
    pub async fn confirm_columns_of(&self, plan: &Plan, names: Vec<String>) -> Result<(), QueryFailure> {
        if names.is_empty() { Ok(()) } else { Box::pin(self.queries.samples.confirm(self, plan, names)).await }
    }

    pub(super) fn row_set(&self) -> RowSet {
        RowSet {
            keyspace: self.resolved.keyspace_id(),
            start: self.scan.range.start.clone(),
            end: self.scan.range.end.clone(),
            at: self.task.at.as_ref().map(SnapshotId::to_string),
        }
    }

    /// A read of the columns `select` in all rows within its bounds, in ascending scan order.
    ///
    /// In place of `linearizable` it has the level `local`, for use on the [leaders](PreparedQuery::leaders): they have
    /// all acknowledged writes, and a lookup must not wait for the quorums and transactions of other shards.
    pub(super) async fn of_all_rows(&self, select: Vec<String>) -> Result<PreparedQuery, QueryFailure> {
        let rows = Some(proto::FilterRequest { select, ..Default::default() });
        let request = proto::ShardQueryRequest { rows, aggregates: NO_AGGREGATES.to_owned(), ..Default::default() };
        let bindings = proto::QueryBindings { parameters: Vec::new(), ..self.bindings.clone() };
        let name = self.resolved.keyspace.row.name.clone();
        let job = move || (parse::plan(&request, &name, &bindings), request, bindings);
        let (plan, request, bindings) = self.pool().run(job).await;
        let mut scan = ScanRequest { limit: 0, reverse: false, after: bytes::Bytes::new(), ..self.scan.clone() };
        let mut task = Task { plan: Arc::new(plan?), kinds: Vec::new(), ..self.task.clone() };
        if task.level == ReadLevel::Linearizable && task.at.is_none() {
            task.level = ReadLevel::Local;
            scan.level = Some(ReadLevel::Local);
        }
        let queries = self.queries.clone();
        Ok(PreparedQuery { queries, resolved: self.resolved.clone(), request, scan, task, bindings, constant: None })
    }

    /// Whether it must be of one moment, and the caller has named none.
    pub fn needs_own_moment(&self) -> bool {
        self.task.level == ReadLevel::Linearizable && self.task.at.is_none() && !self.scan.per_shard
    }

    /// The snapshot of a read that [needs its own moment](PreparedQuery::needs_own_moment), which stays readable until
    /// about `keep` after the guard is dropped.
    ///
    /// # Errors
    /// A shard is unavailable, or the snapshot is refused.
    pub async fn open_own_snapshot(&self, keep: Duration) -> Result<(SnapshotId, KeepAlive), QueryFailure> {
        let shards = self.shards(QueryDistribution::Dynamic)?;
        let mut opened = shards.open_snapshot(keep).await.map_err(Error::from);
        if opened.as_ref().is_err_and(|error| error.retry() != Retry::Never && !error.is(&Reason::DiskFull)) {
            // An election must not fail the read, so it waits until each shard answers.
            let mut all = self.of_all_rows(Vec::new()).await?;
            all.scan.level = self.scan.level;
            all.task.level = self.task.level;
            coordinator::count_types(&all.shards(QueryDistribution::Dynamic)?, &all.task).await?;
            opened = shards.open_snapshot(keep).await.map_err(Error::from);
        }
        opened.map_err(|error| QueryFailure::Snapshot(error).with_snapshot_advice())
    }

    /// Refuses to resume after a key if the order of the keys has changed since.
    pub(super) fn check_resumable(&self) -> Result<(), Refused> {
        let now_ms = self.queries.frontend.node.stamp().ms();
        scan_plan::check_order(&self.scan, &self.resolved.table.map, &self.resolved.keyspace.row, now_ms)
    }

    pub(super) fn pool(&self) -> &Pool {
        self.queries.runner.pool()
    }

    /// How long the query waits for a shard to become available.
    pub fn replica_timeout(&self) -> Duration {
        self.queries.runner.config().replica_timeout
    }

    /// Whether the query will probably meet a write.
    pub fn expects_race(&self) -> bool {
        let local = self.resolved.keyspace.shards().iter().filter(|route| route.is_local());
        let write_ages = local.filter_map(|route| self.queries.frontend.node.replicator(route.row.shard)?.write_age());
        self.queries.races.expects_race(self.resolved.keyspace_id(), write_ages)
    }

    /// The rows that `task` reads of one shard.
    fn scan_of(&self, shard: ShardId, task: &Task) -> ScanRequest {
        let scan = ScanRequest {
            shard: Some(shard),
            keys_only: false,
            per_shard: false,
            after_keyspace: None,
            ..self.scan.clone()
        };
        match task.job.clone() {
            Job::Filter { limit, after, keys_only } => ScanRequest { limit, after, keys_only, ..scan },
            // Types are resolved over all rows within the bounds, so that a resumed scan uses the same ones.
            Job::Aggregate | Job::Profile => ScanRequest { after: bytes::Bytes::new(), ..scan },
        }
    }

    /// Runs the request on the local replica of the shard that it names.
    pub async fn run_named_shard(&self) -> Result<ShardOutput, QueryFailure> {
        let Some(shard) = self.scan.shard else {
            return Err(Refused::Malformed { field: "rows.scan.shard", problem: "is missing".to_owned() }.into());
        };
        let ResolvedRequest { table, keyspace, .. } = &self.resolved;
        let spec = ScanSpec::from_request(&self.scan, &keyspace.row)?;
        let route = scan_plan::plan_across_splits(table, keyspace, &spec, Some(shard))?.swap_remove(0).route;
        if let Some(split) = table.map.splits.get(&shard) {
            return Err(QueryFailure::Split { shard, children: split.children });
        }
        self.run_local(&route, self.scan.header.epoch, self.task.clone()).await
    }

    /// The routing table, once it shows a split that a shard has reported.
    ///
    /// # Errors
    /// This node's map lacks the plan of the split for too long.
    pub async fn table_after(&self, shard: ShardId, children: [ShardId; 2]) -> Result<Arc<RoutingTable>, QueryFailure> {
        let frontend = &self.queries.frontend;
        frontend.node.metadata().note_sealed(shard, children);
        let table = frontend.routes_when(self.replica_timeout(), |map| map.was_split(shard)).await;
        if table.map.was_split(shard) && !table.successors(shard).is_empty() {
            return Ok(table);
        }
        Err(QueryFailure::ShardUnavailable { shard, why: "it was split, and this node lacks its children".to_owned() })
    }

    /// Fails if this node knows by now that the shard was split.
    fn check_unsplit(&self, shard: ShardId) -> Result<(), QueryFailure> {
        match self.queries.frontend.node.metadata().routing_map().splits.get(&shard) {
            Some(split) => Err(QueryFailure::Split { shard, children: split.children }),
            None => Ok(()),
        }
    }

    /// Runs a task on some replica of a shard, first on `node`.
    async fn run_on(
        &self,
        route: &Arc<ShardRoute>,
        mut node: Option<NodeId>,
        task: &Task,
    ) -> Result<ShardOutput, QueryFailure> {
        self.check_unsplit(route.row.shard)?;
        let _in_flight = node.map(|node| self.queries.balancer.begin(node));
        let mut no_quorum = None;
        if node.take_if(|node| *node == self.queries.frontend.id).is_some() {
            match self.run_local(route, 0, task.clone()).await {
                Err(failure) if failure.is_transient() => {
                    self.check_unsplit(route.row.shard)?;
                    tracing::debug!(shard = %route.row.shard, %failure, "local replica failed a query; trying others");
                    if let QueryFailure::Read(error @ ReadError::NoQuorum { .. }) = failure {
                        no_quorum = Some(error);
                    }
                }
                outcome => return outcome,
            }
        }
        match (Box::pin(self.run_remote(route, node, task)).await, no_quorum) {
            // The other nodes may only have timed out, and the local refusal says what the caller can do.
            (Err(QueryFailure::ShardUnavailable { shard, .. }), Some(error)) => {
                Err(QueryFailure::ShardUnavailable { shard, why: error.to_string() })
            }
            (outcome, _) => outcome,
        }
    }

    /// Gives the output that a shard that was split would have, from the shards that serve its range: the type counts
    /// of all, or the next page of the first that has one.
    async fn run_on_successors(
        &self,
        shard: ShardId,
        children: [ShardId; 2],
        task: &Task,
    ) -> Result<ShardOutput, QueryFailure> {
        let table = self.table_after(shard, children).await?;
        let spec = ScanSpec::from_request(&self.scan_of(shard, task), &self.resolved.keyspace.row)?;
        let mut parts = VecDeque::from(spec.parts_in(&table.successors(shard)));
        let mut profile = Profile::default();
        loop {
            let route = parts.pop_front().expect("a shard has a successor").route;
            let mut output = match self.run_on(&route, self.local_node(&route), task).await {
                Err(QueryFailure::Split { shard, children }) => {
                    let table = self.table_after(shard, children).await?;
                    for part in spec.parts_in(&table.successors(shard)).into_iter().rev() {
                        parts.push_front(part);
                    }
                    continue;
                }
                output => output?,
            };
            profile.add(&output.profile);
            let is_complete = match &mut output.payload {
                _ if parts.is_empty() => true,
                Payload::Page(entries, resume_after) => {
                    *resume_after = resume_after.take().or_else(|| Some(entries.last()?.key.clone()));
                    resume_after.is_some()
                }
                Payload::Failed(_) => true,
                Payload::None | Payload::Partial(_) | Payload::Encoded(_) => false,
            };
            if is_complete {
                output.profile = profile;
                return Ok(output);
            }
        }
    }

    fn local_node(&self, route: &ShardRoute) -> Option<NodeId> {
        if route.is_local() { Some(self.queries.frontend.id) } else { None }
    }

    async fn run_local(&self, route: &Arc<ShardRoute>, epoch: u64, task: Task) -> Result<ShardOutput, QueryFailure> {
        let mut shard = self.local_shard(route, epoch, &task)?;
        shard.context.keys = Some(Arc::new(self.keys_of(&task.plan)));
        self.queries.runner.run(shard, task).await
    }

    /// The keys that can be in the result: within the scan's bounds, and not excluded by the filter.
    fn keys_of(&self, plan: &Plan) -> Footprint {
        let bounds = PlacementRange { start: self.scan.range.start.clone(), end: self.scan.range.upper_bound() };
        let ranges = plan.key_ranges().unwrap_or_else(|| vec![KeyRange::default()]).into_iter();
        let ranges = ranges.map(|range| PlacementRange { start: range.start.into(), end: range.end.map(Into::into) });
        Footprint::of_key_ranges(self.resolved.keyspace.row.sharding, ranges.map(|range| range.intersection(&bounds)))
    }

    /// The rows that `task` reads of a shard, as the columns of `plan`; `None` unless a mirror on this node can answer.
    pub async fn mirror_rows(&self, id: ShardId, task: &Task, plan: Arc<Plan>) -> Option<MirrorRows> {
        mirror_rows(&self.local_shard(self.resolved.table.route_to(id)?, 0, task).ok()?, task, plan).await
    }

    fn local_shard(&self, route: &Arc<ShardRoute>, epoch: u64, task: &Task) -> Result<LocalShard, QueryFailure> {
        let id = route.row.shard;
        let keyspace = &self.resolved.keyspace;
        let scan = self.scan_of(id, task);
        let wanted = ScanSpec::from_request(&scan, &keyspace.row)?;
        let part = wanted.part_in(route);
        // Any replica can prove any level with a read barrier, so this does not need the leader.
        let replicator = self.queries.frontend.open_for_scan(&self.resolved, &part.route, ReadLevel::Local, epoch)?;
        Ok(LocalShard {
            id,
            replicator,
            snapshots: self.queries.frontend.node.snapshots().clone(),
            mirror: self.queries.mirrors.get(id).filter(|_| scan.range.start.is_empty() && scan.range.end.is_empty()),
            mode: keyspace.row.mode,
            sharding: keyspace.row.sharding,
            range: part.range,
            keys: (!wanted.is_unfiltered()).then(|| Arc::new(move |key: &_| wanted.matches(key)) as KeyFilter),
            indexes: keyspace.row.options.indexes.clone(),
            context: self.resolved.context(&part.route, part.route.row.epoch, self.replica_timeout() / 2),
        })
    }

    async fn run_remote(
        &self,
        route: &ShardRoute,
        node: Option<NodeId>,
        task: &Task,
    ) -> Result<ShardOutput, QueryFailure> {
        let table = &self.resolved.table;
        let shard = route.row.shard;
        let runner = &self.queries.runner;
        let unavailable = |why: String| QueryFailure::ShardUnavailable { shard, why };
        let mut request = self.request.clone();
        request.rows.get_or_insert_default().scan = Some(to_proto::scan(&self.scan_of(shard, task)));
        request.types = task.kinds.iter().map(|kind| kind.map(ColumnType::word).unwrap_or_default()).collect();
        request.set_job(match task.job {
            Job::Aggregate => shard_query_request::Job::Aggregate,
            Job::Profile => shard_query_request::Job::Profile,
            Job::Filter { .. } => shard_query_request::Job::Filter,
        });
        let client = self.queries.frontend.forwarder.client(table).map_err(|error| unavailable(error.to_string()))?;
        let preferred = node.and_then(|node| table.map.nodes.get(&node)).map(|row| row.client.as_str());
        let keyspace = &self.resolved.keyspace.row.name;
        let start = route.row.range.start.clone();
        let snapshot = task.at.as_ref().map(SnapshotId::to_string).unwrap_or_default();
        let bindings = Some(self.bindings.clone());
        let request =
            proto::ShardTaskRequest { query: Some(request), snapshot, bindings, row_limit: task.remaining_rows };
        let replies = client.run_shard_task(keyspace, start, request, preferred, self.replica_timeout()).await;
        let replies = replies.map_err(|failure| match failure {
            failure if let Some(split) = QueryFailure::of_remote_split(shard, &failure) => split,
            failure if failure.is_snapshot_not_found() || failure.is_history_unavailable() => {
                QueryFailure::Snapshot(Error::forwarded(&failure))
            }
            Failure { retry: Retry::Never, limit: Some(limit), message, .. } => {
                QueryFailure::Limit { message, limit: limit.into(), max: None }
            }
            Failure { reason, message, .. } if Reason::parse(&reason) == Reason::QueryInvalid => {
                QueryFailure::Invalid(message)
            }
            failure => unavailable(failure.to_string()),
        })?;
        wire::read_output(replies, shard, task, runner)
    }

    /// The shards that serve the range of `id`, each with this node's replica to try first. Empty if the keyspace never
    /// had that shard.
    pub fn successors(&self, id: ShardId) -> Vec<(ShardId, RoutedShards<'_>)> {
        let mut routes = self.resolved.table.successors(id);
        routes.retain(|route| route.row.keyspace == self.resolved.keyspace_id());
        let alone = |route: &Arc<ShardRoute>| RoutedShards {
            prepared: self,
            shards: vec![(route.clone(), self.local_node(route))],
        };
        routes.into_iter().map(|route| (route.row.shard, alone(route))).collect()
    }

    /// As [`PreparedQuery::shards`], with a CP shard's leader as the replica to try first.
    pub(super) fn leaders(&self) -> Result<RoutedShards<'_>, Refused> {
        let mut routed = self.shards(QueryDistribution::Dynamic)?;
        if self.resolved.keyspace.row.mode == Mode::Cp && self.task.at.is_none() {
            for (route, node) in &mut routed.shards {
                *node = route.leader().filter(|leader| self.queries.frontend.rank(*leader) != Rank::Dead).or(*node);
            }
        }
        Ok(routed)
    }

    /// The shards within the bounds that can have a selected key, each with the replica to try first; at least one.
    pub fn shards(&self, distribution: QueryDistribution) -> Result<RoutedShards<'_>, Refused> {
        let keyspace = &self.resolved.keyspace;
        let frontend = &self.queries.frontend;
        let unresumed = ScanRequest { after: bytes::Bytes::new(), ..self.scan.clone() };
        let mut parts = scan_plan::plan(keyspace, &ScanSpec::from_request(&unresumed, &keyspace.row)?, None)?;
        let selection = KeySelection::of(&self.task.plan, keyspace.row.sharding);
        let is_selected = |part: &ShardScan| !selection.spans(&part.range).is_empty();
        if parts.iter().any(is_selected) {
            parts.retain(is_selected);
        } else {
            parts.truncate(1);
        }
        let is_lookup = is_lookup(&self.task.plan);
        let candidates = |route: &ShardRoute| {
            let nodes = route.row.replicas.iter().filter(|replica| replica.is_member()).map(|replica| replica.node);
            let mut ranked: Vec<(NodeId, Rank)> = nodes.map(|node| (node, frontend.rank(node))).collect();
            if ranked.iter().any(|(node, rank)| is_near(&self.resolved, frontend.id, *node) && *rank != Rank::Dead) {
                ranked.retain(|(node, _)| is_near(&self.resolved, frontend.id, *node));
            }
            let nodes = best_ranked(distribution, frontend.id, &ranked);
            let status = self.queries.mirrors.get(route.row.shard).map(|mirror| mirror.status());
            let mirrored = status.filter(|it| it.state == MirrorState::Ready).map(|it| it.rows);
            Candidates { nodes, local_rows: if is_lookup { Some(0) } else { mirrored } }
        };
        let candidates: Vec<Candidates> = parts.iter().map(|part| candidates(&part.route)).collect();
        let nodes = self.queries.balancer.assign(distribution, frontend.id, &candidates);
        Ok(RoutedShards { prepared: self, shards: parts.into_iter().map(|part| part.route).zip(nodes).collect() })
    }
}

/// The shards of a query in a real cluster.
pub struct RoutedShards<'a> {
    prepared: &'a PreparedQuery,
    shards: Vec<(Arc<ShardRoute>, Option<NodeId>)>,
}

impl RoutedShards<'_> {
    pub fn routes(&self) -> impl Iterator<Item = &Arc<ShardRoute>> {
        self.shards.iter().map(|(route, _)| route)
    }

    /// Whether one of them was split meanwhile. Its pages may then be of several moments.
    pub fn has_split(&self) -> bool {
        self.routes().any(|route| self.prepared.check_unsplit(route.row.shard).is_err())
    }
}

impl SnapshotSource for RoutedShards<'_> {
    async fn open_snapshot(&self, keep: Duration) -> Result<(SnapshotId, KeepAlive), SnapshotError> {
        let snapshots = self.prepared.queries.frontend.node.snapshots();
        let time_limit = self.prepared.replica_timeout() / 2;
        Box::pin(snapshots.open_guarded(self.prepared.resolved.keyspace_id(), keep, time_limit)).await
    }
}

impl Shards for RoutedShards<'_> {
    fn count(&self) -> usize {
        self.shards.len()
    }

    async fn run(&self, index: usize, task: Task) -> Result<ShardOutput, QueryFailure> {
        let (route, node) = &self.shards[index];
        match self.prepared.run_on(route, *node, &task).await {
            // An aggregate starts again instead, because it must know when each of its shards was read.
            Err(QueryFailure::Split { shard, children }) if !matches!(task.job, Job::Aggregate) => {
                Box::pin(self.prepared.run_on_successors(shard, children, &task)).await
            }
            output => output,
        }
    }
}
