//! `kvctl consumer`: manages durable consumers, and works on their events.

mod pipe;
mod print;
mod verify;
mod worker;

use crate::{
    TIMEOUT_DEFAULT, TIMEOUT_LONG,
    args::{Consumer, CreateConsumer, Globals, OutputFormat, parse},
    client,
    commands::keyspace::drops::confirm,
    output::{Output, escaped},
};
use kvorum_client::consumer::{ConsumerSpec, ConsumerState, ConsumerStatus, ReplaySummary, SinkKind, Start};
use serde_json::{Value, json};
use std::process::ExitCode;

pub async fn run(
    globals: &Globals,
    output: &Output,
    command: Consumer,
    is_keyspace_given: bool,
) -> anyhow::Result<ExitCode> {
    // These wait for every shard, or for a receiver.
    let is_slow = matches!(
        command,
        Consumer::Create(_) | Consumer::Reset { .. } | Consumer::Verify { .. } | Consumer::Replay { .. }
    );
    let client = client(globals, if is_slow { TIMEOUT_LONG } else { TIMEOUT_DEFAULT })?;
    let admin = client.admin();
    match command {
        Consumer::Create(create) => {
            let status = admin.create_consumer(spec_of(create, &globals.keyspace)).await?;
            let ConsumerSpec { name, keyspace, start, .. } = &status.spec;
            report(output, &status, &format!("created consumer {name} of {keyspace}, from {start}"))?;
        }
        Consumer::List => {
            let keyspace = if is_keyspace_given { Some(globals.keyspace.as_str()) } else { None };
            let consumers = admin.consumers(keyspace).await?;
            if output.format == OutputFormat::Json {
                let consumers: Vec<Value> = consumers.iter().map(print::status_json).collect();
                output.json(&json!({ "consumers": consumers }))?;
            } else {
                output.line(&print::list_text(&consumers))?;
            }
        }
        Consumer::Describe { name } => {
            let status = admin.describe_consumer(&name).await?;
            report(output, &status, &print::status_text(&status))?;
        }
        Consumer::Alter { name, dead_letter, on_full } => {
            let status = admin.alter_consumer(&name, dead_letter.as_deref(), on_full).await?;
            let mut changes = Vec::new();
            changes.extend(dead_letter.map(|keyspace| format!("rejected events go to {keyspace}")));
            changes.extend(on_full.map(|policy| format!("on full {policy}")));
            report(output, &status, &format!("altered consumer {name}: {}", changes.join(", ")))?;
        }
        Consumer::Replay { name } => report_replay(output, &name, admin.replay_consumer(&name).await?)?,
        Consumer::Pause { name } => {
            let status = admin.pause_consumer(&name).await?;
            report(output, &status, &format!("paused consumer {name}: its changes are kept"))?;
        }
        Consumer::Resume { name } => {
            let status = admin.resume_consumer(&name).await?;
            report(output, &status, &format!("resumed consumer {name}"))?;
        }
        Consumer::Reset { name, from, yes } => {
            if !yes && may_skip_events(&admin.describe_consumer(&name).await?, from) {
                confirm(&name, &format!("resetting {name} to {from} skips what it has not acknowledged"))?;
            }
            let status = admin.reset_consumer(&name, from).await?;
            report(output, &status, &format!("reset consumer {name}: run {}, from {from}", status.run))?;
        }
        Consumer::Drop { name, yes } => {
            if !yes {
                admin.describe_consumer(&name).await?;
                confirm(&name, &drop_loss(&name))?;
            }
            admin.drop_consumer(&name).await?;
            if output.format == OutputFormat::Json {
                output.json(&json!({ "name": name, "dropped": true }))?;
            } else {
                output.line(&format!("dropped consumer {name}"))?;
            }
        }
        Consumer::Verify { name } => return Box::pin(verify::run(&admin, output, &name)).await,
        Consumer::Run(args) => return Box::pin(worker::run(&client, args)).await,
    }
    Ok(ExitCode::SUCCESS)
}

/// Whether a new run from `start` may leave out an event that the current run would still deliver.
fn may_skip_events(status: &ConsumerStatus, start: Start) -> bool {
    match start {
        // A lost consumer delivers nothing more, and a scan makes a table equal to its keyspace.
        Start::Initial if status.state() == ConsumerState::Lost || status.sink_kind == Some(SinkKind::Postgres) => {
            false
        }
        Start::Initial => status.shards.iter().any(|it| it.lag_changes > 0 || it.state == ConsumerState::Unavailable),
        // The changelog reaches back to the position, but has no rows of a scan.
        Start::Begin => status.shards.iter().any(|shard| shard.is_scanning),
        _ => true,
    }
}

/// What a user confirms before a drop.
pub fn drop_loss(name: &str) -> String {
    format!("dropping consumer {name} gives up its position, and what it has not acknowledged")
}

fn spec_of(create: CreateConsumer, keyspace: &str) -> ConsumerSpec {
    let mut spec = ConsumerSpec::new(create.name, keyspace);
    spec.prefix = parse::key(create.prefix.unwrap_or_default()).into();
    spec.start = create.from;
    spec.sink = create.sink;
    spec.dead_letter = create.dead_letter;
    spec.on_full = create.on_full;
    spec.start_paused = create.paused;
    spec
}

fn report_replay(output: &Output, name: &str, summary: ReplaySummary) -> anyhow::Result<()> {
    let ReplaySummary { delivered, rejected, problem, .. } = summary;
    if output.format == OutputFormat::Json {
        output.json(&json!({ "name": name, "delivered": delivered, "rejected": rejected, "problem": problem }))?;
    } else {
        output.line(&format!("replayed consumer {name}: {delivered} delivered, {rejected} rejected again"))?;
    }
    if let Some(problem) = problem {
        anyhow::bail!(
            "dead letters are left ({}): correct the receiver, and replay again",
            escaped(problem.as_bytes())
        );
    }
    Ok(())
}

fn report(output: &Output, status: &ConsumerStatus, text: &str) -> anyhow::Result<()> {
    if output.format == OutputFormat::Json { output.json(&print::status_json(status)) } else { output.line(text) }
}
