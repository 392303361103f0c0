//! `kvctl recover`: unsafe recovery after the permanent loss of a majority.
//!
//! **Invariant.** Both the plan and the report state what may be lost, with the log position and time up to which
//! nothing is.

mod torn;

use crate::{
    TIMEOUT_LONG,
    args::{Execute, Globals, OutputFormat, Recover},
    client,
    exit::print_stderr,
    output::{
        Output,
        table::{table, text_or_dash},
    },
};
use kvorum_analytics::timestamp;
use kvorum_client::{
    NodeId,
    admin::{
        Admin,
        recovery::{
            RecoverRequest, RecoveredShard, RecoveryDescription, RecoveryPlan, ShardRecoveryPlan, SurvivingReplica,
        },
    },
};
use serde_json::{Value, json};
use std::process::ExitCode;

pub async fn run(globals: &Globals, output: &Output, command: Recover) -> anyhow::Result<ExitCode> {
    let admin = client(globals, TIMEOUT_LONG)?.admin();
    match command {
        Recover::Plan(nodes) => plan(&admin, output, &nodes.lost).await,
        Recover::Execute(args) => execute(&admin, output, args).await,
        Recover::Report => report(&admin, output).await,
    }
}

async fn plan(admin: &Admin, output: &Output, lost: &[u64]) -> anyhow::Result<ExitCode> {
    let lost: Vec<NodeId> = lost.iter().copied().map(NodeId).collect();
    let forecast = admin.plan_recovery(&lost).await?;
    let torn = admin.plan_torn_transactions(&lost).await;
    if output.format == OutputFormat::Json {
        output.json(&torn::add_to(forecast_json(&forecast), &torn))?;
        return Ok(ExitCode::SUCCESS);
    }
    let rows = forecast.shards.iter().map(|shard| {
        [
            shard.shard.to_string(),
            text_or_dash(&shard.keyspace),
            outcome_text(shard),
            text_or_dash(&shard.survivors.iter().map(survivor_text).collect::<Vec<_>>().join(", ")),
            missing_text(shard),
        ]
    });
    output.line(&table(["SHARD", "KEYSPACE", "STATE", "SURVIVORS (LOG UP TO)", "WHAT MAY BE MISSING"], rows))?;
    output.line(&torn::text(&torn))?;
    for why in &forecast.in_the_way {
        print_stderr(&format!("blocked: {why}"));
    }
    if forecast.in_the_way.is_empty() {
        let names = lost.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        output.line(&format!(
            "nothing was changed. If nodes {names} are permanently lost, and stopped: kvctl recover execute --lost \
             {names} --i-accept-data-loss"
        ))?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn execute(admin: &Admin, output: &Output, args: Execute) -> anyhow::Result<ExitCode> {
    let Execute { nodes, i_accept_data_loss, begin_empty } = args;
    let request = RecoverRequest { lost: nodes.lost, accept_data_loss: i_accept_data_loss, begin_empty };
    let done = admin.recover(request).await?;
    show(admin, output, &[done]).await?;
    Ok(ExitCode::SUCCESS)
}

async fn report(admin: &Admin, output: &Output) -> anyhow::Result<ExitCode> {
    let recoveries = admin.recoveries().await?;
    if recoveries.is_empty() && output.format != OutputFormat::Json {
        output.line("nothing was ever recovered")?;
        return Ok(ExitCode::SUCCESS);
    }
    show(admin, output, &recoveries).await?;
    Ok(ExitCode::SUCCESS)
}

async fn show(admin: &Admin, output: &Output, recoveries: &[RecoveryDescription]) -> anyhow::Result<()> {
    if output.format == OutputFormat::Json {
        let mut documents = Vec::new();
        for recovery in recoveries {
            documents.push(torn::add_to(recovery_json(recovery), &admin.torn_transactions(&recovery.id).await));
        }
        return output.json(&json!({ "recoveries": documents }));
    }
    for recovery in recoveries {
        let lost = recovery.lost.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        output.line(&format!("recovery {} at {}, without nodes {lost}", recovery.id, time_text(recovery.at_ms)))?;
        let rows = recovery.shards.iter().map(|shard| {
            let from = shard.from_node.map(|node| format!("replica {} on node {node}", shard.from_replica));
            [
                shard.shard.to_string(),
                text_or_dash(&shard.keyspace),
                from.unwrap_or_else(|| "nothing: it began empty".to_owned()),
                format!("{}.{}", shard.term, shard.index),
                loss_text(shard),
            ]
        });
        output.line(&table(["SHARD", "KEYSPACE", "FROM", "LOG UP TO", "WHAT MAY BE MISSING"], rows))?;
        output.line(&torn::text(&admin.torn_transactions(&recovery.id).await))?;
    }
    Ok(())
}

fn outcome_text(shard: &ShardRecoveryPlan) -> String {
    let lost = shard.lost;
    let voters = shard.voters;
    match shard.fate.as_str() {
        "kept" => "has its majority, left alone".to_owned(),
        "inherited" => "already recovered, starting".to_owned(),
        "lost" => format!("majority lost, {lost} of {voters}"),
        "gone" => "nothing is left".to_owned(),
        other => other.to_owned(),
    }
}

fn survivor_text(survivor: &SurvivingReplica) -> String {
    let chosen = if survivor.chosen { ", chosen" } else { "" };
    format!("node {} ({}.{}{chosen})", survivor.node, survivor.term, survivor.index)
}

fn missing_text(shard: &ShardRecoveryPlan) -> String {
    match (shard.fate.as_str(), shard.survivors.iter().find(|survivor| survivor.chosen)) {
        ("gone", _) => "everything: drop the keyspace with --force --now, or execute with --begin-empty".to_owned(),
        (_, Some(chosen)) => missing_since(chosen.node, chosen.written_ms),
        (_, None) => "nothing".to_owned(),
    }
}

fn loss_text(shard: &RecoveredShard) -> String {
    shard.from_node.map_or_else(|| "everything".to_owned(), |node| missing_since(node, shard.written_ms))
}

/// This is all that can be known: only the lost nodes had the rest.
fn missing_since(node: u64, written_ms: u64) -> String {
    format!("what the lost nodes acknowledged without node {node}, whose last write is of {}", time_text(written_ms))
}

fn time_text(ms: u64) -> String {
    if ms == 0 { "never".to_owned() } else { format!("{} UTC", timestamp::format((ms * 1_000) as i64)) }
}

fn forecast_json(forecast: &RecoveryPlan) -> Value {
    let survivor = |survivor: &SurvivingReplica| {
        json!({
            "node": survivor.node,
            "replica": survivor.replica,
            "term": survivor.term,
            "index": survivor.index,
            "committed": survivor.committed,
            "written_ms": survivor.written_ms,
            "chosen": survivor.chosen,
        })
    };
    let shards = forecast.shards.iter().map(|shard| {
        json!({
            "shard": shard.shard,
            "keyspace": shard.keyspace,
            "fate": shard.fate,
            "voters": shard.voters,
            "lost": shard.lost,
            "survivors": shard.survivors.iter().map(survivor).collect::<Vec<_>>(),
            "may_be_missing": missing_text(shard),
        })
    });
    json!({
        "survivors": forecast.survivors,
        "in_the_way": forecast.in_the_way,
        "silence_ms": forecast.silence_ms,
        "shards": shards.collect::<Vec<_>>(),
    })
}

fn recovery_json(recovery: &RecoveryDescription) -> Value {
    let shards = recovery.shards.iter().map(|shard| {
        json!({
            "shard": shard.shard,
            "keyspace": shard.keyspace,
            "from_node": shard.from_node,
            "from_replica": shard.from_replica,
            "replica": shard.replica,
            "term": shard.term,
            "index": shard.index,
            "committed": shard.committed,
            "written_ms": shard.written_ms,
            "voters": shard.voters,
            "lost": shard.lost,
            "may_be_missing": loss_text(shard),
        })
    });
    json!({
        "id": recovery.id,
        "at_ms": recovery.at_ms,
        "lost": recovery.lost,
        "shards": shards.collect::<Vec<_>>(),
    })
}
