//! The addresses and configuration of a node that is to join, derived from those of the members. Pure.
//!
//! **Invariant.** A protection that any member has is in the configuration, and the admin port stays on loopback.

use crate::{
    commands::cert::nodes::{self, address, admin_ip, listen_ip, split_port},
    exit::Usage,
};
use kvorum_api::proto::NodeDescription;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

/// Stands for a host that was not given.
pub const PLACEHOLDER: &str = "HOST";

/// A node of the cluster.
pub struct Member {
    pub description: NodeDescription,
    /// By `section.key`; empty if they are not known.
    pub settings: BTreeMap<String, String>,
}

pub struct NewNode<'a> {
    /// The best model first.
    members: &'a [Member],
    pub host: String,
    /// By the name of the listener, such as `peer`.
    ports: BTreeMap<&'static str, u16>,
}

fn host_of(address: &str) -> &str {
    split_port(address).0.trim_matches(['[', ']'])
}

fn is_loopback(host: &str) -> bool {
    listen_ip(host).is_loopback()
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

impl Member {
    pub fn is_on_loopback(&self) -> bool {
        is_loopback(host_of(&self.description.peer))
    }

    fn is_on(&self, host: &str) -> bool {
        let own = host_of(&self.description.peer);
        own.eq_ignore_ascii_case(host) || is_loopback(host) && listen_ip(own) == listen_ip(host)
    }

    fn ports(&self) -> BTreeMap<&'static str, u16> {
        let setting = |key: &str| self.settings.get(key).map(String::as_str);
        let addresses = [
            ("client", Some(self.description.client.as_str())),
            ("peer", Some(self.description.peer.as_str())),
            ("admin", setting("node.listen_admin").or(Some("127.0.0.1:7301"))),
            ("http", setting("node.listen_http")),
            ("redis", setting("node.listen_redis")),
        ];
        let port_of = |address: Option<&str>| split_port(address?).1?.parse::<u16>().ok();
        addresses.into_iter().filter_map(|(name, address)| Some((name, port_of(address)?))).collect()
    }
}

impl<'a> NewNode<'a> {
    /// `given` is `HOST` or the peer address. `members` is not empty.
    pub fn new(members: &'a [Member], given: Option<&str>) -> Result<Self, Usage> {
        let invalid = || Usage("the new node's address is not valid: write HOST or HOST:PORT".to_owned());
        let model = &members[0];
        let (name, port) = split_port(given.unwrap_or("0.0.0.0"));
        let is_any_host = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
        let host = if !is_any_host && name != PLACEHOLDER {
            nodes::host(name).map_err(|_| invalid())?
        } else if model.is_on_loopback() {
            host_of(&model.description.peer).to_owned()
        } else {
            PLACEHOLDER.to_owned()
        };
        // A machine that replaces a lost one under its name keeps its ports.
        let is_replaced = |member: &Member| member.description.liveness == "lost" && !is_loopback(&host);
        let neighbours = members.iter().filter(|member| member.is_on(&host) && !is_replaced(member));
        let mut taken: BTreeSet<u16> = neighbours.flat_map(|member| member.ports().into_values()).collect();
        let mut ports = BTreeMap::new();
        let mut wanted = model.ports();
        let mut shift = 0;
        if let Some(port) = port {
            let port = port.parse::<u16>().ok().filter(|port| *port > 0).ok_or_else(invalid)?;
            shift = i32::from(port) - i32::from(wanted.remove("peer").unwrap_or(port));
            ports.insert("peer", port);
            taken.insert(port);
        }
        for (name, port) in wanted {
            let first = u16::try_from(i32::from(port) + shift).ok().filter(|first| *first >= 1_024).unwrap_or(port);
            ports.insert(name, (first..=u16::MAX).find(|port| taken.insert(*port)).unwrap_or(port));
        }
        Ok(NewNode { members, host, ports })
    }

