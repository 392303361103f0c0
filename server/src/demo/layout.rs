//! The ports, files and configurations of a cluster on loopback, for the demo and for `./dev up`.
//!
//! **Invariant.** An existing cluster id or key is kept, so that the nodes' data directories still open.

use crate::run::startup::{new_key, random_number};
use anyhow::{Context as _, Result};
use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    path::{Path, PathBuf},
};

pub const BASE_PORT_DEFAULT: u16 = 7100;

/// The splits divide the flights of 2013 into eight parts of about the same size.
const KEYSPACE: &str = r#"
[[keyspaces]]
name = "demo"
split_at = ["2013-02-15", "2013-04", "2013-05-15", "2013-07", "2013-08-15", "2013-10", "2013-11-15"]
columnar = true
"#;

/// A node listens on the sum of the base port, this number and its own.
#[derive(Clone, Copy)]
pub enum Port {
    Client = 0,
    Peer = 100,
    Admin = 200,
    Http = 300,
    Redis = 400,
}

const LISTENERS: [(&str, Port); 5] = [
    ("listen_client", Port::Client),
    ("listen_peer", Port::Peer),
    ("listen_admin", Port::Admin),
    ("listen_http", Port::Http),
    ("listen_redis", Port::Redis),
];

pub struct Layout {
    pub directory: PathBuf,
    pub base_port: u16,
    /// Nodes with higher numbers join later.
    pub initial_members: u16,
}

impl Layout {
    pub fn address(&self, node: u16, port: Port) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, self.base_port + port as u16 + node))
    }

    /// One port of each initial member.
    pub fn addresses(&self, port: Port) -> Vec<String> {
        (1..=self.initial_members).map(|node| self.address(node, port).to_string()).collect()
    }

    pub fn config_file(&self, node: u16) -> PathBuf {
        self.directory.join(format!("node{node}.toml"))
    }

    pub fn check_ports(&self, node: u16) -> Result<()> {
        for (_, port) in LISTENERS {
            let address = self.address(node, port);
            TcpListener::bind(address).with_context(|| format!("cannot listen on {address}"))?;
        }
        let gossip = self.address(node, Port::Peer);
        UdpSocket::bind(gossip).with_context(|| format!("cannot listen on {gossip} (UDP)"))?;
        Ok(())
    }

    /// `more` is appended to the file.
    pub fn write_config(&self, node: u16, more: &str) -> Result<()> {
        let mut text = "# Rewritten at each start.\n[redis]\ndatabases = [\"demo\", \"demo-ap\"]\n\n".to_owned();
        text.push_str(&format!("[node]\ndata = {}\n", quoted(&self.directory.join(format!("node{node}/data")))?));
        for (key, port) in LISTENERS {
            text.push_str(&format!("{key} = \"{}\"\n", self.address(node, port)));
        }
        if node <= self.initial_members {
            text.push_str(&format!("id = {node}\n\n{}{KEYSPACE}", self.cluster_section()?));
        }
        text.push_str(more);
        write(&self.config_file(node), &text)
    }

    fn cluster_section(&self) -> Result<String> {
        let id_file = self.directory.join("cluster-id");
        if !id_file.exists() {
            write(&id_file, &format!("{:032x}", random_number()?))?;
        }
        let key_file = self.directory.join("cluster.key");
        if !key_file.exists() {
            new_key()?.write_new(&key_file)?;
        }
        let id = fs::read_to_string(&id_file).with_context(|| format!("cannot read {}", id_file.display()))?;
        let mut text = format!("[cluster]\nid = \"{}\"\nkey_file = {}\n", id.trim(), quoted(&key_file)?);
        for node in 1..=self.initial_members {
            let client = self.address(node, Port::Client);
            let peer = self.address(node, Port::Peer);
            text.push_str(&format!("\n[[cluster.nodes]]\nid = {node}\nclient = \"{client}\"\npeer = \"{peer}\"\n"));
        }
        Ok(text)
    }
}

fn quoted(path: &Path) -> Result<toml::Value> {
    let text = path.to_str().with_context(|| format!("{} is not UTF-8: choose another directory", path.display()))?;
    Ok(toml::Value::from(text))
}

fn write(file: &Path, text: &str) -> Result<()> {
    fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
}
