//! One backup, single or continuous: starts the copies of the shards, finds the cut, and writes the manifests.
//!
//! **Invariant.** A single backup is finished at a time that every shard has resolved and none has a gap at.

use super::{
    copy::{CopyContext, Outage, ShardCopy},
    inventory::{new_id, successor},
    lineage,
    manifest::{
        Base64, ConsumerBackup, IndexBackup, KeyspaceBackup, Manifest, ShardBackup, finished_path, unfinished_path,
    },
};
use crate::{
    commands::{auth::stored_rule::enables_access_control, keyspace::history},
    exit::{Incomplete, NotFound, print_stderr},
};
use anyhow::Context as _;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_api::{proto, text};
use kvorum_client::{
    ClientError, FailureKind,
    admin::{Admin, BoundSettings, Placement, SplitMode, WriteOrder},
};
use prost::Message as _;
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How often the manifest or the checkpoint is written, and the catalog is read.
pub const SAVE_INTERVAL: Duration = Duration::from_secs(2);

/// How often a continuous backup tells the cluster how far it is.
const RECORD_INTERVAL: Duration = Duration::from_secs(30);

/// A continuous backup goes on in a new manifest after this many files, since each is rewritten whole.
const MANIFEST_FILES_MAX: usize = 1_024;

/// The history's settings take a request for each keyspace, so they are read again after this time per keyspace.
const HISTORY_INTERVAL_PER_KEYSPACE: Duration = Duration::from_millis(50);

const SAVES_AT_ONCE: usize = 16;

/// Further copies that may catch up at once after the scans, since a paused one has little to read.
const RESUMES_AT_ONCE: usize = 12;

/// How long a continuous backup that is stopped waits for its shards. Longer than a node's barriers are apart.
const LAST_WRITES_TIMEOUT: Duration = Duration::from_secs(8);

const SETTINGS_UNREAD: &str = "cannot read the settings of the keyspaces, which the backup must hold";

pub struct Run {
    shared: Arc<CopyContext>,
    /// As last saved.
    pub manifest: Manifest,
    /// By shard id.
    copies: BTreeMap<u64, Arc<ShardCopy>>,
    tasks: JoinSet<anyhow::Result<()>>,
    /// Whether the directory has its manifest.
    is_published: bool,
    /// Whether every shard has been resolved, so that the manifest can be published.
    pub is_caught_up: bool,
    /// Whether the shards have had a time in common.
    has_cut: bool,
    /// Whether a continuous backup has published such a time.
    pub is_restorable: bool,
    /// Whether a new full backup has begun. Its id must stay the highest, which marks the backup to continue.
    pub is_superseded: bool,
    /// Whether a keyspace is back that the published manifest has as dropped, or under another name.
    has_undrop: bool,
    /// Whether a keyspace's settings have not been read yet. The manifest is not published without them.
    lacks_settings: bool,
    /// The cluster's clock at the last catalog.
    pub cluster_ms: u64,
    next_save: Instant,
    next_record: Instant,
    next_history: Instant,
    warned_at: Option<Instant>,
}

impl Run {
    /// Starts copying into the directory of `manifest`, from where its shards are.
    pub async fn start(shared: CopyContext, manifest: Manifest, catalog: proto::BackupCatalog) -> anyhow::Result<Self> {
        let mut run = Run {
            shared: Arc::new(shared),
            manifest,
            copies: BTreeMap::new(),
            tasks: JoinSet::new(),
            is_published: false,
            is_caught_up: false,
            has_cut: false,
            is_restorable: false,
            is_superseded: false,
            has_undrop: false,
            lacks_settings: true,
            cluster_ms: 0,
            next_save: Instant::now() + SAVE_INTERVAL,
            next_record: Instant::now(),
            next_history: Instant::now(),
            warned_at: None,
        };
        run.write_manifest().await?;
        run.follow_catalog(catalog, true).await?;
        run.follow_settings().await.context(SETTINGS_UNREAD)?;
        Ok(run)
    }

