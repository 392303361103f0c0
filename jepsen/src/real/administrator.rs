//! The administrator of a test cluster: a library client and `kvctl`, for events that are commands and not faults.

use super::cluster::{Cluster, NODE_TIMEOUT};
use anyhow::{Context, Result, ensure};
use kvorum_client::{
    Client, Options,
    admin::{KeyspaceSettings, KeyspaceSpec, PlacementOptions},
};
use std::{
    fs,
    path::PathBuf,
    process::{Command, Output, Stdio},
    time::Duration,
};

/// The directory of a run that holds backups and exports.
pub const COPIES: &str = "copies";

/// Runs commands against one cluster, with every right.
pub struct Administrator {
    pub client: Client,
    kvctl: PathBuf,
    directory: PathBuf,
    environment: Vec<(&'static str, String)>,
    placement: PlacementOptions,
}

impl Administrator {
    pub fn of(cluster: &Cluster) -> Result<Self> {
        let directory = cluster.path().join(COPIES);
        let file = |name: &str| cluster.path().join(name).display().to_string();
        let mut environment = vec![("KVCTL_ENDPOINTS", cluster.endpoints().join(","))];
        let mut security = kvorum_client::Security::default();
        if let Some(secure) = &cluster.secure {
            security = secure.admin.clone();
            environment.push(("KVCTL_CACERT", file("ca.pem")));
            environment.push(("KVCTL_CERT", file("admin.pem")));
            environment.push(("KVCTL_KEY_FILE", file("admin.key")));
        }
        let options = Options { timeout: NODE_TIMEOUT, ..Options::default() };
        let client = Client::new_secure(cluster.endpoints(), options, security)?;
        Ok(Administrator {
            client,
            kvctl: cluster.kvd().with_file_name("kvctl"),
            directory,
            environment,
            placement: cluster.placement(),
        })
    }

    /// Prefers the `kvctl` beside this program to that beside the nodes' `kvd`, which a rolling upgrade replaces.
    #[must_use]
    pub fn with_own_kvctl(self) -> Self {
        let own = std::env::current_exe().ok().map(|program| program.with_file_name("kvctl"));
        Administrator { kvctl: own.filter(|path| path.is_file()).unwrap_or(self.kvctl), ..self }
    }

    /// Why `kvctl` cannot be run, if it cannot.
    #[must_use]
    pub fn missing_kvctl(&self) -> Option<String> {
        (!self.kvctl.is_file()).then(|| format!("there is no kvctl at {}", self.kvctl.display()))
    }

    fn command(&self, line: &str) -> Result<Command> {
        fs::create_dir_all(&self.directory).with_context(|| self.directory.display().to_string())?;
        let mut command = Command::new(&self.kvctl);
        command.env_clear().envs(self.environment.clone()).current_dir(&self.directory).stdin(Stdio::null());
        command.args(["--timeout", "20s"]).args(line.split(' '));
        Ok(command)
    }

    /// Starts `kvctl` with the words of `line`, and kills it after `lifetime`.
    pub async fn kill_kvctl_after(&self, line: &str, lifetime: Duration) -> Result<()> {
        let mut child = self.command(line)?.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        tokio::time::sleep(lifetime).await;
        child.kill()?;
        tokio::task::spawn_blocking(move || child.wait()).await??;
        Ok(())
    }

    /// Runs `kvctl` with the words of `line`, in [`COPIES`].
    pub async fn kvctl_output(&self, line: &str) -> Result<Output> {
        let mut command = self.command(line)?;
        Ok(tokio::task::spawn_blocking(move || command.output()).await??)
    }

    /// The same, where any exit code but 0 is an error.
    pub async fn kvctl(&self, line: &str) -> Result<()> {
        let output = self.kvctl_output(line).await?;
        ensure!(output.status.success(), "kvctl {line}: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }

    /// Creates a CP keyspace of this many hash shards, unless it exists.
    pub async fn ensure_keyspace(&self, name: &str, shards: u32) -> Result<()> {
        self.ensure_keyspace_in("cp", name, shards).await
    }

    /// The same in either mode.
    pub async fn ensure_keyspace_in(&self, mode: &str, name: &str, shards: u32) -> Result<()> {
        let admin = self.client.admin().with_timeout(NODE_TIMEOUT);
        if !admin.keyspace_options().await?.contains_key(name) {
            let spec =
                KeyspaceSpec { mode: mode.to_owned(), shard_by: "hash".to_owned(), shards, ..KeyspaceSpec::default() };
            let settings = KeyspaceSettings::from(spec).placement(self.placement.clone());
            Box::pin(admin.create_keyspace_from(name, settings)).await?;
        }
        Ok(())
    }
}
