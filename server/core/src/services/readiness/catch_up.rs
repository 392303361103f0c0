//! One catch-up: checks the map and each local replica, round by round, until all have what this node missed.
//!
//! Raft and anti-entropy bring the data. This only watches them, and wakes a hibernated shard whose replica lags.
//!
//! **Invariant.** What has caught up once is not checked again, so that writes which keep arriving cannot prolong it.

use super::{
    lag::{CpProgress, Lag, LogState, StallTimer},
    survey::Survey,
};
use crate::frontend::Frontend;
use futures::{StreamExt as _, stream};
use kvorum_api::{Mode, NodeId, ShardId, VersionVector};
use kvorum_consensus::{
    Replicator as _,
    ap::ApReplica,
    metadata::{ClusterMap, METADATA_SHARD, ReplicaRow, ShardStage},
    net::{handshake::majority, liveness::SILENCE_MAX},
    replicator::Role,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// Rounds and surveys become rarer the longer the catch-up takes.
pub const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(20);
const ROUND_INTERVAL_MAX: Duration = Duration::from_millis(500);
const SURVEY_INTERVAL_MAX: Duration = Duration::from_secs(5);

const WAKE_INTERVAL: Duration = Duration::from_secs(2);
const WAKES_PER_ROUND_MAX: usize = 64;

const VECTOR_TIMEOUT: Duration = Duration::from_secs(3);
const VECTOR_CALLS_MAX: usize = 64;

const LAGS_SHOWN_MAX: usize = 10;

/// Something that has to catch up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Map,
    Shard(ShardId),
}

/// The state of a subject that is being waited for.
struct Wait {
    stall: StallTimer,
    woken_at: Option<Instant>,
    /// For an AP shard: what each live peer had when it was first asked.
    vectors: BTreeMap<NodeId, VersionVector>,
}

pub struct CatchUp {
    frontend: Arc<Frontend>,
    began: Instant,
    survey: Survey,
    next_survey: Instant,
    waits: BTreeMap<Subject, Wait>,
    done: BTreeSet<Subject>,
    wakes_left: usize,
}

impl CatchUp {
    pub fn new(frontend: Arc<Frontend>) -> Self {
        let now = Instant::now();
        CatchUp {
            frontend,
            began: now,
            survey: Survey::default(),
            next_survey: now,
            waits: BTreeMap::new(),
            done: BTreeSet::new(),
            wakes_left: 0,
        }
    }

    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    pub fn round_interval(&self) -> Duration {
        (self.elapsed() / 20).clamp(ROUND_INTERVAL_MIN, ROUND_INTERVAL_MAX)
    }

    /// Returns what still lags, as lines for a person. Empty = caught up.
    pub async fn round(&mut self) -> Vec<String> {
        if Instant::now() >= self.next_survey {
            let table = self.frontend.router.table();
            self.survey = Survey::take(&self.frontend, &table).await;
            self.next_survey = Instant::now() + (self.elapsed() / 4).min(SURVEY_INTERVAL_MAX);
        }
        let map = self.frontend.router.table().map.clone();
        let subjects = self.open_subjects(&map);
        self.fetch_vectors(&map, &subjects).await;
        self.wakes_left = WAKES_PER_ROUND_MAX;
        let mut lines = Vec::new();
        for subject in subjects {
            match self.check(&map, subject) {
                Some(why) => lines.push(format!("catching_up: {}: {why}", name_of(&map, subject))),
                None => {
                    self.waits.remove(&subject);
                    self.done.insert(subject);
                }
            }
        }
        if lines.len() > LAGS_SHOWN_MAX {
            let more = lines.len() - LAGS_SHOWN_MAX;
            lines.truncate(LAGS_SHOWN_MAX);
            lines.push(format!("catching_up: and {more} more"));
        }
        lines
    }

