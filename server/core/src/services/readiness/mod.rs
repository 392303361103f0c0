//! Readiness: whether this node should get requests, for `/readyz`, gRPC health and Redis `PING`.
//! `docs/operations/monitoring.md` states the rule.
//!
//! **Invariant.** Only a fault of this node makes it unready. A shard that fails on all its nodes does not, because
//! every node would leave the balancer together. Nothing here runs on the path of a read or a write.

mod catch_up;
mod lag;
mod survey;

use crate::{frontend::Frontend, tls::ClientTls};
use catch_up::CatchUp;
use kvorum_api::Mode;
use kvorum_consensus::{metadata::ClusterMap, node::NodeStatus};
use kvorum_storage::Journal;
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

/// How often the node checks whether it was paused or is cut off.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// After a longer pause the others have gone on without this node.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// A disk that takes longer for one sync hangs. Load does not cause that.
const SYNC_TIME_MAX: Duration = Duration::from_secs(10);

/// Another cluster repeats its claim on this node's address sooner than this.
const CONTEST_SHOWN_FOR: Duration = Duration::from_secs(10);

const COMPARING: &str = "catching_up: comparing its replicas with the other nodes'";
const DRAINING: &str = "draining: the process is stopping";

/// Why a node is not ready, for the clients of each mode. Empty = ready.
#[derive(Clone, Debug, Default)]
pub struct Reasons {
    /// This is the node's readiness wherever no mode is named.
    pub cp: Vec<String>,
    pub ap: Vec<String>,
}

impl Reasons {
    #[must_use]
    pub fn of(&self, mode: Mode) -> &[String] {
        match mode {
            Mode::Cp => &self.cp,
            Mode::Ap => &self.ap,
        }
    }

    fn for_all(why: Vec<String>) -> Self {
        Reasons { cp: why.clone(), ap: why }
    }
}

/// The readiness of one node.
pub struct Readiness {
    frontend: Arc<Frontend>,
    journal: Arc<dyn Journal>,
    tls: Option<Arc<ClientTls>>,
    state: Mutex<CatchUpState>,
    /// The result of the last check. Subscribers are notified only when the answer changes between yes and no.
    latest: watch::Sender<Reasons>,
    is_stopping: AtomicBool,
    /// The last claim of another cluster on this node's address, and when it came.
    contest: Mutex<Option<(String, Instant)>>,
}

struct CatchUpState {
    /// What the node still lacks; empty once it has caught up.
    lags: Vec<String>,
    /// Whether no catch-up has ended yet. AP clients are served during later ones, as during the partition.
    is_first: bool,
    was_disk_full: bool,
    last_tick: Instant,
}

impl Readiness {
    /// Starts as not ready. [`Readiness::follow_catch_up`] must run.
    #[must_use]
    pub fn new(frontend: Arc<Frontend>, journal: Arc<dyn Journal>, tls: Option<Arc<ClientTls>>) -> Arc<Self> {
        let lags = vec![COMPARING.to_owned()];
        Arc::new(Readiness {
            frontend,
            journal,
            tls,
            is_stopping: AtomicBool::new(false),
            contest: Mutex::new(None),
            latest: watch::Sender::new(Reasons::for_all(lags.clone())),
            state: Mutex::new(CatchUpState { lags, is_first: true, was_disk_full: false, last_tick: Instant::now() }),
        })
    }

    /// Judges the node by its current status. The result is kept for those who cannot afford a check.
    pub fn check(&self, status: &NodeStatus) -> Reasons {
        let table = self.frontend.router.table();
        let mut reasons = Reasons::for_all(self.faults(status, &table.map));
        let degraded = |kind: &str| status.degraded.iter().find(|why| why.starts_with(kind)).cloned();
        match degraded("cut_off") {
            Some(why) => {
                // Such replicas refuse all requests until their peers have repaired them.
                let replicas = self.frontend.node.replicas().ap_replicas();
                if !replicas.is_empty() && replicas.iter().all(|replica| replica.needs_repair()) {
                    reasons.ap.push(format!("{why}, and its AP replicas need repair after a crash"));
                }
                reasons.cp.push(why);
            }
            None => self.add_lags(&mut reasons),
        }
        reasons.cp.extend(degraded("clock_unconfirmed"));
        for replica in status.replicas.iter().filter(|replica| replica.state.is_installing) {
            // A replica that is being moved here serves nothing yet.
            let rows = table.map.replicas_of(replica.shard);
            let is_member = rows.iter().any(|row| row.replica == replica.replica && row.is_member());
            if is_member && table.map.drop_of(replica.shard).is_none() {
                reasons.cp.push(format!("shard {}: installing a snapshot", replica.shard));
            }
        }
        self.latest.send_if_modified(|latest| {
            let before = std::mem::replace(latest, reasons.clone());
            before.cp.is_empty() != latest.cp.is_empty() || before.ap.is_empty() != latest.ap.is_empty()
        });
        if self.is_stopping.load(Ordering::Relaxed) && !self.frontend.is_draining() {
            reasons.cp.push(DRAINING.to_owned());
            reasons.ap.push(DRAINING.to_owned());
        }
        reasons
    }

    /// Fails the probes from now on. Clients that are connected are still served, and see no change.
    pub fn announce_stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// The answer of the last check.
    #[must_use]
    pub fn was_ready(&self, mode: Mode) -> bool {
        self.latest.borrow().of(mode).is_empty()
    }

    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Reasons> {
        self.latest.subscribe()
    }

