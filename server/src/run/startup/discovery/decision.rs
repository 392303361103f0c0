//! Decides from the answers of the listed nodes whether a node without an id bootstraps, joins or waits. Pure.
//!
//! The id of a new cluster is a hash of the directory numbers of all listed nodes, so each of them computes the same id
//! without an election. A wiped directory has a new number, and so never arrives at the id of its former cluster.
//!
//! **Invariant.** A node becomes an initial member only if every listed node has answered, none is in another cluster,
//! and no unlisted node has been heard to name its address.

use super::listening::Heard;
use kvorum_api::{ClusterId, NodeId, proto::ProbeReply};
use kvorum_server_core::config::Member;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;

/// The answer of one listed node, or why there is none.
pub struct Probe {
    /// Its entry in the list.
    pub peer: String,
    pub reply: Result<ProbeReply, String>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Decision {
    Bootstrap {
        cluster: ClusterId,
        node: NodeId,
        members: Vec<Member>,
    },
    /// Join through these peer addresses.
    Join(Vec<String>),
    /// Probe again. Holds the reason.
    Wait(String),
    /// Probe again once a running cluster would have been heard.
    Listen,
}

/// The entry of the list at which the node with this directory has answered.
pub fn own_entry<'a>(own: &ProbeReply, probes: &'a [Probe]) -> Option<&'a Probe> {
    probes.iter().find(|probe| probe.reply.as_ref().is_ok_and(|reply| reply.directory == own.directory))
}

/// As [`decide_by_list`], unless the node has `heard` of a cluster that has grown beyond the list.
pub(super) fn decide(own: &ProbeReply, probes: &[Probe], required: Option<ClusterId>, heard: Heard) -> Decision {
    let by_list = decide_by_list(own, probes, required);
    match &by_list {
        Decision::Join(_) => by_list,
        _ if heard.claim.is_some() => heard.objection().unwrap_or(by_list),
        // A listed node that is in the new cluster already has listened for all, and now dials this one.
        Decision::Bootstrap { cluster, .. } if has_member(probes, *cluster) => by_list,
        Decision::Bootstrap { .. } => heard.objection().unwrap_or(by_list),
        Decision::Wait(_) | Decision::Listen => by_list,
    }
}

fn has_member(probes: &[Probe], cluster: ClusterId) -> bool {
    probes.iter().any(|probe| probe.reply.as_ref().is_ok_and(|reply| reply.cluster == cluster.0[..]))
}

/// `probes` are in the order of the list. With `required`, the node only joins that cluster.
fn decide_by_list(own: &ProbeReply, probes: &[Probe], required: Option<ClusterId>) -> Decision {
    let answers: Vec<(&String, &ProbeReply)> =
        probes.iter().filter_map(|probe| Some((&probe.peer, probe.reply.as_ref().ok()?))).collect();
    let is_wanted = |reply: &ProbeReply| required.is_none_or(|cluster| reply.cluster == cluster.0[..]);
    let running: Vec<_> = answers.iter().filter(|(_, reply)| reply.is_bootstrapped && is_wanted(reply)).collect();
    if let Some((first, reply)) = running.first() {
        return match running.iter().find(|(_, other)| other.cluster != reply.cluster) {
            None => Decision::Join(running.iter().map(|(peer, _)| (*peer).clone()).collect()),
            Some((other, _)) => Decision::Wait(format!(
                "{first} and {other} belong to different clusters: correct cluster.peers, or choose one with cluster.id"
            )),
        };
    }
    let failures = probes.iter().filter_map(|probe| Some(format!("{}: {}", probe.peer, probe.reply.as_ref().err()?)));
    let failures: Vec<String> = failures.collect();
    if !failures.is_empty() {
        return Decision::Wait(failures.join("; "));
    }
    match required {
        None => bootstrap(own, &answers).unwrap_or_else(Decision::Wait),
        Some(cluster) => Decision::Wait(format!(
            "no listed node runs cluster {cluster}: correct cluster.id, or remove it to form a new cluster"
        )),
    }
}

/// `answers` has every listed node.
fn bootstrap(own: &ProbeReply, answers: &[(&String, &ProbeReply)]) -> Result<Decision, String> {
    if let Some((peer, reply)) = answers.iter().find(|(_, reply)| reply.peers != own.peers) {
        return Err(format!("{peer} lists [{}]: give all nodes the same cluster.peers", reply.peers.join(", ")));
    }
    let mut directories = BTreeSet::new();
    if let Some((peer, _)) = answers.iter().find(|(_, reply)| !directories.insert(&reply.directory)) {
        return Err(format!("{peer} is another name of a listed node, or has a copy of its data directory"));
    }
    let position = answers.iter().position(|(_, reply)| reply.directory == own.directory);
    let position = position.ok_or("this node is not listed, and joins once the listed ones have formed the cluster")?;
    let hash = answers.iter().fold(Sha256::new(), |hash, (_, reply)| hash.chain_update(&reply.directory)).finalize();
    let cluster = ClusterId(std::array::from_fn(|index| hash[index]));
    let is_in_other = |reply: &ProbeReply| !reply.cluster.is_empty() && reply.cluster != cluster.0[..];
    if let Some((peer, _)) = answers.iter().find(|(_, reply)| is_in_other(reply)) {
        return Err(format!(
            "{peer} belongs to a cluster that has not finished its bootstrap; if that cluster has never served, empty \
             the data directories of all listed nodes"
        ));
    }
    let member = |(id, (peer, reply)): (u64, &(&String, &ProbeReply))| Member {
        id: NodeId(id),
        client: if reply.client.is_empty() { with_port(peer, reply.client_port) } else { reply.client.clone() },
        peer: (*peer).clone(),
        zone: reply.zone.clone(),
    };
    let members = (1..).zip(answers).map(member).collect();
    Ok(Decision::Bootstrap { cluster, node: NodeId(position as u64 + 1), members })
}