    /// Does what is due, and waits a moment. Returns true once a single backup is finished. Not cancel-safe.
    pub async fn step(&mut self) -> anyhow::Result<bool> {
        while let Some(ended) = self.tasks.try_join_next() {
            ended??;
        }
        self.follow_splits().await?;
        let mut windows = Vec::with_capacity(self.copies.len());
        for copy in self.copies.values() {
            windows.push(match copy.window().await {
                Some((from, _)) if copy.ends_after_scan => Some((from, None)),
                Some((from, to)) => Some((from, Some(to))),
                None => None,
            });
        }
        if let Some(windows) = windows.into_iter().collect::<Option<Vec<_>>>() {
            let from = windows.iter().map(|window| window.0).max().unwrap_or(self.cluster_ms);
            let to = windows.iter().filter_map(|window| window.1).min().unwrap_or(from);
            if !self.shared.is_continuous && from <= to {
                return self.finish(to).await.map(|()| true);
            }
            let needed_ms = if self.shared.is_continuous { u64::MAX } else { from };
            let last_needed_ms = *self.shared.needed_ms.borrow();
            if last_needed_ms == 0 {
                self.shared.catching_up.add_permits(RESUMES_AT_ONCE);
            }
            if last_needed_ms != needed_ms {
                self.shared.needed_ms.send_replace(needed_ms);
            }
            // A copy that is still paused has only a single time.
            self.has_cut |= from < to || windows.is_empty();
            if self.shared.is_continuous && !self.is_caught_up && (self.has_cut || !self.shared.has_many_shards) {
                self.is_caught_up = true;
                self.next_save = Instant::now() + SAVE_INTERVAL / 2;
                self.shared.progress.hide();
            }
        }
        if Instant::now() >= self.next_save {
            self.next_save = Instant::now() + SAVE_INTERVAL;
            // The shards that can be read are saved while the cluster's metadata cannot.
            if let Ok(Ok(catalog)) = timeout(SAVE_INTERVAL, self.shared.connections.catalog()).await {
                self.follow_catalog(catalog, self.shared.is_continuous).await?;
                // After a failure the settings that were last read stay.
                let _ = timeout(SAVE_INTERVAL, self.follow_settings()).await;
            }
            self.save().await?;
            self.check_keyspace_exists()?;
            self.is_restorable = self.has_cut;
            self.warn_of_outages();
        }
        sleep(POLL_INTERVAL).await;
        Ok(false)
    }

    /// Looks for the successors of the shards that were split at once, while their first changes are in memory.
    async fn follow_splits(&mut self) -> anyhow::Result<()> {
        let Some(since) = self.copies.values().filter_map(|copy| copy.exhausted_at.get().copied()).min() else {
            return Ok(());
        };
        if let Ok(Ok(catalog)) = timeout(SAVE_INTERVAL, self.shared.connections.catalog()).await {
            return self.follow_catalog(catalog, self.shared.is_continuous).await;
        }
        let is_late = !self.shared.is_continuous && since.elapsed() > self.shared.connections.timeout;
        anyhow::ensure!(!is_late, "a shard was split, and the cluster's metadata cannot be read to find its children");
        Ok(())
    }

    /// An outage that has kept a continuous backup from storing anything restorable for `limit`: of any shard before
    /// its first manifest, or of all shards.
    pub fn standstill(&self, limit: Duration) -> Option<Outage> {
        let mut outages = self.outages(limit);
        if self.is_caught_up && outages.len() < self.copies.len() {
            return None;
        }
        outages.pop()
    }

    fn check_keyspace_exists(&self) -> Result<(), NotFound> {
        match &self.manifest.only {
            Some(only) if self.shared.is_continuous && self.copies.is_empty() => {
                Err(NotFound(format!("keyspace {only} was dropped: its backup ends here")))
            }
            _ => Ok(()),
        }
    }

    fn outages(&self, length_min: Duration) -> Vec<Outage> {
        let is_long = |outage: &&Outage| outage.since.elapsed() > length_min;
        self.copies.values().filter_map(|copy| copy.outage.lock().as_ref().filter(is_long).cloned()).collect()
    }

    fn warn_of_outages(&mut self) {
        let interval = self.shared.connections.timeout;
        if !self.shared.is_continuous || self.warned_at.is_some_and(|at| at.elapsed() < interval) {
            return;
        }
        let mut outages = self.outages(interval);
        let count = outages.len();
        if let Some(outage) = outages.pop() {
            self.warned_at = Some(Instant::now());
            let all = self.copies.len();
            print_stderr(&format!("warning: still trying {count} of {all} shards: {:#}", outage.error()));
        }
    }

