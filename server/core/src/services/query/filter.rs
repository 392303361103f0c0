//! A filtered scan: finds the types of its columns and its moment, then streams the matches shard by shard.
//!
//! **Invariant.** A page is sent only if the filter has changed or dropped no value of the rows that it examined. A
//! linearizable scan is of one moment, unless the caller has asked for each shard at its own.

use super::{
    NO_AGGREGATES, Queries, QueryFailure, QueryOptions,
    access_path::is_lookup,
    calls::label_receipts,
    coordinator::{self, Notices, Shards as _},
    dispatch::{PreparedQuery, RoutedShards},
    isolation::Scope,
    pages::{self, Page},
    send,
    shard::{Job, ShardStats, Task},
    wire,
};
use kvorum_analytics::keyspace::{ColumnType, Profile};
use kvorum_api::{
    ReadAt, Receipt, Refused,
    proto::{self, QueryDistribution, shard_query_request},
};
use kvorum_consensus::snapshot::TRANSIENT_KEEP;
use std::sync::Arc;
use tokio::sync::mpsc::Sender;

/// Bytes of the rows of a lookup that are kept back, to spare it a snapshot.
const LOOKUP_BYTES_MAX: usize = 4 << 20;

pub async fn run(
    queries: Arc<Queries>,
    request: proto::FilterRequest,
    options: QueryOptions,
    sender: Sender<proto::FilterRowsReply>,
) -> Result<(), QueryFailure> {
    if request.scan.as_ref().is_some_and(|scan| scan.shard != 0) {
        let problem = "must be 0: a filtered scan reads every shard within its bounds".to_owned();
        return Err(Refused::Malformed { field: "scan.shard", problem }.into());
    }
    let is_bounded = request.scan.as_ref().is_some_and(|scan| !scan.start.is_empty() || !scan.end.is_empty());
    let names_order = request.scan.as_ref().is_some_and(|scan| scan.after_keyspace != 0);
    let job = shard_query_request::Job::Filter.into();
    let aggregates = NO_AGGREGATES.to_owned();
    let request = proto::ShardQueryRequest { job, rows: Some(request), aggregates, ..Default::default() };
    let mut prepared =
        PreparedQuery::with_parameters(queries.clone(), request, options.parameters, options.locality).await?;
    // Without `after_keyspace`, a snapshot's id names the keyspace, and with it the order of the keys.
    if names_order || !matches!(options.at, Some(ReadAt::Snapshot(_))) {
        prepared.check_resumable()?;
    }
    let _keep_alive = match &options.at {
        Some(at) => Some(prepared.read_at(at).await?.keep_alive(&queries.frontend)),
        None => None,
    };
    prepared.use_sample().await?;
    let shards = prepared.shards(QueryDistribution::Dynamic)?;
    let opened = Stream::open(&queries, &prepared, &shards, &sender).await;
    let mut stream = opened.map_err(|failure| match failure {
        QueryFailure::Invalid(problem) if is_bounded => {
            QueryFailure::Invalid(format!("{problem}; only the rows within the key bounds count"))
        }
        failure => failure,
    })?;
    if !prepared.needs_own_moment() {
        return stream.send_shards(&shards).await;
    }
    // A scan of several shards would most likely meet a write, or exceed what is kept back.
    let is_lookup = is_lookup(&prepared.task.plan);
    if is_lookup || shards.count() == 1 {
        let bytes_max = if is_lookup { LOOKUP_BYTES_MAX } else { 0 };
        if let Some(pages) = Box::pin(pages::read_present(&shards, &stream.task, bytes_max)).await? {
            stream.scope = Some(Scope::Whole);
            for page in pages {
                stream.send_page(page).await?;
            }
            return stream.finish().await;
        }
    }
    let (id, _keep_alive) = Box::pin(prepared.open_own_snapshot(TRANSIENT_KEEP)).await?;
    stream.task.at = Some(id.clone());
    stream.scope = Some(Scope::Snapshot(id));
    stream.send_shards(&shards).await.map_err(QueryFailure::with_snapshot_advice)
}

