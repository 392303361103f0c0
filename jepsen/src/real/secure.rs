//! `--secure`: the certificates, keys and users of a test cluster, and their rotation during the run.
//!
//! All nodes share the files `ca.pem`, `node.pem`, `node.key`, `cluster.key` and `storage.key` in the run directory.
//!
//! **Invariant.** The cluster key moves on only when every running node has logged the current keys, so no two running
//! nodes are more than one step apart. Only what the nodes' logs confirm is counted.

use super::{
    cluster::{CARTS, CLUSTER_KEY, LIKES, NODE_TIMEOUT, ORDERED, SPREAD, TAGS},
    directory::ProcessIdentity,
    network::Network,
    node::Node,
};
use crate::workload::{
    BOUNDED_CACHE, REDIS_SESSIONS, TYPED, ZONED,
    converted::CONVERTED,
    expiry::{AP_EXPIRY, EXPIRY},
    feed::{AP_FEED, CONSUMED, FEED, HOOKED, INDEXED},
    progress::{AP_PROGRESS, PROGRESS},
    snapshot::{SNAPSHOT_HASH, SNAPSHOT_RANGE},
    txn::{TXN_HASH, TXN_RANGE},
};
use anyhow::{Context, Result, ensure};
use hyper_util::rt::TokioIo;
use kvorum_client::{
    Client, Options, Security,
    auth::{Action, grant},
};
use kvorum_launcher::{
    certificates::{Authority, issue, new_authority},
    config::write_private,
    process::read_log,
};
use kvorum_server_core::cluster_key::{ClusterKey, ClusterKeys};
use parking_lot::Mutex;
use rand::{TryRng as _, rngs::SysRng};
use rcgen::KeyPair;
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{
    net::TcpStream,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_rustls::{
    TlsConnector,
    rustls::{ClientConfig, RootCertStore, crypto::ring, pki_types::PrivatePkcs8KeyDer},
};
use tonic::transport::{Channel, Endpoint, Uri};

/// Nodes read their files once a second.
const STEP_INTERVAL: Duration = Duration::from_secs(1);

/// Includes the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The name of the workloads' user and of its role.
const USER: &str = "workload";

/// Far beyond any clock fault, as is rcgen's default validity of 1975 to 4096.
const TOKEN_TTL: Duration = Duration::from_secs(3_650 * 86_400);

/// A log message of `kvd`, and the field of it that shows what was loaded.
type LogField = (&'static str, &'static str);
const RELOADED_PORT: LogField = ("certificates reloaded", "port=");
const ACCEPTED_KEYS: LogField = ("cluster keys", "accepted=");
const EARLIER_STORAGE_KEYS: LogField = ("encryption at rest is on", "earlier_storage_keys=");

/// The security settings of one test cluster. Dropping it stops the rotation.
pub struct Secure {
    /// An administrator's certificate.
    pub admin: Security,
    /// After [`Secure::enable`], a token that may only read and write the workloads' keyspaces.
    pub workload: Security,
    /// The token of `workload`.
    pub token: String,
    /// For the HTTP and Redis ports; without a certificate.
    pub adapter_tls: TlsConnector,
    /// The configuration sections of every node.
    pub config: String,
    /// The administrator's certificate, for plain gRPC channels.
    tls: TlsConnector,
    rotation: Arc<Mutex<Rotation>>,
    tasks: JoinSet<Result<()>>,
}

impl Secure {
    /// Writes the certificates and the storage key into `directory`, which already holds the cluster key.
    pub fn create(directory: &Path, nodes: &[Node]) -> Result<Self> {
        let authority = new_authority("jepsen CA", KeyPair::generate()?, |_| {})?;
        let (certificate, key) = issue(&authority, "jepsen", Vec::new(), |_| {})?;
        let workload = Security::default().ca_pem(authority.pem());
        let admin = workload.clone().identity_pem(certificate.pem(), key.serialize_pem());

        let admin_key = key.serialize_pem();

        let mut roots = RootCertStore::empty();
        roots.add(authority.der().clone())?;
        #[allow(deprecated, reason = "as in the client library")]
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions()?.with_root_certificates(roots);
        let adapter_tls = TlsConnector::from(Arc::new(builder.clone().with_no_client_auth()));
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        let mut tls = builder.with_client_auth_cert(vec![certificate.der().clone()], key.into())?;
        tls.alpn_protocols = vec![b"h2".to_vec()];

        let addresses = nodes.iter().flat_map(|node| [node.addresses.client, node.addresses.watch]);
        let mut rotation = Rotation {
            directory: directory.to_owned(),
            authority,
            hosts: addresses.map(|address| address.ip().to_string()).collect(),
            cluster_keys: vec![fs::read_to_string(directory.join(CLUSTER_KEY))?],
            steps: 0,
            storage_keys: Vec::new(),
            nodes: BTreeMap::new(),
        };
        rotation.replace("ca.pem", &rotation.authority.pem())?;
        rotation.replace("admin.pem", &certificate.pem())?;
        rotation.replace("admin.key", &admin_key)?;
        rotation.renew_certificate()?;
        rotation.prepend_storage_key()?;
        // With a limit on staleness, a node that restarts in a partition would refuse AP clients and status polls.
        let config = format!(
            "[tls]\ncert_file = \"{at}/node.pem\"\nkey_file = \"{at}/node.key\"\nca_file = \"{at}/ca.pem\"\n\n\
             [auth]\nstale_max = \"0s\"\n\n[audit]\ndata_access = true\n\n\
             [encryption]\nkey_file = \"{at}/storage.key\"\n\n",
            at = directory.display()
        );
        let tls = TlsConnector::from(Arc::new(tls));
        let rotation = Arc::new(Mutex::new(rotation));
        Ok(Secure { admin, workload, token: String::new(), adapter_tls, config, tls, rotation, tasks: JoinSet::new() })
    }

    /// An administrator's channel to a client port, which connects when it is used.
    pub fn channel(&self, address: SocketAddr) -> Result<Channel> {
        let tls = self.tls.clone();
        let connect = tower::service_fn(move |_: Uri| {
            let tls = tls.clone();
            let handshake = Box::pin(async move {
                let socket = TcpStream::connect(address).await?;
                socket.set_nodelay(true)?;
                tls.connect(address.ip().into(), socket).await
            });
            async move { io::Result::Ok(TokioIo::new(timeout(CONNECT_TIMEOUT, handshake).await??)) }
        });
        Ok(Endpoint::from_shared(format!("http://{address}"))?.connect_with_connector_lazy(connect))
    }

    /// As [`Node::start`]. The cluster key and the certificate stay as they are until the node has read them.
    pub fn start_node(&self, node: &mut Node, network: &dyn Network, kvd: &Path) -> Result<Option<ProcessIdentity>> {
        let mut rotation = self.rotation.lock();
        let log = node.log();
        let log_bytes = fs::metadata(&log).map_or(0, |found| found.len() as usize);
        let process = node.start(network, kvd)?;
        rotation.nodes.insert(node.number, NodeStart { process, log, log_bytes });
        Ok(process)
    }

    /// Switches access control on, creates the workloads' token, and starts the rotation.
    pub async fn enable(&mut self, endpoints: Vec<String>) -> Result<()> {
        let options = Options { timeout: NODE_TIMEOUT, ..Options::default() };
        let client = Client::new_secure(endpoints, options, self.admin.clone())?;
        let auth = client.auth().with_timeout(NODE_TIMEOUT);
        let keyspaces = [
            ORDERED,
            SPREAD,
            CARTS,
            TAGS,
            LIKES,
            FEED,
            AP_FEED,
            INDEXED,
            CONSUMED,
            HOOKED,
            TXN_RANGE,
            TXN_HASH,
            SNAPSHOT_RANGE,
            SNAPSHOT_HASH,
            PROGRESS,
            AP_PROGRESS,
            EXPIRY,
            AP_EXPIRY,
            BOUNDED_CACHE,
            REDIS_SESSIONS,
            CONVERTED,
            TYPED,
            ZONED,
        ];
        let grants = keyspaces.map(|name| [grant(Action::Read, name, ""), grant(Action::Write, name, "")]).concat();
        auth.enable().await?;
        auth.add_role(USER).await?;
        auth.grant(USER, grants).await?;
        auth.add_user(USER, &[USER], None).await?;
        let token = auth.create_token(Some(USER), TOKEN_TTL, Vec::new()).await?;
        let is_unrestricted = auth.can_i(Some(USER), grant(Action::Read, "", "")).await?;
        ensure!(!is_unrestricted, "the user {USER} may read the whole cluster");
        self.token.clone_from(&token.secret);
        self.workload = self.workload.clone().token(token.secret);
        self.tasks.spawn(rotate(self.rotation.clone()));
        Ok(())
    }

    /// What the nodes have loaded so far.
    ///
    /// # Errors
    /// The rotation has stopped, because a file could not be written.
    pub fn rotations(&mut self) -> Result<Rotations> {
        if let Some(ended) = self.tasks.try_join_next() {
            ended?.context("the rotation of certificates and keys failed")?;
        }
        let logs: Vec<String> = self.rotation.lock().nodes.values().map(|node| read_log(&node.log, 0)).collect();
        Ok(Rotations::of(&logs))
    }
}

async fn rotate(rotation: Arc<Mutex<Rotation>>) -> Result<()> {
    loop {
        rotation.lock().step()?;
        sleep(STEP_INTERVAL).await;
    }
}

/// The latest start of a node.
struct NodeStart {
    process: Option<ProcessIdentity>,
    log: PathBuf,
    /// Length of the log before it.
    log_bytes: usize,
}

impl NodeStart {
    /// Whether `value` is the last that this process has logged.
    fn has_loaded(&self, field: LogField, value: &str) -> bool {
        logged(&read_log(&self.log, self.log_bytes), field).last().is_some_and(|last| *last == value)
    }
}

/// The contents of the shared files, and the nodes that read them.
struct Rotation {
    directory: PathBuf,
    authority: Authority,
    /// Every address at which a client port is reached.
    hosts: BTreeSet<String>,
    /// The lines of the file.
    cluster_keys: Vec<String>,
    /// Changes of that file so far; a rotation has three.
    steps: u64,
    /// The lines of the file. None is dropped, since any node may be down for long.
    storage_keys: Vec<String>,
    nodes: BTreeMap<u64, NodeStart>,
}

impl Rotation {
    fn step(&mut self) -> Result<()> {
        let earlier = (self.storage_keys.len() - 1).to_string();
        if self.nodes.values().any(|node| node.has_loaded(EARLIER_STORAGE_KEYS, &earlier)) {
            self.prepend_storage_key()?;
        }
        let keys = ClusterKeys::read(&self.directory.join(CLUSTER_KEY))?.accepted();
        let accepted = keys.iter().map(ClusterKey::fingerprint).collect::<Vec<_>>().join(",");
        let is_behind = |node: &NodeStart| {
            node.process.is_some_and(|process| process.is_alive()) && !node.has_loaded(ACCEPTED_KEYS, &accepted)
        };
        if self.nodes.values().any(is_behind) {
            return Ok(());
        }
        match self.steps % 3 {
            0 => {
                // No node is starting now, so none can exit over a key that does not match the certificate.
                self.renew_certificate()?;
                self.cluster_keys.push(new_key()?);
            }
            1 => self.cluster_keys.reverse(),
            _ => self.cluster_keys.truncate(1),
        }
        self.steps += 1;
        self.replace(CLUSTER_KEY, &self.cluster_keys.concat())
    }

    fn renew_certificate(&self) -> Result<()> {
        let (certificate, key) = issue(&self.authority, "node", self.hosts.iter().cloned().collect(), |_| {})?;
        self.replace("node.key", &key.serialize_pem())?;
        self.replace("node.pem", &certificate.pem())
    }

    fn prepend_storage_key(&mut self) -> Result<()> {
        self.storage_keys.insert(0, new_key()?);
        self.replace("storage.key", &self.storage_keys.concat())
    }

    /// Replaces a file by rename, so that a node never reads a part of it.
    fn replace(&self, name: &str, text: &str) -> Result<()> {
        let file = self.directory.join(name);
        let fresh = self.directory.join(format!("{name}.new"));
        write_private(&fresh, text).and_then(|()| fs::rename(&fresh, &file)).with_context(|| file.display().to_string())
    }
}

/// A line of a key file.
fn new_key() -> Result<String> {
    let mut key = [0_u8; 32];
    SysRng.try_fill_bytes(&mut key)?;
    Ok(key.map(|byte| format!("{byte:02x}")).concat() + "\n")
}

/// The values of a field in a node's log, oldest first.
fn logged(log: &str, (message, field): LogField) -> Vec<&str> {
    let lines = log.lines().filter(|line| line.contains(message));
    lines.filter_map(|line| line.split(' ').find_map(|word| word.strip_prefix(field))).collect()
}

/// The rotations that nodes have loaded, summed over the nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Rotations {
    /// Certificates of the client port that were reloaded without a restart.
    pub certificates: usize,
    /// Cluster keys that replaced the previous one entirely.
    pub cluster_keys: usize,
    /// Restarts under another storage key.
    pub storage_keys: usize,
}

