//! Prints the result of `--dry-run`: the planned moves, their size, and how many replicas each shard can still lose.

use super::table::{or_dash, table};
use crate::{
    args::{OutputFormat, parse},
    commands::operator::format_task,
    output::Output,
};
use kvorum_client::admin::operators::{ChangeReply, PlannedMove};
use serde_json::{Value, json};
use std::process::ExitCode;

pub fn show(output: &Output, reply: &ChangeReply) -> anyhow::Result<ExitCode> {
    let bytes: u64 = reply.moves.iter().filter_map(|planned| planned.bytes).sum();
    let unknown = reply.moves.iter().filter(|planned| planned.bytes.is_none()).count();
    if output.format == OutputFormat::Json {
        let moves: Vec<Value> = reply.moves.iter().map(move_json).collect();
        output.json(&json!({
            "dry_run": true,
            "moves": moves,
            "bytes": bytes,
            "bytes_unknown_of": unknown,
            "held_up": reply.held_up,
        }))?;
        return Ok(ExitCode::SUCCESS);
    }
    if !reply.moves.is_empty() {
        let rows = reply.moves.iter().map(|planned| {
            [
                planned.shard.to_string(),
                planned.keyspace.clone(),
                format_task(&planned.task, planned.from_node, planned.to_node),
                or_dash(planned.bytes.map(parse::bytes)),
                planned.spare_before.to_string(),
                format!("{}{}", planned.spare_meanwhile, if planned.spare_meanwhile == 0 { " !" } else { "" }),
            ]
        });
        output.line(&table(["SHARD", "KEYSPACE", "TASK", "BYTES", "CAN LOSE NOW", "MEANWHILE"], rows))?;
        let plural = if reply.moves.len() == 1 { "" } else { "s" };
        let more = if unknown == 0 { String::new() } else { format!(", not counting {unknown} of unknown size") };
        output.line(&format!("{} change{plural}, about {}{more}", reply.moves.len(), parse::bytes(bytes)))?;
    }
    for why in &reply.held_up {
        output.line(&format!("! could not be done: {why}"))?;
    }
    output.line("nothing was changed: this was a dry run")?;
    Ok(ExitCode::SUCCESS)
}

fn move_json(planned: &PlannedMove) -> Value {
    json!({
        "shard": planned.shard,
        "keyspace": planned.keyspace,
        "task": planned.task,
        "from": planned.from_node,
        "to": planned.to_node,
        "bytes": planned.bytes,
        "can_lose_now": planned.spare_before,
        "can_lose_meanwhile": planned.spare_meanwhile,
    })
}
