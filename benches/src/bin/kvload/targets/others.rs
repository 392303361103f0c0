//! Starts etcd and Redis clusters, configured for the same durability as Kvorum and with defaults otherwise.
//!
//! - etcd: defaults, with a backend quota of 8 GiB.
//! - Redis: a primary and its replicas, each of which syncs every command before replying.

use super::{Cluster, ClusterOptions, System, local};
use crate::drivers::Driver;
use anyhow::Result;
use std::fs;

impl Cluster {
    /// Starts a cluster of any system; Kvorum gets one shard.
    pub async fn of_system(system: System, options: &ClusterOptions) -> Result<Self> {
        match system {
            System::Kvorum => Cluster::kvorum(options, 1, "").await,
            System::Etcd => Cluster::etcd(options).await,
            System::Redis => Cluster::redis(options).await,
        }
    }

    async fn etcd(options: &ClusterOptions) -> Result<Self> {
        let nodes = options.nodes;
        let mut cluster = Cluster::new(System::Etcd, options)?;
        let ports = options.ports(3 * nodes)?;
        let tls = cluster.tls.clone();
        let scheme = if options.has_tls { "https" } else { "http" };
        let client = |member: usize| format!("{scheme}://{}", local(ports[member]));
        let peer = |member: usize| format!("{scheme}://{}", local(ports[nodes + member]));
        let all: Vec<String> = (0..nodes).map(|member| format!("m{member}={}", peer(member))).collect();
        for (member, port) in ports.iter().take(nodes).enumerate() {
            let name = format!("m{member}");
            let data = cluster.directory.path().join(&name).to_string_lossy().into_owned();
            let metrics = local(ports[2 * nodes + member]);
            let mut arguments = vec![
                ("--name", name),
                ("--data-dir", data),
                ("--listen-client-urls", client(member)),
                ("--advertise-client-urls", client(member)),
                ("--listen-peer-urls", peer(member)),
                ("--initial-advertise-peer-urls", peer(member)),
                ("--initial-cluster", all.join(",")),
                ("--initial-cluster-state", "new".to_owned()),
                ("--quota-backend-bytes", (8_u64 << 30).to_string()),
                ("--log-level", "error".to_owned()),
                ("--listen-metrics-urls", format!("http://{metrics}")),
            ];
            if let Some(tls) = &tls {
                arguments.extend(["--cert-file", "--peer-cert-file"].map(|name| (name, tls.certificate.clone())));
                arguments.extend(["--key-file", "--peer-key-file"].map(|name| (name, tls.key.clone())));
                arguments.push(("--peer-trusted-ca-file", tls.ca.clone()));
            }
            let arguments: Vec<&str> = arguments.iter().flat_map(|(name, value)| [*name, value.as_str()]).collect();
            cluster.start(options, &arguments)?;
            cluster.endpoints.push(local(*port));
            cluster.metrics.push(metrics);
        }
        cluster.wait_until_ready(Driver::Etcd).await?;
        Ok(cluster)
    }

    async fn redis(options: &ClusterOptions) -> Result<Self> {
        let mut cluster = Cluster::new(System::Redis, options)?;
        let ports = options.ports(options.nodes)?;
        let tls = cluster.tls.clone();
        for (member, port) in ports.iter().enumerate() {
            let folder = cluster.directory.path().join(format!("m{member}"));
            fs::create_dir(&folder)?;
            let data = folder.to_string_lossy().into_owned();
            let port = port.to_string();
            let mut arguments = vec!["--dir", &data, "--bind", "127.0.0.1", "--save", ""];
            match &tls {
                None => arguments.extend(["--port", &port]),
                Some(tls) => {
                    arguments.extend(["--port", "0", "--tls-port", &port, "--tls-replication", "yes"]);
                    arguments.extend(["--tls-cert-file", &tls.certificate, "--tls-key-file", &tls.key]);
                    arguments.extend(["--tls-ca-cert-file", &tls.ca, "--tls-auth-clients", "no"]);
                }
            }
            arguments.extend(["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]);
            let primary = format!("127.0.0.1 {}", ports[0]);
            if member > 0 {
                arguments.extend(["--replicaof", &primary]);
            }
            cluster.start(options, &arguments)?;
            cluster.endpoints.push(format!("127.0.0.1:{port}"));
        }
        cluster.wait_until_ready(Driver::Redis).await?;
        Ok(cluster)
    }
}
