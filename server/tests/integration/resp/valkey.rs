//! A Valkey server for the differential tests.

use super::Redis;
use crate::cluster::{Cluster, prerequisite, wait_until};
use std::{
    os::unix::net::UnixStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

pub struct Valkey {
    process: Child,
    socket: PathBuf,
}

impl Valkey {
    /// Starts it in the cluster's directory.
    pub fn start(cluster: &Cluster) -> Valkey {
        let socket = cluster.root().join("valkey.sock");
        let mut command = Command::new(prerequisite("KVORUM_TEST_VALKEY").join("valkey-server"));
        command
            .args(["--port", "0", "--save", "", "--databases", "6", "--locale-collate", "C", "--unixsocket"])
            .arg(&socket);
        let process = command.current_dir(cluster.root()).stdout(Stdio::null()).spawn().unwrap();
        Valkey { process, socket }
    }

    pub async fn connect(&self) -> Redis {
        Redis::over(wait_until("Valkey", async || UnixStream::connect(&self.socket).ok()).await)
    }
}

impl Drop for Valkey {
    fn drop(&mut self) {
        drop((self.process.kill(), self.process.wait()));
    }
}