    /// Taken from the map in each round, because a newer map may place other replicas here.
    fn open_subjects(&self, map: &ClusterMap) -> Vec<Subject> {
        let mut subjects = vec![Subject::Map];
        // The children of a split have no replicas until their parent is sealed.
        let started = map.shards.values().filter(|row| row.stage != ShardStage::Pending);
        for shard in std::iter::once(METADATA_SHARD).chain(started.map(|row| row.shard)) {
            let is_local = members(map, shard).iter().any(|row| row.node == self.frontend.id);
            if is_local && map.drop_of(shard).is_none() {
                subjects.push(Subject::Shard(shard));
            }
        }
        subjects.retain(|subject| !self.done.contains(subject));
        subjects
    }

    /// Why the node still waits for `subject`, if it does.
    fn check(&mut self, map: &ClusterMap, subject: Subject) -> Option<String> {
        let lag = match subject {
            Subject::Map => self.map_lag(map)?,
            Subject::Shard(shard) => match map.mode_of(shard) {
                Mode::Cp => self.cp_lag(shard, &members(map, shard))?,
                Mode::Ap => self.ap_lag(shard, &members(map, shard))?,
            },
        };
        if self.wait_of(subject).stall.has_expired(&lag, Instant::now()) {
            tracing::warn!(
                what = %name_of(map, subject), why = %lag.why,
                "readiness no longer waits for this: it makes no progress, and no ready node is ahead"
            );
            return None;
        }
        Some(lag.why)
    }

    fn wait_of(&mut self, subject: Subject) -> &mut Wait {
        let new = || Wait { stall: StallTimer::new(Instant::now()), woken_at: None, vectors: BTreeMap::new() };
        self.waits.entry(subject).or_insert_with(new)
    }

    /// When a partition ends, the peers are heard one after the other, so none counts as down at first.
    fn is_down(&self, node: NodeId) -> bool {
        self.elapsed() > SILENCE_MAX && self.frontend.node.liveness().is_lost(node)
    }

    fn has_majority(&self, members: &[ReplicaRow]) -> bool {
        members.iter().filter(|row| !self.is_down(row.node)).count() >= majority(members.len())
    }

    fn map_lag(&self, map: &ClusterMap) -> Option<Lag> {
        let ahead = self.survey.nodes_with_map_after(map.revision);
        if let Some(node) = ahead.first() {
            let is_served_elsewhere = ahead.iter().any(|node| self.survey.is_ready(*node));
            return Some(Lag { why: format!("node {node} has a newer one"), is_served_elsewhere });
        }
        let members = members(map, METADATA_SHARD);
        let compared = members.iter().filter(|row| row.node == self.frontend.id || self.survey.has_answered(row.node));
        if compared.count() >= majority(members.len()) || !self.has_majority(&members) {
            return None;
        }
        let why = "too few nodes have answered on their client ports to confirm it".to_owned();
        Some(Lag { why, is_served_elsewhere: false })
    }

    fn cp_lag(&mut self, shard: ShardId, members: &[ReplicaRow]) -> Option<Lag> {
        if !self.has_majority(members) {
            return None;
        }
        let Some(replica) = self.frontend.node.replica(shard) else {
            return Some(self.lag_behind_any(members, "its replica is not open yet"));
        };
        let elapsed = self.elapsed();
        let status = replica.status();
        let applied = status.state.applied.position.map_or(0, |position| position.index);
        let progress = CpProgress {
            local: LogState { applied, last: status.last_log_index, is_hibernated: status.role == Role::Closed },
            staleness: status.staleness,
            peers: members.iter().filter_map(|row| self.survey.log_of(row)).collect(),
            members: members.len(),
            elapsed,
        };
        let lag = progress.lag()?;
        let is_unattended = progress.local.is_hibernated || status.leader.is_none();
        let may_wake = is_unattended && progress.needs_wake() && self.wakes_left > 0;
        let wait = self.wait_of(Subject::Shard(shard));
        wait.stall.record_applied(applied, Instant::now());
        if may_wake && wait.woken_at.is_none_or(|woken_at| woken_at.elapsed() >= WAKE_INTERVAL) {
            wait.woken_at = Some(Instant::now());
            self.wakes_left -= 1;
            replica.wake_group();
        }
        Some(lag)
    }

