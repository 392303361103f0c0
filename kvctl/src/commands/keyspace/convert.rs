//! `kvctl keyspace convert`: plans, begins, follows and cancels a conversion.
//!
//! **Invariant.** The cluster runs the conversion. This command keeps no state, so it can be ended at any time.

use super::{drops::confirm, spec};
use crate::{
    TIMEOUT_LONG,
    args::{ConvertKeyspace, Globals, OutputFormat, parse},
    client,
    exit::{INTERRUPTED, Incomplete, RolledBack, Usage, print_stderr},
    output::{Output, escaped, time_left::time_left},
};
use indicatif::{ProgressBar, ProgressDrawTarget};
use kvorum_api::text::plural;
use kvorum_client::admin::{Admin, ConversionPlan, ConversionStatus, ConvertOptions, KeyspaceSpec};
use serde_json::{Value, json};
use std::{process::ExitCode, time::Duration};
use tokio::{
    signal::ctrl_c,
    time::{Instant, sleep},
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Between two lines of progress within a stage, without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

pub async fn run(globals: &Globals, output: &Output, args: ConvertKeyspace) -> anyhow::Result<ExitCode> {
    let name = &args.keyspace.name;
    let admin = client(globals, TIMEOUT_LONG)?.admin();
    if args.status {
        return print_status(output, name, &admin.conversion(name, None).await?);
    }
    if args.cancel {
        let status = admin.cancel_conversion(name, None).await?;
        if status.stage == "done" {
            return Err(Usage(format!("the conversion of {name} is done: to undo it, convert it back")).into());
        }
        return print_status(output, name, &status);
    }
    let options = options(&args).map_err(Usage)?;
    let plan = match Box::pin(admin.plan_conversion(name, options.clone())).await {
        Ok(plan) => plan,
        // A command that is repeated after an interruption may find its conversion done.
        Err(error) if !args.dry_run && error.to_string().contains("nothing to convert") => {
            let status = last_done(&admin, name).await.ok_or(error)?;
            if !output.quiet {
                print_stderr(&format!("note: {name} has these settings already"));
            }
            return print_status(output, name, &status);
        }
        Err(error) => return Err(error.into()),
    };
    if args.dry_run {
        return print_plan(output, name, &plan);
    }
    if plan.id == 0 {
        if !args.yes || !output.quiet {
            print_stderr(&plan_text(name, &plan));
        }
        if !args.yes {
            confirm(name, &format!("programs that use {name} must be ready for these changes"))?;
        }
    } else if !output.quiet {
        print_stderr("note: this conversion is running already");
    }
    let mut id = plan.id;
    if id == 0 || args.rate.is_some() || args.pause_max.is_some() {
        id = match Box::pin(admin.convert_keyspace(name, options.planned(&plan))).await {
            Ok(begun) => begun.id,
            Err(_) if id != 0 && last_done(&admin, name).await.is_some_and(|status| status.id == id) => id,
            Err(error) => return Err(error.into()),
        };
    }
    let status = tokio::select! {
        status = Box::pin(follow(&admin, output, &args, id)) => status?,
        signal = ctrl_c() => {
            signal?;
            print_stderr(&format!("interrupted: {}", continuation_hint(name)));
            return Ok(ExitCode::from(INTERRUPTED));
        }
    };
    if status.stage != "cancelled" {
        return print_status(output, name, &status);
    }
    if output.format == OutputFormat::Json {
        // The error below decides the exit code.
        let _ = print_status(output, name, &status)?;
    }
    Err(RolledBack(format!("{name} is unchanged, because its conversion was cancelled: {}", status.detail)).into())
}

/// The latest conversion, if it is known to be done.
async fn last_done(admin: &Admin, name: &str) -> Option<ConversionStatus> {
    Box::pin(admin.conversion(name, None)).await.ok().filter(|status| status.stage == "done")
}

fn options(args: &ConvertKeyspace) -> Result<ConvertOptions, String> {
    let spec = spec::of_convert(args)?;
    if spec == KeyspaceSpec::default() {
        let flags = "--mode, --shard-by, --split-at, --keep-together or --replicas";
        return Err(format!("nothing to convert: pass {flags}, or --status"));
    }
    let mut options = ConvertOptions::from(spec).rate(args.rate.unwrap_or(0));
    if let Some(counts) = args.replicas.as_ref().and_then(|replicas| replicas.by_zone.as_deref()) {
        options = options.zone_replicas(counts);
    }
    if let Some(pause) = args.pause_max {
        options = options.pause_max(pause);
    }
    Ok(options)
}

fn continuation_hint(name: &str) -> String {
    format!("the conversion goes on. `kvctl keyspace convert {name} --status` shows it, and --cancel ends it")
}

/// Shows the progress until the conversion has ended. With `--no-wait`, returns the first status.
async fn follow(admin: &Admin, output: &Output, args: &ConvertKeyspace, id: u32) -> anyhow::Result<ConversionStatus> {
    let name = &args.keyspace.name;
    let spinner = ProgressBar::new_spinner();
    if output.quiet {
        spinner.set_draw_target(ProgressDrawTarget::hidden());
    }
    let mut shown_stage = String::new();
    let mut shown_at = Instant::now();
    let mut first_seen = None;
    loop {
        let status = admin.conversion(name, Some(id)).await;
        let status = status.map_err(|error| Incomplete(format!("{error}; {}", continuation_hint(name))))?;
        if args.no_wait || !status.is_running() {
            spinner.finish_and_clear();
            return Ok(status);
        }
        let (first_bytes, first_at) = *first_seen.get_or_insert((status.copied_bytes, Instant::now()));
        let copied_bytes = status.copied_bytes.saturating_sub(first_bytes);
        let bytes_left = status.total_bytes.saturating_sub(status.copied_bytes);
        let text = status_text(&status) + &time_left(copied_bytes, bytes_left, first_at.elapsed());
        if !spinner.is_hidden() {
            spinner.set_message(text);
        } else if !output.quiet && (status.stage != shown_stage || shown_at.elapsed() >= LINE_INTERVAL) {
            print_stderr(&text);
            shown_stage = status.stage;
            shown_at = Instant::now();
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn print_plan(output: &Output, name: &str, plan: &ConversionPlan) -> anyhow::Result<ExitCode> {
    if output.format == OutputFormat::Json {
        output.json(&json!({
            "name": name,
            "dry_run": true,
            "running": plan.id != 0,
            "changes": plan.changes,
            "refused": plan.refused,
            "disk_bytes": plan.disk_bytes,
            "shards": plan.shards,
        }))?;
    } else {
        output.line(&format!("{}\nnothing was changed: this was a dry run", plan_text(name, plan)))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn plan_text(name: &str, plan: &ConversionPlan) -> String {
    let indented = |line: &String| format!("  {}", escaped(line.as_bytes()));
    let mut lines = vec![format!("changes to {name}:")];
    lines.extend(plan.changes.iter().map(indented));
    if !plan.refused.is_empty() {
        lines.push("refused afterwards:".to_owned());
        lines.extend(plan.refused.iter().map(indented));
    }
    if plan.id == 0 {
        let size = parse::bytes(plan.disk_bytes);
        lines.push(format!("disk: about {size} more over all nodes, until the old shards are purged"));
    } else {
        lines.push("this conversion is running already".to_owned());
    }
    lines.join("\n")
}

fn print_status(output: &Output, name: &str, status: &ConversionStatus) -> anyhow::Result<ExitCode> {
    if output.format == OutputFormat::Json {
        let mut document = status_json(status);
        document["name"] = json!(name);
        output.json(&document)?;
    } else {
        output.line(&format!("conversion of {name}: {}", status_text(status)))?;
    }
    Ok(ExitCode::SUCCESS)
}

pub fn status_text(status: &ConversionStatus) -> String {
    let mut text = status.stage.clone();
    if status.is_running() {
        let copied = parse::bytes(status.copied_bytes);
        let total = parse::bytes(status.total_bytes.max(status.copied_bytes));
        text += &format!(", {copied} of about {total}, {} behind", plural(status.lag_changes as usize, "change"));
    } else if status.stage == "done" {
        text += &format!(", requests paused for {} ms", status.pause_ms);
    }
    if !status.detail.is_empty() {
        text += &format!(" ({})", escaped(status.detail.as_bytes()));
    }
    text
}

pub fn status_json(status: &ConversionStatus) -> Value {
    json!({
        "id": status.id,
        "stage": status.stage,
        "copied_bytes": status.copied_bytes,
        "total_bytes": status.total_bytes,
        "lag_changes": status.lag_changes,
        "detail": status.detail,
        "pause_ms": status.pause_ms,
        "age_ms": status.age_ms,
    })
}
