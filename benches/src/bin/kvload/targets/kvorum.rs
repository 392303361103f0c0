//! Starts a Kvorum cluster of N `kvd` processes for benchmarks.
//!
//! Its keyspaces are `load` (CP, hash-sharded) and, on request, `load-ap` (AP) and `load-range` (CP, one shard in key
//! order).

use super::{Cluster, ClusterOptions, System, free_ports, local};
use crate::{drivers::Driver, slow::DelayProxies};
use anyhow::Result;
use kvorum_launcher::config::{member_section, node_section, write_private};
use std::{fmt::Write as _, fs};

/// Configuration of the AP keyspace `load-ap` with `shards` shards. The Redis protocol cannot name a level, and its
/// reads are compared with those of a single server, so the keyspace reads at `session`.
pub fn ap_keyspace_config(shards: u32) -> String {
    format!(
        "[[keyspaces]]\nname = \"load-ap\"\nmode = \"ap\"\nread_level = \"session\"\nshard_by = \"hash:{shards}\"\n\n"
    )
}

/// Configuration of the range-sharded keyspace `load-range`, for scans.
pub fn range_keyspace_config() -> &'static str {
    "[[keyspaces]]\nname = \"load-range\"\nsplit = \"off\"\n\n"
}

/// Nodes with this in their configuration also get HTTP and Redis listeners.
pub const ADAPTERS_CONFIG: &str = "[redis]\ndatabases = [\"load\", \"load-ap\"]\n\n";

/// Delay proxies to put in front of the last node, if any.
pub type OptionalProxies<'a> = Option<&'a DelayProxies>;

impl Cluster {
    /// Starts nodes with a keyspace `load` of `shards` shards. `extra_config` is appended to their configuration.
    pub async fn kvorum(setting: &ClusterOptions, shards: u32, extra_config: &str) -> Result<Self> {
        Self::kvorum_with_proxies(setting, shards, extra_config, None).await
    }

    /// Like `kvorum`, with all traffic to the last node going through the proxies.
    pub async fn kvorum_with_proxies(
        setting: &ClusterOptions,
        shards: u32,
        extra_config: &str,
        proxies: OptionalProxies<'_>,
    ) -> Result<Self> {
        let nodes = setting.nodes;
        let mut cluster = Cluster::new(System::Kvorum, setting)?;
        let ports = setting.ports(3 * nodes)?;
        let address = |kind: usize, member: usize| local(ports[kind * nodes + member]);
        let key_file = cluster.directory.path().join("cluster.key");
        write_private(&key_file, &format!("{}\n", "5a".repeat(32)))?;
        let mut all = format!("[cluster]\nid = \"{}\"\nkey_file = \"{}\"\n\n", "c0".repeat(16), key_file.display());
        if let Some(tls) = &cluster.tls {
            writeln!(all, "[tls]\ncert_file = \"{}\"\nkey_file = \"{}\"\n", tls.certificate, tls.key)?;
        }
        let mut proxy_address = None;
        for member in 0..nodes {
            let mut client = address(0, member);
            let mut peer = address(1, member);
            if let Some(proxies) = proxies.filter(|_| member == nodes - 1) {
                client = proxies.proxy(client).await?;
                peer = proxies.proxy(peer).await?;
                proxy_address = Some(client.clone());
            }
            all.push_str(&member_section(member as u64 + 1, client, peer));
        }
        write!(all, "[[keyspaces]]\nname = \"load\"\nmode = \"cp\"\nshard_by = \"hash:{shards}\"\n\n{extra_config}")?;
        for member in 0..nodes {
            let addresses = [0, 1, 2].map(|kind| address(kind, member));
            cluster.start_kvd(setting, addresses, (&format!("id = {}\n", member + 1), &all), &[])?;
        }
        // Clients must use the advertised address, which is the proxy's.
        if let (Some(last), Some(proxy_address)) = (cluster.endpoints.last_mut(), proxy_address) {
            *last = proxy_address;
        }
        cluster.wait_until_ready(Driver::Unary).await?;
        Ok(cluster)
    }

    /// Starts one more `kvd` that joins the cluster. Does not wait for it.
    pub fn join(&mut self, setting: &ClusterOptions, extra_config: &str) -> Result<()> {
        let ports = free_ports(3)?;
        let addresses = [0, 1, 2].map(|kind: usize| local(ports[kind]));
        let key_file = self.directory.path().join("cluster.key").to_string_lossy().into_owned();
        let peers = fs::read_to_string(self.directory.path().join("node1.toml"))?;
        let peers: Vec<&str> =
            peers.lines().filter_map(|line| line.strip_prefix("peer = ")).map(|peer| peer.trim_matches('"')).collect();
        let join = ["--join", &peers.join(","), "--cluster-key", &key_file];
        self.start_kvd(setting, addresses, ("", extra_config), &join)
    }

    /// Starts the next member on its client, peer and admin addresses.
    fn start_kvd(
        &mut self,
        setting: &ClusterOptions,
        [client, peer, admin]: [String; 3],
        (id, rest): (&str, &str),
        arguments: &[&str],
    ) -> Result<()> {
        let mut adapters = String::new();
        if rest.contains(ADAPTERS_CONFIG) {
            let ports = free_ports(2)?;
            let http = local(ports[0]);
            let redis = local(ports[1]);
            adapters = format!("listen_http = \"{http}\"\nlisten_redis = \"{redis}\"\n");
            self.adapters.insert(client.clone(), (http, redis));
        }
        let folder = self.directory.path();
        let name = format!("node{}", self.members.len() + 1);
        let node = node_section(id, &folder.join(&name), [&client, &peer, &admin]);
        let file = folder.join(format!("{name}.toml"));
        fs::write(&file, format!("{node}{adapters}\n{rest}"))?;
        let file = file.to_string_lossy().into_owned();
        let arguments: Vec<&str> = ["--config", &file].into_iter().chain(arguments.iter().copied()).collect();
        self.start(setting, &arguments)?;
        self.endpoints.push(client);
        self.metrics.push(admin);
        Ok(())
    }
}
