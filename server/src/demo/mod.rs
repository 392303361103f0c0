//! `kvd --demo`: a temporary cluster of three `kvd` processes, whose nodes the user can stop and cut off.
//!
//! ```text
//!   stdin ─▶ commands ─▶ Cluster ── a socket pair each ──▶ kvd --demo-node   (see `run::supervised`)
//! ```
//!
//! **Invariant.** However this process ends, its nodes end too. It removes only the directory that it has created.

mod cluster;
mod directory;
pub mod layout;
mod sample;

use anyhow::Result;
use cluster::{Cluster, NODES};
use layout::{BASE_PORT_DEFAULT, Layout, Port};
use std::{
    io::{self, BufRead as _, IsTerminal as _, Read as _, Write as _},
    thread,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};

const HELP: &str = "Type stop N, cut N (from the other nodes), restore N, status or quit. N is 1, 2 or 3.";
const LINE_BYTES_MAX: u64 = 4_096;

/// Runs the demo until `quit`, a signal, or the end of a terminal's input.
pub fn run(base_port: u16) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = signal(SignalKind::hangup())?;
        let mut cluster = Cluster::create(base_port)?;
        tokio::select! {
            biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
            outcome = Box::pin(serve(&mut cluster)) => outcome?,
        }
        // Ctrl-C and Ctrl-D leave the cursor on the prompt's line.
        print_on_terminal("\n");
        drop(cluster);
        print("The demo has ended, and its data is removed.\n");
        Ok(())
    })
}

async fn serve(cluster: &mut Cluster) -> Result<()> {
    print_on_terminal("Starting the nodes and loading the sample...\n");
    cluster.start().await?;
    Box::pin(sample::load(&cluster.layout)).await?;
    print(&introduction(&cluster.layout));
    let is_terminal = io::stdin().is_terminal();
    let mut lines = read_lines()?;
    loop {
        if is_terminal {
            print("demo> ");
        }
        let Some(line) = lines.recv().await else { break };
        let words: Vec<&str> = line.split_whitespace().collect();
        let reply = match words[..] {
            [] => continue,
            ["quit" | "exit"] => return Ok(()),
            ["help"] => Ok(HELP.to_owned()),
            ["status"] => Ok(cluster.status().await),
            ["stop", node] => cluster.stop(node).await,
            ["cut", node] => cluster.cut(node).await,
            ["restore", node] => cluster.restore(node).await,
            [command @ ("stop" | "cut" | "restore"), ..] => Err(anyhow::anyhow!("name one node, such as {command} 3")),
            _ => Err(anyhow::anyhow!("unknown command. {HELP} Run kvctl in another terminal.")),
        };
        match reply {
            Ok(text) => print(&format!("{text}\n")),
            Err(error) => print(&format!("error: {error:#}\n")),
        }
    }
    // A script or a container has no input, and ends the demo with a signal.
    if !is_terminal {
        std::future::pending::<()>().await;
    }
    Ok(())
}

fn introduction(layout: &Layout) -> String {
    let directory = layout.directory.display();
    let [grpc, http, redis] = [Port::Client, Port::Http, Port::Redis].map(|port| layout.addresses(port).join(","));
    let console = layout.address(1, Port::Http);
    let mut kvctl = "kvctl".to_owned();
    if layout.base_port != BASE_PORT_DEFAULT {
        kvctl.push_str(&format!(" -e {grpc}"));
    }
    format!(
        r#"Kvorum is up: {NODES} nodes in {directory}. Ctrl-C stops them and removes their data.
  keyspaces  demo (CP) and demo-ap (AP) with 5,027 flights each; default (CP, empty)
  console    http://{console}/console/
  gRPC       {grpc}
  HTTP       {http}
  Redis      {redis} (database 0 is demo, 1 is demo-ap)
In another terminal, try:
  {kvctl} put greeting hello
  {kvctl} query "SELECT origin, count(*) FROM demo GROUP BY 1"
{HELP}
"#
    )
}

/// Reads stdin on a thread of its own, because the runtime would wait for a blocked read before it ends.
fn read_lines() -> io::Result<mpsc::Receiver<String>> {
    let (sender, lines) = mpsc::channel(1);
    thread::Builder::new().name("kv-stdin".to_owned()).spawn(move || {
        let mut line = Vec::new();
        while io::stdin().lock().take(LINE_BYTES_MAX).read_until(b'\n', &mut line).is_ok_and(|bytes| bytes > 0) {
            if sender.blocking_send(String::from_utf8_lossy(&line).into_owned()).is_err() {
                break;
            }
            line.clear();
        }
    })?;
    Ok(lines)
}

fn print_on_terminal(text: &str) {
    if io::stdout().is_terminal() {
        print(text);
    }
}

fn print(text: &str) {
    // A closed terminal must not prevent the cleanup.
    let _ = io::stdout().write_all(text.as_bytes());
    let _ = io::stdout().flush();
}