    /// A node that starts with an empty directory joins under a new id. Until the member that had its address is
    /// forgotten, that member's shards have a replica less, although every machine is up.
    #[must_use]
    pub fn unfinished_replacement(&self) -> Option<String> {
        let map = self.frontend.node.map();
        let me = map.nodes.get(&self.frontend.id)?;
        let mut predecessors = map.nodes.values().filter(|row| row.node != me.node && row.peer == me.peer);
        let old = predecessors.find(|row| map.holders().contains(&row.node))?.node;
        Some(format!(
            "replacing: node {old} had this address, and its replicas are lost: run `kvctl node forget {old}`"
        ))
    }

    /// Notes that another cluster claims this node's address. The node stays ready, since that one may be stale.
    pub fn report_contest(&self, what: String) {
        if self.contest().is_none() {
            tracing::warn!(%what, "another cluster claims this node's address: see `kvctl doctor`");
        }
        *self.contest.lock() = Some((what, Instant::now()));
    }

    /// What another cluster claims at present.
    #[must_use]
    pub fn contest(&self) -> Option<String> {
        self.contest.lock().clone().filter(|(_, at)| at.elapsed() < CONTEST_SHOWN_FOR).map(|(what, _)| what)
    }

    /// Why clients refuse this node's certificate. Other nodes still forward their requests, so the node stays ready.
    #[must_use]
    pub fn certificate_faults(&self) -> Vec<String> {
        self.tls.iter().flat_map(|tls| tls.faults()).collect()
    }

    /// What keeps the node from serving any keyspace.
    fn faults(&self, status: &NodeStatus, map: &ClusterMap) -> Vec<String> {
        let frontend = &self.frontend;
        let mut faults = Vec::new();
        if frontend.is_draining() {
            faults.push(DRAINING.to_owned());
        }
        faults.extend(status.refused.clone());
        if frontend.access.is_stale() {
            faults.push("its users and roles are not confirmed by the metadata group".to_owned());
        }
        let is_fault = |why: &&String| why.starts_with("poisoned") || why.starts_with("clock_suspect");
        faults.extend(status.degraded.iter().filter(is_fault).cloned());
        if !status.degraded.iter().any(|why| why.starts_with("clock_")) {
            faults.extend(frontend.node.time_doubt());
        }
        let syncing = Duration::from_micros(self.journal.status().sync_pending_us);
        if syncing > SYNC_TIME_MAX {
            faults.push(format!("sync_overdue: the journal has been syncing for {} s", syncing.as_secs()));
        }
        let now_s = (frontend.access.now_ms() / 1_000) as i64;
        if self.tls.as_ref().is_some_and(|tls| tls.expires_s() < now_s) {
            faults.push("the certificate in tls.cert_file has expired, so clients cannot connect".to_owned());
        }
        if !map.is_bootstrapped() {
            faults.push("the cluster is not bootstrapped yet: its map is not known".to_owned());
        } else if frontend.node.metadata().has_unannounced_zone() {
            // A keyspace that is created once all nodes are ready must find every zone.
            faults.push("its zone is not in the cluster map yet".to_owned());
        }
        faults.extend(frontend.node.metadata().minimum_version_wait().map(|why| format!("upgrading: {why}")));
        faults
    }

    fn add_lags(&self, reasons: &mut Reasons) {
        let state = self.state.lock();
        if state.is_first {
            reasons.ap.extend_from_slice(&state.lags);
        }
        reasons.cp.extend_from_slice(&state.lags);
        // After a pause, a probe may be answered before the next tick notices it.
        if state.lags.is_empty() && state.last_tick.elapsed() > PAUSE_MAX {
            reasons.cp.push(COMPARING.to_owned());
        }
    }

    /// Follows the catch-up after the start, and again after each pause, partition or full disk. Never returns.
    pub async fn follow_catch_up(self: Arc<Self>) {
        loop {
            tokio::select! {
                biased;
                () = self.wait_for_interruption() => {}
                () = Box::pin(self.catch_up()) => self.wait_for_interruption().await,
            }
            while self.is_interrupted().await {}
        }
    }

    async fn catch_up(&self) {
        while !self.frontend.router.table().map.is_bootstrapped() {
            sleep(catch_up::ROUND_INTERVAL_MIN).await;
        }
        let mut catch_up = CatchUp::new(self.frontend.clone());
        loop {
            let lags = catch_up.round().await;
            if !lags.is_empty() {
                self.state.lock().lags = lags;
            } else if self.frontend.node.cut_off_reason().is_none() {
                {
                    let mut state = self.state.lock();
                    state.lags.clear();
                    state.is_first = false;
                }
                tracing::info!(after_ms = catch_up.elapsed().as_millis() as u64, "caught up with the other nodes");
                self.check(&self.frontend.node.status());
                return;
            }
            sleep(catch_up.round_interval()).await;
        }
    }

    async fn wait_for_interruption(&self) {
        while !self.is_interrupted().await {}
    }

    /// Waits for one tick. If the node is cut off, was paused, or has free space again, it counts as behind.
    async fn is_interrupted(&self) -> bool {
        sleep(TICK_INTERVAL).await;
        let is_cut_off = self.frontend.node.cut_off_reason().is_some();
        let is_disk_full = self.frontend.node.is_disk_full();
        let mut state = self.state.lock();
        let has_space_again = state.was_disk_full && !is_disk_full;
        let is_interrupted = is_cut_off || has_space_again || state.last_tick.elapsed() > PAUSE_MAX;
        state.was_disk_full = is_disk_full;
        state.last_tick = Instant::now();
        if is_interrupted {
            state.lags = vec![COMPARING.to_owned()];
        }
        is_interrupted
    }
}