/// The host of a `host:port`, with another port.
pub fn with_port(address: &str, port: u32) -> String {
    format!("{}:{port}", address.rsplit_once(':').map_or(address, |(host, _)| host))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::startup::discovery::Claim;
    use kvorum_server_core::tls::{Dial, DialKind};
    use std::net::Ipv4Addr;
    use tokio::time::Instant;

    const PEERS: [&str; 3] = ["a:2", "b:2", "c:2"];

    fn empty(directory: u8) -> ProbeReply {
        let peers = PEERS.map(str::to_owned).into();
        ProbeReply { directory: vec![directory; 16].into(), peers, client_port: 1, ..ProbeReply::default() }
    }

    fn member(directory: u8, cluster: ClusterId, is_bootstrapped: bool) -> ProbeReply {
        ProbeReply { cluster: cluster.0.to_vec().into(), is_bootstrapped, ..empty(directory) }
    }

    fn probes(replies: [Option<ProbeReply>; 3]) -> Vec<Probe> {
        let probe = |(peer, reply): (&str, Option<_>)| Probe { peer: peer.into(), reply: reply.ok_or("down".into()) };
        PEERS.into_iter().zip(replies).map(probe).collect()
    }

    fn first_cluster() -> ClusterId {
        match decide_by_list(&empty(1), &probes([1, 2, 3].map(|number| Some(empty(number)))), None) {
            Decision::Bootstrap { cluster, .. } => cluster,
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn assert_waits(own: u8, replies: [Option<ProbeReply>; 3], words: &str) {
        let decision = decide_by_list(&empty(own), &probes(replies), None);
        assert!(matches!(&decision, Decision::Wait(why) if why.contains(words)), "{decision:?}");
    }

    #[test]
    fn late_node_arrives_at_the_cluster_of_the_others() {
        let replies = [member(1, first_cluster(), false), empty(2), empty(3)].map(Some);
        let Decision::Bootstrap { cluster, node, members } = decide_by_list(&empty(3), &probes(replies), None) else {
            panic!("it bootstraps");
        };
        assert_eq!((cluster, node, members[1].client.as_str()), (first_cluster(), NodeId(3), "b:1"));
    }

    #[test]
    fn wiped_node_joins_or_waits_and_never_bootstraps() {
        let old = |directory, is_bootstrapped| Some(member(directory, first_cluster(), is_bootstrapped));
        let decision = decide_by_list(&empty(9), &probes([Some(empty(9)), None, old(3, true)]), None);
        assert_eq!(decision, Decision::Join(vec!["c:2".to_owned()]));
        assert_waits(9, [Some(empty(9)), Some(empty(8)), None], "c:2: down");
        assert_waits(9, [Some(empty(9)), old(2, false), old(3, false)], "has not finished its bootstrap");
    }

    #[test]
    fn inconsistent_lists_and_clusters_are_named() {
        let other_list = ProbeReply { peers: vec!["b:2".into()], ..empty(2) };
        assert_waits(1, [empty(1), other_list, empty(3)].map(Some), "b:2 lists [b:2]");
        assert_waits(1, [1, 2, 2].map(|number| Some(empty(number))), "c:2 is another name");
        assert_waits(4, [1, 2, 3].map(|number| Some(empty(number))), "is not listed");
        let split = [empty(1), member(2, ClusterId([2; 16]), true), member(3, ClusterId([3; 16]), true)].map(Some);
        assert_waits(1, split.clone(), "different clusters");
        assert_eq!(
            decide_by_list(&empty(1), &probes(split), Some(ClusterId([3; 16]))),
            Decision::Join(vec!["c:2".into()])
        );
    }

    #[test]
    fn configured_cluster_id_forbids_a_bootstrap() {
        let all_empty = probes([1, 2, 3].map(|number| Some(empty(number))));
        assert!(matches!(decide_by_list(&empty(1), &all_empty, Some(first_cluster())), Decision::Wait(_)));
    }

    #[test]
    fn listed_nodes_found_a_cluster_only_if_they_have_heard_of_no_other() {
        let all_empty = probes([1, 2, 3].map(|number| Some(empty(number))));
        let begun = probes([empty(1), member(2, first_cluster(), false), empty(3)].map(Some));
        let decision = |probes: &[Probe], heard: &Heard| decide(&empty(1), probes, None, heard.clone());
        assert_eq!(decision(&all_empty, &Heard::default()), Decision::Listen);
        let silence = Heard { is_complete: true, ..Heard::default() };
        assert!(matches!(decision(&all_empty, &silence), Decision::Bootstrap { .. }));

        let dial = Dial { kind: DialKind::Lane, from: Ipv4Addr::LOCALHOST.into(), at: Instant::now() };
        let dialled = Heard { dial: Some(dial), ..silence };
        assert!(matches!(decision(&all_empty, &dialled), Decision::Wait(why) if why.contains("--new-cluster")));
        assert!(matches!(decision(&begun, &dialled), Decision::Bootstrap { .. }));

        let peers = vec!["d:2".to_owned()];
        let cluster = ClusterId([7; 16]);
        let claim = Claim { cluster, member: NodeId(1), sender: NodeId(4), is_confirmed: false, peers: peers.clone() };
        let claimed = Heard { claim: Some(claim), ..dialled };
        for probes in [all_empty, begun, probes([Some(empty(1)), None, None])] {
            assert_eq!(decision(&probes, &claimed), Decision::Join(peers.clone()));
        }
    }
}
