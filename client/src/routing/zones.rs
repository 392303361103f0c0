//! Zone awareness: the client's zone, and which addresses are outside it. Pure.
//!
//! A client that is given no zone takes that of the first node to answer. It prefers that zone only while no endpoint
//! is known to be in another, or clients with the same list of endpoints would all call one zone.
//!
//! **Invariant.** A zone that was learned never changes, so a failover cannot move `local_quorum` reads away from the
//! writes that they must see.

use super::{selector::Route, shard_map::Address};
use crate::failure::Failure;
use kvorum_api::{proto, zone};
use std::collections::BTreeMap;
use tonic::{Request, metadata::MetadataValue};

/// Which default levels of an AP keyspace are `local_quorum`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LocalDefaults {
    pub(crate) reads: bool,
    pub(crate) writes: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Zones {
    own: Option<String>,
    is_given: bool,
    by_address: BTreeMap<Address, String>,
    /// The addresses that are known to be in other zones, sorted.
    foreign: Vec<Address>,
}

impl Zones {
    pub(crate) fn set_own(&mut self, zone: &str) {
        self.own = Some(zone.to_owned());
        self.is_given = true;
        self.list_foreign();
    }

    /// Learns from the handshake with `address`, which need not be the one that its node advertises.
    pub(crate) fn update(&mut self, address: &str, responder: u64, nodes: &[proto::Node]) {
        for node in nodes {
            self.by_address.insert(node.address.as_str().into(), node.zone.clone());
        }
        if let Some(node) = nodes.iter().find(|node| node.id == responder) {
            self.by_address.insert(address.into(), node.zone.clone());
            self.own.get_or_insert_with(|| node.zone.clone());
        }
        self.list_foreign();
    }

    fn list_foreign(&mut self) {
        let Some(own) = &self.own else { return };
        let foreign = self.by_address.iter().filter(|(_, zone)| *zone != own);
        self.foreign = foreign.map(|(address, _)| address.clone()).collect();
    }

    pub(crate) fn is_foreign(&self, address: &Address) -> bool {
        self.foreign.binary_search(address).is_ok()
    }

    /// The addresses that a call tries last, or with [`Route::Local`] not at all. Sorted.
    pub(crate) fn avoided(&self, route: Route, endpoints: &[Address]) -> &[Address] {
        let applies = self.is_given || route == Route::Local || !endpoints.iter().any(|it| self.is_foreign(it));
        if applies { &self.foreign } else { &[] }
    }

    /// Refuses to send a `local_quorum` call to another zone.
    pub(crate) fn check_local(&self, address: &Address) -> Result<(), Failure> {
        if !self.is_foreign(address) {
            return Ok(());
        }
        let text = format!(
            "local_quorum needs a replica in the client's zone {:?}, and this node is in {:?}: give an endpoint in the \
             client's zone, name another zone, or use another level",
            self.own.as_deref().unwrap_or_default(),
            self.by_address[address]
        );
        Err(Failure::not_sent("UNAVAILABLE", text, Some(&**address)))
    }
}

/// Turns a read at `quorum` into one at `local_quorum`, if `is_local`.
pub(crate) fn mark_local<T>(mut request: Request<T>, is_local: bool) -> Request<T> {
    if is_local {
        request.metadata_mut().insert(zone::LOCAL_QUORUM, MetadataValue::from_static("1"));
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learned_zone_stays_and_is_preferred_unless_the_endpoints_span_zones() {
        let node = |id, zone: &str| proto::Node { id, address: format!("n{id}"), zone: zone.to_owned() };
        let nodes = [node(1, "eu"), node(2, "us")];
        let both = ["n1", "n2"].map(Address::from);
        let mut zones = Zones::default();
        zones.update("balancer", 1, &nodes);
        assert_eq!(zones.avoided(Route::Nearest, &both[..1]), &both[1..]);
        assert!(zones.avoided(Route::Nearest, &both).is_empty());
        assert_eq!(zones.avoided(Route::Local, &both), &both[1..]);
        assert!(zones.check_local(&"balancer".into()).is_ok());

        zones.update("balancer", 2, &nodes);
        assert!(zones.check_local(&"balancer".into()).is_err());
        zones.set_own("us");
        assert_eq!(zones.avoided(Route::Nearest, &both), &both[..1]);
    }
}
