//! The connections of `backup create` to the cluster: renews their credentials, and spreads the shards' streams over
//! as many as the nodes' limit needs.

use super::Cluster;
use crate::{
    args::Globals,
    contexts::{Context, Contexts},
    credentials::Source,
    exit::print_stderr,
};
use kvorum_api::proto;
use kvorum_client::ClientError;
use parking_lot::Mutex;
use std::{collections::BTreeMap, fs, sync::Arc, time::Duration};
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3;

/// Streams on one connection, unless a node allows fewer. HTTP/2 asks proxies to allow this many.
const STREAMS_MAX: usize = 100;

/// How long a node that has let a stream wait is tried last.
const AVOID_FOR: Duration = Duration::from_secs(60);

pub struct Connections {
    /// How long a shard may be unavailable.
    pub timeout: Duration,
    request_timeout: Duration,
    source: Option<Source>,
    state: Mutex<State>,
}

struct State {
    cluster: Arc<Cluster>,
    /// Of the context and the files that were last read.
    digest: Option<u128>,
    /// How often the credentials were replaced.
    renewals: u64,
    streams_max: usize,
    /// For each node, its connections. Each stream holds a reference to its own.
    streams: BTreeMap<String, Vec<Arc<usize>>>,
    stalled_at: BTreeMap<String, Instant>,
}

impl Connections {
    pub fn new(globals: &Globals, timeout: Duration) -> anyhow::Result<Self> {
        let source = globals.source.clone();
        let state = State {
            cluster: Arc::new(Cluster::new(globals, timeout)?),
            digest: source.as_ref().and_then(|source| digest(&choose(source).ok()?)),
            renewals: 0,
            streams_max: STREAMS_MAX,
            streams: BTreeMap::new(),
            stalled_at: BTreeMap::new(),
        };
        let request_timeout = globals.timeout.unwrap_or(super::REQUEST_TIMEOUT_DEFAULT);
        Ok(Connections { timeout, request_timeout, source, state: Mutex::new(state) })
    }

    pub fn cluster(&self) -> Arc<Cluster> {
        self.state.lock().cluster.clone()
    }

    pub fn renewals(&self) -> u64 {
        self.state.lock().renewals
    }

    /// Loads the context and the credentials again if they have changed. Open streams keep theirs. Files that cannot be
    /// used, as in the middle of a renewal, leave the old ones in use.
    pub fn renew(&self) {
        let Some(context) = self.source.as_ref().and_then(|source| choose(source).ok()) else { return };
        let mut state = self.state.lock();
        let digest = digest(&context);
        if digest.is_none() || digest == state.digest {
            return;
        }
        state.digest = digest;
        match self.load(context, &mut state) {
            Ok(()) => state.renewals += 1,
            Err(error) => print_stderr(&format!("warning: the changed credentials are not used: {error:#}")),
        }
    }

    fn load(&self, context: Context, state: &mut State) -> anyhow::Result<()> {
        let security = context.credentials.load()?;
        if context.endpoints == state.cluster.endpoints {
            // The client keeps the nodes that it has discovered.
            state.cluster.client.set_security(security)?;
        } else {
            let cluster = Cluster::connect(context.endpoints, security, self.request_timeout, self.timeout)?;
            state.cluster = Arc::new(cluster);
        }
        Ok(())
    }

    /// Renews the credentials first. A backup reads the catalog every few seconds.
    pub async fn catalog(&self) -> Result<proto::BackupCatalog, ClientError> {
        self.renew();
        self.cluster().backups.catalog().await
    }

    /// Adopts the nodes' limit of streams, and returns whether any of them encrypts at rest.
    pub async fn read_settings(&self) -> anyhow::Result<bool> {
        let nodes = Box::pin(self.samples()).await?;
        anyhow::ensure!(nodes.iter().any(|node| !node.settings.is_empty()), "no node has reported its settings");
        let limit =
            |node: &proto::NodeSample| node.settings.get("limits.streams_per_connection_max")?.parse::<usize>().ok();
        self.state.lock().streams_max = nodes.iter().filter_map(limit).fold(STREAMS_MAX, usize::min);
        let mut settings = nodes.iter().flat_map(|node| &node.settings);
        let keys = ["encryption.key_file", "encryption.key_command"];
        Ok(settings.any(|(key, value)| keys.contains(&key.as_str()) && !value.is_empty()))
    }

    /// One frozen node makes a sample of the cluster outlast a short timeout, so the endpoints are then asked alone.
    async fn samples(&self) -> Result<Vec<proto::NodeSample>, ClientError> {
        let cluster = self.cluster();
        let admin = cluster.client.admin();
        let error = match admin.sample(true).await {
            Ok(sample) => return Ok(sample.nodes),
            Err(error) => error,
        };
        let mut nodes = Vec::new();
        for endpoint in &cluster.endpoints {
            if let Ok(node) = cluster.client.sample_node(endpoint, true, self.request_timeout).await {
                nodes.push(node);
            }
        }
        if nodes.is_empty() { Err(error) } else { Ok(nodes) }
    }

    /// The number of a connection to the node that has room for a stream. The room is taken until this is dropped.
    pub fn reserve_stream(&self, node: &str) -> Arc<usize> {
        let mut state = self.state.lock();
        let streams_max = state.streams_max;
        let connections = state.streams.entry(node.to_owned()).or_default();
        if let Some(number) = connections.iter().find(|number| Arc::strong_count(number) <= streams_max) {
            return number.clone();
        }
        let number = Arc::new(connections.len());
        connections.push(number.clone());
        number
    }

    /// The nodes to try for a shard. Without the order, each of hundreds of shards would wait for a node that hangs.
    pub fn nodes_for(&self, shard: &proto::Shard) -> Vec<String> {
        let state = self.state.lock();
        let mut nodes = state.cluster.nodes_for(shard, false);
        nodes.sort_by_cached_key(|node| state.stalled_at.get(node).is_some_and(|at| at.elapsed() < AVOID_FOR));
        nodes
    }

    pub fn note_stall(&self, node: &str) {
        self.state.lock().stalled_at.insert(node.to_owned(), Instant::now());
    }
}

fn choose(source: &Source) -> anyhow::Result<Context> {
    source.choose(&Contexts::load()?)
}

/// `None` if a file cannot be read, or is a pipe, which gives its content only once.
fn digest(context: &Context) -> Option<u128> {
    let mut hasher = Xxh3::new();
    hasher.update(&serde_json::to_vec(context).ok()?);
    let named = &context.credentials;
    let paths = [&named.cacert, &named.cert, &named.key_file, &named.token_file, &named.password_file];
    for path in paths.into_iter().flatten() {
        if !path.is_file() {
            return None;
        }
        hasher.update(&fs::read(path).ok()?);
    }
    Some(hasher.digest128())
}