    fn ap_lag(&self, shard: ShardId, members: &[ReplicaRow]) -> Option<Lag> {
        let Some(replica) = self.frontend.node.replicas().ap_replica(shard) else {
            return Some(self.lag_behind_any(members, "its replica is not open yet"));
        };
        // That repair ends only when every peer has done its part.
        if replica.needs_repair() && !members.iter().any(|row| self.is_down(row.node)) {
            return Some(self.lag_behind_any(members, "is being repaired, because a crash may have lost writes"));
        }
        let own = replica.shard().vector();
        let wait = self.waits.get(&Subject::Shard(shard));
        let mut lags = Vec::new();
        for node in members.iter().map(|row| row.node) {
            if node == self.frontend.id || self.is_down(node) {
                continue;
            }
            match wait.and_then(|wait| wait.vectors.get(&node)) {
                Some(theirs) if own.covers(theirs) => {}
                Some(_) => {
                    let why = format!("lacks writes that node {node} has");
                    lags.push(Lag { why, is_served_elsewhere: self.survey.is_ready(node) });
                }
                None => lags.push(Lag { why: format!("node {node} has not answered"), is_served_elsewhere: false }),
            }
        }
        lags.into_iter().max_by_key(|lag| lag.is_served_elsewhere)
    }

    /// A lag behind every member that serves.
    fn lag_behind_any(&self, members: &[ReplicaRow], why: &str) -> Lag {
        Lag { why: why.to_owned(), is_served_elsewhere: members.iter().any(|row| self.survey.is_serving(row)) }
    }

    /// Asks the live peers of the AP replicas for their version vectors, once each.
    async fn fetch_vectors(&mut self, map: &ClusterMap, subjects: &[Subject]) {
        let frontend = self.frontend.clone();
        let mut calls = Vec::new();
        for subject in subjects {
            let Subject::Shard(shard) = *subject else { continue };
            let Some(replica) = frontend.node.replicas().ap_replica(shard) else { continue };
            let vectors = &mut self.wait_of(*subject).vectors;
            for row in members(map, shard) {
                if !frontend.node.liveness().is_alive(row.node) {
                    // It may return without its unsynced writes, which could then never arrive here.
                    vectors.remove(&row.node);
                } else if row.node != frontend.id && !vectors.contains_key(&row.node) {
                    calls.push(fetch_vector(replica.clone(), row));
                }
            }
        }
        let mut answers = stream::iter(calls).buffer_unordered(VECTOR_CALLS_MAX);
        while let Some(answer) = answers.next().await {
            if let Some((shard, node, vector)) = answer {
                self.wait_of(Subject::Shard(shard)).vectors.insert(node, vector);
            }
        }
    }
}

async fn fetch_vector(replica: Arc<ApReplica>, peer: ReplicaRow) -> Option<(ShardId, NodeId, VersionVector)> {
    let vector = timeout(VECTOR_TIMEOUT, replica.vector_of(&peer)).await.ok()??;
    Some((replica.shard_id(), peer.node, vector))
}

/// A replica that is being moved to a node is not a member yet.
fn members(map: &ClusterMap, shard: ShardId) -> Vec<ReplicaRow> {
    map.replicas_of(shard).iter().copied().filter(ReplicaRow::is_member).collect()
}

fn name_of(map: &ClusterMap, subject: Subject) -> String {
    let Subject::Shard(shard) = subject else { return "the cluster map".to_owned() };
    match map.shards.get(&shard).and_then(|row| map.keyspaces.get(&row.keyspace)) {
        Some(keyspace) => format!("shard {shard} of {}", keyspace.name),
        None => "the metadata shard".to_owned(),
    }
}
