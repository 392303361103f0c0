//! Where a peer is dialled: its address in the cluster map, and then wherever else it may be.
//!
//! The map can change only while a majority is connected, so a cluster whose addresses have all changed needs the
//! others: those of the configuration, those of `--join`, and those at which a node has answered unexpectedly.

use super::transport::CONNECT_TIMEOUT;
use futures::{FutureExt as _, future::BoxFuture};
use kvorum_api::{ClusterId, NodeId};
use kvorum_consensus::net::envelope::Envelope;
use parking_lot::Mutex;
use std::{collections::BTreeMap, io, net::SocketAddr};
use tokio::{net::lookup_host, time::timeout};

/// The addresses that all lanes of a node share.
pub(super) struct AddressBook {
    cluster: ClusterId,
    /// Addresses of nodes whose id is not known.
    seeds: Vec<String>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    mapped: BTreeMap<NodeId, String>,
    fallbacks: BTreeMap<NodeId, String>,
}

impl AddressBook {
    pub(super) fn new(cluster: ClusterId, listed: BTreeMap<NodeId, String>, seeds: Vec<String>) -> Self {
        AddressBook { cluster, seeds, state: Mutex::new(State { mapped: BTreeMap::new(), fallbacks: listed }) }
    }

    pub(super) fn set_mapped(&self, mapped: &BTreeMap<NodeId, String>) {
        self.state.lock().mapped.clone_from(mapped);
    }

    /// The addresses to try after `mapped`.
    pub(super) fn fallbacks(&self, node: NodeId, mapped: &str) -> Vec<String> {
        let state = self.state.lock();
        let is_unassigned =
            |seed: &&String| !state.mapped.values().chain(state.fallbacks.values()).any(|it| it == *seed);
        let known = state.fallbacks.get(&node).filter(|address| *address != mapped);
        known.into_iter().chain(self.seeds.iter().filter(is_unassigned)).cloned().collect()
    }

    /// Whether an answer comes from another node than the one that was dialled. Notes where that one is.
    pub(super) fn is_misdialled(&self, node: NodeId, address: &str, answer: &bytes::Bytes) -> bool {
        let Ok(Envelope { cluster, from, .. }) = Envelope::decode(answer) else { return false };
        if cluster == self.cluster {
            let mut state = self.state.lock();
            // A correct answer at the mapped address must not displace the configured one.
            if state.mapped.get(&from).is_none_or(|mapped| mapped != address) {
                state.fallbacks.insert(from, address.to_owned());
            }
        }
        (cluster, from) != (self.cluster, node)
    }
}

/// Resolves one `host:port`, with one lookup at a time. A slow or failing name server does not delay a connection by
/// more than the connect timeout: the last result is used meanwhile.
#[derive(Default)]
pub(super) struct Resolver {
    last: Vec<SocketAddr>,
    lookup: Option<BoxFuture<'static, io::Result<Vec<SocketAddr>>>>,
}

impl Resolver {
    pub(super) async fn resolve(&mut self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let address = address.to_owned();
        self.resolve_by(|| async { Ok(lookup_host(address).await?.collect()) }.boxed()).await
    }

    async fn resolve_by(
        &mut self,
        start: impl FnOnce() -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>,
    ) -> io::Result<Vec<SocketAddr>> {
        let outcome = timeout(CONNECT_TIMEOUT, self.lookup.get_or_insert_with(start)).await;
        self.lookup.take_if(|_| outcome.is_ok());
        match outcome.unwrap_or_else(|_| Err(io::Error::other("the name lookup has not finished"))) {
            Ok(addresses) => self.last = addresses,
            Err(error) if self.last.is_empty() => return Err(error),
            Err(_) => {}
        }
        Ok(self.last.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn slow_lookup_goes_on_across_attempts_and_its_result_outlives_failures() {
        let mut resolver = Resolver::default();
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let slow = || sleep(CONNECT_TIMEOUT * 3 / 2).map(move |()| Ok(vec![address])).boxed();
        assert!(resolver.resolve_by(slow).await.is_err());
        assert_eq!(resolver.resolve_by(|| unreachable!("one lookup at a time")).await.unwrap(), [address]);
        let failing = || async { Err(io::Error::other("no such name")) }.boxed();
        assert_eq!(resolver.resolve_by(failing).await.unwrap(), [address]);
        assert_eq!(resolver.resolve_by(|| std::future::pending().boxed()).await.unwrap(), [address]);
    }
}