    /// Waits until the shards have resolved the present, so that a stop loses no earlier write. Fails if one has not.
    pub async fn wait_for_last_writes(&mut self) -> anyhow::Result<()> {
        let Ok(Ok(catalog)) = timeout(SAVE_INTERVAL, self.shared.connections.catalog()).await else {
            sleep(SAVE_INTERVAL / 2).await;
            return Err(Incomplete("the cluster's metadata cannot be read".to_owned()).into());
        };
        let deadline = Instant::now() + LAST_WRITES_TIMEOUT;
        let present_ms = catalog.time_ms;
        // The last writes may be in a keyspace that was just converted or created.
        Box::pin(self.follow_catalog(catalog.clone(), true)).await?;
        if self.has_undrop {
            // Only the next manifest, which a save begins, can take a keyspace that has come back.
            Box::pin(self.save()).await?;
            Box::pin(self.follow_catalog(catalog, true)).await?;
        }
        self.wait_for_time(present_ms, deadline).await?;
        // The times of such a keyspace begin later, and the others must have one of them too.
        let mut time_ms = present_ms;
        for copy in self.copies.values() {
            if let Ok(Some((from, _))) = timeout_at(deadline, copy.window()).await {
                time_ms = time_ms.max(from);
            }
        }
        self.wait_for_time(time_ms, deadline).await?;
        let behind = self.shards_behind(time_ms).await;
        if behind.is_empty() {
            return Ok(());
        }
        Err(Incomplete(format!("{} did not send them in time", text::named("shard", &behind))).into())
    }

