//! Validates `cluster.peers`, the list of names from which a cluster forms.
//!
//! **Invariant.** The list is sorted and every entry has a port, so equal lists are equal however they were written.

use super::{Config, ConfigError};
use std::net::{IpAddr, SocketAddr};

const FIELD: &str = "cluster.peers";

/// The sizes of the metadata group. Its bootstrap waits for all its members, and so for every listed node.
const COUNTS: [usize; 3] = [1, 3, 5];

/// Normalises the entries, and checks them against the rest of `config`.
pub(super) fn parse(entries: &[String], config: &Config) -> Result<Vec<String>, ConfigError> {
    let node = &config.node;
    let peers = entries.iter().map(|entry| peer_address(entry, node.listen_peer.port()));
    let mut peers = peers.collect::<Result<Vec<_>, _>>()?;
    peers.sort();
    let is_client_unreachable = node.listen_client.ip().is_loopback() && !node.listen_peer.ip().is_loopback();
    let problem = if peers.is_empty() {
        return Ok(peers);
    } else if let Some(pair) = peers.windows(2).find(|pair| pair[0] == pair[1]) {
        format!("has {} twice: list each node once", pair[0])
    } else if !COUNTS.contains(&peers.len()) {
        format!("has {} nodes: list 1, 3 or 5, and give further nodes the same list", peers.len())
    } else if !config.initial_members.is_empty() || node.id.is_some() {
        "assigns the ids: remove node.id and [[cluster.nodes]]".to_owned()
    } else if is_client_unreachable && node.advertise_client.is_none() {
        "needs a client port that the other nodes can reach: set node.listen_client too".to_owned()
    } else {
        return Ok(peers);
    };
    Err(ConfigError::invalid(FIELD, problem))
}

/// `host` or `host:port` as `host:port`.
fn peer_address(entry: &str, default_port: u16) -> Result<String, ConfigError> {
    let with_default = entry.trim_matches(['[', ']']).parse::<IpAddr>().map(|ip| SocketAddr::new(ip, default_port));
    let (host, port) = entry.split_once(':').map_or((entry, Ok(default_port)), |(host, port)| (host, port.parse()));
    let is_name = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    let address = match (entry.parse::<SocketAddr>().or(with_default), port) {
        (Ok(address), _) => (!address.ip().is_unspecified()).then(|| address.to_string()),
        (Err(_), Ok(port)) if is_name => Some(format!("{}:{port}", host.to_ascii_lowercase())),
        _ => None,
    };
    address.filter(|address| super::is_host_and_port(address)).ok_or_else(|| {
        ConfigError::invalid(FIELD, format!("has {entry:?}: write a node's name or IP address, as host or host:port"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(file: &str, list: &str) -> Result<Vec<String>, String> {
        let config = Config::parse(Some(file), [("KV__CLUSTER__PEERS".to_owned(), list.to_owned())]);
        config.map(|config| config.peers).map_err(|error| error.to_string())
    }

    #[test]
    fn entries_are_normalised() {
        assert_eq!(peers("", "DB2, db1:9,::1").unwrap(), ["[::1]:7201", "db1:9", "db2:7201"]);
        assert_eq!(peers("", "[\"10.0.0.1\"]").unwrap(), ["10.0.0.1:7201"]);
    }

    #[test]
    fn bad_lists_are_refused_with_the_fix() {
        for list in ["http://a", "a:0", "a:b", "a b", "0.0.0.0", "a,,b", ":1"] {
            assert!(peers("", list).unwrap_err().contains("host or host:port"), "{list}");
        }
        assert!(peers("", "a,b").unwrap_err().contains("list 1, 3 or 5"));
        assert!(peers("", "a,b,A:7201").unwrap_err().contains("a:7201 twice"));
        assert!(peers("[node]\nid = 1", "a").unwrap_err().contains("remove node.id"));
        assert!(peers("[node]\nlisten_peer = \"0.0.0.0:1\"", "a").unwrap_err().contains("node.listen_client"));
    }
}
