//! Host requirements for network namespaces, and a wrapper of the `ip` program.
//!
//! Every error states what is missing and how to get it.

use anyhow::{Context, Result, bail};
use std::{
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

/// The capabilities of this machine.
#[derive(Clone, Debug)]
pub struct Host {
    pub is_root: bool,
    /// The TUN clone device, if the kernel has one.
    pub tun: Option<PathBuf>,
    /// Path of `ip`, if installed.
    pub ip: Option<PathBuf>,
}

impl Host {
    /// Probes this machine.
    #[must_use]
    pub fn here() -> Self {
        let tun = PathBuf::from("/dev/net/tun");
        let path = std::env::var_os("PATH").unwrap_or_default();
        let ip = std::env::split_paths(&path).map(|place| place.join("ip")).find(|program| program.is_file());
        Host { is_root: rustix::process::geteuid().is_root(), tun: tun.exists().then_some(tun), ip }
    }

    /// Returns `ip` if all requirements are met.
    pub fn ip(&self) -> Result<Ip> {
        if !self.is_root {
            bail!("network namespaces need root: run jepsen as root");
        }
        if self.tun.is_none() {
            bail!("/dev/net/tun is missing: load it with `modprobe tun`, or give a container `--device /dev/net/tun`");
        }
        match &self.ip {
            Some(program) => Ok(Ip(program.clone())),
            None => bail!("there is no program `ip` in PATH: install iproute2 (apt-get install iproute2)"),
        }
    }
}

/// The program `ip`.
#[derive(Clone, Debug)]
pub struct Ip(PathBuf);

impl Ip {
    /// Runs one command and returns its output.
    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        let output = Command::new(&self.0).args(arguments).stdin(Stdio::null()).output();
        self.check_output(&arguments.join(" "), output)
    }

    /// Runs several commands in one batch, optionally inside a namespace.
    pub fn batch(&self, namespace: Option<&str>, lines: &[String]) -> Result<()> {
        let mut command = Command::new(&self.0);
        if let Some(namespace) = namespace {
            command.args(["-netns", namespace]);
        }
        command.args(["-batch", "-"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let text = lines.join("\n") + "\n";
        let run = || {
            let mut child = command.spawn()?;
            // Dropping stdin closes it, which ends the batch.
            child.stdin.take().expect("it is piped").write_all(text.as_bytes())?;
            child.wait_with_output()
        };
        self.check_output(&lines.join("; "), { run }()).map(drop)
    }

    /// A command that runs `program` in a namespace. `ip` execs it, so the process id stays the same.
    pub fn inside(&self, namespace: &str, program: &Path) -> Command {
        let mut command = Command::new(&self.0);
        command.args(["netns", "exec", namespace]).arg(program);
        command
    }

    fn check_output(&self, what: &str, output: std::io::Result<Output>) -> Result<String> {
        let output = output.with_context(|| format!("{} cannot be started", self.0.display()))?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            let stderr = stderr.trim();
            let hint = match stderr.contains("Operation not permitted") {
                true => " (a container needs the capabilities NET_ADMIN and SYS_ADMIN)",
                false => "",
            };
            bail!("`ip {what}`: {stderr}{hint}");
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_requirement_error_says_what_to_do() {
        let full = Host { is_root: true, tun: Some("/dev/net/tun".into()), ip: Some("/bin/false".into()) };
        let refusal = |host: Host| host.ip().unwrap_err().to_string();
        assert!(refusal(Host { is_root: false, ..full.clone() }).contains("run jepsen as root"));
        assert!(refusal(Host { tun: None, ..full.clone() }).contains("modprobe tun"));
        assert!(refusal(Host { ip: None, ..full.clone() }).contains("install iproute2"));
        let failed = full.ip().unwrap().run(&["netns", "add", "x"]).unwrap_err().to_string();
        assert!(failed.starts_with("`ip netns add x`"), "{failed}");
    }
}