    /// Does not wait for shards that cannot be read.
    async fn wait_for_time(&mut self, time_ms: u64, deadline: Instant) -> anyhow::Result<()> {
        while let Ok(behind) = timeout_at(deadline, self.shards_behind(time_ms)).await {
            if Instant::now() >= deadline || behind.iter().all(|id| self.copies[id].outage.lock().is_some()) {
                break;
            }
            self.follow_splits().await?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The shards that have not resolved a time.
    async fn shards_behind(&self, time_ms: u64) -> Vec<u64> {
        let mut behind = Vec::new();
        for (id, copy) in &self.copies {
            if copy.window().await.is_none_or(|(_, to)| to < time_ms) {
                behind.push(*id);
            }
        }
        behind
    }

    /// Saves what has been copied, for the next run to continue from.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        self.shared.progress.hide();
        self.collect(None).await?;
        self.write_manifest().await
    }

    /// Takes over settings and routes, ends the copies of dropped keyspaces, and starts the missing ones.
    async fn follow_catalog(&mut self, catalog: proto::BackupCatalog, may_add: bool) -> anyhow::Result<()> {
        let manifest = &mut self.manifest;
        anyhow::ensure!(manifest.is_of(&catalog), "the endpoints now belong to another cluster");
        let last_catalog_ms = std::mem::replace(&mut self.cluster_ms, catalog.time_ms);
        // A backup of one keyspace holds no users, but its restore must know that the data was protected.
        let is_whole = manifest.only.is_none();
        let rules = catalog.access.into_iter().filter(|rule| is_whole || enables_access_control(rule));
        manifest.access = rules.map(Base64).collect();
        let only = manifest.only.as_ref();
        let mut selected: Vec<_> =
            catalog.keyspaces.into_iter().filter(|now| only.is_none_or(|only| *only == now.name)).collect();
        if self.is_published {
            // The next manifest adds such a keyspace anew, so that the times of this one stay as they are.
            let is_undropped = |now: &proto::BackupKeyspace| {
                let kept = manifest.keyspaces.iter().find(|kept| kept.id == now.id);
                kept.is_some_and(|kept| kept.dropped_ms.is_some() || kept.name != now.name)
            };
            self.has_undrop = selected.iter().any(is_undropped);
            selected.retain(|now| !is_undropped(now));
        }
        for kept in manifest.keyspaces.iter_mut().filter(|it| !selected.iter().any(|now| now.id == it.id)) {
            kept.dropped_ms.get_or_insert(catalog.time_ms);
            for shard in &mut kept.shards {
                if let Some(copy) = self.copies.remove(&shard.id) {
                    *shard = copy.save(None).await?;
                }
            }
        }
        for keyspace in selected {
            let manifest = &mut self.manifest;
            let proto::BackupKeyspace { id, name, created_ms, settings, shards } = keyspace;
            // A conversion gives the name to a new id. A single backup that has begun must not end without it.
            let is_successor = manifest.keyspaces.iter().any(|kept| kept.name == name);
            if (may_add || is_successor) && !manifest.keyspaces.iter().any(|kept| kept.id == id) {
                // A restored keyspace gets its name long after it was created.
                let absent_ms = created_ms.saturating_sub(1).max(last_catalog_ms);
                manifest.keyspaces.push(KeyspaceBackup { id, created_ms, absent_ms, ..KeyspaceBackup::default() });
                self.lacks_settings = true;
            }
            let Some(index) = manifest.keyspaces.iter().position(|kept| kept.id == id) else { continue };
            let kept = &mut manifest.keyspaces[index];
            // In an unpublished manifest an undropped keyspace goes on where it ended, perhaps under another name.
            kept.dropped_ms = None;
            kept.name = name;
            let mut settings = settings.unwrap_or_default();
            kept.options = settings.options.as_ref().map(super::options::stored).unwrap_or_default();
            // The other options have members of their own in the manifest, because a restore sets them only after the
            // rows are loaded, or only if it knows them and its cluster can honour them.
            settings.options = settings.options.map(|options| proto::KeyspaceOptions {
                columnar: options.columnar,
                schema: options.schema,
                row_cache: options.row_cache,
                ..Default::default()
            });
            let is_ap = settings.spec.as_ref().is_some_and(|spec| spec.mode == "ap");
            kept.settings = Base64(settings.encode_to_vec().into());
            self.follow_shards(index, &shards, is_ap).await?;
        }
        Ok(())
    }

    /// Gives each shard of a keyspace a copy with its route, and replaces those that were split and are exhausted.
    async fn follow_shards(&mut self, keyspace: usize, routes: &[proto::Shard], is_ap: bool) -> anyhow::Result<()> {
        let kept = &mut self.manifest.keyspaces[keyspace];
        lineage::add_missing(kept, routes);
        let mut exhausted = Vec::new();
        for shard in &kept.shards {
            if let Some(copy) = self.copies.get(&shard.id).filter(|copy| copy.exhausted_at.get().is_some()) {
                exhausted.push((copy.clone(), lineage::successors(shard, routes)));
            }
        }
        for (copy, successors) in exhausted.into_iter().filter(|(_, successors)| !successors.is_empty()) {
            let parent = copy.save(None).await?;
            self.copies.remove(&parent.id);
            lineage::replace(kept, parent, &successors);
        }
        let by_id: BTreeMap<u64, &proto::Shard> = routes.iter().map(|route| (route.id, route)).collect();
        for shard in &kept.shards {
            let own = by_id.get(&shard.id).copied();
            // A retired shard stays on the nodes on which its children began. A catalog may also be older than a shard.
            let overlaps = |route: &&proto::Shard| shard.range.as_ref().is_some_and(|range| range.starts_in(route));
            let Some(route) = own.or_else(|| routes.iter().find(overlaps)) else { continue };
            let route = proto::Shard { id: shard.id, ..route.clone() };
            let copy = self.copies.entry(shard.id).or_insert_with(|| {
                let copy = ShardCopy::new(self.shared.clone(), route.clone(), is_ap, &self.manifest.id, shard.clone());
                let copy = Arc::new(copy);
                self.tasks.spawn(copy.clone().run(kept.name.clone()));
                copy
            });
            *copy.route.lock() = route;
            // While the shard can be read, the catalog is only older than it.
            let is_unreadable = copy.outage.lock().is_some() || copy.exhausted_at.get().is_some();
            if is_unreadable && lineage::is_lost(shard, routes) {
                anyhow::bail!("{}: the next run makes a full backup", lineage::loss_text(&kept.name));
            }
            let is_retired = own.is_none() && !lineage::successors(shard, routes).is_empty();
            copy.is_retired.store(is_retired, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Notes what the catalog lacks: protection, indexes, consumers, placement, bounds, newer options, history. The
    /// client repeats each call until its timeout.
    async fn follow_settings(&mut self) -> Result<(), ClientError> {
        let admin = self.shared.connections.cluster().client.admin();
        let drops = admin.drops().await?;
        let indexes = admin.index_definitions().await?;
        let mut consumers = admin.consumer_definitions().await?;
        // A dropped keyspace may have had the name of a live one.
        consumers.retain(|consumer| !consumer.is_keyspace_dropped);
        let mut placements = admin.placements().await?;
        let bounds = admin.bounds().await?;
        let options = admin.keyspace_options().await?;
        let mut names = Vec::new();
        for keyspace in self.manifest.keyspaces.iter_mut().filter(|keyspace| keyspace.dropped_ms.is_none()) {
            let had_bound = keyspace.max_bytes > 0 || keyspace.default_ttl_ms > 0;
            let bound = match bounds.get(&keyspace.name) {
                Some(bound) => *bound,
                None if !had_bound && placements.contains_key(&keyspace.name) => BoundSettings::default(),
                // The lists may come from a lagging map. A keyspace that was just dropped keeps its last settings.
                None => match Box::pin(admin.bound_settings(&keyspace.name)).await {
                    Err(error) if error.failure().is_some_and(|it| it.kind == FailureKind::Request) => continue,
                    found => found?,
                },
            };
            let placement = match placements.remove(&keyspace.name) {
                Some(placement) => Some(placement),
                None => unlisted_placement(&admin, &keyspace.name).await?,
            };
            if let Some(placement) = placement {
                keyspace.placement = encoded_placement(&placement);
            }
            let own = indexes.iter().filter(|index| index.keyspace == keyspace.name);
            keyspace.indexes = own.map(|it| IndexBackup { field: it.field.clone(), kind: it.kind.clone() }).collect();
            let own = consumers.iter().filter(|consumer| consumer.spec.keyspace == keyspace.name);
            keyspace.consumers = own.map(ConsumerBackup::of).collect();
            keyspace.max_bytes = bound.max_bytes;
            keyspace.eviction = bound.to_options().eviction.map(|policy| policy.to_string());
            keyspace.default_ttl_ms = bound.default_ttl.as_millis() as u64;
            if let Some(options) = options.get(&keyspace.name) {
                keyspace.is_ordered_by_clock = options.write_order == Some(WriteOrder::Clock);
                keyspace.zone_replicas.clone_from(&options.zone_replicas);
                keyspace.has_default_replicas = options.default_replicas;
            }
            keyspace.is_protected = drops.protected.contains(&keyspace.name);
            names.push(keyspace.name.as_str());
        }
        self.lacks_settings = false;
        if Instant::now() < self.next_history {
            return Ok(());
        }
        self.next_history = Instant::now() + HISTORY_INTERVAL_PER_KEYSPACE * names.len() as u32;
        let histories = Box::pin(history::settings_of(&admin, &names)).await?;
        for keyspace in self.manifest.keyspaces.iter_mut().filter(|keyspace| keyspace.dropped_ms.is_none()) {
            if let Some(settings) = histories.get(&keyspace.name) {
                keyspace.history_keep_ms = settings.keep.as_millis() as u64;
                keyspace.history_bytes_max = settings.bytes_max;
            }
        }
        Ok(())
    }

    /// Puts what the copies have stored into the manifest. Their later files go to `next`.
    async fn collect(&mut self, next: Option<&str>) -> anyhow::Result<()> {
        let saved = stream::iter(self.copies.values()).map(|copy| copy.save(next)).buffer_unordered(SAVES_AT_ONCE);
        let mut saved: BTreeMap<u64, ShardBackup> = saved.map_ok(|shard| (shard.id, shard)).try_collect().await?;
        for shard in self.manifest.keyspaces.iter_mut().flat_map(|keyspace| &mut keyspace.shards) {
            if let Some(saved) = saved.remove(&shard.id) {
                *shard = saved;
            }
        }
        Ok(())
    }

    async fn save(&mut self) -> anyhow::Result<()> {
        let has_many_files = self.manifest.files().count() >= MANIFEST_FILES_MAX;
        let is_full = self.is_published && (has_many_files || self.has_undrop);
        let next = if is_full { self.next_id() } else { self.manifest.id.clone() };
        if is_full {
            self.shared.destination.put(&unfinished_path(&next), Vec::new()).await?;
        }
        self.collect(Some(&next)).await?;
        self.write_manifest().await?;
        if is_full {
            self.shared.files.close(&self.shared.destination, &self.manifest).await?;
            self.manifest = Manifest { id: next, ..continued(&self.manifest) };
            self.is_published = false;
            self.has_undrop = false;
            self.write_manifest().await?;
        }
        if self.is_published && Instant::now() >= self.next_record {
            self.shared.files.check_some_ancestors(&self.shared.destination, &self.manifest).await?;
            self.record().await;
        }
        Ok(())
    }

    /// The ids ascend also while the cluster's clock cannot be read.
    fn next_id(&self) -> String {
        let next = successor(&self.manifest.id);
        if self.is_superseded { next } else { next.max(new_id(self.cluster_ms)) }
    }

    async fn write_manifest(&mut self) -> anyhow::Result<()> {
        if self.is_caught_up && self.lacks_settings {
            Box::pin(self.follow_settings()).await.context(SETTINGS_UNREAD)?;
        }
        let destination = &self.shared.destination;
        if self.is_caught_up {
            let checked = self.shared.files.check_own(destination, &self.manifest).await;
            checked.context("cannot confirm the files of the backup")?;
        }
        self.manifest.digest = Some(self.shared.files.digest(&self.manifest));
        let id = &self.manifest.id;
        if !self.is_caught_up {
            return destination.put_manifest(&unfinished_path(id), &self.manifest).await;
        }
        destination.put_manifest(&finished_path(id), &self.manifest).await?;
        if !std::mem::replace(&mut self.is_published, true) {
            destination.delete(vec![unfinished_path(id).into()]).await?;
        }
        Ok(())
    }

    /// Ends a single backup at `cut_ms`.
    async fn finish(&mut self, cut_ms: u64) -> anyhow::Result<()> {
        self.shared.progress.hide();
        self.collect(None).await?;
        for keyspace in &mut self.manifest.keyspaces {
            if let Some(dropped_ms) = &mut keyspace.dropped_ms {
                *dropped_ms = cut_ms.min(*dropped_ms);
            }
        }
        if let Some(only) = &self.manifest.only
            && self.copies.is_empty()
        {
            anyhow::bail!("keyspace {only} was dropped during its backup");
        }
        for shard in self.manifest.keyspaces.iter_mut().flat_map(|keyspace| &mut keyspace.shards) {
            if self.copies.get(&shard.id).is_some_and(|copy| copy.ends_after_scan) {
                shard.windows = vec![(cut_ms, cut_ms)];
                shard.is_exact = false;
            }
        }
        self.is_caught_up = true;
        self.shared.files.check_some_ancestors(&self.shared.destination, &self.manifest).await?;
        self.write_manifest().await?;
        self.record().await;
        Ok(())
    }

    /// A failure costs only the metric.
    async fn record(&mut self) {
        let times = self.manifest.keyspaces.iter().filter_map(|keyspace| Some((keyspace.id, keyspace.newest_ms()?)));
        let times = proto::BackupTimes { time_ms: times.collect(), continuous: self.shared.is_continuous };
        self.next_record = Instant::now() + RECORD_INTERVAL;
        let limit = if self.shared.is_continuous { SAVE_INTERVAL } else { self.shared.connections.timeout };
        let cluster = self.shared.connections.cluster();
        if !matches!(timeout(limit, cluster.backups.record(times)).await, Ok(Ok(_))) {
            print_stderr("warning: the backup is stored, but the cluster could not note its time for the metrics");
        }
    }
}

/// A node whose map lags lists no new keyspace, and catches up when it is asked by name. `None` if it was dropped.
async fn unlisted_placement(admin: &Admin, name: &str) -> Result<Option<Placement>, ClientError> {
    match admin.placement(name).await {
        Err(error) if error.failure().is_some_and(|failure| failure.kind == FailureKind::Request) => Ok(None),
        found => found.map(Some),
    }
}

fn encoded_placement(placement: &Placement) -> Base64 {
    let mut options = placement.to_options();
    // After a split, batches may cross shards even with `--split off`. In a new keyspace that takes `manual`.
    if placement.splits > 0 && placement.split == SplitMode::Off {
        options = options.split(SplitMode::Manual);
    }
    Base64(proto::Placement::from(options).encode_to_vec().into())
}

/// The start of a backup that builds on `parent`, without an id.
pub fn continued(parent: &Manifest) -> Manifest {
    let mut manifest = Manifest { id: String::new(), parent: Some(parent.id.clone()), ..parent.clone() };
    manifest.from_ms = parent.keyspaces.iter().filter_map(|it| it.dropped_ms).fold(parent.from_ms, u64::max);
    manifest.keyspaces.retain(|keyspace| keyspace.dropped_ms.is_none());
    for keyspace in &mut manifest.keyspaces {
        keyspace.retired.clear();
        for shard in &mut keyspace.shards {
            *shard = shard.continued();
        }
    }
    manifest
}