    /// The value of a key on the first member that sets it.
    pub fn setting(&self, key: &str) -> Option<&'a str> {
        let mut values = self.members.iter().filter_map(|member| member.settings.get(key));
        values.find(|value| !matches!(value.as_str(), "" | "false" | "[]")).map(String::as_str)
    }

    pub fn is_on_loopback(&self) -> bool {
        is_loopback(&self.host)
    }

    pub fn is_encrypted(&self) -> bool {
        self.setting("encryption.key_file").or(self.setting("encryption.key_command")).is_some()
    }

    /// A name for `kvctl cert issue` that is no member's directory.
    pub fn directory(&self) -> String {
        let name: String = self.host.replace(':', "_").chars().take(58).collect();
        let is_shared = self.members.iter().any(|member| member.is_on(&self.host));
        if is_shared { format!("{name}-{}", self.port("client")) } else { name }
    }

    fn port(&self, listener: &str) -> u16 {
        self.ports.get(listener).copied().unwrap_or_default()
    }

    /// The text of `node.toml`.
    pub fn configuration(&self) -> String {
        let mut text = "# Paths are relative: start kvd in this directory.\n".to_owned() + &self.node_section();
        let mut section = |name: &str, lines: Vec<String>| {
            if !lines.is_empty() {
                text += &format!("\n[{name}]\n{}\n", lines.join("\n"));
            }
        };
        section("tls", self.tls_lines());
        if self.is_encrypted() {
            section("encryption", vec![r#"key_file = "storage.key""#.to_owned()]);
        }
        let mut auth = self.copied("auth", &["allow_anonymous"], str::to_owned);
        auth.extend(self.copied("auth", &["stale_max"], quoted));
        if self.setting("auth.policy_file").is_some() {
            auth.push(r#"policy_file = "policy.rego""#.to_owned());
        }
        section("auth", auth);
        let mut audit = self.copied("audit", &["data_access", "files_max"], str::to_owned);
        audit.extend(self.copied("audit", &["file_bytes_max"], quoted));
        if self.setting("audit.file").is_some() {
            audit.push(r#"file = "audit.jsonl""#.to_owned());
        }
        section("audit", audit);
        section("http", self.copied("http", &["hosts"], str::to_owned));
        if self.ports.contains_key("redis") {
            section("redis", self.copied("redis", &["databases"], str::to_owned));
        }
        text
    }

    /// The lines for those of `keys` that a member sets.
    fn copied(&self, section: &str, keys: &[&str], value: fn(&str) -> String) -> Vec<String> {
        let line = |key: &&str| Some(format!("{key} = {}", value(self.setting(&format!("{section}.{key}"))?)));
        keys.iter().filter_map(line).collect()
    }

    fn node_section(&self) -> String {
        let mut text = "[node]\ndata = \"data\"\n".to_owned();
        for listener in ["client", "peer", "admin", "http", "redis"] {
            let Some(port) = self.ports.get(listener) else { continue };
            // What the members keep off the network stays off it.
            let own = self.members[0].settings.get(&format!("node.listen_{listener}"));
            let is_local = matches!(listener, "http" | "redis") && own.is_some_and(|own| is_loopback(host_of(own)));
            let ip = if listener == "admin" || is_local { admin_ip(&self.host) } else { listen_ip(&self.host) };
            if listener == "admin" && own.is_some_and(|own| !is_loopback(host_of(own))) {
                text +=
                    "# The other nodes open this port, which has no TLS, to the network: for /metrics and /readyz.\n";
            }
            text += &format!("listen_{listener} = \"{}\"\n", SocketAddr::new(ip, *port));
        }
        for listener in ["client", "peer"] {
            text += &format!("advertise_{listener} = {}\n", quoted(&address(&self.host, self.port(listener))));
        }
        if self.setting("node.insecure").is_some() && self.setting("tls.cert_file").is_none() {
            text += "insecure = true\n";
        }
        if let Some(zone) = self.setting("node.zone") {
            text += &format!("# The other nodes have zones: name this one's.\n#zone = {}\n", quoted(zone));
        }
        text
    }

    fn tls_lines(&self) -> Vec<String> {
        let files = [
            ("cert_file", "node.pem"),
            ("key_file", "node.key"),
            ("ca_file", "ca.pem"),
            ("peer_cert_file", "peer.pem"),
            ("peer_key_file", "peer.key"),
            ("peer_ca_file", "peer-ca.pem"),
        ];
        let used = files.into_iter().filter(|(key, _)| self.setting(&format!("tls.{key}")).is_some());
        let mut lines: Vec<String> = used.map(|(key, file)| format!("{key} = \"{file}\"")).collect();
        lines.extend(self.copied("tls", &["peer_name"], quoted));
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(host: &str, settings: &[(&str, &str)]) -> Member {
        let description =
            NodeDescription { client: address(host, 7101), peer: address(host, 7201), ..Default::default() };
        let settings = settings.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        Member { description, settings }
    }

    fn configuration(members: &[Member], given: Option<&str>) -> toml::Table {
        NewNode::new(members, given).unwrap().configuration().parse().unwrap()
    }

    #[test]
    fn protection_of_any_member_is_kept() {
        let members = [
            member("a", &[("tls.cert_file", "x"), ("tls.key_file", "x"), ("node.listen_http", "127.0.0.1:7401")]),
            member("b", &[("encryption.key_command", "(set)"), ("auth.policy_file", "p"), ("node.zone", "\"\n")]),
        ];
        let expected = r#"
            tls = { cert_file = "node.pem", key_file = "node.key" }
            encryption = { key_file = "storage.key" }
            auth = { policy_file = "policy.rego" }
            [node]
            data = "data"
            listen_client = "0.0.0.0:7101"
            listen_peer = "0.0.0.0:7201"
            listen_admin = "127.0.0.1:7301"
            listen_http = "127.0.0.1:7401"
            advertise_client = "c:7101"
            advertise_peer = "c:7201"
        "#;
        assert_eq!(configuration(&members, Some("c")), expected.parse::<toml::Table>().unwrap());
    }

    #[test]
    fn new_node_takes_no_port_of_a_member_on_its_host() {
        for (host, given, expected) in [
            ("127.0.0.1", None, "127.0.0.1:7102"),
            ("::1", None, "[::1]:7102"),
            ("a", Some("A"), "a:7102"),
            ("a", Some("b:9201"), "b:9101"),
            ("a", Some("0.0.0.0:7201"), "HOST:7101"),
        ] {
            assert_eq!(configuration(&[member(host, &[])], given)["node"]["advertise_client"].as_str(), Some(expected));
        }
        for given in ["", "a\"", "a:0", "a:b", "a b"] {
            assert!(NewNode::new(&[member("a", &[])], Some(given)).is_err(), "{given}");
        }
    }
}
