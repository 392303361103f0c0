//! `kvctl keyspace drop`, `undrop`, `purge` and `list --dropped`.

use super::keyspace_json;
use crate::{
    TIMEOUT_DEFAULT, TIMEOUT_LONG,
    args::{DropKeyspace, Globals, OutputFormat, PurgeKeyspace, UndropKeyspace},
    client,
    exit::{Usage, print_stderr},
    output::{
        Output,
        table::{table, text_or_dash},
    },
};
use kvorum_analytics::timestamp;
use kvorum_client::admin::{DropOptions, DroppedKeyspace, UndropOptions};
use serde_json::{Value, json};
use std::{
    io::{self, IsTerminal as _},
    process::ExitCode,
    time::{Duration, UNIX_EPOCH},
};

pub async fn drop(globals: &Globals, output: &Output, args: DropKeyspace) -> anyhow::Result<ExitCode> {
    let name = &args.keyspace.name;
    if !args.yes {
        confirm(name, &format!("dropping {name} drops everything in it"))?;
    }
    let options = DropOptions::default().now(args.now).force(args.force);
    let outcome = client(globals, TIMEOUT_LONG)?.admin().drop_keyspace_with(name, options).await?;
    let id = outcome.id;
    match output.format {
        OutputFormat::Json => output.json(&json!({
            "name": name,
            "id": id,
            "dropped": true,
            "undrop_within_ms": outcome.undrop_within.map_or(0, |within| within.as_millis() as u64),
            "skipped": outcome.skipped,
        }))?,
        OutputFormat::Table | OutputFormat::Raw => output.line(&format!("dropped {name} (id {id})"))?,
    }
    for skipped in &outcome.skipped {
        print_stderr(&format!("warning: a transaction may be half applied: {skipped}"));
    }
    let is_noted = if outcome.undrop_within.is_some() { !output.quiet } else { !args.now };
    if is_noted {
        print_stderr(&undo_note(name, outcome.undrop_within));
    }
    Ok(ExitCode::SUCCESS)
}

/// Whether and how a drop can be undone.
pub fn undo_note(name: &str, undrop_within: Option<Duration>) -> String {
    match undrop_within {
        Some(within) => format!(
            "note: `kvctl keyspace undrop {name}` undoes this within {}, or until a disk needs the room",
            duration_text(within)
        ),
        None => "note: this drop is final. Undoing one needs a storage.drop_retention above 0s".to_owned(),
    }
}

pub async fn undrop(globals: &Globals, output: &Output, args: UndropKeyspace) -> anyhow::Result<ExitCode> {
    let mut options = UndropOptions::default().accept_data_loss(args.i_accept_data_loss);
    if let Some(id) = args.id {
        options = options.id(id);
    }
    if let Some(new_name) = args.new_name {
        options = options.new_name(new_name);
    }
    let keyspace = client(globals, TIMEOUT_DEFAULT)?.admin().undrop_keyspace(&args.keyspace.name, options).await?;
    match output.format {
        OutputFormat::Json => output.json(&keyspace_json(&keyspace, None))?,
        OutputFormat::Table | OutputFormat::Raw => {
            output.line(&format!("undropped {} (id {})", keyspace.name, keyspace.id))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

pub async fn purge(globals: &Globals, output: &Output, args: PurgeKeyspace) -> anyhow::Result<ExitCode> {
    let name = &args.keyspace.name;
    if !args.yes {
        confirm(name, &format!("after a purge the dropped {name} cannot be undropped"))?;
    }
    let ids = client(globals, TIMEOUT_DEFAULT)?.admin().purge_keyspace(name, args.id).await?;
    if output.format == OutputFormat::Json {
        output.json(&json!({ "name": name, "purged": ids }))?;
        return Ok(ExitCode::SUCCESS);
    }
    for id in ids {
        output.line(&format!("purged {name} (id {id})"))?;
    }
    Ok(ExitCode::SUCCESS)
}

pub async fn list(globals: &Globals, output: &Output) -> anyhow::Result<ExitCode> {
    let dropped = client(globals, TIMEOUT_DEFAULT)?.admin().drops().await?.dropped;
    if output.format == OutputFormat::Json {
        let dropped: Vec<Value> = dropped.iter().map(dropped_json).collect();
        output.json(&json!({ "dropped": dropped }))?;
        return Ok(ExitCode::SUCCESS);
    }
    let rows = dropped.iter().map(|keyspace| {
        let mut flags = Vec::new();
        if keyspace.is_name_reused {
            flags.push("--as NEW");
        }
        if keyspace.is_forced {
            flags.push("--i-accept-data-loss");
        }
        [
            keyspace.name.clone(),
            keyspace.id.to_string(),
            keyspace.mode.clone(),
            timestamp::format((dropped_ms(keyspace) / 1_000 * 1_000_000) as i64),
            duration_text(keyspace.undrop_within),
            text_or_dash(&flags.join(" ")),
        ]
    });
    output.line(&table(["KEYSPACE", "ID", "MODE", "DROPPED (UTC)", "PURGED IN", "UNDROP NEEDS"], rows))?;
    Ok(ExitCode::SUCCESS)
}

fn dropped_ms(keyspace: &DroppedKeyspace) -> u64 {
    keyspace.dropped_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn dropped_json(keyspace: &DroppedKeyspace) -> Value {
    json!({
        "name": keyspace.name,
        "id": keyspace.id,
        "mode": keyspace.mode,
        "dropped_ms": dropped_ms(keyspace),
        "undrop_within_ms": keyspace.undrop_within.as_millis() as u64,
        "forced": keyspace.is_forced,
        "name_reused": keyspace.is_name_reused,
    })
}

/// Rounded down, so that it never promises too much.
fn duration_text(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ 0..120 => format!("{seconds}s"),
        seconds @ 120..7_200 => format!("{}m", seconds / 60),
        seconds => format!("{}h", seconds / 3_600),
    }
}

/// Prompts for the name on a terminal. Without a terminal, `--yes` is required.
pub fn confirm(name: &str, consequence: &str) -> anyhow::Result<()> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(Usage(format!("{consequence}: pass --yes")).into());
    }
    print_stderr(&format!("{consequence}. Type its name to confirm:"));
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    if line.trim_end_matches(['\r', '\n']) == name {
        return Ok(());
    }
    Err(Usage(format!("that is not {name}: nothing was changed")).into())
}