impl Rotations {
    fn of(logs: &[String]) -> Self {
        let changes = |values: &[&str]| values.windows(2).filter(|pair| pair[0] != pair[1]).count();
        let mut all = Rotations::default();
        for log in logs {
            let mut sole_keys = logged(log, ACCEPTED_KEYS);
            sole_keys.retain(|keys| !keys.contains(','));
            all.certificates += logged(log, RELOADED_PORT).iter().filter(|port| port.contains("client")).count();
            all.cluster_keys += changes(&sole_keys);
            all.storage_keys += changes(&logged(log, EARLIER_STORAGE_KEYS));
        }
        all
    }

    /// Whether each kind was rotated at least once.
    #[must_use]
    pub fn has_every_kind(&self) -> bool {
        self.certificates > 0 && self.cluster_keys > 0 && self.storage_keys > 0
    }
}

impl fmt::Display for Rotations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Rotations { certificates, cluster_keys, storage_keys } = self;
        write!(
            f,
            "nodes loaded {certificates} new certificates, {cluster_keys} cluster keys, {storage_keys} storage keys"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_with_the_same_keys_and_unfinished_rotation_do_not_count() {
        let start = |earlier: u32, keys: &str| {
            format!("encryption at rest is on earlier_storage_keys={earlier}\ncluster keys accepted={keys} file=f\n")
        };
        let mut log = [start(0, "a"), start(0, "a"), start(0, "a,b"), start(0, "b,a")].concat();
        log.push_str("certificates reloaded port=\"peer\"\n");
        assert_eq!(Rotations::of(std::slice::from_ref(&log)), Rotations::default());
        log.push_str(&start(2, "b"));
        assert!(!Rotations::of(std::slice::from_ref(&log)).has_every_kind());
        log.push_str("certificates reloaded port=\"client\"\n");
        assert_eq!(Rotations::of(&[log.clone(), log]), Rotations { certificates: 2, cluster_keys: 2, storage_keys: 2 });
    }
}