/// The replies of one filtered scan.
struct Stream<'a> {
    queries: &'a Queries,
    prepared: &'a PreparedQuery,
    sender: &'a Sender<proto::FilterRowsReply>,
    task: Task,
    kinds: Vec<ColumnType>,
    /// Until it is sent.
    scope: Option<Scope>,
    rows_left: u64,
    examined: Profile,
    /// For each shard so far: the receipt of its last page, and the totals of its pages.
    reports: Vec<(Receipt, ShardStats)>,
}

impl<'a> Stream<'a> {
    /// Resolves the types of the columns, which takes a pass over all shards unless they are declared.
    async fn open(
        queries: &'a Queries,
        prepared: &'a PreparedQuery,
        shards: &RoutedShards<'_>,
        sender: &'a Sender<proto::FilterRowsReply>,
    ) -> Result<Self, QueryFailure> {
        let mut task = prepared.task.clone();
        let Job::Filter { limit: rows_left, .. } = task.job else { unreachable!("it was prepared as a filter") };
        let examined = coordinator::profile(shards, &task).await?;
        let kinds = task.plan.resolve_types(&examined)?;
        prepared.confirm_columns(task.plan.unconfirmed_columns(&examined)).await?;
        task.kinds = kinds.iter().copied().map(Some).collect();
        let scope = Some(task.at.clone().map_or(Scope::PerShard, Scope::Snapshot));
        let mut stream =
            Stream { queries, prepared, sender, task, kinds, scope, rows_left, examined, reports: Vec::new() };
        stream.notices().await?;
        stream.examined = Profile::default();
        Ok(stream)
    }

    /// Fails if the filter loses a value of the rows that were examined.
    async fn notices(&self) -> Result<Notices, QueryFailure> {
        let plan = self.task.plan.clone();
        let examined = self.examined.clone();
        let kinds = self.kinds.clone();
        self.queries.runner.pool().run_if(plan.is_long(), move || Notices::new(&plan, &examined, &kinds)).await
    }

    async fn send_shards(mut self, shards: &RoutedShards<'_>) -> Result<(), QueryFailure> {
        let Job::Filter { mut after, keys_only, .. } = self.task.job.clone() else { unreachable!("it is a filter") };
        let mut index = 0;
        while index < shards.count() && self.rows_left > 0 {
            let job = Job::Filter { limit: self.rows_left, after: after.clone(), keys_only };
            let mut page = pages::read_page(shards, index, Task { job, ..self.task.clone() }).await?;
            match page.resume_after.take() {
                Some(key) => after = key,
                // A key of an earlier shard excludes nothing from later ones, so `after` stays as it is.
                None => index += 1,
            }
            self.send_page(page).await?;
        }
        self.finish().await
    }

    async fn send_page(&mut self, page: Page) -> Result<(), QueryFailure> {
        let Page { mut entries, receipt, mut stats, profile, .. } = page;
        if self.rows_left == 0 {
            return Ok(());
        }
        self.examined.add(&profile);
        self.notices().await?;
        if let Some((_, earlier)) = self.reports.pop_if(|(earlier, _)| earlier.shard == receipt.shard) {
            stats.rows += earlier.rows;
            stats.elapsed += earlier.elapsed;
        }
        self.reports.push((receipt.clone(), ShardStats { rounds: 1, ..stats }));
        entries.truncate(usize::try_from(self.rows_left).unwrap_or(usize::MAX));
        self.rows_left -= entries.len() as u64;
        let mut receipts = vec![wire::receipt(receipt, self.prepared.resolved.keyspace_id())];
        self.prepared.resolved.locality.label(receipts.first_mut());
        let filter = Some(proto::FilterReply { entries, receipts, summary: None });
        let scope = self.scope.take().map(Into::into);
        send(self.sender, proto::FilterRowsReply { filter, scope, warnings: Vec::new() }).await;
        Ok(())
    }

    async fn finish(self) -> Result<(), QueryFailure> {
        let resolved = &self.prepared.resolved;
        let (mut summary, warnings) = wire::summary(&self.notices().await?, &self.reports, resolved.keyspace_id());
        label_receipts(&mut summary.shards, &resolved.locality);
        let filter = Some(proto::FilterReply { summary: Some(summary), ..Default::default() });
        send(self.sender, proto::FilterRowsReply { filter, scope: self.scope.map(Into::into), warnings }).await;
        Ok(())
    }
}
