//! `kvctl scrub`: verify the table files of every node, and show the progress.

use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, OutputFormat, parse},
    client,
    exit::{CONDITION_FAILED, Incomplete, print_stderr},
    output::{Output, table::table},
};
use clap::Args;
use kvorum_client::{ClientError, admin::scrub::ScrubProgress};
use serde_json::{Value, json};
use std::{collections::BTreeMap, process::ExitCode, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub struct Scrub {
    /// Only show each node's newest scrub; start none
    #[arg(long)]
    status: bool,
}

pub async fn run(globals: &Globals, output: &Output, args: &Scrub) -> anyhow::Result<ExitCode> {
    let admin = client(globals, TIMEOUT_DEFAULT)?.admin();
    let mut reports = if args.status { admin.scrub_status().await } else { admin.start_scrub().await };
    let mut nodes = BTreeMap::new();
    // An address stays here once it has failed: its node may have missed the start, and would show an older pass.
    let mut failures = BTreeMap::new();
    let mut shown_percent = 0;
    loop {
        nodes.clear();
        for report in reports {
            match report.progress {
                Ok(_) if failures.contains_key(&report.address) => {}
                Ok(progress) => drop(nodes.insert(progress.node, progress)),
                Err(failure) => drop(failures.insert(report.address, failure)),
            }
        }
        if args.status || nodes.values().all(|progress| progress.state != "running") {
            break;
        }
        let verified: u64 = nodes.values().map(|progress| progress.verified_bytes).sum();
        let total: u64 = nodes.values().map(|progress| progress.total_bytes).sum();
        let percent = verified * 100 / total.max(1);
        if percent > shown_percent && verified < total {
            shown_percent = percent;
            print_stderr(&format!("verified {} of {}", parse::bytes(verified), parse::bytes(total)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        reports = admin.scrub_status().await;
    }
    if nodes.is_empty()
        && let Some((_, failure)) = failures.pop_first()
    {
        return Err(ClientError::from(failure).into());
    }
    print(output, &nodes)?;
    let mut unchecked: Vec<String> =
        failures.iter().map(|(address, it)| format!("{address}: {}", it.message)).collect();
    for progress in nodes.values().filter(|progress| !args.status && progress.state == "none") {
        unchecked.push(format!("node {} has restarted", progress.node));
    }
    if !unchecked.is_empty() {
        return Err(Incomplete(format!("not every node was checked: {}", unchecked.join("; "))).into());
    }
    if nodes.values().all(|progress| progress.problems.is_empty()) {
        return Ok(ExitCode::SUCCESS);
    }
    print_stderr("a node repairs damage from the other replicas: `kvctl doctor` shows whether it has");
    Ok(ExitCode::from(CONDITION_FAILED))
}

fn print(output: &Output, nodes: &BTreeMap<u64, ScrubProgress>) -> anyhow::Result<()> {
    if output.format == OutputFormat::Json {
        let nodes: Vec<Value> = nodes.values().map(progress_json).collect();
        output.json(&json!({ "nodes": nodes }))?;
        return Ok(());
    }
    let rows = nodes.values().map(|progress| {
        let verified = format!("{} of {}", parse::bytes(progress.verified_bytes), parse::bytes(progress.total_bytes));
        [progress.node.to_string(), progress.state.clone(), verified]
    });
    output.line(&table(["NODE", "STATE", "VERIFIED"], rows))?;
    for progress in nodes.values() {
        for problem in &progress.problems {
            output.line(&format!("node {}: {problem}", progress.node))?;
        }
    }
    Ok(())
}

fn progress_json(progress: &ScrubProgress) -> Value {
    json!({
        "node": progress.node,
        "state": progress.state,
        "verified_bytes": progress.verified_bytes,
        "total_bytes": progress.total_bytes,
        "problems": progress.problems,
    })
}
