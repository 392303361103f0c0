//! `kvctl cluster rolling-restart`: restarts nodes one at a time with a user-supplied command.
//!
//! For each node it waits for a healthy cluster, runs the command, and waits for the node to restart and the cluster to
//! be healthy again. If a wait exceeds `--patience`, it stops and lists the remaining nodes. A node that shuts down
//! gracefully transfers its leaderships itself.
//!
//! **Invariant.** No node is restarted until all nodes respond and all replicas have caught up, so at most one node is
//! down at a time.

use super::health::{HealthSnapshot, leads_metadata};
use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, OutputFormat, RollingRestart},
    client,
    exit::{Incomplete, NotFound, RolledBack, print_stderr},
    output::{Output, table::table},
};
use kvorum_client::admin::{Admin, NodeDescription};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;
use std::{
    os::unix::process::CommandExt as _,
    process::{Command, ExitCode, Stdio},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How often cluster health is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How often the restart command is checked for exit.
const COMMAND_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub async fn run(globals: &Globals, output: &Output, args: RollingRestart) -> anyhow::Result<ExitCode> {
    let admin = client(globals, TIMEOUT_DEFAULT)?.admin();
    let nodes = admin.nodes().await?;
    let order = order(&admin, &nodes, &args).await?;
    let filled = order.iter().map(|node| Ok((node.id, expand_command(&args.command, node.id, &node.client)?)));
    let lines: Vec<(u64, String)> = filled.collect::<Result<_, RolledBack>>()?;
    if args.dry_run {
        return print_plan(output, &lines);
    }
    for (at, (node, line)) in lines.iter().enumerate() {
        let remaining: Vec<String> = lines[at..].iter().map(|(node, _)| node.to_string()).collect();
        let resume_flag = format!("--nodes {}", remaining.join(","));
        let before = wait_healthy(&admin, args.patience).await.map_err(|why| {
            RolledBack(format!("node {node} was not touched: {why}. Once that is fixed, continue with {resume_flag}"))
        })?;
        let Some(start) = before.start_count_of(*node) else {
            return Err(RolledBack(format!(
                "node {node} was not touched: it does not answer. Continue with {resume_flag}"
            ))
            .into());
        };
        if !output.quiet {
            print_stderr(&format!("node {node}: {line}"));
        }
        let started = Instant::now();
        execute(line, args.patience).await.map_err(|why| {
            Incomplete(format!("node {node}: the command {why}. Check the node, then continue with {resume_flag}"))
        })?;
        wait_restarted(&admin, *node, start, args.patience).await.map_err(|why| {
            Incomplete(format!("node {node}: {why}. Check the node, then continue with {resume_flag}"))
        })?;
        if !output.quiet {
            print_stderr(&format!("node {node}: healthy again after {:.1} s", started.elapsed().as_secs_f64()));
        }
    }
    let done: Vec<u64> = lines.iter().map(|(node, _)| *node).collect();
    match output.format {
        OutputFormat::Json => output.json(&json!({ "restarted": done }))?,
        OutputFormat::Table | OutputFormat::Raw => output.line(&format!("{} node(s) restarted", done.len()))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// The nodes to restart, in order. The metadata leader comes last, so that its leadership moves only once.
async fn order(
    admin: &Admin,
    nodes: &[NodeDescription],
    args: &RollingRestart,
) -> anyhow::Result<Vec<NodeDescription>> {
    let found = |id: u64| {
        let known: Vec<String> = nodes.iter().map(|node| node.id.to_string()).collect();
        let node = nodes.iter().find(|node| node.id == id).cloned();
        node.ok_or_else(|| NotFound(format!("there is no node {id}: the cluster has {}", known.join(", "))))
    };
    if !args.nodes.is_empty() {
        return Ok(args.nodes.iter().map(|id| found(*id)).collect::<Result<_, _>>()?);
    }
    let from = args.from.map(found).transpose()?.map_or(0, |node| node.id);
    let reports = admin.node_status().await;
    let leader = reports.iter().filter_map(|report| report.status.as_ref().ok()).find(|status| leads_metadata(status));
    let leader = leader.map(|status| status.node);
    let mut order: Vec<NodeDescription> =
        nodes.iter().filter(|node| node.id >= from || Some(node.id) == leader).cloned().collect();
    order.sort_by_key(|node| (Some(node.id) == leader, node.id));
    Ok(order)
}

fn print_plan(output: &Output, lines: &[(u64, String)]) -> anyhow::Result<ExitCode> {
    match output.format {
        OutputFormat::Json => {
            let steps: Vec<_> = lines.iter().map(|(node, line)| json!({ "node": node, "command": line })).collect();
            output.json(&json!({ "dry_run": true, "steps": steps }))?;
        }
        OutputFormat::Table | OutputFormat::Raw => {
            let rows = lines.iter().map(|(node, line)| [node.to_string(), line.clone()]);
            output.line(&table(["NODE", "COMMAND"], rows))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Expands the command for one node. The address comes from the node and ends up in a shell, so it is validated.
fn expand_command(command: &str, node: u64, address: &str) -> Result<String, RolledBack> {
    let is_harmless = |letter: char| letter.is_ascii_alphanumeric() || ".:-_%[]".contains(letter);
    if command.contains("{address}") && !address.chars().all(is_harmless) {
        let why = "it has characters that a shell may take for something else: use {node} instead of {address}";
        return Err(RolledBack(format!("node {node} says that its address is {address:?}: {why}")));
    }
    Ok(command.replace("{node}", &node.to_string()).replace("{address}", address))
}

async fn execute(line: &str, timeout: Duration) -> Result<(), String> {
    let mut shell = Command::new("sh");
    // The command's output goes to stderr, to keep stdout machine-readable.
    shell.arg("-c").arg(line).stdin(Stdio::null()).stdout(std::io::stderr()).process_group(0);
    let spawn_error = |error: std::io::Error| format!("could not be run: {error}");
    let mut running = shell.spawn().map_err(spawn_error)?;
    let deadline = Instant::now() + timeout;
    loop {
        match running.try_wait().map_err(spawn_error)? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(format!("ended with {status}")),
            None if Instant::now() < deadline => sleep(COMMAND_POLL_INTERVAL).await,
            None => {
                // Kill the whole process group, or a child could restart the node later, unexpectedly. Errors are
                // ignored because it may have just exited.
                let group = Pid::from_child(&running);
                let _ = kill_process_group(group, Signal::KILL);
                let _ = running.wait();
                return Err(format!("did not end within {timeout:?}, and may still take effect"));
            }
        }
    }
}

/// Waits until the whole cluster is healthy.
async fn wait_healthy(admin: &Admin, timeout: Duration) -> Result<HealthSnapshot, String> {
    let deadline = Instant::now() + timeout;
    loop {
        let health = HealthSnapshot::collect(admin).await;
        match health.problem() {
            None => return Ok(health),
            Some(why) if Instant::now() >= deadline => return Err(why),
            Some(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Waits until the node's start count exceeds `start` and the whole cluster is healthy.
async fn wait_restarted(admin: &Admin, node: u64, start: u64, timeout: Duration) -> Result<(), String> {
    let deadline = Instant::now() + timeout;
    loop {
        let health = HealthSnapshot::collect(admin).await;
        let why = match health.start_count_of(node) {
            None => "it does not answer".to_owned(),
            Some(now) if now <= start => "it was not restarted: its start count is unchanged".to_owned(),
            Some(_) => match health.problem() {
                None => return Ok(()),
                Some(why) => why,
            },
        };
        if Instant::now() >= deadline {
            return Err(format!("not healthy again within {timeout:?}: {why}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_placeholders_are_expanded_safely() {
        let line = expand_command("ssh {address} restart kvd@{node} {other}", 3, "10.0.0.3:7101");
        assert_eq!(line.unwrap(), "ssh 10.0.0.3:7101 restart kvd@3 {other}");
        assert_eq!(
            expand_command("restart {address}", 1, "[fe80::1%eth0]:7101").unwrap(),
            "restart [fe80::1%eth0]:7101"
        );
        for evil in ["x;reboot;:7101", "$(reboot):1", "a b:1", "`x`:1", "a\nb:1", "a'b:1"] {
            let RolledBack(why) = expand_command("ssh {address}", 3, evil).unwrap_err();
            assert!(why.contains("use {node}"), "{why}");
            assert!(expand_command("ssh node{node}", 3, evil).is_ok(), "the address is not used");
        }
    }

    #[tokio::test]
    async fn failing_or_hanging_command_is_reported() {
        let timeout = Duration::from_secs(20);
        assert_eq!(execute("exit 0", timeout).await, Ok(()));
        assert!(execute("exit 3", timeout).await.unwrap_err().contains('3'));
        let mark = std::env::temp_dir().join(format!("kvctl-rolling-{}", std::process::id()));
        let line = format!("(sleep 1; touch {}); true", mark.display());
        assert!(execute(&line, Duration::from_millis(50)).await.unwrap_err().contains("did not end"));
        sleep(Duration::from_millis(1_500)).await;
        assert!(!mark.exists(), "a child process survived");
    }
}
