//! The nodes that `--hosts` lists: their ports, directories and configuration files.

use crate::exit::Usage;
use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

const CLIENT_PORT: u16 = 7101;
const PEER_OFFSET: u16 = 100;
const ADMIN_OFFSET: u16 = 200;
const HTTP_OFFSET: u16 = 300;

/// The highest id of an initial member.
const NODES_MAX: usize = 999;

#[derive(Debug)]
pub struct Node {
    pub host: String,
    /// The client port.
    port: u16,
    /// `None` if another node has that port, or there is no such port.
    http_port: Option<u16>,
    /// `HOST`, or `HOST-PORT` if the host has several nodes.
    pub directory: String,
}

/// A DNS name or an IP address in its usual spelling. It is safe as a file name and in TOML.
pub fn host(text: &str) -> Result<String, Usage> {
    host_in("--hosts", text)
}

/// As [`host`], for a name from `source`, which is a flag or a file.
pub fn host_in(source: &str, text: &str) -> Result<String, Usage> {
    let is_label = |label: &str| {
        let is_allowed = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_');
        is_allowed && (1..64).contains(&label.len()) && !label.starts_with('-') && !label.ends_with('-')
    };
    let ends_in_number = text.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) if !ip.is_unspecified() => Ok(ip.to_string()),
        Err(_) if text.len() < 250 && text.split('.').all(is_label) && !ends_in_number => Ok(text.to_ascii_lowercase()),
        _ => Err(Usage(format!("{source}: {text:?} is no host: write the DNS name or IP address that clients use"))),
    }
}

pub fn parse(entries: &[String]) -> Result<Vec<Node>, Usage> {
    if entries.len() > NODES_MAX {
        return Err(Usage(format!("--hosts: list at most {NODES_MAX} nodes")));
    }
    let mut nodes = Vec::<Node>::new();
    let mut taken = BTreeSet::new();
    for entry in entries {
        let (name, port) = split_port(entry);
        let host = host(name)?;
        let port = match port {
            Some(port) => port.parse().ok(),
            None => Some(nodes.iter().rfind(|node| node.host == host).map_or(CLIENT_PORT, |node| node.port + 1)),
        };
        let port_max = u16::MAX - ADMIN_OFFSET;
        let port = port.filter(|port| (1..=port_max).contains(port));
        let port = port.ok_or_else(|| Usage(format!("--hosts: {entry:?} needs a port from 1 to {port_max}")))?;
        if ![0, PEER_OFFSET, ADMIN_OFFSET].iter().all(|offset| taken.insert((host.clone(), port + offset))) {
            return Err(Usage(format!(
                "--hosts: {entry:?} shares a port with another node, which uses PORT, PORT+{PEER_OFFSET} and \
                 PORT+{ADMIN_OFFSET}: choose another"
            )));
        }
        nodes.push(Node { directory: host.replace(':', "_"), host, port, http_port: None });
    }
    for node in &mut nodes {
        node.http_port = node.port.checked_add(HTTP_OFFSET).filter(|port| !taken.contains(&(node.host.clone(), *port)));
        if taken.iter().filter(|(host, _)| *host == node.host).count() > 3 {
            node.directory = format!("{}-{}", node.directory, node.port);
        }
    }
    Ok(nodes)
}

impl Node {
    pub fn client_address(&self) -> String {
        self.address(0)
    }

    pub fn console_url(&self) -> Option<String> {
        Some(format!("https://{}", address(&self.host, self.http_port?)))
    }

    fn address(&self, offset: u16) -> String {
        address(&self.host, self.port + offset)
    }
}

/// `host:port`, with brackets around an IPv6 address.
pub fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Splits `HOST` or `HOST:PORT`.
pub fn split_port(entry: &str) -> (&str, Option<&str>) {
    match entry.rsplit_once(':') {
        Some((host, port)) if entry.parse::<Ipv6Addr>().is_err() && !entry.ends_with(']') => (host, Some(port)),
        _ => (entry, None),
    }
}

/// All interfaces unless the host is loopback: behind NAT, a node cannot bind the address that others use.
pub fn listen_ip(host: &str) -> IpAddr {
    match host.parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() => ip,
        Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ if host == "localhost" => Ipv4Addr::LOCALHOST.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// Always loopback, because the admin port has no TLS.
pub fn admin_ip(host: &str) -> IpAddr {
    let ip = listen_ip(host);
    if ip.is_loopback() { ip } else { Ipv4Addr::LOCALHOST.into() }
}

/// The `kvd.toml` of `nodes[index]`.
pub fn configuration(cluster_id: &str, nodes: &[Node], index: usize) -> String {
    let node = &nodes[index];
    let id = index + 1;
    let ip = listen_ip(&node.host);
    let http = match node.http_port {
        Some(port) => format!("listen_http = \"{}\"", SocketAddr::new(ip, port)),
        None => "#listen_http = \"IP:PORT\"".to_owned(),
    };
    let [client, peer, admin] = [(ip, 0), (ip, PEER_OFFSET), (admin_ip(&node.host), ADMIN_OFFSET)]
        .map(|(ip, offset)| SocketAddr::new(ip, node.port + offset));
    let member = |(id, node): (usize, &Node)| {
        let client = node.client_address();
        let peer = node.address(PEER_OFFSET);
        format!("\n[[cluster.nodes]]\nid = {id}\nclient = \"{client}\"\npeer = \"{peer}\"\n")
    };
    let members: String = (1..).zip(nodes).map(member).collect();
    format!(
        r#"# Written by `kvctl cert init`. Paths are relative: start `kvd --config kvd.toml` in this directory.
[node]
id = {id}
data = "data"
listen_client = "{client}"
listen_peer = "{peer}"
listen_admin = "{admin}"
# The web console and HTTP/JSON, over TLS.
{http}

[tls]
cert_file = "node.pem"
key_file = "node.key"
ca_file = "ca.pem"

[cluster]
id = "{cluster_id}"
key_file = "cluster.key"
{members}"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(list: &str) -> Result<Vec<Node>, Usage> {
        parse(&list.split(',').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn nodes_get_their_own_ports_and_directories() {
        let found = nodes("A.example,10.0.0.1,10.0.0.1,b:9000,::1,[fd00::2]:80").unwrap();
        let found: Vec<String> = found.iter().map(|it| format!("{} {}", it.directory, it.client_address())).collect();
        let expected = [
            "a.example a.example:7101",
            "10.0.0.1-7101 10.0.0.1:7101",
            "10.0.0.1-7102 10.0.0.1:7102",
            "b b:9000",
            "__1 [::1]:7101",
            "fd00__2 [fd00::2]:80",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn console_is_on_wherever_its_port_is_free() {
        let urls: Vec<_> = nodes("a,a:7401,b:65300").unwrap().iter().map(Node::console_url).collect();
        assert_eq!(urls, [None, Some("https://a:7701".to_owned()), None]);
    }

    #[test]
    fn bad_hosts_are_refused() {
        for list in ["", "..", "../a", "a/b", "a\"", "*.a", "0.0.0.0", "10.0.0.256", "a:0", "a:65535", "a,a:7201", "-a"]
        {
            assert!(nodes(list).is_err(), "{list}");
        }
    }
}
