//! Runs the real `kvctl` binary and captures its output and exit code.

use super::Cluster;
use serde_json::Value;
use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// One run of kvctl.
#[derive(Debug)]
pub struct Run {
    pub code: i32,
    pub out: String,
    pub err: String,
}

impl Run {
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts exit code 0.
    #[track_caller]
    pub fn ok(self) -> Run {
        assert_eq!(self.code, 0, "{self:?}");
        self
    }

    /// Asserts this exit code, an error message and empty stdout.
    #[track_caller]
    pub fn code_is(self, code: i32) {
        assert_eq!((self.code, self.out.as_str()), (code, ""), "{self:?}");
        assert!(self.err.contains("error: "), "{self:?}");
    }

    /// Asserts a usage error (exit code 2) whose message contains all of `parts`.
    #[track_caller]
    pub fn refused(self, parts: &[&str]) {
        assert_eq!(self.code, 2, "{self:?}");
        for part in parts {
            assert!(self.err.contains(part), "{part} is not named: {self:?}");
        }
        assert_eq!(self.out, "", "data goes to stdout, nothing else");
    }
}

/// The `kvctl` next to `kvd`, built with the workspace.
pub fn program() -> PathBuf {
    let path = Path::new(env!("CARGO_BIN_EXE_kvd")).with_file_name("kvctl");
    assert!(path.exists(), "{} is missing: build it with `cargo build -p kvctl`", path.display());
    path
}

/// Runs kvctl against `endpoints` with an otherwise empty environment.
pub async fn kvctl_at(endpoints: &[String], arguments: &[&str]) -> Run {
    kvctl_with(&[("KVCTL_ENDPOINTS", &endpoints.join(","))], arguments).await
}

/// Runs kvctl with exactly this environment.
pub async fn kvctl_with(environment: &[(&str, &str)], arguments: &[&str]) -> Run {
    let mut command = Command::new(program());
    command.env_clear().envs(environment.iter().copied()).args(arguments).stdin(Stdio::null());
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    Run {
        code: output.status.code().expect("ends by itself"),
        out: String::from_utf8_lossy(&output.stdout).into_owned(),
        err: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Runs kvctl against a cluster.
pub async fn kvctl(cluster: &Cluster, arguments: &[&str]) -> Run {
    kvctl_at(&cluster.endpoints(), arguments).await
}

/// Runs kvctl with `-o json`, asserts success and parses the output.
pub async fn kvctl_json(cluster: &Cluster, arguments: &[&str]) -> Value {
    let run = kvctl(cluster, &[arguments, &["-o", "json"]].concat()).await;
    run.ok().json()
}
