//! The start of an empty node without `cluster.peers` or `--join`, which would found a cluster with no node asked.
//!
//! **Invariant.** Nothing is written to the data directory unless the node joins a cluster.

use super::{BACKOFF, Fatal, Options, decision::Decision, discovery_tls, listening::Listener, probe, try_join};
use crate::run::startup::{addresses, new_key, random_number, without_wildcard};
use kvorum_consensus::Clock;
use kvorum_server_core::{cluster_key::ClusterKeys, config::Config, datadir::identity::DataDirectory, tls::PeerTls};
use tokio::{
    net::TcpListener,
    sync::watch,
    time::{sleep, sleep_until},
};

const KEY_WOULD_BE_GENERATED: &str = "the data directory is empty and no cluster key is given, so this node cannot \
    tell whether it has lost its disk. To join or rejoin a cluster, start with --join HOST:PORT --cluster-key FILE. To \
    found one, start once with --new-cluster, or set cluster.key_file to a key from `kvd --new-cluster-key FILE`";

/// Listens for a cluster that has this node's address, and joins it. Otherwise the settings stay as they are.
pub(super) async fn complete(
    config: Config,
    options: Options,
    directory: &DataDirectory,
    port: &TcpListener,
    clock: &Clock,
) -> Result<(Config, Options), Fatal> {
    let keys = match options.key_file(&config) {
        Some(file) => Some(ClusterKeys::read_with(file, &directory.files()).map_err(Fatal::of)?),
        None => ClusterKeys::load_stored(&directory.files()).map_err(Fatal::of)?,
    };
    let has_key = keys.is_some();
    let is_on_loopback = config.node.listen_peer.ip().is_loopback();
    // Several initial members found their cluster only together, and refuse one that was emptied. Only machines of
    // their own are worth the wait for the case that all of them were.
    if config.initial_members.len() > 1 && (is_on_loopback || !has_key) {
        return Ok((config, options));
    }
    if !has_key && !is_on_loopback && !options.new_cluster {
        return Err(Fatal::of(KEY_WOULD_BE_GENERATED));
    }
    let keys = match keys {
        Some(keys) => keys,
        None => ClusterKeys::from(new_key()?),
    };
    let tls = discovery_tls(&config, keys)?;
    let (claims, received) = watch::channel(None);
    let listener = Listener::new(&config, options.new_cluster, received, tls.foreign_dials());
    let own = probe::own_reply(&config, random_number()?);
    let node = EmptyNode { config, options, directory, clock, tls: &tls, has_key };
    tokio::select! {
        biased;
        error = Box::pin(probe::serve(port, tls.clone(), own, claims)) => Err(error),
        settings = Box::pin(node.listen(&listener)) => settings,
    }
}

struct EmptyNode<'a> {
    config: Config,
    options: Options,
    directory: &'a DataDirectory,
    clock: &'a Clock,
    tls: &'a PeerTls,
    /// Whether `tls` has the key that was given, and not one that serves only to listen.
    has_key: bool,
}

impl EmptyNode<'_> {
    async fn listen(mut self, listener: &Listener) -> Result<(Config, Options), Fatal> {
        let mut backoff = BACKOFF;
        let mut logged = String::new();
        sleep_until(listener.complete_at).await;
        while let Some(decision) = listener.heard().objection() {
            self.check_may_join(&decision)?;
            let why = match decision {
                Decision::Join(members) => match self.join(members).await? {
                    Ok(()) => break,
                    Err(why) => why,
                },
                Decision::Wait(why) => why,
                Decision::Listen | Decision::Bootstrap { .. } => unreachable!("the time to listen is over"),
            };
            if why != logged {
                tracing::warn!(%why, "waiting for the cluster that has this node's address");
                logged = why;
            }
            sleep(backoff.next_delay()).await;
        }
        Ok((self.config, self.options))
    }

    /// Fails if waiting is of no use, because these settings cannot join a cluster.
    fn check_may_join(&self, decision: &Decision) -> Result<(), Fatal> {
        let has_id = self.config.node.id.is_some() || !self.config.initial_members.is_empty();
        if self.has_key && !has_id {
            return Ok(());
        }
        let removal = if has_id { "remove node.id and [[cluster.nodes]], and " } else { "" };
        let flags = match decision {
            Decision::Join(members) => format!("--join {}", members.join(",")),
            _ => "--join HOST:PORT --cluster-key FILE, which are the peer address of another node and what \
                  `kvd --print-cluster-key` prints there"
                .to_owned(),
        };
        Err(Fatal::of(format!(
            "data directory {} is empty, but a running cluster has {} as the address of a member. If that member has \
             lost its disk, {removal}start with {flags}. For a separate cluster, use other ports, or stop the nodes of \
             the old one",
            self.directory.path().display(),
            self.config.node.listen_peer
        )))
    }

    /// The inner error is why the cluster has not admitted this node yet.
    async fn join(&mut self, members: Vec<String>) -> Result<Result<(), String>, Fatal> {
        let (client, peer) = addresses(&self.config);
        self.config.node.advertise_client = Some(without_wildcard(client, "node.advertise_client"));
        self.config.node.advertise_peer = Some(without_wildcard(peer, "node.advertise_peer"));
        let number = self.directory.directory_number(random_number()?, self.clock.now_ms()).map_err(Fatal::of)?;
        let outcome = try_join(&self.config, number, &members, self.tls).await;
        if outcome.is_ok() {
            self.options.join = members;
        }
        Ok(outcome)
    }
}
